//! Asks the other clusters that a member meets whether they have replaced its cluster, and reports them.
//!
//! It does not matter whether a registry, `--join`, a remembered address or a call has led to the other cluster.
//!
//! | the other cluster | both have a leader | otherwise |
//! |---|---|---|
//! | has replaced this one, as an operator has stated | this node is fenced | this node is fenced |
//! | has replaced this one by `--restore-if-empty`, or cannot prove its claim | split brain | a warning |
//! | was replaced by this one, or has replaced the same cluster | split brain | a warning |
//! | is a member of this one that has [lost its disk](super::lost_disk) | critical | critical |
//! | is unrelated | a note, or a warning if `--join` names it | the same |
//!
//! A fence is stored on the node's disk, so it outlasts a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use muster_api::health::{Code, Condition, Level};
use muster_common::tasks::join_all;
use muster_common::warnings;
use muster_doctor::LOST_DISK_ADVICE;
use muster_replication::peers::ReportedCluster;
use muster_replication::peers::greeting::{ClusterInfo, MissingMember};
use muster_replication::raft::Replication;
use muster_store::datadir::identity::{IdentityError, Takeover};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::ClusterJoiner;
use super::known_peers::MAX_SAVED_PEERS;
use super::lost_disk::list_missing_members;
use crate::members::address::resolve_all;
use crate::members::context::NodeContext;
use crate::members::discovery::{ClusterStatus, Discovery};

/// The pause between two rounds doubles from the minimum to the maximum, as long as no other node appears.
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(15);
/// The most nodes from gossip that are asked in one round. Any node can speak for its cluster.
const MAX_FOREIGN_NODES: usize = 8;
/// How long a node waits for its disk before it is fenced only in memory, and until it tries the disk again.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);

const SPLIT_BRAIN_ADVICE: &str = "Stop the clients of one cluster, save its data with `muster backup`, and stop its \
    nodes. Delete nothing. See \"If both clusters have taken writes\" in docs/operations/losing-a-site.md.";
const RELATIVE_ADVICE: &str = "Keep only one of the two running, and delete nothing yet. See \
    docs/operations/losing-a-site.md.";
const FENCED_NEIGHBOR_ADVICE: &str = "It may have writes that this cluster lacks. To save them and bring the node back, \
    see \"When the first site returns\" in docs/operations/losing-a-site.md.";
const JOIN_ADVICE: &str = "If the address has a new owner, remove it from --join. If both were meant to be one \
    cluster, delete nothing yet, and see docs/operations/identity.md.";
const NEIGHBOR_ADVICE: &str = "An address probably has a new owner, which does no harm. If both were meant to be one \
    cluster, delete nothing yet, and see docs/operations/identity.md.";

/// What gossip and the registries know about other clusters.
#[derive(PartialEq, Eq)]
struct Sightings {
    /// The peer addresses of their nodes.
    addresses: BTreeSet<String>,
    /// The members of this cluster that are down, and whose addresses may have new owners.
    missing: BTreeSet<Uuid>,
    /// Whether the first request to a registry is still running.
    is_pending: bool,
}

