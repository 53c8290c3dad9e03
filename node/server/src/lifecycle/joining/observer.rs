//! Collects the [`Observations`] on which a node without a cluster decides.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::time::Duration;

use muster_common::tasks::join_all;
use muster_replication::member_list::{BootstrapVote, MemberList};
use muster_replication::peers::ReportedCluster;
use tokio::sync::watch;
use tokio::time::Instant;
use uuid::Uuid;

use super::ClusterJoiner;
use super::archive::ArchiveWatcher;
use super::choice::Choice;
use super::decision::{ArchiveState, Nomination, Observations, Origin, WaitReason};
use super::election::{BootstrapElection, ElectionStep};
use super::obstacles::{Obstacle, RestoreConflict};
use crate::lifecycle::StartError;
use crate::members::context::Mode;
use crate::members::discovery::{Advice, DiscoveryState};

/// How long a node waits for gossip to find a member of an existing cluster before it relies on the registries, which
/// may be newer than that cluster. Gossip needs a few round trips.
const SEARCH_TIME: Duration = Duration::from_secs(2);

/// What a node without a cluster remembers from one observation to the next.
pub(super) struct Observer<'a> {
    joiner: &'a ClusterJoiner,
    archive: Option<&'a ArchiveWatcher<'a>>,
    choice: watch::Receiver<Choice>,
    started: Instant,
    /// The node at each address in `--join`.
    join_node_ids: Vec<Option<Uuid>>,
    /// Where a node of an incompatible release was last seen. Its data still exists after it has stopped, so an empty
    /// node must not bootstrap at the end of an attempted rolling upgrade.
    incompatible_node: Option<SocketAddr>,
    /// The cluster that the registries named last.
    recorded_cluster: Option<Uuid>,
    /// The running predecessor of this node's restored data, once it has been seen.
    predecessor: Option<Obstacle>,
}

impl<'a> Observer<'a> {
    pub(super) fn new(
        joiner: &'a ClusterJoiner,
        archive: Option<&'a ArchiveWatcher<'a>>,
        choice: watch::Receiver<Choice>,
    ) -> Self {
        let join_node_ids = vec![None; joiner.context.flags.join.len()];
        Self {
            joiner,
            archive,
            choice,
            started: Instant::now(),
            join_node_ids,
            incompatible_node: None,
            recorded_cluster: None,
            predecessor: None,
        }
    }

    /// Looks at the registries, the other nodes and the archive, and publishes this node's part in the election.
    ///
    /// # Errors
    /// Fails if `--join` leads only to this node.
    pub(super) async fn observe(&mut self) -> Result<(Origin, Observations), StartError> {
        let ClusterJoiner { context, gossip, .. } = self.joiner;
        let (claim, supports) = context.with_identity(|it| (it.bootstrap_claim(), it.bootstrap_vote())).await;
        let was_member = context.mode == Mode::Rejoining;
        let registries = context.discovery.as_ref().map(|discovery| discovery.subscribe_state().borrow().clone());
        let origin = match (context.restored().is_some(), was_member) {
            (true, _) => Origin::Restored,
            (false, false) => Origin::New,
            (false, true) if registries.as_ref().is_some_and(|state| state.is_record_deleted) => Origin::Abandoned,
            (false, true) => Origin::FormerMember,
        };

        // Find out which node should bootstrap.
        let names_peers = !context.flags.join.is_empty();
        let choice = self.choice.borrow().clone();
        let (nomination, mut vote) = match &registries {
            _ if let Choice::Ambiguous(clusters) = &choice => {
                (Nomination::Pending(WaitReason::SeveralClusters(clusters.clone())), None)
            }
            _ if let Choice::Disputed(dispute) = choice => (Nomination::Pending(WaitReason::Disputed(dispute)), None),
            _ if context.flags.replica => (Nomination::Pending(WaitReason::ReadReplica), None),
            Some(state) => (self.ask_registries(state, claim), None),
            None if was_member => (Nomination::Pending(WaitReason::FormerCluster), None),
            None if claim.is_some() && (!names_peers || supports == Some(gossip.cluster.id())) => {
                (Nomination::Claimed, None)
            }
            None if !names_peers => (Nomination::ThisNode, None),
            None => {
                let election = self.observe_election(supports).await?;
                (nominate(&election, &context.flags.join), Some(election.vote))
            }
        };

        // Find out whether another node is in the way. Most nodes only wait for their admission, and need not ask.
        let may_act =
            !matches!(nomination, Nomination::Pending(_)) || origin == Origin::Restored || self.archive.is_some();
        let archived = self.archive.and_then(ArchiveWatcher::cluster);
        let contacts = if may_act { self.joiner.probe_seeds(archived).await } else { Vec::new() };
        let mut obstacle = self.predecessor.clone().or_else(|| self.joiner.find_obstacle(&contacts));
        if let Some(Obstacle::IncompatibleRelease(address)) = obstacle {
            self.incompatible_node = Some(address);
        }
        obstacle = obstacle.or(self.incompatible_node.map(Obstacle::IncompatibleRelease));
        // A restore is the way to upgrade, so a restored node waits only while the old node runs.
        self.incompatible_node.take_if(|_| origin == Origin::Restored);
        if registries.is_some() && (was_member || names_peers) && self.started.elapsed() < SEARCH_TIME {
            obstacle.get_or_insert(Obstacle::Searching);
        }
        // Restored nodes tell each other apart by their addresses, which are all the same behind NAT at first.
        if origin == Origin::Restored
            && context.flags.expected_nodes() > 1
            && !self.joiner.connectivity.borrow().is_address_confirmed
        {
            obstacle.get_or_insert(Obstacle::Searching);
        }
        if let Some(Obstacle::Conflict(conflict)) = &obstacle {
            vote = None;
            if let RestoreConflict::Predecessor { .. } = conflict {
                self.predecessor.clone_from(&obstacle);
            }
        }
        gossip.own_metadata.send_if_modified(|own| {
            own.cluster_id.is_none() && std::mem::replace(&mut own.bootstrap_vote, vote) != vote
        });

        if let (Some(archive), Some(_)) = (self.archive, &obstacle) {
            archive.reset_silence();
        }
        let archive = self.archive.map_or(ArchiveState::Empty, ArchiveWatcher::state);
        Ok((origin, Observations { nomination, obstacle, archive }))
    }

