//! Fills a page of [changes](super::changes), first from the history and then from the kept versions.

use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::RangeInclusive;

use bytes::Bytes;
use muster_api::kv::MAX_PAGE_BYTES;

use super::attribution::{Attribution, Attributor};
use super::changes::{Change, ChangeCursor, ChangeQuery};
use super::results::RESULT_OVERHEAD;
use super::{KeyRow, Reader};
use crate::model::kept::KeptList;
use crate::model::{Cursor, ReadError, Rejection};
use crate::rows::{self, KEPT_VERSION, kept_row_name};
use crate::state::history::times;

/// A page of a range's changes ends once it has searched this many segments' worth of events (64 MiB) or kept versions, so
/// that a rare prefix in a long history does not make a request time out.
const MAX_SEARCHED_SEGMENTS: u64 = 16;

/// Collects a page of changes, newest first.
pub(super) struct ChangePage<'a> {
    reader: &'a Reader,
    limit: usize,
    pub(super) changes: Vec<Change>,
    bytes: usize,
    pub(super) attributor: Attributor<'a>,
    /// The result of [`Self::find_start_of_period`], once it was needed.
    start_of_period: Option<u64>,
}

impl<'a> ChangePage<'a> {
    pub(super) fn new(reader: &'a Reader, limit: usize) -> Result<Self, ReadError> {
        Ok(Self {
            reader,
            limit,
            changes: Vec::new(),
            bytes: 0,
            attributor: Attributor::new(reader)?,
            start_of_period: None,
        })
    }

    pub(super) fn is_full(&self) -> bool {
        self.changes.len() >= self.limit || self.bytes > MAX_PAGE_BYTES
    }

    fn max_searched_bytes(&self) -> u64 {
        MAX_SEARCHED_SEGMENTS * self.reader.snapshot.thresholds().history_segment_bytes
    }

    fn is_event_too_old(&mut self, query: &ChangeQuery, revision: u64) -> Result<bool, ReadError> {
        self.attributor.find_time(revision)?.map_or(Ok(false), |time| self.is_too_old(query, revision, time))
    }

    /// Returns whether a revision with this time, and so every earlier revision, precedes the period of `query`.
    ///
    /// An old time alone does not prove that. If the clock was two hours behind for one write, the revisions before that
    /// write can still belong to the last hour, and then so does the write itself.
    fn is_too_old(&mut self, query: &ChangeQuery, revision: u64, time: u64) -> Result<bool, ReadError> {
        let Some(period) = query.period().filter(|period| time < *period.start()) else { return Ok(false) };
        let start = self.start_of_period.map_or_else(|| self.find_start_of_period(query, &period), Ok)?;
        self.start_of_period = Some(start);
        Ok(revision < start)
    }

    /// Returns the oldest revision with a time in `period`, in the history or the kept versions, or else `u64::MAX`.
    fn find_start_of_period(&self, query: &ChangeQuery, period: &RangeInclusive<u64>) -> Result<u64, ReadError> {
        let reader = self.reader;
        let oldest = reader.history().oldest_readable_revision();
        let mut start = times::find_first_revision_in(&reader.snapshot, period, oldest)?.unwrap_or(u64::MAX);
        for range in query.visible.ranges() {
            reader.scan_kept_lists(&range, |_, list| {
                let first = list.changes.iter().find(|change| period.contains(&change.time));
                start = first.map_or(start, |first| start.min(first.revision));
                Ok(Continue(()))
            })?;
        }
        Ok(start)
    }

    /// Adds changes from the history. Breaks with the position of the next page, if any, or continues with the position
    /// in the kept versions.
    pub(super) fn add_events(
        &mut self,
        query: &ChangeQuery,
        before: Option<Cursor>,
    ) -> Result<ControlFlow<Option<Cursor>, (u64, Bytes)>, ReadError> {
        let reader = self.reader;
        let history = reader.history();
        let oldest = history.oldest_watchable_revision();
        if let Some(before) = before {
            let needed = query.revision.map_or(oldest, |_| history.oldest_readable_revision() + 1);
            rows::check_revision_in_range(before.revision, needed, reader.revision())?;
        }
        let before = before.or(query.revision.map(|revision| Cursor::start_of_revision(revision + 1)));
        let mut searched = 0;
        let end = reader.visit_history_before(&query.keys, before, |event| {
            let revision = event.at.revision;
            searched += event.size() as u64;
            let (is_wanted, is_exhausted) = (query.visible.contains(event.key), searched > self.max_searched_bytes());
            let needs_time = query.since.is_some() && (is_wanted || is_exhausted);
            if Some(revision) < query.revision || needs_time && self.is_event_too_old(query, revision)? {
                return Ok(Break(None));
            }
            if is_wanted {
                // A compaction hides the values that its own revision has replaced.
                let with_previous = query.with_previous && !event.previous.is_empty();
                let kept = (with_previous && revision == history.floor).then(|| reader.read_kept_list(event.key));
                if let Some(list) = kept.transpose()?
                    && let Some(at) = list.position(revision)
                {
                    self.add_kept(event.key, &list, at, true)?;
                } else {
                    let parse = |row, is_wanted: bool| is_wanted.then(|| reader.parse_row(event.key, row)).transpose();
                    let current = parse(event.row, !event.is_delete)?;
                    let previous = parse(event.previous, with_previous && revision > history.floor)?;
                    let attribution = self.attributor.attribute(event.key, revision)?;
                    self.add(event.key, revision, current, previous, attribution)?;
                }
            }
            Ok(if self.is_full() || is_exhausted { Break(Some(event.at)) } else { Continue(()) })
        })?;
        // The size limit may have deleted events that this reader still counts as history. The scan has then ended early,
        // perhaps within a revision. Refuse a start before the cut and, like a new reader, drop the changes before it.
        let first_left = reader.generation.engine()?.event_log().deleted_before_revision();
        if end.is_continue() && first_left > oldest {
            if query.revision.or(before.map(|at| at.revision)).is_some_and(|revision| revision < first_left) {
                return Err(Rejection::Compacted { oldest: first_left }.into());
            }
            self.changes.retain(|change| change.revision >= first_left);
        }
        let oldest = oldest.max(first_left.min(reader.revision() + 1));
        // The first write has revision 2.
        let is_complete = oldest <= 2 || query.revision.is_some() || self.is_event_too_old(query, oldest)?;
        Ok(match end {
            Break(next) => Break(next),
            Continue(()) if is_complete => Break(None),
            Continue(()) => Continue((oldest - 1, Bytes::new())),
        })
    }

