//! The event log: every change of a key, in order, with the row that it replaced.
//!
//! ```text
//! address   0 ────── 4 MiB ────── 8 MiB ─── written ── end
//!           deleted  │ segment    │ segment │
//!                                       └─ recent chunks, in memory ─┘
//! ```
//!
//! A record's address is its offset from the start of the log, including deleted segments. Each row stores the address
//! of its event, so the log needs no index on disk. In memory, [seek points](seek_points) find a revision, and reads of the
//! past share [an index of the keys](key_index).
//!
//! - The applier appends chunks of records to memory. The chunks are written to disk in groups, and an engine thread
//!   fsyncs them.
//! - The engine fsyncs the event log before it writes a table, so after a crash the event log may be ahead of the state
//!   but never behind it. [`EventLog::open`] truncates the excess, and replaying the Raft log writes those events
//!   again.
//! - A compaction deletes whole segments.
//! - A record *pins* the large value that it replaced, which the value log must then keep. All sizes here include the
//!   pinned bytes.

mod key_index;
pub(crate) mod record;
mod seek_points;

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

pub(crate) use self::key_index::KeyIndex;
use self::key_index::KeyIndexBuilder;
use self::seek_points::SeekPoints;
use crate::corruption;
use crate::corruption::{CorruptData, CorruptionMarks};
use crate::error::StateError;
use crate::files::media::{Retries, evict_from_page_cache};
use crate::files::pin::{FileCursor, FilePin};
use crate::files::{Access, OpenError, media, path_exists, recreate_subdir, sync_dir};
use crate::memory;
use crate::model::Cursor;
use crate::rows::History;
use crate::threads::Mutex;
use crate::values::len_in_value_log;

/// The number of unsynced segment files that forces an fsync. Files stay open until they are fsynced, so this bounds
/// the number of file descriptors.
const MAX_UNSYNCED_FILES: usize = 16;
/// How many bytes of a segment are read at a time to index it, or to find its seek points.
const INDEX_READ_BYTES: usize = 256 << 10;
/// An index that was not used for this long gives way to a new one.
const STALE_INDEX_AGE: Duration = Duration::from_secs(10);

/// The event log of one engine.
#[derive(Debug)]
pub(crate) struct EventLog {
    dir: PathBuf,
    segment_bytes: u64,
    marks: Arc<CorruptionMarks>,
    contents: Mutex<EventLogView>,
    /// The files that have not been fsynced, each with the address of its segment. The lock is held while chunks are
    /// written.
    writer: Mutex<Vec<(u64, File)>>,
    /// The address up to which the log is durable. The lock is held during an fsync.
    synced: Mutex<u64>,
    /// Set after a failed write or fsync. The kernel may have dropped the data, so the log never retries.
    failed: Mutex<Option<ErrorKind>>,
    /// Events before this revision may be deleted.
    pub(crate) deleted_before: Arc<AtomicU64>,
}

/// A point-in-time view of the event log's records. Its files are not deleted while it exists.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventLogView {
    segments: VecDeque<Arc<Segment>>,
    recent: VecDeque<(EventLogPosition, Bytes)>,
    written: u64,
    end: u64,
    /// The total size of the large values that the records on disk keep alive (pin) in the value log. This counter only
    /// grows: deleting records does not reduce it.
    pinned_by_written: u64,
    /// Like `pinned_by_written`, but also including the records that are only in memory.
    pinned: u64,
    /// The last revision with an event that refers to the value log.
    last_with_stub: u64,
}

/// The position of a record in the event log, such as the first of a segment or of an in-memory chunk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EventLogPosition {
    pub(crate) address: u64,
    /// All events with a higher revision than this are stored at or after `address`.
    pub(crate) after_revision: u64,
}

impl EventLogPosition {
    /// Returns the position of the event `at`, which is stored at `address`.
    pub(crate) fn of_event(at: Cursor, address: u64) -> Self {
        Self { address, after_revision: if at.index == 0 { at.last_complete_revision() } else { at.revision } }
    }
}

