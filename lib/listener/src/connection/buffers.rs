//! Bounds the memory that connections keep in buffers beyond their usual size.
//!
//! actix never shrinks the buffers of a connection, so a thousand idle connections that have each carried one large value
//! hold hundreds of megabytes. The buffers cannot be measured, so each connection is charged an estimate.
//!
//! - Over the limit, a connection with large buffers is closed after its response, which tells the client so.
//! - Over twice the limit, which takes many unfinished requests, the monitor evicts such connections.

use std::cell::Cell;
use std::rc::Rc;

/// A buffer up to this size is part of the cost of any connection.
const FREE_BYTES: u64 = 8 << 10;
/// actix buffers at most this much of a request, and of a response.
const MAX_HTTP1_BYTES: u64 = 128 << 10;

/// The buffers of one worker's connections.
#[derive(Debug)]
pub(crate) struct BufferBudget {
    limit: u64,
    used: Cell<u64>,
}

/// The estimated size of one connection's buffers.
#[derive(Debug)]
pub(crate) struct BufferCharge {
    budget: Rc<BufferBudget>,
    input: Cell<u64>,
    output: Cell<u64>,
}

impl BufferBudget {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit: limit as u64, used: Cell::new(0) }
    }

    pub(crate) fn is_exceeded(&self) -> bool {
        self.used.get() > self.limit
    }

    pub(crate) fn is_far_exceeded(&self) -> bool {
        self.used.get() > 2 * self.limit
    }
}

impl BufferCharge {
    pub(crate) fn new(budget: Rc<BufferBudget>) -> Self {
        Self { budget, input: Cell::new(0), output: Cell::new(0) }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.input.get() + self.output.get()
    }

    /// Records how many bytes have arrived since the server last wrote. h2 frees them as soon as they are consumed.
    pub(crate) fn record_input(&self, bytes: u64, is_http2: bool) {
        let charge = if is_http2 { bytes.saturating_sub(FREE_BYTES) } else { self.input.get().max(http1_cost(bytes)) };
        self.set(&self.input, charge);
    }

    /// Records an HTTP/1.1 response of this size. Returns whether the connection must be closed after it.
    pub(crate) fn record_response(&self, bytes: u64) -> bool {
        self.set(&self.output, self.output.get().max(http1_cost(bytes)));
        self.bytes() > 0 && self.budget.is_exceeded()
    }

    pub(crate) fn release(&self) {
        self.set(&self.input, 0);
        self.set(&self.output, 0);
    }

    fn set(&self, part: &Cell<u64>, bytes: u64) {
        self.budget.used.set(self.budget.used.get() + bytes - part.replace(bytes));
    }
}

/// A buffer may be twice as large as its content.
fn http1_cost(bytes: u64) -> u64 {
    2 * bytes.min(MAX_HTTP1_BYTES).saturating_sub(FREE_BYTES)
}
