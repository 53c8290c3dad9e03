//! The segmented write-ahead log. It stores opaque records in order, and acknowledges them once they are durable.
//!
//! Entries 5 and 6 are appended, entry 6 is replaced by the next leader, and entries up to 5 are purged:
//!
//! ```text
//! append(5, 6)        segment 1: [4][5][6]                  acknowledged after one write and one fdatasync
//! truncate_after(5)   segment 1: [4][5][6][truncate to 5]   nothing is overwritten
//! append(6')          segment 1: ...  segment 2: [6']       the first segment was full
//! purge(5)            segment 2: [6']                       segment 1 is recycled
//!
//! append ──> queue ──> writer thread: one write and one fdatasync for all queued jobs ──> callbacks, in order
//!   └── readable at once
//! ```
//!
//! - Indices have no gaps. An entry on disk is never overwritten, only truncated or purged.
//! - Callbacks run after their records have been fsynced, in the order of the calls.
//! - The watermarks in the `control` file never point beyond the records that are on disk.
//! - A failed fsync is never retried, because the kernel may have dropped the data. The log is then *poisoned*, and
//!   refuses all writes until the next start.
//! - A full disk is not an error. Jobs wait for space, and [`Log::appendable_bytes`] tells how much can be appended
//!   without waiting.
//!
//! `docs/internals/storage.md` has the formats.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::corruption::CorruptionMarks;
use crate::disk::{DiskMonitor, DiskSpace, DiskState, DiskUser};
use crate::files::{Access, OpenError, create_dir_durably, path_exists};
use crate::model::Position;
use crate::options::Reservation;

mod control;
// The driver provides the log's threads and file hooks. The simulation substitutes its own driver.
#[cfg(not(simulated))]
mod driver;
#[cfg(simulated)]
#[path = "simulated.rs"]
mod driver;
mod file;
mod index;
mod latency;
pub mod recent;
mod record;
mod recovery;
mod repair;
mod segment;
mod spares;
mod survey;
mod verify;
mod writer;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;

use control::{ControlFile, LogWatermarks};
use driver::WriterSignal;
pub use driver::{count_inodes, free_bytes};
use index::Index;
use latency::FsyncLatency;
pub(crate) use repair::LogRepair;
use spares::SpareSegments;
pub(crate) use survey::Survey;
use writer::{Job, ReadFailure, Writer};

/// Called on the writer thread once a job is on disk or has failed. The callback must not block.
pub type Callback = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogRecord {
    /// The entry's term and index.
    pub position: Position,
    /// The entry's content, which the log does not interpret.
    pub payload: Bytes,
}

/// Where the log begins and ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bounds {
    /// The last entry that was purged.
    pub purged: Option<Position>,
    /// The last entry or, if the log is empty, the last purged entry.
    pub last: Option<Position>,
}

/// How to open a log.
#[derive(Debug, Clone)]
pub struct LogOptions {
    /// The size of a segment. A record that does not fit gets a larger segment of its own.
    pub segment_bytes: u64,
    /// The disk counts as full when the file system has less free space than this.
    pub reserve_bytes: u64,
}

/// Why a log operation was refused or failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The disk failed, and the log refuses all writes until the next start. Unacknowledged entries may or may not be
    /// on disk.
    #[error("the log failed and accepts no more writes: {0}; check the disk and restart the node")]
    Poisoned(String),
    /// A read from the disk failed. The data may be intact, so the file is not marked as corrupt.
    #[error("{0}")]
    Io(String),
    /// A record on disk is truncated, does not match its checksum, or cannot be decoded.
    #[error("{0}")]
    Corrupt(String),
    /// The entries would leave a gap in the log, or an entry is too large. Nothing was written.
    #[error("{0}")]
    Refused(String),
    /// The log was closed; nothing was written.
    #[error("the log is closed")]
    Closed,
}