/// A file of the event log. Its name encodes `start` and `pinned_before`.
#[derive(Debug)]
struct Segment {
    start: EventLogPosition,
    /// The cumulative size of the large values that the records of all earlier segments have pinned in the value log.
    pinned_before: u64,
    path: PathBuf,
    pin: FilePin,
    marks: Arc<CorruptionMarks>,
    /// Whether to delete the file once its last reader is gone.
    delete_on_drop: AtomicBool,
    /// Whether the next records must go to a new segment, even if this one is not full.
    is_sealed: AtomicBool,
    seek_points: SeekPoints,
    /// The index, and when it was last used.
    key_index: Mutex<Option<(Arc<KeyIndex>, Instant)>>,
    /// How many bytes readers have read in vain since `key_index` was built.
    wasted_bytes: AtomicU64,
}

/// Where the records at an address are stored.
enum Location {
    Memory(Bytes),
    /// A segment, and the address of its end.
    File(Arc<Segment>, u64),
    Deleted,
}

impl EventLog {
    /// Creates an empty log. Its directory is created along with the first segment.
    pub(crate) fn new(dir: PathBuf, marks: Arc<CorruptionMarks>, segment_bytes: u64) -> Self {
        Self {
            dir,
            segment_bytes,
            marks,
            contents: Mutex::default(),
            writer: Mutex::default(),
            synced: Mutex::default(),
            failed: Mutex::default(),
            deleted_before: Arc::default(),
        }
    }

    /// Loads the segments from disk, removes the data outside the range that `history` describes, and marks any
    /// missing data inside that range as corrupt.
    pub(crate) fn open(&self, history: History, access: Access) -> Result<(), OpenError> {
        let io = |error| OpenError::io("open", &self.dir, error);
        // Separate out the segments that must be deleted: those with events that the state lost in a crash, and those
        // that were already compacted.
        let mut segments = list_segments(self).map_err(io)?;
        let uncommitted = segments.split_off(segments.partition_point(|segment| segment.start.address < history.end));
        let mut contents = EventLogView { segments, written: history.end, end: history.end, ..EventLogView::default() };
        let compacted = contents.take_segments_before(history.oldest_watchable_revision());
        if contents.find_revision(history.oldest_watchable_revision()).is_none() {
            // The oldest segment is missing, and its start is unknown. A segment of one byte stands in for it.
            let start = EventLogPosition { address: contents.start_address().saturating_sub(1), after_revision: 0 };
            contents.segments.push_front(Segment::new(self, start, 0));
        }
        // Each remaining segment must reach the start of the next segment. Truncate any segment that is longer.
        for (at, segment) in contents.segments.iter().enumerate() {
            let length = if path_exists(&segment.path)? { fs::metadata(&segment.path).map_err(io)?.len() } else { 0 };
            let expected = contents.segment_end_address(at) - segment.start.address;
            if length < expected {
                let subject = CorruptData::HistorySegment { address: segment.start.address };
                self.marks.record_corruption(subject, &segment.path, "the file is truncated, or a segment is missing");
                segment.is_sealed.store(true, Ordering::SeqCst);
            } else if length > expected && access == Access::ReadWrite {
                media::truncate(&segment.path, expected).map_err(io)?;
                // A file with a bad block has been replaced with a copy.
                segment.pin.pin(&segment.path);
            }
        }
        if !uncommitted.is_empty() && access == Access::ReadWrite {
            // Fsync the directory after removing the segments. If they reappeared after a power failure, they could
            // overlap the segments that are written next.
            let removed = uncommitted.iter().try_for_each(|segment| fs::remove_file(&segment.path));
            removed.and_then(|()| sync_dir(&self.dir)).map_err(io)?;
        }
        // Each segment's file name records how many bytes of the value log the earlier segments keep alive, so only the
        // last segment has to be read to compute the total.
        if let Some(last) = contents.segments.back().cloned() {
            contents.pinned = last.pinned_before;
            if !last.is_sealed.load(Ordering::SeqCst) {
                let read = media::read_all(&last.path).map_err(io)?;
                if read.bad_blocks.is_empty() {
                    contents.track_referenced_values(&read.bytes);
                } else {
                    self.marks.record_corruption(last.as_corrupt_data(), &last.path, media::UNREADABLE);
                    last.is_sealed.store(true, Ordering::SeqCst);
                }
            }
            contents.pinned_by_written = contents.pinned;
        }
        if access == Access::ReadWrite {
            delete_segments_when_unreferenced(compacted);
        }
        *self.contents.lock() = contents;
        *self.synced.lock() = history.end;
        self.deleted_before.store(history.oldest_watchable_revision(), Ordering::SeqCst);
        Ok(())
    }