    fn ask_registries(&mut self, state: &DiscoveryState, claim: Option<Uuid>) -> Nomination {
        let reason = match state.advise(claim, &mut self.recorded_cluster) {
            Advice::Bootstrap if claim.is_some() => return Nomination::Claimed,
            Advice::Bootstrap => return Nomination::ThisNode,
            // A node with a claim must hear about the other cluster in any case, so that it gives the claim up.
            Advice::Join(cluster) if claim.is_some() || !state.has_no_members => WaitReason::Admission(cluster),
            Advice::Join(_) | Advice::Wait => WaitReason::Registry(state.summary()),
            Advice::Forgotten(cluster) => WaitReason::ForgottenCluster(cluster),
        };
        Nomination::Pending(reason)
    }

    async fn observe_election(&mut self, supports: Option<Uuid>) -> Result<BootstrapElection, StartError> {
        let ClusterJoiner { context, gossip, .. } = self.joiner;
        let member_list = gossip.members.borrow().clone();
        self.identify_nodes_at_join_addresses(&member_list).await;
        let me = Some(gossip.cluster.id());
        if context.flags.bootstrap_expect.is_none() && self.join_node_ids.iter().all(|id| *id == me) {
            return Err(StartError::JoinsItself(context.flags.join.clone()));
        }
        Ok(self.collect_bootstrap_votes(&member_list, supports))
    }

    /// Collects the votes that gossip currently knows, together with this node's vote.
    fn collect_bootstrap_votes(&self, member_list: &MemberList, supports: Option<Uuid>) -> BootstrapElection {
        let me = self.joiner.gossip.cluster.id();
        let named = &self.join_node_ids;
        let bootstrap_expect = self.joiner.context.flags.bootstrap_expect;

        // Without `--bootstrap-expect`, expect this node and all nodes in `--join`. An address that has not responded
        // counts as one node.
        let identified: BTreeSet<Uuid> = named.iter().flatten().copied().chain([me]).collect();
        let unidentified = named.iter().filter(|id| id.is_none()).count();
        let total = u32::try_from(identified.len() + unidentified).unwrap_or(u32::MAX);
        let vote = BootstrapVote { expects: bootstrap_expect.map_or(total, NonZeroU32::get), supports };

        let mut others = BTreeMap::new();
        let mut restored = BTreeSet::new();
        for (id, member) in &member_list.members {
            if *id != me
                && member.state.is_live()
                && let Some(vote) = member.metadata.bootstrap_vote
            {
                others.insert(*id, vote);
            }
            if member.metadata.restore.is_some() {
                restored.insert(*id);
            }
        }
        BootstrapElection {
            me,
            vote,
            other_votes: others,
            restored,
            join_node_ids: named.to_vec(),
            needs_all_join_nodes: bootstrap_expect.is_none(),
        }
    }

    /// Updates the ids of the nodes at the addresses in `--join`. A node's id changes when it loses its disk.
    async fn identify_nodes_at_join_addresses(&mut self, member_list: &MemberList) {
        let me = self.joiner.gossip.cluster.id();
        let lives = |id: Uuid| id == me || member_list.members.get(&id).is_some_and(|member| member.state.is_live());
        let found =
            join_all(self.joiner.context.flags.join.iter().map(|address| self.joiner.probe_nodes_at(address))).await;
        let incompatible = found.iter().flatten().find(|node| node.cluster == ReportedCluster::IncompatibleRelease);
        self.incompatible_node = incompatible.map(|node| node.address).or(self.incompatible_node);
        let alone = found.iter().filter(|contacts| contacts.len() == 1);
        let named_alone: BTreeSet<Uuid> = alone.map(|contacts| contacts[0].id).collect();
        for (id, contacts) in self.join_node_ids.iter_mut().zip(&found) {
            // One address can resolve to many nodes, as a headless Kubernetes Service does. All nodes must agree on
            // which node the address stands for, so prefer a node that is the only node at some address, and then the
            // lowest id.
            let best = contacts.iter().map(|contact| contact.id).min_by_key(|id| (!named_alone.contains(id), *id));
            *id = best.or(id.filter(|id| lives(*id)));
        }
    }
}

fn nominate(election: &BootstrapElection, join_addresses: &[String]) -> Nomination {
    match election.next_step() {
        ElectionStep::Bootstrap => Nomination::ThisNode,
        ElectionStep::Support(id) => Nomination::Candidate { id, is_restored: election.restored.contains(&id) },
        ElectionStep::Wait => Nomination::Pending(WaitReason::Election(election.wait_reason(join_addresses))),
    }
}
