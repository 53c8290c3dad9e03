//! The health of the cluster: what each node can serve, and which nodes the cluster can afford to lose.
//!
//! ```text
//! each node ──NodeReport──> HealthMonitor ──> ClusterHealth ──> /readyz, gRPC health, status, doctor, metrics
//!                           (probes peers)    (pure)       ├──> safe-to-stop, removals, readiness of a new node
//!                                                          └──> voter controller, ring planner, leadership transfer
//! ```
//!
//! - Every signal is derived from a [`ClusterHealth`], so they all follow the same rules.
//! - Signals that are polled use the latest probes, which are about a second old.
//! - A decision that could cost a quorum uses new probes, because gossip and heartbeats notice a death only later.

mod blocker;
mod clocks;
mod lag;
mod model;
mod monitor;
mod report;
#[cfg(test)]
mod tests;

pub(crate) use blocker::Blocker;
pub(super) use lag::CommitTimeline;
pub(crate) use model::ClusterHealth;
pub(crate) use monitor::HealthMonitor;
pub(crate) use report::NodeReport;
pub(super) use report::{Presence, ProbeResponse};
