//! Bounds the memory that connections keep in buffers beyond their usual size.
//!
//! actix never shrinks the buffers of a connection, so a thousand idle connections that have each carried one large value
//! hold hundreds of megabytes. The buffers cannot be measured, so each connection is charged an estimate. Likewise,
//! h2 keeps room for the most streams that a connection has ever had.
//!
//! - Over the limit, a connection with large buffers is closed after its response, which tells the client so.
//! - Over twice the limit, which takes many unfinished requests, the monitor evicts such connections.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use crate::{Budget, BudgetShare};

/// A buffer up to this size is part of the cost of any connection.
const FREE_BYTES: u64 = 8 << 10;
/// actix buffers at most this much of a request, and of a response.
const MAX_HTTP1_BYTES: u64 = 128 << 10;
/// What h2 keeps for a stream that has ended. Measurements show 1.6 KiB.
const STREAM_SLOT_BYTES: u64 = 2 << 10;
/// The least budget of a worker, which is enough for a few busy connections.
const MIN_WORKER_BYTES: u64 = 2 << 20;

/// The buffers of one worker's connections.
#[derive(Debug)]
pub(crate) struct BufferBudget {
    /// This worker's part of the server's budget.
    share: RefCell<BudgetShare>,
    workers: usize,
}

/// The estimated size of one connection's buffers.
#[derive(Debug)]
pub(crate) struct BufferCharge {
    budget: Rc<BufferBudget>,
    input: Cell<u64>,
    output: Cell<u64>,
    peak_streams: Cell<usize>,
}

impl BufferBudget {
    pub(crate) fn new(budget: &Budget, workers: usize) -> Self {
        Self { share: RefCell::new(budget.empty_share(None)), workers }
    }

    pub(crate) fn is_exceeded(&self) -> bool {
        self.used() > self.limit()
    }

    pub(crate) fn is_far_exceeded(&self) -> bool {
        self.used() > 2 * MIN_WORKER_BYTES && self.used() > 2 * self.limit()
    }

    fn used(&self) -> u64 {
        self.share.borrow().amount() as u64
    }

    fn limit(&self) -> u64 {
        MIN_WORKER_BYTES.max((self.share.borrow().budget().current_limit() / self.workers) as u64)
    }
}

impl BufferCharge {
    pub(crate) fn new(budget: Rc<BufferBudget>) -> Self {
        Self { budget, input: Cell::new(0), output: Cell::new(0), peak_streams: Cell::new(0) }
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

    /// Records the open HTTP/2 calls, and the streams that were just refused. Open calls have a budget of their own, so
    /// only the unused slots are charged. One connection alone never takes enough to be evicted.
    pub(crate) fn record_streams(&self, open: usize, refused: usize) {
        self.peak_streams.set(self.peak_streams.get().max(open + refused));
        let unused_bytes = (self.peak_streams.get() - open) as u64 * STREAM_SLOT_BYTES;
        let charge = unused_bytes.saturating_sub(FREE_BYTES);
        self.set(&self.output, if charge <= MIN_WORKER_BYTES { charge } else { charge.min(self.budget.limit()) });
    }

    pub(crate) fn release(&self) {
        self.set(&self.input, 0);
        self.set(&self.output, 0);
    }

    fn set(&self, part: &Cell<u64>, bytes: u64) {
        let before = part.replace(bytes);
        let mut share = self.budget.share.borrow_mut();
        if bytes > before {
            share.force_grow((bytes - before) as usize);
        } else if bytes < before {
            let left = share.amount() - (before - bytes) as usize;
            share.shrink_to(left);
        }
    }
}

/// A buffer may be twice as large as its content.
fn http1_cost(bytes: u64) -> u64 {
    2 * bytes.min(MAX_HTTP1_BYTES).saturating_sub(FREE_BYTES)
}
