//! Frees the space of replaced and deleted rows.
//!
//! Regular merges run only when new tables arrive. With few writes, the tombstones of a large delete would sit in a small
//! table above the deleted rows for days.
//!
//! ```text
//! writers report what they replace ──> the estimate stays high ──> flush ──> measure ──> merge all levels ──> pause
//!
//! level 0   tombstones         ─┐ merge
//! level 5   rows               ─┴> level 5 ─┐ merge
//! level 6   older rows                     ─┴> level 6: live rows only
//! ```
//!
//! - A tree with little garbage is read once after a start. It is merged only if tombstones or many runs slow its scans.
//! - While writes continue, regular merges get some time to free the garbage first. Under heavy writes they always do.
//! - The work takes a limited share of the time, and a merge gives way if level 0 fills up meanwhile.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use lsm_tree::InternalValue;

use super::Engine;
use super::levels::{LAST_LEVEL, Level};
use super::view::Tables;
use crate::disk::DiskState;
use crate::error::StateError;
use crate::log;
use crate::rows::is_obsolete_deletion;

/// The minimum amount of written data for which an idle engine flushes its memtable. Smaller flushes would create many
/// tiny tables to merge later.
const MIN_FLUSH_BYTES: u64 = 256 << 10;

/// An idle tree of up to [`MAX_SMALL_TREE_BYTES`] is also merged for this many tombstones, if they are an eighth of its
/// rows. They take little space, but the first scan of their range has to read them all.
const MIN_TOMBSTONES: u64 = 4_096;
const MAX_SMALL_TREE_BYTES: u64 = 256 << 20;

/// A seek in one run takes about as long as merging this many bytes.
const MERGED_BYTES_PER_SEEK: u64 = 1 << 10;
/// Fewer seeks than this take less time than the fsyncs of a merge.
const MIN_EXTRA_SEEKS: u64 = 2_048;

/// A merge on request must free at least the size of the tables divided by this.
const REQUESTED_SHARE: u64 = 64;

/// An estimate of what writes have made obsolete, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Garbage {
    /// The replaced and deleted rows in the tables.
    pub(crate) rows: u64,
    /// The rows that record deletes for the history. They become garbage with the next compactions. Tables from before a
    /// start count here in full, so that they are measured once.
    pub(crate) deletions: u64,
    /// The large values that were written or replaced since the last flush. The collector of values sees only the tables.
    pub(crate) unflushed_values: u64,
}

/// When the garbage in the tables was last looked at.
#[derive(Debug, Default)]
pub(super) struct MergeSchedule {
    /// The number of committed batches at the last call, which reveals an idle engine. At the first call, it is about to
    /// replay its log.
    seen_batches: Option<u64>,
    /// Since when the estimate has justified some work.
    due_since: Option<Instant>,
    pause_until: Option<Instant>,
    /// The estimate after the last attempt, if that has freed nothing: it was not worth a merge, lacked the space, gave way
    /// or failed.
    futile_at_bytes: Option<u64>,
    /// The start of the history at the last measurement, or `None` before the first one.
    history_start: Option<u64>,
}

/// The size of the tables, and of the garbage in them.
#[derive(Debug, Clone, Copy)]
struct Measurement {
    table_bytes: u64,
    garbage_bytes: u64,
    /// The size of the live rows without compression, which is about the most that a merge can write.
    live_bytes: u64,
}

/// Estimates how much space some of the rows take in the tables, by compressing them in blocks as the tables do. Garbage
/// may compress much worse than the live rows.
#[derive(Default)]
struct RowSizes {
    plain_bytes: u64,
    block: Vec<u8>,
    compressed_bytes: u64,
}

impl RowSizes {
    fn add(&mut self, row: &InternalValue, block_bytes: usize) {
        self.block.extend_from_slice(&row.key.user_key);
        self.block.extend_from_slice(&row.value);
        if self.block.len() >= block_bytes {
            self.end_block();
        }
    }

