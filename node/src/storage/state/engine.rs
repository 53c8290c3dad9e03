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
//! - The [`EventLog`] is synced before each flush, because rows name its records. A third thread syncs it as it grows,
//!   so that no sync is long.
//! - A memtable is a persistent map, so a snapshot is a cheap copy of the view.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;

use bytes::Bytes;
use lsm_tree::compaction::{CompactionStrategy, Leveled};
use lsm_tree::config::PinningPolicy;
use lsm_tree::range::prefix_to_range;
use lsm_tree::{
    AbstractTree, AnyTree, Cache, Config, DescriptorTable, InternalValue, SequenceNumberCounter, Slice, ValueType,
};
use muster_listener::IoCause;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::event_log::{EventLog, Start};
use super::pace::{Merges, Pace};
use super::view::{Memtable, Range, Tables, View, ViewRows};
use super::{REPLACE, StateError};
use crate::storage::Position;

/// An eighth of the cache is for blocks of tables, which listings and misses read. The rest is for rows.
const BLOCKS_SHARE: u64 = 8;

/// 2 MiB, the smallest memtable. A node with little data keeps little memory.
const MIN_MEMTABLE: u64 = 2 << 20;

/// A memtable has a sixteenth of the size of all tables, so that a merge does not rewrite much more than it adds.
const TABLES_SHARE: u64 = 16;

/// A memtable takes a quarter of the cache at most, and never more than 32 MiB. That bounds a merge.
const CACHE_SHARE: u64 = 4;
const MAX_MEMTABLE: u64 = TABLE / 2;

/// Memtables that are merged into deeper levels together. With 8, a node that overwrote 400 MB wrote 7.1 bytes for each
/// byte of a client; with 16, 4.6. More would slow reads down.
const TOGETHER: u8 = 16;

/// No memtable is flushed while there are more runs in the first level: reads would have to look into each.
const RUNS: usize = 2 * TOGETHER as usize;

/// 64 MiB: the size of a table.
const TABLE: u64 = 64 << 20;

/// 3 GiB, the largest merge: level 0, with [`RUNS`] memtables of up to twice the size, and the level below, which may
/// grow to [`TOGETHER`] tables.
pub(super) const MERGE: u64 = 2 * RUNS as u64 * MAX_MEMTABLE + TOGETHER as u64 * TABLE;

/// Tables that stay open. This suffices for gigabytes.
const FILES: usize = 128;

/// Rows to change; `None`: removed.
pub(in crate::storage) type Rows = BTreeMap<Vec<u8>, Option<Bytes>>;

/// The engine. Dropping it loses what was not flushed.
pub(in crate::storage) struct Engine {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    dir: PathBuf,
    tree: AnyTree,
    /// Numbers flushes and sets of tables.
    numbers: SequenceNumberCounter,
    pace: Arc<Pace>,
    events: Arc<EventLog>,
    status: Mutex<Status>,
    /// Notified of every change of `status.changes`, and at the end.
    changed: Condvar,
    /// Held by a merge. Another one would take the same tables.
    merging: Mutex<()>,
    cache_bytes: u64,
    /// A write found no space.
    ran_out: AtomicBool,
}

/// A number of batches, and the position of the last one.
#[derive(Debug, Clone, Copy, Default)]
struct Mark {
    batches: u64,
    position: Option<Position>,
}

struct Status {
    view: View,
    committed: Mark,
    flushed: Mark,
    /// Bytes of tables that were written since the engine was opened.
    written: u64,
    /// Batches that [`Engine::flush`] waits for. They are flushed even if the memtable is small.
    wanted: u64,
    /// Counts what may be work for the threads.
    changes: u64,
    failed: Option<StateError>,
    closed: bool,
}

