//! The registries' part in the decision whether this node bootstraps a cluster or joins one.
//!
//! The bootstrap node saves the new cluster's id on its own disk (its *claim*), and then records the id in the first
//! registry. A registry keeps one bootstrap record per name, so two nodes that use the same registries never both
//! bootstrap.
//!
//! Nodes that know a registry by different names may disagree about which registry is first. The bootstrap node
//! therefore also records its cluster in every other reachable registry. If two bootstrap nodes collide there, the
//! lower id wins.

use std::time::Duration;

use log::warn;
use muster_api::registry::{self, BootstrapRecord};
use muster_client::{RecordOutcome, Registry};
use muster_common::tasks::join_all;
use uuid::Uuid;

use super::agent::{Discovery, DiscoveryState};
use super::status::ClusterStatus;

/// How long to wait for [`DiscoveryState`] to show a cluster that a registry has just named in a response. A node
/// without a cluster polls each registry several times within this period.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// What the registries advise a node without a cluster to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Advice {
    /// Save a claim unless there is one, and then call [`Discovery::record_bootstrap`].
    Bootstrap,
    /// Give up any claim, and wait until this cluster admits the node.
    Join(Uuid),
    /// Keep waiting for this cluster, although the registries no longer know it. They may have lost their data while
    /// all members are down.
    Forgotten(Uuid),
    /// Wait for the reason in [`DiscoveryState::summary`].
    Wait,
}

/// Why the registries have not recorded a bootstrap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BootstrapRefusal {
    /// This other cluster already exists, or its bootstrap node wins.
    OtherCluster(Uuid),
    /// A registry is unreachable, a competing node will give up, or an operator must resolve a conflict.
    NotYet(String),
}

impl DiscoveryState {
    /// Returns the advice for a node without a cluster. `awaited` remembers, from one call to the next, which cluster the
    /// node was told to join.
    pub(crate) fn advise(&self, claim: Option<Uuid>, awaited: &mut Option<Uuid>) -> Advice {
        let known = match &self.status {
            ClusterStatus::Pending => return Advice::Wait,
            ClusterStatus::Cluster(id) => std::slice::from_ref(id),
            ClusterStatus::Conflict(ids) => ids,
            ClusterStatus::Unreachable(_) => &[],
            ClusterStatus::Waiting(_) | ClusterStatus::MayBootstrap => {
                // A cluster is gone only if an operator says so, by deleting its record or by restoring its backup.
                awaited.take_if(|id| self.is_record_deleted || self.replaced_clusters.contains(id));
                if let Some(id) = *awaited {
                    return Advice::Forgotten(id);
                }
                &[]
            }
        };
        let others: Vec<Uuid> = known.iter().copied().filter(|id| Some(*id) != claim).collect();
        match others[..] {
            [other] => Advice::Join(*awaited.insert(other)),
            [] if claim.is_some() || self.status == ClusterStatus::MayBootstrap => Advice::Bootstrap,
            _ => Advice::Wait,
        }
    }
}

/// Returns the cluster to which this node must give way after a registry has refused to record its bootstrap, or `None`
/// if it should try again. `decides` is true if that registry is the first in alphabetical order, and therefore chooses
/// the bootstrap node.
fn find_winning_cluster(me: Uuid, recorded: Option<registry::ExistingCluster>, decides: bool) -> Option<Uuid> {
    let other = recorded?;
    (decides || other.bootstrap_node.is_none_or(|node| node < me)).then_some(other.cluster_id)
}

impl Discovery {
    /// Records the bootstrap in the first registry, and then in all other reachable registries.
    ///
    /// # Errors
    /// Unless this node may now bootstrap the cluster.
    pub(crate) async fn record_bootstrap(&self, cluster_id: Uuid) -> Result<(), BootstrapRefusal> {
        let Some((first, others)) = self.shared.registries.split_first() else { return Ok(()) };
        self.record_bootstrap_in_registry(first, cluster_id, true).await?;
        let others = others.iter().map(|registry| self.record_bootstrap_in_registry(registry, cluster_id, false));
        join_all(others).await.into_iter().collect()
    }

