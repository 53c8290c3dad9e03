//! Counts the keys of a range without reading all of them.
//!
//! ```text
//! spans   │ 1,024 │ 1,530 │   0   │ 2,011 │ not counted yet
//! range       ├───┼───────────────┼───┤
//!             scan    counters     scan
//! ```
//!
//! - The keyspace is divided into spans, each with a counter that follows the events of the history. For a count at an
//!   earlier revision, the events since that revision are subtracted again, unless they only overwrote keys.
//! - The counters exist only in memory, so no crash, snapshot or other release can leave them stale. A background
//!   thread fills them after a start, and splits the spans that grow. Keys that it has not reached yet are scanned.
//! - The counters are updated after a batch's events are appended and before its rows are committed. So they are never
//!   behind a snapshot, and the history has the events by which they are ahead.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;

use bytes::Bytes;
use muster_api::health::Code;
use muster_common::warnings;

use super::{Generation, ScanBudget, State, read};
use crate::error::StateError;
use crate::event_log::record::{EventRecord, parse_records_unchecked};
use crate::model::kv::keys::Span;
use crate::model::{Keys, ReadError};
use crate::options::Thresholds;
use crate::rows;
use crate::rows::{APPLIED, KEY};
use crate::threads::Mutex;

/// The memory of a span, in addition to its first key.
const SPAN_OVERHEAD_BYTES: usize = 80;
/// For a [`ScanBudget`], this many bytes of events count as one byte of rows.
pub(super) const EVENT_BYTES_PER_ROW_BYTE: usize = 8;
const EVENT_READ_BYTES: usize = 256 << 10;
/// The most ranges that one scan skips. For each, it has to read the events that are newer than its snapshot.
const MAX_SKIPPED_RANGES: usize = 8;

/// The key counters of one generation.
#[derive(Debug)]
pub(super) struct KeyCounters {
    /// This lock is never held during disk I/O.
    spans: Mutex<Spans>,
    /// Held while a span is recounted, so that its bounds don't change.
    recounting: Mutex<()>,
}

#[derive(Debug)]
struct Spans {
    thresholds: &'static Thresholds,
    /// The counter from each key up to the next one.
    counts: BTreeMap<Bytes, Counter>,
    /// The revision of the first event since the start. The counters know nothing about earlier changes.
    first_revision: Option<u64>,
    /// The address after the last event that was added to the counters, or 0 if there was none since the start.
    history_end: u64,
    /// The number of keys in a new span. A span is split once it has more than twice as many.
    span_keys: i64,
    memory_bytes: usize,
}

#[derive(Debug, Clone, Copy, Default)]
struct Counter {
    /// The number of keys in the span. Only the last span may be uncounted.
    keys: Option<i64>,
    /// No event since the start has created or deleted a key of the span after this revision.
    changed_at: u64,
}

/// The sum of the counters of adjacent spans.
#[derive(Debug)]
pub(super) struct CountedRange {
    pub(super) span: Span,
    pub(super) count: i64,
    /// The count includes the events before this address.
    pub(super) history_end: u64,
    /// Scanning the range is faster than reading more than this many bytes of events.
    pub(super) max_event_bytes: u64,
}

/// The result of [`Generation::recount_span`].
#[derive(Debug, Default)]
pub(crate) struct Recount {
    /// The first key of the next span, if there is one.
    pub(crate) next: Option<Bytes>,
    pub(crate) bytes_read: u64,
}

impl KeyCounters {
    /// Creates one uncounted span for all keys.
    pub(super) fn new(thresholds: &'static Thresholds) -> Self {
        let spans = Spans {
            thresholds,
            counts: [(Bytes::new(), Counter::default())].into(),
            first_revision: None,
            history_end: 0,
            span_keys: thresholds.span_keys,
            memory_bytes: 0,
        };
        Self { spans: Mutex::new(spans), recounting: Mutex::default() }
    }

