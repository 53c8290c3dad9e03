//! Chooses the only cluster that may admit this node. The node publishes its choice in its metadata, gossips only with
//! that cluster, and refuses the leaders of all others.
//!
//! The first of these that names a cluster decides:
//!
//! 1. The registries.
//! 2. For a rebuilt node, any member of its former cluster that responds.
//! 3. The nodes at the addresses in `--join`. If they belong to several clusters, this node waits.
//! 4. For a rebuilt node, the remembered peers whose cluster has replaced its former cluster. If the id of the former
//!    cluster was lost, all remembered peers count.
//! 5. The previous choice or the elected bootstrap node, while gossip knows a live member of that cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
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
    fn among(nodes: &[ProbedNode]) -> Self {
        let clusters = BTreeMap::from_iter(nodes.iter().filter_map(|node| Some((node.cluster_id()?, node.address))));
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
            let next = match by_registries {
                Some(next) => next,
                None => self.choose_by_peers().await,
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

    async fn choose_by_peers(&self) -> Choice {
        let was_member = self.context.mode == Mode::Rejoining;
        let (former, candidate) = self.context.with_identity(|it| (it.former_cluster(), it.bootstrap_vote())).await;
        let mut remembered = if was_member { self.context.saved_peer_addresses().await } else { Vec::new() };
        remembered.extend(self.addresses_in_clusters(former.as_slice()));
        let (mut nodes, remembered) =
            tokio::join!(self.probe_all(&self.context.flags.join), self.probe_all(&remembered));
        if let Some(former) = former
            && nodes.iter().chain(&remembered).any(|node| node.cluster_id() == Some(former))
        {
            return Choice::Cluster(former);
        }

        nodes.retain(|node| node.cluster_id().is_some());
        if nodes.is_empty() {
            for node in remembered.into_iter().filter(|node| node.cluster_id().is_some()) {
                match former {
                    Some(former)
                        if self.replication.peers.query_replacement(node.id, node.address, former).await.is_none() => {}
                    Some(_) | None => nodes.push(node),
                }
            }
        }
        if !nodes.is_empty() {
            return Choice::among(&nodes);
        }

        let list = self.gossip.members.borrow().clone();
        let elected = candidate.and_then(|id| list.members.get(&id).or(list.outsiders.get(&id)));
        let elected = elected.filter(|node| node.state.is_live()).and_then(|node| node.metadata.cluster_id);
        let previous = self.awaited_cluster().filter(|id| list.live_member_of(*id).is_some());
        previous.or(elected).map_or(Choice::None, Choice::Cluster)
    }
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
