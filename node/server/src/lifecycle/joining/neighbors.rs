//! Reports the other clusters that a member meets, and asks them whether they have replaced its cluster.
//!
//! | the other cluster is found | it claims to have replaced this cluster | it does not |
//! |---|---|---|
//! | in a registry | the vote guard stops the voter | the registry agent reports the conflict |
//! | through `--join` | a warning; a starting voter waits unless a running member has seen a quorum since | a warning, because `--join` is wrong |
//! | at a remembered address, or it calls | a warning | a note |
//!
//! A drill that was restored from this cluster's backup makes the same claim, so no warning advises giving up data. A
//! true survivor has no quorum, and gives the warning as the reason why it has no leader.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use muster_api::health::{Level, Warning, WarningKind};
use muster_common::tasks::join_all;
use muster_replication::peers::ReportedCluster;
use tokio::sync::watch;
use tokio::time::timeout;
use uuid::Uuid;

use super::ClusterJoiner;
use crate::members::address::resolve_all;
use crate::members::discovery::{ClusterStatus, Discovery};

/// The pause between two rounds doubles from the minimum to the maximum, as long as no other node appears.
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(15);
/// The most nodes from gossip that are asked in one round. Any node can speak for its cluster.
const MAX_FOREIGN_NODES: usize = 8;

const CLAIM_ADVICE: &str = "If the other cluster is only a drill, both can keep running, but remove its address from \
    --join. Otherwise see \"If a lost disk turns up again\" in docs/operations/recovery.md.";
const SURVIVOR_ADVICE: &str = "If that cluster was meant to be replaced, see \"If a lost disk turns up again\" in \
    docs/operations/recovery.md. If this cluster is only a copy, both can keep running.";
const JOIN_ADVICE: &str = "If the address has a new owner, remove it from --join. If both were meant to be one \
    cluster, delete nothing yet, and see docs/operations/identity.md.";
const NEIGHBOR_ADVICE: &str = "An address probably has a new owner, which does no harm. If both were meant to be one \
    cluster, delete nothing yet, and see docs/operations/identity.md.";

/// What gossip and the registries know about other clusters.
#[derive(PartialEq, Eq)]
struct Sightings {
    /// The peer addresses of their nodes.
    addresses: BTreeSet<String>,
    /// The clusters that the registries know under this node's cluster name.
    registered: Vec<Uuid>,
    /// Whether the first request to a registry is still running.
    is_pending: bool,
}

impl ClusterJoiner {
    /// Runs from the moment that this node has a cluster until it stops.
    pub(super) async fn watch_neighbors(&self) {
        let mut cluster_id = self.storage.subscribe_cluster_id();
        let Ok(Some(own)) = cluster_id.wait_for(Option::is_some).await.map(|id| *id) else { return };
        let mut pause = MIN_PAUSE;
        loop {
            let sightings = self.sightings(own);
            // Check each name by itself, so that a slow lookup does not give the survivors time to elect a leader.
            let names = BTreeSet::from_iter(self.context.flags.join.iter().chain(&sightings.addresses));
            let checks = names.into_iter().map(|name| self.check_neighbors_at(own, name, &sightings));
            self.publish_neighbors(join_all(checks).await.concat());
            if !sightings.is_pending {
                self.replication.guard.finish_search_for_successor();
            }
            pause = match timeout(pause, self.wait_for_other_sightings(own, &sightings)).await {
                Ok(()) => MIN_PAUSE,
                Err(_) => MAX_PAUSE.min(pause * 2),
            };
        }
    }

    fn sightings(&self, own: Uuid) -> Sightings {
        let list = self.replication.view.member_list();
        let state = self.context.discovery.as_ref().map(|it| it.subscribe_state().borrow().clone()).unwrap_or_default();
        let met = list.foreign_nodes(Some(own)).take(MAX_FOREIGN_NODES).map(|node| node.peer.to_string());
        let listed = state.seeds.into_iter().filter(|seed| seed.cluster_id.is_some_and(|id| id != own));
        let is_pending = self.context.discovery.is_some() && matches!(state.status, ClusterStatus::Pending);
        let registered = match state.status {
            ClusterStatus::Cluster(id) => vec![id],
            ClusterStatus::Conflict(ids) => ids,
            _ => Vec::new(),
        };
        Sightings { addresses: met.chain(listed.map(|seed| seed.peer)).collect(), registered, is_pending }
    }