    /// Updates the counters with the events in `records`, which begin at `address`.
    pub(super) fn add_events(&self, address: u64, records: &[u8]) {
        let mut spans = self.spans.lock();
        spans.history_end = address + records.len() as u64;
        if spans.first_revision.is_none() {
            spans.first_revision = parse_records_unchecked(records).next().map(|record| record.at.revision);
        }
        for record in parse_records_unchecked(records).filter(|record| record.added_keys() != 0) {
            let mut before = spans.counts.range_mut::<[u8], _>((Unbounded, Included(record.key)));
            if let Some((_, counter)) = before.next_back() {
                counter.keys = counter.keys.map(|keys| keys + record.added_keys());
                counter.changed_at = record.at.revision;
            }
        }
    }

    /// Sums the counted spans that lie completely within `range`, and also returns a revision since which that sum has
    /// not changed. Returns `None` if there are no such spans.
    pub(super) fn sum_within(&self, range: &Span) -> Option<(CountedRange, u64)> {
        let spans = self.spans.lock();
        let mut following = spans.counts.range(range.start.clone()..).peekable();
        let start = following.peek()?.0.clone();
        let mut end = None;
        let mut count = 0;
        let mut summed = 0;
        let mut unchanged_since = spans.first_revision.unwrap_or(u64::MAX);
        while let Some((_, Counter { keys: Some(keys), changed_at })) = following.next() {
            let span_end = following.peek().map(|(next, _)| *next);
            if range.end.as_ref().is_some_and(|limit| span_end.is_none_or(|span_end| span_end > limit)) {
                break;
            }
            end = span_end;
            count += keys;
            summed += 1;
            unchanged_since = unchanged_since.max(*changed_at);
        }
        (summed > 0).then(|| (spans.counted_range(Span { start, end: end.cloned() }, summed, count), unchanged_since))
    }

    /// Returns the longest runs of empty spans within `range`, in order.
    pub(super) fn find_empty_ranges(&self, range: &Span) -> Vec<CountedRange> {
        let spans = self.spans.lock();
        let mut following = spans
            .counts
            .range(range.start.clone()..)
            .take_while(|(start, _)| range.end.as_ref().is_none_or(|limit| *start < limit))
            .peekable();
        let mut found = Vec::new();
        while let Some((start, _)) = following.find(|(_, counter)| counter.keys == Some(0)) {
            let mut length = 1;
            while following.next_if(|(_, counter)| counter.keys == Some(0)).is_some() {
                length += 1;
            }
            if length >= spans.thresholds.min_skipped_spans {
                let end = following.peek().map(|(next, _)| *next).or(range.end.as_ref());
                found.push(spans.counted_range(Span { start: start.clone(), end: end.cloned() }, length, 0));
            }
        }
        // Keep the longest runs. `max_event_bytes` is proportional to the length of a run.
        found.sort_by_key(|empty| Reverse(empty.max_event_bytes));
        found.truncate(MAX_SKIPPED_RANGES);
        found.sort_by(|left, right| left.span.cmp(&right.span));
        found
    }
}

impl Spans {
    fn counted_range(&self, span: Span, spans_covered: u64, count: i64) -> CountedRange {
        let max_event_bytes = spans_covered * self.span_keys as u64 * self.thresholds.event_bytes_per_key;
        CountedRange { span, count, history_end: self.history_end, max_event_bytes }
    }

    fn needs_split(&self, counter: Counter) -> bool {
        counter.keys.is_none_or(|keys| keys > 2 * self.span_keys)
    }

    fn find_span_to_split(&self, from: Bytes) -> Option<Bytes> {
        self.counts.range(from..).find(|(_, count)| self.needs_split(**count)).map(|(start, _)| start.clone())
    }

    /// Returns the span that contains `key`, and how many of its keys a recount should read.
    fn plan_recount(&self, key: &[u8]) -> Option<(Span, i64)> {
        let (start, count) = self.counts.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        let end = self.counts.range::<[u8], _>((Excluded(key), Unbounded)).next().map(|(end, _)| end.clone());
        Some((Span { start: start.clone(), end }, if self.needs_split(*count) { self.span_keys } else { i64::MAX }))
    }

