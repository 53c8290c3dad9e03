//! A point-in-time view of the memtables and the tables.
//!
//! `lsm-tree` holds a lock for up to a second while it fsyncs tables. Reading from a [`View`] does not need that lock.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use lsm_tree::table::filter::standard_bloom::Builder as Filter;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, SeqNo, Slice, TableId, Tree};

use super::sorted_rows::{RowRef, SortedRows};

/// The memory overhead of a row in a memtable, in addition to its name and value.
const OVERHEAD: u64 = 128;

pub(super) type Range = (Bound<Slice>, Bound<Slice>);
type TableGet = dyn Fn(&[u8]) -> lsm_tree::Result<Option<Bytes>> + Send + Sync;
type TableRows = Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>> + Send>;

/// All rows at one point in time.
#[derive(Clone)]
pub(super) struct View {
    pub(super) memtable: Memtable,
    /// The previous memtable, while it is being flushed.
    pub(super) sealed: Memtable,
    pub(super) tables: Arc<Tables>,
}

/// The most recently written rows, with `None` as a tombstone. A [`Slice`] stores short names inline, so a search
/// rarely follows a pointer.
#[derive(Clone, Default)]
pub(super) struct Memtable {
    rows: OrdMap<Slice, Option<Bytes>>,
    /// The rows of a bulk commit. None of them is also in `rows`.
    bulk_rows: Option<Arc<SortedRows>>,
    /// The memory of `rows`.
    pub(super) bytes: u64,
    /// Whether the memtable accepts no more batches, and is to be flushed whatever its size.
    pub(super) is_closed: bool,
}

/// A set of tables. Their files are not deleted while it exists.
pub(super) struct Tables {
    /// The version number of this set of tables. Later sets have higher numbers.
    pub(super) number: u64,
    pub(super) sizes: HashMap<TableId, u64>,
    pub(super) bytes: u64,
    /// The number of runs in level 0.
    pub(super) runs: usize,
    // Looks up a row in the tables. `get` and `range` are closures because `lsm-tree` does not export the types that
    // they capture.
    pub(super) get: Box<TableGet>,
    range: Box<dyn Fn(&Range) -> TableRows + Send + Sync>,
}

impl Tables {
    pub(super) fn from_current_version(tree: &AnyTree) -> Self {
        let tables = tree.current_version();
        // Range scans need `lsm-tree`'s combined view of its memtables and tables, which is at least as new as
        // `tables`. That view yields only rows from tables, because we never write to `lsm-tree`'s own memtable.
        let all = tree.get_version_history_lock().latest_version();
        Self {
            number: tables.id(),
            sizes: tables.iter_tables().map(|table| (table.id(), table.metadata.file_size)).collect(),
            bytes: tables.iter_levels().map(|level| level.size()).sum(),
            runs: tables.l0().run_count(),
            get: Box::new(move |row| {
                let hash = Filter::get_hash(row);
                // The tables are visited newest first, so the first match is the latest value.
                for table in tables.iter_levels().flat_map(|level| level.iter()).filter_map(|run| run.get_for_key(row))
                {
                    if let Some(found) = table.get(row, SeqNo::MAX, hash)? {
                        // Copy the value, so that it does not keep its whole block in memory.
                        return Ok((!found.is_tombstone()).then(|| Bytes::copy_from_slice(&found.value)));
                    }
                }
                Ok(None)
            }),
            range: Box::new(move |range| Box::new(Tree::create_internal_range(all.clone(), range, SeqNo::MAX, None))),
        }
    }
}

impl Memtable {
    pub(super) fn closed_with_bulk_rows(rows: SortedRows) -> Self {
        Self { bulk_rows: Some(Arc::new(rows)), is_closed: true, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.bulk_rows.is_none()
    }

    /// Iterates over all rows in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = RowRef<'_>> {
        let mut rows = self.rows.iter().map(|(name, value)| (&name[..], value.as_deref())).peekable();
        let mut bulk_rows = self.bulk_rows.iter().flat_map(|rows| rows.iter()).peekable();
        std::iter::from_fn(move || match (rows.peek(), bulk_rows.peek()) {
            (Some((name, _)), Some((bulk_name, _))) if name < bulk_name => rows.next(),
            (_, Some(_)) => bulk_rows.next(),
            (_, None) => rows.next(),
        })
    }

