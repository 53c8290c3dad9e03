//! Lists the changes of a key or of a range of keys, newest first, with their times and authors. Where the history ends,
//! the [kept versions](crate::model::kept) continue.

use std::fmt;
use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::Range;

use bytes::Bytes;
use muster_api::Key;
use muster_api::kv::MAX_PAGE_BYTES;

use super::attribution::{Attribution, Attributor};
use super::results::RESULT_OVERHEAD;
use super::versions::VersionReader;
use super::{KeyRow, Reader};
use crate::event_log::EventLog;
use crate::event_log::record::{EventRecord, parse_records_unchecked};
use crate::model::kept::KeptList;
use crate::model::kv::keys::KeySet;
use crate::model::{Cursor, Keys, ReadError, Rejection, Versioned};
use crate::rows::{self, KEPT_VERSION, KEY, kept_row_name};
use crate::state::key_count::EVENT_BYTES_PER_ROW_BYTE;
use crate::values::len_in_value_log;

/// A page of a range's changes ends once it has searched this many segments' worth of events (64 MiB) or kept versions, so
/// that a rare prefix in a long history does not make a request time out.
const MAX_SEARCHED_SEGMENTS: u64 = 16;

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
    /// List only the changes from this time on, in seconds since 1970.
    pub since: Option<u64>,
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

/// Collects a page of changes, newest first.
struct ChangePage<'a> {
    reader: &'a Reader,
    limit: usize,
    changes: Vec<Change>,
    bytes: usize,
    attributor: Attributor<'a>,
}

impl ChangeQuery {
    /// Creates a query for the newest changes of `keys`, without their previous values.
    pub fn new(keys: Keys, limit: usize) -> Self {
        let visible = KeySet::union_of([&keys]);
        Self { keys, visible, before: None, since: None, revision: None, limit, with_previous: false }
    }

