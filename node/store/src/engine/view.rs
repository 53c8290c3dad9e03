//! A point-in-time view of the memtables and the tables.
//!
//! `lsm-tree` holds a lock for up to a second while it fsyncs tables. Reading from a [`View`] does not need that lock.

use std::collections::HashMap;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::filter::standard_bloom::Builder as Filter;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, SeqNo, Slice, Table, TableId};

use super::dead_ranges::DeadRanges;
use super::memtable::Memtable;

pub(super) type Range = (Bound<Slice>, Bound<Slice>);
type TableGet = dyn Fn(&[u8]) -> lsm_tree::Result<Option<Bytes>> + Send + Sync;
type OverlappingRuns = dyn Fn(&Range) -> Vec<Vec<Table>> + Send + Sync;
/// The latest version of each row in the tables, which may be a tombstone.
pub(super) type RawTableRows = Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>> + Send>;

/// All rows at one point in time.
#[derive(Clone)]
pub(super) struct View {
    pub(super) memtable: Memtable,
    /// The previous memtable, while it is being flushed.
    pub(super) sealed: Memtable,
    pub(super) tables: Arc<Tables>,
    pub(super) dead_ranges: DeadRanges,
    /// How often a flush or an ingestion has added rows to the tables.
    pub(super) flushes: u64,
}

/// A set of tables. Their files are not deleted while it exists.
pub(super) struct Tables {
    /// The version number of this set of tables. Later sets have higher numbers.
    pub(super) number: u64,
    pub(super) sizes: HashMap<TableId, u64>,
    pub(super) bytes: u64,
    /// The number of rows, including old versions and tombstones.
    pub(super) rows: u64,
    /// The number of runs in level 0.
    pub(super) runs: usize,
    /// About how many seeks the scans of these tables would have saved if level 0 had been merged.
    pub(super) extra_seeks: AtomicU64,
    // Looks up a row in the tables. `get` and `overlapping_runs` are closures because `lsm-tree` does not export the
    // type that they capture.
    pub(super) get: Box<TableGet>,
    overlapping_runs: Box<OverlappingRuns>,
}

impl Tables {
    pub(super) fn from_current_version(tree: &AnyTree) -> Self {
        let tables = tree.current_version();
        let version = tables.clone();
        Self {
            number: tables.id(),
            sizes: tables.iter_tables().map(|table| (table.id(), table.metadata.file_size)).collect(),
            bytes: tables.iter_levels().map(|level| level.size()).sum(),
            rows: tables.iter_tables().map(|table| table.metadata.item_count).sum(),
            runs: tables.l0().run_count(),
            extra_seeks: AtomicU64::new(0),
            get: Box::new(move |row| {
                let hash = Filter::get_hash(row);
                for table in tables.iter_levels().flat_map(|level| level.iter()).filter_map(|run| run.get_for_key(row))
                {
                    // The first match is the latest version, see `levels.rs`.
                    if let Some(found) = table.get(row, SeqNo::MAX, hash)? {
                        // Copy the value, so that it does not keep its whole block in memory.
                        return Ok((!found.is_tombstone()).then(|| Bytes::copy_from_slice(&found.value)));
                    }
                }
                Ok(None)
            }),
            overlapping_runs: Box::new(move |range| {
                let runs = version.iter_levels().flat_map(|level| level.iter());
                runs.filter_map(|run| run.range_overlap_indexes(range).map(|(first, last)| run[first..=last].to_vec()))
                    .collect()
            }),
        }
    }

    /// Returns a stand-in that only identifies this set of tables in the [cache](super::read_cache). It has no rows.
    pub(super) fn without_files(&self) -> Self {
        Self {
            sizes: HashMap::new(),
            extra_seeks: AtomicU64::new(0),
            get: Box::new(|_| Ok(None)),
            overlapping_runs: Box::new(|_| Vec::new()),
            ..*self
        }
    }

    /// Iterates over the rows from `start` to `end`. `lsm-tree`'s own iterator would hide the tombstones.
    pub(super) fn scan(&self, start: Slice, end: Bound<Slice>) -> RawTableRows {
        let range = (Bound::Included(start.clone()), end);
        if !range.contains(&start) {
            return Box::new(std::iter::empty());
        }
        Box::new(MvccStream::new(self.scan_versions(&range)))
    }

    /// Iterates over all versions of all rows. The versions of a row are adjacent, and the newest comes first.
    pub(super) fn scan_all_versions(&self) -> impl Iterator<Item = lsm_tree::Result<InternalValue>> + use<> {
        self.scan_versions(&(Bound::Unbounded, Bound::Unbounded))
    }

    fn scan_versions(&self, range: &Range) -> impl DoubleEndedIterator<Item = lsm_tree::Result<InternalValue>> + use<> {
        let runs = (self.overlapping_runs)(range);
        self.extra_seeks.fetch_add(runs.len().min(self.runs).saturating_sub(1) as u64, Relaxed);
        let runs = runs.into_iter().map(|run| {
            let range = range.clone();
            run.into_iter().flat_map(move |table| table.range(range.clone()))
        });
        Merger::new(runs.collect())
    }
}

impl View {
    pub(super) fn get_from_memory(&self, row: &[u8]) -> Option<Option<Bytes>> {
        self.memtable.get(row).or_else(|| self.sealed.get(row))
    }
}
