//! The log writer, which implements group commit: it takes all queued jobs, writes and fsyncs their records together,
//! and then runs their callbacks.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use muster_cluster::world;
use muster_common::data_dir::IoCause;
use muster_common::paths::shown;
use parking_lot::MutexGuard;

use super::control::{ControlFile, LogWatermarks};
use super::file::{LogFile, is_out_of_space_error};
use super::index::Extent;
use super::record::{self, Kind, RecordHeader, SALT_BITS, SegmentTag};
use super::repair::{Suffix, replace_segment};
use super::segment::{FIRST_RECORD_OFFSET, Header};
use super::{Callback, LogError, LogRecord, LogShared, State};
use crate::corruption::{CorruptData, CorruptionMarks};
use crate::files::{Access, OpenError, media, sync_dir};
use crate::model::Position;

/// The size at which a group of records is written without waiting for more. The limit bounds the buffer, and larger
/// groups are no faster.
const MAX_GROUP_BYTES: usize = 4 << 20;

/// The size of a disk block. Used to count written bytes, because a disk always writes whole blocks.
const BLOCK: u64 = 4096;

/// The delay before retrying an overwrite that ran out of space.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// An operation that is queued for the log writer, together with its completion callback.
pub(super) enum Job {
    Append(Vec<LogRecord>, Callback),
    Truncate(Option<u64>, Callback),
    Purge(Position, Callback),
    Vote(Bytes, Callback),
    /// Fsyncs the log positions in the control file, including the committed position.
    SyncWatermarks(Callback),
    /// Removes the purged records from the oldest segment, if that segment is corrupt.
    ReplaceCorruptSegment(Callback),
    /// Replaces a control file that has a bad block.
    ReplaceControlFile(Callback),
}

impl Job {
    pub(super) fn complete(self, result: Result<(), LogError>) {
        match self {
            Self::Append(_, done)
            | Self::Truncate(_, done)
            | Self::Purge(_, done)
            | Self::Vote(_, done)
            | Self::ReplaceCorruptSegment(done)
            | Self::ReplaceControlFile(done)
            | Self::SyncWatermarks(done) => done(result),
        }
    }
}

impl std::fmt::Debug for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Append(..) => "Append",
            Self::Truncate(..) => "Truncate",
            Self::Purge(..) => "Purge",
            Self::Vote(..) => "Vote",
            Self::SyncWatermarks(..) => "SyncWatermarks",
            Self::ReplaceCorruptSegment(..) => "ReplaceCorruptSegment",
            Self::ReplaceControlFile(..) => "ReplaceControlFile",
        })
    }
}

/// The segment that the writer is appending to.
struct CurrentSegment {
    file: Arc<LogFile>,
    tag: SegmentTag,
    size: u64,
    /// The file offset of the next record.
    end: u64,
    /// The file offset up to which the records have been fsynced.
    synced: u64,
}

/// State that only the writer uses.
pub(super) struct Writer {
    pub(super) shared: Arc<LogShared>,
    corruption: Arc<CorruptionMarks>,
    control: ControlFile,
    watermarks: LogWatermarks,
    current: Option<CurrentSegment>,
    /// Checksum of the last record.
    last_checksum: u32,
    /// Encoded records, to be written at `current.end - group.len()`.
    group: Vec<u8>,
    /// The positions and file offsets of the entries in `group`.
    group_entries: Vec<(Position, u64)>,
}

/// Why the writer thread exits.
enum StopReason {
    /// A write or an fsync failed, which poisons the log.
    Failed(String),
    /// The log was closed while the disk was full.
    Closed,
}

impl From<io::Error> for StopReason {
    fn from(error: io::Error) -> Self {
        // Only `sleep_before_space_retry` wraps a `LogError` in an I/O error, and it does so when the log is closing.
        if error.get_ref().is_some_and(|error| error.is::<LogError>()) {
            return Self::Closed;
        }
        Self::Failed(error.to_string())
    }
}

/// Sleeps after an overwrite has run out of space. Fails if the log is closing.
fn sleep_before_space_retry(shared: &LogShared) -> io::Result<()> {
    shared.spares.report_disk_full();
    if shared.spares.is_closing() {
        return Err(io::Error::other(LogError::Closed));
    }
    std::thread::sleep(RETRY_DELAY);
    Ok(())
}