    async fn record_bootstrap_in_registry(
        &self,
        registry: &Registry,
        cluster_id: Uuid,
        decides: bool,
    ) -> Result<(), BootstrapRefusal> {
        let me = self.shared.id;
        match registry.record(&self.cluster_name(), &BootstrapRecord::new(cluster_id, me)).await {
            Ok(RecordOutcome::Conflict(recorded)) => {
                let other = recorded
                    .map_or_else(|| "several clusters".to_owned(), |other| format!("cluster {}", other.cluster_id));
                let why = format!("registry {} knows {other} under this name", registry.endpoint());
                let winner = find_winning_cluster(me, recorded, decides);
                Err(winner.map_or(BootstrapRefusal::NotYet(why), BootstrapRefusal::OtherCluster))
            }
            Err(error) if decides => Err(BootstrapRefusal::NotYet(error.to_string())),
            Ok(RecordOutcome::Stored) | Err(_) => Ok(()),
        }
    }

    /// Deletes the bootstrap record of a cluster that this node has abandoned in favor of `winner`.
    pub(crate) async fn abandon_bootstrap(&self, cluster_id: Uuid, winner: Uuid) {
        let cluster = self.cluster_name();
        let released = self.shared.registries.iter().map(|registry| async {
            if let Err(error) = registry.release(&cluster, cluster_id).await {
                warn!(
                    registry = registry.endpoint(), error:%;
                    "registry {} may still have a record of cluster {cluster_id}, which was never bootstrapped \
                     ({error})",
                    registry.endpoint()
                );
            }
        });
        join_all(released).await;
        // The caller may know the winner only from a refusal. Without this wait, it would be advised to bootstrap again.
        let mut states = self.subscribe_state();
        let caught_up = states.wait_for(|state| state.status == ClusterStatus::Cluster(winner));
        let _: Result<_, _> = tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Two bootstrap nodes and two registries. Each node has a first registry of its own, as when they know the
    /// registries by different names. A digit of `order` says which node takes its next step; a step is one request.
    #[test]
    fn never_two_clusters_in_any_order_of_requests() {
        for order in 0..1_u32 << 16 {
            let mut held: [Option<usize>; 2] = [None; 2];
            let mut step = [0; 2];
            let mut bootstrapped = BTreeSet::new();
            let mut wait_until_gone = [false; 2];
            let steps = (0..16).map(|digit| (order >> digit & 1) as usize).chain((0..16).map(|digit| digit % 2));
            for bootstrap_node in steps {
                if wait_until_gone[bootstrap_node] || bootstrapped.contains(&bootstrap_node) {
                    continue;
                }
                let registry = (bootstrap_node + step[bootstrap_node]) % 2;
                let holder = *held[registry].get_or_insert(bootstrap_node);
                let id = |n: usize| Uuid::from_u128(n as u128 + 1);
                let other = registry::ExistingCluster { cluster_id: id(holder + 10), bootstrap_node: Some(id(holder)) };
                if holder == bootstrap_node {
                    step[bootstrap_node] += 1;
                } else if find_winning_cluster(id(bootstrap_node), Some(other), step[bootstrap_node] == 0).is_none() {
                    step[bootstrap_node] = 0;
                } else {
                    wait_until_gone[bootstrap_node] = true;
                    held.iter_mut().filter(|holder| **holder == Some(bootstrap_node)).for_each(|holder| *holder = None);
                }
                if step[bootstrap_node] == 2 {
                    bootstrapped.insert(bootstrap_node);
                }
            }
            assert_eq!(bootstrapped.len(), 1, "order {order:b}: {bootstrapped:?}, {wait_until_gone:?}");
        }
    }
}