    /// Stores the count of a span. If only the first part of a span was counted, the rest becomes a new span.
    fn set_count(&mut self, Span { start, end }: Span, count: i64) {
        let counter = self.counts.entry(start).or_default();
        let previous = counter.keys.replace(count);
        let changed_at = counter.changed_at;
        let split_at = end.filter(|end| !self.counts.contains_key(end));
        if let Some(end) = split_at {
            self.memory_bytes += end.len() + SPAN_OVERHEAD_BYTES;
            self.counts.insert(end, Counter { keys: previous.map(|previous| previous - count), changed_at });
            self.enforce_memory_limit();
        } else if let Some(counter) = previous.filter(|previous| *previous != count) {
            let message = format!(
                "corrected a key counter from {counter} to {count}; earlier counts and listings may have been wrong. \
                 Test this machine's memory"
            );
            let message = warnings::keep("key counter", Code::KEY_COUNT_CORRECTED.warning(message, ""));
            log::error!(event = "key_count_corrected"; "{message}");
            #[cfg(simulated)]
            panic!("a key counter is wrong");
        }
    }

    /// Merges spans if they need too much memory. Until then, even empty spans are kept, because they save counts and
    /// listings from scanning the tombstones of deleted keys.
    fn enforce_memory_limit(&mut self) {
        if self.memory_bytes <= self.thresholds.counter_bytes {
            return;
        }
        self.merge_small_spans();
        while self.memory_bytes > self.thresholds.counter_bytes / 4 * 3 && self.counts.len() > 2 {
            self.span_keys *= 2;
            self.merge_small_spans();
        }
    }

    fn merge_small_spans(&mut self) {
        for (start, counter) in std::mem::take(&mut self.counts) {
            match (self.counts.values_mut().next_back(), counter.keys) {
                (Some(Counter { keys: Some(previous), changed_at }), Some(count))
                    if *previous + count <= self.span_keys =>
                {
                    *previous += count;
                    *changed_at = counter.changed_at.max(*changed_at);
                    self.memory_bytes -= start.len() + SPAN_OVERHEAD_BYTES;
                }
                _ => {
                    self.counts.insert(start, counter);
                }
            }
        }
    }
}

impl Generation {
    /// Scans the span that contains `key`, and sets or corrects its counter. A large or uncounted span is split, and
    /// only its first part is scanned. Blocks.
    pub(crate) fn recount_span(&self, key: &[u8]) -> Result<Recount, StateError> {
        let counters = &self.key_counters;
        let _recounting = counters.recounting.lock();
        let snapshot = self.engine()?.snapshot();
        let history = read::parse_applied_or_default(self, snapshot.get(APPLIED)?)?.history;
        let Some((mut span, limit)) = counters.spans.lock().plan_recount(key) else { return Ok(Recount::default()) };

        let mut count = 0;
        let mut bytes_read = 0;
        for row in snapshot.scan_range(&rows::row_name_range(&[KEY], &span.clone().into(), None)) {
            let (name, row) = row?;
            if count == limit {
                span.end = Some(Bytes::copy_from_slice(&name[1..]));
                break;
            }
            count += 1;
            bytes_read += (name.len() + row.len()) as u64;
        }

        // Catch up with the writes since the snapshot. This ends soon, because events are read much faster than they
        // are written. If the history was trimmed in the meantime, leave the span to a later call.
        let recount = Recount { next: span.end.clone(), bytes_read };
        let mut counted_to = history.end;
        loop {
            let mut spans = counters.spans.lock();
            let missed = counted_to..spans.history_end;
            if missed.is_empty() {
                spans.set_count(span, count);
                return Ok(recount);
            }
            drop(spans);
            counted_to = missed.end;
            let added = self.count_added_keys(&span.clone().into(), missed, 0, &ScanBudget::new(i64::MAX));
            let Some(added) = added.map_err(StateError::Read)? else { return Ok(recount) };
            count += added;
        }
    }