    /// Appends whole records. Blocks if [`Self::can_append_without_blocking`] was false.
    pub(crate) fn append(&self, start: EventLogPosition, records: Bytes) -> io::Result<()> {
        if !self.can_append_without_blocking() {
            self.write_pending_chunks()?;
        }
        let mut contents = self.contents.lock();
        if contents.end == 0 {
            // The log is empty. A history that is received in a snapshot may start at an address other than 0.
            contents.written = start.address;
        }
        contents.end = start.address + records.len() as u64;
        contents.track_referenced_values(&records);
        contents.recent.push_back((if start.address == 0 { EventLogPosition::default() } else { start }, records));
        Ok(())
    }

    /// Returns whether [`Self::append`] will not touch the disk.
    pub(crate) fn can_append_without_blocking(&self) -> bool {
        let contents = self.contents.lock();
        (contents.end - contents.written) + (contents.pinned - contents.pinned_by_written) < self.write_threshold()
    }

    /// Buffered chunks are written to disk once they reach this size (512 KiB). The same amount then stays in memory for
    /// watches that lag slightly.
    fn write_threshold(&self) -> u64 {
        self.segment_bytes / 8
    }

    /// Writes all buffered chunks to the last segment, or to a new segment if the last segment is full.
    fn write_pending_chunks(&self) -> io::Result<()> {
        let mut unsynced = self.writer.lock();
        // Collect the unwritten chunks, without holding the lock on the contents during I/O.
        let (chunks, last, pinned): (Vec<_>, _, _) = {
            let contents = self.contents.lock();
            let chunks = contents.recent.iter().filter(|(start, _)| start.address >= contents.written);
            (chunks.cloned().collect(), contents.segments.back().cloned(), contents.pinned_by_written..contents.pinned)
        };
        let Some((start, _)) = chunks.first() else { return Ok(()) };
        let bytes = chunks.iter().map(|(_, records)| &records[..]).collect::<Vec<_>>().concat();
        // Append to the last segment, or start a new segment if it is full.
        let last = last.filter(|last| {
            !last.is_sealed.load(Ordering::SeqCst)
                && last.history_bytes_up_to(start.address, pinned.start) < self.segment_bytes
        });
        let segment = last.unwrap_or_else(|| Segment::new(self, *start, pinned.start));
        self.run_io_unless_poisoned(|| {
            if unsynced.last().is_none_or(|(address, _)| *address != segment.start.address) {
                // A file that has taken the segment's name may lack its last records.
                if segment.is_deleted() {
                    return Err(io::Error::other("a history segment was deleted or replaced while in use"));
                }
                recreate_subdir(&self.dir)?;
                let file = File::options().write(true).create_new(segment.start == *start).open(&segment.path)?;
                segment.pin.pin(&segment.path);
                unsynced.push((segment.start.address, file));
            }
            if let Some((address, file)) = unsynced.last()
                && media::write_at(file, &segment.path, &bytes, start.address - address)?
            {
                self.marks.record_corruption(segment.as_corrupt_data(), &segment.path, media::UNREADABLE);
            }
            Ok(())
        })?;
        segment.seek_points.learn_from(start.address, &bytes);
        let mut contents = self.contents.lock();
        // Make the written records visible to readers, and drop the chunks that no longer need to stay in memory.
        if segment.start == *start {
            contents.segments.push_back(segment);
        }
        contents.written += bytes.len() as u64;
        contents.pinned_by_written = pinned.end;
        let keep_from = contents.written.saturating_sub(self.write_threshold());
        while contents.recent.pop_front_if(|(start, _)| start.address < keep_from).is_some() {}
        Ok(())
    }

    /// Makes sure that no more records are added to the segment that contains `address`. Returns the start of the next
    /// segment, if there is one yet. Blocks.
    pub(crate) fn seal_segment(&self, address: u64) -> io::Result<Option<EventLogPosition>> {
        self.write_pending_chunks()?;
        let contents = self.contents.lock();
        let next = contents.segments.iter().find(|segment| segment.start.address > address);
        if let (None, Some(last)) = (next, contents.segments.back()) {
            last.is_sealed.store(true, Ordering::SeqCst);
        }
        Ok(next.map(|next| next.start))
    }

