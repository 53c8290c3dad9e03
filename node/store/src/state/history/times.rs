//! Maps revisions to wall-clock times. There is one row for each second with writes, sorted newest first.

use std::ops::{Range, RangeInclusive};

use serde::{Deserialize, Serialize};

use crate::engine::Snapshot;
use crate::error::StateError;
use crate::model::ReadError;
use crate::model::kv::times::TimeSearch;
use crate::rows;
use crate::rows::TIME;

/// The wall-clock times that are stored for one revision, in seconds since 1970. Leaders record the time in the Raft
/// log. These are the first and the last time that they recorded between the previous revision and this one.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(in crate::state) struct RevisionTimes {
    /// The first time that was recorded after the previous revision had been written.
    pub(in crate::state) first: u64,
    /// The wall-clock time of this row's revision, and of all later revisions up to the next row.
    pub(in crate::state) last: u64,
}

/// Returns the range of rows for `revision` and all earlier revisions.
pub(in crate::state) fn time_rows_up_to_revision(revision: u64) -> Range<Vec<u8>> {
    rows::row_name(TIME, (!revision).to_be_bytes())..vec![TIME + 1]
}

fn read_times_back_from(
    snapshot: &Snapshot,
    revision: u64,
) -> impl Iterator<Item = Result<(u64, RevisionTimes), StateError>> {
    snapshot.scan_range(&time_rows_up_to_revision(revision)).map(|row| {
        let (name, value) = row?;
        let revision = name.last_chunk().map(|inverted| !u64::from_be_bytes(*inverted));
        revision.zip(postcard::from_bytes(&value).ok()).ok_or(StateError::CorruptHistory)
    })
}

/// Finds the times of revisions in one snapshot. Going backwards, it reads each row once.
#[derive(Debug, Default)]
pub(in crate::state) struct TimeLookup {
    /// Revisions that are known to have this time.
    known: Option<(RangeInclusive<u64>, Option<u64>)>,
}

impl TimeLookup {
    /// Returns when a revision was written, if that is still known.
    pub(in crate::state) fn find(&mut self, snapshot: &Snapshot, revision: u64) -> Result<Option<u64>, StateError> {
        if let Some((revisions, time)) = &self.known
            && revisions.contains(&revision)
        {
            return Ok(*time);
        }
        let row = read_times_back_from(snapshot, revision).next().transpose()?;
        let (first, time) = row.map(|(first, times)| (first, times.last)).unzip();
        self.known = Some((first.unwrap_or(0)..=revision, time));
        Ok(time)
    }
}

/// Returns the revision that the store had at the wall-clock time `second`, given in seconds since 1970. Searches the
/// revisions from `oldest` to `latest`.
pub(in crate::state) fn revision_at_time(
    snapshot: &Snapshot,
    second: u64,
    oldest: u64,
    latest: u64,
) -> Result<u64, ReadError> {
    let mut search = TimeSearch::new(second);
    let mut reached = latest;
    for row in read_times_back_from(snapshot, u64::MAX) {
        let (revision, times) = row?;
        search.record_revision_time(times.last, reached);
        if revision <= oldest {
            break;
        }
        reached = revision - 1;
        search.record_revision_time(times.first, reached);
    }
    Ok(search.finish()?)
}

/// Returns the oldest revision that was written at or after a time in `period`. Searches down to the revision `oldest`,
/// because a clock may have stepped back at any point.
pub(in crate::state) fn find_first_revision_in(
    snapshot: &Snapshot,
    period: &RangeInclusive<u64>,
    oldest: u64,
) -> Result<Option<u64>, StateError> {
    let mut found = None;
    for row in read_times_back_from(snapshot, u64::MAX) {
        let (revision, times) = row?;
        if period.contains(&times.first) || period.contains(&times.last) {
            found = Some(revision);
        }
        if revision <= oldest {
            break;
        }
    }
    Ok(found)
}
