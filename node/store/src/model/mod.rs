//! The data model of the Raft-replicated keyspace: commands, transactions, leases, users and retry sessions, and their
//! rules. Nothing here uses the disk or the network.

pub mod archive;
pub mod auth;
pub mod backup;
#[cfg(simulated)]
mod broken_rule;
pub(crate) mod command;
pub(crate) mod error;
pub mod kept;
pub mod kv;
pub(crate) mod landmarks;
pub mod lessor;
mod position;
pub mod quota;
pub mod rebuild;
pub mod records;
pub mod retry;
pub mod settings;
pub mod tally;
mod version;

pub use auth::access::{AccessError, Author, Rights};
#[cfg(simulated)]
pub use broken_rule::BrokenRule;
pub use command::{ClusterOperation, Command, Envelope, Origin, RetryId, Write};
pub use error::{ReadError, WriteError};
pub use kv::event::{Cursor, KeyEvent};
pub use kv::increment::Increment;
pub(crate) use kv::increment::IncrementError;
pub use kv::keys::Keys;
pub use kv::operation::{
    Condition, Idempotency, Lifetime, MAX_STORED_BYTES, Operation, Outcome, Put, Rejection, StoredReads, Written,
};
pub use kv::reading::{Freshness, Page, PageQuery, ReadResult, Versioned};
pub use kv::transaction::{Compare, Field, Step, StepResult, Txn, TxnOutcome, TxnResult};
pub use landmarks::Landmarks;
pub use muster_api::lease::LeaseId;
pub use position::Position;
pub(crate) use retry::idempotency::IdempotencyRecord;
pub use version::ClusterVersion;

/// The upper bound for `--max-value-size`. A value is replicated in one log entry, and an entry must fit in one frame
/// of the peer protocol.
pub const MAX_VALUE: u64 = 16 << 20;
