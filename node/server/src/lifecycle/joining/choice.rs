//! Chooses the only cluster that may admit this node. The node publishes its choice in its metadata, gossips only with
//! that cluster, and refuses the leaders of all others.
//!
//! A cluster that is known to be replaced is never chosen. Of the others, the first of these decides:
//!
//! 1. For a rebuilt node, a responding member of its former cluster.
//! 2. The registries.
//! 3. The nodes at the addresses in `--join`, and the successors of a cluster from 1 or 2. If they are several clusters,
//!    this node waits.
//! 4. For a rebuilt node that has lost the id of its cluster, most of its remembered peers.
//! 5. The previous choice or the elected bootstrap node, while gossip knows a live member of that cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use muster_replication::peers::ReportedCluster;
use tokio::sync::watch;
use uuid::Uuid;

use super::ClusterJoiner;
use super::obstacles::ProbedNode;
use crate::members::context::Mode;
use crate::members::discovery::{Advice, ClusterStatus, Discovery, DiscoveryState};

/// How often the seeds are asked again if neither gossip nor a registry has news.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Where the registries and seeds of a node lead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Choice {
    None,
    Cluster(Uuid),
    /// Several clusters, each with the address of a member.
    Ambiguous(BTreeMap<Uuid, SocketAddr>),
}

impl Choice {
    /// Returns the choice after `nodes` have responded. Silence resolves no ambiguity, because the silent node may be the
    /// right one.
    fn updated_with(&self, nodes: &[ProbedNode]) -> Self {
        let mut clusters = if let Self::Ambiguous(before) = self { before.clone() } else { BTreeMap::new() };
        clusters.retain(|_, address| {
            nodes.iter().all(|node| node.address != *address || node.cluster == ReportedCluster::TimedOut)
        });
        clusters.extend(nodes.iter().filter_map(|node| Some((node.live_cluster_id()?, node.address))));
        match clusters.keys().next() {
            None => Self::None,
            Some(only) if clusters.len() == 1 => Self::Cluster(*only),
            Some(_) => Self::Ambiguous(clusters),
        }
    }
}

