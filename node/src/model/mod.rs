//! The data model of the Raft-replicated keyspace: commands, transactions, leases, users and retry sessions, and their
//! rules. Nothing here uses the disk or the network.

pub mod access;
pub mod backup;
pub mod command;
pub mod error;
pub mod event;
pub mod idempotency;
pub mod keys;
pub mod legacy;
pub mod lessor;
pub mod operation;
pub mod reading;
pub mod session;
pub mod settings;
pub(crate) mod tally;
pub mod times;
pub mod transaction;
pub mod users;
mod version;

pub use access::{AccessError, Author, Rights};
pub use command::{ClusterOperation, Command, Envelope, Origin, RetryMark, Write};
pub use error::{ReadError, WriteError};
pub use event::{Cursor, Event};
pub use idempotency::IdempotencyRecord;
pub use keys::Keys;
pub use muster_api::lease::LeaseId;
pub use operation::{
    Condition, Idempotency, Lifetime, MAX_STORED_BYTES, Operation, Outcome, Put, Rejection, StoredReads, Written,
};
pub use reading::{Freshness, Page, PageQuery, Reading, Versioned};
pub use transaction::{Compare, Field, Step, StepResult, Txn, TxnOutcome, TxnResult};
pub use version::ClusterVersion;
