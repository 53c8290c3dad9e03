//! The work of the engine's threads: they flush memtables into tables, and merge the tables.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use lsm_tree::compaction::{CompactionStrategy, Leveled};
use lsm_tree::{AbstractTree, AnyTree, InternalValue, SequenceNumberCounter, ValueType};
use muster_listener::IoCause;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::storage::Position;
use crate::storage::corruption::{self, ASK_DOCTOR, CorruptionMarks, Subject, data_loss};
use crate::storage::state::StateError;
use crate::storage::state::event_log::EventLog;
use crate::storage::state::pace::Pace;
use crate::storage::state::values::ValueLog;
use crate::storage::state::view::{Memtable, Tables, View};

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

/// If the value log is 32 times as large as the tables, merges are a small part of all writes. Then only four memtables
/// are merged together, because each run slows a scan down.
const VALUES_FACTOR: u64 = 32;
const TOGETHER_IF_CHEAP: u8 = 4;

/// No memtable is flushed while there are more runs in the first level: reads would have to look into each.
const RUNS: usize = 2 * TOGETHER as usize;

/// With more runs, merges hurry, and each batch waits [`DELAY_PER_RUN`] for each further run. So writers slow down
/// gradually before they would have to stop.
const MANY_RUNS: usize = RUNS * 3 / 4;
const DELAY_PER_RUN: Duration = Duration::from_millis(2);

/// Fewer bytes of events are not worth a sync.
#[cfg(not(simulated))]
const UNSYNCED_EVENTS: u64 = 256 << 10;

/// 64 MiB: the size of a table.
const TABLE: u64 = 64 << 20;

/// 3 GiB, the largest merge: level 0, with [`RUNS`] memtables of up to twice the size, and the level below, which may
/// grow to [`TOGETHER`] tables.
pub(in crate::storage::state) const MERGE: u64 = 2 * RUNS as u64 * MAX_MEMTABLE + TOGETHER as u64 * TABLE;

/// The state that the engine shares with its threads and its snapshots.
pub(super) struct EngineShared {
    pub(super) dir: PathBuf,
    pub(super) tree: AnyTree,
    /// Numbers flushes and sets of tables.
    pub(super) numbers: SequenceNumberCounter,
    pub(super) pace: Arc<Pace>,
    pub(super) events: Arc<EventLog>,
    pub(super) values: ValueLog,
    pub(super) marks: Arc<CorruptionMarks>,
    pub(super) status: Mutex<Status>,
    /// Notified of every change of `status.changes`, and at the end.
    pub(super) changed: Condvar,
    /// Held by a merge. A second merge would take the same tables.
    pub(super) merging: Mutex<()>,
    pub(super) cache_bytes: u64,
    /// A write found no space.
    pub(super) ran_out: AtomicBool,
}

/// A number of batches, and the position of the last one.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Mark {
    pub(super) batches: u64,
    pub(super) position: Option<Position>,
}

pub(super) struct Status {
    pub(super) view: View,
    pub(super) committed: Mark,
    pub(super) flushed: Mark,
    /// Bytes of tables that were written since the engine was opened.
    pub(super) written: u64,
    /// Batches that [`super::Engine::flush`] waits for. They are flushed even if the memtable is small.
    pub(super) wanted: u64,
    /// Counts the changes that may give the threads work.
    pub(super) changes: u64,
    pub(super) failed: Option<StateError>,
    pub(super) closed: bool,
}

impl Status {
    /// A memtable has its share of all data, within limits.
    pub(super) fn is_full(&self, cache_bytes: u64, times: u64) -> bool {
        let limit =
            (self.view.tables.bytes / TABLES_SHARE).min(cache_bytes / CACHE_SHARE).clamp(MIN_MEMTABLE, MAX_MEMTABLE);
        self.view.memtable.bytes >= times * limit
    }

    /// A batch waits while the disk is too slow: the memtable has twice its size, and cannot be sealed.
    pub(super) fn must_wait(&self, cache_bytes: u64) -> bool {
        self.failed.is_none() && self.is_full(cache_bytes, 2)
    }

    /// How long a batch waits because the merges are behind.
    pub(super) fn delay(&self) -> Option<Duration> {
        let excess = self.view.tables.runs.saturating_sub(MANY_RUNS);
        (excess > 0).then(|| DELAY_PER_RUN * excess as u32)
    }

    pub(super) fn check(&self) -> Result<(), StateError> {
        self.failed.clone().map_or(Ok(()), Err)
    }
}

