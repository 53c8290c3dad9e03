//! A compact batch of rows that are already in order. Adding a row costs neither a search nor an allocation.

use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

/// The name and the value of a row.
pub(crate) type RowRef<'a> = (&'a [u8], &'a [u8]);

/// The changes of a bulk commit.
#[derive(Debug, Clone)]
pub(crate) struct BulkRows {
    pub(crate) live: Arc<SortedRows>,
    /// The rows to remove, with empty values.
    pub(crate) tombstones: Arc<SortedRows>,
}

/// Rows in ascending order of their names, with less than 4 GiB in total.
#[derive(Debug, Default)]
pub(crate) struct SortedRows {
    /// The name and the value of each row.
    bytes: Vec<u8>,
    index: Vec<Location>,
}

#[derive(Debug, Clone, Copy)]
struct Location {
    offset: u32,
    name_len: u32,
    value_len: u32,
}

impl SortedRows {
    /// Adds the row named `prefix` followed by `key`, which must sort after all earlier rows.
    pub(crate) fn push(&mut self, prefix: &[u8], key: &[u8], value: &[u8]) {
        self.index.push(Location {
            offset: self.bytes.len() as u32,
            name_len: (prefix.len() + key.len()) as u32,
            value_len: value.len() as u32,
        });
        self.bytes.extend_from_slice(prefix);
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
    }

    /// Adds rows that sort after all earlier rows.
    pub(crate) fn append(&mut self, later: Self) {
        let shift = self.bytes.len() as u32;
        self.index.extend(later.index.iter().map(|row| Location { offset: row.offset + shift, ..*row }));
        self.bytes.extend(later.bytes);
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&self.index[..])
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = RowRef<'_>> {
        self.index.iter().map(|row| self.read(*row))
    }

    /// Returns the first row between two bounds.
    pub(super) fn first_between(&self, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Option<RowRef<'_>> {
        let skipped = self.index.partition_point(|row| !is_between(self.read(*row).0, start, Bound::Unbounded));
        let (name, value) = self.read(*self.index.get(skipped)?);
        is_between(name, start, end).then_some((name, value))
    }

    fn read(&self, row: Location) -> RowRef<'_> {
        let (name, rest) = self.bytes[row.offset as usize..].split_at(row.name_len as usize);
        (name, &rest[..row.value_len as usize])
    }
}

fn is_between(name: &[u8], start: Bound<&[u8]>, end: Bound<&[u8]>) -> bool {
    RangeBounds::<[u8]>::contains(&(start, end), name)
}
