//! Iterates over the live rows of a snapshot, and skips the [dead ranges](super::dead_ranges) of its tables.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::iter::Peekable;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use lsm_tree::Slice;

use super::background::EngineShared;
use super::dead_ranges::next_row_name;
use super::memtable::{Memtable, merge_sorted};
use super::read_cache::TableAccess;
use super::view::{Range, RawTableRows, View};
use crate::error::StateError;
use crate::model::ReadError;

/// The most rows that a scan returns if it may not block. Other requests are waiting for its thread.
const MAX_ROWS_WITHOUT_BLOCKING: usize = 128;
/// How many rows a scan copies from the memtables for one seek. It begins with few, since many scans need only one row.
const FIRST_BATCH_ROWS: usize = 3;
const MAX_BATCH_ROWS: usize = 64;

/// An iterator over the names and values of rows. A row in a memtable shadows the same row in a table.
pub(crate) struct RowIter {
    memory: Peekable<MemoryRows>,
    tables: Peekable<TableRows>,
    /// The scan fails once this is 0.
    rows_left: usize,
}

impl RowIter {
    pub(super) fn new(shared: Arc<EngineShared>, view: View, access: TableAccess, range: Range) -> Self {
        let memory = MemoryRows {
            memtable: view.memtable.clone(),
            sealed: view.sealed.clone(),
            rest: Some(range.clone()),
            batch: VecDeque::new(),
            batch_rows: FIRST_BATCH_ROWS,
        };
        let rows_left = if access == TableAccess::CacheOnly { MAX_ROWS_WITHOUT_BLOCKING } else { usize::MAX };
        Self { memory: memory.peekable(), tables: TableRows::new(shared, view, access, range).peekable(), rows_left }
    }
}

impl Iterator for RowIter {
    type Item = Result<(Slice, Slice), StateError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.rows_left = self.rows_left.checked_sub(1)?;
        if self.rows_left == 0 {
            return Some(Err(StateError::Read(ReadError::Interrupted)));
        }
        let order = match (self.memory.peek(), self.tables.peek()) {
            (None, _) | (_, Some(Err(_))) => Ordering::Greater,
            (Some(_), None) => Ordering::Less,
            (Some((row, _)), Some(Ok((stored, _)))) => row.cmp(stored),
        };
        if order.is_gt() {
            return self.tables.next();
        }
        if order.is_eq() {
            self.tables.next();
        }
        self.memory.next().map(Ok)
    }
}

/// The live rows of both memtables.
struct MemoryRows {
    memtable: Memtable,
    sealed: Memtable,
    /// The range that follows `batch`, unless it is known to have no rows.
    rest: Option<Range>,
    batch: VecDeque<(Slice, Slice)>,
    /// The size of the next batch.
    batch_rows: usize,
}

impl MemoryRows {
    fn read_batch(&mut self, (start, end): Range) {
        let (from, to) = (start.as_ref().map(|row| &row[..]), end.as_ref().map(|row| &row[..]));
        let newer = self.memtable.live.between(from, to).map(|(row, value)| (row, false, value));
        let older = self.sealed.live.between(from, to).map(|(row, value)| (row, true, value));
        for (row, is_sealed, value) in merge_sorted(newer, older) {
            // The newer memtable may have replaced or deleted the row.
            if is_sealed && self.memtable.get(row).is_some() {
                continue;
            }
            self.batch.push_back((row.into(), value.into()));
            if self.batch.len() == self.batch_rows {
                self.rest = Some((Excluded(row.into()), end.clone()));
                break;
            }
        }
        self.batch_rows = MAX_BATCH_ROWS.min(4 * self.batch_rows);
    }
}

impl Iterator for MemoryRows {
    type Item = (Slice, Slice);

    fn next(&mut self) -> Option<Self::Item> {
        if self.batch.is_empty() {
            let rest = self.rest.take()?;
            self.read_batch(rest);
        }
        self.batch.pop_front()
    }
}

/// The rows of the tables that no tombstone hides.
struct TableRows {
    shared: Arc<EngineShared>,
    view: View,
    access: TableAccess,
    /// The part of the scan's range that follows the last returned row.
    range: Range,
    rows: RawTableRows,
    /// The memtables have no tombstone between the last row that was read and this name. `None` means that they have
    /// none in the rest of the range.
    next_tombstone: Option<Slice>,
}

impl TableRows {
    fn new(shared: Arc<EngineShared>, view: View, access: TableAccess, range: Range) -> Self {
        let start = first_row_name(&range);
        let start = view.dead_ranges.find_end(&start).cloned().unwrap_or(start);
        let rows = shared.read_cache.scan(&view.tables, access, start.clone(), range.1.clone());
        Self { shared, view, access, range, rows, next_tombstone: Some(start) }
    }

