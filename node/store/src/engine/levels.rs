//! The levels of the LSM tree, and the lock under which merges change them.
//!
//! ```text
//! level 0   a'  b⌫        newest        flushes add tables here, without the lock
//! level 5   a   b
//! level 6   a°            oldest        only a merge into this level drops tombstones
//! ```
//!
//! The versions of a row must get older from the top to the bottom. A merge that skipped a level with tables would break
//! that order, and could drop a tombstone while the deleted row still exists.

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use lsm_tree::compaction::{CompactionStrategy, Leveled, PullDown};
use lsm_tree::{AbstractTree, AnyTree, Table, TableId};
use parking_lot::MutexGuard;

use super::Engine;
use super::background::EngineShared;
use crate::error::StateError;
use crate::files::remove_path_if_exists;
use crate::options::Thresholds;

/// The deepest level of the LSM tree.
pub(crate) const LAST_LEVEL: u8 = 6;

/// Table merges count as cheap if the value log is more than this many times as large as the tables, because they then
/// cause only a small share of the disk writes. In that case, level 0 is merged at a quarter of its usual number of runs,
/// which speeds up scans.
const VALUES_FACTOR: u64 = 32;

/// Statistics about the tables in one level of the LSM tree.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Level {
    pub(crate) number: u8,
    pub(crate) bytes: u64,
    pub(crate) rows: u64,
    pub(crate) tombstones: u64,
}

/// The exclusive right to merge tables, and the only way to do so. While it exists, only flushes change the tree, so a
/// plan stays valid.
pub(crate) struct LockedLevels<'a> {
    shared: &'a EngineShared,
    _merging: MutexGuard<'a, ()>,
}

impl LockedLevels<'_> {
    /// Lists the levels that have tables, from the top to the bottom.
    pub(crate) fn list(&self) -> Vec<Level> {
        list_levels(&self.shared.tree)
    }

    /// Merges all tables of the levels `from` and `to` into `to`, which is the same or a deeper level. Returns false if it
    /// has given way to a regular merge, or the engine is closing. Blocks.
    ///
    /// # Panics
    /// If a level in between has tables. `lsm-tree` does not check that.
    pub(crate) fn pull_down(&self, from: u8, to: u8) -> Result<bool, StateError> {
        let skips_tables = self.list().iter().any(|level| from < level.number && level.number < to);
        assert!(from <= to && !skips_tables, "a merge of level {from} into level {to} would misorder the tables");
        let shared = self.shared;
        let first_id = shared.tree.next_table_id();
        shared.throttle.is_merge_optional.store(true, Relaxed);
        let merged = shared.run_background_step(|| self.merge(Arc::new(PullDown(from, to))));
        shared.throttle.is_merge_optional.store(false, Relaxed);
        if merged == Ok(false) {
            self.remove_unused_tables(first_id..shared.tree.next_table_id())?;
        }
        merged
    }

    /// Removes the output of an aborted merge, which `lsm-tree` leaves until the next start. Blocks.
    fn remove_unused_tables(&self, ids: Range<TableId>) -> Result<(), StateError> {
        // A flush may have taken some of these ids. Once it has ended, the tree lists its tables.
        self.shared.flush_and_wait()?;
        let version = self.shared.tree.current_version();
        for id in ids.filter(|id| version.iter_tables().all(|table| table.id() != *id)) {
            let removed = remove_path_if_exists(&self.shared.dir.join("tables").join(id.to_string()));
            removed.map_err(|error| self.shared.convert_error(&error.into()))?;
        }
        Ok(())
    }

    /// Runs the next regular merge, which keeps the levels within their sizes. Returns false if none is due. Blocks.
    pub(crate) fn run_leveled_merge(&self) -> lsm_tree::Result<bool> {
        let shared = self.shared;
        let Thresholds { l0_runs, table_bytes, level_ratio, .. } = *shared.thresholds;
        let is_cheap = shared.values.bytes() > shared.status.lock().view.tables.bytes * VALUES_FACTOR;
        let strategy = Leveled::default()
            .with_l0_threshold(if is_cheap { l0_runs.div_ceil(4) } else { l0_runs })
            .with_table_target_size(table_bytes)
            .with_level_ratio_policy(vec![level_ratio]);
        // The strategy looks only at the first run of a deeper level, and would move its tables past any other run.
        let before = shared.tree.current_version();
        assert!(before.iter_levels().skip(1).all(|level| level.run_count() <= 1), "a deeper level has several runs");
        if !self.merge(Arc::new(strategy))? {
            // The strategy looks only at the level that is furthest over its size. It merges a table of that level only if
            // at most 50 times `table_bytes` of the next level enclose the table's keys, and otherwise does nothing at all.
            // Once level 0 is too full for another flush, writers would then stall permanently. Merging the two deeper
            // levels instead could rewrite the whole tree.
            let is_due = before.l0().run_count() > shared.thresholds.max_l0_runs();
            let next = self.list().iter().map(|level| level.number).find(|number| *number > 0).unwrap_or(LAST_LEVEL);
            if !is_due || !self.merge(Arc::new(PullDown(0, next)))? {
                return Ok(false);
            }
        }
        // Only flushes add tables to level 0.
        let after = shared.tree.current_version();
        let input = before.iter_tables().filter(|old| after.iter_tables().all(|table| table.id() != old.id()));
        let deeper = after.iter_levels().skip(1).flat_map(|level| level.iter()).flat_map(|run| run.iter());
        let output = deeper.filter(|new| before.iter_tables().all(|table| table.id() != new.id()));
        let freed_bytes = estimate_freed_bytes(total_size(input), total_size(output));
        let mut status = shared.status.lock();
        status.garbage.rows = status.garbage.rows.saturating_sub(freed_bytes);
        // Release the lock first, because dropping `before` deletes the input.
        drop(status);
        Ok(true)
    }

    /// Merges the tables that `strategy` selects. Returns false if it selects none, or the merge was aborted.
    fn merge(&self, strategy: Arc<dyn CompactionStrategy>) -> lsm_tree::Result<bool> {
        let shared = self.shared;
        if shared.throttle.is_closing.load(Relaxed) {
            return Ok(false);
        }
        let before = shared.tree.current_version().id();
        // Let the merge discard all but the latest value of each row. Open snapshots are unaffected, because they keep
        // the old tables alive.
        let merged = shared.tree.compact(strategy, shared.sequence_numbers.get());
        let is_aborted = matches!(&merged, Err(lsm_tree::Error::Io(error)) if error.kind() == ErrorKind::Interrupted);
        if is_aborted || shared.throttle.is_closing.load(Relaxed) {
            return Ok(false);
        }
        merged?;
        if shared.tree.current_version().id() == before {
            return Ok(false);
        }
        shared.publish_tables(|_| ())?;
        Ok(true)
    }
}

