//! The health of the cluster: which nodes it can afford to lose, in `/kv` and in the ring.
//!
//! ```text
//! replication's probes ──> ReplicaHealth ──> ClusterHealth ──> /readyz/ring, status, doctor, metrics
//!                          with the layout   (pure)       └──> safe-to-stop, removals, rebuilds, joining
//! ```
//!
//! Every signal that concerns the ring comes from a [`ClusterHealth`], so they all follow the same rules.

mod blocker;
mod model;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use blocker::{Blocker, RingDependence};
pub(crate) use model::ClusterHealth;
use muster_replication::raft::health::ReplicaHealth;
use muster_replication::raft::{ClusterView, Replication};
use uuid::Uuid;

impl ClusterHealth {
    pub(crate) fn new(replicas: &ReplicaHealth) -> Self {
        Self { replicas: replicas.clone() }
    }

    /// Returns the health according to the latest probes. Does not wait for any other node.
    pub(crate) fn cached(replication: &Replication) -> Self {
        Self { replicas: replication.health.cached_health() }
    }
}

/// Explains why the cluster needs the member `id`, if it does. This is the node's [`RemovalRule`](muster_replication::raft::RemovalRule).
pub(crate) fn object_to_removal(view: &ClusterView, replicas: &ReplicaHealth, id: Uuid) -> Option<String> {
    let blocker = ClusterHealth::new(replicas).find_removal_blocker(id)?;
    Some(blocker.describe(|id| view.name_with_short_id(id)))
}
