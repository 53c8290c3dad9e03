//! The Muster client library, its command line, and the types of its HTTP API.
//!
//! - [`api`]: requests and responses as they go over the wire, shared by clients and servers.
#![cfg_attr(feature = "http", doc = "- [`Client`]: reads and writes a cluster's data.")]
#![cfg_attr(feature = "flags", doc = "- [`flags`]: flags from the command line, the environment and a TOML file.")]
#![cfg_attr(feature = "flags", doc = "- [`logging`]: the log of the servers and the command line.")]

pub mod api;
#[cfg(feature = "http")]
pub mod checksum;
#[cfg(feature = "flags")]
pub mod flags;
#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "flags")]
pub mod logging;
#[cfg(feature = "tls")]
pub mod tls;

#[cfg(feature = "http")]
pub use http::{Client, Error};
