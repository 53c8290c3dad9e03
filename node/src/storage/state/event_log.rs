//! The event log: every change of a key, in order, with the row that it replaced.
//!
//! ```text
//! address   0 ────── 4 MiB ────── 8 MiB ─── written ── end
//!           deleted  │ segment    │ segment │
//!                                       └─ recent chunks, in memory ─┘
//! ```
//!
//! A record's address is its offset in the endless log. Rows name the address of their event, so the log needs no index.
//!
//! - The applier appends to memory only. Chunks are written together, and a thread of the engine syncs them.
//! - The engine syncs the log before it writes a table. So after a crash the log may be ahead of the state, but never
//!   behind. [`EventLog::open`] cuts it, and the raft log replays the rest.
//! - A compaction deletes whole segments.
//! - A record *pins* the large value that it has replaced: the value log must keep that. So all sizes here include the
//!   pinned bytes.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use super::rows::History;
use super::values::separated_len;
use super::{StateError, record};
use crate::storage::OpenError;
use crate::storage::corruption::{self, CorruptionMarks, Subject, Verdict, data_loss};
use crate::storage::log::{create_dir, sync_dir};

/// 4 MiB. A watch that starts in the past reads half a segment before its first event, and a compaction leaves one.
pub(super) const SEGMENT: u64 = if cfg!(any(test, simulated)) { 16 << 10 } else { 4 << 20 };
/// Chunks are written once they have 512 KiB. As many stay in memory afterwards, for watches that are a little behind.
const TOGETHER: u64 = SEGMENT / 8;
/// Files stay open until they are synced.
const MAX_UNSYNCED_FILES: usize = 16;

/// The event log of one engine.
#[derive(Debug)]
pub(in crate::storage) struct EventLog {
    dir: PathBuf,
    marks: Arc<CorruptionMarks>,
    contents: Mutex<Contents>,
    /// Held while chunks are written. It has the files that are not synced, by the addresses of their segments.
    writer: Mutex<Vec<(u64, File)>>,
    /// Held during a sync. It has the address up to which the log is on the disk.
    synced: Mutex<u64>,
    /// The kind of a failed write or sync. The system may have dropped the data, so the log does not try again.
    failed: Mutex<Option<ErrorKind>>,
    /// Events before this revision may be deleted.
    pub(super) retired: Arc<AtomicU64>,
}

/// The records of the log at one moment. A clone keeps its files.
#[derive(Debug, Clone, Default)]
pub(in crate::storage) struct Contents {
    segments: VecDeque<Arc<Segment>>,
    recent: VecDeque<(Start, Bytes)>,
    written: u64,
    end: u64,
    /// The bytes that the records before `written` have pinned, including deleted records.
    pinned_by_written: u64,
    /// The same sum for all records.
    pinned: u64,
    /// The last revision whose events need the value log.
    last_with_stub: u64,
}

/// The start of a segment or a chunk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::storage) struct Start {
    pub(in crate::storage) address: u64,
    /// The events of all revisions after this one are at `address` or later.
    pub(in crate::storage) after: u64,
}

/// A file. Its name has its [`Start`] and `pinned_before`.
#[derive(Debug)]
struct Segment {
    start: Start,
    /// The bytes that all earlier records have pinned.
    pinned_before: u64,
    path: PathBuf,
    marks: Arc<CorruptionMarks>,
    /// The file is deleted after its last reader.
    doomed: AtomicBool,
}

/// The bytes from an address on.
enum Location {
    Memory(Bytes),
    /// A segment, and the address of its end.
    File(Arc<Segment>, u64),
    Deleted,
}

impl EventLog {
    /// An empty log. Its folder is created with the first segment.
    pub(super) fn new(dir: PathBuf, marks: Arc<CorruptionMarks>) -> Self {
        Self {
            dir,
            marks,
            contents: Mutex::default(),
            writer: Mutex::default(),
            synced: Mutex::default(),
            failed: Mutex::default(),
            retired: Arc::default(),
        }
    }

