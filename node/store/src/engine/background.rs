//! The engine's background threads, which flush memtables into tables and merge the tables.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lsm_tree::{AbstractTree, AnyTree, InternalValue, SequenceNumberCounter, ValueType};
use muster_common::data_dir::IoCause;
use parking_lot::MutexGuard;

use super::collector::LastCollection;
use super::garbage::{Garbage, MergeSchedule};
use super::memtable::Memtable;
use super::pace::WriteThrottle;
use super::read_cache::ReadCache;
use super::view::{Tables, View};
use super::{Rows, precheck};
use crate::corruption;
use crate::corruption::{CorruptData, CorruptionMarks, corruption_reason};
use crate::error::{ASK_DOCTOR, StateError};
use crate::event_log::EventLog;
use crate::files::media;
use crate::model::Position;
use crate::options::{Reservation, Thresholds};
use crate::rows::{KEY, RING_RECORD};
use crate::threads::{Condvar, Mutex};
use crate::values::ValueLog;

/// The memtable's size limit is the total size of the tables divided by this number. The limit grows with the data,
/// because merging small memtables into large tables would cause high write amplification.
const TABLES_SHARE: u64 = 16;

/// The memtable's size limit is at most the cache size divided by this.
const CACHE_SHARE: u64 = 4;

/// See [`Thresholds::slowdown_l0_runs`].
const DELAY_PER_RUN: Duration = Duration::from_millis(2);

/// The event log is fsynced in the background once it has more than this many unsynced bytes.
#[cfg(not(simulated))]
const UNSYNCED_EVENTS: u64 = 256 << 10;

impl Thresholds {
    /// The largest size limit of a memtable, 32 MiB. This limit also bounds the size of a merge.
    fn max_memtable_bytes(&self) -> u64 {
        self.table_bytes / 2
    }

    /// Full memtables are not flushed while level 0 has more runs than this, because reads have to check every run.
    pub(super) fn max_l0_runs(&self) -> usize {
        2 * usize::from(self.l0_runs)
    }

    /// When level 0 has more runs than this, merges are no longer throttled, and each batch is delayed by
    /// [`DELAY_PER_RUN`] per excess run. This backpressure slows writers gradually before they would have to stall.
    fn slowdown_l0_runs(&self) -> usize {
        self.max_l0_runs() * 3 / 4
    }

    /// The maximum size of a regular merge, 3 GiB. The largest one combines level 0 with the level below it. Level 0 holds
    /// up to [`Self::max_l0_runs`] flushed memtables, each up to twice the memtable size limit. The level below holds up to
    /// [`Self::l0_runs`] tables.
    pub(crate) fn max_merge_bytes(&self) -> u64 {
        2 * self.max_l0_runs() as u64 * self.max_memtable_bytes() + u64::from(self.l0_runs) * self.table_bytes
    }
}

/// The state that the engine shares with its threads and its snapshots.
pub(super) struct EngineShared {
    pub(super) dir: PathBuf,
    pub(super) tree: AnyTree,
    /// Issues the sequence numbers for flushes and sets of tables.
    pub(super) sequence_numbers: SequenceNumberCounter,
    pub(super) throttle: Arc<WriteThrottle>,
    pub(super) events: Arc<EventLog>,
    pub(super) values: ValueLog,
    pub(super) read_cache: ReadCache,
    pub(super) corruption_marks: Arc<CorruptionMarks>,
    pub(super) status: Mutex<EngineStatus>,
    /// Notified whenever `status.changes` increases, and when the engine closes.
    pub(super) changed: Condvar,
    /// Held from the planning of a merge to its end, because another merge would invalidate the plan.
    pub(super) merging: Mutex<()>,
    /// Held during a search for a bad block, which may read all tables.
    pub(super) searching: Mutex<()>,
    /// Held while the garbage in the tables is measured and merged.
    pub(super) merge_schedule: Mutex<MergeSchedule>,
    /// Held during a collection of values.
    pub(super) last_collection: Mutex<Option<LastCollection>>,
    pub(super) thresholds: &'static Thresholds,
    /// Set when a write fails because the disk is full.
    pub(super) ran_out_of_space: AtomicBool,
    /// Declared last, so that it is released after the files are closed.
    pub(super) _reservation: Reservation,
}