    /// Returns the path of a segment that is in use, but was deleted or replaced by another program. Blocks.
    pub(crate) fn find_deleted_file(&self) -> Option<PathBuf> {
        self.view().segments.iter().find(|segment| segment.is_deleted()).map(|segment| segment.path.clone())
    }

    /// Writes and fsyncs all records. Blocks.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.write_pending_chunks()?;
        self.sync_if_unsynced_exceeds(0)
    }

    /// Fsyncs the files if more than `bytes` are unsynced or too many files are open. Frequent, short fsyncs avoid
    /// delaying the Raft log. Blocks.
    pub(crate) fn sync_if_unsynced_exceeds(&self, bytes: u64) -> io::Result<()> {
        let mut synced = self.synced.lock();
        let (files, end) = {
            let mut unsynced = self.writer.lock();
            let end = self.contents.lock().written;
            if end - *synced <= bytes && unsynced.len() <= MAX_UNSYNCED_FILES {
                return Ok(());
            }
            (std::mem::take(&mut *unsynced), end)
        };
        self.run_io_unless_poisoned(|| {
            // Skip the fsync in simulations, where the disk persists the whole directory once the engine has written a
            // table.
            if cfg!(not(simulated)) {
                files.iter().try_for_each(|(_, file)| file.sync_data())?;
            }
            let has_new_files = files.iter().any(|(address, _)| *address >= *synced);
            if has_new_files && self.dir.try_exists()? { sync_dir(&self.dir) } else { Ok(()) }
        })?;
        *synced = end;
        Ok(())
    }

    /// Runs a write or an fsync, unless an earlier write or fsync has failed.
    fn run_io_unless_poisoned(&self, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        if let Some(kind) = *self.failed.lock() {
            return Err(io::Error::new(kind, "an earlier write of the history has failed"));
        }
        change().inspect_err(|error| *self.failed.lock() = Some(error.kind()))
    }

    /// Reads about `bytes` of whole records from `address` on, but at least one record. Returns an empty buffer at the
    /// end of the log, and `None` if the records were deleted.
    pub(crate) fn read(&self, address: u64, bytes: usize) -> Result<Option<Bytes>, StateError> {
        let location = self.contents.lock().locate_address(address);
        location.read(address, bytes)
    }

    /// Reads the last few records that begin within `addresses`, and returns them with their address. A record must
    /// begin at the start of `addresses`, unless the log begins later. Returns `None` if the records were deleted.
    pub(crate) fn read_last_records(&self, addresses: Range<u64>) -> Result<Option<(u64, Bytes)>, StateError> {
        let Some(known) = self.find_record_before(addresses.end) else { return Ok(None) };
        let mut address = known.max(addresses.start);
        // This takes many reads only in a segment that has no seek points yet, and gives it some.
        while let Some(records) = self.read(address, INDEX_READ_BYTES.min((addresses.end - address) as usize))? {
            if records.is_empty() || address + records.len() as u64 >= addresses.end {
                return Ok(Some((address, records)));
            }
            address += records.len() as u64;
        }
        Ok(None)
    }

    /// Returns the chunk that contains `address`, and its start, if it is in memory.
    pub(crate) fn find_chunk_in_memory(&self, address: u64) -> Option<(u64, Bytes)> {
        let contents = self.contents.lock();
        let chunks = contents.recent.partition_point(|(start, _)| start.address <= address);
        contents.recent.get(chunks.checked_sub(1)?).map(|(start, records)| (start.address, records.clone()))
    }

    /// Reads the part of `window` that is in the same file as `address`, and returns it with its start. The caller must
    /// verify the records that it uses. Returns `None` after any failure, which only [`Self::read`] reports. Blocks.
    pub(crate) fn read_unverified(&self, address: u64, window: Range<u64>) -> Option<(u64, Bytes)> {
        let Location::File(segment, end) = self.contents.lock().locate_address(address) else { return None };
        let start = window.start.max(segment.start.address);
        let length = window.end.min(end).checked_sub(start)?;
        Some((start, segment.try_read_from_open_file(start - segment.start.address, length as usize)?.into()))
    }

    /// Returns the index that covers the record at `address`, if there is one.
    pub(crate) fn find_key_index(&self, address: u64) -> Option<Arc<KeyIndex>> {
        let (segment, _) = self.contents.lock().find_segment(address)?;
        let mut cached = segment.key_index.lock();
        let (index, used_at) = cached.as_mut().filter(|(index, _)| address < index.end)?;
        *used_at = Instant::now();
        Some(index.clone())
    }

    /// Frees the indexes that no reader has used for `time`.
    pub(crate) fn drop_key_indexes_unused_for(&self, time: Duration) {
        for segment in &self.contents.lock().segments {
            segment.key_index.lock().take_if(|(_, used_at)| used_at.elapsed() >= time);
        }
    }

    /// Records that a reader has read `bytes` of other keys' records at `address`, which no index covers. Returns
    /// whether it has indexed that segment in response. Blocks.
    ///
    /// A segment is indexed once such reads have cost more than reading all of it. So a single reader builds no index,
    /// and a growing segment is indexed again only when that pays.
    pub(crate) fn record_wasted_read(&self, address: u64, bytes: u64) -> bool {
        let Some((segment, end)) = self.contents.lock().find_segment(address) else { return false };
        let start = segment.start.address;
        let length = (end - start).min(i32::MAX as u64);
        if segment.wasted_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes <= length {
            return false;
        }
        segment.wasted_bytes.store(0, Ordering::Relaxed);

        // The index ends before an unreadable record, so that only the watches that need the record get its error.
        let mut builder = KeyIndexBuilder::default();
        while u64::from(builder.bytes) < length
            && let Ok(Some(records)) = self.read(start + u64::from(builder.bytes), INDEX_READ_BYTES)
            && !records.is_empty()
        {
            record::parse_records_unchecked(&records).for_each(|record| builder.push(&record));
        }

        let max_bytes = self.make_room_for_index(start);
        let index = builder.finish(start, self.segment_bytes, max_bytes);
        *segment.key_index.lock() = index.map(|index| (Arc::new(index), Instant::now()));
        true
    }

    /// Returns how large the index of the segment at `start` may be, and drops the indexes that are too large by now.
    ///
    /// A watch that needs this segment also needs all later ones, so these share what the earlier ones have left of the
    /// budget. If that is less than an equal share, all segments get an equal share.
    fn make_room_for_index(&self, start: u64) -> usize {
        self.drop_key_indexes_unused_for(STALE_INDEX_AGE);
        let segments = Vec::from(self.contents.lock().segments.clone());
        let (earlier, later) = segments.split_at(segments.partition_point(|segment| segment.start.address < start));
        let size =
            |segment: &Arc<Segment>| segment.key_index.lock().as_ref().map_or(0, |(index, _)| index.memory_bytes());
        let budget = memory::HISTORY_INDEX.bytes();
        let left = budget.saturating_sub(earlier.iter().map(size).sum()) / later.len().max(1);
        let equal = budget / segments.len().max(1);
        let (max_bytes, limited) = if left > equal { (left, later) } else { (equal, &segments[..]) };
        for segment in limited {
            segment.key_index.lock().take_if(|(index, _)| index.memory_bytes() > max_bytes);
        }
        max_bytes
    }

    /// Returns the position from which to read in order to get all events of `revision` and later, or `None` if some of
    /// them were deleted.
    pub(crate) fn find_revision(&self, revision: u64) -> Option<EventLogPosition> {
        self.contents.lock().find_last_position(|position| position.after_revision < revision)
    }

    /// Returns the address of a record shortly before `address`, or `None` if the log has no earlier record.
    pub(crate) fn find_record_before(&self, address: u64) -> Option<u64> {
        let found = self.contents.lock().find_last_position(|position| position.address < address);
        found.map(|position| position.address)
    }

    /// Returns whether the events of `revision` and later can be read without the disk.
    pub(crate) fn has_events_in_memory(&self, revision: u64) -> bool {
        let contents = self.contents.lock();
        contents.last_with_stub < revision
            && contents.recent.front().is_some_and(|(start, _)| start.after_revision < revision)
    }

    /// Returns a point-in-time view of the records.
    pub(crate) fn view(&self) -> EventLogView {
        self.contents.lock().clone()
    }

    /// Returns whether [`Self::delete_segments_before`] would delete a segment.
    pub(crate) fn has_segments_before(&self, revision: u64) -> bool {
        self.contents.lock().segments.get(1).is_some_and(|second| second.start.after_revision < revision)
    }

    /// Deletes the segments that only have events before `revision`. Blocks.
    pub(crate) fn delete_segments_before(&self, revision: u64) {
        self.deleted_before.fetch_max(revision, Ordering::SeqCst);
        let compacted = self.contents.lock().take_segments_before(revision);
        delete_segments_when_unreferenced(compacted);
    }

    /// Returns the revision before which events may have been deleted.
    pub(crate) fn deleted_before_revision(&self) -> u64 {
        self.deleted_before.load(Ordering::SeqCst)
    }

    /// Returns the oldest revision to keep in order to shrink the log to about `bytes`, or `None` if no segment needs
    /// to be deleted.
    pub(crate) fn oldest_revision_within_size(&self, bytes: u64) -> Option<u64> {
        let contents = self.contents.lock();
        let too_old = contents
            .segments
            .partition_point(|segment| segment.history_bytes_up_to(contents.end, contents.pinned) > bytes);
        let first = too_old.min(contents.segments.len().saturating_sub(1));
        (first > 0).then(|| contents.segments[first].start.after_revision + 1)
    }

    /// Returns the size of all records, plus the size of the large values that they keep alive in the value log.
    pub(crate) fn total_bytes(&self) -> u64 {
        let contents = self.contents.lock();
        contents.end - contents.start_address() + contents.pinned_bytes()
    }

    /// Returns the size of the large values that the records keep alive in the value log.
    pub(crate) fn pinned_bytes(&self) -> u64 {
        self.contents.lock().pinned_bytes()
    }

    /// Returns the error for an invalid record.
    pub(crate) fn corrupt_event_error(&self, address: u64) -> StateError {
        corruption::corrupt_file_error(&self.dir, &format!("no valid event found at address {address}"))
    }
}

