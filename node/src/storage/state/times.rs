//! The times of day of the revisions. There is one row for each second with writes, and the newest row comes first.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::rows::{self, TIME};
use super::{Snapshot, StateError};
use crate::model::ReadError;
use crate::model::times::TimeSearch;

/// The times that leaders noted just before a revision, in seconds since 1970.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct NotedTimes {
    /// The store was at the previous revision by then.
    pub(super) first: u64,
    /// The time of this revision, and of all revisions up to the next row.
    pub(super) last: u64,
}

/// The rows of a revision and of all earlier ones.
pub(super) fn rows_until(revision: u64) -> Range<Vec<u8>> {
    rows::row(TIME, (!revision).to_be_bytes())..vec![TIME + 1]
}

fn read_until(snapshot: &Snapshot, revision: u64) -> impl Iterator<Item = Result<(u64, NotedTimes), StateError>> {
    snapshot.within(&rows_until(revision)).map(|row| {
        let (name, value) = row?;
        let revision = name.last_chunk().map(|inverted| !u64::from_be_bytes(*inverted));
        revision.zip(postcard::from_bytes(&value).ok()).ok_or_else(StateError::corrupt_history)
    })
}

/// When a revision was written, if that is still known.
pub(super) fn time_of(snapshot: &Snapshot, revision: u64) -> Result<Option<u64>, StateError> {
    Ok(read_until(snapshot, revision).next().transpose()?.map(|(_, times)| times.last))
}

/// The revision at the start of a second, in a history from `oldest` to `latest`.
pub(super) fn revision_at(snapshot: &Snapshot, second: u64, oldest: u64, latest: u64) -> Result<u64, ReadError> {
    let mut search = TimeSearch::new(second);
    let mut reached = latest;
    for row in read_until(snapshot, u64::MAX) {
        let (revision, times) = row?;
        search.note(times.last, reached);
        if revision <= oldest {
            break;
        }
        reached = revision - 1;
        search.note(times.first, reached);
    }
    Ok(search.finish()?)
}
