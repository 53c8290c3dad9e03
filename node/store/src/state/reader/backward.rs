//! Reads the history backwards, newest event first.

use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::Range;

use bytes::Bytes;

use super::Reader;
use crate::event_log::EventLog;
use crate::event_log::record::{EventRecord, parse_records_unchecked};
use crate::model::{Cursor, Keys, ReadError};
use crate::state::key_count::EVENT_BYTES_PER_ROW_BYTE;
use crate::values::len_in_value_log;

impl Reader {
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

    /// Visits the events before a position, newest first, down to the start of the history. May leave out those that are
    /// not of `keys`.
    pub(super) fn visit_history_before<T>(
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
