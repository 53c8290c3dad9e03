//! The engine of the state: an LSM tree that has the raft log as its journal.
//!
//! ```text
//!          full           flush                          merge
//! memtable ───> sealed ───────────> tables in level 0 ───────────> tables in deeper levels
//!                        one thread                    another one
//! ```
//!
//! - A crash loses the memtables. The log has their entries: it is purged only up to [`Engine::flushed`].
//! - `lsm-tree` writes and merges the tables. Reads and batches use a [`View`], and never wait for its lock.
//! - The [`EventLog`] and the [`ValueLog`] are synced before each flush, because rows point into them. A third thread
//!   syncs them as they grow, so that no sync is long.
//! - A memtable is a persistent map, so a snapshot is a cheap copy of the view.

mod background;
mod snapshot;
mod verify;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;

use bytes::Bytes;
use lsm_tree::compaction::CompactionStrategy;
use lsm_tree::config::PinningPolicy;
use lsm_tree::{AbstractTree, AnyTree, Cache, Config, DescriptorTable, SequenceNumberCounter};
use parking_lot::{Condvar, Mutex, MutexGuard};

pub(super) use self::background::MERGE;
use self::background::{EngineShared, Mark, Status};
pub(in crate::storage) use self::snapshot::{RowIter, Snapshot};
use super::StateError;
use super::event_log::{EventLog, Start};
use super::pace::{Merges, Pace};
use super::values::{self, ValueLog};
use super::view::{Memtable, Tables, View};
use crate::storage::corruption::CorruptionMarks;
use crate::storage::{OpenError, Position};

/// An eighth of the cache is for blocks of tables, which listings and misses read. The rest is for rows.
const BLOCKS_SHARE: u64 = 8;

/// Tables that stay open. This suffices for gigabytes.
const FILES: usize = 128;

/// Rows to change; `None`: removed.
pub(in crate::storage) type Rows = BTreeMap<Vec<u8>, Option<Bytes>>;

/// The engine. Dropping it loses what was not flushed.
pub(in crate::storage) struct Engine {
    shared: Arc<EngineShared>,
    threads: Vec<JoinHandle<()>>,
}

impl Engine {
    /// Opens the engine in a directory, or creates it.
    pub(super) fn open(dir: &Path, cache_bytes: u64) -> lsm_tree::Result<Self> {
        let numbers = SequenceNumberCounter::default();
        let pace = Pace::new(dir.join("tables"));
        let marks = Arc::new(CorruptionMarks::open(dir)?);
        let events = Arc::new(EventLog::new(dir.join("history"), marks.clone()));
        // Merged and ingested tables split their index and filter into blocks of 4 KiB. A whole filter can exceed the
        // cache, and each lookup would then read it again.
        let split = || PinningPolicy::new([false, true]);
        let config = Config::new(dir, numbers.clone(), SequenceNumberCounter::default())
            .use_cache(Arc::new(Cache::with_capacity_bytes(cache_bytes / BLOCKS_SHARE)))
            .index_block_partitioning_policy(split())
            .filter_block_partitioning_policy(split())
            .use_descriptor_table(Some(Arc::new(DescriptorTable::new(FILES))))
            .with_compaction_filter_factory(Some(Arc::new(Merges {
                pace: pace.clone(),
                retired: events.retired.clone(),
            })));
        let tree = config.open()?;
        numbers.set(tree.get_highest_seqno().map_or(0, |highest| highest + 1));
        let view = View {
            memtable: Memtable::default(),
            sealed: Memtable::default(),
            tables: Arc::new(Tables::latest(&tree)),
        };
        let status = Status {
            view,
            committed: Mark::default(),
            flushed: Mark::default(),
            written: 0,
            wanted: 0,
            changes: 0,
            failed: None,
            closed: false,
        };
        let shared = Arc::new(EngineShared {
            dir: dir.to_owned(),
            tree,
            numbers,
            pace,
            events,
            values: ValueLog::new(&dir.join("values"), marks.clone()),
            marks,
            status: Mutex::new(status),
            changed: Condvar::new(),
            merging: Mutex::default(),
            cache_bytes,
            ran_out: AtomicBool::new(false),
        });
        let mut engine = Self { shared, threads: Vec::new() };
        engine.start()?;
        Ok(engine)
    }

