//! Consistent reads of the engine's rows.

use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::Slice;
use lsm_tree::range::prefix_to_range;

use super::background::EngineShared;
use super::read_cache::TableAccess;
use super::scan::RowIter;
use super::view::{Range, View};
use crate::error::StateError;
use crate::options::Thresholds;
use crate::rows::{APPLIED, AppliedState, encode_applied_state};
use crate::values;
use crate::values::ValueLogView;

/// A point-in-time view of the engine. It returns rows as they are stored, so large rows are stubs.
#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(super) view: View,
    pub(super) access: TableAccess,
    /// The value log files that the stubs point into.
    pub(crate) values: ValueLogView,
    /// Declared last, because it keeps the directory reserved while the other fields delete their obsolete files.
    pub(super) shared: Arc<EngineShared>,
}

impl Snapshot {
    pub(crate) fn thresholds(&self) -> &'static Thresholds {
        self.shared.thresholds
    }

    pub(crate) fn get(&self, row: &[u8]) -> Result<Option<Bytes>, StateError> {
        if let Some(found) = self.view.get_from_memory(row) {
            return Ok(found);
        }
        let found = self.shared.read_cache.get(&self.view.tables, self.access, row);
        found.map_err(|error| self.access.convert_error(&self.shared, &error))
    }

    /// Hides the history up to the `applied` revision in this snapshot, without changing the engine. Returns the first
    /// revision of the remaining history.
    pub(crate) fn hide_history(&mut self, mut applied: AppliedState) -> Result<u64, StateError> {
        let next_revision = applied.revision + 1;
        applied.history.complete_from = applied.history.complete_from.max(next_revision);
        self.view.memtable.insert(APPLIED, Some(encode_applied_state(&applied)?));
        Ok(next_revision)
    }

    /// Returns the size of the rows that are not in tables yet.
    pub(crate) fn memtable_bytes(&self) -> u64 {
        self.view.memtable.bytes + self.view.sealed.bytes
    }

    /// Returns the end address of the value log as of this snapshot.
    pub(crate) fn value_log_end(&self) -> Result<u64, StateError> {
        let Some(row) = self.get(values::END)? else { return Ok(0) };
        let end = row.as_array().copied().map(u64::from_le_bytes).filter(|end| *end < 1 << 63);
        end.ok_or_else(|| self.shared.convert_error(&lsm_tree::Error::Unrecoverable))
    }

    /// Iterates over the rows in a range. The iterator stays valid after the snapshot is dropped.
    pub(crate) fn range<'a>(&self, range: impl RangeBounds<&'a [u8]>) -> RowIter {
        let owned = |bound: Bound<&&[u8]>| bound.map(|row| Slice::from(*row));
        self.iter((owned(range.start_bound()), owned(range.end_bound())))
    }

    /// Iterates over the rows in a half-open range.
    pub(crate) fn scan_range(&self, range: &std::ops::Range<Vec<u8>>) -> RowIter {
        self.range(&range.start[..]..&range.end[..])
    }

    /// Iterates over the rows whose names begin with `prefix`.
    pub(crate) fn scan_prefix(&self, prefix: &[u8]) -> RowIter {
        self.iter(prefix_to_range(prefix))
    }

    fn iter(&self, range: Range) -> RowIter {
        RowIter::new(self.shared.clone(), self.view.clone(), self.access, range)
    }
}
