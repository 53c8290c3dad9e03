//! Chooses the only cluster that may admit this node. The node publishes its choice in its metadata, gossips only with
//! that cluster, and refuses the leaders of all others.
//!
//! A cluster that is known to be replaced is never chosen. Of the others, the first of these decides:
//!
//! 1. For a rebuilt node, a responding member of its former cluster.
//! 2. The registries. But if `--join` leads to an unrelated cluster, a node that has never been a member waits, because
//!    either setting may come from a variable that was meant for another cluster.
//! 3. The nodes at the addresses in `--join`, and the successors of a cluster from 1 or 2. If they are several clusters,
//!    this node waits.
//! 4. For a rebuilt node that has lost the id of its cluster, most of its remembered peers.
//! 5. The previous choice or the elected bootstrap node, while gossip knows a live member of that cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use muster_cluster::runtime::OpenError;
use muster_cluster::swim::wire::Refusal;
use muster_common::tasks::join_all;
use muster_replication::peers::ReportedCluster;
use tokio::sync::watch;
use tokio::time::Instant;
use uuid::Uuid;

use super::ClusterJoiner;
use super::obstacles::ProbedNode;
use crate::members::address::resolve_all;
use crate::members::address_check::ADDRESS_STREAM;
use crate::members::context::Mode;
use crate::members::discovery::{Advice, ClusterStatus, Discovery, DiscoveryState};

/// How often the seeds are asked again if neither gossip nor a registry has news.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a new node with both a registry and `--join` waits for the one that is silent, before it follows the other.
/// This is long enough for a second attempt after the first has timed out.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);

/// Where the registries and seeds of a node lead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Choice {
    None,
    Cluster(Uuid),
    /// Several clusters, each with the address of a member.
    Ambiguous(BTreeMap<Uuid, SocketAddr>),
    Disputed(Dispute),
}

/// The registries and `--join` lead to unrelated clusters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Dispute {
    /// The cluster that the registries record.
    pub(super) recorded: Uuid,
    /// The unrelated cluster at each address from `--join`. A cluster of another name does not tell its id.
    pub(super) others: BTreeMap<SocketAddr, Option<Uuid>>,
}

/// What the nodes at the addresses in `--join` have said.
#[derive(Debug, Default)]
struct JoinResponses {
    nodes: Vec<ProbedNode>,
    /// The addresses of the nodes that have refused this node's cluster name.
    with_other_name: Vec<SocketAddr>,
    /// Whether a node has responded for each entry of `--join`.
    is_complete: bool,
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

    /// Returns the choice of a new node whose registries record a cluster that has replaced `replaced`. Silence resolves
    /// no dispute either.
    fn compared_with(&self, recorded: Uuid, replaced: &[Uuid], join: &JoinResponses) -> Self {
        let mut others = if let Self::Disputed(before) = self { before.others.clone() } else { BTreeMap::new() };
        for node in join.nodes.iter().filter(|node| node.cluster != ReportedCluster::TimedOut) {
            // A node that has lost its disk, and was fenced for bootstrapping again, stands for no cluster of its own.
            match node.cluster.info().filter(|info| !info.is_accidental) {
                Some(info) => others.insert(node.address, Some(info.id)),
                None => others.remove(&node.address),
            };
        }
        others.extend(join.with_other_name.iter().map(|address| (*address, None)));
        others.retain(|_, cluster| cluster.is_none_or(|id| id != recorded && !replaced.contains(&id)));
        if others.is_empty() { Self::Cluster(recorded) } else { Self::Disputed(Dispute { recorded, others }) }
    }
}