/// A point in the sequence of committed batches: the number of batches so far, and the log position of the last one.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct BatchPosition {
    pub(super) batches: u64,
    pub(super) position: Option<Position>,
}

pub(super) struct EngineStatus {
    pub(super) cache_bytes: u64,
    pub(super) thresholds: &'static Thresholds,
    pub(super) view: View,
    pub(super) committed: BatchPosition,
    pub(super) flushed: BatchPosition,
    pub(super) garbage: Garbage,
    /// The garbage that the last collection has left in the value log, in bytes.
    pub(super) value_garbage_bytes: u64,
    /// Bytes of tables that were written since the engine was opened.
    pub(super) written: u64,
    /// The number of batches that had been committed when [`super::Engine::flush`] last requested a flush. Until they
    /// are all on disk, the memtable is flushed even if it is not full.
    pub(super) flush_requested_up_to: u64,
    /// Incremented on every change that may give the background threads work.
    pub(super) changes: u64,
    pub(super) failed: Option<StateError>,
    pub(super) closed: bool,
}

impl EngineStatus {
    pub(super) fn insert_batch(&mut self, rows: &Rows, position: Option<Position>) {
        for (row, value) in rows {
            let replaced_bytes = self.view.memtable.insert(row, value.clone());
            // The writer has reported this row as garbage, but it never reaches the tables.
            if matches!(row.first(), Some(&(KEY | RING_RECORD))) {
                self.garbage.rows = self.garbage.rows.saturating_sub(replaced_bytes);
            }
        }
        self.committed =
            BatchPosition { batches: self.committed.batches + 1, position: position.or(self.committed.position) };
    }

    /// Returns whether the memtable is closed, or its size has reached its limit multiplied by `times`.
    pub(super) fn is_memtable_full(&self, times: u64) -> bool {
        let limit = (self.view.tables.bytes / TABLES_SHARE)
            .min(self.cache_bytes / CACHE_SHARE)
            .clamp(self.thresholds.min_memtable_bytes, self.thresholds.max_memtable_bytes());
        self.view.memtable.is_closed || self.view.memtable.bytes >= times * limit
    }

    /// Returns whether writers must stall because flushes are behind and the memtable has reached twice its limit.
    pub(super) fn writers_must_stall(&self) -> bool {
        self.failed.is_none() && self.is_memtable_full(2)
    }

    /// Returns how long to delay a batch because merges are behind.
    pub(super) fn backpressure_delay(&self) -> Option<Duration> {
        let excess = self.view.tables.runs.saturating_sub(self.thresholds.slowdown_l0_runs());
        (excess > 0).then(|| DELAY_PER_RUN * excess as u32)
    }

    pub(super) fn check_not_failed(&self) -> Result<(), StateError> {
        match &self.failed {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }
}

impl EngineShared {
    pub(super) fn wake_background_threads(&self, status: &mut EngineStatus) {
        status.changes += 1;
        self.changed.notify_all();
    }

    /// Waits until all batches that are committed now have been flushed, and returns the last one.
    pub(super) fn flush_and_wait(&self) -> Result<BatchPosition, StateError> {
        let mut status = self.status.lock();
        let all = status.committed;
        if status.flushed.batches < all.batches {
            status.flush_requested_up_to = all.batches;
            self.wake_background_threads(&mut status);
        }
        while status.failed.is_none() && status.flushed.batches < all.batches {
            self.wait_for_background_work(&mut status);
        }
        status.check_not_failed()?;
        Ok(all)
    }

