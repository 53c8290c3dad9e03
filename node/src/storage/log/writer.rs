//! The log writer, which implements group commit: it takes all queued jobs, writes and fsyncs their records together,
//! and then runs their callbacks.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use muster_cluster::world;
use muster_listener::IoCause;
use parking_lot::MutexGuard;

use super::super::Position;
use super::control::{Control, Marks};
use super::file::{LogFile, is_no_space};
use super::index::Extent;
use super::record::{self, Kind, RecordHeader, SALT_BITS, SegmentTag};
use super::segment::{Header, START};
use super::{Callback, LogError, LogShared, Record, State};

/// The size at which a group of records is written without waiting for more. The limit bounds the buffer, and larger
/// groups are no faster.
const GROUP: usize = 4 << 20;

/// The size of a disk block. Used to count written bytes, because a disk always writes whole blocks.
const BLOCK: u64 = 4096;

/// The delay before retrying an overwrite that ran out of space.
const RETRY: Duration = Duration::from_millis(500);

/// A job and its callback.
pub(super) enum Job {
    Append(Vec<Record>, Callback),
    Truncate(Option<u64>, Callback),
    Purge(Position, Callback),
    Vote(Bytes, Callback),
    /// Fsyncs the log positions in the control file, including the committed position.
    Marks(Callback),
}

impl Job {
    pub(super) fn complete(self, result: Result<(), LogError>) {
        match self {
            Self::Append(_, done)
            | Self::Truncate(_, done)
            | Self::Purge(_, done)
            | Self::Vote(_, done)
            | Self::Marks(done) => done(result),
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
            Self::Marks(..) => "Marks",
        })
    }
}

/// The segment that is written to.
struct Current {
    file: Arc<LogFile>,
    tag: SegmentTag,
    size: u64,
    /// Where the next record goes.
    end: u64,
    /// End of the synced records.
    synced: u64,
}

/// State that only the writer uses.
pub(super) struct Writer {
    pub(super) shared: Arc<LogShared>,
    control: Control,
    marks: Marks,
    current: Option<Current>,
    /// Checksum of the last record.
    chain: u32,
    /// Encoded records, to be written at `current.end - group.len()`.
    group: Vec<u8>,
    /// Entries of the group and their offsets.
    placed: Vec<(Position, u64)>,
}

/// Why the writer ends.
enum Stop {
    /// The log is poisoned.
    Failed(String),
    /// The log was closed while the disk was full.
    Closed,
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        // Only `wait_for_space` wraps a `LogError` in an I/O error, and it does so when the log is closing.
        if error.get_ref().is_some_and(|error| error.is::<LogError>()) {
            return Self::Closed;
        }
        Self::Failed(error.to_string())
    }
}

/// Sleeps after an overwrite has run out of space. Fails if the log is closing.
fn wait_for_space(shared: &LogShared) -> io::Result<()> {
    shared.spares.note_failed_write();
    if shared.spares.is_closing() {
        return Err(io::Error::other(LogError::Closed));
    }
    std::thread::sleep(RETRY);
    Ok(())
}

impl Writer {
    pub(super) fn new(shared: Arc<LogShared>, control: Control, marks: Marks, chain: u32) -> Self {
        let current = shared.state.lock().index.current().map(|segment| Current {
            file: segment.file.clone(),
            tag: segment.tag,
            size: segment.size,
            end: segment.end,
            synced: segment.end,
        });
        Self { shared, control, marks, current, chain, group: Vec::new(), placed: Vec::new() }
    }

