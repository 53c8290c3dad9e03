//! The writer: takes all waiting jobs, writes and syncs their records together, then calls their callbacks.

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
use super::record::{self, Brand, Kind, RecordHeader, SALT_BITS};
use super::segment::{Header, START};
use super::{Callback, LogError, LogShared, Record, State};

/// A group of this size is written even if more jobs wait. That bounds the buffer, and longer groups gain nothing.
const GROUP: usize = 4 << 20;

/// 4 KiB: a disk writes whole blocks.
const BLOCK: u64 = 4096;

/// Pause before an overwrite without space is repeated.
const RETRY: Duration = Duration::from_millis(500);

/// A job and its callback.
pub(super) enum Job {
    Append(Vec<Record>, Callback),
    Truncate(Option<u64>, Callback),
    Purge(Position, Callback),
    Vote(Bytes, Callback),
    /// Syncs the marks.
    Marks(Callback),
}

impl Job {
    pub(super) fn answer(self, result: Result<(), LogError>) {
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
    brand: Brand,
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
        // Made by `wait_for_space`.
        if error.get_ref().is_some_and(|error| error.is::<LogError>()) {
            return Self::Closed;
        }
        Self::Failed(error.to_string())
    }
}

/// Pauses after an overwrite that found no space. An error if the log is closing.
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
            brand: segment.brand,
            size: segment.size,
            end: segment.end,
            synced: segment.end,
        });
        Self { shared, control, marks, current, chain, group: Vec::new(), placed: Vec::new() }
    }

    /// Runs the waiting jobs. False: the writer ends.
    pub(super) fn turn(&mut self, mut state: MutexGuard<'_, State>) -> bool {
        let mut jobs = std::mem::take(&mut state.queue);
        if jobs.is_empty() && !state.committed_changed {
            return false;
        }
        // Read under the same lock as the queue, so the entries that it names were queued before it.
        let committed = state.committed;
        state.committed_changed = false;
        drop(state);
        // The marks may name any of these entries.
        jobs.sort_by_key(|job| matches!(job, Job::Marks(_)));
        let mut jobs = jobs.into_iter();
        let mut waiting = Vec::new();
        let done = self.work(&mut jobs, committed, &mut waiting);
        if let Err(stop) = done {
            self.fail(stop, waiting, jobs);
            return false;
        }
        true
    }

    /// Runs the jobs in order, and then marks `committed`. `waiting` holds the jobs whose records are in the group.
    fn work(
        &mut self,
        jobs: &mut impl Iterator<Item = Job>,
        committed: Option<Position>,
        waiting: &mut Vec<Job>,
    ) -> Result<(), Stop> {
        for job in jobs {
            // First into `waiting`: its callback has to run even if the job fails.
            waiting.push(job);
            match waiting.last() {
                None => {}
                Some(Job::Append(records, _)) => {
                    // Payloads are shared, not copied.
                    for record in records.clone() {
                        self.add(Kind::Entry, record.position, &record.payload)?;
                    }
                }
                Some(Job::Truncate(last, _)) => {
                    let last = *last;
                    let position = Position { term: u64::from(last.is_some()), index: last.unwrap_or(0) };
                    self.add(Kind::Truncate, position, &[])?;
                    self.write_group()?;
                    self.shared.state.lock().index.truncate_after(last);
                    answer_all(waiting);
                }
                Some(Job::Purge(last, _)) => {
                    let last = *last;
                    self.write_group()?;
                    self.purge(last)?;
                    answer_all(waiting);
                }
                Some(Job::Vote(vote, _)) => {
                    let vote = vote.clone();
                    self.write_group()?;
                    self.control.write_vote(&vote, &|_| wait_for_space(&self.shared))?;
                    self.shared.state.lock().vote = Some(vote);
                    answer_all(waiting);
                }
                Some(Job::Marks(_)) => {
                    self.write_group()?;
                    self.marks.committed = committed;
                    self.control.write_marks_synced(self.marks, &|_| wait_for_space(&self.shared))?;
                    answer_all(waiting);
                }
            }
        }
        self.write_group()?;
        answer_all(waiting);
        self.marks.committed = committed;
        // After the callbacks, since no job waits for this mark and a crash may lose it.
        match self.control.write_marks(self.marks, &Err) {
            Err(error) if is_no_space(&error) => Ok(()),
            written => Ok(written?),
        }
    }

    /// Adds a record to the group. Starts a new segment if it does not fit into the current one.
    fn add(&mut self, kind: Kind, position: Position, payload: &[u8]) -> Result<(), Stop> {
        let size = record::size(payload.len()) as u64;
        if self.current.as_ref().is_none_or(|current| current.end + size > current.size) {
            self.write_group()?;
            self.roll(size)?;
        }
        let Some(current) = &mut self.current else { return Err(Stop::Closed) };
        let head = RecordHeader {
            kind,
            brand: current.brand,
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
        self.marks.flushed = (current.brand.generation, current.end);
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
        // One long group must not keep its memory for ever.
        self.group.shrink_to(GROUP / 4);
        Ok(())
    }

    /// Starts a segment that fits a record of `size` bytes.
    fn roll(&mut self, size: u64) -> Result<(), Stop> {
        let spares = &self.shared.spares;
        let large = START + size > spares.size;
        let file_size = if large { (START + size).next_multiple_of(START) } else { spares.size };
        let taken = if large { spares.take_large(file_size) } else { spares.take() };
        let Some(file) = taken else { return Err(Stop::Closed) };
        let (generation, previous_end) = match &self.current {
            Some(current) => (current.brand.generation + 1, current.end),
            None => (self.marks.first_generation, 0),
        };
        // 0 stands for no salt.
        let salt = (world::random() >> (u64::BITS - SALT_BITS)).max(1);
        let brand = Brand { generation, salt };
        let header = Header { brand, size: file_size, previous_end, previous_checksum: self.chain };
        let (bytes, checksum) = header.encode();
        file.overwrite(&bytes, 0, &|_| wait_for_space(&self.shared))?;
        file.sync()?;
        self.chain = checksum;
        self.shared.state.lock().index.add_segment(file.clone(), brand, file_size, START);
        self.current = Some(Current { file, brand, size: file_size, end: START, synced: START });
        Ok(())
    }

    /// Syncs the marks before it recycles segments. A start would otherwise miss them.
    fn purge(&mut self, last: Position) -> Result<(), Stop> {
        let mut state = self.shared.state.lock();
        if state.index.purged().is_some_and(|purged| purged.index >= last.index) {
            return Ok(());
        }
        let free = state.index.purge(last);
        self.marks.purged = Some(last);
        self.marks.first_generation = state.index.first_generation().unwrap_or(self.marks.first_generation);
        drop(state);
        self.control.write_marks_synced(self.marks, &|_| wait_for_space(&self.shared))?;
        for segment in free {
            self.shared.spares.give_back(segment.file, segment.size);
        }
        Ok(())
    }

    /// Fails all jobs, and closes the log.
    fn fail(&self, stop: Stop, waiting: Vec<Job>, rest: impl Iterator<Item = Job>) {
        let mut state = self.shared.state.lock();
        let error = match stop {
            Stop::Failed(reason) => {
                let reason = match &self.current {
                    Some(current) => format!("{}: {reason}", current.file.path.display()),
                    None => reason,
                };
                log::error!("the log failed: {reason}; check the disk and restart the node");
                state.failure = Some(reason.clone());
                LogError::Poisoned(reason)
            }
            Stop::Closed => LogError::Closed,
        };
        state.closed = true;
        let queued = std::mem::take(&mut state.queue);
        drop(state);
        for job in waiting.into_iter().chain(rest).chain(queued) {
            job.answer(Err(error.clone()));
        }
    }
}

fn answer_all(waiting: &mut Vec<Job>) {
    for job in waiting.drain(..) {
        job.answer(Ok(()));
    }
}

/// Why an extent cannot be read.
pub(super) enum ReadFailure {
    /// An I/O error, which may be transient.
    Io(String),
    /// A record is truncated or does not match its checksum.
    Corrupt { path: PathBuf, generation: u64, offset: u64 },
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
        let parsed = bytes.get(at..).and_then(|rest| record::parse(rest, extent.brand));
        let Some(parsed) = parsed.filter(|parsed| parsed.head.index == index) else {
            let path = extent.file.path.clone();
            return Err(ReadFailure::Corrupt { path, generation: extent.brand.generation, offset });
        };
        let payload = bytes.slice_ref(parsed.payload);
        records.push(Record { position: Position { term: parsed.head.term, index }, payload });
    }
    Ok(records)
}
