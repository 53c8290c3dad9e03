//! A node without its client port: its lifecycle, its services and its maintenance. Start reading at [`lifecycle`].
//!
//! # Promises
//!
//! - A rule that both APIs need is enforced here or below. Their handlers get [`lifecycle::Services`], and nothing else.
//! - A node bootstraps a cluster only if nothing suggests that the cluster exists already.
//! - Data is quarantined only with the leader's permission, or by an operator's command.
//! - A node is "ready" or "safe to stop" only if that is true of both keyspaces.
//! - All of it runs in the simulation, so peer sockets, wall-clock time and randomness come from `muster_cluster::world`.
//!
//! # Modules
//!
//! Each module imports only from the modules below it in this list:
//!
//! - [`lifecycle`]: supervises the parts of a running node, and joins a cluster.
//! - [`offline`]: the commands for a stopped node, such as `restore` and `recover`.
//! - [`admin`]: what operators can ask for: the status, readiness, metrics, and changes of the cluster.
//! - [`maintenance`]: the healer and the archiver.
//! - [`service`]: what clients can ask for: keys, watches, locks, the ring and backups.
//! - `health`: which nodes the cluster can afford to lose, in both keyspaces.
//! - [`archive`]: the format of the continuous backup, and its replay.
//! - [`members`]: registries and gossip.
//! - [`flags`]: command-line flags and configuration.
//! - `signals`: SIGTERM and SIGINT.
//!
//! Below them are the crates `muster-replication` and `muster-store`.
#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, reason = "clippy does not take the fuzz targets for tests")
)]

pub mod admin;
pub mod archive;
pub mod flags;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod health;
pub mod lifecycle;
pub mod maintenance;
pub mod members;
pub mod offline;
pub mod service;
mod signals;
