//! The load generator of `muster bench` and of the benchmarks in `testing/bench`.
//!
//! ```text
//! Load ── one task for each Worker ── Connection ──> server
//!   └──── Tally: latencies and errors
//! ```
//!
//! A [`Worker`] knows how to send one request. [`Load`] and [`send_each_key_once`] choose the keys, set the pace and
//! count.
//!
//! The load is a closed loop: a worker waits for its response before it sends the next request. So a server that stalls
//! receives fewer requests. The percentiles can miss such a stall, but the slowest request shows it.

mod connection;
pub mod http;
mod load;
mod tally;

pub use connection::{Connection, Parser, Response};
pub use load::{Load, RetriesExhausted, Worker, send_each_key_once};
pub use tally::{Latencies, Outcome, Tally};
