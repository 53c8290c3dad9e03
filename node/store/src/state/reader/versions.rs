//! Follows a key back through the history.
//!
//! The engine stores only the latest row of a key. That row points to its event, which holds the previous row, and so
//! on. The deletes of a key form a second chain:
//!
//! ```text
//! k row, revision 9 ──> event 9: previous row, revision 8 (created)
//! x row, revision 6 ──> event 6: previous row, revision 4 ──> event 4: previous row, revision 2 (created)
//!                                earlier deletion: none
//! ```
//!
//! Each line is one *lifetime* of the key, from the put that created it to its delete. Every row has the create revision
//! of its lifetime, so the last row is enough to tell whether the key existed at a revision. Reading that version then
//! takes one step for each later put of the same lifetime, unless the [forward search](super::forward) is faster.

use std::ops::ControlFlow::{self, Break};

use bytes::Bytes;

use super::event_buffers::EventBuffers;
use super::forward::ForwardSearch;
use super::{KeyRow, Reader};
use crate::model::{Keys, ReadError};
use crate::rows;
use crate::rows::{DELETED, Deletion};

/// What the engine has for a key.
#[derive(Debug, Clone, Copy)]
pub(super) enum Latest<'a> {
    Row(&'a [u8]),
    /// The key does not exist, and this was its last delete.
    Deleted(Deletion),
    /// The key does not exist, and its last delete has not been looked up.
    Absent,
}

impl<'a> From<Option<&'a [u8]>> for Latest<'a> {
    fn from(row: Option<&'a [u8]>) -> Self {
        row.map_or(Self::Absent, Self::Row)
    }
}

/// Reads old versions of keys. Reuse it within a scan, because keys that were written or deleted together have adjacent
/// events.
pub(super) struct VersionReader<'a> {
    reader: &'a Reader,
    events: EventBuffers<'a>,
    forward: ForwardSearch<'a>,
}

impl<'a> VersionReader<'a> {
    /// Prepares for reading `keys` in ascending order, or a single key if that is `None`. It is fastest at `revision`.
    pub(super) fn new(reader: &'a Reader, keys: Option<&'a Keys>, revision: u64) -> Self {
        Self { reader, events: EventBuffers::new(reader), forward: ForwardSearch::new(reader, keys, revision) }
    }

