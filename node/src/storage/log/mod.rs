//! The segmented log. It keeps records in order and answers for them once they are on disk. It does not know what they
//! mean.
//!
//! Entries 5 and 6 are appended, entry 6 is replaced by the next leader, and entries up to 5 are purged:
//!
//! ```text
//! append(5, 6)        segment 1: [4][5][6]                  answered after one write and one fdatasync for both
//! truncate_after(5)   segment 1: [4][5][6][truncate to 5]   nothing is overwritten
//! append(6')          segment 1: ...  segment 2: [6']       the first segment was full
//! purge(5)            segment 2: [6']                       segment 1 is recycled
//!
//! append ──> queue ──> writer thread: one write and one fdatasync for all that waits ──> callbacks, in order
//!   └── readable at once
//! ```
//!
//! - Indices have no gaps. An entry on disk is never overwritten, only truncated or purged.
//! - A callback runs after the record was synced, in the order of the calls.
//! - The marks in `control` never promise more than is on disk.
//! - A failed sync is never repeated: the system may have dropped the data. The log is *poisoned* and refuses
//!   everything until the next start.
//! - A full disk is not an error. Jobs wait for space, and [`Log::appendable_bytes`] tells how much can be appended
//!   without waiting.
//!
//! `docs/internals/storage.md` has the formats.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::corruption::{CorruptionMarks, Subject, Verdict};
use super::disk::{DiskMonitor, DiskSpace, DiskState, DiskUser};
use super::{OpenError, Position, exists};

mod control;
// Threads and files, or their stand-ins in a simulated world.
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
pub(super) use record::{u32_at, u64_at};
mod recovery;
mod segment;
mod spares;
mod writer;

#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzz;
#[cfg(test)]
mod tests;

use control::{Control, Marks};
use driver::Bell;
pub(super) use driver::free_bytes;
pub(crate) use file::{create_dir, sync_dir};
use index::Index;
use latency::Latency;
use spares::Spares;
use writer::{Job, ReadFailure, Writer};

/// Called on the writer's thread once the job is on disk, or has failed. It must not block.
pub type Callback = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Its place in the log.
    pub position: Position,
    /// Its content, which the log does not interpret.
    pub payload: Bytes,
}

/// Where the log begins and ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bounds {
    /// The last entry that was purged.
    pub purged: Option<Position>,
    /// The last entry, or the last purged one if there is none.
    pub last: Option<Position>,
}

/// How to open a log.
#[derive(Debug, Clone)]
pub struct LogOptions {
    /// Size of a segment; a longer record gets a longer one.
    pub segment_bytes: u64,
    /// With less than this free on the file system the disk counts as full.
    pub reserve_bytes: u64,
}

/// Why the log refused or failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The disk failed. The log refuses everything until the next start. Entries without an answer may or may not be on
    /// disk.
    #[error("the log failed and takes nothing any more: {0}; check the disk and restart the node")]
    Poisoned(String),
    /// A record on disk cannot be read.
    #[error("{0}")]
    Corrupt(String),
    /// The entries would leave a gap, or one is too long. Nothing was written.
    #[error("{0}")]
    Refused(String),
    /// The log was closed; nothing was written.
    #[error("the log is closed")]
    Closed,
}

/// The log. Every method may be called from any thread. Only [`Self::read`] touches the disk.
#[derive(Debug)]
pub struct Log {
    shared: Arc<LogShared>,
    corruption: CorruptionMarks,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Debug)]
struct LogShared {
    state: Mutex<State>,
    work: Bell,
    spares: Spares,
}

#[derive(Debug)]
struct State {
    index: Index,
    /// Entries that are readable but not written yet.
    unwritten: VecDeque<Record>,
    unwritten_bytes: u64,
    queue: Vec<Job>,
    vote: Option<Bytes>,
    committed: Option<Position>,
    committed_changed: bool,
    /// The writer is busy or will wake soon, so the marks alone need not wake it.
    wakes_soon: bool,
    latency: Latency,
    failure: Option<String>,
    closed: bool,
}

impl Log {
    /// Opens the log in `dir`, or creates one.
    pub fn open(dir: &Path, options: &LogOptions) -> Result<Self, OpenError> {
        Self::open_on(dir, options.segment_bytes, Arc::new(DiskMonitor::new(options.reserve_bytes)), DiskUser::Kv)
    }