impl Writer {
    pub(super) fn new(
        shared: Arc<LogShared>,
        corruption: Arc<CorruptionMarks>,
        control: ControlFile,
        watermarks: LogWatermarks,
        chain: u32,
    ) -> Self {
        let current = shared.state.lock().index.newest_segment().map(|segment| CurrentSegment {
            file: segment.file.clone(),
            tag: segment.tag,
            size: segment.size,
            end: segment.end,
            synced: segment.end,
        });
        Self {
            shared,
            corruption,
            control,
            watermarks,
            current,
            last_checksum: chain,
            group: Vec::new(),
            group_entries: Vec::new(),
        }
    }

    /// Runs all queued jobs. Returns false if the writer must exit.
    pub(super) fn run_batch(&mut self, mut state: MutexGuard<'_, State>) -> bool {
        let mut jobs = std::mem::take(&mut state.queue);
        if jobs.is_empty() && !state.committed_changed {
            if state.closed {
                let next_index = state.index.last_position().map_or(0, |last| last.index.saturating_add(1));
                drop(state);
                self.record_clean_close(next_index);
            }
            return false;
        }
        // Read the committed position and take the queue under one lock. Every committed entry is then either on disk
        // already or in `jobs`, so the saved position never points beyond the log.
        let committed = state.committed;
        state.committed_changed = false;
        drop(state);
        // Move the jobs that fsync the committed position to the end, because that position may refer to any entry in
        // this batch.
        jobs.sort_by_key(|job| matches!(job, Job::SyncWatermarks(_)));
        let mut jobs = jobs.into_iter();
        let mut waiting = Vec::new();
        let done = self.run_jobs(&mut jobs, committed, &mut waiting);
        if let Err(stop) = done {
            self.fail_jobs_and_close(stop, waiting, jobs);
            return false;
        }
        true
    }

    /// Runs the jobs in order, and then saves `committed` in the control file. `waiting` collects the jobs that have
    /// started but whose callbacks have not run yet.
    fn run_jobs(
        &mut self,
        jobs: &mut impl Iterator<Item = Job>,
        committed: Option<Position>,
        waiting: &mut Vec<Job>,
    ) -> Result<(), StopReason> {
        for job in jobs {
            // Add the job to `waiting` first, so that its callback runs even if the job fails.
            waiting.push(job);
            match waiting.last() {
                None => {}
                Some(Job::Append(records, _)) => {
                    // Cloning the records is cheap, because their payloads are reference-counted.
                    for record in records.clone() {
                        self.buffer_record(Kind::Entry, record.position, &record.payload)?;
                    }
                }
                Some(Job::Truncate(last, _)) => {
                    let last = *last;
                    let position = Position { term: u64::from(last.is_some()), index: last.unwrap_or(0) };
                    self.buffer_record(Kind::Truncate, position, &[])?;
                    self.write_and_sync_buffered_records()?;
                    self.shared.state.lock().index.truncate_after(last);
                    self.complete_jobs(waiting);
                }
                Some(Job::Purge(last, _)) => {
                    let last = *last;
                    self.write_and_sync_buffered_records()?;
                    if self.watermarks.purged.is_none_or(|purged| purged.index < last.index) {
                        self.purge(last)?;
                    }
                    self.complete_jobs(waiting);
                }
                Some(Job::Vote(vote, _)) => {
                    let vote = vote.clone();
                    self.write_and_sync_buffered_records()?;
                    self.control.write_vote(&vote, &|_| sleep_before_space_retry(&self.shared))?;
                    self.shared.state.lock().vote = Some(vote);
                    self.complete_jobs(waiting);
                }
                Some(Job::ReplaceCorruptSegment(_)) => {
                    self.write_and_sync_buffered_records()?;
                    let replaced = self.replace_corrupt_segment()?;
                    let job = waiting.pop();
                    self.complete_jobs(waiting);
                    if let Some(job) = job {
                        job.complete(replaced);
                    }
                }
                Some(Job::ReplaceControlFile(_)) => {
                    let vote = self.shared.state.lock().vote.clone().unwrap_or_default();
                    let mut watched = self.shared.watched_control.lock();
                    self.control.replace_with_copy()?;
                    *watched = LogFile::open(&watched.path, Access::ReadOnly)?;
                    drop(watched);
                    self.control.write_vote(&vote, &|_| sleep_before_space_retry(&self.shared))?;
                    self.control
                        .write_watermarks_synced(self.watermarks, &|_| sleep_before_space_retry(&self.shared))?;
                }
                Some(Job::SyncWatermarks(_)) => {
                    self.write_and_sync_buffered_records()?;
                    self.set_committed_watermark(committed);
                    self.control
                        .write_watermarks_synced(self.watermarks, &|_| sleep_before_space_retry(&self.shared))?;
                    self.complete_jobs(waiting);
                }
            }
        }
        self.write_and_sync_buffered_records()?;
        self.complete_jobs(waiting);
        self.set_committed_watermark(committed);
        // Save the committed position after the callbacks, because no job waits for this write, and losing it in a
        // crash is safe.
        match self.control.write_watermarks(self.watermarks, &Err) {
            Err(error) if is_out_of_space_error(&error) => Ok(()),
            written => Ok(written?),
        }
    }