    /// Flushes the memtable if it is full or [`super::Engine::flush`] is waiting for it. Returns whether it flushed.
    pub(super) fn flush(&self) -> lsm_tree::Result<bool> {
        // Seal the memtable. It stays readable until its tables are published.
        let (rows, batches) = {
            let mut status = self.status.lock();
            let is_due = status.is_memtable_full(1) && status.view.tables.runs <= self.thresholds.max_l0_runs();
            if !is_due && status.flush_requested_up_to <= status.flushed.batches {
                return Ok(false);
            }
            assert!(status.view.sealed.is_empty(), "only one thread may flush");
            status.view.sealed = std::mem::take(&mut status.view.memtable);
            status.garbage.unflushed_values = 0;
            // Wake any stalled writers, since there is an empty memtable now.
            self.changed.notify_all();
            (status.view.sealed.clone(), status.committed)
        };
        // The rows point into the event log and the value log, so both logs must be durable before the rows are.
        self.events.sync()?;
        self.values.sync()?;
        // A copy that has replaced the file lacks the latest values. Fail, so that the next start replays them.
        if self.values.is_last_file_deleted() {
            return Err(std::io::Error::other("a value file was deleted or replaced while in use").into());
        }
        // Write the sealed rows to new tables.
        let number = self.sequence_numbers.next();
        let mut steps = self.throttle.start_throttled_write();
        let rows = rows.iter().map(|(row, value)| {
            steps.record_write_and_throttle(row.len() + value.map_or(0, <[u8]>::len))?;
            Ok(match value {
                Some(value) => InternalValue::from_components(row, value, number, ValueType::Value),
                None => InternalValue::new_tombstone(row, number),
            })
        });
        if let Some((tables, _)) = self.tree.flush_to_tables(rows)? {
            // `lsm-tree` puts the tables on top without looking at their sequence numbers.
            assert!(self.tree.get_highest_persisted_seqno() < Some(number), "a flush must have the newest rows");
            self.tree.register_tables(&tables, None, None, &[], number)?;
        }
        self.notify_simulated_disk()?;
        // Replace the sealed memtable with the new tables in a single step.
        self.publish_tables(|status| {
            status.view.dead_ranges.split_at(&status.view.sealed.live, self.thresholds.dead_range_splits);
            status.view.flushes += 1;
            status.view.sealed = Memtable::default();
            status.flushed = batches;
        })?;
        Ok(true)
    }

    /// Fsyncs the event log and the value log as they grow. Always returns false, which tells the background loop that
    /// the other threads need not be woken.
    #[cfg(not(simulated))]
    pub(super) fn sync_event_and_value_logs(&self) -> lsm_tree::Result<bool> {
        self.events.sync_if_unsynced_exceeds(UNSYNCED_EVENTS)?;
        if self.values.needs_sync() {
            self.values.sync()?;
        }
        Ok(false)
    }

    /// Publishes the latest tables to new readers, and deletes the tables that no reader needs. Runs `change` under the
    /// same lock.
    pub(super) fn publish_tables(&self, change: impl FnOnce(&mut EngineStatus)) -> lsm_tree::Result<()> {
        self.tree.get_version_history_lock().maintenance(&self.tree.tree_config().path, self.sequence_numbers.get())?;
        let mut tables = Arc::new(Tables::from_current_version(&self.tree));
        let mut status = self.status.lock();
        // Another thread may already have published newer tables.
        if status.view.tables.number <= tables.number {
            let new = tables.sizes.iter().filter(|(id, _)| !status.view.tables.sizes.contains_key(id));
            status.written += new.map(|(_, bytes)| bytes).sum::<u64>();
            std::mem::swap(&mut status.view.tables, &mut tables);
            self.throttle.is_merge_overdue.store(status.view.tables.runs > self.thresholds.l0_runs.into(), Relaxed);
        }
        change(&mut status);
        // Release the lock first, so that readers do not wait while files are deleted.
        drop(status);
        drop(tables);
        Ok(())
    }

    /// Tells a simulated disk that the tables were synced.
    #[cfg_attr(not(simulated), expect(clippy::unused_self, clippy::unnecessary_wraps, reason = "see above"))]
    fn notify_simulated_disk(&self) -> std::io::Result<()> {
        #[cfg(simulated)]
        muster_cluster::world::disk::synced(self.dir.parent().unwrap_or(&self.dir))?;
        Ok(())
    }

    /// Runs `step` each time the background threads are woken, until the engine closes or fails.
    #[cfg(not(simulated))]
    pub(super) fn run_background_loop(&self, step: fn(&Self) -> lsm_tree::Result<bool>) {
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
            // The error can be ignored here: it is stored in `status.failed`, and the next commit returns it.
            let _: Result<_, _> = self.run_background_step(|| step(self));
        }
    }