    /// Starts the threads. A simulated world has none.
    fn start(&mut self) -> std::io::Result<()> {
        #[cfg(not(simulated))]
        for (name, can_wait, step) in [
            ("state-flush", false, EngineShared::flush as fn(&EngineShared) -> _),
            ("state-merge", true, EngineShared::merge_some),
            ("state-sync", false, EngineShared::sync_logs),
        ] {
            let shared = self.shared.clone();
            self.threads.push(std::thread::Builder::new().name(name.to_owned()).spawn(move || {
                if can_wait {
                    crate::storage::low_priority();
                }
                shared.work(step);
            })?);
        }
        Ok(())
    }

    /// Bytes of the cache that are left for rows.
    pub(in crate::storage) fn row_cache_bytes(cache_bytes: u64) -> u64 {
        cache_bytes - cache_bytes / BLOCKS_SHARE
    }

    /// Reads one whole row.
    pub(in crate::storage) fn get(&self, row: &[u8]) -> Result<Option<Bytes>, StateError> {
        let status = self.shared.status.lock();
        let in_memory = status.view.get_from_memory(row);
        let tables = status.view.tables.clone();
        let values = self.values().current();
        drop(status);
        let stored = in_memory.map_or_else(|| (tables.get)(row), Ok).map_err(|error| self.shared.read_error(&error))?;
        stored.map(|stored| values.resolve(stored)).transpose()
    }

    /// Reads one row, or its stub.
    pub(super) fn get_stored(&self, row: &[u8]) -> Result<Option<Bytes>, StateError> {
        let tables = {
            let status = self.shared.status.lock();
            if let Some(found) = status.view.get_from_memory(row) {
                return Ok(found);
            }
            status.view.tables.clone()
        };
        (tables.get)(row).map_err(|error| self.shared.read_error(&error))
    }

    /// Whether [`Self::get`] would read a file for this row.
    pub(in crate::storage) fn needs_disk(&self, row: &[u8]) -> bool {
        let view = &self.shared.status.lock().view;
        match view.get_from_memory(row) {
            Some(stored) => stored.is_some_and(|stored| values::separated_len(&stored) > 0),
            None => view.tables.bytes > 0,
        }
    }

    /// Shows all batches up to now, and none that come later. Touches no disk.
    pub(in crate::storage) fn snapshot(&self) -> Snapshot {
        // Under this lock, no flush can let the collector drop a value of the view.
        let status = self.shared.status.lock();
        Snapshot { view: status.view.clone(), values: self.values().current(), shared: self.shared.clone() }
    }

    /// Shows the batches that are on the disk.
    pub(super) fn flushed_snapshot(&self) -> Snapshot {
        let mut snapshot = self.snapshot();
        snapshot.view.memtable = Memtable::default();
        snapshot.view.sealed = Memtable::default();
        snapshot
    }

    /// Appends a large row to the value log, and returns its stub. Commit `batch` before any other writer calls this.
    /// Blocks.
    pub(in crate::storage) fn separate(
        &self,
        row: &[u8],
        summary: &[u8],
        batch: &mut Rows,
    ) -> Result<Bytes, StateError> {
        let (stub, end) = self.values().append(row, summary).map_err(|error| self.error(error))?;
        batch.insert(values::END.to_vec(), Some(end.to_le_bytes().to_vec().into()));
        Ok(stub)
    }

    /// Writes a batch that is not in the log. Waits only if the memtable has no room.
    pub(in crate::storage) fn amend(&self, rows: &Rows) -> Result<(), StateError> {
        self.commit(rows, None)
    }