    /// Finds the segments, removes the parts outside of `history`, and checks that nothing inside is missing.
    pub(in crate::storage) fn open(&self, history: History) -> Result<(), OpenError> {
        let io = |error| OpenError::io("open", &self.dir, error);
        let mut segments = list(self).map_err(io)?;
        let ahead = segments.split_off(segments.partition_point(|segment| segment.start.address < history.end));
        let mut contents = Contents { segments, written: history.end, end: history.end, ..Contents::default() };
        let compacted = contents.split_before(history.oldest_event());
        if contents.find(history.oldest_event()).is_none() {
            return Err(OpenError::corrupt(&self.dir, 0, "the oldest segment of the history is missing"));
        }
        for (at, segment) in contents.segments.iter().enumerate() {
            let length = fs::metadata(&segment.path).map_err(io)?.len();
            let expected = contents.end_of(at) - segment.start.address;
            if length < expected {
                return Err(OpenError::corrupt(
                    &segment.path,
                    length,
                    "it is cut short, or the next segment is missing",
                ));
            } else if length > expected {
                File::options().write(true).open(&segment.path).and_then(|file| file.set_len(expected)).map_err(io)?;
            }
        }
        if !ahead.is_empty() {
            // New segments may begin at other addresses, so these must not return after a power failure.
            let removed = ahead.iter().try_for_each(|segment| fs::remove_file(&segment.path));
            removed.and_then(|()| sync_dir(&self.dir)).map_err(io)?;
        }
        if let Some(last) = contents.segments.back().cloned() {
            contents.pinned = last.pinned_before;
            contents.count_stubs(&fs::read(&last.path).map_err(io)?);
            contents.pinned_by_written = contents.pinned;
        }
        delete(compacted);
        *self.contents.lock() = contents;
        *self.synced.lock() = history.end;
        self.retired.store(history.oldest_event(), Ordering::SeqCst);
        Ok(())
    }

    /// Appends whole records. Blocks if [`Self::is_calm`] was false.
    pub(in crate::storage) fn append(&self, start: Start, records: Bytes) -> io::Result<()> {
        if !self.is_calm() {
            self.write()?;
        }
        let mut contents = self.contents.lock();
        if contents.end == 0 {
            // The history in a snapshot begins later.
            contents.written = start.address;
        }
        contents.end = start.address + records.len() as u64;
        contents.count_stubs(&records);
        contents.recent.push_back((if start.address == 0 { Start::default() } else { start }, records));
        Ok(())
    }

    /// Whether [`Self::append`] will not touch the disk.
    pub(super) fn is_calm(&self) -> bool {
        let contents = self.contents.lock();
        (contents.end - contents.written) + (contents.pinned - contents.pinned_by_written) < TOGETHER
    }

    /// Writes all chunks to the last segment, or to a new one.
    fn write(&self) -> io::Result<()> {
        let mut unsynced = self.writer.lock();
        let (chunks, last, pinned): (Vec<_>, _, _) = {
            let contents = self.contents.lock();
            let chunks = contents.recent.iter().filter(|(start, _)| start.address >= contents.written);
            (chunks.cloned().collect(), contents.segments.back().cloned(), contents.pinned_by_written..contents.pinned)
        };
        let Some((start, _)) = chunks.first() else { return Ok(()) };
        let bytes = chunks.iter().map(|(_, records)| &records[..]).collect::<Vec<_>>().concat();
        let last = last.filter(|last| last.size_until(start.address, pinned.start) < SEGMENT);
        let segment = last.unwrap_or_else(|| Segment::new(self, *start, pinned.start));
        self.once(|| {
            if unsynced.last().is_none_or(|(address, _)| *address != segment.start.address) {
                // If the data dir was deleted, no part of it may be created again.
                if let Some(parent) = self.dir.parent() {
                    fs::metadata(parent)?;
                }
                create_dir(&self.dir)?;
                let file = File::options().write(true).create(true).truncate(false).open(&segment.path)?;
                unsynced.push((segment.start.address, file));
            }
            unsynced.last().map_or(Ok(()), |(address, file)| file.write_all_at(&bytes, start.address - address))
        })?;
        let mut contents = self.contents.lock();
        if segment.start == *start {
            contents.segments.push_back(segment);
        }
        contents.written += bytes.len() as u64;
        contents.pinned_by_written = pinned.end;
        let keep_from = contents.written.saturating_sub(TOGETHER);
        while contents.recent.pop_front_if(|(start, _)| start.address < keep_from).is_some() {}
        Ok(())
    }

