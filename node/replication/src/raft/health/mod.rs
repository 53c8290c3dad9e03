//! The health of the replicas: what each node can serve, and whether `/kv` has a working quorum.
//!
//! ```text
//! each node ──NodeReport──> HealthMonitor ──> ReplicaHealth ──> /readyz and gRPC health
//!                           (probes peers)    (pure)       ├──> voter controller, leadership transfer
//!                                                          └──> the server's health model, which adds the ring
//! ```
//!
//! - A report also has facts about the node's ring files. Replication carries them, but draws no conclusion for the ring.
//! - Signals that clients poll, such as `/readyz`, use the results of the latest periodic probes, which are about a
//!   second old.
//! - A decision that could break a quorum sends new probes first, because gossip and heartbeats take a while to notice
//!   a failure. Before a node may stop, the nodes also check their links to each other.
//! - Voter changes, removals and a node's first readiness check count only nodes that have just responded to a probe.

mod clocks;
mod fitness;
mod flapping;
mod link_monitor;
mod model;
mod monitor;
mod reachability;
#[cfg(test)]
mod tests;

pub(in crate::raft) use fitness::Fitness;
pub use model::ReplicaHealth;
pub use monitor::HealthMonitor;

pub use crate::raft::wire::node_report::NodeReport;

/// The minimum number of voters, and of zones, that tolerates a failure.
pub const MIN_VOTERS: usize = 3;