    /// Returns how many of `keys` the events at `addresses` have created after `revision`, minus how many they have
    /// deleted. Returns `None` if some of those events are deleted or corrupt. Blocks.
    pub(super) fn count_added_keys(
        &self,
        keys: &Keys,
        addresses: Range<u64>,
        revision: u64,
        budget: &ScanBudget,
    ) -> Result<Option<i64>, ReadError> {
        let mut added = 0;
        let is_complete = self.visit_events(addresses, budget, |_, record| {
            if record.at.revision > revision && keys.contains(record.key) {
                added += record.added_keys();
            }
        })?;
        Ok(is_complete.then_some(added))
    }

    /// Calls `visit` with each event at `addresses` and its address. Returns false if it had to stop at an event that
    /// is deleted or corrupt. Blocks.
    pub(super) fn visit_events(
        &self,
        mut addresses: Range<u64>,
        budget: &ScanBudget,
        mut visit: impl FnMut(u64, EventRecord<'_>),
    ) -> Result<bool, ReadError> {
        let events = self.engine()?.event_log();
        while !addresses.is_empty() {
            budget.check_may_block()?;
            let wanted = (addresses.end - addresses.start).min(EVENT_READ_BYTES as u64);
            let records = match events.read(addresses.start, wanted as usize) {
                Ok(Some(records)) if !records.is_empty() => records,
                Err(error) if !error.is_corruption() => return Err(error.into()),
                Ok(_) | Err(_) => return Ok(false),
            };
            let mut address = addresses.start;
            for record in parse_records_unchecked(&records) {
                visit(address, record);
                address += record.size() as u64;
            }
            budget.consume_bytes(records.len() / EVENT_BYTES_PER_ROW_BYTE)?;
            addresses.start += records.len() as u64;
        }
        Ok(true)
    }
}

impl State {
    /// Returns the number of keys, or `None` until `Self::update_key_counters` has counted them all.
    pub fn key_count(&self) -> Option<u64> {
        let total: Option<i64> =
            self.current_generation().key_counters.spans.lock().counts.values().map(|counter| counter.keys).sum();
        total?.try_into().ok()
    }