impl ClusterJoiner {
    /// Runs from the moment that this node has a cluster until it stops.
    pub(super) async fn watch_neighbors(&self) {
        let saved = self.context.saved_peer_addresses().await;
        let mut cluster_id = self.storage.subscribe_cluster_id();
        let Ok(Some(own)) = cluster_id.wait_for(Option::is_some).await.map(|id| *id) else { return };
        let mut pause = MIN_PAUSE;
        loop {
            let sightings = self.sightings(own);
            // A member that has disappeared may have become the successor, in a recovery.
            let list = self.replication.view.member_list();
            let down = list.members.values().filter(|member| !member.state.is_live()).take(MAX_SAVED_PEERS);
            let mut names = BTreeSet::from_iter(down.map(|member| member.peer.to_string()));
            names.extend(self.context.flags.join.iter().chain(&saved).chain(&sightings.addresses).cloned());
            let missing = self.describe_missing_members(&sightings.missing).await;
            names.extend(missing.keys().map(SocketAddr::to_string));
            // Check each name by itself, so that a slow lookup does not give the survivors time to elect a leader.
            let checks = names.iter().map(|name| self.check_neighbors_at(own, name, &sightings, &missing));
            let mut found = join_all(checks).await.concat();
            found.extend(self.check_for_fenced_members().map(|warning| (own, warning)));
            self.publish_neighbors(found);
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
        let missing = list_missing_members(&self.replication.view);
        Sightings { addresses: met.chain(listed.map(|seed| seed.peer)).collect(), missing, is_pending }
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

    async fn check_neighbors_at(
        &self,
        own: Uuid,
        name: &str,
        sightings: &Sightings,
        missing: &BTreeMap<SocketAddr, MissingMember>,
    ) -> Vec<(Uuid, Condition)> {
        let is_in_join = self.context.flags.join.iter().any(|it| it == name);
        let mut addresses = resolve_all([name.to_owned()]).await;
        let list = self.replication.view.member_list();
        addresses.retain(|address| {
            let has_member = list.members.values().any(|it| it.peer == *address && it.state.is_live());
            !has_member || sightings.addresses.contains(&address.to_string())
        });
        let checks = addresses.into_iter().map(|at| self.check_neighbor(own, at, missing.get(&at), is_in_join));
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Asks the node at `address` about its cluster. Fences this node, or returns that cluster and a warning about it.
    async fn check_neighbor(
        &self,
        own: Uuid,
        address: SocketAddr,
        missing: Option<&MissingMember>,
        is_in_join: bool,
    ) -> Option<(Uuid, Condition)> {
        let (_, ReportedCluster::Member(theirs)) =
            self.replication.peers.query_node_in_place_of(address, missing.cloned()).await?
        else {
            return None;
        };
        let view = &self.replication.view;
        if theirs.id == own || view.is_fenced() {
            return None;
        }
        if theirs.fences.contains(&own) {
            let takeover = Takeover { successor: theirs.id, replaces: theirs.replaces, address, is_accident: false };
            fence(&self.context, &self.replication, takeover).await;
            return None;
        }
        if let Some(MissingMember { name, .. }) = missing.filter(|_| theirs.is_accidental) {
            let what = format!(
                "{name} has returned at {address} without its data, and bootstrapped a second cluster, {}. It is fenced \
                 now, but may have served clients before",
                theirs.id
            );
            return Some((theirs.id, Code::SECOND_CLUSTER.critical(what, LOST_DISK_ADVICE)));
        }
        let replaces = self.replication.ancestry.replaced_clusters();
        let ours = ClusterInfo { id: own, replaces, has_leader: view.leader().is_some(), ..ClusterInfo::default() };
        Some((theirs.id, describe_neighbor(&ours, &theirs, address, is_in_join)))
    }

    /// Reports a split brain if this cluster has a leader although a takeover has fenced some of its nodes.
    fn check_for_fenced_members(&self) -> Option<Condition> {
        let view = &self.replication.view;
        let list = view.member_list();
        let fenced = list.members.values().find(|member| member.state.is_live() && member.metadata.is_fenced)?;
        let what = format!(
            "split brain: another cluster has replaced this one and fenced {}, but this one has a leader",
            fenced.metadata.name
        );
        let warning = Code::SPLIT_BRAIN.critical(what, SPLIT_BRAIN_ADVICE);
        (view.leader().is_some() && !view.is_fenced()).then_some(warning)
    }

    /// Once this node is fenced, tells gossip and the registries, and makes sure that the fence is on its disk.
    pub(super) async fn persist_and_announce_fence(&self) {
        let mut eligibility = self.replication.guard.eligibility();
        let fenced = eligibility.wait_for(|now| now.takeover().is_some()).await;
        let Some(takeover) = fenced.ok().and_then(|now| now.takeover().cloned()) else { return };
        self.gossip.own_metadata.send_modify(|own| own.is_fenced = true);
        if let Some(discovery) = &self.context.discovery {
            discovery.update_registration(|registration| registration.fenced = true);
        }
        loop {
            let saved = save_takeover(&self.context, takeover.clone()).await;
            warnings::track_task("record that this node is fenced", &saved);
            if saved.is_ok() {
                return;
            }
            sleep(SAVE_TIMEOUT).await;
        }
    }

    /// Publishes the most severe warning about each cluster.
    fn publish_neighbors(&self, mut found: Vec<(Uuid, Condition)>) {
        found.sort_by_key(|(_, warning)| warning.level);
        let neighbors = BTreeMap::from_iter(found);
        self.connectivity.send_modify(|published| {
            for (cluster, Condition { code, level, what, advice, .. }) in &neighbors {
                if published.neighbors.get(cluster).is_some_and(|known| known.level >= *level) {
                    continue;
                }
                match level {
                    Level::Critical => log::error!(event = code.as_str(), peer_cluster:% = cluster; "{what}. {advice}"),
                    _ => log::warn!(event = "other_cluster", peer_cluster:% = cluster; "{what}. {advice}"),
                }
            }
            published.neighbors = neighbors;
        });
    }
}

/// Fences this node. It saves the fence first, so that a node that was seen to be fenced is still fenced after a crash.
pub(super) async fn fence(context: &NodeContext, replication: &Replication, takeover: Takeover) {
    let _: Result<_, _> = timeout(SAVE_TIMEOUT, save_takeover(context, takeover.clone())).await;
    replication.guard.fence(takeover);
}

async fn save_takeover(context: &NodeContext, takeover: Takeover) -> Result<(), IdentityError> {
    context.with_identity(move |identity| identity.set_takeover(takeover)).await
}

/// Returns the warning about the cluster `theirs`, which has a node at `address`, and does not fence this node.
fn describe_neighbor(ours: &ClusterInfo, theirs: &ClusterInfo, address: SocketAddr, is_in_join: bool) -> Condition {
    let what = format!("the node at {address} is part of another cluster of this name, {}", theirs.id);
    let relation = if theirs.replaces.contains(&ours.id) {
        "which claims to have replaced this cluster"
    } else if ours.replaces.contains(&theirs.id) {
        "which this cluster has replaced"
    } else if ours.replaces.iter().any(|id| theirs.replaces.contains(id)) {
        "which has replaced the same cluster as this one"
    } else if is_in_join {
        return Code::OTHER_CLUSTER.warning(format!("{what}, although --join names it"), JOIN_ADVICE);
    } else {
        return Code::OTHER_CLUSTER.note(format!("{what}; the two never merge"), NEIGHBOR_ADVICE);
    };
    if theirs.is_fenced {
        Code::OTHER_CLUSTER.warning(format!("{what}, {relation}; that node is fenced"), FENCED_NEIGHBOR_ADVICE)
    } else if ours.has_leader && theirs.has_leader {
        let what = format!("split brain: {what}, {relation}, and both have a leader");
        Code::SPLIT_BRAIN.critical(what, SPLIT_BRAIN_ADVICE)
    } else {
        Code::OTHER_CLUSTER.warning(format!("{what}, {relation}"), RELATIVE_ADVICE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn related_clusters_that_both_have_a_leader_are_critical() {
        let cluster = |id, replaces: &[u128], has_leader| ClusterInfo {
            id: Uuid::from_u128(id),
            replaces: replaces.iter().copied().map(Uuid::from_u128).collect(),
            has_leader,
            ..ClusterInfo::default()
        };
        for (case, ours, theirs, level) in [
            ("a successor", cluster(1, &[], true), cluster(2, &[1], true), Level::Critical),
            ("a predecessor", cluster(3, &[2, 1], true), cluster(1, &[], true), Level::Critical),
            ("two successors", cluster(2, &[1], true), cluster(3, &[1], true), Level::Critical),
            ("a predecessor without a quorum", cluster(2, &[1], true), cluster(1, &[], false), Level::Warning),
            ("a clone", cluster(2, &[1], true), cluster(3, &[], true), Level::Note),
        ] {
            assert_eq!(describe_neighbor(&ours, &theirs, ([10, 0, 0, 1], 8051).into(), false).level, level, "{case}");
        }
    }
}
