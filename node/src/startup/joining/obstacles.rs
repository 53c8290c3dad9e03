//! The reasons why a node without a cluster must not bootstrap a cluster, even if it was chosen as the bootstrap node.
//!
//! | this node | it finds | it waits until |
//! |---|---|---|
//! | any | a member of a cluster | that cluster admits it |
//! | empty | a restored node | that node has bootstrapped the cluster |
//! | empty | an archive with data, or no access to the archive | the archive is restored, or turns out to be empty |
//! | restored | its predecessor, or the cluster of an earlier restore | it is restarted, because that cluster may be down only for a moment |
//! | restored | a cluster or a node with other data | that cluster or node is gone |
//!
//! Gossip may not have reached every seed yet, so the node queries each seed directly.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::ClusterJoiner;
use super::archive::ArchiveVerdict;
use crate::members::member_list::MemberList;
use crate::members::restored::RestoredData;
use crate::peers::ReportedCluster;

/// How long a name may take to resolve.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A node that has just responded to a direct request.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProbedNode {
    address: SocketAddr,
    pub(super) id: Uuid,
    cluster: ReportedCluster,
}

/// Why a restored node must not use its data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum RestoreConflict {
    #[error(
        "this node was restored from a backup, but has found cluster {cluster} still running at {address}. To replace \
         that cluster, stop all its nodes and then restart this node. To join it instead, start this node with an \
         empty data directory. To inspect the backup, restore it with --isolated"
    )]
    Predecessor { cluster: Uuid, address: SocketAddr },
    #[error(
        "this node was restored from a backup, but {0} belongs to a cluster with other data. To use the backup, stop \
         all nodes of that cluster. To join that cluster instead, start this node with an empty data directory"
    )]
    OtherCluster(String),
    #[error(
        "this node and {0} were restored from different files, or with different flags. Stop them, and run the same \
         `muster restore` on both"
    )]
    OtherBackup(String),
}

impl ClusterJoiner {
    /// Explains why this node must not bootstrap a cluster now, or vote for another node to do so. Returns `None` if
    /// nothing prevents a bootstrap.
    pub(super) async fn find_reason_not_to_bootstrap(&self) -> Option<String> {
        self.find_peer_obstacle().await.or_else(|| match &*self.archive_verdict.lock() {
            ArchiveVerdict::Allows => None,
            ArchiveVerdict::Pending => Some("checking whether the archive has data".to_owned()),
            ArchiveVerdict::Forbids(reason) => Some(reason.clone()),
        })
    }

    /// Returns the reason not to bootstrap that other nodes give, if any.
    pub(super) async fn find_peer_obstacle(&self) -> Option<String> {
        let contacts = self.probe_seeds().await;
        let member_list = self.gossip.members.borrow().clone();
        if let Some(conflict) = self
            .context
            .restored
            .as_ref()
            .and_then(|own| detect_restore_conflict(self.gossip.cluster.id(), own, &member_list, &contacts))
        {
            return Some(conflict.to_string());
        }
        for ProbedNode { address, id, cluster } in contacts {
            if !member_list.members.contains_key(&id) {
                let _: Result<_, _> = self.gossip.cluster.add_seeds(vec![address.to_string()]);
            }
            match cluster {
                ReportedCluster::TimedOut => return Some(format!("waiting for a response from the node at {address}")),
                ReportedCluster::Member(cluster) => {
                    return Some(format!(
                        "waiting for cluster {cluster}, which has a node at {address}, to admit this node"
                    ));
                }
                ReportedCluster::NoCluster => {}
            }
            if !member_list.members.contains_key(&id) {
                return Some(format!("waiting for gossip from the node at {address}"));
            }
        }
        None
    }

    /// Returns a message that says this node is waiting for a peer to bootstrap the cluster from a backup. Returns
    /// `None` if no live peer has restored data, or if this node has restored data itself.
    pub(super) fn describe_wait_for_restored_peer(&self) -> Option<String> {
        if self.context.restored.is_some() {
            return None;
        }
        let member_list = self.gossip.members.borrow();
        let mut live = member_list.members.values().filter(|member| member.state.is_live());
        let restored = live.find(|member| member.metadata.restore_id_if_not_joined().is_some())?;
        Some(format!(
            "waiting for {}, which was restored from a backup, to bootstrap the cluster. If this node has no \
             --join, restore the backup here too",
            restored.metadata.name
        ))
    }

