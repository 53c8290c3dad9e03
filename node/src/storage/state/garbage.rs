//! Frees the space of replaced and deleted rows while nothing is written.
//!
//! The engine merges tables only as new ones come in. After 200 values of 1 MB were deleted, the tombstones would lie
//! in a small table above 200 MB of dead values, for as long as the cluster is idle.
//!
//! ```text
//! level 0   tombstones         ─┐ merge
//! level 5   values             ─┴> level 5 ─┐ merge
//! level 6   older values                   ─┴> level 6: live rows only
//! ```
//!
//! Two levels are merged at a time, and only if that writes at most [`MERGE`], like the engine's own merges.

use std::sync::Arc;

use lsm_tree::AbstractTree;
use lsm_tree::compaction::PullDown;

use super::StateError;
use super::engine::MERGE;
use super::generation::Generation;
use crate::storage::DiskState;

/// 256 KiB: less is not flushed at rest, since many small tables would have to be merged later.
const WORTH_A_TABLE: usize = 256 << 10;

/// 16 MiB: less garbage is not worth a merge.
const WORTH_A_MERGE: u64 = if cfg!(test) { 64 << 10 } else { 16 << 20 };

/// Merges into the last level remove tombstones.
const LAST_LEVEL: u8 = 6;

/// The work that has piled up for [`Generation::tidy`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::storage) struct Untidy {
    /// Bytes that were written.
    pub(in crate::storage) written: usize,
    /// Bytes of rows that were replaced or deleted.
    pub(in crate::storage) replaced: u64,
}

/// The tables of a level.
#[derive(Debug, Clone, Copy)]
struct Level {
    number: u8,
    bytes: u64,
    rows: u64,
    tombstones: u64,
}

/// Whether a merge frees enough: a quarter of all tables, or anything worth a merge on a full disk. `replaced`: bytes
/// of rows that were replaced or deleted since the last merge, as far as this process knows. For those before its
/// start, each tombstone counts as an average row.
fn is_worthwhile(levels: &[Level], replaced: u64, is_full: bool) -> bool {
    let sum = |of: fn(&Level) -> u64| levels.iter().map(of).sum::<u64>();
    let bytes = sum(|level| level.bytes);
    let tombstones = sum(|level| level.tombstones);
    let values = sum(|level| level.rows).saturating_sub(tombstones).max(1);
    let garbage = replaced.max(tombstones.saturating_mul(bytes / values)).min(bytes);
    garbage >= WORTH_A_MERGE && (is_full || garbage >= bytes / 4)
}

/// Each level with tables, and the one that it is merged into.
fn merges(levels: &[Level]) -> Vec<(u8, u8)> {
    let numbers: Vec<u8> = levels.iter().map(|level| level.number).chain([LAST_LEVEL]).collect();
    numbers.windows(2).map(|pair| (pair[0], pair[1])).filter(|(from, to)| from != to).collect()
}

impl Generation {
    /// Flushes the engine's memory if that is worth a table, and merges tables that hold enough garbage. Returns the part
    /// of the work that is done. Blocks.
    pub(in crate::storage) fn tidy(&self, untidy: Untidy, disk: DiskState) -> Result<Untidy, StateError> {
        let has_garbage = self.has_garbage(untidy.replaced, disk.is_full())?;
        if untidy.written < WORTH_A_TABLE && !has_garbage {
            return Ok(Untidy::default());
        }
        self.engine()?.flush()?;
        let collected = has_garbage && self.collect_garbage(disk.free_bytes)?;
        Ok(if collected { untidy } else { Untidy { replaced: 0, ..untidy } })
    }

    fn levels(&self) -> Result<Vec<Level>, StateError> {
        let version = self.engine()?.tree().current_version();
        let mut levels = Vec::new();
        for (number, tables) in (0..).zip(version.iter_levels()) {
            let mut level = Level { number, bytes: tables.size(), rows: 0, tombstones: 0 };
            for table in tables.iter().flat_map(|run| run.iter()) {
                level.rows += table.metadata.item_count;
                level.tombstones += table.metadata.tombstone_count;
            }
            if level.bytes > 0 {
                levels.push(level);
            }
        }
        Ok(levels)
    }

    pub(super) fn has_garbage(&self, replaced: u64, is_full: bool) -> Result<bool, StateError> {
        Ok(is_worthwhile(&self.levels()?, replaced, is_full))
    }

    /// Whether the live rows take at most half of `free`. A merge writes little else, however large its tables are.
    fn live_rows_fit(&self, free: u64) -> Result<bool, StateError> {
        // A merge keeps the rows whose deletes are still in memory.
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

    /// Merges each level into the next one. Stops before a merge that needs more than `free` bytes, and returns false
    /// then. Blocks.
    pub(super) fn collect_garbage(&self, free: u64) -> Result<bool, StateError> {
        let engine = self.engine()?;
        for (from, to) in merges(&self.levels()?) {
            let merged = self.levels()?.into_iter().filter(|level| [from, to].contains(&level.number));
            let bytes: u64 = merged.map(|level| level.bytes).sum();
            let room = free.min(MERGE);
            if bytes > room && !self.live_rows_fit(room)? {
                return Ok(false);
            }
            engine.merge(Arc::new(PullDown(from, to)))?;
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
            is_worthwhile(&[level(0, 1, tombstones, tombstones), values], replaced, is_full)
        };
        assert!(!case(0, 0, false) && !case(0, 0, true));
        assert!(!case(20 * MIB, 20, false) && case(20 * MIB, 20, true));
        assert!(case(30 * MIB, 0, false), "known to this process");
        assert!(case(0, 30, false), "from before its start");
    }

    #[test]
    fn each_level_is_merged_into_the_next_with_tables() {
        let levels = |numbers: &[u8]| numbers.iter().map(|number| level(*number, 1, 1, 0)).collect::<Vec<_>>();
        assert_eq!(merges(&levels(&[0, 4, 6])), [(0, 4), (4, 6)]);
        assert_eq!(merges(&levels(&[0])), [(0, 6)]);
        assert_eq!(merges(&levels(&[6])), []);
        assert_eq!(merges(&[]), []);
    }
}