    /// Adds a record to the group of records that will be written together. Starts a new segment if the record does not
    /// fit into the current segment.
    fn buffer_record(&mut self, kind: Kind, position: Position, payload: &[u8]) -> Result<(), StopReason> {
        debug_assert_eq!(self.control.next_index_at_close, None, "a record follows a clean close");
        let size = record::record_size_on_disk(payload.len()) as u64;
        if self.current.as_ref().is_none_or(|current| current.end + size > current.size) {
            self.write_and_sync_buffered_records()?;
            self.start_next_segment(size)?;
        }
        let Some(current) = &mut self.current else { return Err(StopReason::Closed) };
        let head = RecordHeader {
            kind,
            tag: current.tag,
            index: position.index,
            term: position.term,
            previous: self.last_checksum,
            synced: current.synced as u32,
        };
        self.last_checksum = record::encode_record(&head, payload, &mut self.group);
        if kind == Kind::Entry {
            self.group_entries.push((position, current.end));
        }
        current.end += size;
        debug_assert!(current.end <= current.size, "a record ends beyond its segment");
        if self.group.len() >= MAX_GROUP_BYTES { self.write_and_sync_buffered_records() } else { Ok(()) }
    }

    /// Writes and fsyncs the buffered group of records, and then adds its entries to the index.
    fn write_and_sync_buffered_records(&mut self) -> Result<(), StopReason> {
        let Some(current) = &mut self.current else { return Ok(()) };
        if self.group.is_empty() {
            return Ok(());
        }
        debug_assert!(self.shared.state.lock().failure.is_none(), "a poisoned log is written to");
        let started = Instant::now();
        let offset = current.end - self.group.len() as u64;
        debug_assert_eq!(offset, current.synced, "a group must begin where the fsynced records end");
        let was_corrupt = current.file.is_corrupt.load(Ordering::Relaxed);
        current.file.overwrite(&self.group, offset, &|_| sleep_before_space_retry(&self.shared))?;
        current.file.sync()?;
        if !was_corrupt && current.file.is_corrupt.load(Ordering::Relaxed) {
            // The write has erased a bad block, and with it the end of the earlier records.
            let reuse_count = current.tag.reuse_count;
            let last_index = self.shared.state.lock().index.last_index_before(reuse_count, offset);
            let subject = CorruptData::LogEntries { reuse_count, last_index };
            self.corruption.record_corruption(subject, &current.file.path, media::UNREADABLE);
        }
        let blocks = current.end.next_multiple_of(BLOCK) - offset / BLOCK * BLOCK;
        self.shared.spares.written.fetch_add(blocks, Ordering::Relaxed);
        let took = started.elapsed();
        current.synced = current.end;
        self.watermarks.flushed = (current.tag.reuse_count, current.end);
        let mut state = self.shared.state.lock();
        state.latency.record(started + took, took);
        for (position, offset) in self.group_entries.drain(..) {
            debug_assert_eq!(state.unwritten.front().map(|it| it.position), Some(position), "written out of order");
            state.index.push(position, offset);
            if let Some(written) = state.unwritten.pop_front() {
                state.unwritten_bytes -= written.payload.len() as u64;
            }
        }
        state.index.set_newest_segment_end(current.end);
        drop(state);
        self.group.clear();
        // Release the memory of an unusually large group.
        self.group.shrink_to(MAX_GROUP_BYTES / 4);
        Ok(())
    }

