//! The storage engine: an LSM tree that uses the Raft log as its write-ahead log.
//!
//! ```text
//!          full           flush                          merge
//! memtable ───> sealed ───────────> tables in level 0 ───────────> tables in deeper levels
//!                        one thread                    another one
//! ```
//!
//! - A crash loses the memtables, but the log still has their entries: the log is purged only up to
//!   [`Engine::flushed_position`].
//! - `lsm-tree` writes and merges the tables. Reads and batches use a [`View`], and never wait for the lock of
//!   `lsm-tree`.
//! - The [`EventLog`] and the [`ValueLog`] are fsynced before each flush, because rows point into them. A third thread
//!   fsyncs them as they grow, which keeps each fsync short.
//! - A memtable is a persistent map, so a snapshot is a cheap copy of the view.

mod background;
pub(crate) mod cache;
mod collector;
mod dead_ranges;
pub(crate) mod foreign;
mod garbage;
mod levels;
mod live_values;
mod memtable;
mod pace;
pub(crate) mod precheck;
mod read_cache;
mod repair;
mod scan;
mod snapshot;
mod sorted_rows;
mod sorter;
mod verify;
mod view;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use lsm_tree::config::{BlockSizePolicy, PinningPolicy};
use lsm_tree::{AbstractTree, Cache, Config, SequenceNumberCounter};

use self::background::{BatchPosition, EngineShared, EngineStatus};
use self::dead_ranges::DeadRanges;
pub(crate) use self::garbage::Garbage;
pub(crate) use self::live_values::{LiveValues, SearchStep};
use self::memtable::Memtable;
use self::pace::{MergeFilterFactory, WriteThrottle};
use self::read_cache::ReadCache;
pub(crate) use self::read_cache::TableAccess;
pub(crate) use self::scan::RowIter;
pub(crate) use self::snapshot::Snapshot;
pub(crate) use self::sorted_rows::{BulkRows, SortedRows};
pub(crate) use self::sorter::RowSorter;
pub(crate) use self::verify::TableCheck;
use self::view::{Tables, View};
use crate::corruption::CorruptionMarks;
use crate::error::StateError;
use crate::event_log::{EventLog, EventLogPosition};
use crate::files::{Access, OpenError};
use crate::model::Position;
use crate::options::{StorageOptions, Thresholds};
use crate::rows::DELETED;
use crate::threads::{Condvar, JoinHandle, Mutex, sleep};
use crate::values;
use crate::values::ValueLog;

/// The block cache gets `--cache-size` divided by this number, and the row cache gets the rest. The block cache serves
/// scans, and reads that miss the row cache.
const BLOCK_CACHE_DIVISOR: u64 = 8;
/// The same for the [read cache](read_cache). Only `/kv` fills it, and takes its size from the row cache.
pub(crate) const READ_CACHE_DIVISOR: u64 = 16;

/// The rows to change. `None` removes a row.
pub(crate) type Rows = BTreeMap<Vec<u8>, Option<Bytes>>;

/// Takes the name and the value of the next row of [an ingestion](Engine::ingest_sorted_rows).
pub(crate) type WriteRow<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), StateError> + 'a;

/// The storage engine. Dropping it loses any batches that have not been flushed.
pub(crate) struct Engine {
    shared: Arc<EngineShared>,
    threads: Vec<JoinHandle<()>>,
}

impl Engine {
    /// Opens the engine in a directory, or creates it.
    pub(crate) fn open(dir: &Path, options: &StorageOptions) -> lsm_tree::Result<Self> {
        let mut engine = Self::open_without_threads(dir, dir, CorruptionMarks::open(dir)?, options)?;
        engine.start_background_threads()?;
        Ok(engine)
    }