    /// Waits until this node finds a cluster or a node that conflicts with its restored data. Never returns if this
    /// node has no restored data.
    pub(super) async fn wait_for_restore_conflict(&self) -> RestoreConflict {
        if self.context.restored.is_none() {
            return std::future::pending().await;
        }
        loop {
            if let Some(conflict) = self.find_restore_conflict().await {
                return conflict;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until `conflict` no longer blocks this node's restored data, or a different conflict has replaced it.
    /// Never returns if the conflict is with the cluster that the restore replaces.
    pub(super) async fn wait_until_restore_conflict_changes(&self, conflict: RestoreConflict) {
        if let RestoreConflict::Predecessor { .. } = conflict {
            return std::future::pending().await;
        }
        while self.find_restore_conflict().await.as_ref() == Some(&conflict) {
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn find_restore_conflict(&self) -> Option<RestoreConflict> {
        let own = self.context.restored.as_ref()?;
        let contacts = self.probe_seeds().await;
        detect_restore_conflict(self.gossip.cluster.id(), own, &self.gossip.members.borrow(), &contacts)
    }

    /// Contacts every seed, and every member of a cluster that gossip considers alive.
    async fn probe_seeds(&self) -> Vec<ProbedNode> {
        let mut names = BTreeSet::from_iter(self.context.seed_addresses().await);
        for member in self.gossip.members.borrow().members.values() {
            if member.state.is_live() && member.metadata.cluster_id.is_some() {
                names.insert(member.peer.to_string());
            }
        }
        join_all(names.iter().map(|name| self.probe_nodes_at(name))).await.concat()
    }

    /// Returns the nodes that respond at any of the addresses that `name` resolves to.
    pub(super) async fn probe_nodes_at(&self, name: &str) -> Vec<ProbedNode> {
        let Ok(Ok(addresses)) = timeout(LOOKUP_TIMEOUT, lookup_host(name)).await else { return Vec::new() };
        let contacts = addresses.map(async |address| {
            let (id, cluster) = self.replication.peers.query_node_identity(address).await?;
            Some(ProbedNode { address, id, cluster })
        });
        join_all(contacts).await.into_iter().flatten().collect()
    }
}

fn detect_restore_conflict(
    me: Uuid,
    own: &RestoredData,
    list: &MemberList,
    contacts: &[ProbedNode],
) -> Option<RestoreConflict> {
    let own_entry = list.members.get(&me);
    // Check whether the old cluster, which the restore is meant to replace, is still running. If it is, this node stays
    // blocked until it restarts. So trust only direct responses and not gossip, which reports a dead node as alive for
    // a few more seconds.
    for contact in contacts {
        let ReportedCluster::Member(cluster) = contact.cluster else { continue };
        let has_same_data = list.restore_id_of_cluster(cluster).is_some_and(|theirs| theirs.has_same_data(own.id));
        let is_of_earlier_restore = has_same_data && own_entry.is_some() && !list.may_join_cluster(me, cluster);
        if own.predecessors.contains(&cluster) || is_of_earlier_restore {
            return Some(RestoreConflict::Predecessor { cluster, address: contact.address });
        }
    }

    // Ignore members with this node's address. They are this node itself, or the node that ran here before the restore.
    let own_address = own_entry?.peer;
    let others = list.members.values().filter(|member| member.state.is_live() && member.peer != own_address);
    let others: Vec<_> = others.map(|member| &member.metadata).collect();
    if let Some((member, cluster)) = others.iter().find_map(|member| Some((member, member.cluster_id?))) {
        return if list.may_join_cluster(me, cluster) {
            None
        } else {
            Some(RestoreConflict::OtherCluster(member.name.clone()))
        };
    }
    let other = others.iter().find(|member| member.restore.is_some_and(|theirs| !theirs.has_same_data(own.id)))?;
    Some(RestoreConflict::OtherBackup(other.name.clone()))
}