impl Status {
    /// A memtable has its share of all data, within limits.
    fn is_full(&self, cache_bytes: u64, times: u64) -> bool {
        let limit =
            (self.view.tables.bytes / TABLES_SHARE).min(cache_bytes / CACHE_SHARE).clamp(MIN_MEMTABLE, MAX_MEMTABLE);
        self.view.memtable.bytes >= times * limit
    }

    /// A batch waits while the disk is too slow: the memtable has twice its size, and cannot be sealed.
    fn must_wait(&self, cache_bytes: u64) -> bool {
        self.failed.is_none() && self.is_full(cache_bytes, 2)
    }

    fn check(&self) -> Result<(), StateError> {
        self.failed.clone().map_or(Ok(()), Err)
    }
}

impl Engine {
    /// Opens the engine in a directory, or creates it.
    pub(super) fn open(dir: &Path, cache_bytes: u64) -> lsm_tree::Result<Self> {
        let numbers = SequenceNumberCounter::default();
        let pace = Pace::new(dir.join("tables"));
        let events = Arc::new(EventLog::new(dir.join("history")));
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
        let shared = Arc::new(Shared {
            dir: dir.to_owned(),
            tree,
            numbers,
            pace,
            events,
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
            ("state-flush", false, Shared::flush as fn(&Shared) -> _),
            ("state-merge", true, Shared::merge_some),
            ("state-history", false, |shared| Ok(shared.events.sync_beyond(0).map(|()| false)?)),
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

    /// Reads one row.
    pub(in crate::storage) fn get(&self, row: &[u8]) -> Result<Option<Bytes>, StateError> {
        let tables = {
            let status = self.shared.status.lock();
            if let Some(found) = status.view.get_from_memory(row) {
                return Ok(found);
            }
            status.view.tables.clone()
        };
        (tables.get)(row).map_err(|error| self.shared.error(&error))
    }

    /// Whether [`Self::get`] would search the tables for this row.
    pub(in crate::storage) fn needs_tables(&self, row: &[u8]) -> bool {
        let view = &self.shared.status.lock().view;
        view.tables.bytes > 0 && view.get_from_memory(row).is_none()
    }

    /// Shows all batches up to now, and none that come later. Touches no disk.
    pub(in crate::storage) fn snapshot(&self) -> Snapshot {
        Snapshot { view: self.shared.status.lock().view.clone(), shared: self.shared.clone() }
    }

    /// Writes a batch that ends at a position of the log. Waits while the disk is too slow.
    pub(in crate::storage) fn commit(&self, rows: &Rows, position: Option<Position>) -> Result<(), StateError> {
        let shared = &self.shared;
        let mut status = shared.status.lock();
        while status.must_wait(shared.cache_bytes) {
            shared.wait(&mut status);
        }
        status.check()?;
        for (row, value) in rows {
            status.view.memtable.insert(row, value.clone());
        }
        status.committed = Mark { batches: status.committed.batches + 1, position };
        let is_full = status.is_full(shared.cache_bytes, 1);
        let is_flushing = !status.view.sealed.rows.is_empty();
        shared.pace.hurry.store(is_full && is_flushing || status.view.tables.runs > RUNS * 3 / 4, Relaxed);
        // The thread that flushes looks again by itself when it is done.
        if is_full && !is_flushing {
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
        self.shared.events.is_calm() && !self.shared.status.lock().must_wait(self.shared.cache_bytes)
    }

    /// The history of the keys. That of the ring stays empty.
    pub(in crate::storage) fn events(&self) -> &Arc<EventLog> {
        &self.shared.events
    }

    /// Ends merges, and begins no others. Flushes go on.
    pub(super) fn end_merges(&self) {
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
        status.check().map(|()| all.position)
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

    /// Bytes of all tables.
    pub(in crate::storage) fn bytes(&self) -> u64 {
        self.shared.status.lock().view.tables.bytes
    }

    /// Bytes of tables that were written since the engine was opened.
    pub(super) fn written(&self) -> u64 {
        self.shared.status.lock().written
    }

    /// Bytes that the next merge writes at most, before it deletes the old tables. 0 while one is under way, and when the
    /// engine can merge no more.
    pub(super) fn merge_bytes(&self) -> u64 {
        if self.shared.merging.is_locked() || self.ran_out() { 0 } else { self.bytes().min(MERGE) }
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

impl Shared {
    fn note_change(&self, status: &mut Status) {
        status.changes += 1;
        self.changed.notify_all();
    }

    /// Writes the memtable into tables if it is full, or if [`Engine::flush`] waits for that. Returns false if not.
    fn flush(&self) -> lsm_tree::Result<bool> {
        let (rows, batches) = {
            let mut status = self.status.lock();
            let is_due = status.is_full(self.cache_bytes, 1) && status.view.tables.runs <= RUNS;
            if !is_due && status.wanted <= status.flushed.batches {
                return Ok(false);
            }
            status.view.sealed = std::mem::take(&mut status.view.memtable);
            // Batches may go on.
            self.changed.notify_all();
            (status.view.sealed.rows.clone(), status.committed)
        };
        self.events.sync()?;
        let number = self.numbers.next();
        let mut steps = self.pace.steps();
        let rows = rows.iter().map(|(row, value)| {
            steps.wrote(row.len() + value.as_ref().map_or(0, Bytes::len))?;
            Ok(match value {
                Some(value) => InternalValue::from_components(row.clone(), &value[..], number, ValueType::Value),
                None => InternalValue::new_tombstone(row.clone(), number),
            })
        });
        if let Some((tables, _)) = self.tree.flush_to_tables(rows)? {
            self.tree.register_tables(&tables, None, None, &[], number)?;
        }
        self.synced()?;
        self.show_latest(|status| {
            status.view.sealed = Memtable::default();
            status.flushed = batches;
        })?;
        Ok(true)
    }

    /// Merges some tables. Returns false if the strategy finds nothing to do.
    fn merge(&self, strategy: Arc<dyn CompactionStrategy>) -> lsm_tree::Result<bool> {
        let _one = self.merging.lock();
        if self.pace.ended.load(Relaxed) {
            return Ok(false);
        }
        let before = self.tree.current_version().id();
        // Of each row, only the latest value is still needed. Snapshots have their own tables.
        let merged = self.tree.compact(strategy, self.numbers.get());
        if self.pace.ended.load(Relaxed) {
            return Ok(false);
        }
        merged?;
        if self.tree.current_version().id() == before {
            return Ok(false);
        }
        self.show_latest(|_| ())?;
        Ok(true)
    }

    fn merge_some(&self) -> lsm_tree::Result<bool> {
        self.merge(Arc::new(Leveled::default().with_l0_threshold(TOGETHER).with_table_target_size(TABLE)))
    }

    /// Shows the latest tables to new readers, and deletes those that no reader needs.
    fn show_latest(&self, change: impl FnOnce(&mut Status)) -> lsm_tree::Result<()> {
        self.tree.get_version_history_lock().maintenance(&self.tree.tree_config().path, self.numbers.get())?;
        let mut tables = Arc::new(Tables::latest(&self.tree));
        let mut status = self.status.lock();
        // Another thread may have shown later ones.
        if status.view.tables.number <= tables.number {
            let new = tables.sizes.iter().filter(|(id, _)| !status.view.tables.sizes.contains_key(id));
            status.written += new.map(|(_, bytes)| bytes).sum::<u64>();
            std::mem::swap(&mut status.view.tables, &mut tables);
        }
        change(&mut status);
        // Readers do not wait while files are deleted.
        drop(status);
        drop(tables);
        Ok(())
    }

    /// Tells a simulated disk that the tables were synced.
    #[cfg_attr(not(simulated), expect(clippy::unused_self, clippy::unnecessary_wraps, reason = "see above"))]
    fn synced(&self) -> std::io::Result<()> {
        #[cfg(simulated)]
        muster_cluster::world::disk::synced(self.dir.parent().unwrap_or(&self.dir))?;
        Ok(())
    }

    /// Does one kind of work whenever there is some, until the engine is closed or fails.
    #[cfg(not(simulated))]
    fn work(&self, step: fn(&Self) -> lsm_tree::Result<bool>) {
        let mut seen = 0;
        loop {
            {
                let mut status = self.status.lock();
                while status.changes == seen && !status.closed {
                    self.changed.wait(&mut status);
                }
                if status.closed || status.failed.is_some() {
                    return;
                }
                seen = status.changes;
            }
            // An error is kept for the next batch.
            let _: Result<_, _> = self.step(|| step(self));
        }
    }

    /// Runs a step on the disk. After an error, or a panic of the tree on a damaged table, the engine takes no more batches.
    fn step(&self, step: impl FnOnce() -> lsm_tree::Result<bool>) -> Result<bool, StateError> {
        let done = catch_unwind(AssertUnwindSafe(step)).unwrap_or(Err(lsm_tree::Error::Unrecoverable));
        let mut status = self.status.lock();
        match done {
            Ok(false) => Ok(false),
            Ok(true) => {
                self.note_change(&mut status);
                Ok(true)
            }
            Err(error) => {
                let error = self.error(&error);
                self.note_change(&mut status);
                Err(status.failed.get_or_insert(error).clone())
            }
        }
    }

    /// Waits until a thread has done something.
    #[cfg(not(simulated))]
    fn wait(&self, status: &mut MutexGuard<'_, Status>) {
        self.changed.wait(status);
    }

    /// Does the work of the threads.
    #[cfg(simulated)]
    fn wait(&self, status: &mut MutexGuard<'_, Status>) {
        MutexGuard::unlocked(status, || while self.step(|| Ok(self.flush()? || self.merge_some()?)) == Ok(true) {});
    }

    fn error(&self, error: &lsm_tree::Error) -> StateError {
        let what_to_do = match error {
            lsm_tree::Error::Io(error) => {
                let cause = IoCause::of(error);
                if cause == IoCause::Space {
                    self.ran_out.store(true, Relaxed);
                }
                format!("{cause}, then restart the node")
            }
            _ => REPLACE.to_owned(),
        };
        StateError(format!("{}: the state engine failed: {error:?}; {what_to_do}", self.dir.display()))
    }
}

/// All batches up to a moment.
pub(in crate::storage) struct Snapshot {
    shared: Arc<Shared>,
    view: View,
}

impl Snapshot {
    pub(in crate::storage) fn get(&self, row: &[u8]) -> Result<Option<Bytes>, StateError> {
        self.view.get(row).map_err(|error| self.shared.error(&error))
    }

    /// Rows in order. They stay as they are after the snapshot was dropped.
    pub(in crate::storage) fn range<'a>(&self, range: impl RangeBounds<&'a [u8]>) -> RowIter {
        let owned = |bound: Bound<&&[u8]>| bound.map(|row| Slice::from(*row));
        self.iter((owned(range.start_bound()), owned(range.end_bound())))
    }

    /// The rows of a half-open range.
    pub(super) fn within(&self, range: &std::ops::Range<Vec<u8>>) -> RowIter {
        self.range(&range.start[..]..&range.end[..])
    }

    /// Rows that begin with these bytes.
    pub(in crate::storage) fn prefix(&self, prefix: &[u8]) -> RowIter {
        self.iter(prefix_to_range(prefix))
    }

    fn iter(&self, range: Range) -> RowIter {
        RowIter { rows: self.view.range(range), shared: self.shared.clone() }
    }
}

/// Rows and their values.
pub(in crate::storage) struct RowIter {
    rows: ViewRows,
    shared: Arc<Shared>,
}

impl Iterator for RowIter {
    type Item = Result<(Slice, Slice), StateError>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.rows.next()?.map_err(|error| self.shared.error(&error)))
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