    /// Adds the kept versions that follow the one with this revision and key. Returns the position of the next page.
    pub(super) fn add_kept_versions(
        &mut self,
        query: &ChangeQuery,
        mut last_revision: u64,
        after: &[u8],
    ) -> Result<Option<ChangeCursor>, ReadError> {
        if self.attributor.rules.overlapping(&query.visible).next().is_none() {
            return Ok(None);
        }
        let reader = self.reader;
        let start = [kept_row_name(KEPT_VERSION, last_revision, after), vec![0]].concat();
        let mut searched = 0;
        let scan_from = |start| reader.snapshot.scan_range(&(start..vec![KEPT_VERSION + 1]));
        let (mut rows, mut skipped) = (scan_from(start), 0);
        while let Some(row) = rows.next() {
            let (name, stored) = row?;
            reader.budget.consume_bytes(name.len() + stored.len())?;
            searched += (RESULT_OVERHEAD + name.len() + stored.len()) as u64;
            let (revision, key) = reader.parse_kept_row_name(&name)?;
            if Some(revision) < query.revision {
                break;
            }
            // A position must not name a key that the client may not see, so give up only between revisions.
            let is_exhausted =
                std::mem::replace(&mut last_revision, revision) != revision && searched > self.max_searched_bytes();
            if !is_exhausted && !query.visible.contains(key) {
                // One revision may have millions of other keys, so seek to its next visible range or to its end.
                skipped += 1;
                if skipped % reader.snapshot.thresholds().rows_per_seek == 0 {
                    rows = scan_from(match query.visible.ranges().find(|range| *range.start() > key) {
                        Some(range) => kept_row_name(KEPT_VERSION, revision, range.start()),
                        None => kept_row_name(KEPT_VERSION, revision.saturating_sub(1), &[]),
                    });
                }
                continue;
            }
            let list = reader.read_kept_list(key)?;
            let Some(at) = list.position(revision) else { continue };
            let time = Some(list.changes[at].time).filter(|time| *time > 0);
            if self.is_too_old(query, revision, time.unwrap_or(list.began))? {
                break;
            }
            if is_exhausted {
                return Ok(Some(ChangeCursor::Kept(revision, Bytes::new())));
            }
            if query.revision.is_some() && at == 0 && !reader.is_created_at(key, &list, revision)? {
                return Err(reader.unknown_version(key, revision.saturating_sub(1)));
            }
            // A change without a time was made before its rule, and had already left the history then.
            if query.since.is_none() || time.is_some() {
                self.add_kept(key, &list, at, query.with_previous)?;
            }
            if self.is_full() {
                return Ok(Some(ChangeCursor::Kept(revision, Bytes::copy_from_slice(key))));
            }
        }
        Ok(None)
    }

    /// Adds the change with the index `at` in a key's list.
    pub(super) fn add_kept(
        &mut self,
        key: &[u8],
        list: &KeptList,
        at: usize,
        with_previous: bool,
    ) -> Result<(), ReadError> {
        let reader = self.reader;
        let read = |at: usize| reader.read_kept_row(key, list.changes[at].revision);
        let current = read(at)?;
        let previous = if with_previous && at > 0 { read(at - 1)? } else { Bytes::new() };
        let [current, previous] =
            [&current, &previous].map(|row| (!row.is_empty()).then(|| reader.parse_row(key, row)));
        let attribution = self.attributor.attribute_kept(key, &list.changes[at])?;
        self.add(key, list.changes[at].revision, current.transpose()?, previous.transpose()?, attribution)
    }

    pub(super) fn add(
        &mut self,
        key: &[u8],
        revision: u64,
        current: Option<KeyRow<'_>>,
        previous: Option<KeyRow<'_>>,
        attribution: Attribution,
    ) -> Result<(), ReadError> {
        let message_bytes = attribution.message.as_ref().map_or(0, String::len);
        self.reader.held.add(message_bytes + if current.is_none() { RESULT_OVERHEAD + key.len() } else { 0 })?;
        self.bytes += current.iter().chain(&previous).map(KeyRow::value_len).sum::<usize>();
        let read = |row: Option<KeyRow<'_>>| row.map(|row| row.read_result(true)).transpose();
        let (key, current, previous) = (Bytes::copy_from_slice(key), read(current)?, read(previous)?);
        self.changes.push(Change { key, revision, current, previous, attribution });
        Ok(())
    }
}