/// A write-ahead log. Every method may be called from any thread. Only [`Self::read`] touches the disk.
#[derive(Debug)]
pub struct Log {
    shared: Arc<LogShared>,
    dir: PathBuf,
    corruption: Arc<CorruptionMarks>,
    threads: Vec<JoinHandle<()>>,
    pub(crate) reservation: Reservation,
}

#[derive(Debug)]
struct LogShared {
    state: Mutex<State>,
    work: WriterSignal,
    spares: SpareSegments,
    /// A second handle of the writer's control file, to notice its deletion. The writer holds the lock while it replaces
    /// any file of the log, which would otherwise look like a deletion.
    watched_control: Mutex<file::LogFile>,
}

#[derive(Debug)]
struct State {
    index: Index,
    /// Entries that are readable but not written yet.
    unwritten: VecDeque<LogRecord>,
    unwritten_bytes: u64,
    queue: Vec<Job>,
    vote: Option<Bytes>,
    committed: Option<Position>,
    committed_changed: bool,
    /// Whether the writer is busy or about to wake up anyway. If so, [`Log::save_committed`] does not need to wake the
    /// writer.
    writer_wakes_soon: bool,
    latency: FsyncLatency,
    failure: Option<String>,
    closed: bool,
}

impl Log {
    /// Opens the log in `dir`, or creates one.
    pub fn open(dir: &Path, options: &LogOptions) -> Result<Self, OpenError> {
        Self::open_with_monitor(
            dir,
            options.segment_bytes,
            Arc::new(DiskMonitor::new(options.reserve_bytes)),
            DiskUser::Kv,
        )
    }

    /// Like [`Self::open`], but reports disk usage to the existing monitor `disk`.
    pub(crate) fn open_with_monitor(
        dir: &Path,
        segment_bytes: u64,
        disk: Arc<DiskMonitor>,
        user: DiskUser,
    ) -> Result<Self, OpenError> {
        create_dir_durably(dir).map_err(|error| OpenError::io("create", dir, error))?;
        let path = dir.join("control");
        let (mut control, contents) = if path_exists(&path)? {
            ControlFile::open(&path, Access::ReadWrite)?
        } else {
            let watermarks = LogWatermarks { first_reuse_count: 1, ..LogWatermarks::default() };
            let found = recovery::recover_log(dir, &watermarks, segment_bytes, Access::ReadWrite)?;
            if found.index.newest_segment().is_some() {
                return Err(OpenError::corrupt(&path, 0, "the file is missing, but log segments exist"));
            }
            (
                ControlFile::create(&path, watermarks)?,
                control::ControlContents { vote: None, watermarks, next_index_at_close: None },
            )
        };
        let watermarks = contents.watermarks;
        let recovered = recovery::recover_log(dir, &watermarks, segment_bytes, Access::ReadWrite)?;
        // This is the first write to existing files. All checks have passed by now, so a corrupt log is never modified.
        control.rewrite_vote_and_watermarks()?;
        for path in &recovered.wrong_size_spares {
            std::fs::remove_file(path).map_err(|error| OpenError::io("remove", path, error))?;
        }
        let spares =
            SpareSegments::new(dir.to_owned(), segment_bytes, disk, user, recovered.spares, recovered.highest_file);
        #[cfg(test)]
        {
            control.file.faults = spares.faults.clone();
        }
        let state = State {
            index: recovered.index,
            unwritten: VecDeque::new(),
            unwritten_bytes: 0,
            queue: Vec::new(),
            vote: contents.vote.map(Bytes::from),
            committed: watermarks.committed,
            committed_changed: false,
            writer_wakes_soon: false,
            latency: FsyncLatency::default(),
            failure: None,
            closed: false,
        };
        let watched =
            file::LogFile::open(&path, Access::ReadOnly).map_err(|error| OpenError::io("open", &path, error))?;
        let shared = Arc::new(LogShared {
            state: Mutex::new(state),
            work: WriterSignal::default(),
            spares,
            watched_control: Mutex::new(watched),
        });
        let corruption = Arc::new(CorruptionMarks::in_memory(dir));
        let writer = Writer::new(shared.clone(), corruption.clone(), control, watermarks, recovered.checksum);
        let threads =
            driver::start_writer(&shared, writer).map_err(|error| OpenError::io("start a thread for", dir, error))?;
        Ok(Self { shared, dir: dir.to_owned(), corruption, threads, reservation: None })
    }

