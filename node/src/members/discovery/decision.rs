//! Decides whether this node bootstraps a cluster or joins one.
//!
//! The bootstrap node saves the new cluster's id on its own disk (its *claim*), and then records the id in the first
//! registry. A registry keeps one bootstrap record per name, so two nodes that use the same registries never both
//! bootstrap.
//!
//! Nodes that know a registry by different names may disagree about which registry is first. The bootstrap node
//! therefore also records its cluster in every other reachable registry. If two bootstrap nodes collide there, the
//! lower id wins.

use std::time::Duration;

use log::{info, warn};
use muster_api::registry::{self, BootstrapRecord};
use muster_client::http::{RecordOutcome, Registry};
use uuid::Uuid;

use super::agent::{Discovery, DiscoveryState};
use super::status::ClusterStatus;

/// The delay before asking a registry again to record a bootstrap.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long to wait for [`DiscoveryState`] to show a cluster that a registry has just named in a response. A node
/// without a cluster polls each registry several times within this period.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Persists the bootstrap claim: the id of the cluster that this node has started to bootstrap. Every change is fsynced
/// before its future resolves.
pub trait BootstrapClaimStore {
    /// A disk error, which aborts [`Discovery::decide_bootstrap_or_join`].
    type Error: Send;

    /// Returns the id of the cluster that this node started to bootstrap, possibly before a restart.
    fn load_claim(&self) -> impl Future<Output = Option<Uuid>> + Send;

    /// Whether this node may accept a registry's offer to bootstrap now. The node may know of an existing cluster that
    /// the registries do not.
    fn may_claim_bootstrap(&self) -> impl Future<Output = bool> + Send;

    /// Generates a new cluster id, saves it, and returns it.
    fn create_claim(&self) -> impl Future<Output = Result<Uuid, Self::Error>> + Send;

    /// Deletes the saved id, which must never be used again.
    fn delete_claim(&self) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// The result of [`Discovery::decide_bootstrap_or_join`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// This node bootstraps the cluster. Its claim stays on disk until the caller deletes it.
    Bootstrap {
        /// The cluster.
        cluster_id: Uuid,
    },
    /// A cluster exists. This node may only save the id after that cluster has admitted it. Until then, the caller must
    /// watch [`Discovery::subscribe_state`], because the registries may report a different cluster later.
    Join {
        /// The cluster.
        cluster_id: Uuid,
    },
}

/// What to do after a registry refuses to record a bootstrap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextStep {
    /// Join the other cluster, which already exists or whose bootstrap node wins.
    Join(Uuid),
    /// Retry later: the competing bootstrap node will abandon its cluster, or an operator must resolve the conflict.
    Retry,
}

/// Chooses the next step after a registry has refused to record this node's bootstrap. `decides` is true if that
/// registry is the first in alphabetical order, and therefore chooses the bootstrap node.
fn next_step_after_refusal(me: Uuid, recorded: Option<registry::ExistingCluster>, decides: bool) -> NextStep {
    match recorded {
        Some(registry::ExistingCluster { bootstrap_node: Some(bootstrap_node), .. })
            if !decides && bootstrap_node >= me =>
        {
            NextStep::Retry
        }
        Some(registry::ExistingCluster { cluster_id, .. }) => NextStep::Join(cluster_id),
        None => NextStep::Retry,
    }
}

