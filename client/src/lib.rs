//! The Muster client library.
//!
//! - [`Client`] reads and writes a cluster's data. [`http`] has examples, and says what a call guarantees.
//! - [`api`] has the requests and responses as they go over the wire.
#![warn(clippy::missing_errors_doc)]

pub mod http;

pub use http::{Client, Error};
pub use muster_api as api;