impl EngineShared {
    pub(super) fn lock_levels(&self) -> LockedLevels<'_> {
        LockedLevels { shared: self, _merging: self.merging.lock() }
    }
}

impl Engine {
    /// Waits until no merge is running, and prevents others.
    pub(crate) fn lock_levels(&self) -> LockedLevels<'_> {
        self.shared.lock_levels()
    }

    /// Like [`LockedLevels::list`], but the result may be outdated at once. Never plan a merge with it.
    pub(crate) fn estimate_levels(&self) -> Vec<Level> {
        list_levels(&self.shared.tree)
    }

    /// Returns whether each version of a row is newer than its versions in the tables below. Blocks.
    #[cfg(test)]
    pub(crate) fn are_tables_in_order(&self) -> bool {
        use lsm_tree::SeqNo;
        use lsm_tree::table::filter::standard_bloom::Builder as Filter;

        let has_newer_row = |lower: &Table, upper: &Table| {
            let names = &lower.metadata.key_range;
            upper.range(names.min().clone()..=names.max().clone()).any(|row| {
                let row = row.unwrap().key;
                let other = lower.get(&row.user_key, SeqNo::MAX, Filter::get_hash(&row.user_key)).unwrap();
                other.is_some_and(|other| other.key.seqno > row.seqno)
            })
        };
        let version = self.shared.tree.current_version();
        let runs = Vec::from_iter(version.iter_levels().flat_map(|level| level.iter()));
        for (position, run) in runs.iter().enumerate() {
            for upper in run.iter() {
                let below = runs[position + 1..].iter().flat_map(|run| run.get_overlapping(&upper.metadata.key_range));
                let mut suspects = below.filter(|lower| lower.get_highest_seqno() > upper.get_highest_seqno());
                if suspects.any(|lower| has_newer_row(lower, upper)) {
                    return false;
                }
            }
        }
        true
    }
}

fn list_levels(tree: &AnyTree) -> Vec<Level> {
    let version = tree.current_version();
    let mut levels = Vec::new();
    for (number, tables) in (0..).zip(version.iter_levels()).filter(|(_, tables)| !tables.is_empty()) {
        let mut level = Level { number, bytes: tables.size(), rows: 0, tombstones: 0 };
        for table in tables.iter().flat_map(|run| run.iter()) {
            level.rows += table.metadata.item_count;
            level.tombstones += table.metadata.tombstone_count;
        }
        levels.push(level);
    }
    levels
}

/// Returns the bytes and the rows of some tables.
fn total_size<'a>(tables: impl Iterator<Item = &'a Table>) -> (u64, u64) {
    tables.fold((0, 0), |(bytes, rows), table| (bytes + table.metadata.file_size, rows + table.metadata.item_count))
}

/// Estimates how much garbage a merge has freed, from the sizes of its input and its output. The bytes also shrink by
/// compression, and the dropped rows may be smaller than the others, so this takes the lower of the two estimates.
fn estimate_freed_bytes((bytes_in, rows_in): (u64, u64), (bytes_out, rows_out): (u64, u64)) -> u64 {
    let by_rows = rows_in.saturating_sub(rows_out) * (bytes_in / rows_in.max(1));
    by_rows.min(bytes_in.saturating_sub(bytes_out))
}
