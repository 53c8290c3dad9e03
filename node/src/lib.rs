//! The Muster server. Each module imports only from the modules below it in this list:
//!
//! - `api`: the client port: HTTP, etcd's API, authentication and admission.
//! - [`lifecycle`]: supervises the parts of a running node, and joins a cluster. Start reading here.
//! - [`offline`]: the commands for a stopped node, such as `restore` and `recover`.
//! - `services`: the handles that the client port gets.
//! - [`admin`]: what operators can ask for: the status, readiness, metrics, and changes of the cluster.
//! - `maintenance`: the healer and the archiver.
//! - [`service`]: what clients can ask for: keys, watches, locks, the ring and backups.
//! - `health`: which nodes the cluster can afford to lose, in both keyspaces.
//! - [`archive`]: the format of the continuous backup, and its replay.
//! - [`raft`]: openraft over the storage, and the rules around it: elections, voters, the vote guard.
//! - [`members`]: registries and gossip.
//! - [`peers`]: connections between nodes, for every protocol between them.
//! - [`flags`]: command-line flags and configuration.
//! - `timeouts`: the timeouts that depend on each other.
//! - `clock`: the cluster's wall-clock time, which tolerates a wrong clock on one node.
//! - `uptime`: a clock that also runs while the machine is suspended.
//! - `signals`: SIGTERM and SIGINT.
//!
//! Below them is the crate `muster-store`, with the data model and all data on disk.
#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, reason = "clippy does not take the fuzz targets for tests")
)]

pub mod admin;
pub mod api;
pub mod archive;
mod clock;
pub mod flags;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod health;
pub mod lifecycle;
mod maintenance;
pub mod members;
pub mod offline;
pub mod peers;
pub mod raft;
pub mod service;
mod services;
mod signals;
mod timeouts;
mod uptime;