impl ClusterJoiner {
    /// Keeps `choice` and this node's metadata up to date.
    pub(super) async fn keep_choosing_cluster(&self, choice: &watch::Sender<Choice>) -> Infallible {
        let mut members = self.gossip.members.clone();
        let mut registries = self.context.discovery.as_ref().map(Discovery::subscribe_state);
        let mut recorded = None;
        loop {
            let by_registries = registries.as_ref().and_then(|it| choose_by_registries(&it.borrow(), &mut recorded));
            let previous = choice.borrow().clone();
            let next = match by_registries {
                Some(Choice::Cluster(id)) => self.choose_next_to_record(id).await,
                Some(next) => next,
                None => self.choose_by_peers(&previous).await,
            };
            let awaited = if let Choice::Cluster(id) = next { Some(id) } else { None };
            self.gossip.own_metadata.send_if_modified(|own| {
                own.cluster_id.is_none() && std::mem::replace(&mut own.awaited_cluster, awaited) != awaited
            });
            choice.send_replace(next);
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                Ok(()) = members.changed() => {
                    // A peer may have just bootstrapped the cluster, so don't wait for the next renewal to learn its id.
                    if let (None, Some(discovery)) = (awaited, &self.context.discovery) {
                        discovery.update_registration(|_| {});
                    }
                }
                Some(Ok(())) = OptionFuture::from(registries.as_mut().map(watch::Receiver::changed)) => {}
            }
        }
    }

    pub(super) fn awaited_cluster(&self) -> Option<Uuid> {
        self.gossip.own_metadata.borrow().awaited_cluster
    }

    /// Chooses the cluster that the registries record, unless this node or its seeds know better.
    async fn choose_next_to_record(&self, recorded: Uuid) -> Choice {
        let former = self.context.with_identity(|it| it.former_cluster()).await.filter(|id| *id != recorded);
        if former.is_none() && self.context.flags.join.is_empty() {
            return Choice::Cluster(recorded);
        }
        let mut nodes = self.probe_seeds(Some(recorded)).await;
        let replaced = self.replaced_clusters(&nodes).await;
        nodes.retain(|node| !node.is_member_of_any(&replaced));
        if replaced.contains(&recorded) {
            nodes.retain(|node| node.replaces().contains(&recorded));
            return Choice::None.updated_with(&nodes);
        }
        // If both run independently, this node had joined the wrong cluster, and only an operator may move it.
        let both_run = |former: &Uuid| count_members(&nodes, *former) > 0 && count_members(&nodes, recorded) > 0;
        Choice::Cluster(former.filter(both_run).unwrap_or(recorded))
    }

    /// Returns the clusters that were replaced, according to these nodes or this node's disk.
    async fn replaced_clusters(&self, nodes: &[ProbedNode]) -> Vec<Uuid> {
        let mut replaced =
            self.context.with_identity(|it| it.takeover().map(|it| it.replaces.clone()).unwrap_or_default()).await;
        replaced.extend(nodes.iter().flat_map(ProbedNode::replaces));
        replaced
    }

    async fn choose_by_peers(&self, previous: &Choice) -> Choice {
        let context = &self.context;
        let (former, candidate) = context.with_identity(|it| (it.former_cluster(), it.bootstrap_vote())).await;
        let mut addresses =
            if context.mode == Mode::Rejoining { context.saved_peer_addresses().await } else { Vec::new() };
        addresses.extend(self.addresses_in_clusters(former.as_slice()));
        let (mut nodes, mut remembered) = tokio::join!(self.probe_all(&context.flags.join), self.probe_all(&addresses));
        let replaced = self.replaced_clusters(&[&nodes[..], &remembered].concat()).await;
        nodes.retain(|node| !node.is_member_of_any(&replaced));
        remembered.retain(|node| !node.is_member_of_any(&replaced));
        match former {
            Some(former) if count_members(&nodes, former) + count_members(&remembered, former) > 0 => {
                return Choice::Cluster(former);
            }
            Some(former) => nodes.extend(remembered.into_iter().filter(|node| node.replaces().contains(&former))),
            // If the id of the former cluster was lost, most of the remembered addresses must agree.
            None => nodes.extend(
                remembered
                    .iter()
                    .filter(|node| {
                        node.live_cluster_id().is_some_and(|id| count_members(&remembered, id) * 2 > addresses.len())
                    })
                    .cloned(),
            ),
        }
        let choice = previous.updated_with(&nodes);
        if choice != Choice::None {
            return choice;
        }

        let list = self.gossip.members.borrow().clone();
        let elected = candidate.and_then(|id| list.members.get(&id).or(list.outsiders.get(&id)));
        let elected = elected.filter(|node| node.state.is_live()).and_then(|node| node.metadata.cluster_id);
        let awaited = self.awaited_cluster().filter(|id| list.live_member_of(*id).is_some());
        awaited.or(elected).filter(|id| !replaced.contains(id)).map_or(Choice::None, Choice::Cluster)
    }
}

fn count_members(nodes: &[ProbedNode], cluster: Uuid) -> usize {
    nodes.iter().filter(|node| node.live_cluster_id() == Some(cluster)).count()
}

/// Returns `None` if the registries leave the choice to the peers. `recorded` remembers their last cluster, which still
/// counts while they are down.
fn choose_by_registries(state: &DiscoveryState, recorded: &mut Option<Uuid>) -> Option<Choice> {
    match (state.advise(None, recorded), &state.status) {
        (Advice::Join(id) | Advice::Forgotten(id), _) => Some(Choice::Cluster(id)),
        (_, ClusterStatus::Pending) => Some(Choice::None),
        // A registry that knows several clusters lists only the members of the cluster that new nodes should join.
        (_, ClusterStatus::Conflict(_)) => {
            let listed = BTreeSet::from_iter(state.seeds.iter().filter_map(|seed| seed.cluster_id));
            *recorded = listed.first().copied().filter(|_| listed.len() == 1);
            recorded.map(Choice::Cluster)
        }
        (Advice::Bootstrap | Advice::Wait, _) => recorded.map(Choice::Cluster),
    }
}