impl ClusterJoiner {
    /// Keeps `choice` and this node's metadata up to date.
    pub(super) async fn keep_choosing_cluster(&self, choice: &watch::Sender<Choice>) -> Infallible {
        let mut members = self.gossip.members.clone();
        let mut registries = self.context.discovery.as_ref().map(Discovery::subscribe_state);
        let mut recorded = None;
        let deadline = Instant::now() + SILENCE_TIMEOUT;
        loop {
            let state = registries.as_ref().map(|it| it.borrow().clone());
            let by_registries = state.as_ref().and_then(|state| choose_by_registries(state, &mut recorded));
            let is_registry_silent = state.is_some_and(|state| matches!(state.status, ClusterStatus::Unreachable(_)));
            let previous = choice.borrow().clone();
            let next = match &by_registries {
                Some(Choice::Cluster(id)) => self.choose_next_to_record(*id, &previous, deadline).await,
                Some(next) => next.clone(),
                None if self.compares_seeds() && is_registry_silent && Instant::now() < deadline => Choice::None,
                None => self.choose_by_peers(&previous).await,
            };
            // The probes can take seconds, in which a registry may have named another cluster.
            if self.compares_seeds()
                && registries.as_ref().and_then(|it| choose_by_registries(&it.borrow(), &mut recorded)) != by_registries
            {
                continue;
            }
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

    /// Whether this node has never been a member, and has both registries and `--join`, which must agree.
    fn compares_seeds(&self) -> bool {
        let context = &self.context;
        context.mode != Mode::Rejoining
            && self.storage.cluster_id().is_none()
            && context.discovery.is_some()
            && !context.flags.join.is_empty()
    }

    /// Chooses the cluster that the registries record, unless this node or its seeds know better. Until `deadline`, a
    /// new node also waits for the silent addresses in `--join`.
    async fn choose_next_to_record(&self, recorded: Uuid, previous: &Choice, deadline: Instant) -> Choice {
        let former = self.context.with_identity(|it| it.former_cluster()).await.filter(|id| *id != recorded);
        if former.is_none() && self.context.flags.join.is_empty() {
            return Choice::Cluster(recorded);
        }
        let (mut nodes, join) = tokio::join!(
            self.probe_seeds(Some(recorded)),
            OptionFuture::from(self.compares_seeds().then(|| self.probe_join()))
        );
        nodes.extend(join.iter().flat_map(|join| join.nodes.clone()));
        let replaced = self.replaced_clusters(&nodes).await;
        nodes.retain(|node| !node.is_member_of_any(&replaced));
        if replaced.contains(&recorded) {
            nodes.retain(|node| node.replaces().contains(&recorded));
            return Choice::None.updated_with(&nodes);
        }
        if let Some(join) = join {
            let replaced =
                nodes.iter().filter(|node| node.cluster.id() == Some(recorded)).flat_map(ProbedNode::replaces);
            let is_conclusive = join.is_complete || count_members(&join.nodes, recorded) > 0;
            return match previous.compared_with(recorded, &Vec::from_iter(replaced.copied()), &join) {
                Choice::Cluster(_) if !is_conclusive && Instant::now() < deadline => Choice::None,
                choice => choice,
            };
        }
        // If both run independently, this node had joined the wrong cluster, and only an operator may move it.
        let both_run = |former: &Uuid| count_members(&nodes, *former) > 0 && count_members(&nodes, recorded) > 0;
        Choice::Cluster(former.filter(both_run).unwrap_or(recorded))
    }

    async fn probe_join(&self) -> JoinResponses {
        let names = &self.context.flags.join;
        let has_other_name = async |address: SocketAddr| {
            let opened = self.gossip.cluster.open_stream(address, ADDRESS_STREAM).await;
            matches!(opened, Err(OpenError::Refused { reason: Refusal::OtherCluster, .. })).then_some(address)
        };
        let (found, refusals) = tokio::join!(join_all(names.iter().map(|name| self.probe_nodes_at(name))), async {
            join_all(resolve_all(names.clone()).await.into_iter().map(has_other_name)).await
        });
        JoinResponses {
            is_complete: found.iter().all(|nodes| nodes.iter().any(|node| node.cluster != ReportedCluster::TimedOut)),
            nodes: found.concat(),
            with_other_name: refusals.into_iter().flatten().collect(),
        }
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

#[cfg(test)]
mod tests {
    use muster_replication::peers::greeting::ClusterInfo;

    use super::*;

    #[test]
    fn only_an_unrelated_cluster_in_join_disputes_the_registries() {
        let [recorded, predecessor, unrelated] = [1, 2, 3].map(Uuid::from_u128);
        let address = SocketAddr::from(([10, 0, 0, 1], 8051));
        let says = |cluster| JoinResponses {
            nodes: vec![ProbedNode { address, id: Uuid::nil(), cluster }],
            ..JoinResponses::default()
        };
        let member = |id| says(ReportedCluster::Member(ClusterInfo { id, ..ClusterInfo::default() }));
        let fenced = |is_accidental| {
            let info = ClusterInfo { id: unrelated, is_fenced: true, is_accidental, ..ClusterInfo::default() };
            says(ReportedCluster::Member(info))
        };
        let other_name = JoinResponses { with_other_name: vec![address], ..JoinResponses::default() };
        let dispute = |other| Choice::Disputed(Dispute { recorded, others: [(address, other)].into() });
        let (agreed, disputed) = (&Choice::Cluster(recorded), &dispute(Some(unrelated)));
        for (case, join, at_first, after_dispute) in [
            ("the same cluster", member(recorded), agreed, agreed),
            ("a predecessor", member(predecessor), agreed, agreed),
            ("an empty node", says(ReportedCluster::NoCluster), agreed, agreed),
            ("a node that has lost its disk", fenced(true), agreed, agreed),
            ("an unrelated cluster", member(unrelated), disputed, disputed),
            ("a fenced node of an unrelated cluster", fenced(false), disputed, disputed),
            ("another name", other_name, &dispute(None), &dispute(None)),
            ("silence", JoinResponses::default(), agreed, disputed),
            ("a timeout", says(ReportedCluster::TimedOut), agreed, disputed),
        ] {
            assert_eq!(&Choice::None.compared_with(recorded, &[predecessor], &join), at_first, "{case}");
            assert_eq!(&disputed.compared_with(recorded, &[predecessor], &join), after_dispute, "{case}");
        }
    }
}
