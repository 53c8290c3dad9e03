//! Finds old versions by reading the history forward from their revision, because the first later event of a key holds
//! the row that it replaced.
//!
//! ```text
//! revision ──> other keys ──> first event of the key      ...      second last <── last <── latest row
//!          this search                                             the walk back, see `versions`
//! ```
//!
//! The walk back is short for a key that is rarely written, and this search for a busy one. A read cannot tell which applies,
//! so the two take turns: the search may cost as much as the walk has cost so far. All keys of a scan share one search.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;

use super::Reader;
use crate::event_log::record::EventRecord;
use crate::model::kv::keys::Span;
use crate::model::{Keys, ReadError};
use crate::rows::Deletion;

/// The search pauses while it holds this many reads' worth of rows (2 MiB) for keys that the scan has not reached.
const MAX_HELD_READS: u64 = 512;
/// The memory of an entry of [`ForwardSearch::found`], apart from its key and its row.
const ENTRY_BYTES: usize = 128;

/// A key at the revision of the search.
pub(super) struct PastKey {
    /// The row as it was stored, which is empty if the key did not exist.
    pub(super) row: Bytes,
    /// The key's last delete up to the revision. It is known once the search has passed the key's next delete.
    pub(super) deletion: Option<Deletion>,
}

/// A search for keys at one revision, in ascending order of the keys.
pub(super) struct ForwardSearch<'a> {
    reader: &'a Reader,
    /// The keys of the scan, or `None` if only one key is read.
    keys: Option<&'a Keys>,
    revision: u64,
    /// The next record to read, or `None` before the first read.
    address: Option<u64>,
    /// The parts of an indexed segment that are still to be read.
    indexed: VecDeque<Range<u64>>,
    /// The key that the scan had reached at the last read. Earlier keys are forgotten.
    first_key: Bytes,
    /// All keys from `first_key` on that have an event between `revision` and `address`.
    found: BTreeMap<Bytes, PastKey>,
    found_bytes: usize,
    /// The cost of the search so far, in bytes.
    cost: u64,
}

impl<'a> ForwardSearch<'a> {
    pub(super) fn new(reader: &'a Reader, keys: Option<&'a Keys>, revision: u64) -> Self {
        let (indexed, first_key, found) = Default::default();
        Self { reader, keys, revision, address: None, indexed, first_key, found, found_bytes: 0, cost: 0 }
    }

    /// Searches until `pick` gets something from the state of `key` at `revision`, or until the whole search has cost
    /// `max_cost`. Returns `None` if the walk back must continue.
    pub(super) fn find<T>(
        &mut self,
        key: &[u8],
        revision: u64,
        max_cost: u64,
        pick: impl Fn(&PastKey) -> Option<T>,
    ) -> Result<Option<T>, ReadError> {
        // The keys that a transaction has written are read at another revision.
        if revision != self.revision || key < &self.first_key[..] {
            return Ok(None);
        }
        let read_bytes = self.reader.generation.engine()?.thresholds().event_read_bytes;
        loop {
            if let Some(picked) = self.found.get(key).and_then(&pick) {
                return Ok(Some(picked));
            }
            // The walk gets a head start, since most walks end after a few steps.
            if self.cost + 2 * read_bytes > max_cost || self.address >= Some(self.reader.history().end) {
                return Ok(None);
            }
            self.forget_keys_before(key);
            if self.found_bytes as u64 > MAX_HELD_READS * read_bytes {
                return Ok(None);
            }
            // A search that cannot read its events ends, because the walk may not need those.
            self.address = Some(self.read_more(4 * read_bytes)?.unwrap_or(u64::MAX));
            self.cost += read_bytes / 4;
        }
    }

    fn forget_keys_before(&mut self, key: &[u8]) {
        if self.first_key != key {
            self.first_key = Bytes::copy_from_slice(key);
        }
        while let Some(entry) = self.found.first_entry().filter(|entry| entry.key() < &self.first_key) {
            self.found_bytes -= ENTRY_BYTES + entry.key().len() + entry.get().row.len();
            entry.remove();
        }
    }

    /// Reads about `bytes` of events, or skips some that the index rules out. Returns the address at which to continue,
    /// or `None` if the events are deleted or corrupt.
    fn read_more(&mut self, bytes: u64) -> Result<Option<u64>, ReadError> {
        let reader = self.reader;
        reader.budget.check_may_block()?;
        let (log, history) = (reader.generation.engine()?.event_log(), reader.history());
        let Some(mut start) = self.address else {
            if self.revision + 1 < history.complete_from {
                return Ok(None);
            }
            return Ok(log.find_revision(self.revision + 1).map(|first| first.address));
        };
        let keys = match self.keys {
            Some(keys) => Keys::Range { start: self.first_key.clone(), end: Span::from_keys(keys).end },
            None => Keys::One(self.first_key.clone()),
        };
        if self.indexed.is_empty()
            && let Some(index) = log.find_key_index(start)
        {
            self.indexed = index.find_records(&keys, start).into();
            // This skips the rest of the indexed records.
            self.indexed.push_back(index.end..index.end);
        }
        let mut end = history.end;
        if let Some(range) = self.indexed.front() {
            (start, end) = (start.max(range.start), end.min(range.end));
        }
        if start >= end {
            self.indexed.pop_front();
            return Ok(Some(start));
        }

        let (mut next, mut wasted) = (start, 0);
        let is_readable =
            reader.generation.visit_events(start..end.min(start + bytes), &reader.budget, |_, event| {
                next += event.size() as u64;
                if event.at.revision > self.revision && keys.contains(event.key) {
                    self.record_event(&event);
                } else {
                    wasted += event.size() as u64;
                }
            })?;
        self.cost += next - start;
        if self.indexed.is_empty() {
            log.record_wasted_read(start, wasted);
        }
        Ok(is_readable.then_some(next))
    }

    fn record_event(&mut self, event: &EventRecord<'_>) {
        let deletion = if event.is_delete { Deletion::parse(event.row) } else { None };
        if let Some(known) = self.found.get_mut(event.key) {
            known.deletion = known.deletion.or(deletion);
        } else {
            self.found_bytes += ENTRY_BYTES + event.key.len() + event.previous.len();
            let past = PastKey { row: Bytes::copy_from_slice(event.previous), deletion };
            self.found.insert(Bytes::copy_from_slice(event.key), past);
        }
    }
}
