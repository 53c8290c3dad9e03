//! Lists the changes of a key or of a range of keys, newest first, with their times and authors. Where the history ends,
//! the [kept versions](crate::model::kept) continue.

use std::fmt;
use std::ops::ControlFlow::{Break, Continue};
use std::ops::RangeInclusive;

use bytes::Bytes;
use muster_api::Key;

use super::Reader;
use super::attribution::{Attribution, Attributor};
use super::change_page::ChangePage;
use super::versions::VersionReader;
use crate::model::kept::KeptList;
use crate::model::kv::keys::KeySet;
use crate::model::kv::times::MAX_STEP_BACK;
use crate::model::{Cursor, Keys, ReadError, Rejection, Versioned};
use crate::rows::{self, KEY};

/// A change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The revision of the change.
    pub revision: u64,
    /// The key after the change, or `None` for a delete.
    pub current: Option<Versioned>,
    /// The key before the change, if it existed, is still known and was asked for.
    pub previous: Option<Versioned>,
    /// Who made the change, when and why.
    pub attribution: Attribution,
}

/// Which changes [`Reader::read_changes`] returns.
#[derive(Debug, Clone)]
pub struct ChangeQuery {
    /// The keys whose changes to list.
    pub keys: Keys,
    /// The part of `keys` that the client may see.
    pub visible: KeySet,
    /// List only the changes before this position.
    pub before: Option<ChangeCursor>,
    /// List only the changes from this time on, in seconds since 1970. If the clock has stepped back since the first of
    /// them, that includes changes with an older time.
    pub since: Option<u64>,
    /// The current time. A change with a much later time was made while the clock was ahead.
    pub now: u64,
    /// List only the changes of this revision, and fail unless each of them can be undone.
    pub revision: Option<u64>,
    /// The most changes to return.
    pub limit: usize,
    /// Whether to include [`Change::previous`].
    pub with_previous: bool,
}

/// Where the next page of changes begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChangeCursor {
    /// Before this event of the history.
    History(Cursor),
    /// After the kept version with this revision and key. The empty key stands for the start of the revision.
    Kept(u64, Bytes),
}

/// A page of changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeList {
    /// The changes, newest first. There may be none although more follow.
    pub changes: Vec<Change>,
    /// The `before` of the next page, unless this is the last one.
    pub next: Option<ChangeCursor>,
    /// The start of the history, if the query reaches further back.
    pub kept_only_before: Option<u64>,
}

impl ChangeQuery {
    /// Creates a query for the newest changes of `keys`, without their previous values.
    pub fn new(keys: Keys, limit: usize) -> Self {
        let visible = KeySet::union_of([&keys]);
        Self { keys, visible, before: None, since: None, now: u64::MAX, revision: None, limit, with_previous: false }
    }

    /// Returns the times that prove a change to belong to the period, if the query has one.
    pub(super) fn period(&self) -> Option<RangeInclusive<u64>> {
        Some(self.since?..=self.now.saturating_add(MAX_STEP_BACK))
    }
}

impl ChangeCursor {
    /// Parses the text that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        let Some((revision, key)) = text.split_once('k') else { return Cursor::parse(text).map(Self::History) };
        let bytes = (0..key.len()).step_by(2).map(|at| u8::from_str_radix(key.get(at..at + 2)?, 16).ok());
        Some(Self::Kept(revision.parse().ok()?, bytes.collect::<Option<_>>()?))
    }

    /// Returns the revision at which the page begins.
    pub fn revision(&self) -> u64 {
        match self {
            Self::History(cursor) => cursor.revision,
            Self::Kept(revision, _) => *revision,
        }
    }
}

impl fmt::Display for ChangeCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::History(cursor) => cursor.fmt(f),
            Self::Kept(revision, key) => write!(f, "{revision}k{key:x}"),
        }
    }
}

