//! The most recently written rows. Live rows and tombstones are kept apart, so that a scan pays only for the tombstones
//! that hide a row.

use std::ops::Bound::{self, Excluded, Included};
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use lsm_tree::Slice;

use super::sorted_rows::{BulkRows, RowRef, SortedRows};

/// The memory overhead of a row in a memtable, in addition to its name and value.
const OVERHEAD: u64 = 128;

/// A memtable. No row is in both `live` and `tombstones`. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Memtable {
    pub(super) live: RowSet,
    /// The deleted rows, with empty values.
    pub(super) tombstones: RowSet,
    /// The memory of the rows, apart from those of a bulk commit.
    pub(super) bytes: u64,
    /// Whether the memtable accepts no more batches, and is to be flushed whatever its size.
    pub(super) is_closed: bool,
}

/// A sorted set of rows. A [`Slice`] stores short names inline, so a search rarely follows a pointer.
#[derive(Clone, Default)]
pub(super) struct RowSet {
    rows: OrdMap<Slice, Bytes>,
    /// The rows of a bulk commit. None of them is also in `rows`.
    bulk_rows: Option<Arc<SortedRows>>,
}

impl Memtable {
    pub(super) fn closed_with_bulk_rows(rows: BulkRows) -> Self {
        Self { live: rows.live.into(), tombstones: rows.tombstones.into(), bytes: 0, is_closed: true }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.live.is_empty() && self.tombstones.is_empty()
    }

    /// Iterates over all rows in order, with `None` as a tombstone.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let live = self.live.iter().map(|(name, value)| (name, Some(value)));
        merge_sorted(live, self.tombstones.iter().map(|(name, _)| (name, None)))
    }

    /// Returns the value of a row, `Some(None)` for a tombstone, or `None` if the memtable has neither.
    pub(super) fn get(&self, row: &[u8]) -> Option<Option<Bytes>> {
        match self.live.get(row) {
            Some(value) => Some(Some(value)),
            None => self.tombstones.get(row).map(|_| None),
        }
    }

    /// Returns the size of the name and the value of the live row that this replaces in the memtable, or else 0.
    pub(super) fn insert(&mut self, row: &[u8], value: Option<Bytes>) -> u64 {
        let (target, other) = match value {
            Some(_) => (&mut self.live.rows, &mut self.tombstones.rows),
            None => (&mut self.tombstones.rows, &mut self.live.rows),
        };
        let value = value.unwrap_or_default();
        self.bytes += value.len() as u64;
        let mut old = target.insert(row.into(), value);
        // Look first, because `remove` copies the nodes that a snapshot shares even if it finds nothing.
        if old.is_none() && other.contains_key(row) {
            old = other.remove(row);
        }
        match &old {
            Some(old) => self.bytes -= old.len() as u64,
            None => self.bytes += row.len() as u64 + OVERHEAD,
        }
        old.filter(|old| !old.is_empty()).map_or(0, |old| (row.len() + old.len()) as u64)
    }
}

impl From<Arc<SortedRows>> for RowSet {
    fn from(rows: Arc<SortedRows>) -> Self {
        Self { rows: OrdMap::new(), bulk_rows: Some(rows) }
    }
}

impl RowSet {
    fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.bulk_rows.is_none()
    }

    fn iter(&self) -> impl Iterator<Item = RowRef<'_>> {
        let rows = self.rows.iter().map(|(name, value)| (&name[..], &value[..]));
        merge_sorted(rows, self.bulk_rows.iter().flat_map(|rows| rows.iter()))
    }

    pub(super) fn get(&self, row: &[u8]) -> Option<Bytes> {
        if let Some(value) = self.rows.get(row) {
            return Some(value.clone());
        }
        let (_, value) = self.bulk_rows.as_ref()?.first_between(Included(row), Included(row))?;
        Some(Bytes::copy_from_slice(value))
    }

    /// Iterates over the rows in a range, in order.
    pub(super) fn between<'a>(
        &'a self,
        start: Bound<&'a [u8]>,
        end: Bound<&'a [u8]>,
    ) -> impl Iterator<Item = RowRef<'a>> {
        let rows = self.rows.range::<_, [u8]>((start, end)).map(|(name, value)| (&name[..], &value[..]));
        let bulk_row = move |start| self.bulk_rows.as_ref()?.first_between(start, end);
        merge_sorted(rows, std::iter::successors(bulk_row(start), move |(name, _)| bulk_row(Excluded(*name))))
    }

    pub(super) fn first_between(&self, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Option<RowRef<'_>> {
        let row = self.rows.range::<_, [u8]>((start, end)).next().map(|(name, value)| (&name[..], &value[..]));
        let bulk_row = self.bulk_rows.as_ref().and_then(|rows| rows.first_between(start, end));
        row.into_iter().chain(bulk_row).min()
    }
}

pub(super) fn merge_sorted<T: Ord>(
    left: impl Iterator<Item = T>,
    right: impl Iterator<Item = T>,
) -> impl Iterator<Item = T> {
    let mut left = left.peekable();
    let mut right = right.peekable();
    std::iter::from_fn(move || match (left.peek(), right.peek()) {
        (Some(first), Some(second)) if first < second => left.next(),
        (_, Some(_)) => right.next(),
        (_, None) => left.next(),
    })
}