    fn end_block(&mut self) {
        if !self.block.is_empty() {
            self.plain_bytes += self.block.len() as u64;
            self.compressed_bytes += lz4_flex::block::compress(&self.block).len() as u64;
            self.block.clear();
        }
    }
}

impl Garbage {
    /// Adds what a writer has reported.
    pub(crate) fn add(&mut self, other: Self) {
        self.rows += other.rows;
        self.deletions += other.deletions;
        self.unflushed_values += other.unflushed_values;
    }
}

impl Engine {
    /// Reports what the next batch makes obsolete.
    pub(crate) fn add_garbage(&self, garbage: Garbage) {
        if garbage != Garbage::default() {
            self.shared.status.lock().garbage.add(garbage);
        }
    }

    /// Like [`Self::add_garbage`], for a batch that removes `count` rows whose sizes are unknown.
    pub(crate) fn add_garbage_of_removed_rows(&self, count: usize) {
        let status = &mut *self.shared.status.lock();
        status.garbage.rows += count as u64 * (status.view.tables.bytes / status.view.tables.rows.max(1));
    }

    /// Estimates how much of [`Self::disk_usage_bytes`] is garbage. Does no disk I/O.
    pub(crate) fn garbage_bytes(&self) -> u64 {
        let status = self.shared.status.lock();
        status.garbage.rows.min(status.view.tables.bytes) + status.value_garbage_bytes
    }

    /// Flushes the memtable of an idle engine, and merges the tables if they have enough garbage. Call it every few
    /// seconds. Blocks.
    pub(crate) fn reclaim_space(&self, disk: DiskState) -> Result<(), StateError> {
        let mut schedule = self.shared.merge_schedule.lock();
        let thresholds = self.thresholds();
        let (batches, garbage, table_bytes, memtable_bytes) = {
            let status = self.shared.status.lock();
            (status.committed.batches, status.garbage, status.view.tables.bytes, status.view.memtable.bytes)
        };
        let is_idle = schedule.seen_batches.replace(batches) == Some(batches);
        let is_urgent = is_idle || disk.is_full();
        if is_urgent && memtable_bytes + garbage.unflushed_values >= MIN_FLUSH_BYTES {
            self.flush()?;
        }

        // Decide from the estimate whether anything is to be gained.
        let has_history_moved = schedule.history_start != Some(self.event_log().deleted_before_revision());
        let suspected_bytes = garbage.rows + if has_history_moved { garbage.deletions } else { 0 };
        let is_worthwhile = |bytes| frees_enough_space(bytes, table_bytes, thresholds.min_garbage_bytes, disk);
        let now = Instant::now();
        let is_pause_over = schedule.pause_until.is_none_or(|until| now >= until);
        // Merging the runs frees nothing, so it must not take the last space of a disk, or follow the last merge at once.
        let has_many_runs =
            is_pause_over && !disk.is_full() && seeks_outweigh_merge(&self.shared.status.lock().view.tables);
        let slows_scans = has_many_runs || (is_idle && has_many_tombstones(&self.estimate_levels()));
        let needs_merge = slows_scans || is_worthwhile(suspected_bytes.min(table_bytes));
        if !needs_merge && garbage.unflushed_values < thresholds.min_garbage_bytes {
            schedule.due_since = None;
            return Ok(());
        }

        // While writes continue, wait for regular merges and for the end of the pause. Otherwise pause only between
        // attempts that free nothing.
        let has_waited = now - *schedule.due_since.get_or_insert(now) >= thresholds.garbage_delay;
        let is_promising =
            schedule.futile_at_bytes.is_none_or(|then| garbage.rows >= then + thresholds.min_garbage_bytes);
        let is_due = if is_urgent { is_pause_over || is_promising } else { is_pause_over && has_waited };
        if !is_due {
            return Ok(());
        }
        schedule.due_since = None;
        if !needs_merge {
            return self.flush().map(drop);
        }
        // If the merge fails, only further scans justify another attempt.
        self.shared.status.lock().view.tables.extra_seeks.store(0, Relaxed);
        self.measure_and_merge(&mut schedule, disk, |found| slows_scans || is_worthwhile(found.garbage_bytes))
    }

