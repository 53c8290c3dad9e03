//! Frees the space of replaced and deleted rows while the state is idle.
//!
//! The engine normally merges tables only when new tables arrive. After deleting 200 values of 1 MB, the tombstones
//! would sit in a small table above 200 MB of dead values for as long as the cluster stays idle.
//!
//! ```text
//! level 0   tombstones         ─┐ merge
//! level 5   values             ─┴> level 5 ─┐ merge
//! level 6   older values                   ─┴> level 6: live rows only
//! ```
//!
//! Two levels are merged at a time, and only if that writes at most 3 GiB, like the engine's own merges.

use super::generation::Generation;
use crate::disk::DiskState;
use crate::engine::{LAST_LEVEL, Level};
use crate::error::StateError;

/// The minimum amount of written data for which an idle engine flushes its memtable. Smaller flushes would create many
/// tiny tables to merge later.
const MIN_FLUSH_BYTES: usize = 256 << 10;

/// A tree of up to [`MAX_SMALL_TREE_BYTES`] is also merged for this many tombstones, if they are an eighth of its rows.
/// They take little space, but the first scan of their range has to read them all.
const MIN_TOMBSTONES: u64 = 4_096;
const MAX_SMALL_TREE_BYTES: u64 = 256 << 20;

/// The amount of pending maintenance work for [`Generation::flush_and_collect_garbage`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MaintenanceBacklog {
    /// Bytes written since the last idle flush.
    pub(crate) written: usize,
    /// Bytes of rows that were replaced or deleted.
    pub(crate) replaced: u64,
}

/// Returns whether a table merge would free enough space: at least `min_bytes` and, unless the disk is full,
/// a quarter of the size of all tables. `replaced` is the size of the rows that this process has replaced or deleted
/// since the last merge. Garbage from before a restart is estimated instead, as one row of average size for each
/// tombstone. See also [`MIN_TOMBSTONES`].
fn is_merge_worthwhile(levels: &[Level], replaced: u64, is_full: bool, min_bytes: u64) -> bool {
    let sum = |of: fn(&Level) -> u64| levels.iter().map(of).sum::<u64>();
    let bytes = sum(|level| level.bytes);
    let tombstones = sum(|level| level.tombstones);
    let values = sum(|level| level.rows).saturating_sub(tombstones).max(1);
    let garbage = replaced.max(tombstones.saturating_mul(bytes / values)).min(bytes);
    let frees_space = garbage >= min_bytes && (is_full || garbage >= bytes / 4);
    let speeds_up_scans = tombstones >= MIN_TOMBSTONES.max((values + tombstones) / 8) && bytes <= MAX_SMALL_TREE_BYTES;
    frees_space || speeds_up_scans
}

/// Returns the level to merge the level `from` into, and the size of both. Returns `None` if `from` has no tables.
fn plan_merge(levels: &[Level], from: u8) -> Option<(u8, u64)> {
    let mut rest = levels.iter().skip_while(|level| level.number != from);
    let bytes = rest.next()?.bytes;
    Some(rest.next().map_or((LAST_LEVEL, bytes), |to| (to.number, bytes + to.bytes)))
}

impl Generation {
    /// Flushes the memtable if it is large enough, and merges tables that contain enough garbage. Returns the part of
    /// the backlog that it has cleared. Blocks.
    pub(crate) fn flush_and_collect_garbage(
        &self,
        backlog: MaintenanceBacklog,
        disk: DiskState,
    ) -> Result<MaintenanceBacklog, StateError> {
        let has_garbage = self.has_enough_garbage(backlog.replaced, disk.is_full())?;
        if backlog.written < MIN_FLUSH_BYTES && !has_garbage {
            return Ok(MaintenanceBacklog::default());
        }
        self.engine()?.flush()?;
        let collected = has_garbage && self.merge_all_levels(disk.free_bytes)?;
        Ok(if collected { backlog } else { MaintenanceBacklog { replaced: 0, ..backlog } })
    }

    fn has_enough_garbage(&self, replaced: u64, is_full: bool) -> Result<bool, StateError> {
        let engine = self.engine()?;
        Ok(is_merge_worthwhile(&engine.estimate_levels(), replaced, is_full, engine.thresholds().min_garbage_bytes))
    }

    /// Returns whether the live rows need at most half of `free` bytes. If so, a merge fits on the disk however large
    /// its input is, because a merge writes little besides live rows.
    fn live_rows_fit_in_free_space(&self, free: u64) -> Result<bool, StateError> {
        // Count only flushed data, because a merge does not see the deletes that are still in the memtable.
        let snapshot = self.engine()?.flushed_snapshot();
        let mut bytes = 0;
        for row in snapshot.range(&[][..]..&[u8::MAX][..]) {
            let (key, value) = row?;
            bytes += (key.len() + value.len()) as u64;
            if bytes > free / 2 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Merges each level into the next one. Returns false if it had to stop because a merge needs more than `free`
    /// bytes. Blocks.
    pub(in crate::state) fn merge_all_levels(&self, free: u64) -> Result<bool, StateError> {
        let engine = self.engine()?;
        for from in 0..LAST_LEVEL {
            // Plan each merge under the lock, because a regular merge may fill an empty level at any other time.
            let levels = engine.lock_levels();
            let Some((to, bytes)) = plan_merge(&levels.list(), from) else { continue };
            let room = free.min(engine.thresholds().max_merge_bytes());
            if bytes > room && !self.live_rows_fit_in_free_space(room)? {
                return Ok(false);
            }
            levels.pull_down(from, to)?;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn level(number: u8, bytes: u64, rows: u64, tombstones: u64) -> Level {
        Level { number, bytes, rows, tombstones }
    }

    #[test]
    fn a_quarter_of_garbage_is_worth_a_merge() {
        const MIB: u64 = 1 << 20;
        let values = level(6, 100 * MIB, 100, 0);
        let case = |replaced, tombstones, is_full| {
            is_merge_worthwhile(&[level(0, 1, tombstones, tombstones), values], replaced, is_full, 16 * MIB)
        };
        assert!(!case(0, 0, false) && !case(0, 0, true));
        assert!(!case(20 * MIB, 20, false) && case(20 * MIB, 20, true));
        assert!(case(30 * MIB, 0, false), "known to this process");
        assert!(case(0, 30, false), "from before its start");
    }

    #[test]
    fn many_tiny_tombstones_are_worth_a_merge_of_a_small_tree() {
        let case = |bytes, tombstones| is_merge_worthwhile(&[level(0, bytes, 100_000, tombstones)], 0, false, 16 << 20);
        assert_eq!([case(1 << 20, 15_000), case(1 << 20, 5_000), case(1 << 30, 15_000)], [true, false, false]);
    }

    #[test]
    fn each_level_is_merged_into_the_next_with_tables() {
        let levels = |numbers: &[u8]| numbers.iter().map(|number| level(*number, 1, 1, 0)).collect::<Vec<_>>();
        let plans = |numbers| [0, 4, 5].map(|from| plan_merge(&levels(numbers), from));
        assert_eq!(plans(&[0, 4, 6]), [Some((4, 2)), Some((6, 2)), None]);
        assert_eq!(plans(&[0]), [Some((6, 1)), None, None]);
        assert_eq!(plans(&[6]), [None; 3]);
    }
}
