//! Requests and responses of Muster's HTTP API, and the values in them.
//!
//! Servers and clients use their own types internally and convert. This crate needs neither an HTTP library nor a
//! command line parser, so any crate may depend on it.

pub mod backup;
pub mod cluster;
pub mod error;
pub mod header;
pub mod health;
pub mod key;
pub mod kv;
pub mod lease;
#[cfg(feature = "openapi")]
pub mod openapi;
pub mod quantity;
pub mod registry;
pub mod ring;
pub mod session;
pub mod time;
pub mod txn;
pub mod usage;
pub mod users;
pub mod watch;

pub use error::{ErrorBody, ErrorCode, ErrorDetail, Outcome};
pub use key::Key;