    async fn wait_for_other_sightings(&self, own: Uuid, before: &Sightings) {
        let mut members = self.gossip.members.clone();
        let mut registries = self.context.discovery.as_ref().map(Discovery::subscribe_state);
        while self.sightings(own) == *before {
            tokio::select! {
                Ok(()) = members.changed() => {}
                Some(Ok(())) = OptionFuture::from(registries.as_mut().map(watch::Receiver::changed)) => {}
                else => std::future::pending().await,
            }
        }
    }

    async fn check_neighbors_at(&self, own: Uuid, name: &str, sightings: &Sightings) -> Vec<(Uuid, Warning)> {
        let is_in_join = self.context.flags.join.iter().any(|it| it == name);
        let mut addresses = resolve_all([name.to_owned()]).await;
        let list = self.replication.view.member_list();
        addresses.retain(|address| {
            let has_member = list.members.values().any(|it| it.peer == *address && it.state.is_live());
            !has_member || sightings.addresses.contains(&address.to_string())
        });
        let checks = addresses.into_iter().map(|at| self.check_neighbor(own, at, is_in_join, &sightings.registered));
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Returns the cluster of the node at `address` and a warning about it, unless that cluster is `own`.
    async fn check_neighbor(
        &self,
        own: Uuid,
        address: SocketAddr,
        is_in_join: bool,
        registered: &[Uuid],
    ) -> Option<(Uuid, Warning)> {
        let peers = &self.replication.peers;
        let (id, theirs) = match peers.query_node_identity(address).await? {
            (id, ReportedCluster::Member(theirs)) if theirs != own => (id, theirs),
            _ => return None,
        };
        let is_registered = registered.contains(&theirs);
        let is_configured = is_in_join || is_registered;
        if is_configured {
            // The other node needs this node's metadata to tell which of two restores was the later one.
            let _: Result<_, _> = self.gossip.cluster.exchange_with(address).await;
        }
        let claim = peers.query_replacement(id, address, own).await;
        if let Some(ago) = claim.filter(|_| is_configured) {
            self.replication.guard.handle_replacement_claim(own, theirs, ago, is_registered);
        }
        let (level, detail, advice) = match claim {
            Some(_) if is_registered => (
                Level::Critical,
                ", which has replaced this node's cluster",
                "See \"If a lost disk turns up again\" in docs/operations/recovery.md.",
            ),
            Some(_) => (Level::Warning, ", which says that it has replaced this node's cluster", CLAIM_ADVICE),
            None if self.replication.ancestry.replaced_clusters().contains(&theirs) => {
                (Level::Warning, ", from which this cluster was restored or recovered", SURVIVOR_ADVICE)
            }
            None if is_in_join => (Level::Warning, ", although --join names it", JOIN_ADVICE),
            None => (Level::Note, "; the two never merge", NEIGHBOR_ADVICE),
        };
        let what = format!("the node at {address} is part of another cluster of this name, {theirs}{detail}");
        Some((theirs, Warning { level, ..Warning::new(WarningKind::Peer, what, advice) }))
    }

    /// Publishes the most severe warning about each cluster.
    fn publish_neighbors(&self, mut found: Vec<(Uuid, Warning)>) {
        found.sort_by_key(|(_, warning)| warning.level);
        let neighbors = BTreeMap::from_iter(found);
        self.connectivity.send_modify(|published| {
            for (cluster, Warning { level, what, advice, .. }) in &neighbors {
                if published.neighbors.get(cluster).is_none_or(|known| known.level < *level) {
                    log::warn!(event = "other_cluster", peer_cluster:% = cluster; "{what}. {advice}");
                }
            }
            published.neighbors = neighbors;
        });
    }
}
