//! Finds the keys of a range that were deleted after a revision.
//!
//! There are two sources. The deletion rows are sorted by key, but include every key that the range has lost in the
//! whole history. The events are sorted by revision, but include all other ranges. The search begins with the rows, and
//! switches to the events once it has spent as much time on older deletes as reading the events would take.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;

use lsm_tree::Slice;

use super::Reader;
use crate::engine::RowIter;
use crate::model::{Keys, ReadError};
use crate::rows;
use crate::rows::{DELETED, Deletion};

/// The most events to read, in bytes. This also bounds the memory for the keys that are found in them.
const MAX_EVENT_BYTES: u64 = 8 << 20;

/// The name and the content of a key's deletion row.
type DeletionRow = (Slice, Deletion);

/// A search for deleted keys, in key order.
pub(super) struct DeletedKeys<'a> {
    reader: &'a Reader,
    keys: &'a Keys,
    revision: u64,
    source: Source,
    /// A row that was read from `source`, but not used yet.
    peeked: Option<DeletionRow>,
    /// The addresses of the events after `revision`, as long as the search may still switch to them.
    events: Option<Range<u64>>,
    /// The number of deletes up to `revision` that the search has passed.
    skipped: u64,
}

enum Source {
    Rows(Box<RowIter>),
    /// The deletion rows that the events have written.
    Events(BTreeMap<Slice, Deletion>),
    Finished,
}

impl<'a> DeletedKeys<'a> {
    /// Starts a search for the keys in `keys` that sort after `after`, and that were deleted after `revision`.
    pub(super) fn new(
        reader: &'a Reader,
        keys: &'a Keys,
        after: Option<&[u8]>,
        revision: u64,
    ) -> Result<Self, ReadError> {
        let mut this =
            Self { reader, keys, revision, source: Source::Finished, peeked: None, events: None, skipped: 0 };
        let history = reader.history();
        if history.last_delete > revision {
            let rows = reader.snapshot.scan_range(&rows::row_name_range(&[DELETED], keys, after));
            this.source = Source::Rows(Box::new(rows));
            if let Some(first) = reader.generation.engine()?.event_log().find_revision(revision + 1)
                && history.end <= first.address + MAX_EVENT_BYTES
            {
                this.events = Some(first.address..history.end);
            }
        }
        Ok(this)
    }

    /// Returns the next deleted key that sorts before the key `existing`, or any next key if that is `None`. Skips
    /// `existing` itself.
    pub(super) fn find_next_before(&mut self, existing: Option<&[u8]>) -> Result<Option<DeletionRow>, ReadError> {
        while let Some((name, deletion)) = self.read_next_row()? {
            match existing.map(|existing| name[1..].cmp(existing)) {
                Some(Ordering::Greater) => {
                    self.peeked = Some((name, deletion));
                    break;
                }
                Some(Ordering::Equal) => break,
                Some(Ordering::Less) | None if deletion.revision > self.revision => return Ok(Some((name, deletion))),
                Some(Ordering::Less) | None => self.skipped += 1,
            }
            let wasted_bytes = self.skipped * self.reader.generation.engine()?.thresholds().event_bytes_per_key;
            if let Some(events) = self.events.take_if(|events| events.end <= events.start + wasted_bytes) {
                self.switch_to_events(events, &name[1..])?;
            }
        }
        Ok(None)
    }

    fn read_next_row(&mut self) -> Result<Option<DeletionRow>, ReadError> {
        if let Some(row) = self.peeked.take() {
            return Ok(Some(row));
        }
        let rows = match &mut self.source {
            Source::Rows(rows) => rows,
            Source::Events(found) => return Ok(found.pop_first()),
            Source::Finished => return Ok(None),
        };
        let Some((name, row)) = rows.next().transpose()? else {
            self.source = Source::Finished;
            return Ok(None);
        };
        self.reader.budget.consume_bytes(name.len() + row.len())?;
        let deletion = Deletion::parse(&row).ok_or_else(|| self.reader.generation.corrupt_row_error(&name))?;
        Ok(Some((name, deletion)))
    }

    /// Finds the remaining keys, which sort after `after`, in the events. Changes nothing if those are unreadable.
    fn switch_to_events(&mut self, events: Range<u64>, after: &[u8]) -> Result<(), ReadError> {
        let mut found = BTreeMap::new();
        let is_complete = self.reader.generation.visit_events(events, &self.reader.budget, |address, event| {
            let revision = event.at.revision;
            if event.is_delete && revision > self.revision && event.key > after && self.keys.contains(event.key) {
                found.insert(rows::row_name(DELETED, event.key).into(), Deletion { revision, address });
            }
        })?;
        if is_complete {
            self.source = Source::Events(found);
        }
        Ok(())
    }
}