    /// Writes a batch that ends at a position of the log. Waits while the disk is too slow.
    pub(in crate::storage) fn commit(&self, rows: &Rows, position: Option<Position>) -> Result<(), StateError> {
        let shared = &self.shared;
        let mut status = shared.status.lock();
        if let Some(delay) = status.delay().filter(|_| position.is_some()) {
            MutexGuard::unlocked(&mut status, || std::thread::sleep(delay));
        }
        while status.must_wait(shared.cache_bytes) {
            shared.wait(&mut status);
        }
        status.check()?;
        for (row, value) in rows {
            status.view.memtable.insert(row, value.clone());
        }
        status.committed =
            Mark { batches: status.committed.batches + 1, position: position.or(status.committed.position) };
        let is_full = status.is_full(shared.cache_bytes, 1);
        let is_flushing = !status.view.sealed.rows.is_empty();
        shared.pace.hurry.store(is_full && is_flushing || status.delay().is_some(), Relaxed);
        // The thread that flushes looks again by itself when it is done.
        if is_full && !is_flushing || shared.values.is_worth_a_sync() {
            shared.note_change(&mut status);
        }
        Ok(())
    }

    /// Appends records to the history. Returns whether it wrote to the disk, which blocks.
    pub(super) fn append_events(&self, start: Start, records: Bytes) -> Result<bool, StateError> {
        let writes = !self.events().is_calm();
        self.events().append(start, records).map_err(|error| self.error(error))?;
        if writes {
            self.shared.note_change(&mut self.shared.status.lock());
        }
        Ok(writes)
    }

    /// Whether a batch and its events will certainly not wait for the disk.
    pub(in crate::storage) fn is_calm(&self) -> bool {
        let status = self.shared.status.lock();
        self.events().is_calm() && !status.must_wait(self.shared.cache_bytes) && status.delay().is_none()
    }

    /// The large rows.
    pub(in crate::storage) fn values(&self) -> &ValueLog {
        &self.shared.values
    }

    /// Opens the files of the value log that the tables point into.
    pub(in crate::storage) fn open_values(&self) -> Result<(), OpenError> {
        let end = self.snapshot().values_end().map_err(|error| OpenError::Corrupt(error.0))?;
        self.values().open(end)
    }

    /// Whether long work should end, see [`Self::end_merges`].
    pub(super) fn is_closing(&self) -> bool {
        self.shared.pace.ended.load(Relaxed)
    }

    /// The history of the keys. The ring's engine keeps no history, so its event log stays empty.
    pub(in crate::storage) fn events(&self) -> &Arc<EventLog> {
        &self.shared.events
    }

    /// Ends merges, and begins no others. Flushes go on.
    pub(in crate::storage) fn end_merges(&self) {
        self.shared.pace.ended.store(true, Relaxed);
    }

    /// The position up to which all batches are on the disk.
    pub(in crate::storage) fn flushed(&self) -> Option<Position> {
        self.shared.status.lock().flushed.position
    }

    /// Whether all batches are on the disk.
    pub(super) fn is_flushed(&self) -> bool {
        let status = self.shared.status.lock();
        status.flushed.batches == status.committed.batches
    }

    /// Sets the position of an engine that has just been opened or filled.
    pub(in crate::storage) fn begin_at(&self, position: Option<Position>) {
        let mut status = self.shared.status.lock();
        status.committed.position = position;
        status.flushed.position = position;
    }

    /// Brings all batches to the disk and returns the position of the last one. Blocks.
    pub(in crate::storage) fn flush(&self) -> Result<Option<Position>, StateError> {
        let mut status = self.shared.status.lock();
        let all = status.committed;
        if status.flushed.batches < all.batches {
            status.wanted = all.batches;
            self.shared.note_change(&mut status);
        }
        while status.failed.is_none() && status.flushed.batches < all.batches {
            self.shared.wait(&mut status);
        }
        status.check()?;
        drop(status);
        // A simulated world has no thread for this.
        #[cfg(simulated)]
        self.collect_values(crate::storage::DiskState { free_bytes: u64::MAX, ..Default::default() })?;
        Ok(all.position)
    }

