//! Finds the other nodes that stand in the way of a bootstrap, even if this node was chosen as the bootstrap node.
//!
//! Gossip may not have reached every seed yet, so the node queries each seed directly.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use muster_common::tasks::join_all;
use muster_common::upgrade::UPGRADE_ADVICE;
use muster_replication::member_list::MemberList;
use muster_replication::peers::ReportedCluster;
use muster_store::datadir::restored::RestoredData;
use tokio::net::lookup_host;
use tokio::time::timeout;
use uuid::Uuid;

use super::ClusterJoiner;

/// How long a name may take to resolve.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// A node that has just responded to a direct request.
#[derive(Debug, Clone)]
pub(super) struct ProbedNode {
    pub(super) address: SocketAddr,
    pub(super) id: Uuid,
    pub(super) cluster: ReportedCluster,
}

impl ProbedNode {
    /// Returns the node's cluster, unless the node is fenced, and so can neither serve that cluster nor admit a node to it.
    pub(super) fn live_cluster_id(&self) -> Option<Uuid> {
        self.cluster.info().filter(|info| !info.is_fenced).map(|info| info.id)
    }

    pub(super) fn is_member_of_any(&self, clusters: &[Uuid]) -> bool {
        self.live_cluster_id().is_some_and(|id| clusters.contains(&id))
    }

    /// Returns the clusters that the node's cluster has replaced.
    pub(super) fn replaces(&self) -> &[Uuid] {
        self.cluster.info().map_or(&[], |info| &info.replaces)
    }
}

/// Why another node stands in the way of a bootstrap.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error(transparent)]
    Conflict(RestoreConflict),
    #[error("waiting for cluster {cluster}, which has a node at {address}, to admit this node")]
    LiveCluster { cluster: Uuid, address: SocketAddr },
    #[error(
        "not bootstrapping, because the node at {address} has the data of cluster {cluster}, which was replaced. To join \
         its successor, add an address of that cluster to --join, or use its registry"
    )]
    Fenced { cluster: Uuid, address: SocketAddr },
    #[error(
        "not bootstrapping, because a node of cluster {cluster} at {address} looks for its members here. To join that \
         cluster, add its address to --join. For a new cluster, use another --cluster name"
    )]
    Survivor { cluster: Uuid, address: SocketAddr },
    #[error(
        "not bootstrapping, because the node at {0} may have this cluster's data, but was last seen with a release that \
         cannot talk to this one. {UPGRADE_ADVICE}. For a new, empty cluster, stop that node and restart this one"
    )]
    IncompatibleRelease(SocketAddr),
    #[error("waiting for a response from the node at {0}")]
    NoResponse(SocketAddr),
    #[error("waiting for gossip from the node at {0}")]
    NoGossip(SocketAddr),
    #[error("searching for the members of an existing cluster")]
    Searching,
    #[error(
        "waiting for {0}, which was restored from a backup, to bootstrap the cluster. If this node has no --join, \
         restore the backup here too"
    )]
    RestoredPeer(String),
}

/// Why a restored node must not use its data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum RestoreConflict {
    #[error(
        "this node was restored from a backup, but has found cluster {cluster} still running at {address}. To replace \
         that cluster, stop all its nodes and then restart this node. To join it instead, start this node with an \
         empty data directory. To run a copy next to it, restore with --clone or --isolated"
    )]
    Predecessor { cluster: Uuid, address: SocketAddr },
    #[error(
        "this node was restored from a backup, but {0} belongs to a cluster with other data. To use the backup, stop \
         all nodes of that cluster. To join that cluster instead, start this node with an empty data directory"
    )]
    OtherCluster(String),
    #[error(
        "this node was restored as a clone, but its registry or --join leads to another cluster, through {0}. Give the \
         clone a registry or a --join list of its own"
    )]
    CloneMeetsCluster(String),
    #[error(
        "this node and {0} were restored from different files, or with different flags. Stop them, and run the same \
         `muster restore` on both"
    )]
    OtherBackup(String),
}