    /// Brings all records to the disk. Blocks.
    pub(in crate::storage) fn sync(&self) -> io::Result<()> {
        self.write()?;
        self.sync_beyond(0)
    }

    /// Syncs the files if more than `bytes` are written but not synced. A long sync would delay the raft log. Blocks.
    pub(in crate::storage) fn sync_beyond(&self, bytes: u64) -> io::Result<()> {
        let mut synced = self.synced.lock();
        let (files, end) = {
            let mut unsynced = self.writer.lock();
            let end = self.contents.lock().written;
            if end - *synced <= bytes && unsynced.len() <= MAX_UNSYNCED_FILES {
                return Ok(());
            }
            (std::mem::take(&mut *unsynced), end)
        };
        self.once(|| {
            // A simulated disk copies the folder when the engine has written a table.
            if cfg!(not(simulated)) {
                files.iter().try_for_each(|(_, file)| file.sync_data())?;
            }
            let has_new_names = files.iter().any(|(address, _)| *address >= *synced);
            if has_new_names { sync_dir(&self.dir) } else { Ok(()) }
        })?;
        *synced = end;
        Ok(())
    }

    /// Changes files, unless that has failed before.
    fn once(&self, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        if let Some(kind) = *self.failed.lock() {
            return Err(io::Error::new(kind, "an earlier write of the history has failed"));
        }
        change().inspect_err(|error| *self.failed.lock() = Some(error.kind()))
    }

    /// Whole records from `address` on: about `bytes`, or one if that is longer. They are empty at the end of the log,
    /// and `None` if they were deleted.
    pub(super) fn read(&self, address: u64, bytes: usize) -> Result<Option<Bytes>, StateError> {
        let place = self.contents.lock().place(address);
        place.read(address, bytes)
    }

    /// A start from which the log has all events of `revision` and later; `None` if some were deleted.
    pub(super) fn find(&self, revision: u64) -> Option<Start> {
        self.contents.lock().find(revision)
    }

    /// Whether the events of `revision` and later can be read without the disk.
    pub(super) fn is_in_memory(&self, revision: u64) -> bool {
        let contents = self.contents.lock();
        contents.last_with_stub < revision && contents.recent.front().is_some_and(|(start, _)| start.after < revision)
    }

    /// The records as they are now.
    pub(super) fn contents(&self) -> Contents {
        self.contents.lock().clone()
    }

    /// Whether [`Self::retire`] would delete a segment.
    pub(super) fn has_segments_before(&self, revision: u64) -> bool {
        self.contents.lock().segments.get(1).is_some_and(|second| second.start.after < revision)
    }

    /// Deletes the segments that only have events before `revision`. Blocks.
    pub(super) fn retire(&self, revision: u64) {
        self.retired.fetch_max(revision, Ordering::SeqCst);
        let compacted = self.contents.lock().split_before(revision);
        delete(compacted);
    }

    /// The events of this revision and later are not deleted.
    pub(super) fn retired(&self) -> u64 {
        self.retired.load(Ordering::SeqCst)
    }

    /// The oldest revision to keep so that the segments have at most about `bytes`; `None` if they have no more.
    pub(super) fn revision_keeping(&self, bytes: u64) -> Option<u64> {
        let contents = self.contents.lock();
        let too_old =
            contents.segments.partition_point(|segment| segment.size_until(contents.end, contents.pinned) > bytes);
        let first = too_old.min(contents.segments.len().saturating_sub(1));
        (first > 0).then(|| contents.segments[first].start.after + 1)
    }

