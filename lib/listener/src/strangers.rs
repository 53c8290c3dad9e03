//! Bounds the memory of all connections that have shown no credentials.
//!
//! The buffers of actix, h2 and rustls cannot be measured, and never shrink. So each connection is charged an estimate for
//! what it has made the server read and write in its largest exchange. When the sum exceeds the budget, the server closes
//! the oldest costly connections, and reads from no stranger until they are gone.
//!
//! - A connection stops counting as soon as it is [trusted](crate::Peer::trust), usually with its first request.
//! - A stranger's connection is read in small steps, so that the budget is exceeded by at most one step.

use std::cell::Cell;
use std::rc::Rc;

/// The budget of a server. Its workers share it equally.
const BUDGET: u64 = 16 << 20;
/// The least budget of a worker. It holds a few uploads whose passwords are still being checked.
const MIN_WORKER_BUDGET: u64 = 4 << 20;

/// The bytes that are read from a stranger before other connections get a turn.
pub(crate) const HTTP1_READ: u64 = 4 << 10;
pub(crate) const HTTP2_READ: u64 = 1 << 10;

/// A buffer may be twice as large as its content.
pub(crate) const BYTE: u64 = 2;
/// actix parses all pipelined requests at once, and allocates a table of headers for each.
const REQUEST: u64 = 8 << 10;
/// A header of HTTP/1.1, however short it is.
const LINE: u64 = 256;
/// HPACK encodes a whole header field in one byte.
pub(crate) const HEADER_BYTE: u64 = 128;
/// The state of an HTTP/2 stream.
pub(crate) const STREAM: u64 = 2 << 10;
/// The buffers that fill up while a client does not read.
const BLOCKED: u64 = 256 << 10;

/// Estimates the memory of the requests and headers that these bytes of HTTP/1.1 can become.
pub(crate) fn cost_of_http1_heads(bytes: &[u8]) -> u64 {
    // Each request line ends in `HTTP/1.x`, which a client may split across two reads.
    let is_split = bytes.ends_with(b"P") || bytes.ends_with(b"/");
    let requests = bytes.windows(3).filter(|window| window == b"P/1").count() + usize::from(is_split);
    let lines = bytes.iter().filter(|byte| **byte == b'\n').count();
    requests as u64 * REQUEST + lines as u64 * LINE
}

/// The memory of the strangers of one worker.
#[derive(Debug)]
pub(crate) struct StrangerBudget {
    limit: u64,
    used: Cell<u64>,
}

impl StrangerBudget {
    pub(crate) fn new(workers: usize) -> Self {
        Self { limit: MIN_WORKER_BUDGET.max(BUDGET / workers as u64), used: Cell::new(0) }
    }

    /// How many bytes must be freed; 0 unless the budget is exceeded. It includes a margin, so that this is seldom needed.
    pub(crate) fn excess(&self) -> u64 {
        if self.used.get() > self.limit { self.used.get() - self.limit / 8 * 7 } else { 0 }
    }
}

/// The estimated memory of one connection. It counts against the budget until it is released or dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Rc<StrangerBudget>,
    /// The cost of the current exchange.
    exchange: Cell<u64>,
    peak: Cell<u64>,
    was_blocked: Cell<bool>,
}

impl Charge {
    pub(crate) fn new(budget: Rc<StrangerBudget>) -> Self {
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

    /// Notes that the client does not read.
    pub(crate) fn block(&self) {
        if !self.was_blocked.replace(true) {
            self.add(BLOCKED);
        }
    }

    /// Notes that all requests are answered, so that the next ones reuse the buffers.
    pub(crate) fn end_exchange(&self) {
        self.exchange.set(0);
    }

    pub(crate) fn release(&self) {
        self.exchange.set(0);
        self.budget.used.set(self.budget.used.get() - self.peak.take());
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.release();
    }
}