    /// Writes rows straight into tables. `fill` gets a function that takes them, in order. They are on the disk
    /// afterwards.
    pub(in crate::storage) fn ingest(
        &self,
        fill: impl FnOnce(&mut dyn FnMut(&[u8], &[u8]) -> Result<(), StateError>) -> Result<(), StateError>,
    ) -> Result<(), StateError> {
        let shared = &self.shared;
        let error = |error| shared.error(&error);
        let mut ingestion = shared.tree.ingestion().map_err(error)?;
        let mut steps = shared.pace.steps();
        // This engine has no writers yet that a rest could help.
        shared.pace.hurry.store(true, Relaxed);
        fill(&mut |row, value| {
            steps.wrote(row.len() + value.len()).map_err(|failed| error(failed.into()))?;
            ingestion.write(row, value).map_err(error)
        })?;
        ingestion.finish().map_err(error)?;
        shared.show_latest(|status| shared.note_change(status)).map_err(error)
    }

    /// Merges tables now, as a strategy says. Blocks.
    pub(super) fn merge(&self, strategy: Arc<dyn CompactionStrategy>) -> Result<(), StateError> {
        self.shared.step(|| self.shared.merge(strategy)).map(drop)
    }

    /// Bytes of the tables and the value log.
    pub(in crate::storage) fn bytes(&self) -> u64 {
        self.table_bytes() + self.values().bytes()
    }

    pub(super) fn table_bytes(&self) -> u64 {
        self.shared.status.lock().view.tables.bytes
    }

    /// A number that changes with the tables.
    pub(super) fn tables_number(&self) -> u64 {
        self.shared.status.lock().view.tables.number
    }

    /// Bytes of tables and values that were written since the engine was opened.
    pub(super) fn written(&self) -> u64 {
        self.shared.status.lock().written + self.values().written()
    }

    /// Bytes that the next merge writes at most, before it deletes the old tables. 0 while one is under way, and when the
    /// engine can merge no more.
    pub(in crate::storage) fn merge_bytes(&self) -> u64 {
        if self.shared.merging.is_locked() || self.ran_out() { 0 } else { self.table_bytes().min(MERGE) }
    }

    /// Whether a write found no space.
    pub(in crate::storage) fn ran_out(&self) -> bool {
        self.shared.ran_out.load(Relaxed)
    }

    /// An error of the engine, in one line that says what to do.
    pub(in crate::storage) fn error(&self, error: impl Into<lsm_tree::Error>) -> StateError {
        self.shared.error(&error.into())
    }

    pub(super) fn tree(&self) -> &AnyTree {
        &self.shared.tree
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.end_merges();
        self.shared.status.lock().closed = true;
        self.shared.changed.notify_all();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                log::error!("{}: a thread of the state engine panicked", self.shared.dir.display());
            }
        }
        self.shared.marks.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bytes that this thread has read from files.
    fn bytes_read() -> u64 {
        let io = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        io.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).unwrap()
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn a_lookup_reads_little_of_a_large_table() {
        const ROWS: u32 = 100_000;
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), 1 << 20).unwrap();
        engine.ingest(|write| (0..ROWS).try_for_each(|row| write(&row.to_be_bytes(), &[7; 100]))).unwrap();
        let before = bytes_read();
        for row in (0..ROWS).step_by(ROWS as usize / 100) {
            assert!(engine.get(&row.to_be_bytes()).unwrap().is_some());
        }
        let each = (bytes_read() - before) / 100;
        assert!(each < 16 << 10, "{each} bytes for each lookup");
        let found = (0..ROWS + 9).filter(|row| engine.get(&row.to_be_bytes()).unwrap().is_some()).count();
        assert_eq!((found, engine.snapshot().prefix(&[0, 0]).count()), (ROWS as usize, 1 << 16), "across all blocks");
    }
}
