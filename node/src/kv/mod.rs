//! The log keyspace: the keys whose writes go through the replicated log. [`service`] reads and writes it for every
//! protocol, with [`watch`] and `lock` on top of it and `disk_reads` below. The other modules are rules over plain
//! values.

pub mod access;
mod arrivals;
pub mod command;
pub(crate) mod disk_reads;
pub mod error;
pub mod event;
pub mod keys;
pub mod lessor;
mod lock;
pub mod memory;
pub mod operation;
pub mod reading;
pub(crate) mod retention;
pub mod service;
pub mod session;
pub mod txn;
pub mod users;
mod version;
pub mod watch;

pub use access::{AccessError, Author};
pub use command::{ClusterOperation, Command, Envelope, Origin, RetryMark, Write};
pub use error::{ReadError, WriteError};
pub use event::{Cursor, Event};
pub use keys::Keys;
pub use lock::{Holder, LockLease, LockName, LockRequest};
pub use memory::Remembered;
pub use muster_client::api::lease::LeaseId;
pub use operation::{Condition, Idempotency, Lifetime, Operation, Outcome, Put, Rejection, Written};
pub use reading::{Freshness, Page, PageQuery, Reading, Versioned};
pub use txn::{Compare, Field, Ran, Step, StepResult, Txn, TxnResult};
pub use version::ClusterVersion;