impl ClusterJoiner {
    /// Returns the most important obstacle that gossip or the nodes in `contacts` reveal.
    pub(super) fn find_obstacle(&self, contacts: &[ProbedNode]) -> Option<Obstacle> {
        let list = self.gossip.members.borrow().clone();
        if let Some(own) = self.context.restored()
            && let Some(conflict) = detect_restore_conflict(self.gossip.cluster.id(), own, &list, contacts)
        {
            return Some(Obstacle::Conflict(conflict));
        }
        let mut live = list.members.values().filter(|member| member.state.is_live());
        let restored = live.find(|member| member.metadata.restore_id_if_not_joined().is_some());
        // A fenced node shows that a cluster had data, so no empty one may begin. It does not hold up a restore.
        let is_restoring = restored.is_some() || self.context.restored().is_some();
        for &ProbedNode { address, id, ref cluster } in contacts {
            let is_known = list.members.contains_key(&id);
            if !is_known {
                let _: Result<_, _> = self.gossip.cluster.add_seeds(vec![address.to_string()]);
            }
            match cluster {
                ReportedCluster::Member(info) if !info.is_fenced => {
                    return Some(Obstacle::LiveCluster { cluster: info.id, address });
                }
                ReportedCluster::Member(_) => {}
                ReportedCluster::IncompatibleRelease => return Some(Obstacle::IncompatibleRelease(address)),
                ReportedCluster::TimedOut => return Some(Obstacle::NoResponse(address)),
                ReportedCluster::NoCluster if !is_known => return Some(Obstacle::NoGossip(address)),
                ReportedCluster::NoCluster => {}
            }
        }
        if let Some(cluster) = self.awaited_cluster()
            && let Some(member) = list.live_member_of(cluster)
        {
            return Some(Obstacle::LiveCluster { cluster, address: member.peer });
        }
        if !is_restoring
            && let Some((cluster, address)) = contacts.iter().find_map(|node| Some((node.cluster.id()?, node.address)))
        {
            return Some(Obstacle::Fenced { cluster, address });
        }
        // Without a registry, a caller may be all that is left of the cluster that `--join` was meant to find.
        let relies_on_join = self.context.discovery.is_none() && !self.context.flags.join.is_empty();
        let mut callers =
            list.outsiders.values().filter(|node| node.state.is_live() && !(is_restoring && node.metadata.is_fenced));
        if relies_on_join
            && self.context.restored().is_none()
            && let Some((cluster, address)) = callers.find_map(|node| Some((node.metadata.cluster_id?, node.peer)))
        {
            return Some(Obstacle::Survivor { cluster, address });
        }
        if self.context.restored().is_some() {
            return None;
        }
        restored.map(|peer| Obstacle::RestoredPeer(peer.metadata.name.clone()))
    }

    /// Returns the responding nodes that concern this node: those in `--join` or in a registry, and the members of the
    /// clusters that it knows by id, or of their successors. `also` is one more such cluster, for example the cluster in its archive.
    pub(super) async fn probe_seeds(&self, also: Option<Uuid>) -> Vec<ProbedNode> {
        let context = &self.context;
        let former = context.with_identity(|identity| identity.former_cluster()).await;
        let mut clusters = Vec::from_iter([self.awaited_cluster(), former, also].into_iter().flatten());
        clusters.extend(context.restored().into_iter().flat_map(|restored| &restored.predecessors));
        let registered =
            Vec::from_iter(context.discovery.iter().flat_map(|it| it.subscribe_state().borrow().seeds.clone()));

        let mut hints = BTreeSet::from_iter(context.seed_addresses().await);
        hints.extend(self.addresses_in_clusters(&clusters));
        let hints = Vec::from_iter(hints.into_iter().filter(|name| !context.flags.join.contains(name)));
        let (named, mut others) = tokio::join!(self.probe_all(&context.flags.join), self.probe_all(&hints));
        // A registered or remembered address may have a new owner.
        others.retain(|node| {
            registered.iter().any(|seed| seed.id == node.id)
                || node.cluster.id().iter().chain(node.replaces()).any(|id| clusters.contains(id))
        });
        [named, others].concat()
    }

    /// Returns the peer addresses of the live members of `clusters` that gossip has met.
    pub(super) fn addresses_in_clusters(&self, clusters: &[Uuid]) -> Vec<String> {
        let list = self.gossip.members.borrow();
        let live = list.members.values().chain(list.outsiders.values()).filter(|node| node.state.is_live());
        let members = live.filter(|node| node.metadata.cluster_id.is_some_and(|id| clusters.contains(&id)));
        members.map(|node| node.peer.to_string()).collect()
    }

    pub(super) async fn probe_all(&self, names: &[String]) -> Vec<ProbedNode> {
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
        let Some(cluster) = contact.live_cluster_id() else { continue };
        let has_same_data = list.restore_id_of_cluster(cluster).is_some_and(|theirs| theirs.has_same_data(own.id));
        let is_of_earlier_restore = has_same_data && own_entry.is_some() && !list.may_join_cluster(me, cluster);
        if own.predecessors.contains(&cluster) || is_of_earlier_restore {
            return Some(RestoreConflict::Predecessor { cluster, address: contact.address });
        }
    }

    // Ignore members with this node's address. They are this node itself, or the node that ran here before the restore.
    let own_address = own_entry?.peer;
    let others = list.members.values().filter(|member| member.state.is_live() && member.peer != own_address);
    let others: Vec<_> = others.map(|member| &member.metadata).filter(|member| !member.is_fenced).collect();
    if let Some((member, cluster)) = others.iter().find_map(|member| Some((member, member.cluster_id?))) {
        return if list.may_join_cluster(me, cluster) {
            None
        } else if own.id.is_clone {
            Some(RestoreConflict::CloneMeetsCluster(member.name.clone()))
        } else {
            Some(RestoreConflict::OtherCluster(member.name.clone()))
        };
    }
    let other = others.iter().find(|member| member.restore.is_some_and(|theirs| !theirs.has_same_data(own.id)))?;
    Some(RestoreConflict::OtherBackup(other.name.clone()))
}
