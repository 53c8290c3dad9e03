//! The client port of a node. `http` serves Muster's API and `etcd` serves etcd's API. The other modules are shared by
//! both. Start reading at the table in `http/routes/mod.rs`.
//!
//! # Promises
//!
//! - Both APIs check permissions in `gate`. A node that has not received the data lets no request read or change it.
//! - Every request is admitted within bounded budgets, which clients share fairly.
//! - No request causes a panic.
//! - A handler only translates between a protocol and [the services](muster_server::lifecycle::Services). This crate does
//!   not depend on replication.
#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, reason = "clippy does not take the fuzz targets for tests")
)]

mod activity;
mod admission;
mod audit;
mod complexity;
mod denials;
mod etcd;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod gate;
mod http;
mod limits;
mod login;
mod observer;
mod port;
mod reservation;
mod ring_queue;
mod security;
mod state;
mod streams;
mod throttle;
mod traffic;

pub use port::HttpPort;
use state::AppState;