    /// Frees all garbage that is more than a trifle, without a delay or a pause. Blocks.
    pub(crate) fn defragment(&self, disk: DiskState) -> Result<(), StateError> {
        let is_worthwhile = |found: Measurement| found.garbage_bytes > found.table_bytes / REQUESTED_SHARE;
        self.measure_and_merge(&mut self.shared.merge_schedule.lock(), disk, is_worthwhile)?;
        self.collect_all_value_garbage(disk)
    }

    fn measure_and_merge(
        &self,
        schedule: &mut MergeSchedule,
        disk: DiskState,
        is_worthwhile: impl FnOnce(Measurement) -> bool,
    ) -> Result<(), StateError> {
        let began = Instant::now();
        let history_start = self.event_log().deleted_before_revision();
        let merged = self.measure_garbage(history_start).and_then(|found| {
            schedule.history_start = Some(history_start);
            if !is_worthwhile(found) {
                return Ok(false);
            }
            let is_merged = self.merge_all_levels(disk.free_bytes, found.live_bytes)?;
            if is_merged {
                let estimate = &mut self.shared.status.lock().garbage;
                estimate.rows = estimate.rows.saturating_sub(found.garbage_bytes);
            }
            Ok(is_merged)
        });
        schedule.futile_at_bytes = (merged != Ok(true)).then(|| self.shared.status.lock().garbage.rows);
        schedule.pause_until = Some(Instant::now() + began.elapsed() * self.thresholds().merge_pause_factor);
        match merged {
            Ok(_) | Err(StateError::Closed) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Flushes the memtable, reads all tables, and corrects the estimate. Blocks.
    fn measure_garbage(&self, history_start: u64) -> Result<Measurement, StateError> {
        let before = self.shared.status.lock().garbage;
        self.flush()?;
        let tables = self.shared.status.lock().view.tables.clone();
        let [mut live, mut dead, mut deletions] = [(); 3].map(|()| RowSizes::default());
        let mut previous: Option<InternalValue> = None;
        for row in tables.scan_all_versions() {
            if self.is_closing() {
                return Err(StateError::Closed);
            }
            let row = row.map_err(|error| self.shared.convert_read_error(&error))?;
            let name = &row.key.user_key;
            let is_replaced = previous.is_some_and(|newer| newer.key.user_key == *name);
            let sizes = if is_replaced || row.is_tombstone() || is_obsolete_deletion(name, &row.value, history_start) {
                &mut dead
            } else if is_obsolete_deletion(name, &row.value, u64::MAX) {
                &mut deletions
            } else {
                &mut live
            };
            sizes.add(&row, self.thresholds().block_bytes as usize);
            previous = Some(row);
        }

        [&mut live, &mut dead, &mut deletions].into_iter().for_each(RowSizes::end_block);
        let total = u128::from(live.compressed_bytes + dead.compressed_bytes + deletions.compressed_bytes).max(1);
        let on_disk = |part: &RowSizes| (u128::from(part.compressed_bytes) * u128::from(tables.bytes) / total) as u64;
        // Keep what writers have reported meanwhile.
        let estimate = &mut self.shared.status.lock().garbage;
        estimate.rows = estimate.rows.saturating_sub(before.rows) + on_disk(&dead);
        estimate.deletions = estimate.deletions.saturating_sub(before.deletions) + on_disk(&deletions);
        Ok(Measurement {
            table_bytes: tables.bytes,
            garbage_bytes: on_disk(&dead),
            live_bytes: live.plain_bytes + deletions.plain_bytes,
        })
    }

    /// Merges each level into the next one, and the last level at least once. `live_bytes` bounds the result. Returns
    /// false if it had to stop, because a merge needs more than `free_bytes` or has given way. Blocks.
    pub(crate) fn merge_all_levels(&self, free_bytes: u64, live_bytes: u64) -> Result<bool, StateError> {
        for from in 0..=LAST_LEVEL {
            // Plan each merge under the lock, because a regular merge may fill an empty level at any other time.
            let levels = self.lock_levels();
            let Some((to, input_bytes)) = plan_merge(&levels.list(), from) else { continue };
            // Writes may have taken some of the space since the caller has looked.
            let free_bytes = free_bytes.min(log::free_bytes(&self.shared.dir).unwrap_or(u64::MAX));
            // The disk monitor keeps the space for a regular merge free. Any other merge has to leave room for new writes.
            let fits = input_bytes <= free_bytes.min(self.thresholds().max_merge_bytes())
                || input_bytes.min(live_bytes) <= free_bytes / 2;
            if !fits || !levels.pull_down(from, to)? {
                return Ok(false);
            }
            if to == LAST_LEVEL {
                break;
            }
        }
        Ok(true)
    }
}

/// Returns whether a merge is worth its cost: it must free at least `min_bytes` and, unless the disk is full, a quarter of
/// the tables.
fn frees_enough_space(garbage_bytes: u64, table_bytes: u64, min_bytes: u64, disk: DiskState) -> bool {
    garbage_bytes >= min_bytes && (disk.is_full() || garbage_bytes >= table_bytes / 4)
}

/// Returns whether scans have spent as much time on the runs of level 0 as merging a small tree would take. Each flush
/// restarts the count, so this adds no merges under heavy writes.
fn seeks_outweigh_merge(tables: &Tables) -> bool {
    tables.extra_seeks.load(Relaxed) >= MIN_EXTRA_SEEKS.max(tables.bytes / MERGED_BYTES_PER_SEEK)
        && tables.bytes <= MAX_SMALL_TREE_BYTES
}

/// See [`MIN_TOMBSTONES`].
fn has_many_tombstones(levels: &[Level]) -> bool {
    let sum = |of: fn(&Level) -> u64| levels.iter().map(of).sum::<u64>();
    sum(|level| level.tombstones) >= MIN_TOMBSTONES.max(sum(|level| level.rows) / 8)
        && sum(|level| level.bytes) <= MAX_SMALL_TREE_BYTES
}

/// Returns the level to merge the level `from` into, and the size of both. Returns `None` if `from` has no tables.
fn plan_merge(levels: &[Level], from: u8) -> Option<(u8, u64)> {
    let mut rest = levels.iter().skip_while(|level| level.number != from);
    let bytes = rest.next()?.bytes;
    Some(rest.next().map_or((LAST_LEVEL, bytes), |to| (to.number, bytes + to.bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::DiskSpace;

    fn level(number: u8, bytes: u64, rows: u64, tombstones: u64) -> Level {
        Level { number, bytes, rows, tombstones }
    }

    #[test]
    fn a_quarter_of_garbage_is_worth_a_merge() {
        let case = |garbage, space| frees_enough_space(garbage, 100, 4, DiskState { space, ..DiskState::default() });
        assert_eq!([3, 20, 25].map(|garbage| case(garbage, DiskSpace::Ok)), [false, false, true]);
        assert_eq!([3, 20, 25].map(|garbage| case(garbage, DiskSpace::Low)), [false, true, true]);
    }

    #[test]
    fn many_tiny_tombstones_are_worth_a_merge_of_a_small_tree() {
        let case = |bytes, tombstones| has_many_tombstones(&[level(0, bytes, 100_000, tombstones)]);
        assert_eq!([case(1 << 20, 15_000), case(1 << 20, 5_000), case(1 << 30, 15_000)], [true, false, false]);
    }

    #[test]
    fn each_level_is_merged_into_the_next_with_tables() {
        let levels = |numbers: &[u8]| numbers.iter().map(|number| level(*number, 1, 1, 0)).collect::<Vec<_>>();
        let plans = |numbers| [0, 4, 6].map(|from| plan_merge(&levels(numbers), from));
        assert_eq!(plans(&[0, 4, 6]), [Some((4, 2)), Some((6, 2)), Some((6, 1))]);
        assert_eq!(plans(&[0]), [Some((6, 1)), None, None]);
    }
}
