//! Finds old versions by reading the history forward from their revision, because the first later event of a key holds
//! the row that it replaced.
//!
//! ```text
//! revision ──> other keys ──> first event of the key      ...      second last <── last <── latest row
//!          this search                                             the walk back, see `versions`
//! ```
//!
//! The walk back is short for a key that is rarely written, and this search for a busy one. A read cannot tell which applies,
//! so the two take turns: the search may cost a few times what the walk has cost so far. All keys of a scan share one
//! search, and each key that it finds pays for some more.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;

use super::Reader;
use crate::event_log::record::{EventRecord, parse_records_unchecked};
use crate::model::kv::keys::Span;
use crate::model::{Keys, ReadError};
use crate::rows::Deletion;
use crate::state::key_count::EVENT_BYTES_PER_ROW_BYTE;

/// How many times the cost of the walk the search may spend. A walk of more than two steps is usually a long one.
const COST_FACTOR: u64 = 4;
/// A search begins with small reads, which it caches. Once it has cost this many reads of one event
/// (32 KiB), it continues with reads of that size.
const CACHED_READS: u64 = 8;
/// The search pauses while it holds this many reads' worth of rows (1 MiB) for keys that the scan has not reached.
const MAX_HELD_READS: u64 = 256;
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
    /// The memory of `found`, which is charged to the reader's reservation.
    found_bytes: usize,
    /// The cost of the search so far, in bytes.
    cost: u64,
    /// The least that the walk would have cost for the keys that were found.
    saved: u64,
    /// [`Thresholds::event_read_bytes`](crate::options::Thresholds::event_read_bytes).
    read_bytes: u64,
}

impl<'a> ForwardSearch<'a> {
    pub(super) fn new(reader: &'a Reader, keys: Option<&'a Keys>, revision: u64) -> Self {
        let (indexed, first_key, found) = Default::default();
        let read_bytes = reader.snapshot.thresholds().event_read_bytes;
        Self {
            reader,
            keys,
            revision,
            address: None,
            indexed,
            first_key,
            found,
            found_bytes: 0,
            cost: 0,
            saved: 0,
            read_bytes,
        }
    }

    /// Searches until `pick` gets something from the state of `key` at `revision`, or until the search has spent its
    /// share for a walk that has cost `walked`. Returns `None` if the walk back must continue.
    pub(super) fn find<T>(
        &mut self,
        key: &[u8],
        revision: u64,
        walked: u64,
        pick: impl Fn(&PastKey) -> Option<T>,
    ) -> Result<Option<T>, ReadError> {
        // The keys that a transaction has written are read at another revision.
        if revision != self.revision || key < &self.first_key[..] {
            return Ok(None);
        }
        let may_block = self.reader.budget.check_may_block().is_ok();
        loop {
            if let Some(picked) = self.found.get(key).and_then(&pick) {
                self.saved += self.read_bytes;
                return Ok(Some(picked));
            }
            // The walk gets a head start of one read.
            let has_credit = self.cost + COST_FACTOR * self.read_bytes < COST_FACTOR * walked + self.saved;
            let has_ended = self.address >= Some(self.reader.history().end);
            match (may_block, has_ended, has_credit) {
                // Cached events cost little, so they need no credit.
                (true, false, true) | (false, false, _) => {}
                // The events are not cached, and a blocking thread will find them sooner than a long walk.
                (false, true, true) => return Err(ReadError::Interrupted),
                (_, true, _) | (true, false, false) => return Ok(None),
            }
            self.forget_keys_before(key);
            if self.found_bytes as u64 > MAX_HELD_READS * self.read_bytes {
                return Ok(None);
            }
            // A search that cannot read its events ends, because the walk may not need those.
            self.address = Some(self.read_more(may_block)?.unwrap_or(u64::MAX));
            self.cost += self.read_bytes / 4;
        }
    }

    fn forget_keys_before(&mut self, key: &[u8]) {
        if self.first_key != key {
            self.first_key = Bytes::copy_from_slice(key);
        }
        while let Some(entry) = self.found.first_entry().filter(|entry| entry.key() < &self.first_key) {
            let bytes = ENTRY_BYTES + entry.key().len() + entry.remove().row.len();
            self.found_bytes -= bytes;
            self.reader.held.remove(bytes);
        }
    }

    /// Reads some events, or skips some that the index rules out. Returns the address at which to continue,
    /// or `None` if the events are deleted, corrupt, or not cached.
    fn read_more(&mut self, may_block: bool) -> Result<Option<u64>, ReadError> {
        let reader = self.reader;
        let engine = reader.generation.engine()?;
        let (log, history) = (engine.event_log(), reader.history());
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

        let records = if may_block { self.read_from_log(start..end)? } else { engine.read_cache().get_events(start) };
        let Some(records) = records else { return Ok(None) };
        reader.budget.consume_bytes(records.len() / EVENT_BYTES_PER_ROW_BYTE)?;
        self.cost += records.len() as u64;
        let (revision, mut wasted) = (self.revision, 0);
        for event in parse_records_unchecked(&records).filter(|event| event.at.revision > revision) {
            if keys.contains(event.key) {
                self.record_event(&event)?;
            } else {
                wasted += event.size() as u64;
            }
        }
        if may_block && self.indexed.is_empty() {
            log.record_wasted_read(start, wasted);
        }
        Ok(Some(start + records.len() as u64))
    }

    /// Reads the first records at `addresses`, unless they are deleted or corrupt. Blocks.
    fn read_from_log(&self, addresses: Range<u64>) -> Result<Option<Bytes>, ReadError> {
        let engine = self.reader.generation.engine()?;
        let is_short = self.cost < CACHED_READS * self.read_bytes;
        let wanted = if is_short { 2 } else { CACHED_READS } * self.read_bytes;
        let records =
            match engine.event_log().read(addresses.start, wanted.min(addresses.end - addresses.start) as usize) {
                Ok(Some(records)) if !records.is_empty() => records,
                Err(error) if !error.is_corruption() => return Err(error.into()),
                Ok(_) | Err(_) => return Ok(None),
            };
        if is_short {
            engine.read_cache().insert_events(addresses.start, &records);
        }
        Ok(Some(records))
    }

    fn record_event(&mut self, event: &EventRecord<'_>) -> Result<(), ReadError> {
        let deletion = if event.is_delete { Deletion::parse(event.row) } else { None };
        if let Some(known) = self.found.get_mut(event.key) {
            known.deletion = known.deletion.or(deletion);
        } else {
            let bytes = ENTRY_BYTES + event.key.len() + event.previous.len();
            self.reader.held.add(bytes)?;
            self.found_bytes += bytes;
            let past = PastKey { row: Bytes::copy_from_slice(event.previous), deletion };
            self.found.insert(Bytes::copy_from_slice(event.key), past);
        }
        Ok(())
    }
}

impl Drop for ForwardSearch<'_> {
    fn drop(&mut self) {
        self.reader.held.remove(self.found_bytes);
    }
}