    /// Bytes of all records, and of the values that they pin.
    pub(super) fn bytes(&self) -> u64 {
        let contents = self.contents.lock();
        contents.end - contents.start() + contents.pinned_bytes()
    }

    /// Bytes of the values that the records pin.
    pub(super) fn pinned_bytes(&self) -> u64 {
        self.contents.lock().pinned_bytes()
    }

    /// An error for a record that is not valid.
    pub(super) fn corrupt(&self, address: u64) -> StateError {
        corruption::error(&self.dir, &format!("there is no event at address {address}"))
    }
}

impl Contents {
    /// See [`EventLog::find`].
    pub(in crate::storage) fn find(&self, revision: u64) -> Option<Start> {
        let chunks = self.recent.partition_point(|(start, _)| start.after < revision);
        let segments = self.segments.partition_point(|segment| segment.start.after < revision);
        match (chunks, segments) {
            (1.., _) => Some(self.recent[chunks - 1].0),
            (0, 1..) => Some(self.segments[segments - 1].start),
            (0, 0) => (self.end == 0).then(Start::default),
        }
    }

    /// The address of the first record.
    pub(super) fn start(&self) -> u64 {
        self.segments.front().map_or(self.written, |first| first.start.address)
    }

    fn pinned_bytes(&self) -> u64 {
        self.pinned.saturating_sub(self.segments.front().map_or(0, |first| first.pinned_before))
    }

    fn count_stubs(&mut self, records: &[u8]) {
        for record in record::unchecked(records).filter(|record| record.separated_len() > 0) {
            self.pinned += separated_len(record.previous) as u64;
            self.last_with_stub = record.at.revision;
        }
    }

    /// Bytes of the records from the segment with `revision` on, and of the values that they pin.
    pub(in crate::storage) fn bytes_from(&self, revision: u64) -> u64 {
        let at = self.segments.partition_point(|segment| segment.start.after < revision).saturating_sub(1);
        match self.segments.get(at) {
            Some(segment) => segment.size_until(self.end, self.pinned),
            None => self.end - self.written + self.pinned,
        }
    }

    /// The address after the last record.
    pub(in crate::storage) fn end(&self) -> u64 {
        self.end
    }

    /// See [`EventLog::read`].
    pub(in crate::storage) fn read(&self, address: u64, bytes: usize) -> Result<Option<Bytes>, StateError> {
        self.place(address).read(address, bytes)
    }

    /// Reads all records of the marked segment that begins at `address`. Blocks.
    pub(super) fn recheck(&self, mut address: u64) -> Verdict {
        let Some(at) = self.segments.iter().position(|segment| segment.start.address == address) else {
            return Verdict::Clear;
        };
        let end = self.end_of(at);
        while address < end {
            match self.segments[at].read(address, end, SEGMENT as usize) {
                Ok(records) => address += records.len() as u64,
                Err(_) => return Verdict::Keep,
            }
        }
        Verdict::Clear
    }

    fn place(&self, address: u64) -> Location {
        let chunks = self.recent.partition_point(|(start, _)| start.address <= address);
        let segments = self.segments.partition_point(|segment| segment.start.address <= address);
        match (chunks, segments) {
            _ if address >= self.end => Location::Memory(Bytes::new()),
            (1.., _) => {
                let (start, records) = &self.recent[chunks - 1];
                Location::Memory(records.slice((address - start.address) as usize..))
            }
            (0, 1..) => Location::File(self.segments[segments - 1].clone(), self.end_of(segments - 1)),
            (0, 0) => Location::Deleted,
        }
    }

    fn end_of(&self, segment: usize) -> u64 {
        self.segments.get(segment + 1).map_or(self.written, |next| next.start.address)
    }

    /// Takes the segments that only have events before `revision`.
    fn split_before(&mut self, revision: u64) -> Vec<Arc<Segment>> {
        let needed = self.segments.partition_point(|segment| segment.start.after < revision).saturating_sub(1);
        let taken = self.segments.drain(..needed).collect();
        // The collector may now drop the values of these records.
        let first = self.start();
        self.recent.retain(|(start, _)| start.address >= first);
        taken
    }
}