    /// Appends entries. They can be read when this returns, and are on disk when `done` is called.
    pub fn append(&self, records: Vec<LogRecord>, done: Callback) -> Result<(), LogError> {
        let mut state = self.shared.state.lock();
        state.check_accepts_writes()?;
        let mut last = state.last_position();
        let mut is_empty = state.index.is_empty() && state.unwritten.is_empty();
        for record in &records {
            let index = record.position.index;
            if !Index::is_valid_next_index(last, is_empty, index) {
                return Err(LogError::Refused(format!("entry {index} does not follow the last log entry, {last:?}")));
            }
            if record.payload.len() as u64 > MAX_PAYLOAD {
                return Err(LogError::Refused(format!(
                    "entry {index} has {} bytes; the limit is {MAX_PAYLOAD}",
                    record.payload.len()
                )));
            }
            last = Some(record.position);
            is_empty = false;
        }
        state.unwritten_bytes += records.iter().map(|record| record.payload.len() as u64).sum::<u64>();
        state.unwritten.extend(records.iter().cloned());
        state.queue.push(Job::Append(records, done));
        drop(state);
        self.record_disk_use();
        self.shared.work.notify_one();
        Ok(())
    }

    /// Removes every entry after the index `last`, or all entries if `last` is `None`. Readers still see the entries
    /// until `done` is called.
    pub fn truncate_after(&self, last: Option<u64>, done: Callback) {
        self.enqueue_job(Job::Truncate(last, done));
    }

    /// Removes every entry up to and including `last`, and recycles the segments that become empty. The state must be
    /// durable up to `last`. If the log ends before `last`, the next entry follows `last`.
    pub fn purge(&self, last: Position, done: Callback) {
        self.enqueue_job(Job::Purge(last, done));
    }

    /// Saves a new Raft vote, and calls `done` once the vote is durable.
    pub fn save_vote(&self, vote: Bytes, done: Callback) {
        self.record_disk_use();
        self.enqueue_job(Job::Vote(vote, done));
    }

    /// Calls `done` once every change that was queued before this call is on disk.
    pub fn notify_when_durable(&self, done: Callback) {
        self.enqueue_job(Job::Append(Vec::new(), done));
    }

    /// Records `committed` as the last committed entry. The position is written to disk shortly afterwards, but a power
    /// failure may lose it unless [`Self::sync_committed`] has succeeded.
    pub fn save_committed(&self, committed: Option<Position>) {
        let mut state = self.shared.state.lock();
        state.committed = committed;
        state.committed_changed = true;
        let wakes_soon = state.writer_wakes_soon;
        drop(state);
        if !wakes_soon {
            self.shared.work.notify_one();
        }
    }

    /// Calls `done` once the position last passed to [`Self::save_committed`] is durable.
    pub fn sync_committed(&self, done: Callback) {
        self.enqueue_job(Job::SyncWatermarks(done));
    }

    /// Returns the last saved vote.
    pub fn vote(&self) -> Option<Bytes> {
        self.shared.state.lock().vote.clone()
    }

    /// Returns the last entry that was marked as committed.
    pub fn committed(&self) -> Option<Position> {
        self.shared.state.lock().committed
    }

    /// Returns where the log begins and ends.
    pub fn bounds(&self) -> Bounds {
        let state = self.shared.state.lock();
        Bounds { purged: state.index.last_purged(), last: state.last_position() }
    }

