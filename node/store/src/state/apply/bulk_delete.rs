//! Deletes a large range or the keys of a large lease, with the same rows and events as deleting the keys one by one,
//! but several times as fast.
//!
//! Most of the cost of a single delete is searching: in the pending batch, in the memtable, and in the tables for the
//! key's previous delete. Here the keys are visited in order, so one more scan finds the previous deletes, and the new
//! rows go to the engine already sorted. The engine flushes each part while the next one is prepared.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Range;

use lsm_tree::Slice;

use super::Applier;
use super::keys::ROWS_PER_READ;
use crate::engine::{BulkRows, RowIter, Snapshot, SortedRows};
use crate::error::StateError;
use crate::memory;
use crate::model::{Keys, LeaseId};
use crate::rows;
use crate::rows::{DELETED, KEY, LEASED, LeaseKeys};

/// The memory that a part needs for each of its leases, apart from the keys.
const LEASE_BYTES: usize = 128;
/// The same for each row in the pending batch, which has the rows of small leases and of kept versions.
const ROW_BYTES: usize = 128;

/// The rows that one part of a bulk delete changes.
#[derive(Default)]
struct BulkPart {
    deletions: SortedRows,
    /// The tombstones for the rows of the keys.
    tombstones: SortedRows,
    /// The tombstones for the rows that list the keys of each lease.
    leased: BTreeMap<LeaseId, SortedRows>,
    leased_bytes: usize,
}

impl Applier<'_> {
    /// Deletes each of `keys` that has a row named `prefix` followed by the key, and returns their number. `prefix`
    /// selects either the rows of the keys themselves, or the rows that list the keys of a lease.
    ///
    /// May commit in the middle of the delete. That is safe, because after a crash the scan finds only the keys that
    /// remain.
    pub(super) fn delete_listed_keys(&mut self, prefix: &[u8], keys: &Keys) -> Result<u64, StateError> {
        let mut range = rows::row_name_range(prefix, keys, None);
        while !range.is_empty() && self.part.deleted < self.thresholds.bulk_delete_keys as u64 {
            for (name, row) in self.read_next_rows(&mut range, ROWS_PER_READ.min(self.thresholds.bulk_delete_keys))? {
                let key = &name[prefix.len()..];
                let row = match prefix {
                    [KEY] => Some(self.parse_row_header(&name, row)?),
                    _ => self.read_key_row(key)?,
                };
                let Some(row) = row else { continue };
                self.commit_partial_entry_if_batch_is_large()?;
                self.part.deleted += 1;
                self.delete_key(key, row)?;
            }
        }
        while !range.is_empty() {
            // The scans do not see the pending batch.
            if !self.batch.rows.is_empty() {
                self.commit_partial_entry()?;
            }
            let bulk = self.prepare_next_part(prefix, &mut range)?;
            self.batch.bytes += bulk.memory_bytes();
            self.batch.bulk_rows = Some(bulk.into_rows());
            self.commit_partial_entry()?;
        }
        Ok(std::mem::take(&mut self.part.deleted))
    }

    /// Records the deletes for the first part of `range`, and advances `range` past it.
    fn prepare_next_part(&mut self, prefix: &[u8], range: &mut Range<Vec<u8>>) -> Result<BulkPart, StateError> {
        debug_assert!(self.batch.rows.is_empty(), "the scans would miss the pending batch");
        let snapshot = self.generation.engine()?.snapshot();
        let mut latest_rows = SortedLookups::new(&snapshot, KEY, self.thresholds.rows_per_lookup);
        let mut earlier_deletes = SortedLookups::new(&snapshot, DELETED, self.thresholds.rows_per_lookup);
        let limit = memory::scale_to_memory_limit(self.thresholds.bulk_part_bytes);
        let mut bulk = BulkPart::default();
        for row in snapshot.scan_range(range) {
            let (name, row) = row?;
            let key = &name[prefix.len()..];
            let previous = match prefix {
                [KEY] => Some(row),
                _ => latest_rows.get(key)?,
            };
            let Some(previous) = previous else { continue };
            let (head, _) =
                rows::parse_key_row_header(&previous).ok_or_else(|| self.generation.corrupt_row_error(&name))?;
            if let Some(id) = head.lease {
                self.detach_key_in_bulk(&mut bulk, key, id)?;
            }
            let deletion = self.record_delete(key, earlier_deletes.get(key)?.as_deref(), &previous)?;
            bulk.deletions.push(&[DELETED], key, &deletion.encode());
            bulk.tombstones.push(&[KEY], key, &[]);
            self.part.deleted += 1;

            // Events hold the deleted values, so pass them on long before the part is full.
            let mut must_trim_history = false;
            if self.batch.size() > self.thresholds.batch_bytes {
                self.append_pending_events()?;
                self.batch.bytes = 0;
                must_trim_history = self.state.emergency_revision_to_trim_to().is_some();
            }
            let pending_bytes = self.batch.rows.len() * ROW_BYTES + self.batch.kept_bytes;
            if bulk.memory_bytes() + pending_bytes > limit || must_trim_history {
                range.start = [&name[..], &[0]].concat();
                return Ok(bulk);
            }
        }
        range.start.clone_from(&range.end);
        Ok(bulk)
    }

    /// Detaches a key from its lease. A lease with many keys is read only once for each part.
    fn detach_key_in_bulk(&mut self, bulk: &mut BulkPart, key: &[u8], id: LeaseId) -> Result<(), StateError> {
        if !bulk.leased.contains_key(&id) {
            let Some(lease) = self.read_lease(id)? else { return Ok(()) };
            if lease.is_key_ttl || lease.keys != LeaseKeys::InRows {
                return self.detach_key(key, id, lease);
            }
        }
        let tombstones = bulk.leased.entry(id).or_default();
        let before = tombstones.memory_bytes();
        tombstones.push(&rows::lease_keys_prefix(id), key, &[]);
        bulk.leased_bytes += tombstones.memory_bytes() - before;
        Ok(())
    }
}

