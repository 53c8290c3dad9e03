//! A compact batch of rows that are already in order. Adding a row costs neither a search nor an allocation.

use std::ops::{Bound, RangeBounds};

/// The name of a row, and its value or `None` for a tombstone.
pub(super) type RowRef<'a> = (&'a [u8], Option<&'a [u8]>);

/// Rows in ascending order of their names, with less than 4 GiB in total.
#[derive(Debug, Default)]
pub(in crate::storage::state) struct SortedRows {
    /// The name and the value of each row.
    bytes: Vec<u8>,
    index: Vec<Location>,
}

#[derive(Debug, Clone, Copy)]
struct Location {
    offset: u32,
    name_len: u32,
    value_len: Option<u32>,
}

impl SortedRows {
    /// Adds the row named `family` followed by `key`, which must sort after all earlier rows.
    pub(in crate::storage::state) fn push(&mut self, family: u8, key: &[u8], value: Option<&[u8]>) {
        self.index.push(Location {
            offset: self.bytes.len() as u32,
            name_len: 1 + key.len() as u32,
            value_len: value.map(|value| value.len() as u32),
        });
        self.bytes.push(family);
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value.unwrap_or_default());
    }

    /// Adds rows that sort after all earlier rows.
    pub(in crate::storage::state) fn append(&mut self, later: Self) {
        let shift = self.bytes.len() as u32;
        self.index.extend(later.index.iter().map(|row| Location { offset: row.offset + shift, ..*row }));
        self.bytes.extend(later.bytes);
    }

    pub(in crate::storage::state) fn memory_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&self.index[..])
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = RowRef<'_>> {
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
        (name, row.value_len.map(|length| &rest[..length as usize]))
    }
}

fn is_between(name: &[u8], start: Bound<&[u8]>, end: Bound<&[u8]>) -> bool {
    RangeBounds::<[u8]>::contains(&(start, end), name)
}