    /// Starts a segment that fits a record of `size` bytes.
    fn start_next_segment(&mut self, size: u64) -> Result<(), StopReason> {
        let spares = &self.shared.spares;
        let large = FIRST_RECORD_OFFSET + size > spares.size;
        let file_size =
            if large { (FIRST_RECORD_OFFSET + size).next_multiple_of(FIRST_RECORD_OFFSET) } else { spares.size };
        let taken = if large { spares.create_oversized_segment(file_size) } else { spares.wait_for_segment() };
        let Some(file) = taken else { return Err(StopReason::Closed) };
        let (reuse_count, previous_end) = match &self.current {
            Some(current) => (current.tag.reuse_count + 1, current.end),
            None => (self.watermarks.first_reuse_count, 0),
        };
        let salt = world::random() >> (u64::BITS - SALT_BITS);
        let tag = SegmentTag { reuse_count, salt };
        let header = Header { tag, size: file_size, previous_end, previous_checksum: self.last_checksum };
        let (bytes, checksum) = header.encode();
        file.overwrite(&bytes, 0, &|_| sleep_before_space_retry(&self.shared))?;
        file.sync()?;
        self.last_checksum = checksum;
        self.shared.state.lock().index.add_segment(file.clone(), tag, file_size, FIRST_RECORD_OFFSET);
        self.current =
            Some(CurrentSegment { file, tag, size: file_size, end: FIRST_RECORD_OFFSET, synced: FIRST_RECORD_OFFSET });
        Ok(())
    }

    /// Purges the log up to `last`. The control file is fsynced before any segment is recycled, because recovery would
    /// otherwise report that segment as missing.
    fn purge(&mut self, last: Position) -> Result<(), StopReason> {
        let mut state = self.shared.state.lock();
        let free = state.index.purge(last);
        self.watermarks.purged = Some(last);
        self.watermarks.first_reuse_count =
            state.index.first_reuse_count().unwrap_or(self.watermarks.first_reuse_count);
        drop(state);
        self.control.write_watermarks_synced(self.watermarks, &|_| sleep_before_space_retry(&self.shared))?;
        for segment in free {
            self.shared.spares.recycle_segment(segment.file, segment.size);
        }
        Ok(())
    }

    /// Replaces the oldest segment if it is corrupt. After the inner error, the log continues with the old file.
    fn replace_corrupt_segment(&mut self) -> Result<Result<(), LogError>, StopReason> {
        let Some(purged) = self.watermarks.purged else { return Ok(Ok(())) };
        // Purge again, because an empty segment remains if it was the newest one at the time of its purge.
        self.purge(purged)?;
        let state = self.shared.state.lock();
        let Some(oldest) = state.index.segments().next().filter(|it| it.file.is_corrupt.load(Ordering::Relaxed)) else {
            return Ok(Ok(()));
        };
        let (old, tag, size) = (oldest.file.clone(), oldest.tag, oldest.size);
        let kept = oldest.first_entry_offset()..oldest.end;
        drop(state);

        let _replacing = self.shared.watched_control.lock();
        let replaced = old.read_at(kept.start, (kept.end - kept.start) as usize).and_then(|records| {
            let previous = match record::parse_record(&records, tag) {
                Some(first) => first.head.previous,
                // Only the newest segment can be without entries.
                None if kept.is_empty() => self.last_checksum,
                None => return Err(io::Error::other("another record is corrupt")),
            };
            replace_segment(&old.path, tag, size, Suffix { offset: kept.start, previous, records: &records })
        });
        let file = match replaced {
            Ok(file) => Arc::new(file),
            Err(error) => return Ok(Err(LogError::Io(OpenError::io("replace", &old.path, error).to_string()))),
        };
        if let Some(current) = self.current.as_mut().filter(|current| current.tag == tag) {
            current.file = file.clone();
        }
        self.shared.state.lock().index.replace_oldest_file(file);
        old.path.parent().map_or(Ok(()), sync_dir)?;
        Ok(Ok(()))
    }

