//! Runs one to five whole nodes in a simulated world, with their real storage, replication, election, gossip and
//! joining code.
//!
//! Everything runs in one thread and in virtual time. Faults and client operations follow from a seed, so every failure
//! can be reproduced. The checkers of the torture test check the observations of the clients.
//!
//! ```text
//! run -- cluster -- machines 0..n: a node without HTTP -- service <-- requests -- clients (on their own machine)
//!    |       +----- faults: kill, power, pause, cut, loss, delay, clocks
//!    +-- record -- checkers (testing/support)
//! ```
//!
//! This crate is empty unless it is built with `--cfg simulated --cfg tokio_unstable`.
#![cfg(simulated)]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "this is a test harness")]

pub mod archive;
mod bad_blocks;
pub mod client;
pub mod cluster;
pub mod configuration;
pub mod course;
pub mod evidence;
pub mod faults;
pub mod kept;
pub mod layouts;
pub mod operator;
pub mod recorder;
pub mod ring;
pub mod ring_faults;
pub mod run;
pub mod scene;
pub mod service;
pub mod signals;
mod transport;
pub mod watchdog;