impl EventLogView {
    /// Like [`EventLog::find_revision`], but returns the start of a segment or of a chunk.
    pub(crate) fn find_revision(&self, revision: u64) -> Option<EventLogPosition> {
        self.find_last_start(|start| start.after_revision < revision).map(|(start, _)| start)
    }

    /// Returns the last known position that satisfies `is_early`, which must hold for all positions up to some address.
    fn find_last_position(&self, is_early: impl Fn(&EventLogPosition) -> bool) -> Option<EventLogPosition> {
        let (start, segment) = self.find_last_start(&is_early)?;
        Some(segment.and_then(|segment| segment.seek_points.find_last(is_early)).unwrap_or(start))
    }

    /// Returns the last start of a chunk that satisfies `is_early`, or else the last such start of a segment, with that
    /// segment.
    fn find_last_start(
        &self,
        is_early: impl Fn(&EventLogPosition) -> bool,
    ) -> Option<(EventLogPosition, Option<&Segment>)> {
        let chunks = self.recent.partition_point(|(start, _)| is_early(start));
        let segments = self.segments.partition_point(|segment| is_early(&segment.start));
        match (chunks, segments) {
            (1.., _) => Some((self.recent[chunks - 1].0, None)),
            (0, 1..) => Some((self.segments[segments - 1].start, Some(&self.segments[segments - 1]))),
            (0, 0) => (self.end == 0).then(Default::default),
        }
    }