impl Discovery {
    /// Waits, without a timeout, until it is decided whether this node bootstraps or joins. Only a node without a
    /// cluster may call this method, and calls must not overlap. The method is cancel safe, because the claim is saved
    /// on disk.
    ///
    /// If the cluster to join [disappears](Discovery::wait_until_cluster_is_gone) before it admits this node, call this
    /// again. Once the node is a member, tell the registries with [`Discovery::update_registration`].
    pub async fn decide_bootstrap_or_join<C: BootstrapClaimStore>(&self, claims: &C) -> Result<Decision, C::Error> {
        let mut states = self.subscribe_state();
        let mut logged = String::new();
        loop {
            let state = states.borrow_and_update().clone();
            let claim = claims.load_claim().await;

            // Find the clusters that the registries know, apart from the one that this node has claimed.
            let known = match &state.status {
                ClusterStatus::Cluster(id) => std::slice::from_ref(id),
                ClusterStatus::Conflict(ids) => ids,
                ClusterStatus::Pending
                | ClusterStatus::Unreachable(_)
                | ClusterStatus::Waiting(_)
                | ClusterStatus::MayBootstrap => &[],
            };
            let others: Vec<Uuid> = known.iter().copied().filter(|id| Some(*id) != claim).collect();
            let join = match (others.as_slice(), claim) {
                // Exactly one other cluster exists: join it.
                ([other], _) => Some(*other),
                // This node has a claim and no competitor: try to record the claim.
                ([], Some(id)) if state.status != ClusterStatus::Pending => {
                    match self.record_bootstrap_in_registries(id).await {
                        Ok(()) => {
                            info!(
                                event = "bootstrap", cluster:% = id;
                                "bootstrapping cluster {id}, as recorded in the registry"
                            );
                            return Ok(Decision::Bootstrap { cluster_id: id });
                        }
                        Err((NextStep::Join(other), _)) => Some(other),
                        Err((NextStep::Retry, why)) => {
                            if logged != why {
                                info!(reason:% = why; "the bootstrap of cluster {id} is not recorded yet: {why}");
                                logged = why;
                            }
                            let _: Result<_, _> = tokio::time::timeout(RETRY_DELAY, states.changed()).await;
                            continue;
                        }
                    }
                }
                // The registry allows this node to bootstrap. Save a claim on disk, which the next iteration records in
                // the registries.
                ([], None) if state.status == ClusterStatus::MayBootstrap => {
                    if claims.may_claim_bootstrap().await {
                        claims.create_claim().await?;
                    } else {
                        let _: Result<_, _> = tokio::time::timeout(RETRY_DELAY, states.changed()).await;
                    }
                    continue;
                }
                // This node may not bootstrap yet, or the registries know several clusters. Wait for a change.
                _ => None,
            };

            // Give up any claim before joining another cluster.
            if let Some(other) = join {
                if let Some(id) = claim {
                    info!(
                        peer_cluster:% = other;
                        "cluster {other} was bootstrapped first; abandoning cluster {id} to join it"
                    );
                    claims.delete_claim().await?;
                    self.delete_bootstrap_record(id).await;
                }
                return Ok(Decision::Join { cluster_id: other });
            }
            if states.changed().await.is_err() {
                // The agent was stopped, so there will never be a decision, and the caller is about to be dropped.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until an operator has deleted this cluster's record, or the registries know a different cluster. The
    /// caller must then call [`Discovery::decide_bootstrap_or_join`] again.
    ///
    /// An unreachable registry or a conflict does not end the wait. Neither does a registry that knows no cluster,
    /// because the registry may have lost its data while all members are down.
    pub async fn wait_until_cluster_is_gone(&self, cluster_id: Uuid) {
        let is_unknown =
            |state: &DiscoveryState| matches!(state.status, ClusterStatus::Waiting(_) | ClusterStatus::MayBootstrap);
        let is_gone = |state: &DiscoveryState| match state.status {
            ClusterStatus::Waiting(_) | ClusterStatus::MayBootstrap => {
                state.is_record_deleted || state.replaced_clusters.contains(&cluster_id)
            }
            ClusterStatus::Cluster(id) => id != cluster_id,
            ClusterStatus::Pending | ClusterStatus::Unreachable(_) | ClusterStatus::Conflict(_) => false,
        };
        let mut states = self.subscribe_state();
        // The caller may have learned `cluster_id` directly from a registry that refused this node's bootstrap, so
        // `DiscoveryState` may not show that cluster yet. Wait briefly until it does.
        let is_known = |state: &DiscoveryState| state.status == ClusterStatus::Cluster(cluster_id);
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, states.wait_for(is_known)).await;
        let mut warned = false;
        loop {
            let news = states.wait_for(|state| is_gone(state) || (!warned && is_unknown(state))).await;
            match news.map(|state| is_gone(&state)) {
                Ok(true) => return,
                Ok(false) => {
                    warn!(
                        peer_cluster:% = cluster_id;
                        "the registry no longer knows cluster {cluster_id}; this node keeps waiting for it. If that \
                         cluster is permanently lost, run `muster registry {} --forget`",
                        self.subscribe_state().borrow().command_flags
                    );
                    warned = true;
                }
                // The agent was stopped, so the caller is about to be dropped.
                Err(_) => std::future::pending().await,
            }
        }
    }

    /// Records the bootstrap in the first registry, and then in all other reachable registries.
    async fn record_bootstrap_in_registries(&self, cluster_id: Uuid) -> Result<(), (NextStep, String)> {
        let Some((first, others)) = self.shared.registries.split_first() else { return Ok(()) };
        self.record_bootstrap_in_registry(first, cluster_id, true).await?;
        let others = others.iter().map(|registry| self.record_bootstrap_in_registry(registry, cluster_id, false));
        futures_util::future::join_all(others).await.into_iter().collect()
    }

    async fn record_bootstrap_in_registry(
        &self,
        registry: &Registry,
        cluster_id: Uuid,
        decides: bool,
    ) -> Result<(), (NextStep, String)> {
        let me = self.shared.id;
        match registry.record(&self.cluster_name(), &BootstrapRecord { cluster_id, bootstrap_node: me }).await {
            Ok(RecordOutcome::Conflict(recorded)) => {
                let other = recorded
                    .map_or_else(|| "several clusters".to_owned(), |other| format!("cluster {}", other.cluster_id));
                let why = format!("registry {} knows {other} under this name", registry.endpoint());
                Err((next_step_after_refusal(me, recorded, decides), why))
            }
            Err(error) if decides => Err((NextStep::Retry, error.to_string())),
            Ok(RecordOutcome::Stored) | Err(_) => Ok(()),
        }
    }

    /// Deletes the bootstrap record of a cluster that this node has abandoned.
    async fn delete_bootstrap_record(&self, cluster_id: Uuid) {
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
        futures_util::future::join_all(released).await;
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
                } else if next_step_after_refusal(id(bootstrap_node), Some(other), step[bootstrap_node] == 0)
                    == NextStep::Retry
                {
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
