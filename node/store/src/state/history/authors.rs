//! Maps revisions to their authors.
//!
//! A row lists the changes of the author within [`REVISIONS_PER_ROW`] revisions, and the rows are sorted newest first.
//! So writes by one user add no rows, and writes by many users rewrite one small row per batch.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::engine::Snapshot;
use crate::error::StateError;
use crate::rows;
use crate::rows::AUTHORS;

const REVISIONS_PER_ROW: u64 = 64;

/// The content of a row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct AuthorChanges {
    /// The first revision that the row covers.
    start: u64,
    /// Each author with the offset of its first revision, in ascending order. The last one applies until the next row.
    changes: Vec<(u8, String)>,
}

impl AuthorChanges {
    pub(in crate::state) fn latest_author(&self) -> Option<&str> {
        self.changes.last().map(|(_, author)| author.as_str())
    }

    pub(in crate::state) fn row_name(&self) -> Vec<u8> {
        author_rows_up_to_revision(self.start).start
    }

    pub(in crate::state) fn covers(&self, revision: u64) -> bool {
        revision - self.start < REVISIONS_PER_ROW
    }

    /// Records the author of the revisions from `revision` on. Begins the next row unless this one covers `revision`.
    pub(in crate::state) fn push(&mut self, revision: u64, author: String) {
        let offset = revision % REVISIONS_PER_ROW;
        if !self.covers(revision) {
            self.start = revision - offset;
            self.changes = Vec::from_iter(self.changes.pop().map(|(_, earlier)| (0, earlier)));
        }
        // The previous author's write may have created no revision.
        self.changes.pop_if(|(last, _)| u64::from(*last) == offset);
        self.changes.push((offset as u8, author));
    }
}

/// Returns the range of rows for `revision` and all earlier revisions.
pub(in crate::state) fn author_rows_up_to_revision(revision: u64) -> Range<Vec<u8>> {
    rows::row_name(AUTHORS, (!(revision / REVISIONS_PER_ROW)).to_be_bytes())..vec![AUTHORS + 1]
}

/// Finds the authors of revisions in one snapshot. Going backwards, it reads each row once.
#[derive(Debug, Default)]
pub(in crate::state) struct AuthorLookup {
    /// The last row that was read, and the revision that it was read for.
    known: Option<(AuthorChanges, u64)>,
}

impl AuthorLookup {
    /// Returns who wrote a revision, or `None` if no row names its author, as for the revisions before a restore.
    pub(in crate::state) fn find(&mut self, snapshot: &Snapshot, revision: u64) -> Result<Option<String>, StateError> {
        let row = match self.known.take() {
            Some((row, last)) if (row.start..=last).contains(&revision) => row,
            Some(_) | None => match snapshot.scan_range(&author_rows_up_to_revision(revision)).next().transpose()? {
                Some((_, row)) => postcard::from_bytes(&row).map_err(|_| StateError::CorruptHistory)?,
                None => AuthorChanges::default(),
            },
        };
        let change = row.changes.iter().rfind(|(offset, _)| row.start + u64::from(*offset) <= revision);
        let author = change.map(|(_, author)| author.clone());
        self.known = Some((row, revision));
        Ok(author)
    }
}