    /// Reads the entries with indices in `from..to`, skipping any that the log lacks. Stops at `limit` bytes of
    /// payload, but returns at least one entry if any exists. Blocks on disk reads.
    pub fn read(&self, from: u64, to: u64, limit: u64) -> Result<Vec<LogRecord>, LogError> {
        loop {
            let state = self.shared.state.lock();
            let purged = state.index.last_purged();
            let extents = state.index.locate_entries(from, to, limit);
            let in_range = |record: &&LogRecord| (from..to).contains(&record.position.index);
            let waiting: Vec<LogRecord> = state.unwritten.iter().filter(in_range).cloned().collect();
            drop(state);
            match read_entries_from_disk_and_queue(&extents, waiting, limit) {
                // A purge ran during the read and may have recycled the segment, so retry.
                Err(_) if self.shared.state.lock().index.last_purged() != purged => {}
                Err(ReadFailure::Io(message)) => return Err(LogError::Io(message)),
                Err(ReadFailure::Corrupt { file, reuse_count, offset }) => {
                    let reason = format!("the record at byte {offset} is unreadable or does not match its checksum");
                    let (_, error) = self.mark_corrupt_records(&file, reuse_count, offset + 1, &reason);
                    return Err(LogError::Corrupt(error.to_string()));
                }
                Ok(records) => return Ok(records),
            }
        }
    }

    /// Returns whether a file of the log is marked as corrupt.
    pub fn is_corrupt(&self) -> bool {
        !self.corruption.corrupt_data().is_empty()
    }

    /// Replaces the oldest segment with a file without its purged records, if that segment is corrupt.
    pub(crate) fn replace_corrupt_segment(&self, done: Callback) {
        self.enqueue_job(Job::ReplaceCorruptSegment(done));
    }

    pub(crate) fn corruption_marks(&self) -> &CorruptionMarks {
        &self.corruption
    }

    /// Returns how many bytes can be appended without having to wait for disk space. Callers should stay below this
    /// limit, because a waiting append also blocks the votes, truncations and purges that are queued after it. The
    /// limit is half a segment, since the disk could fill up at any moment. On a full disk, it is also at most half of
    /// the remaining preallocated space.
    pub fn appendable_bytes(&self) -> u64 {
        let spares = &self.shared.spares;
        let is_full = spares.disk.state().space != DiskSpace::Ok;
        let state = self.shared.state.lock();
        let ready = if is_full {
            let left = state.index.newest_segment().map_or(0, |segment| segment.size - segment.end);
            // Some space stays free for truncations, and for the entries that this node appends as a new leader.
            (left + spares.spare_segment_count() * spares.size).min(spares.size).saturating_sub(spares.size / 16)
        } else {
            spares.size
        };
        (ready / 2).saturating_sub(state.unwritten_bytes)
    }

    /// Stops waiting for disk space, so that the node can shut down. Waiting jobs fail with [`LogError::Closed`].
    pub fn stop_waiting_for_space(&self) {
        self.shared.spares.stop_waiting_for_space();
    }

    /// Subscribes to the state of the log's disk.
    pub fn subscribe_disk_state(&self) -> watch::Receiver<DiskState> {
        self.disk_monitor().subscribe()
    }

    /// Measures the free space now, instead of waiting for the next periodic measurement.
    pub fn measure_disk(&self) -> DiskState {
        self.shared.spares.publish_free_space();
        self.disk_monitor().state()
    }

    /// Records that the node is not idle, so that it checks its disk several times a second. Appends and votes
    /// do this themselves.
    pub fn record_disk_use(&self) {
        self.disk_monitor().record_use();
    }

    pub(crate) fn disk_monitor(&self) -> &Arc<DiskMonitor> {
        &self.shared.spares.disk
    }

    /// Returns why the log failed, if it did.
    pub(crate) fn failure(&self) -> Option<String> {
        self.shared.state.lock().failure.clone()
    }

    /// Bytes of entries that are not written yet.
    pub fn unwritten_bytes(&self) -> u64 {
        self.shared.state.lock().unwritten_bytes
    }