    fn read_next_row(&mut self) -> lsm_tree::Result<Option<(Slice, Slice)>> {
        let rows_per_seek = self.shared.thresholds.rows_per_seek;
        let mut deleted: usize = 0;
        let found = loop {
            let Some(row) = self.rows.next().transpose()? else { break None };
            if !row.is_tombstone() && !self.is_deleted_in_memory(&row.key.user_key) {
                break Some((row.key.user_key, row.value));
            }
            deleted += 1;
            // Under heavy writes, a long scan may never end before the next flush. The next scan can then resume here.
            if deleted.is_multiple_of(rows_per_seek * rows_per_seek) {
                self.remember_dead_range(row.key.user_key.clone());
            }
            if deleted.is_multiple_of(rows_per_seek)
                && let Some(end) = self.view.dead_ranges.find_end(&row.key.user_key)
            {
                self.rows =
                    self.shared.read_cache.scan(&self.view.tables, self.access, end.clone(), self.range.1.clone());
            }
        };
        #[cfg(test)]
        tests::DELETED_ROWS_READ.set(tests::DELETED_ROWS_READ.get() + deleted);
        if deleted > rows_per_seek {
            match (&found, &self.range.1) {
                (Some((end, _)), _) | (None, Included(end) | Excluded(end)) => self.remember_dead_range(end.clone()),
                (None, Unbounded) => {}
            }
        }
        if let Some((row, _)) = &found {
            self.range.0 = Excluded(row.clone());
        }
        Ok(found)
    }

    fn is_deleted_in_memory(&mut self, row: &Slice) -> bool {
        if self.next_tombstone.as_ref().is_none_or(|next| row < next) {
            return false;
        }
        let end = self.range.1.as_ref().map(|row| &row[..]);
        let firsts = [&self.view.memtable, &self.view.sealed]
            .map(|memtable| memtable.tombstones.first_between(Included(row), end));
        self.next_tombstone = firsts.into_iter().flatten().min().map(|(name, _)| name.into());
        self.next_tombstone.as_ref() == Some(row)
    }

    /// Tells later scans that they can skip the tables between the last returned row and `end`.
    fn remember_dead_range(&self, end: Slice) {
        let current = &mut self.shared.status.lock().view;
        // Otherwise the tables may have gained live rows that this scan did not see there.
        if current.flushes == self.view.flushes {
            current.dead_ranges.insert(first_row_name(&self.range), end);
        }
    }
}

impl Iterator for TableRows {
    type Item = Result<(Slice, Slice), StateError>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.read_next_row();
        if row.is_err() {
            // Going on would take the unreadable rows for a dead range.
            self.rows = Box::new(std::iter::empty());
        }
        row.map_err(|error| self.access.convert_error(&self.shared, &error)).transpose()
    }
}

fn first_row_name(range: &Range) -> Slice {
    match &range.0 {
        Included(row) => row.clone(),
        Excluded(row) => next_row_name(row),
        Unbounded => Slice::empty(),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use crate::engine::{Engine, Rows};

    thread_local! {
        pub(super) static DELETED_ROWS_READ: Cell<usize> = const { Cell::new(0) };
    }

    fn commit(engine: &Engine, numbers: impl IntoIterator<Item = u32>, value: Option<&'static str>) {
        let rows = numbers.into_iter().map(|number| (format!("q{number:04}").into_bytes(), value.map(Bytes::from)));
        engine.commit_without_log_entry(&rows.collect()).unwrap();
    }

    /// Returns how many live and deleted rows a scan reads.
    fn scan(engine: &Engine) -> (usize, usize) {
        DELETED_ROWS_READ.set(0);
        (engine.snapshot().scan_prefix(b"q").count(), DELETED_ROWS_READ.get())
    }

    #[test]
    fn only_the_first_scan_reads_deleted_rows_even_if_the_churn_continues() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &crate::options::StorageOptions::small()).unwrap();
        commit(&engine, 0..1_000, Some("job"));
        engine.flush().unwrap();
        commit(&engine, 0..2_000, None);
        assert_eq!([scan(&engine), scan(&engine)], [(0, 1_000), (0, 0)]);
        for number in [700, 30, 1_500] {
            commit(&engine, [number], Some("job"));
            engine.flush().unwrap();
            assert!(matches!(scan(&engine), (1, ..10)));
            commit(&engine, [number], None);
            assert!(matches!(scan(&engine), (0, ..10)));
        }
    }

    #[test]
    fn scans_of_old_and_new_snapshots_agree_with_a_map() {
        let name = |number: u8| [&[b'q', number / 2][..], &[0][..usize::from(number % 2)]].concat();
        for seed in muster_test_support::seeds::all(0..4) {
            let mut random = StdRng::seed_from_u64(seed);
            let dir = tempfile::tempdir().unwrap();
            let engine = Engine::open(dir.path(), &crate::options::StorageOptions::small()).unwrap();
            let mut model = BTreeMap::new();
            let mut flushed = BTreeMap::new();
            let mut snapshots = Vec::new();
            for step in 0..400 {
                let mut rows = Rows::new();
                for _ in 0..random.random_range(1..9) {
                    let value = random.random_ratio(1, 5).then(|| Bytes::from(step.to_string()));
                    rows.insert(name(random.random_range(0..60)), value);
                }
                engine.commit_without_log_entry(&rows).unwrap();
                model.extend(rows);
                if random.random_ratio(1, 15) {
                    engine.flush().unwrap();
                    flushed = model.clone();
                }
                snapshots
                    .splice(..0, [(engine.snapshot(), model.clone()), (engine.flushed_snapshot(), flushed.clone())]);
                snapshots.truncate(6);
                for (snapshot, model) in &snapshots {
                    let start = random.random_range(0..60);
                    let range = name(start)..name(random.random_range(start..70));
                    let found = snapshot.scan_range(&range).map(|row| row.unwrap().1.to_vec());
                    let expected = model.range(range).filter_map(|(_, value)| value.clone());
                    assert_eq!(Vec::from_iter(found), Vec::from_iter(expected), "seed {seed}, step {step}");
                }
            }
        }
    }
}