impl Reader {
    /// Returns the changes of a key up to `revision`, and whether older ones are known. Stops after `limit` changes or
    /// about [a page](muster_api::kv::MAX_PAGE_BYTES) of values. The first change tells the key's state at `revision`, so it may predate the
    /// history. If there is none, the key was absent. Fails if that state is unknown.
    pub fn read_key_versions(
        &self,
        key: &Bytes,
        revision: Option<u64>,
        limit: usize,
    ) -> Result<(Vec<Change>, bool), ReadError> {
        let mut newest = rows::check_revision_in_range(revision.unwrap_or(self.revision()), 0, self.revision())?;
        let history = self.history();
        let mut page = ChangePage::new(self, limit)?;

        // The list and the history both lack only the oldest changes, so read the list and then the rest of the history.
        let list = self.read_kept_list(key)?;
        for at in (0..list.changes.partition_point(|change| change.revision <= newest)).rev() {
            if page.is_full() {
                return Ok((page.changes, true));
            }
            page.add_kept(key, &list, at, false)?;
            newest = list.changes[at].revision.saturating_sub(1);
        }
        if newest < history.oldest_readable_revision() {
            let is_known = !page.changes.is_empty() || self.is_created_at(key, &list, newest + 1)?;
            return if is_known { Ok((page.changes, false)) } else { Err(self.unknown_version(key, newest)) };
        }

        let mut more = false;
        let latest = self.snapshot.get(&rows::row_name(KEY, key))?;
        let mut versions = VersionReader::new(self, None, newest);
        versions.visit_versions_up_to(key, latest.as_deref().into(), newest, |revision, found| {
            if found.is_some() || revision >= history.oldest_watchable_revision() {
                more = page.is_full();
                if !more {
                    let attribution = page.attributor.attribute(key, revision)?;
                    page.add(key, revision, found, None, attribution)?;
                }
            }
            Ok(if more || revision <= history.oldest_readable_revision() { Break(()) } else { Continue(()) })
        })?;
        Ok((page.changes, more))
    }

    /// Returns the newest changes that `query` asks for. Fails if the history no longer has the position `before`.
    pub fn read_changes(&self, query: &ChangeQuery) -> Result<ChangeList, ReadError> {
        self.budget.check_may_block()?;
        let history = self.history();
        let mut page = ChangePage::new(self, query.limit)?;
        if let Some(revision) = query.revision {
            rows::check_revision_in_range(revision, 0, self.revision())?;
        }
        // An undo needs the revision before, which a compaction at that very revision has hidden.
        let is_beyond = query.revision.filter(|revision| *revision <= history.oldest_readable_revision());
        let start = match (&query.before, is_beyond) {
            (Some(ChangeCursor::Kept(revision, key)), _) => Continue((*revision, key.clone())),
            (Some(ChangeCursor::History(before)), _) => page.add_events(query, Some(*before))?,
            (None, None) => page.add_events(query, None)?,
            (None, Some(revision)) => {
                self.check_kept_revision(query, revision, &page.attributor)?;
                Continue((revision, Bytes::new()))
            }
        };
        let (next, kept_only_before) = match start {
            Break(next) => (next.map(ChangeCursor::History), None),
            Continue((revision, key)) => {
                let next = page.add_kept_versions(query, revision, &key)?;
                // A key may have lost that revision since the first page.
                if query.revision.is_some() && query.before.is_some() && next.is_none() {
                    self.check_kept_revision(query, revision, &page.attributor)?;
                }
                (next, Some(history.oldest_watchable_revision().max(revision.saturating_add(1))))
            }
        };
        Ok(ChangeList { changes: page.changes, next, kept_only_before })
    }

    /// Fails unless the kept versions show what a revision beyond the history has done to the keys of `query`. An undo
    /// of only some of its keys would leave half of a transaction.
    fn check_kept_revision(&self, query: &ChangeQuery, revision: u64, known: &Attributor<'_>) -> Result<(), ReadError> {
        let compacted = Rejection::Compacted { oldest: self.history().oldest_readable_revision() + 1 };
        if !known.rules.covers(&query.keys) {
            return Err(compacted.into());
        }
        let (mut changed_at, mut newest_rule_at) = (None, 0);
        self.scan_kept_lists(&query.keys, |key, list| {
            if list.may_lack(revision) {
                return Err(self.unknown_version(key, revision));
            }
            changed_at = changed_at.or(list.position(revision).map(|at| list.changes[at].time));
            // Only a new rule begins a list after the list's first change.
            if list.changes.first().is_some_and(|first| first.time < list.began) {
                newest_rule_at = newest_rule_at.max(list.began);
            }
            Ok(Continue(()))
        })?;
        // A rule that was set after the revision has no trace of the keys which that revision has deleted.
        if changed_at.is_some_and(|time| time < newest_rule_at) { Err(compacted.into()) } else { Ok(()) }
    }

    /// Returns whether `list` shows that `revision` has created the key.
    pub(super) fn is_created_at(&self, key: &[u8], list: &KeptList, revision: u64) -> Result<bool, ReadError> {
        let row = list.position(revision).map(|_| self.read_kept_row(key, revision)).transpose()?;
        Ok(row.as_deref().and_then(rows::parse_key_row_header).is_some_and(|(head, _)| head.create == revision))
    }

    pub(super) fn unknown_version(&self, key: &[u8], revision: u64) -> ReadError {
        ReadError::UnknownVersion { key: Key::from(key), revision, oldest: self.history().oldest_readable_revision() }
    }
}
