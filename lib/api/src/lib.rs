//! Requests and responses of Muster's HTTP API, and the values in them.
//!
//! Servers and clients use their own types internally and convert. This crate needs neither an HTTP library nor a
//! command line parser, so any crate may depend on it.
//!
//! Types that may gain fields or variants are `#[non_exhaustive]`. Create a request with its constructor or `Default`,
//! and then assign to its fields.
//!
//! The feature `exhaustive` removes that attribute, so that the compiler checks that a server fills in every field and
//! handles every variant. It is only for Muster's own programs, which pin the exact version of this crate. Code that
//! relies on it may break with any release.
#![warn(clippy::missing_errors_doc)]

pub mod archive;
pub mod backup;
pub mod cluster;
pub mod error;
#[doc(hidden)]
pub mod escape;
pub mod events;
pub mod header;
pub mod health;
pub mod integrity;
pub mod key;
pub mod kv;
pub mod lease;
#[cfg(feature = "openapi")]
pub mod openapi;
pub mod quantity;
pub mod registry;
pub mod ring;
pub mod session;
#[doc(hidden)]
pub mod settings;
#[doc(hidden)]
pub mod takeover;
pub mod time;
pub mod txn;
pub mod usage;
pub mod users;
pub mod versions;
pub mod watch;

pub use error::{ErrorBody, ErrorCode, ErrorDetail, FailureKind, Outcome};
pub use key::Key;
