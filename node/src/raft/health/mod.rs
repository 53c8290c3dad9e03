//! The health of the cluster: what each node can serve, and which nodes the cluster can afford to lose.
//!
//! ```text
//! each node ──NodeReport──> HealthMonitor ──> ClusterHealth ──> /readyz, gRPC health, status, doctor, metrics
//!                           (probes peers)    (pure)       ├──> safe-to-stop, removals, readiness of a new node
//!                                                          └──> voter controller, ring planner, leadership transfer
//! ```
//!
//! - Every signal is derived from a [`ClusterHealth`], so they all follow the same rules.
//! - Signals that clients poll, such as `/readyz`, use the results of the latest periodic probes, which are about a
//!   second old.
//! - A decision that could break a quorum sends new probes first, because gossip and heartbeats take a while to notice
//!   a failure. Before a node may stop, the nodes also check their links to each other.

mod blocker;
mod clocks;
mod fitness;
mod link_monitor;
mod model;
mod monitor;
mod reachability;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use blocker::{Blocker, RingDependence};
pub(in crate::raft) use fitness::Fitness;
pub(crate) use model::ClusterHealth;
pub(crate) use monitor::HealthMonitor;

pub(crate) use crate::raft::wire::node_report::NodeReport;

/// The minimum number of voters, and of zones, that tolerates a failure.
pub(crate) const MIN_VOTERS: usize = 3;
