//! Counts keys and skips empty ranges, with the help of the [counters](crate::state::key_count).

use std::ops::ControlFlow::Continue;
use std::ops::Range;

use super::versions::VersionReader;
use super::{Reader, RevisionView};
use crate::model::kv::keys::Span;
use crate::model::{Keys, ReadError};
use crate::rows;
use crate::rows::KEY;

impl Reader {
    /// Returns ranges that cover the latest rows of the keys in `keys` that sort after `after`. They leave out what a
    /// large delete has emptied, because the first scan would spend seconds on its tombstones.
    pub(in crate::state) fn find_row_ranges_to_scan(
        &self,
        keys: &Keys,
        after: Option<&[u8]>,
    ) -> Result<Vec<Range<Vec<u8>>>, ReadError> {
        let mut rest = rows::row_name_range(&[KEY], keys, after);
        let history = self.applied.history;
        let mut ranges = Vec::new();
        for empty in self.generation.key_counters.find_empty_ranges(&span_after(keys, after)) {
            // The counters may be newer than the snapshot, so check that the range was already empty then.
            let events = history.end..empty.history_end.max(history.end);
            let skipped = Keys::from(empty.span);
            if events.end - events.start <= empty.max_event_bytes
                && self.generation.count_added_keys(&skipped, events, 0, &self.budget)? == Some(0)
            {
                let skipped = rows::row_name_range(&[KEY], &skipped, None);
                ranges.push(rest.start..skipped.start);
                rest.start = skipped.end;
            }
        }
        ranges.push(rest);
        Ok(ranges)
    }
}

impl RevisionView<'_> {
    /// Counts the keys in `keys` that sort after `after`.
    pub fn count_keys(&self, keys: &Keys, after: Option<&[u8]>) -> Result<u64, ReadError> {
        let range = span_after(keys, after);
        // If a transaction has not changed the range yet, the range is still as it was at the revision before.
        if self.revision().is_none()
            && self.written.is_empty()
            && !self.earlier.iter().any(|step| step.writes_within(&range))
        {
            return RevisionView { newest: self.oldest, earlier: &[], ..*self }.count_keys(keys, after);
        }
        let Some((middle, mut count)) = self.count_from_counters(&range)? else {
            return self.count_by_scan(keys, after);
        };
        count += self.count_by_scan(&Keys::Range { start: range.start, end: Some(middle.start) }, None)?;
        if let Some(start) = middle.end {
            count += self.count_by_scan(&Keys::Range { start, end: range.end }, None)?;
        }
        Ok(count)
    }

    /// Returns the part of `range` that the counters cover, and its number of keys. Returns `None` if the counters
    /// cannot help, or if a scan is faster.
    fn count_from_counters(&self, range: &Span) -> Result<Option<(Span, u64)>, ReadError> {
        let generation = &self.reader.generation;
        let Some(revision) = self.revision() else { return Ok(None) };
        let history = self.reader.applied.history;
        let Some((counted, unchanged_since)) = generation.key_counters.sum_within(range) else { return Ok(None) };
        if unchanged_since <= revision {
            return Ok(Some((counted.span, counted.count as u64)));
        }

        // Take back the events after this view's revision.
        let first_event = if self.sees_latest_rows() {
            history.end
        } else {
            let Some(start) = generation.engine()?.event_log().find_revision(revision + 1) else { return Ok(None) };
            start.address
        };
        let events = first_event..counted.history_end.max(history.end);
        let event_bytes = events.end.saturating_sub(events.start);
        if event_bytes > counted.max_event_bytes {
            return Ok(None);
        }
        let added = generation.count_added_keys(&counted.span.clone().into(), events, revision, &self.reader.budget)?;
        Ok(added.map(|added| (counted.span, (counted.count - added) as u64)))
    }

    fn count_by_scan(&self, keys: &Keys, after: Option<&[u8]>) -> Result<u64, ReadError> {
        let mut count = 0;
        if self.sees_latest_rows() {
            for row in self.reader.snapshot.scan_range(&rows::row_name_range(&[KEY], keys, after)) {
                let (name, row) = row?;
                self.reader.budget.consume_bytes(name.len() + row.len())?;
                count += 1;
            }
        } else {
            let mut versions = VersionReader::new(self.reader, Some(keys), self.oldest);
            self.scan_candidates(keys, after, |key, latest| {
                count += u64::from(versions.existed(key, latest, self.revision_of_key(key))?);
                Ok(Continue(()))
            })?;
        }
        Ok(count)
    }

    /// Returns whether no row of the reader's snapshot is newer than this view.
    fn sees_latest_rows(&self) -> bool {
        self.oldest == self.reader.revision() && !self.reader.applied.is_write_partially_applied()
    }
}

/// Returns the part of `keys` that sorts after `after`.
fn span_after(keys: &Keys, after: Option<&[u8]>) -> Span {
    let mut span = Span::from_keys(keys);
    if let Some(after) = after {
        span.start = span.start.max([after, &[0]].concat().into());
    }
    span
}