impl BulkPart {
    fn memory_bytes(&self) -> usize {
        let leases = self.leased_bytes + self.leased.len() * LEASE_BYTES;
        self.deletions.memory_bytes() + self.tombstones.memory_bytes() + leases
    }

    fn into_rows(mut self) -> BulkRows {
        const { assert!(KEY < LEASED) };
        for tombstones in self.leased.into_values() {
            self.tombstones.append(tombstones);
        }
        BulkRows { live: self.deletions.into(), tombstones: self.tombstones.into() }
    }
}

/// Looks up the rows of one family for ascending keys. Uses a single scan while the keys are close together, and point
/// reads otherwise, because the keys of a lease may be scattered among millions of other keys.
struct SortedLookups<'a> {
    snapshot: &'a Snapshot,
    family: u8,
    rows_per_lookup: usize,
    scan: Option<Peekable<RowIter>>,
}

impl<'a> SortedLookups<'a> {
    fn new(snapshot: &'a Snapshot, family: u8, rows_per_lookup: usize) -> Self {
        Self { snapshot, family, rows_per_lookup, scan: None }
    }

    fn get(&mut self, key: &[u8]) -> Result<Option<Slice>, StateError> {
        let Self { snapshot, family, .. } = *self;
        let scan = self
            .scan
            .get_or_insert_with(|| snapshot.scan_range(&(rows::row_name(family, key)..vec![family + 1])).peekable());
        for _ in 0..self.rows_per_lookup {
            let row = scan.next_if(|row| match row {
                Ok((name, _)) => name[1..] <= *key,
                Err(_) => true,
            });
            match row.transpose()? {
                Some((name, value)) if name[1..] == *key => return Ok(Some(value)),
                Some(_) => {}
                None => return Ok(None),
            }
        }
        // The scan is behind. It catches up during later calls if the keys get denser.
        Ok(snapshot.get(&rows::row_name(family, key))?.map(|row| Slice::from(&row[..])))
    }
}
