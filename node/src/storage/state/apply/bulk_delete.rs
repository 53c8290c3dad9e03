//! Deletes a large range, with the same rows and events as deleting its keys one by one, but several times as fast.
//!
//! Most of the cost of a single delete is searching: in the pending batch, in the memtable, and in the tables for the
//! key's previous delete. A range is visited in order, so one more scan finds the previous deletes, and the new rows go
//! to the engine already sorted. The engine flushes each part while the next one is prepared.

use std::iter::Peekable;
use std::ops::Range;

use lsm_tree::Slice;

use super::{Applier, BATCH_BYTES};
use crate::memory;
use crate::storage::state::engine::{BulkRows, SortedRows};
use crate::storage::state::rows::{self, DELETED, KEY};
use crate::storage::state::{RowIter, StateError};

/// A range delete continues in bulk after this many keys. For fewer, the extra flush would cost more than it saves.
pub(super) const MIN_KEYS: usize = if cfg!(any(test, simulated)) { 2 } else { 8_192 };
/// The memory for the rows of one part, which is enough for about 100,000 short keys. Each part becomes a table, so with
/// smaller parts the delete would have to wait for merges. While a part is prepared, two more may await their flush.
const MAX_PART_BYTES: usize = if cfg!(test) { 4 << 10 } else { 8 << 20 };
/// The memory of a lease's row in the pending batch, apart from its key.
const LEASE_ROW_BYTES: usize = 128;

impl Applier<'_> {
    /// Deletes and commits the first part of a range of key rows, and advances `range` past it.
    pub(super) fn delete_next_part_in_bulk(&mut self, range: &mut Range<Vec<u8>>) -> Result<(), StateError> {
        // The scans do not see the pending batch.
        if !self.batch.rows.is_empty() {
            self.commit_partial_entry()?;
        }
        let snapshot = self.generation.engine()?.snapshot();
        let keys = snapshot.scan_range(range);
        let mut earlier_deletes =
            snapshot.scan_range(&(rows::row_name(DELETED, &range.start[1..])..vec![DELETED + 1])).peekable();
        drop(snapshot);

        let limit = memory::scale_to_memory_limit(MAX_PART_BYTES);
        let mut tombstones = SortedRows::default();
        let mut deletions = SortedRows::default();
        let mut rest = None;
        for row in keys {
            let (name, previous) = row?;
            let key = &name[1..];
            let (head, _) =
                rows::parse_key_row_header(&previous).ok_or_else(|| self.generation.corrupt_row_error(&name))?;
            self.move_key_between_leases(key, head.lease, None)?;
            let earlier = advance_to_key(&mut earlier_deletes, key)?;
            if let Some(deletion) = self.record_delete(key, earlier.as_deref(), &previous) {
                deletions.push(&[DELETED], key, &deletion.encode());
            }
            tombstones.push(&[KEY], key, &[]);
            self.part.deleted += 1;

            // Events hold the deleted values, so pass them on long before the part is full.
            let mut must_trim_history = false;
            if self.batch.size() > BATCH_BYTES {
                self.append_pending_events()?;
                self.applier_state.unflushed_bytes += std::mem::take(&mut self.batch.bytes);
                must_trim_history = self.state.emergency_revision_to_trim_to().is_some();
            }
            let bytes = tombstones.memory_bytes()
                + deletions.memory_bytes()
                + self.batch.rows.len() * (key.len() + LEASE_ROW_BYTES);
            if bytes > limit || must_trim_history {
                rest = Some([&name[..], &[0]].concat());
                break;
            }
        }
        range.start = rest.unwrap_or_else(|| range.end.clone());

        // The scan keeps earlier parts in memory, and the commit may wait.
        drop(earlier_deletes);
        self.batch.bytes += tombstones.memory_bytes() + deletions.memory_bytes();
        self.batch.bulk_rows = Some(BulkRows { live: deletions, tombstones });
        self.commit_partial_entry()
    }
}

/// Skips the rows before the row of `key`, and returns that row's value if it exists.
fn advance_to_key(rows: &mut Peekable<RowIter>, key: &[u8]) -> Result<Option<Slice>, StateError> {
    while let Some(row) = rows.next_if(|row| match row {
        Ok((name, _)) => name[1..] <= *key,
        Err(_) => true,
    }) {
        let (name, value) = row?;
        if name[1..] == *key {
            return Ok(Some(value));
        }
    }
    Ok(None)
}