    /// Like [`Self::open`], on a disk that has a monitor already.
    pub(super) fn open_on(
        dir: &Path,
        segment_bytes: u64,
        disk: Arc<DiskMonitor>,
        user: DiskUser,
    ) -> Result<Self, OpenError> {
        create_dir(dir).map_err(|error| OpenError::io("create", dir, error))?;
        let path = dir.join("control");
        let (mut control, contents) = if exists(&path)? {
            Control::open(&path)?
        } else {
            let marks = Marks { first_generation: 1, ..Marks::default() };
            let found = recovery::recover(dir, &marks, segment_bytes)?;
            if found.index.current().is_some() {
                return Err(OpenError::corrupt(&path, 0, "the file is missing, but there are segments of a log"));
            }
            (Control::create(&path, marks)?, control::Contents { vote: None, marks })
        };
        let marks = contents.marks;
        let recovered = recovery::recover(dir, &marks, segment_bytes)?;
        // Damaged files were refused above and left unchanged. Files change only from here on.
        control.settle()?;
        for path in &recovered.misfits {
            std::fs::remove_file(path).map_err(|error| OpenError::io("remove", path, error))?;
        }
        let spares = Spares::new(dir.to_owned(), segment_bytes, disk, user, recovered.spares, recovered.highest_file);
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
            committed: marks.committed,
            committed_changed: false,
            wakes_soon: false,
            latency: Latency::default(),
            failure: None,
            closed: false,
        };
        let shared = Arc::new(LogShared { state: Mutex::new(state), work: Bell::default(), spares });
        let writer = Writer::new(shared.clone(), control, marks, recovered.checksum);
        let threads =
            driver::start(&shared, writer).map_err(|error| OpenError::io("start a thread for", dir, error))?;
        Ok(Self { shared, corruption: CorruptionMarks::in_memory(dir), threads })
    }

    /// Appends entries. They can be read when this returns, and are on disk when `done` is called.
    pub fn append(&self, records: Vec<Record>, done: Callback) -> Result<(), LogError> {
        let mut state = self.shared.state.lock();
        state.check()?;
        let mut last = state.last();
        let mut is_empty = state.index.is_empty() && state.unwritten.is_empty();
        for record in &records {
            let index = record.position.index;
            if !Index::may_follow(last, is_empty, index) {
                return Err(LogError::Refused(format!("entry {index} does not follow {last:?}")));
            }
            if record.payload.len() as u64 > MAX_PAYLOAD {
                return Err(LogError::Refused(format!(
                    "entry {index} has {} bytes; {MAX_PAYLOAD} is the most",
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
        self.shared.work.notify_one();
        Ok(())
    }

    /// Removes every entry after `last`; `None`: all. Readers see them until `done` is called.
    pub fn truncate_after(&self, last: Option<u64>, done: Callback) {
        self.enqueue(Job::Truncate(last, done));
    }

    /// Removes every entry up to and including `last`, and recycles segments that are empty then. The caller must have
    /// the state on disk up to `last`. If the log is shorter, it continues after `last`.
    pub fn purge(&self, last: Position, done: Callback) {
        self.enqueue(Job::Purge(last, done));
    }

    /// Replaces the vote.
    pub fn save_vote(&self, vote: Bytes, done: Callback) {
        self.enqueue(Job::Vote(vote, done));
    }

    /// Calls `done` when all earlier jobs are on disk.
    pub fn barrier(&self, done: Callback) {
        self.enqueue(Job::Append(Vec::new(), done));
    }

    /// Marks entries up to here as committed. The mark is written soon after them. A power failure may lose it, unless
    /// [`Self::keep_committed`] has succeeded.
    pub fn save_committed(&self, committed: Option<Position>) {
        let mut state = self.shared.state.lock();
        state.committed = committed;
        state.committed_changed = true;
        let wakes_soon = state.wakes_soon;
        drop(state);
        if !wakes_soon {
            self.shared.work.notify_one();
        }
    }

    /// Calls `done` when the last mark of [`Self::save_committed`] is on disk.
    pub fn keep_committed(&self, done: Callback) {
        self.enqueue(Job::Marks(done));
    }

    /// The last saved vote.
    pub fn vote(&self) -> Option<Bytes> {
        self.shared.state.lock().vote.clone()
    }

    /// The last entry that was marked as committed.
    pub fn committed(&self) -> Option<Position> {
        self.shared.state.lock().committed
    }

    /// Where the log begins and ends.
    pub fn bounds(&self) -> Bounds {
        let state = self.shared.state.lock();
        Bounds { purged: state.index.purged(), last: state.last() }
    }

    /// The entries in `from..to`, as far as the log has them. At most `limit` bytes of payload, but at least one entry.
    /// Reads written entries from disk, and blocks for that.
    pub fn read(&self, from: u64, to: u64, limit: u64) -> Result<Vec<Record>, LogError> {
        loop {
            let state = self.shared.state.lock();
            let purged = state.index.purged();
            let extents = state.index.locate(from, to, limit);
            let in_range = |record: &&Record| (from..to).contains(&record.position.index);
            let waiting: Vec<Record> = state.unwritten.iter().filter(in_range).cloned().collect();
            drop(state);
            match read_all(&extents, waiting, limit) {
                // The segment was recycled during the read.
                Err(_) if self.shared.state.lock().index.purged() != purged => {}
                Err(ReadFailure::Io(message)) => return Err(LogError::Corrupt(message)),
                Err(ReadFailure::Corrupt { path, generation, offset }) => {
                    let reason = format!("the record at byte {offset} is truncated or does not match its checksum");
                    let error = self.corruption.report(Subject::LogRecord { generation, offset }, &path, &reason);
                    return Err(LogError::Corrupt(error.0));
                }
                Ok(records) => return Ok(records),
            }
        }
    }

    pub(super) fn marks(&self) -> &CorruptionMarks {
        &self.corruption
    }

    /// Clears the marks of records that verify, and of segments that were recycled. A purged record still counts while
    /// its segment is in use, because a start would refuse that segment. Blocks.
    pub(super) fn recheck_marks(&self) {
        self.corruption.recheck(|subject| {
            let Subject::LogRecord { generation, offset } = subject else { return Verdict::Clear };
            let state = self.shared.state.lock();
            let Some(segment) = state.index.segments().find(|segment| segment.brand.generation == generation) else {
                return Verdict::Clear;
            };
            let (file, brand, length) = (segment.file.clone(), segment.brand, segment.end.saturating_sub(offset));
            drop(state);
            match file.read_at(offset, length as usize) {
                Ok(bytes) if record::parse(&bytes, brand).is_some() => Verdict::Clear,
                Ok(_) | Err(_) => Verdict::Keep,
            }
        });
    }

    /// Bytes that can be appended now so that votes, truncations and purges do not wait behind them for free space.
    /// While the disk is full, that is half of what is ready, or of a segment. Otherwise half a segment may wait: it
    /// would find no space if the disk became full now.
    pub fn appendable_bytes(&self) -> u64 {
        let spares = &self.shared.spares;
        let is_full = spares.disk.state().space != DiskSpace::Ok;
        let state = self.shared.state.lock();
        let ready = if is_full {
            let left = state.index.current().map_or(0, |segment| segment.size - segment.end);
            // Some space stays free for truncations, and for the entries that this node appends as a new leader.
            (left + spares.count() * spares.size).min(spares.size).saturating_sub(spares.size / 16)
        } else {
            spares.size
        };
        (ready / 2).saturating_sub(state.unwritten_bytes)
    }

    /// Ends the waiting for free space, so that the node can stop. Jobs that wait fail with [`LogError::Closed`].
    pub fn stop_waiting(&self) {
        self.shared.spares.close();
    }

    /// Follows the disk that the log is on.
    pub fn disk(&self) -> watch::Receiver<DiskState> {
        self.monitor().subscribe()
    }

    /// Measures the free space now instead of within half a second.
    pub fn measure_disk(&self) -> DiskState {
        self.shared.spares.measure();
        self.monitor().state()
    }

    pub(super) fn monitor(&self) -> &Arc<DiskMonitor> {
        &self.shared.spares.disk
    }

    /// Why the log failed, if it did.
    pub fn failure(&self) -> Option<String> {
        self.shared.state.lock().failure.clone()
    }

    /// Bytes of entries that are not written yet.
    pub fn waiting_bytes(&self) -> u64 {
        self.shared.state.lock().unwritten_bytes
    }

    /// Bytes of records in segments in use. A purge frees them at most.
    pub fn live_bytes(&self) -> u64 {
        self.shared.state.lock().index.bytes()
    }

    /// Bytes of the records after the entry at `index`, as far as the log still has them.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.shared.state.lock().index.bytes_after(index)
    }

    /// The highest index that can be purged while at least `keep` bytes stay. Counts whole segments.
    pub fn index_keeping(&self, keep: u64) -> Option<u64> {
        self.shared.state.lock().index.keeping(keep)
    }

    /// Bytes that the files take.
    pub fn bytes(&self) -> u64 {
        let used: u64 = self.shared.state.lock().index.segments().map(|segment| segment.size).sum();
        used + self.shared.spares.count() * self.shared.spares.size
    }

    /// Bytes written since the start.
    pub fn written(&self) -> u64 {
        self.shared.spares.written.load(Ordering::Relaxed)
    }

    /// Median and 99th percentile of the last syncs.
    pub fn sync_times(&self) -> (Duration, Duration) {
        self.shared.state.lock().latency.percentiles()
    }

    fn enqueue(&self, job: Job) {
        let mut state = self.shared.state.lock();
        if let Err(error) = state.check() {
            drop(state);
            return job.answer(Err(error));
        }
        state.queue.push(job);
        drop(state);
        self.shared.work.notify_one();
    }
}

/// 1 GiB: far above the longest value, and within the reach of 32-bit offsets.
const MAX_PAYLOAD: u64 = 1 << 30;

impl State {
    fn check(&self) -> Result<(), LogError> {
        match &self.failure {
            Some(reason) => Err(LogError::Poisoned(reason.clone())),
            None if self.closed => Err(LogError::Closed),
            None => Ok(()),
        }
    }

    /// The last entry, written or not.
    fn last(&self) -> Option<Position> {
        self.unwritten.back().map(|record| record.position).or(self.index.last())
    }
}

impl Drop for Log {
    /// Finishes the waiting jobs, unless the disk is full, and ends the threads.
    fn drop(&mut self) {
        self.shared.state.lock().closed = true;
        self.shared.spares.close();
        self.shared.work.notify_one();
        // The writer ends first, since it may need another segment.
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                log::error!("a thread of the log panicked");
            }
            self.shared.spares.stop();
        }
    }
}

/// Written entries, then waiting ones, up to the limit or the first gap.
fn read_all(extents: &[index::Extent], waiting: Vec<Record>, limit: u64) -> Result<Vec<Record>, ReadFailure> {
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
