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
//! takes one step for each later put of the same lifetime.

use std::ops::ControlFlow::{self, Break};

use bytes::Bytes;

use super::{KeyRow, Reader};
use crate::event_log::record::EventRecord;
use crate::model::{ReadError, Rejection};
use crate::rows;
use crate::rows::{DELETED, Deletion};

/// The size of the first read for one event. Most events fit into 2 KiB, and a longer event needs a second read.
const MIN_READ_BYTES: usize = 2 << 10;
/// While the events that a scan needs are adjacent, each read is twice as long as the last, up to this size.
const MAX_READ_BYTES: usize = 32 << 10;
/// The number of places in the history that a scan buffers. It needs one for each time that its range was rewritten.
const MAX_BUFFERS: usize = 32;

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
    /// Recently read records and their addresses, oldest first.
    buffers: Vec<(u64, Bytes)>,
}

impl<'a> VersionReader<'a> {
    pub(super) fn new(reader: &'a Reader) -> Self {
        Self { reader, buffers: Vec::new() }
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
                older = this.read_previous_row(row)?;
                row = this.parse_row(key, &older)?;
            }
            visit(row)
        })
    }

    /// Returns whether a key existed at `revision`.
    pub(super) fn existed(&mut self, key: &[u8], latest: Latest<'_>, revision: u64) -> Result<bool, ReadError> {
        Ok(self.visit_lifetime(key, latest, revision, |_, _| Ok(()))?.is_some())
    }

    /// Visits the last row of the key's lifetime that includes `revision`, if there is such a lifetime.
    fn visit_lifetime<T>(
        &mut self,
        key: &[u8],
        latest: Latest<'_>,
        revision: u64,
        visit: impl FnOnce(&mut Self, KeyRow<'_>) -> Result<T, ReadError>,
    ) -> Result<Option<T>, ReadError> {
        if let Latest::Row(stored) = latest {
            let row = self.parse_row(key, stored)?;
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
        while deletion.revision > revision {
            let (earlier, stored) = self.read_delete_event(key, deletion)?;
            let row = self.parse_row(key, &stored)?;
            if row.head.create <= revision {
                return visit(self, row).map(Some);
            }
            deletion = earlier;
        }
        Ok(None)
    }

    /// Visits the [versions](super::Version) of a key from its latest row backwards, until `visit` returns `Break`.
    pub(super) fn visit_all_versions(
        &mut self,
        key: &[u8],
        latest: Option<Bytes>,
        mut visit: impl FnMut(u64, Option<KeyRow<'_>>) -> Result<ControlFlow<()>, ReadError>,
    ) -> Result<(), ReadError> {
        let mut next = latest;
        let mut deletion = self.read_last_deletion(key)?;
        loop {
            // Follow the puts backwards, down to the put that created the key.
            while let Some(stored) = next.take() {
                let row = self.parse_row(key, &stored)?;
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

    fn parse_row<'row>(&self, key: &'row [u8], stored: &'row [u8]) -> Result<KeyRow<'row>, ReadError>
    where
        'a: 'row,
    {
        self.reader.budget.consume_bytes(key.len() + stored.len())?;
        let (head, _) = rows::parse_key_row_header(stored).ok_or_else(|| self.corrupt_row_error(key))?;
        Ok(KeyRow { key, head, stored, reader: self.reader })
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
        let (record, bytes) = self.read_event(address)?;
        Ok(bytes.slice_ref(record.previous))
    }

    /// Returns the key's delete before `deletion`, and the row that `deletion` removed.
    fn read_delete_event(&mut self, key: &[u8], deletion: Deletion) -> Result<(Deletion, Bytes), ReadError> {
        let (record, bytes) = self.read_event(deletion.address)?;
        let deleted_row = bytes.slice_ref(record.previous);
        Ok((Deletion::parse(record.row).ok_or_else(|| self.corrupt_row_error(key))?, deleted_row))
    }

    /// Returns the event at `address`, and the buffer that contains it.
    fn read_event(&mut self, address: u64) -> Result<(EventRecord<'_>, &Bytes), ReadError> {
        let events = self.reader.generation.engine()?.event_log();
        let at = match self.find_buffer(address, 0) {
            Some(at) => at,
            None => {
                // Read further ahead if this event closely follows a buffer, which is then used up.
                let used_up = self.find_buffer(address, MIN_READ_BYTES).map(|at| self.buffers.remove(at));
                let wanted = used_up.map_or(0, |(_, bytes)| 2 * bytes.len()).clamp(MIN_READ_BYTES, MAX_READ_BYTES);
                let bytes = events.read(address, wanted)?;
                let bytes = bytes.ok_or_else(|| Rejection::Compacted { oldest: events.deleted_before_revision() })?;
                if self.buffers.len() == MAX_BUFFERS {
                    self.buffers.remove(0);
                }
                self.buffers.push((address, bytes));
                self.buffers.len() - 1
            }
        };
        let (start, bytes) = &self.buffers[at];
        let record = EventRecord::parse(&bytes[(address - start) as usize..], address);
        Ok((record.ok_or_else(|| events.corrupt_event_error(address))?, bytes))
    }

    /// Finds a buffer that contains `address`, or ends less than `slack` bytes before it.
    fn find_buffer(&self, address: u64, slack: usize) -> Option<usize> {
        self.buffers
            .iter()
            .rposition(|(start, bytes)| (*start..start + (bytes.len() + slack) as u64).contains(&address))
    }

    fn corrupt_row_error(&self, key: &[u8]) -> ReadError {
        self.reader.generation.corrupt_row_error(key).into()
    }
}