    /// Records where the log ends. This needs no fsync, because losing the record only looks like a crash.
    fn record_clean_close(&mut self, next_index: u64) {
        if let Some(current) = &self.current {
            self.watermarks.flushed = (current.tag.reuse_count, current.end);
        }
        self.control.next_index_at_close = Some(next_index);
        let _: Result<_, _> = self.control.write_watermarks(self.watermarks, &Err);
    }

    /// Tells the callbacks of the `waiting` jobs that their records are durable.
    fn complete_jobs(&self, waiting: &mut Vec<Job>) {
        debug_assert!(
            self.current.as_ref().is_none_or(|current| current.synced == current.end),
            "a job is acknowledged before its fsync"
        );
        for job in waiting.drain(..) {
            job.complete(Ok(()));
        }
    }

    /// Moves the committed watermark. All entries of the batch must have been fsynced.
    fn set_committed_watermark(&mut self, committed: Option<Position>) {
        debug_assert!(
            committed == self.watermarks.committed
                || committed.map(|it| it.index) <= self.shared.state.lock().index.last_position().map(|it| it.index),
            "the committed entry {committed:?} is not on disk"
        );
        self.watermarks.committed = committed;
    }

    /// Fails all jobs, and closes the log.
    fn fail_jobs_and_close(&self, stop: StopReason, waiting: Vec<Job>, rest: impl Iterator<Item = Job>) {
        let mut state = self.shared.state.lock();
        let error = match stop {
            StopReason::Failed(reason) => {
                let reason = match &self.current {
                    Some(current) => format!("{}: {reason}", shown(&current.file.path)),
                    None => reason,
                };
                log::error!(
                    event = "disk_failed", error:% = reason;
                    "the log failed: {reason}; check the disk and restart the node"
                );
                state.failure = Some(reason.clone());
                LogError::Poisoned(reason)
            }
            StopReason::Closed => LogError::Closed,
        };
        state.closed = true;
        let queued = std::mem::take(&mut state.queue);
        drop(state);
        for job in waiting.into_iter().chain(rest).chain(queued) {
            job.complete(Err(error.clone()));
        }
    }
}

/// Why an extent cannot be read.
pub(super) enum ReadFailure {
    /// An I/O error, which may be transient.
    Io(String),
    /// A record is truncated, is in a bad block, or does not match its checksum.
    Corrupt { file: Arc<LogFile>, reuse_count: u64, offset: u64 },
}

/// Reads the entries of an extent from disk, and verifies their checksums and indices.
pub(super) fn read_extent(extent: &Extent) -> Result<Vec<LogRecord>, ReadFailure> {
    let path = extent.file.path.display();
    let Some(start) = extent.offsets.first().copied() else { return Ok(Vec::new()) };
    let read = extent.file.read_partially(start, (extent.end - start) as usize).map_err(|error| {
        ReadFailure::Io(format!("failed to read {path} at byte {start}: {error}; {}", IoCause::classify(&error)))
    })?;
    let bytes = Bytes::from(read.bytes);
    let mut records = Vec::with_capacity(extent.offsets.len());
    for (index, &offset) in (extent.first..).zip(&extent.offsets) {
        let at = (offset - start) as usize;
        let parsed = bytes.get(at..).and_then(|rest| record::parse_record(rest, extent.tag));
        let Some(parsed) = parsed.filter(|parsed| parsed.head.index == index) else {
            let file = extent.file.clone();
            return Err(ReadFailure::Corrupt { file, reuse_count: extent.tag.reuse_count, offset });
        };
        let payload = bytes.slice_ref(parsed.payload);
        records.push(LogRecord { position: Position { term: parsed.head.term, index }, payload });
    }
    Ok(records)
}