    /// Returns the bytes of records in the segments in use, which is the most that a purge can free.
    pub fn live_bytes(&self) -> u64 {
        self.shared.state.lock().index.used_bytes()
    }

    /// Returns the size in bytes of the records after the entry at `index`, excluding records that were purged.
    pub fn bytes_after_index(&self, index: u64) -> u64 {
        self.shared.state.lock().index.bytes_after_index(index)
    }

    /// Returns the highest index up to which the log can be purged while retaining at least `keep` bytes. The size is
    /// counted in whole segments.
    pub fn last_purgeable_index(&self, keep: u64) -> Option<u64> {
        self.shared.state.lock().index.last_purgeable_index(keep)
    }

    /// Returns the total size of the log's files.
    pub(crate) fn disk_usage_bytes(&self) -> u64 {
        let used: u64 = self.shared.state.lock().index.segments().map(|segment| segment.size).sum();
        used + self.shared.spares.spare_segment_count() * self.shared.spares.size
    }

    /// Returns the bytes that the log has written since it was opened.
    pub fn bytes_written(&self) -> u64 {
        self.shared.spares.written.load(Ordering::Relaxed)
    }

    /// Returns the median and the 99th percentile of the recent fsync latency. While the log is idle, both are the
    /// latency of the periodic disk check.
    pub(crate) fn fsync_percentiles(&self) -> (Duration, Duration) {
        let idle = self.disk_monitor().state().sync_time;
        self.shared.state.lock().latency.p50_and_p99(std::time::Instant::now()).unwrap_or((idle, idle))
    }

    fn enqueue_job(&self, job: Job) {
        let mut state = self.shared.state.lock();
        if let Err(error) = state.check_accepts_writes() {
            drop(state);
            return job.complete(Err(error));
        }
        state.queue.push(job);
        drop(state);
        self.shared.work.notify_one();
    }
}

/// The maximum payload of a record. 1 GiB is far above the largest value, and small enough for 32-bit file offsets.
const MAX_PAYLOAD: u64 = 1 << 30;

impl State {
    fn check_accepts_writes(&self) -> Result<(), LogError> {
        match &self.failure {
            Some(reason) => Err(LogError::Poisoned(reason.clone())),
            None if self.closed => Err(LogError::Closed),
            None => Ok(()),
        }
    }

    /// Returns the position of the last entry, even if that entry has not been written to disk yet.
    fn last_position(&self) -> Option<Position> {
        self.unwritten.back().map(|record| record.position).or(self.index.last_position())
    }
}

impl Drop for Log {
    /// Finishes the queued writes, unless the disk is full, and stops the log's threads.
    fn drop(&mut self) {
        self.shared.state.lock().closed = true;
        self.shared.spares.stop_waiting_for_space();
        self.shared.work.notify_one();
        // Join the writer (the first thread) before stopping the preallocation thread, because the writer may still
        // need a new segment.
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                log::error!("a write-ahead log thread panicked");
            }
            self.shared.spares.stop_preallocation();
        }
    }
}

/// Reads the written entries from disk and appends the entries that are still waiting to be written. Stops at `limit`
/// bytes or at the first gap in the indices.
fn read_entries_from_disk_and_queue(
    extents: &[index::Extent],
    waiting: Vec<LogRecord>,
    limit: u64,
) -> Result<Vec<LogRecord>, ReadFailure> {
    let mut records = Vec::new();
    for extent in extents {
        records.extend(writer::read_extent(extent)?);
    }
    let mut bytes: u64 = records.iter().map(|record| record.payload.len() as u64).sum();
    for record in waiting {
        let follows = records.last().is_none_or(|last| last.position.index + 1 == record.position.index);
        bytes += record.payload.len() as u64;
        if !follows || (bytes > limit && !records.is_empty()) {
            break;
        }
        records.push(record);
    }
    Ok(records)
}
