//! Bounds the memory of all untrusted connections, which have not presented credentials yet.
//!
//! The buffers of actix, h2 and rustls cannot be measured and never shrink. Each connection is therefore charged an
//! estimate, based on what the server read and wrote for the connection's largest request and response. When the total
//! exceeds the budget, the server closes the oldest expensive connections, and stops reading from untrusted connections
//! until they are gone.
//!
//! - A connection stops counting against the budget as soon as it is [trusted](crate::Peer::mark_trusted), usually with
//!   its first request.
//! - An untrusted connection is read in small steps, so the budget is exceeded by at most one step.

use std::cell::Cell;
use std::rc::Rc;

/// The memory budget for all untrusted connections of a server, in bytes. It is divided equally among the workers.
const BUDGET: u64 = 16 << 20;
/// The minimum budget of a worker, enough for a few uploads whose passwords are still being verified.
const MIN_WORKER_BUDGET: u64 = 4 << 20;

/// How many bytes are read from an untrusted connection before the task yields to other connections.
pub(crate) const HTTP1_READ_LIMIT: u64 = 4 << 10;
pub(crate) const HTTP2_READ_LIMIT: u64 = 1 << 10;

/// The memory cost charged for each byte read or written. It is 2 because a buffer may be twice as large as its
/// content.
pub(crate) const BYTE_COST: u64 = 2;
/// The memory cost charged for each HTTP/1.1 request. actix parses all pipelined requests at once, and allocates a
/// header table for each.
const REQUEST_COST: u64 = 8 << 10;
/// The memory cost charged for each HTTP/1.1 header line, however short it is.
const HEADER_LINE_COST: u64 = 256;
/// The memory cost charged for each byte of HTTP/2 header data. It is high because one HPACK byte can expand into a
/// whole header field.
pub(crate) const HEADER_BYTE_COST: u64 = 128;
/// The memory cost charged for the state of each HTTP/2 stream.
pub(crate) const STREAM_COST: u64 = 2 << 10;
/// The memory cost charged once when a client stops reading, for the output buffers that then fill up.
const BLOCKED_WRITE_COST: u64 = 256 << 10;

/// Estimates the memory that these HTTP/1.1 bytes take once they are parsed into requests and headers.
pub(crate) fn estimate_http1_header_memory(bytes: &[u8]) -> u64 {
    // Count requests by the `P/1` in `HTTP/1.x`. A client could evade the count by splitting `P/1` across two reads, so
    // a read that ends in `P` or `/` also counts as a request.
    let is_split = bytes.ends_with(b"P") || bytes.ends_with(b"/");
    let requests = bytes.windows(3).filter(|window| window == b"P/1").count() + usize::from(is_split);
    let lines = bytes.iter().filter(|byte| **byte == b'\n').count();
    requests as u64 * REQUEST_COST + lines as u64 * HEADER_LINE_COST
}

/// The memory budget for one worker's untrusted connections.
#[derive(Debug)]
pub(crate) struct UntrustedBudget {
    limit: u64,
    used: Cell<u64>,
}

impl UntrustedBudget {
    pub(crate) fn new(workers: usize) -> Self {
        Self { limit: MIN_WORKER_BUDGET.max(BUDGET / workers as u64), used: Cell::new(0) }
    }

    /// Returns 0 while usage is within the budget. Otherwise returns how many bytes must be freed to get down to 7/8 of
    /// the budget, so that the next eviction is not needed right away.
    pub(crate) fn bytes_to_free(&self) -> u64 {
        if self.used.get() > self.limit { self.used.get() - self.limit / 8 * 7 } else { 0 }
    }
}

/// The estimated memory of one connection. It counts against the budget until it is released or dropped.
#[derive(Debug)]
pub(crate) struct MemoryCharge {
    budget: Rc<UntrustedBudget>,
    /// The memory cost of the current request and its response. The budget is charged for the highest such cost so far.
    exchange: Cell<u64>,
    peak: Cell<u64>,
    was_blocked: Cell<bool>,
}

impl MemoryCharge {
    pub(crate) fn new(budget: Rc<UntrustedBudget>) -> Self {
        Self { budget, exchange: Cell::new(0), peak: Cell::new(0), was_blocked: Cell::new(false) }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.peak.get()
    }

    pub(crate) fn add(&self, bytes: u64) {
        self.exchange.set(self.exchange.get() + bytes);
        let growth = self.exchange.get().saturating_sub(self.peak.get());
        self.peak.set(self.peak.get() + growth);
        self.budget.used.set(self.budget.used.get() + growth);
    }

    /// Charges for the output buffers that fill up when the client stops reading. This is charged only once per
    /// connection.
    pub(crate) fn charge_blocked_write(&self) {
        if !self.was_blocked.replace(true) {
            self.add(BLOCKED_WRITE_COST);
        }
    }

    /// Resets the cost of the current request once all requests have been served. The next request reuses the same
    /// buffers, so it raises the charge only if it needs more memory.
    pub(crate) fn finish_request(&self) {
        self.exchange.set(0);
    }

    pub(crate) fn release(&self) {
        self.exchange.set(0);
        self.budget.used.set(self.budget.used.get() - self.peak.take());
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.release();
    }
}