    /// Runs all queued jobs. Returns false if the writer must exit.
    pub(super) fn run_batch(&mut self, mut state: MutexGuard<'_, State>) -> bool {
        let mut jobs = std::mem::take(&mut state.queue);
        if jobs.is_empty() && !state.committed_changed {
            return false;
        }
        // Read the committed position under the same lock as the queue, so that every committed entry is either already
        // written or in `jobs`.
        let committed = state.committed;
        state.committed_changed = false;
        drop(state);
        // Move the jobs that fsync the committed position to the end, because that position may refer to any entry in
        // this batch.
        jobs.sort_by_key(|job| matches!(job, Job::Marks(_)));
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
    ) -> Result<(), Stop> {
        for job in jobs {
            // Add the job to `waiting` first, so that its callback runs even if the job fails.
            waiting.push(job);
            match waiting.last() {
                None => {}
                Some(Job::Append(records, _)) => {
                    // Cloning the records is cheap, because their payloads are reference-counted.
                    for record in records.clone() {
                        self.add_record_to_group(Kind::Entry, record.position, &record.payload)?;
                    }
                }
                Some(Job::Truncate(last, _)) => {
                    let last = *last;
                    let position = Position { term: u64::from(last.is_some()), index: last.unwrap_or(0) };
                    self.add_record_to_group(Kind::Truncate, position, &[])?;
                    self.write_group()?;
                    self.shared.state.lock().index.truncate_after(last);
                    complete_all(waiting);
                }
                Some(Job::Purge(last, _)) => {
                    let last = *last;
                    self.write_group()?;
                    self.purge(last)?;
                    complete_all(waiting);
                }
                Some(Job::Vote(vote, _)) => {
                    let vote = vote.clone();
                    self.write_group()?;
                    self.control.write_vote(&vote, &|_| wait_for_space(&self.shared))?;
                    self.shared.state.lock().vote = Some(vote);
                    complete_all(waiting);
                }
                Some(Job::Marks(_)) => {
                    self.write_group()?;
                    self.marks.committed = committed;
                    self.control.write_marks_synced(self.marks, &|_| wait_for_space(&self.shared))?;
                    complete_all(waiting);
                }
            }
        }
        self.write_group()?;
        complete_all(waiting);
        self.marks.committed = committed;
        // Save the committed position after the callbacks, because no job waits for it, and it is safe to lose in a
        // crash.
        match self.control.write_marks(self.marks, &Err) {
            Err(error) if is_no_space(&error) => Ok(()),
            written => Ok(written?),
        }
    }

    /// Adds a record to the group. Starts a new segment if it does not fit into the current one.
    fn add_record_to_group(&mut self, kind: Kind, position: Position, payload: &[u8]) -> Result<(), Stop> {
        let size = record::size(payload.len()) as u64;
        if self.current.as_ref().is_none_or(|current| current.end + size > current.size) {
            self.write_group()?;
            self.start_next_segment(size)?;
        }
        let Some(current) = &mut self.current else { return Err(Stop::Closed) };
        let head = RecordHeader {
            kind,
            tag: current.tag,
            index: position.index,
            term: position.term,
            previous: self.chain,
            synced: current.synced as u32,
        };
        self.chain = record::encode(&head, payload, &mut self.group);
        if kind == Kind::Entry {
            self.placed.push((position, current.end));
        }
        current.end += size;
        if self.group.len() >= GROUP { self.write_group() } else { Ok(()) }
    }

    /// Writes and syncs the group, then adds it to the index.
    fn write_group(&mut self) -> Result<(), Stop> {
        let Some(current) = &mut self.current else { return Ok(()) };
        if self.group.is_empty() {
            return Ok(());
        }
        let started = Instant::now();
        let offset = current.end - self.group.len() as u64;
        current.file.overwrite(&self.group, offset, &|_| wait_for_space(&self.shared))?;
        current.file.sync()?;
        let blocks = current.end.next_multiple_of(BLOCK) - offset / BLOCK * BLOCK;
        self.shared.spares.written.fetch_add(blocks, Ordering::Relaxed);
        let took = started.elapsed();
        current.synced = current.end;
        self.marks.flushed = (current.tag.reuse_count, current.end);
        let mut state = self.shared.state.lock();
        state.latency.record(took);
        for (position, offset) in self.placed.drain(..) {
            state.index.push(position, offset);
            if let Some(written) = state.unwritten.pop_front() {
                state.unwritten_bytes -= written.payload.len() as u64;
            }
        }
        state.index.set_end(current.end);
        drop(state);
        self.group.clear();
        // Release the memory of an unusually large group.
        self.group.shrink_to(GROUP / 4);
        Ok(())
    }