    fn is_too_old(&self, time: Option<u64>) -> bool {
        time.is_some() && time < self.since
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
    /// about [`MAX_PAGE_BYTES`] of values. The first change tells the key's state at `revision`, so it may predate the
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
                (next, Some(history.oldest_watchable_revision().max(revision.saturating_add(1))))
            }
        };
        Ok(ChangeList { changes: page.changes, next, kept_only_before })
    }

    /// Visits up to about `max_bytes` of the history's events for `keys`, from the position `before` backwards. Passes
    /// each key, and the size of its event and of the value that it has replaced. Returns where to continue.
    pub fn scan_history_sizes(
        &self,
        keys: &Keys,
        before: Option<Cursor>,
        max_bytes: usize,
        mut visit: impl FnMut(&[u8], u64),
    ) -> Result<Option<Cursor>, ReadError> {
        self.budget.check_may_block()?;
        let mut searched = 0;
        let next = self.visit_history_before(keys, before, |event| {
            if keys.contains(event.key) {
                visit(event.key, (event.size() + len_in_value_log(event.previous)) as u64);
            }
            searched += event.size();
            Ok(if searched > max_bytes { Break(event.at) } else { Continue(()) })
        })?;
        Ok(next.break_value())
    }

    /// Fails unless the kept versions show what a revision beyond the history has done to the kept keys of `query`.
    fn check_kept_revision(&self, query: &ChangeQuery, revision: u64, known: &Attributor<'_>) -> Result<(), ReadError> {
        if known.rules.overlapping(&query.visible).next().is_none() {
            return Err(Rejection::Compacted { oldest: self.history().oldest_readable_revision() + 1 }.into());
        }
        self.scan_kept_lists(&query.keys, |key, list| {
            if list.may_lack(revision) { Err(self.unknown_version(key, revision)) } else { Ok(Continue(())) }
        })
    }

    /// Returns whether `list` shows that `revision` has created the key.
    fn is_created_at(&self, key: &[u8], list: &KeptList, revision: u64) -> Result<bool, ReadError> {
        let row = list.position(revision).map(|_| self.read_kept_row(key, revision)).transpose()?;
        Ok(row.as_deref().and_then(rows::parse_key_row_header).is_some_and(|(head, _)| head.create == revision))
    }

    fn unknown_version(&self, key: &[u8], revision: u64) -> ReadError {
        ReadError::UnknownVersion { key: Key::from(key), revision, oldest: self.history().oldest_readable_revision() }
    }

    /// Visits the events before a position, newest first, down to the start of the history. May leave out those that are
    /// not of `keys`.
    fn visit_history_before<T>(
        &self,
        keys: &Keys,
        before: Option<Cursor>,
        mut visit: impl FnMut(&EventRecord<'_>) -> Result<ControlFlow<T>, ReadError>,
    ) -> Result<ControlFlow<T>, ReadError> {
        let (log, history) = (self.generation.engine()?.event_log(), self.history());
        let oldest = history.oldest_watchable_revision();
        let mut addresses = log.find_revision(oldest).map_or(0, |start| start.address)..history.end;
        if let Some(before) = before {
            addresses.end = find_address_after(log, addresses.clone(), before)?;
        }
        // The log may also have the first events of a partially applied write.
        let before = before.unwrap_or(Cursor::start_of_revision(self.revision() + 1));
        let result = self.visit_events_backwards(keys, addresses, |event| match event.at {
            at if at.revision < oldest => Ok(Break(None)),
            at if at >= before => Ok(Continue(())),
            _ => Ok(visit(event)?.map_break(Some)),
        })?;
        Ok(result.break_value().flatten().map_or(Continue(()), Break))
    }

    /// Visits the events at `addresses`, newest first. Leaves out those that an index shows not to be of `keys`, and ends
    /// early if the older events have been deleted.
    fn visit_events_backwards<T>(
        &self,
        keys: &Keys,
        mut addresses: Range<u64>,
        mut visit: impl FnMut(&EventRecord<'_>) -> Result<ControlFlow<T>, ReadError>,
    ) -> Result<ControlFlow<T>, ReadError> {
        let log = self.generation.engine()?.event_log();
        // The index of the current segment, and the parts of that segment that are still to be read.
        let mut indexed: Option<(u64, Vec<Range<u64>>)> = None;
        while !addresses.is_empty() {
            if indexed.as_ref().is_none_or(|(start, _)| addresses.end <= *start) {
                indexed = log.find_key_index(addresses.end - 1).map(|it| (it.start, it.find_records(keys, it.start)));
            }
            let mut wanted = addresses.clone();
            if let Some((start, ranges)) = &mut indexed {
                while ranges.pop_if(|range| range.start >= addresses.end).is_some() {}
                match ranges.last() {
                    Some(range) => wanted = range.start..range.end.min(addresses.end),
                    None => {
                        addresses.end = *start;
                        continue;
                    }
                }
            }
            let Some((start, records)) = log.read_last_records(wanted)? else { break };
            self.budget.consume_bytes(records.len() / EVENT_BYTES_PER_ROW_BYTE)?;
            let mut wasted = 0;
            for event in Vec::from_iter(parse_records_unchecked(&records)).iter().rev() {
                if let Break(result) = visit(event)? {
                    return Ok(Break(result));
                }
                wasted += if keys.contains(event.key) { 0 } else { event.size() as u64 };
            }
            if indexed.is_none() {
                log.record_wasted_read(start, wasted);
            }
            addresses.end = start;
        }
        Ok(Continue(()))
    }
}

/// Returns an address within `addresses` that is close to `position`, and after all events that precede it.
fn find_address_after(log: &EventLog, addresses: Range<u64>, position: Cursor) -> Result<u64, ReadError> {
    let Range { start: mut low, end: mut high } = addresses;
    while low < high {
        let middle = low.midpoint(high);
        let is_late = |records: Bytes| parse_records_unchecked(&records).any(|event| event.at >= position);
        match log.find_record_before(middle + 1) {
            Some(address) if log.read(address, 1)?.is_some_and(is_late) => high = address,
            Some(_) | None => low = middle + 1,
        }
    }
    Ok(high)
}

impl<'a> ChangePage<'a> {
    fn new(reader: &'a Reader, limit: usize) -> Result<Self, ReadError> {
        Ok(Self { reader, limit, changes: Vec::new(), bytes: 0, attributor: Attributor::new(reader)? })
    }

    fn is_full(&self) -> bool {
        self.changes.len() >= self.limit || self.bytes > MAX_PAGE_BYTES
    }

    fn max_searched_bytes(&self) -> u64 {
        MAX_SEARCHED_SEGMENTS * self.reader.snapshot.thresholds().history_segment_bytes
    }

    /// Adds changes from the history. Breaks with the position of the next page, if any, or continues with the position
    /// in the kept versions.
    fn add_events(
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
            if Some(revision) < query.revision || needs_time && query.is_too_old(self.attributor.find_time(revision)?) {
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
        // The first write has revision 2.
        let is_complete =
            oldest <= 2 || query.revision.is_some() || query.is_too_old(self.attributor.find_time(oldest)?);
        Ok(match end {
            Break(next) => Break(next),
            Continue(()) if is_complete => Break(None),
            Continue(()) => Continue((oldest - 1, Bytes::new())),
        })
    }

    /// Adds the kept versions that follow the one with this revision and key. Returns the position of the next page.
    fn add_kept_versions(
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
        for row in reader.snapshot.scan_range(&(start..vec![KEPT_VERSION + 1])) {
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
                continue;
            }
            let list = reader.read_kept_list(key)?;
            let Some(at) = list.position(revision) else { continue };
            let time = Some(list.changes[at].time).filter(|time| *time > 0);
            if query.is_too_old(time) {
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
    fn add_kept(&mut self, key: &[u8], list: &KeptList, at: usize, with_previous: bool) -> Result<(), ReadError> {
        let reader = self.reader;
        let read = |at: usize| reader.read_kept_row(key, list.changes[at].revision);
        let current = read(at)?;
        let previous = at.checked_sub(1).filter(|_| with_previous).map(read).transpose()?.unwrap_or_default();
        let [current, previous] =
            [&current, &previous].map(|row| (!row.is_empty()).then(|| reader.parse_row(key, row)));
        let attribution = self.attributor.attribute_kept(key, &list.changes[at])?;
        self.add(key, list.changes[at].revision, current.transpose()?, previous.transpose()?, attribution)
    }

    fn add(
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