    /// Returns the address of the first record.
    pub(crate) fn start_address(&self) -> u64 {
        self.segments.front().map_or(self.written, |first| first.start.address)
    }

    fn pinned_bytes(&self) -> u64 {
        self.pinned.saturating_sub(self.segments.front().map_or(0, |first| first.pinned_before))
    }

    fn track_referenced_values(&mut self, records: &[u8]) {
        for record in record::parse_records_unchecked(records).filter(|record| record.len_in_value_log() > 0) {
            self.pinned += len_in_value_log(record.previous) as u64;
            self.last_with_stub = record.at.revision;
        }
    }

    /// Returns the size of the records and of the large values that they keep alive, starting at the segment that
    /// contains `revision`.
    pub(crate) fn bytes_from_revision(&self, revision: u64) -> u64 {
        let at = self.segments.partition_point(|segment| segment.start.after_revision < revision).saturating_sub(1);
        match self.segments.get(at) {
            Some(segment) => segment.history_bytes_up_to(self.end, self.pinned),
            None => self.end - self.written + self.pinned,
        }
    }

    /// Returns the address after the last record.
    pub(crate) fn end_address(&self) -> u64 {
        self.end
    }

    /// Reads about `bytes` of whole records from `address` on. See [`EventLog::read`].
    pub(crate) fn read(&self, address: u64, bytes: usize) -> Result<Option<Bytes>, StateError> {
        self.locate_address(address).read(address, bytes)
    }