    /// Runs one step of background work. After an error, or a panic of `lsm-tree` on a corrupt table, the engine
    /// accepts no more batches.
    pub(super) fn run_background_step(
        &self,
        step: impl FnOnce() -> lsm_tree::Result<bool>,
    ) -> Result<bool, StateError> {
        let done = catch_unwind(AssertUnwindSafe(step)).unwrap_or(Err(lsm_tree::Error::Unrecoverable));
        let done = done.map_err(|error| self.convert_read_error(&error));
        let mut status = self.status.lock();
        match done {
            Ok(false) => Ok(false),
            Ok(true) => {
                self.wake_background_threads(&mut status);
                Ok(true)
            }
            Err(error) => {
                self.wake_background_threads(&mut status);
                Err(status.failed.get_or_insert(error).clone())
            }
        }
    }

    /// Waits until a background thread has made progress.
    #[cfg(not(simulated))]
    pub(super) fn wait_for_background_work(&self, status: &mut MutexGuard<'_, EngineStatus>) {
        self.changed.wait(status);
    }

    /// Does the work of the background threads inline, since simulations have none.
    #[cfg(simulated)]
    pub(super) fn wait_for_background_work(&self, status: &mut MutexGuard<'_, EngineStatus>) {
        MutexGuard::unlocked(status, || {
            while self.run_background_step(|| Ok(self.flush()? || self.lock_levels().run_leveled_merge()?)) == Ok(true)
            {
            }
        });
    }

    /// Like [`Self::convert_error`], for errors from reading tables. Also records the tables as corrupt if the error
    /// indicates corruption.
    pub(super) fn convert_read_error(&self, error: &lsm_tree::Error) -> StateError {
        let is_corruption = match error {
            lsm_tree::Error::Io(error) if let Some(corruption) = self.mark_unreadable_table(error) => {
                return corruption;
            }
            lsm_tree::Error::Io(error) => corruption_reason(error).is_some(),
            _ => true,
        };
        if !is_corruption {
            return self.convert_error(error);
        }
        let tables = self.dir.join("tables");
        let reason = match error {
            lsm_tree::Error::ChecksumMismatch { .. } => "a block of a table does not match its checksum".to_owned(),
            _ => format!("failed to read a table ({error:?})"),
        };
        // The error does not say which table is corrupt. Recording it as `AnyTable` triggers a check of all tables, so
        // skip that if a corrupt table has already been identified.
        if self.has_corrupt_table() {
            return corruption::corrupt_file_error(&tables, &reason);
        }
        self.corruption_marks.record_corruption(CorruptData::AnyTable, &tables, &reason)
    }

    /// Marks the table whose bad block has caused `error`, if there is one, and returns the error for the failed read.
    fn mark_unreadable_table(&self, error: &std::io::Error) -> Option<StateError> {
        if media::is_media_error(error) && self.has_corrupt_table() {
            return Some(corruption::corrupt_file_error(&self.dir.join("tables"), media::UNREADABLE));
        }
        let _alone = self.searching.try_lock()?;
        let (id, path) = precheck::find_unreadable_table(&self.dir, error)?;
        Some(self.corruption_marks.record_corruption(CorruptData::Table { id }, &path, media::UNREADABLE))
    }

    fn has_corrupt_table(&self) -> bool {
        self.corruption_marks.corrupt_data().iter().any(|subject| matches!(subject, CorruptData::Table { .. }))
    }

    pub(super) fn convert_error(&self, error: &lsm_tree::Error) -> StateError {
        let what_to_do = match error {
            lsm_tree::Error::Io(error) => {
                let cause = IoCause::classify(error);
                if cause == IoCause::Space {
                    self.ran_out_of_space.store(true, Relaxed);
                }
                format!("{cause}, then restart the node")
            }
            _ => ASK_DOCTOR.to_owned(),
        };
        StateError::Engine { dir: self.dir.clone(), details: format!("{error:?}; {what_to_do}") }
    }
}
