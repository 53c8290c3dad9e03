//! Records the [authors](crate::state::history::authors) of revisions.

use super::{Applier, encode_row_value};
use crate::error::StateError;
use crate::model::Write;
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
        let revision = self.applier_state.applied.revision.saturating_add(1);
        let mut newest = match self.applier_state.authors.take() {
            Some(newest) => newest,
            None => self.read_newest_authors()?,
        };
        if newest.row.latest_author() != Some(&author) {
            // The push starts a new row in this case.
            if !newest.row.covers(revision) {
                self.store_if_changed(&mut newest)?;
            }
            newest.row.push(revision, author.into_owned());
            newest.is_changed = true;
        }
        self.applier_state.authors = Some(newest);
        Ok(())
    }

    /// Returns the author of the current write, if that changes keys.
    pub(super) fn current_author(&self) -> &str {
        self.applier_state.authors.as_ref().and_then(|newest| newest.row.latest_author()).unwrap_or_default()
    }

    /// Adds the newest row to the pending batch, if it has changed.
    pub(super) fn store_changed_authors(&mut self) -> Result<(), StateError> {
        if let Some(mut newest) = self.applier_state.authors.take() {
            self.store_if_changed(&mut newest)?;
            self.applier_state.authors = Some(newest);
        }
        Ok(())
    }

    fn store_if_changed(&mut self, newest: &mut NewestAuthors) -> Result<(), StateError> {
        if std::mem::take(&mut newest.is_changed) {
            self.set_row(newest.row.row_name(), Some(encode_row_value(&newest.row)?));
        }
        Ok(())
    }

    fn read_newest_authors(&self) -> Result<NewestAuthors, StateError> {
        let row = match self.read_next_rows(&mut author_rows_up_to_revision(u64::MAX), 1)?.pop() {
            Some((name, _)) => self.get_decoded_row(&name)?,
            None => None,
        };
        Ok(NewestAuthors { row: row.unwrap_or_default(), is_changed: false })
    }
}