    /// Counts the keys that have no counter yet, splits the spans that have grown, and tells the value log the
    /// total. Call it every few seconds. Blocks until it is done or the state is closing.
    pub(crate) fn update_key_counters(&self) -> Result<(), StateError> {
        let generation = self.current_generation();
        let mut next = Some(Bytes::new());
        while let Some(from) = next
            && !generation.engine()?.is_closing()
        {
            let Some(start) = generation.key_counters.spans.lock().find_span_to_split(from) else { break };
            next = generation.recount_span(&start)?.next;
        }
        if let Some(keys) = self.key_count() {
            generation.engine()?.value_log().set_key_count(keys);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::integrity::scrub::{Scrub, ScrubCursor};
    use crate::model::{Operation, Put, Step, Txn, TxnOutcome, Write};
    use crate::options::StorageOptions;
    use crate::state::tests::{entry, open, put};
    use crate::storage::Storage;

    fn write(state: &State, writes: impl IntoIterator<Item = impl Into<Write>>) {
        let index = state.applied().map_or(0, |applied| applied.index + 1);
        state.apply(&[entry(index, 0, writes.into_iter().map(Into::into).collect())]).unwrap();
    }

    fn fill(state: &State, keys: u64) {
        write(state, (0..keys).map(|key| put(&format!("{key:04}"), "")));
        state.update_key_counters().unwrap();
    }

    #[test]
    fn a_count_reads_few_keys_and_the_counters_stay_small() {
        let dir = tempfile::tempdir().unwrap();
        let state = open(&dir);
        fill(&state, 2_000);
        write(&state, [Operation::DeletePrefix("100".into())]);
        for (revision, expected) in [(None, 1_990), (Some(2_001), 2_000)] {
            // All rows together have more than 100 KB.
            let reader = state.reader().unwrap().with_budget(ScanBudget::new(50_000));
            assert_eq!(reader.view_at_revision(revision).unwrap().count_keys(&Keys::ALL, None), Ok(expected));
        }
        let spans = state.current_generation().key_counters.spans.lock().counts.len();
        assert!(spans <= 1 + Thresholds::SMALL.counter_bytes / SPAN_OVERHEAD_BYTES, "{spans} spans");
    }

    #[test]
    fn a_count_in_a_transaction_scans_only_a_range_that_the_transaction_has_changed() {
        let dir = tempfile::tempdir().unwrap();
        let state = open(&dir);
        fill(&state, 2_000);
        let digits = Keys::Range { start: "0".into(), end: Some(":".into()) };
        let count = || Step::Read(digits.clone().into());
        let steps = [Step::Put(Put::new("lock", "")), count(), Step::Put(Put::new("5", "")), count()];
        let txn = Txn { compares: Vec::new(), then: steps.to_vec(), otherwise: Vec::new() };
        write(&state, [Operation::Txn(txn.into())]);
        let outcome = TxnOutcome { revision: 2_002, path: vec![true], numbers: vec![0; 4] };
        let count_at = |step, budget| {
            let reader = state.reader().unwrap().with_budget(ScanBudget::new(budget));
            reader.view_before_txn_step(&outcome, &steps.each_ref(), step).unwrap().count_keys(&digits, None)
        };
        assert_eq!([count_at(1, 50_000), count_at(3, 50_000)], [Ok(2_000), Err(ReadError::Interrupted)]);
        assert_eq!(count_at(3, i64::MAX), Ok(2_001));
    }

    #[test]
    fn a_count_before_overwrites_reads_no_events() {
        let dir = tempfile::tempdir().unwrap();
        let state = open(&dir);
        for _ in 0..6 {
            fill(&state, 100);
        }
        // This is enough to scan the first span, but not for all rows or events.
        let reader = state.reader().unwrap().with_budget(ScanBudget::new(3_000));
        assert_eq!(reader.view_at_revision(Some(101)).unwrap().count_keys(&Keys::ALL, None), Ok(100));
    }

    #[test]
    fn counts_are_exact_while_keys_change_and_spans_split() {
        let dir = tempfile::tempdir().unwrap();
        let state = open(&dir);
        fill(&state, 0);
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for round in 0..150 {
                    let keys = (0..3).map(|key| put(&format!("{:03}", (round * 3 + key) * 37 % 1_000), ""));
                    write(&state, keys.chain([Operation::DeletePrefix(format!("{:02}", round % 100).into())]));
                }
                is_done.store(true, Ordering::Relaxed);
            });
            while !is_done.load(Ordering::Relaxed) {
                let reader = state.reader().unwrap();
                state.update_key_counters().unwrap();
                state.current_generation().recount_span(b"5").unwrap();
                let scanned = reader.read_page(&Keys::ALL.into()).unwrap().items.len() as u64;
                assert_eq!(reader.view_at_revision(None).unwrap().count_keys(&Keys::ALL, None), Ok(scanned));
            }
        });
    }

    #[test]
    fn a_listing_skips_deleted_keys_unless_its_snapshot_has_them() {
        let dir = tempfile::tempdir().unwrap();
        let state = open(&dir);
        fill(&state, 2_001);
        let before = state.reader().unwrap();
        write(&state, [Operation::DeletePrefix("1".into())]);
        let after = state.reader().unwrap();
        for (reader, is_scanned) in [(before, true), (after, false)] {
            let ranges = reader.find_row_ranges_to_scan(&Keys::ALL, None).unwrap();
            let covers = |key: &str| ranges.iter().any(|range| range.contains(&rows::row_name(KEY, key.as_bytes())));
            assert_eq!(["0999", "1500", "2000"].map(covers), [true, is_scanned, true]);
        }
    }

    #[test]
    fn the_scrub_corrects_a_wrong_counter() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(dir.path(), &StorageOptions::small()).unwrap();
        let state = storage.state();
        fill(state, 9);
        state
            .current_generation()
            .key_counters
            .spans
            .lock()
            .counts
            .insert("0005".into(), Counter { keys: Some(0), changed_at: 0 });
        assert_eq!(state.key_count(), Some(8));
        let mut scrub = Scrub::resume(ScrubCursor::default());
        while storage.scrub_step(muster_api::users::KeyspaceKind::Kv, &mut scrub).unwrap().is_some() {}
        assert_eq!(state.key_count(), Some(9));
    }
}
