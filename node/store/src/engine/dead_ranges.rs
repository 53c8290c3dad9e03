//! Remembers where scans found only deleted rows in the tables, so that later scans can skip them.
//!
//! ```text
//! tables        a ░ ░ ░ ░ ░ ░ ░ ░ ░ ░ z        ░ deleted
//! memtable              m
//! dead range     ├───────────────────┤
//! after a flush  ├─────┤m├───────────┤
//! ```
//!
//! A queue or a lock leaves a tombstone for every key that it ever had. Only a merge into the last level removes
//! tombstones, and in a large or busy tree that can take days.
//!
//! - Every live row within a dead range is in a memtable. Writes therefore never change a dead range, and neither do
//!   merges. A flush splits the ranges at the live rows that it moves into the tables.
//! - The ranges are part of a [`View`](super::view::View), so a snapshot never uses a range that was found later.
//! - The ranges are only a cache. Forgetting a range costs one slow scan.

use std::ops::Bound::{Excluded, Included};

use imbl::OrdMap;
use lsm_tree::Slice;

use super::memtable::RowSet;

/// The memory limit, enough for about 2,000 ranges. All ranges are forgotten at this limit, or at half of it in a flush.
const MAX_BYTES: usize = 256 << 10;
/// The memory of a range, in addition to its bounds.
const OVERHEAD: usize = 64;

/// Disjoint, half-open ranges of row names. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct DeadRanges {
    end_by_start: OrdMap<Slice, Slice>,
    bytes: usize,
}

impl DeadRanges {
    /// Returns the end of the range that contains `row`.
    pub(super) fn find_end(&self, row: &[u8]) -> Option<&Slice> {
        self.end_by_start.get_prev(row).map(|(_, end)| end).filter(|end| *row < end[..])
    }

    /// Adds a range, and joins it with the ranges that it touches.
    pub(super) fn insert(&mut self, mut start: Slice, mut end: Slice) {
        if start >= end {
            return;
        }
        while let Some((other_start, other_end)) = self.end_by_start.get_prev(&end)
            && *other_end >= start
        {
            let other_start = other_start.clone();
            self.bytes -= other_start.len() + other_end.len() + OVERHEAD;
            end = end.max(other_end.clone());
            self.end_by_start.remove(&other_start);
            start = start.min(other_start);
        }
        if self.bytes > MAX_BYTES {
            *self = Self::default();
        }
        self.bytes += start.len() + end.len() + OVERHEAD;
        self.end_by_start.insert(start, end);
    }

    /// Excludes the live rows that a flush has moved into the tables.
    pub(super) fn split_at(&mut self, flushed: &RowSet, max_splits: usize) {
        for (mut start, end) in std::mem::take(self).end_by_start {
            // Readers and writers wait for this loop, so start over if there are many ranges. Most of them are then
            // fragments of a range that has filled up again.
            if self.bytes > MAX_BYTES / 2 {
                *self = Self::default();
                return;
            }
            for _ in 0..max_splits {
                let Some((row, _)) = flushed.first_between(Included(&start), Excluded(&end)) else {
                    self.insert(start, end);
                    break;
                };
                self.insert(start, row.into());
                start = next_row_name(row);
            }
        }
    }
}

/// Returns the lowest row name that is greater than `row`.
pub(super) fn next_row_name(row: &[u8]) -> Slice {
    [row, &[0]].concat().into()
}