    /// Opens an engine whose LSM tree is in `tree_dir`, and whose history and value log are in `dir`.
    pub(crate) fn open_without_threads(
        dir: &Path,
        tree_dir: &Path,
        marks: CorruptionMarks,
        options: &StorageOptions,
    ) -> lsm_tree::Result<Self> {
        let StorageOptions { cache_bytes, thresholds, .. } = *options;
        let numbers = SequenceNumberCounter::default();
        let pace = WriteThrottle::new(dir.join("tables"), thresholds.throttle_step_bytes);
        let marks = Arc::new(marks);
        let events = Arc::new(EventLog::new(dir.join("history"), marks.clone(), thresholds.history_segment_bytes));
        // Partition the index and filter of merged and ingested tables into 4 KiB blocks. An unpartitioned filter can
        // be larger than the cache, and every lookup would then read it from disk again.
        let split = || PinningPolicy::new([false, true]);
        let config = Config::new(tree_dir, numbers.clone(), SequenceNumberCounter::default())
            .use_cache(Arc::new(Cache::with_capacity_bytes(cache_bytes / BLOCK_CACHE_DIVISOR)))
            .data_block_size_policy(BlockSizePolicy::all(thresholds.block_bytes))
            .index_block_partitioning_policy(split())
            .filter_block_partitioning_policy(split())
            // Keep all tables open, so that they stay readable if they are deleted.
            .use_descriptor_table(None)
            .with_compaction_filter_factory(Some(Arc::new(MergeFilterFactory {
                pace: pace.clone(),
                deleted_before: events.deleted_before.clone(),
            })));
        let tree = config.open()?;
        numbers.set(tree.get_highest_seqno().map_or(0, |highest| highest + 1));
        let view = View {
            memtable: Memtable::default(),
            sealed: Memtable::default(),
            tables: Arc::new(Tables::from_current_version(&tree)),
            dead_ranges: DeadRanges::default(),
            flushes: 0,
        };
        let status = EngineStatus {
            cache_bytes,
            thresholds,
            garbage: Garbage { deletions: view.tables.bytes, ..Garbage::default() },
            value_garbage_bytes: 0,
            view,
            committed: BatchPosition::default(),
            flushed: BatchPosition::default(),
            written: 0,
            flush_requested_up_to: 0,
            changes: 0,
            failed: None,
            closed: false,
        };
        let shared = Arc::new(EngineShared {
            dir: dir.to_owned(),
            tree,
            sequence_numbers: numbers,
            throttle: pace,
            events,
            values: ValueLog::new(&dir.join("values"), marks.clone(), thresholds),
            read_cache: ReadCache::new(cache_bytes / READ_CACHE_DIVISOR),
            corruption_marks: marks,
            status: Mutex::new(status),
            changed: Condvar::new(),
            merging: Mutex::default(),
            searching: Mutex::default(),
            last_collection: Mutex::default(),
            merge_schedule: Mutex::default(),
            thresholds,
            ran_out_of_space: AtomicBool::new(false),
            _reservation: options.reservation.clone(),
        });
        Ok(Self { shared, threads: Vec::new() })
    }

    /// Starts the background threads, except in simulations.
    fn start_background_threads(&mut self) -> std::io::Result<()> {
        #[cfg(not(simulated))]
        for (name, can_wait, step) in [
            ("state-flush", false, EngineShared::flush as fn(&EngineShared) -> _),
            ("state-merge", true, |shared| shared.lock_levels().run_leveled_merge()),
            ("state-sync", false, EngineShared::sync_event_and_value_logs),
        ] {
            let shared = self.shared.clone();
            self.threads.push(crate::threads::Builder::new().name(name.to_owned()).spawn(move || {
                if can_wait {
                    crate::threads::lower_thread_priority();
                }
                shared.run_background_loop(step);
            })?);
        }
        Ok(())
    }