impl Location {
    fn read(self, address: u64, wanted: usize) -> Result<Option<Bytes>, StateError> {
        match self {
            Self::Deleted => Ok(None),
            Self::Memory(records) => Ok(Some(records.slice(..whole(&records, wanted)))),
            Self::File(segment, end) => segment.read(address, end, wanted).map(Some),
        }
    }
}

/// The length of the whole records at the start of `bytes`, until it reaches `wanted`.
fn whole(bytes: &[u8], wanted: usize) -> usize {
    let mut end = 0;
    while let Some(length) = record::length(&bytes[end..]).filter(|length| end < wanted && end + length <= bytes.len())
    {
        end += length;
    }
    end
}

impl Segment {
    fn new(log: &EventLog, start: Start, pinned_before: u64) -> Arc<Self> {
        let name = match pinned_before {
            0 => format!("{:020}-{}", start.address, start.after),
            _ => format!("{:020}-{}-{pinned_before}", start.address, start.after),
        };
        Arc::new(Self {
            start,
            pinned_before,
            path: log.dir.join(name),
            marks: log.marks.clone(),
            doomed: AtomicBool::new(false),
        })
    }

    /// Reads whole, verified records from `address` on, and stops before a corrupt record. Marks the file if the first
    /// record is corrupt.
    fn read(&self, address: u64, end: u64, wanted: usize) -> Result<Bytes, StateError> {
        let offset = address - self.start.address;
        let left = (end - address) as usize;
        let mut bytes = self.read_bytes(offset, wanted.min(left))?;
        if let Some(first) = record::length(&bytes).filter(|first| *first > bytes.len()) {
            bytes = self.read_bytes(offset, first.min(left))?;
        }
        let whole = &bytes[..whole(&bytes, wanted)];
        let verified = record::records(whole, address).flatten().map(|record| record.size()).sum();
        if verified == 0 {
            return Err(self.report(&format!("the event at byte {offset} does not match its checksum")));
        }
        bytes.truncate(verified);
        Ok(bytes.into())
    }

    fn read_bytes(&self, offset: u64, length: usize) -> Result<Vec<u8>, StateError> {
        let mut bytes = vec![0; length];
        match File::open(&self.path).and_then(|file| file.read_exact_at(&mut bytes, offset)) {
            Ok(()) => Ok(bytes),
            Err(error) => match data_loss(&error) {
                Some(reason) => Err(self.report(reason)),
                None => Err(OpenError::io("read", &self.path, error).into()),
            },
        }
    }

    fn report(&self, reason: &str) -> StateError {
        self.marks.report(Subject::HistorySegment { address: self.start.address }, &self.path, reason)
    }

    /// The size of the history from this segment up to an address, before which `pinned` bytes are pinned.
    fn size_until(&self, address: u64, pinned: u64) -> u64 {
        address - self.start.address + pinned.saturating_sub(self.pinned_before)
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        if *self.doomed.get_mut()
            && let Err(error) = fs::remove_file(&self.path)
        {
            log::warn!("{}: cannot remove: {error}; the next start tries again", self.path.display());
        }
    }
}

fn delete(segments: Vec<Arc<Segment>>) {
    for segment in segments {
        segment.doomed.store(true, Ordering::SeqCst);
    }
}

/// Lists the segments in the directory of a log, in order.
fn list(log: &EventLog) -> io::Result<VecDeque<Arc<Segment>>> {
    let entries = match fs::read_dir(&log.dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries?.collect::<io::Result<_>>()?,
    };
    let parse = |entry: &fs::DirEntry| {
        let name = entry.file_name();
        let (address, rest) = name.to_str()?.split_once('-')?;
        let (after, pinned) = rest.split_once('-').unwrap_or((rest, "0"));
        let start = Start { address: address.parse().ok()?, after: after.parse().ok()? };
        Some(Segment::new(log, start, pinned.parse().ok()?))
    };
    let mut segments: Vec<_> = entries.iter().filter_map(parse).collect();
    segments.sort_by_key(|segment| segment.start);
    Ok(segments.into())
}