impl EngineShared {
    pub(super) fn note_change(&self, status: &mut Status) {
        status.changes += 1;
        self.changed.notify_all();
    }

    /// Writes the memtable into tables if it is full, or if [`super::Engine::flush`] waits for that.
    /// Returns false if not.
    pub(super) fn flush(&self) -> lsm_tree::Result<bool> {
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
        self.values.sync()?;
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

    /// Syncs the history and the value log as they grow. That gives no other thread work, so it returns false.
    #[cfg(not(simulated))]
    pub(super) fn sync_logs(&self) -> lsm_tree::Result<bool> {
        self.events.sync_beyond(UNSYNCED_EVENTS)?;
        if self.values.is_worth_a_sync() {
            self.values.sync()?;
        }
        Ok(false)
    }

    /// Merges some tables. Returns false if the strategy finds nothing to do.
    pub(super) fn merge(&self, strategy: Arc<dyn CompactionStrategy>) -> lsm_tree::Result<bool> {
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

    pub(super) fn merge_some(&self) -> lsm_tree::Result<bool> {
        let table_bytes = self.status.lock().view.tables.bytes;
        let together = if self.values.bytes() > table_bytes * VALUES_FACTOR { TOGETHER_IF_CHEAP } else { TOGETHER };
        self.merge(Arc::new(Leveled::default().with_l0_threshold(together).with_table_target_size(TABLE)))
    }

    /// Shows the latest tables to new readers, and deletes those that no reader needs.
    pub(super) fn show_latest(&self, change: impl FnOnce(&mut Status)) -> lsm_tree::Result<()> {
        self.tree.get_version_history_lock().maintenance(&self.tree.tree_config().path, self.numbers.get())?;
        let mut tables = Arc::new(Tables::latest(&self.tree));
        let mut status = self.status.lock();
        // Another thread may have shown later tables.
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
    pub(super) fn work(&self, step: fn(&Self) -> lsm_tree::Result<bool>) {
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

    /// Runs a step on the disk.
    /// After an error, or a panic of the tree on a damaged table, the engine takes no more batches.
    pub(super) fn step(&self, step: impl FnOnce() -> lsm_tree::Result<bool>) -> Result<bool, StateError> {
        let done = catch_unwind(AssertUnwindSafe(step)).unwrap_or(Err(lsm_tree::Error::Unrecoverable));
        let done = done.map_err(|error| self.read_error(&error));
        let mut status = self.status.lock();
        match done {
            Ok(false) => Ok(false),
            Ok(true) => {
                self.note_change(&mut status);
                Ok(true)
            }
            Err(error) => {
                self.note_change(&mut status);
                Err(status.failed.get_or_insert(error).clone())
            }
        }
    }

    /// Waits until a thread has done something.
    #[cfg(not(simulated))]
    pub(super) fn wait(&self, status: &mut MutexGuard<'_, Status>) {
        self.changed.wait(status);
    }

    /// Does the work of the threads.
    #[cfg(simulated)]
    pub(super) fn wait(&self, status: &mut MutexGuard<'_, Status>) {
        MutexGuard::unlocked(status, || while self.step(|| Ok(self.flush()? || self.merge_some()?)) == Ok(true) {});
    }

    /// Like [`Self::error`], for work that reads tables. Marks the tables if the error shows corruption.
    pub(super) fn read_error(&self, error: &lsm_tree::Error) -> StateError {
        let is_corruption = match error {
            lsm_tree::Error::Io(error) => data_loss(error).is_some(),
            _ => true,
        };
        if !is_corruption {
            return self.error(error);
        }
        let tables = self.dir.join("tables");
        let reason = format!("a table cannot be read ({error:?})");
        // Finding the table means reading all tables, so that is not repeated while a corrupt table is known.
        if self.marks.subjects().iter().any(|subject| matches!(subject, Subject::Table { .. })) {
            return corruption::error(&tables, &reason);
        }
        self.marks.report(Subject::AnyTable, &tables, &reason)
    }

    pub(super) fn error(&self, error: &lsm_tree::Error) -> StateError {
        let what_to_do = match error {
            lsm_tree::Error::Io(error) => {
                let cause = IoCause::of(error);
                if cause == IoCause::Space {
                    self.ran_out.store(true, Relaxed);
                }
                format!("{cause}, then restart the node")
            }
            _ => ASK_DOCTOR.to_owned(),
        };
        StateError(format!("{}: the state engine failed: {error:?}; {what_to_do}", self.dir.display()))
    }
}
