//! Records the [authors](crate::state::history::authors) of revisions.

use super::{Applier, encode_row_value};
use crate::error::StateError;
use crate::model::{ClusterVersion, Write};
use crate::state::history::authors::{AuthorChanges, author_rows_up_to_revision};

/// The newest row of authors. It stays in memory, so that it is encoded at most once per batch.
#[derive(Debug)]
pub(super) struct NewestAuthors {
    row: AuthorChanges,
    is_changed: bool,
}

impl Applier<'_> {
    /// Records who creates the next revisions. Call this before applying `write`, which may commit in between.
    pub(super) fn record_author(&mut self, write: &Write) -> Result<(), StateError> {
        let Some(author) = write.author_label() else { return Ok(()) };
        if self.applier_state.authors.is_none() {
            self.applier_state.authors = self.read_newest_authors()?;
        }
        let revision = self.applier_state.applied.revision.saturating_add(1);
        match &self.applier_state.authors {
            Some(newest) if newest.row.latest_author() == Some(&author) => return Ok(()),
            Some(newest) if !newest.row.covers(revision) => self.store_changed_authors()?,
            Some(_) | None => {}
        }
        if let Some(newest) = &mut self.applier_state.authors {
            newest.row.push(revision, author.into_owned());
            newest.is_changed = true;
        }
        Ok(())
    }

    /// Adds the newest row to the pending batch, if it has changed.
    pub(super) fn store_changed_authors(&mut self) -> Result<(), StateError> {
        if let Some(newest) = self.applier_state.authors.as_mut().filter(|newest| newest.is_changed) {
            newest.is_changed = false;
            let (name, value) = (newest.row.row_name(), encode_row_value(&newest.row)?);
            self.set_row(name, Some(value));
        }
        Ok(())
    }

    /// Returns `None` while the cluster may have nodes that record no authors, and whose digests would differ.
    fn read_newest_authors(&self) -> Result<Option<NewestAuthors>, StateError> {
        if self.cluster_version()? < ClusterVersion::V4_2 {
            return Ok(None);
        }
        let row = match self.read_next_rows(&mut author_rows_up_to_revision(u64::MAX), 1)?.pop() {
            Some((name, _)) => self.get_decoded_row(&name)?,
            None => None,
        };
        Ok(Some(NewestAuthors { row: row.unwrap_or_default(), is_changed: false }))
    }
}
