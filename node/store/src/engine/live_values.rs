//! Finds the values that the tree or the history points to, in the order of their addresses.
//!
//! Each pass reads all rows and events, and keeps the lowest addresses that no earlier pass has returned. Memory use is
//! therefore independent of the amount of data.

use super::{RowIter, Snapshot};
use crate::error::StateError;
use crate::event_log::EventLogView;
use crate::event_log::record::parse_records;
use crate::memory;
use crate::values::{Pointer, Stub};

/// The number of rows that one search step reads, chosen to take about a millisecond. [`STEP_BYTES`] is the equivalent
/// for events.
const STEP_ROWS: usize = 2_048;
const STEP_BYTES: usize = 256 << 10;

/// The result of one step of the search for live values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SearchStep {
    Found(Pointer),
    /// This step found no value, but the search is not finished.
    Continues,
    Done,
}

/// A search for the live values of a snapshot.
pub(crate) struct LiveValues {
    snapshot: Snapshot,
    events: EventLogView,
    first_event: u64,
    /// The value log addresses that no pass of the search has covered yet.
    remaining: std::ops::Range<u64>,
    pass: Option<SearchPass>,
    found: std::vec::IntoIter<Pointer>,
}

struct SearchPass {
    rows: Option<RowIter>,
    next_event: u64,
    lowest: LowestPointers,
}

/// Collects the value pointers with addresses in `range`. When there are too many, the range shrinks so that only the
/// lowest addresses remain.
struct LowestPointers {
    range: std::ops::Range<u64>,
    pointers: Vec<Pointer>,
    limit: usize,
}

impl LiveValues {
    /// Starts a search for the values that `snapshot` refers to, or that `events` refer to from the address
    /// `first_event` on. `events` must be at least as new as `snapshot`.
    pub(crate) fn new(mut snapshot: Snapshot, events: EventLogView, first_event: u64) -> Result<Self, StateError> {
        // The search reads no values, so drop the snapshot's references to the value files. Otherwise the files that
        // the garbage collector replaces would stay on disk until the search ends.
        snapshot.values.files.clear();
        Ok(Self {
            remaining: 0..snapshot.value_log_end()?,
            snapshot,
            events,
            first_event,
            pass: None,
            found: Vec::new().into_iter(),
        })
    }

    /// Restricts a new search to the values at these addresses.
    pub(crate) fn within(self, addresses: std::ops::Range<u64>) -> Self {
        Self { remaining: addresses, ..self }
    }

    /// Ends the search, and returns the rest of the values that its last pass has found.
    pub(crate) fn into_found(self) -> std::vec::IntoIter<Pointer> {
        self.found
    }

    /// Advances the search by one step. Blocks briefly.
    pub(crate) fn advance_search(&mut self) -> Result<SearchStep, StateError> {
        if let Some(pointer) = self.found.next() {
            return Ok(SearchStep::Found(pointer));
        }
        if self.remaining.is_empty() {
            return Ok(SearchStep::Done);
        }
        let pass = self.pass.get_or_insert_with(|| SearchPass {
            rows: Some(self.snapshot.range(..)),
            next_event: self.first_event,
            lowest: LowestPointers {
                range: self.remaining.clone(),
                pointers: Vec::new(),
                limit: memory::scale_to_memory_limit(self.snapshot.shared.thresholds.value_pointers),
            },
        });
        if pass.rows.is_some() {
            pass.read_rows()?;
        } else if pass.next_event < self.events.end_address() {
            pass.read_events(&self.events)?;
        } else if let Some(SearchPass { mut lowest, .. }) = self.pass.take() {
            lowest.sort_and_dedup();
            self.remaining.start = lowest.range.end;
            self.found = lowest.pointers.into_iter();
        }
        Ok(SearchStep::Continues)
    }
}

impl SearchPass {
    fn read_rows(&mut self) -> Result<(), StateError> {
        for _ in 0..STEP_ROWS {
            let Some(row) = self.rows.as_mut().and_then(Iterator::next) else {
                self.rows = None;
                break;
            };
            self.lowest.add_if_stub_in_range(&row?.1);
        }
        Ok(())
    }

    fn read_events(&mut self, events: &EventLogView) -> Result<(), StateError> {
        // The events in memory come in tiny pieces, so one step may need many reads.
        let end = events.end_address().min(self.next_event + STEP_BYTES as u64);
        while self.next_event < end {
            let bytes = events.read(self.next_event, STEP_BYTES)?.ok_or(StateError::CorruptHistory)?;
            for record in parse_records(&bytes, self.next_event) {
                // Only the event's previous row matters. Its new row is found elsewhere: in the tree, or as the
                // previous row of a later event.
                self.lowest.add_if_stub_in_range(record.ok_or(StateError::CorruptHistory)?.previous);
            }
            self.next_event += bytes.len() as u64;
        }
        Ok(())
    }
}

impl LowestPointers {
    fn add_if_stub_in_range(&mut self, stored: &[u8]) {
        let Some(stub) = Stub::parse(stored).filter(|stub| self.range.contains(&stub.pointer.address)) else { return };
        self.pointers.push(stub.pointer);
        let limit = self.limit;
        if self.pointers.len() >= limit {
            self.sort_and_dedup();
            let kept = limit / 4 * 3;
            self.range.end = self.pointers.get(kept).map_or(self.range.end, |first_dropped| first_dropped.address);
            self.pointers.truncate(kept);
        }
    }

    fn sort_and_dedup(&mut self) {
        self.pointers.sort_unstable_by_key(|pointer| pointer.address);
        self.pointers.dedup_by_key(|pointer| pointer.address);
    }
}