    /// Returns the addresses at which the segments start.
    pub(crate) fn segment_addresses(&self) -> Vec<u64> {
        self.segments.iter().map(|segment| segment.start.address).collect()
    }

    /// Verifies the segment at `start` unless it has been deleted, and returns the number of bytes read. Blocks.
    pub(crate) fn verify_segment(&self, start: u64) -> Result<u64, StateError> {
        let Some(at) = self.segments.iter().position(|segment| segment.start.address == start) else { return Ok(0) };
        let end = self.segment_end_address(at);
        evict_from_page_cache(&self.segments[at].path, end - start);
        let mut address = start;
        while address < end {
            address += self.segments[at].read(address, end, (end - address) as usize)?.len() as u64;
        }
        Ok(end - start)
    }

    fn locate_address(&self, address: u64) -> Location {
        let chunks = self.recent.partition_point(|(start, _)| start.address <= address);
        let segments = self.segments.partition_point(|segment| segment.start.address <= address);
        match (chunks, segments) {
            _ if address >= self.end => Location::Memory(Bytes::new()),
            (1.., _) => {
                let (start, records) = &self.recent[chunks - 1];
                Location::Memory(records.slice((address - start.address) as usize..))
            }
            (0, 1..) => Location::File(self.segments[segments - 1].clone(), self.segment_end_address(segments - 1)),
            (0, 0) => Location::Deleted,
        }
    }

    /// Returns the segment that contains `address`, and its end. Unwritten records count as part of the last segment.
    fn find_segment(&self, address: u64) -> Option<(Arc<Segment>, u64)> {
        let next = self.segments.partition_point(|segment| segment.start.address <= address);
        let end = self.segments.get(next).map_or(self.end, |next| next.start.address);
        Some((self.segments[next.checked_sub(1)?].clone(), end))
    }

    fn segment_end_address(&self, segment: usize) -> u64 {
        self.segments.get(segment + 1).map_or(self.written, |next| next.start.address)
    }

    /// Removes and returns the segments that contain only events before `revision`.
    fn take_segments_before(&mut self, revision: u64) -> Vec<Arc<Segment>> {
        let needed = self.segments.partition_point(|segment| segment.start.after_revision < revision).saturating_sub(1);
        let taken = self.segments.drain(..needed).collect();
        // Also drop the in-memory copies of the removed records, because the large values that they point to may now be
        // garbage-collected.
        let first = self.start_address();
        self.recent.retain(|(start, _)| start.address >= first);
        taken
    }
}

impl Location {
    fn read(self, address: u64, wanted: usize) -> Result<Option<Bytes>, StateError> {
        match self {
            Self::Deleted => Ok(None),
            Self::Memory(records) => Ok(Some(records.slice(..whole_records_len(&records, wanted)))),
            Self::File(segment, end) => segment.read(address, end, wanted).map(Some),
        }
    }
}

/// Returns the length of the whole records at the start of `bytes`, stopping once it reaches `wanted`.
fn whole_records_len(bytes: &[u8], wanted: usize) -> usize {
    let mut end = 0;
    while let Some(length) =
        record::first_record_len(&bytes[end..]).filter(|length| end < wanted && end + length <= bytes.len())
    {
        end += length;
    }
    end
}

impl Segment {
    fn new(log: &EventLog, start: EventLogPosition, pinned_before: u64) -> Arc<Self> {
        let name = match pinned_before {
            0 => format!("{:020}-{}", start.address, start.after_revision),
            _ => format!("{:020}-{}-{pinned_before}", start.address, start.after_revision),
        };
        Arc::new(Self {
            start,
            pinned_before,
            pin: FilePin::new(&log.dir.join(&name)),
            path: log.dir.join(name),
            marks: log.marks.clone(),
            delete_on_drop: AtomicBool::new(false),
            is_sealed: AtomicBool::new(false),
            seek_points: SeekPoints::new(log.segment_bytes),
            key_index: Mutex::default(),
            wasted_bytes: AtomicU64::new(0),
        })
    }