    /// Visits a key as it was at `revision`, if it existed then.
    pub(super) fn visit_version<T>(
        &mut self,
        key: &[u8],
        latest: Latest<'_>,
        revision: u64,
        visit: impl FnOnce(KeyRow<'_>) -> Result<T, ReadError>,
    ) -> Result<Option<T>, ReadError> {
        self.visit_lifetime(key, latest, revision, |this, last| {
            let mut older;
            let mut row = last;
            while row.head.modify > revision {
                older = match this.search_forward(key, revision, row.head != last.head)? {
                    Some(stored) => stored,
                    None => this.read_previous_row(row)?,
                };
                row = this.reader.parse_row(key, &older)?;
            }
            visit(row)
        })
    }

    /// Returns whether a key existed at `revision`.
    pub(super) fn existed(&mut self, key: &[u8], latest: Latest<'_>, revision: u64) -> Result<bool, ReadError> {
        Ok(self.visit_lifetime(key, latest, revision, |_, _| Ok(()))?.is_some())
    }

    /// Visits a row of the key's lifetime that includes `revision`, if there is such a lifetime. The row is the one at
    /// `revision`, or a later one.
    fn visit_lifetime<T>(
        &mut self,
        key: &[u8],
        latest: Latest<'_>,
        revision: u64,
        visit: impl FnOnce(&mut Self, KeyRow<'_>) -> Result<T, ReadError>,
    ) -> Result<Option<T>, ReadError> {
        if let Latest::Row(stored) = latest {
            let row = self.reader.parse_row(key, stored)?;
            if row.head.create <= revision {
                return visit(self, row).map(Some);
            }
        }
        if self.reader.history().last_delete <= revision {
            return Ok(None);
        }
        let mut deletion = match latest {
            Latest::Deleted(deletion) => deletion,
            Latest::Row(_) | Latest::Absent => self.read_last_deletion(key)?,
        };
        let last = deletion;
        while deletion.revision > revision {
            match self.search_forward(key, revision, deletion != last)? {
                Some(stored) if stored.is_empty() => break,
                Some(stored) => {
                    let row = self.reader.parse_row(key, &stored)?;
                    return visit(self, row).map(Some);
                }
                None => {}
            }
            let (earlier, stored) = self.read_delete_event(key, deletion)?;
            let row = self.reader.parse_row(key, &stored)?;
            if row.head.create <= revision {
                return visit(self, row).map(Some);
            }
            deletion = earlier;
        }
        Ok(None)
    }

    /// Returns the row of a key at `revision`, which is empty if it did not exist, provided that the forward search has
    /// found it. One step back is enough for most keys, so the walk's cost only counts once it `has_stepped`.
    fn search_forward(&mut self, key: &[u8], revision: u64, has_stepped: bool) -> Result<Option<Bytes>, ReadError> {
        let walked = if has_stepped { self.events.cost } else { 0 };
        self.forward.find(key, revision, walked, |past| Some(past.row.clone()))
    }

    /// Visits the changes of a key from `revision` backwards, until `visit` returns `Break`. It gets the revision of
    /// each change and the new row, which is `None` for a delete.
    pub(super) fn visit_versions_up_to(
        &mut self,
        key: &[u8],
        latest: Latest<'_>,
        revision: u64,
        mut visit: impl FnMut(u64, Option<KeyRow<'_>>) -> Result<ControlFlow<()>, ReadError>,
    ) -> Result<(), ReadError> {
        let mut next = self.visit_version(key, latest, revision, |row| Ok(Bytes::copy_from_slice(row.stored)))?;
        let mut deletion = self.read_last_deletion(key)?;
        while deletion.revision > revision {
            self.reader.budget.consume_bytes(key.len() + Deletion::ENCODED_LEN)?;
            deletion = match self.forward.find(key, revision, self.events.cost, |past| past.deletion)? {
                Some(deletion) => deletion,
                None => self.read_delete_event(key, deletion)?.0,
            };
        }
        loop {
            // Follow the puts backwards, down to the put that created the key.
            while let Some(stored) = next.take() {
                let row = self.reader.parse_row(key, &stored)?;
                if visit(row.head.modify, Some(row))? == Break(()) {
                    return Ok(());
                }
                if row.head.create != row.head.modify {
                    next = Some(self.read_previous_row(row)?);
                }
            }
            // Before that put, the key had either been deleted or never existed.
            if deletion.revision == 0 || visit(deletion.revision, None)? == Break(()) {
                return Ok(());
            }
            let (earlier, deleted_row) = self.read_delete_event(key, deletion)?;
            deletion = earlier;
            next = Some(deleted_row);
        }
    }

    /// Returns the last delete of a key, which has the revision 0 if there was none.
    fn read_last_deletion(&self, key: &[u8]) -> Result<Deletion, ReadError> {
        match self.reader.snapshot.get(&rows::row_name(DELETED, key))? {
            Some(row) => Deletion::parse(&row).ok_or_else(|| self.corrupt_row_error(key)),
            None => Ok(Deletion::default()),
        }
    }

    fn read_previous_row(&mut self, row: KeyRow<'_>) -> Result<Bytes, ReadError> {
        let address = row.head.address.ok_or_else(|| self.corrupt_row_error(row.key))?;
        Ok(self.events.read_event(address)?.previous)
    }

    /// Returns the key's delete before `deletion`, and the row that `deletion` removed.
    fn read_delete_event(&mut self, key: &[u8], deletion: Deletion) -> Result<(Deletion, Bytes), ReadError> {
        let event = self.events.read_event(deletion.address)?;
        Ok((Deletion::parse(&event.row).ok_or_else(|| self.corrupt_row_error(key))?, event.previous))
    }

    fn corrupt_row_error(&self, key: &[u8]) -> ReadError {
        self.reader.generation.corrupt_row_error(key).into()
    }
}