    fn get(&self, row: &[u8]) -> Option<Option<Bytes>> {
        if let Some(value) = self.rows.get(row) {
            return Some(value.clone());
        }
        let (_, value) = self.bulk_rows.as_ref()?.first_between(Bound::Included(row), Bound::Included(row))?;
        Some(value.map(Bytes::copy_from_slice))
    }

    fn first_between(&self, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Option<RowRef<'_>> {
        let row = self.rows.range::<_, [u8]>((start, end)).next().map(|(name, value)| (&name[..], value.as_deref()));
        let bulk_row = self.bulk_rows.as_ref().and_then(|rows| rows.first_between(start, end));
        row.into_iter().chain(bulk_row).min()
    }

    pub(super) fn insert(&mut self, row: &[u8], value: Option<Bytes>) {
        let size = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len) as u64;
        self.bytes += size(&value);
        match self.rows.insert(row.into(), value) {
            Some(old) => self.bytes -= size(&old),
            None => self.bytes += row.len() as u64 + OVERHEAD,
        }
    }
}

impl View {
    pub(super) fn get_from_memory(&self, row: &[u8]) -> Option<Option<Bytes>> {
        self.memtable.get(row).or_else(|| self.sealed.get(row))
    }

    pub(super) fn get(&self, row: &[u8]) -> lsm_tree::Result<Option<Bytes>> {
        self.get_from_memory(row).map_or_else(|| (self.tables.get)(row), Ok)
    }

    /// Iterates over the rows in a range.
    pub(super) fn range(&self, range: Range) -> ViewRows {
        ViewRows {
            tables: (self.tables.range)(&range).peekable(),
            memory: MemoryRows { memtables: [self.memtable.clone(), self.sealed.clone()], range }.peekable(),
        }
    }
}

/// Merges the rows of the memtables and the tables. A row in a memtable shadows the same row in a table.
pub(super) struct ViewRows {
    memory: Peekable<MemoryRows>,
    tables: Peekable<TableRows>,
}

impl Iterator for ViewRows {
    type Item = lsm_tree::Result<(Slice, Slice)>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let order = match (self.memory.peek(), self.tables.peek()) {
                (None, _) | (_, Some(Err(_))) => Ordering::Greater,
                (Some(_), None) => Ordering::Less,
                (Some((row, _)), Some(Ok(stored))) => row[..].cmp(&stored.key.user_key),
            };
            if order.is_gt() {
                return Some(self.tables.next()?.map(|row| (row.key.user_key, row.value)));
            }
            if order.is_eq() {
                self.tables.next();
            }
            if let (row, Some(value)) = self.memory.next()? {
                return Some(Ok((row, value)));
            }
        }
    }
}

/// Merges the rows of two memtables. A row in the first shadows the same row in the second.
struct MemoryRows {
    memtables: [Memtable; 2],
    range: Range,
}

impl Iterator for MemoryRows {
    type Item = (Slice, Option<Slice>);

    fn next(&mut self) -> Option<Self::Item> {
        let start = self.range.0.as_ref().map(|row| &row[..]);
        let end = self.range.1.as_ref().map(|row| &row[..]);
        let firsts = self.memtables.iter().filter_map(|memtable| memtable.first_between(start, end));
        // If both memtables have a row, the first memtable wins.
        let (row, value) =
            firsts.min_by_key(|(row, _)| *row).map(|(row, value)| (Slice::from(row), value.map(Slice::from)))?;
        self.range.0 = Bound::Excluded(row.clone());
        Some((row, value))
    }
}