    pub(crate) fn thresholds(&self) -> &'static Thresholds {
        self.shared.thresholds
    }

    pub(crate) fn read_cache(&self) -> &ReadCache {
        &self.shared.read_cache
    }

    /// Returns the share of `cache_bytes` that is available for the row cache.
    pub(crate) fn row_cache_bytes(cache_bytes: u64) -> u64 {
        cache_bytes - cache_bytes / BLOCK_CACHE_DIVISOR
    }

    /// Reads one row, fetching it from the value log if necessary.
    pub(crate) fn get(&self, row: &[u8]) -> Result<Option<Bytes>, StateError> {
        let status = self.shared.status.lock();
        let in_memory = status.view.get_from_memory(row);
        let tables = status.view.tables.clone();
        let values = self.value_log().view();
        drop(status);
        let stored =
            in_memory.map_or_else(|| (tables.get)(row), Ok).map_err(|error| self.shared.convert_read_error(&error))?;
        stored.map(|stored| values.resolve_stub(&row[1..], stored)).transpose()
    }

    /// Reads one row as the tree stores it, so a row that is in the value log is returned as a stub.
    pub(crate) fn get_row_or_stub(&self, row: &[u8]) -> Result<Option<Bytes>, StateError> {
        let tables = {
            let status = self.shared.status.lock();
            if let Some(found) = status.view.get_from_memory(row) {
                return Ok(found);
            }
            status.view.tables.clone()
        };
        (tables.get)(row).map_err(|error| self.shared.convert_read_error(&error))
    }

    /// Returns whether [`Self::get`] would read a file for this row.
    pub(crate) fn needs_disk_read(&self, row: &[u8]) -> bool {
        let view = &self.shared.status.lock().view;
        match view.get_from_memory(row) {
            Some(stored) => stored.is_some_and(|stored| values::len_in_value_log(&stored) > 0),
            None => view.tables.bytes > 0,
        }
    }

    /// Returns a snapshot of all batches committed so far. Does not touch the disk.
    pub(crate) fn snapshot(&self) -> Snapshot {
        self.snapshot_with(TableAccess::Direct)
    }

    /// Like [`Self::snapshot`], with a choice of how it reads the tables.
    pub(crate) fn snapshot_with(&self, access: TableAccess) -> Snapshot {
        // Capture the view and the value files under one lock. Otherwise a flush could finish in between, and the
        // garbage collector could free a value that the view refers to.
        let status = self.shared.status.lock();
        let mut view = status.view.clone();
        let values = if access == TableAccess::CacheOnly {
            // The last snapshot that drops a replaced table or value file deletes it, which blocks.
            view.tables = Arc::new(view.tables.without_files());
            self.value_log().view_without_files()
        } else {
            self.value_log().view()
        };
        Snapshot { view, access, values, shared: self.shared.clone() }
    }

    /// Returns a snapshot of only the batches that have been flushed.
    pub(crate) fn flushed_snapshot(&self) -> Snapshot {
        let mut snapshot = self.snapshot();
        snapshot.view.memtable = Memtable::default();
        snapshot.view.sealed = Memtable::default();
        // The dead ranges rely on the tombstones in the memtables.
        snapshot.view.dead_ranges = DeadRanges::default();
        snapshot
    }

    /// Appends a large row to the value log, and returns the stub that points to it. Also adds a row with the value
    /// log's new end address to `batch`. The caller must commit `batch` before any other writer calls this method.
    /// Blocks.
    pub(crate) fn move_to_value_log(&self, row: &[u8], summary: &[u8], batch: &mut Rows) -> Result<Bytes, StateError> {
        let (stub, end) = self.value_log().append(row, summary).map_err(|error| self.convert_error(error))?;
        batch.insert(values::END.to_vec(), Some(end.to_le_bytes().to_vec().into()));
        self.add_garbage(Garbage { unflushed_values: row.len() as u64, ..Garbage::default() });
        Ok(stub)
    }

    /// Starts an fsync of the value log if one is due. Only a writer that commits no batches needs to call this.
    pub(crate) fn sync_values_in_background(&self) {
        if self.value_log().needs_sync() {
            self.shared.wake_background_threads(&mut self.shared.status.lock());
        }
    }

    /// Commits row changes that are not in the write-ahead log, and that a crash before the next flush therefore loses.
    /// Waits only if the memtable is full.
    pub(crate) fn commit_without_log_entry(&self, rows: &Rows) -> Result<(), StateError> {
        self.commit(rows, None)
    }

    /// Commits a batch of row changes. `position` is the last log entry that the batch includes, if any. Applies
    /// backpressure if flushes or merges are behind.
    pub(crate) fn commit(&self, rows: &Rows, position: Option<Position>) -> Result<(), StateError> {
        let shared = &self.shared;
        let mut status = shared.status.lock();
        // Delay batches that come from log entries while table merges are behind.
        if position.is_some()
            && let Some(delay) = status.backpressure_delay()
        {
            drop(status);
            sleep(delay);
            status = shared.status.lock();
        }
        // Stall until the memtable has room.
        while status.writers_must_stall() {
            shared.wait_for_background_work(&mut status);
        }
        status.check_not_failed()?;
        status.insert_batch(rows, position);
        let is_full = status.is_memtable_full(1);
        let is_flushing = !status.view.sealed.is_empty();
        shared.throttle.skip_pauses.store(is_full && is_flushing || status.backpressure_delay().is_some(), Relaxed);
        // Wake the background threads if a flush or an fsync is due. A flush in progress needs no wakeup, because its
        // thread checks for more work when it finishes.
        if is_full && !is_flushing || shared.values.needs_sync() {
            shared.wake_background_threads(&mut status);
        }
        Ok(())
    }

    /// Commits `bulk_rows` and `rows` as one batch, which starts a new memtable. Blocks until the flush of the current
    /// memtable has begun. No other writer may commit meanwhile.
    pub(crate) fn commit_in_bulk(
        &self,
        bulk_rows: BulkRows,
        rows: &Rows,
        position: Option<Position>,
    ) -> Result<(), StateError> {
        let shared = &self.shared;
        shared.throttle.skip_pauses.store(true, Relaxed);
        let mut status = shared.status.lock();
        status.view.memtable.is_closed = !status.view.memtable.is_empty();
        shared.wake_background_threads(&mut status);
        while status.writers_must_stall() {
            shared.wait_for_background_work(&mut status);
        }
        status.check_not_failed()?;
        assert!(status.view.memtable.is_empty(), "another writer has committed during a bulk commit");
        status.view.memtable = Memtable::closed_with_bulk_rows(bulk_rows);
        status.insert_batch(rows, position);
        shared.wake_background_threads(&mut status);
        Ok(())
    }

    /// Appends records to the history. Returns whether it had to write to disk, and so may have blocked.
    pub(crate) fn append_events(&self, start: EventLogPosition, records: Bytes) -> Result<bool, StateError> {
        let writes = !self.event_log().can_append_without_blocking();
        self.event_log().append(start, records).map_err(|error| self.convert_error(error))?;
        if writes {
            self.shared.wake_background_threads(&mut self.shared.status.lock());
        }
        Ok(writes)
    }

    /// Returns whether a batch and its events can be committed without waiting for the disk.
    pub(crate) fn can_commit_without_blocking(&self) -> bool {
        let status = self.shared.status.lock();
        self.event_log().can_append_without_blocking()
            && !status.writers_must_stall()
            && status.backpressure_delay().is_none()
    }

    /// Returns the value log, which stores the large rows.
    pub(crate) fn value_log(&self) -> &ValueLog {
        &self.shared.values
    }

    /// Opens the files of the value log that the tables point into.
    pub(crate) fn open_value_log(&self, access: Access) -> Result<(), OpenError> {
        let end = self.snapshot().value_log_end()?;
        self.value_log().open(end, access)
    }

    /// Returns whether long-running work should stop; see [`Self::stop_table_merges`].
    pub(crate) fn is_closing(&self) -> bool {
        self.shared.throttle.is_closing.load(Relaxed)
    }

    /// Returns the history of the keys. The ring's engine keeps no history, so its event log stays empty.
    pub(crate) fn event_log(&self) -> &Arc<EventLog> {
        &self.shared.events
    }

    /// Aborts any running merge and prevents new ones. Flushes continue.
    pub(crate) fn stop_table_merges(&self) {
        self.shared.throttle.is_closing.store(true, Relaxed);
    }

    /// Returns the position up to which all batches are on the disk.
    pub(crate) fn flushed_position(&self) -> Option<Position> {
        self.shared.status.lock().flushed.position
    }

    /// Returns the number of batches that were committed since the engine was opened.
    pub(crate) fn committed_batches(&self) -> u64 {
        self.shared.status.lock().committed.batches
    }

    /// Returns how many of the [committed batches](Self::committed_batches) are on the disk.
    pub(crate) fn flushed_batches(&self) -> u64 {
        self.shared.status.lock().flushed.batches
    }

    /// Returns whether all batches are on the disk.
    pub(crate) fn is_flushed(&self) -> bool {
        let status = self.shared.status.lock();
        status.flushed.batches == status.committed.batches
    }

    /// Sets the committed and flushed log positions of an engine that has just been opened or filled from a snapshot.
    pub(crate) fn set_initial_position(&self, position: Option<Position>) {
        let mut status = self.shared.status.lock();
        status.committed.position = position;
        status.flushed.position = position;
    }

    /// Flushes all batches to disk, and returns the position of the last batch. Blocks.
    pub(crate) fn flush(&self) -> Result<Option<Position>, StateError> {
        let all = self.shared.flush_and_wait()?;
        // Simulations have no maintenance threads. Collect the value log's garbage here, and vary its threshold, so that
        // the replicas store their rows differently.
        #[cfg(simulated)]
        {
            self.collect_value_garbage(crate::disk::DiskState { free_bytes: u64::MAX, ..Default::default() })?;
            self.value_log().set_key_count(if all.batches.is_multiple_of(2) { 0 } else { u64::MAX });
        }
        Ok(all.position)
    }

    /// Writes rows directly into tables, bypassing the memtable. `fill` passes the rows in sorted order to the function
    /// that it is given. The rows are durable when this returns. The engine must be empty, and have no other writer.
    pub(crate) fn ingest_sorted_rows(
        &self,
        fill: impl FnOnce(&mut WriteRow<'_>) -> Result<(), StateError>,
    ) -> Result<(), StateError> {
        let shared = &self.shared;
        let error = |error| shared.convert_error(&error);
        // `lsm-tree` would put the rows above those that the memtables have, although these are read first.
        assert!(self.committed_batches() == 0 && self.table_bytes() == 0, "only an empty engine can ingest rows");
        let mut ingestion = shared.tree.ingestion().map_err(error)?;
        let mut steps = shared.throttle.start_throttled_write();
        // This engine has no other writers yet, so there is no reason to pause between steps.
        shared.throttle.skip_pauses.store(true, Relaxed);
        // Each row has one version, so only the records of deletes can become garbage.
        let mut deletion_bytes = 0;
        fill(&mut |row, value| {
            if row.first() == Some(&DELETED) {
                deletion_bytes += (row.len() + value.len()) as u64;
            }
            steps.record_write_and_throttle(row.len() + value.len()).map_err(|failed| error(failed.into()))?;
            ingestion.write(row, value).map_err(error)
        })?;
        ingestion.finish().map_err(error)?;
        let published = shared.publish_tables(|status| {
            status.view.dead_ranges = DeadRanges::default();
            status.view.flushes += 1;
            status.garbage.deletions = deletion_bytes;
            shared.wake_background_threads(status);
        });
        published.map_err(error)
    }

    /// Returns the size of the tables and the value log in bytes.
    pub(crate) fn disk_usage_bytes(&self) -> u64 {
        self.table_bytes() + self.value_log().bytes()
    }

    fn table_bytes(&self) -> u64 {
        self.shared.status.lock().view.tables.bytes
    }

    /// Returns a number that changes whenever the set of tables changes.
    pub(crate) fn table_set_version(&self) -> u64 {
        self.shared.status.lock().view.tables.number
    }

    /// Returns the bytes written to tables and the value log since the engine was opened.
    pub(crate) fn bytes_written(&self) -> u64 {
        self.shared.status.lock().written + self.value_log().bytes_written()
    }

    /// Returns an upper bound on the temporary disk space, in bytes, that the next regular merge needs. Returns 0 while a
    /// merge is running or if the engine has run out of space.
    pub(crate) fn space_needed_for_merge(&self) -> u64 {
        if self.shared.merging.is_locked() || self.ran_out_of_space() {
            0
        } else {
            self.table_bytes().min(self.thresholds().max_merge_bytes())
        }
    }

    /// Returns whether a write failed because the disk was full.
    pub(crate) fn ran_out_of_space(&self) -> bool {
        self.shared.ran_out_of_space.load(Relaxed)
    }

    /// Converts an engine error into a [`StateError`] with advice for the operator, and records a full disk.
    pub(crate) fn convert_error(&self, error: impl Into<lsm_tree::Error>) -> StateError {
        self.shared.convert_error(&error.into())
    }

    /// Returns the tree, so that tests can change it behind the engine's back.
    #[cfg(test)]
    pub(crate) fn tree(&self) -> &lsm_tree::AnyTree {
        &self.shared.tree
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.stop_table_merges();
        self.shared.status.lock().closed = true;
        self.shared.changed.notify_all();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                log::error!(
                    path:% = self.shared.dir.display();
                    "{}: an LSM tree thread panicked",
                    self.shared.dir.display()
                );
            }
        }
        self.shared.corruption_marks.stop_saving();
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
        let engine = Engine::open(dir.path(), &StorageOptions::small()).unwrap();
        engine.ingest_sorted_rows(|write| (0..ROWS).try_for_each(|row| write(&row.to_be_bytes(), &[7; 100]))).unwrap();
        let before = bytes_read();
        for row in (0..ROWS).step_by(ROWS as usize / 100) {
            assert!(engine.get(&row.to_be_bytes()).unwrap().is_some());
        }
        let each = (bytes_read() - before) / 100;
        assert!(each < 16 << 10, "{each} bytes for each lookup");
        let found = (0..ROWS + 9).filter(|row| engine.get(&row.to_be_bytes()).unwrap().is_some()).count();
        assert_eq!(
            (found, engine.snapshot().scan_prefix(&[0, 0]).count()),
            (ROWS as usize, 1 << 16),
            "across all blocks"
        );
    }
}
