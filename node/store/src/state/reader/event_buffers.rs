//! Reads single events by their addresses. Neighbors are read together, in either direction.

use std::ops::Range;

use bytes::Bytes;

use super::Reader;
use crate::event_log::record::EventRecord;
use crate::model::{ReadError, Rejection};

/// While the events that a scan needs are adjacent, each read is twice as long as the last, up to this multiple of the
/// first.
const MAX_GROWTH: u64 = 8;
/// The number of places in the history that a scan buffers. It needs one for each time that its range was rewritten.
const MAX_BUFFERS: usize = 32;

/// The rows of an event. See [`EventRecord`].
pub(super) struct EventRows {
    pub(super) row: Bytes,
    pub(super) previous: Bytes,
}

/// The parts of the event log that one scan has read recently.
pub(super) struct EventBuffers<'a> {
    reader: &'a Reader,
    /// Oldest first.
    buffers: Vec<Buffer>,
    /// The cost of all reads so far, as the number of bytes that could have been read sequentially instead.
    pub(super) cost: u64,
}

/// Unverified bytes of the event log, which may begin and end within a record.
struct Buffer {
    start: u64,
    bytes: Bytes,
}

impl<'a> EventBuffers<'a> {
    pub(super) fn new(reader: &'a Reader) -> Self {
        Self { reader, buffers: Vec::new(), cost: 0 }
    }

    /// Reads and verifies the event at `address`.
    pub(super) fn read_event(&mut self, address: u64) -> Result<EventRows, ReadError> {
        let min_bytes = self.reader.snapshot.thresholds().event_read_bytes;
        if let Some(event) = self.buffers.iter().rev().find_map(|buffer| buffer.parse_event(address)) {
            self.cost += min_bytes / 8;
            return Ok(event);
        }
        let log = self.reader.generation.engine()?.event_log();
        let window = self.choose_window(address, min_bytes);
        let read = if let Some(chunk) = log.find_chunk_in_memory(address) {
            self.cost += min_bytes / 4;
            Some(chunk)
        } else {
            self.reader.budget.check_may_block()?;
            self.cost += window.end - window.start;
            log.read_unverified(address, window)
        };
        if let Some(buffer) = read.map(|(start, bytes)| Buffer { start, bytes })
            && let Some(event) = buffer.parse_event(address)
        {
            if self.buffers.len() == MAX_BUFFERS {
                self.buffers.remove(0);
            }
            self.buffers.push(buffer);
            return Ok(event);
        }
        // The event is long, deleted or corrupt. A verified read tells which, and reports corruption.
        self.reader.budget.check_may_block()?;
        let bytes =
            log.read(address, 1)?.ok_or_else(|| Rejection::Compacted { oldest: log.deleted_before_revision() })?;
        Ok(Buffer { start: address, bytes }.parse_event(address).ok_or_else(|| log.corrupt_event_error(address))?)
    }

    /// Returns the addresses to read for the event at `address`. If the event is close to a buffer, that buffer is used
    /// up, and the read goes further in the same direction.
    fn choose_window(&mut self, address: u64, min_bytes: u64) -> Range<u64> {
        let end = address.saturating_add(min_bytes);
        let is_close = |it: &Buffer| it.start <= end && address < it.start + it.bytes.len() as u64 + min_bytes;
        let Some(at) = self.buffers.iter().rposition(is_close) else { return address..end };
        let used_up = self.buffers.remove(at);
        let length = (2 * used_up.bytes.len() as u64).clamp(min_bytes, MAX_GROWTH * min_bytes);
        if address < used_up.start { end.saturating_sub(length)..end } else { address..address + length }
    }
}

impl Buffer {
    fn parse_event(&self, address: u64) -> Option<EventRows> {
        let record = EventRecord::parse(self.bytes.get(address.checked_sub(self.start)? as usize..)?, address)?;
        Some(EventRows { row: self.bytes.slice_ref(record.row), previous: self.bytes.slice_ref(record.previous) })
    }
}
