//! Lists the changes of a key or of a range of keys, newest first, with their times and authors.

use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::Range;

use bytes::Bytes;
use muster_api::kv::MAX_PAGE_BYTES;

use super::results::RESULT_OVERHEAD;
use super::versions::VersionReader;
use super::{KeyRow, Reader};
use crate::event_log::EventLog;
use crate::event_log::record::{EventRecord, parse_records_unchecked};
use crate::model::{Cursor, Keys, ReadError, Versioned};
use crate::rows;
use crate::rows::KEY;
use crate::state::history::authors::AuthorLookup;
use crate::state::history::times::TimeLookup;
use crate::state::key_count::EVENT_BYTES_PER_ROW_BYTE;

/// A page of a range's changes ends once it has searched this many segments' worth of events (64 MiB), so that a rare
/// prefix in a long history does not make a request time out.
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
    /// The key before the change, if it existed and was asked for.
    pub previous: Option<Versioned>,
    /// When the revision was written, in seconds since 1970, if the history knows.
    pub time: Option<u64>,
    /// Who wrote the revision, if the history knows.
    pub author: Option<String>,
}

/// Which changes [`Reader::read_changes`] returns.
#[derive(Debug, Clone)]
pub struct ChangeQuery {
    /// The keys whose changes to list.
    pub keys: Keys,
    /// List only the changes before this position.
    pub before: Option<Cursor>,
    /// The most changes to return.
    pub limit: usize,
    /// Whether to include [`Change::previous`].
    pub with_previous: bool,
}

/// Collects a page of changes, newest first.
struct ChangePage<'a> {
    reader: &'a Reader,
    limit: usize,
    changes: Vec<Change>,
    bytes: usize,
    times: TimeLookup,
    authors: AuthorLookup,
}

impl Reader {
    /// Returns the changes of a key up to `revision`, and whether the history has older ones. Stops after `limit`
    /// changes or about [`MAX_PAGE_BYTES`] of values. The oldest returned change may predate the history.
    pub fn read_key_versions(
        &self,
        key: &Bytes,
        revision: Option<u64>,
        limit: usize,
    ) -> Result<(Vec<Change>, bool), ReadError> {
        let newest = self.resolve_revision(revision)?;
        let history = self.history();
        let mut page = ChangePage::new(self, limit);
        let mut more = false;
        let latest = self.snapshot.get(&rows::row_name(KEY, key))?;
        let mut versions = VersionReader::new(self, None, newest);
        versions.visit_versions_up_to(key, latest.as_deref().into(), newest, |revision, found| {
            if found.is_some() || revision >= history.oldest_watchable_revision() {
                more = page.is_full();
                if !more {
                    page.add(key.clone(), revision, found, None)?;
                }
            }
            Ok(if more || revision <= history.oldest_readable_revision() { Break(()) } else { Continue(()) })
        })?;
        Ok((page.changes, more))
    }

    /// Returns the newest changes that `query` asks for. Unless it has reached the start of the history, also returns
    /// the `before` of the next page. A page may be empty although more follow. Fails if the history no longer
    /// has the position `before`.
    pub fn read_changes(&self, query: &ChangeQuery) -> Result<(Vec<Change>, Option<Cursor>), ReadError> {
        self.budget.check_may_block()?;
        let engine = self.generation.engine()?;
        let (log, history) = (engine.event_log(), self.history());
        let oldest = history.oldest_watchable_revision();
        let mut addresses = log.find_revision(oldest).map_or(0, |start| start.address)..history.end;
        if let Some(before) = query.before {
            rows::check_revision_in_range(before.revision, oldest, self.revision())?;
            addresses.end = find_address_after(log, addresses.clone(), before)?;
        }
        // The log may also have the first events of a partially applied write.
        let before = query.before.unwrap_or(Cursor::start_of_revision(self.revision() + 1));

        let mut page = ChangePage::new(self, query.limit);
        let mut searched = 0;
        let max_searched = MAX_SEARCHED_SEGMENTS * engine.thresholds().history_segment_bytes;
        let next = self.visit_events_backwards(&query.keys, addresses, |event| {
            if event.at.revision < oldest {
                return Ok(Break(None));
            }
            if event.at >= before {
                return Ok(Continue(()));
            }
            if query.keys.contains(event.key) {
                let parse = |row, is_wanted: bool| is_wanted.then(|| self.parse_row(event.key, row)).transpose();
                let current = parse(event.row, !event.is_delete)?;
                let previous = parse(event.previous, query.with_previous && !event.previous.is_empty())?;
                page.add(Bytes::copy_from_slice(event.key), event.at.revision, current, previous)?;
            }
            searched += event.size() as u64;
            Ok(if page.is_full() || searched > max_searched { Break(Some(event.at)) } else { Continue(()) })
        })?;
        Ok((page.changes, next.break_value().flatten()))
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
    fn new(reader: &'a Reader, limit: usize) -> Self {
        let (changes, times, authors) = Default::default();
        Self { reader, limit, changes, bytes: 0, times, authors }
    }

    fn is_full(&self) -> bool {
        self.changes.len() >= self.limit || self.bytes > MAX_PAGE_BYTES
    }

    fn add(
        &mut self,
        key: Bytes,
        revision: u64,
        current: Option<KeyRow<'_>>,
        previous: Option<KeyRow<'_>>,
    ) -> Result<(), ReadError> {
        let reader = self.reader;
        if current.is_none() {
            reader.held.add(RESULT_OVERHEAD + key.len())?;
        }
        self.bytes += current.iter().chain(&previous).map(KeyRow::value_len).sum::<usize>();
        let read = |row: Option<KeyRow<'_>>| row.map(|row| row.read_result(true)).transpose();
        let mut change =
            Change { key, revision, current: read(current)?, previous: read(previous)?, time: None, author: None };
        // A compaction deletes the times and the authors before it.
        if revision >= reader.history().floor {
            change.time = self.times.find(&reader.snapshot, revision)?;
            change.author = self.authors.find(&reader.snapshot, revision)?;
        }
        self.changes.push(change);
        Ok(())
    }
}