    /// Starts a segment that fits a record of `size` bytes.
    fn start_next_segment(&mut self, size: u64) -> Result<(), Stop> {
        let spares = &self.shared.spares;
        let large = START + size > spares.size;
        let file_size = if large { (START + size).next_multiple_of(START) } else { spares.size };
        let taken = if large { spares.create_oversized_segment(file_size) } else { spares.take() };
        let Some(file) = taken else { return Err(Stop::Closed) };
        let (reuse_count, previous_end) = match &self.current {
            Some(current) => (current.tag.reuse_count + 1, current.end),
            None => (self.marks.first_reuse_count, 0),
        };
        // The salt must be at least 1, because 0 means that a segment has no salt.
        let salt = (world::random() >> (u64::BITS - SALT_BITS)).max(1);
        let tag = SegmentTag { reuse_count, salt };
        let header = Header { tag, size: file_size, previous_end, previous_checksum: self.chain };
        let (bytes, checksum) = header.encode();
        file.overwrite(&bytes, 0, &|_| wait_for_space(&self.shared))?;
        file.sync()?;
        self.chain = checksum;
        self.shared.state.lock().index.add_segment(file.clone(), tag, file_size, START);
        self.current = Some(Current { file, tag, size: file_size, end: START, synced: START });
        Ok(())
    }

    /// Purges the log up to `last`. The control file is fsynced before any segment is recycled, because recovery would
    /// otherwise report that segment as missing.
    fn purge(&mut self, last: Position) -> Result<(), Stop> {
        let mut state = self.shared.state.lock();
        if state.index.purged().is_some_and(|purged| purged.index >= last.index) {
            return Ok(());
        }
        let free = state.index.purge(last);
        self.marks.purged = Some(last);
        self.marks.first_reuse_count = state.index.first_reuse_count().unwrap_or(self.marks.first_reuse_count);
        drop(state);
        self.control.write_marks_synced(self.marks, &|_| wait_for_space(&self.shared))?;
        for segment in free {
            self.shared.spares.recycle(segment.file, segment.size);
        }
        Ok(())
    }

    /// Fails all jobs, and closes the log.
    fn fail_jobs_and_close(&self, stop: Stop, waiting: Vec<Job>, rest: impl Iterator<Item = Job>) {
        let mut state = self.shared.state.lock();
        let error = match stop {
            Stop::Failed(reason) => {
                let reason = match &self.current {
                    Some(current) => format!("{}: {reason}", current.file.path.display()),
                    None => reason,
                };
                log::error!(
                    event = "disk_failed", error:% = reason;
                    "the log failed: {reason}; check the disk and restart the node"
                );
                state.failure = Some(reason.clone());
                LogError::Poisoned(reason)
            }
            Stop::Closed => LogError::Closed,
        };
        state.closed = true;
        let queued = std::mem::take(&mut state.queue);
        drop(state);
        for job in waiting.into_iter().chain(rest).chain(queued) {
            job.complete(Err(error.clone()));
        }
    }
}

fn complete_all(waiting: &mut Vec<Job>) {
    for job in waiting.drain(..) {
        job.complete(Ok(()));
    }
}

/// Why an extent cannot be read.
pub(super) enum ReadFailure {
    /// An I/O error, which may be transient.
    Io(String),
    /// A record is truncated or does not match its checksum.
    Corrupt { path: PathBuf, reuse_count: u64, offset: u64 },
}

/// Reads the entries of an extent, and checks them.
pub(super) fn read_extent(extent: &Extent) -> Result<Vec<Record>, ReadFailure> {
    let path = extent.file.path.display();
    let Some(start) = extent.offsets.first().copied() else { return Ok(Vec::new()) };
    let bytes = extent.file.read_at(start, (extent.end - start) as usize).map_err(|error| {
        ReadFailure::Io(format!("{path}: cannot read at byte {start}: {error}; {}", IoCause::of(&error)))
    })?;
    let bytes = Bytes::from(bytes);
    let mut records = Vec::with_capacity(extent.offsets.len());
    for (index, &offset) in (extent.first..).zip(&extent.offsets) {
        let at = (offset - start) as usize;
        let parsed = bytes.get(at..).and_then(|rest| record::parse(rest, extent.tag));
        let Some(parsed) = parsed.filter(|parsed| parsed.head.index == index) else {
            let path = extent.file.path.clone();
            return Err(ReadFailure::Corrupt { path, reuse_count: extent.tag.reuse_count, offset });
        };
        let payload = bytes.slice_ref(parsed.payload);
        records.push(Record { position: Position { term: parsed.head.term, index }, payload });
    }
    Ok(records)
}
