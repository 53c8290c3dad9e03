//! Replicates the log of `/kv` between the nodes. Start reading at [`raft::Replication`].
//!
//! # Promises
//!
//! - A write that [`raft::Proposer`] acknowledges is on the disks of a quorum of the current voters.
//! - A node that has applied the index from [`raft::ReadIndex`] has every write that was acknowledged before it asked.
//! - Gossip only suggests who should lead or vote. The leader decides, and a quorum commits that.
//! - A node whose disk may be an old copy neither votes nor acknowledges an entry.
//! - Nodes of different clusters exchange nothing but a greeting.
//!
//! No other crate depends on openraft. This crate knows nothing about flags, clients or how the ring works.
//!
//! # Modules
//!
//! Each module imports only from the modules below it in this list:
//!
//! - [`raft`]: openraft over the storage, and the rules around it: elections, voters, the vote guard.
//! - [`peers`]: connections between nodes, for every protocol between them.
//! - [`member_list`]: the members that gossip knows, and their metadata.
//! - [`timeouts`]: the timeouts that depend on each other.
//! - [`clock`]: the cluster's wall-clock time, which tolerates a wrong clock on one node.
//! - [`uptime`]: a clock that also runs while the machine is suspended.
//! - [`appended`]: reads the fields that the previous release does not write.
//!
//! Below them is the crate `muster-store`, with the data model and all data on disk.
#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, reason = "clippy does not take the fuzz targets for tests")
)]

pub mod appended;
pub mod clock;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod member_list;
pub mod peers;
pub mod raft;
pub mod timeouts;
pub mod uptime;