    /// Reads about `wanted` bytes of whole, verified records from `address` on, and stops before a corrupt record. If
    /// the first record is corrupt, reports the file as corrupt and fails.
    fn read(&self, address: u64, end: u64, wanted: usize) -> Result<Bytes, StateError> {
        let offset = address - self.start.address;
        let left = (end - address) as usize;
        let mut bytes = self.read_bytes(offset, wanted.max(record::HEAD).min(left))?;
        if let Some(first) = record::first_record_len(&bytes).filter(|first| *first > bytes.len()) {
            bytes = self.read_bytes(offset, first.min(left))?;
        }
        let whole = &bytes[..whole_records_len(&bytes, wanted)];
        let verified = record::parse_records(whole, address).flatten().map(|record| record.size()).sum();
        if verified == 0 {
            let reason = format!("the event at byte {offset} does not match its checksum");
            return Err(self.marks.record_corruption(self.as_corrupt_data(), &self.path, &reason));
        }
        bytes.truncate(verified);
        self.seek_points.learn_from(address, &bytes);
        Ok(bytes.into())
    }

    fn read_bytes(&self, offset: u64, length: usize) -> Result<Vec<u8>, StateError> {
        if let Some(bytes) = self.try_read_from_open_file(offset, length) {
            return Ok(bytes);
        }
        let read = self
            .pin
            .open(&self.path)
            .and_then(|file| media::read_exact_at(&file, &self.path, offset, length, Retries::Spread));
        read.map_err(|error| self.marks.classify_read_error(self.as_corrupt_data(), &self.path, error))
    }

    /// Reads from the pinned handle, which spares the system calls that resolve the file's name.
    fn try_read_from_open_file(&self, offset: u64, length: usize) -> Option<Vec<u8>> {
        let mut cursor = FileCursor::new(self.pin.pinned_file()?);
        let mut bytes = vec![0; length];
        cursor.seek(SeekFrom::Start(offset)).and_then(|_| cursor.read_exact(&mut bytes)).ok()?;
        Some(bytes)
    }

    fn is_deleted(&self) -> bool {
        self.pin.is_deleted_or_replaced(&self.path)
    }

    fn as_corrupt_data(&self) -> CorruptData {
        CorruptData::HistorySegment { address: self.start.address }
    }

    /// Returns the size of the history from this segment up to `address`, including the large values that it keeps
    /// alive. `pinned` is the cumulative size of such values before `address`.
    fn history_bytes_up_to(&self, address: u64, pinned: u64) -> u64 {
        address - self.start.address + pinned.saturating_sub(self.pinned_before)
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        if *self.delete_on_drop.get_mut()
            && let Err(error) = fs::remove_file(&self.path)
        {
            log::warn!(
                path:% = self.path.display(), error:%;
                "failed to remove {}: {error}; will retry at the next start",
                self.path.display()
            );
        }
    }
}

fn delete_segments_when_unreferenced(segments: Vec<Arc<Segment>>) {
    for segment in segments {
        segment.delete_on_drop.store(true, Ordering::SeqCst);
    }
}

/// Lists the segments in the directory of a log, in order.
fn list_segments(log: &EventLog) -> io::Result<VecDeque<Arc<Segment>>> {
    let entries = match fs::read_dir(&log.dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries?.collect::<io::Result<_>>()?,
    };
    let names = entries.iter().filter_map(|entry| parse_segment_name(&entry.path()));
    let mut segments: Vec<_> = names.map(|(start, pinned)| Segment::new(log, start, pinned)).collect();
    segments.sort_by_key(|segment| segment.start);
    Ok(segments.into())
}

/// Returns whether a file in the event log's directory belongs to the event log.
pub(crate) fn is_segment_file(path: &Path) -> bool {
    parse_segment_name(path).is_some()
}

fn parse_segment_name(path: &Path) -> Option<(EventLogPosition, u64)> {
    // The padding tells a segment from a name such as 2027-01-31.
    let (address, rest) = path.file_name()?.to_str()?.split_once('-').filter(|(address, _)| address.len() == 20)?;
    let (after, pinned) = rest.split_once('-').unwrap_or((rest, "0"));
    let start = EventLogPosition { address: address.parse().ok()?, after_revision: after.parse().ok()? };
    Some((start, pinned.parse().ok()?))
}
