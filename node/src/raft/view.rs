//! The cluster as this node sees it: the leader, the voters, how far each replica has come, and why there is no leader.
//!
//! All of it is read from the engine and from gossip. Nothing here changes anything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::election::{Activity, ROUND_TRIPS_OF_SILENCE, SYNCS_OF_SILENCE};
use muster_cluster::swim::MemberState;
use muster_ring_core::Layout;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::full_disks::FullDisks;
use super::leadership::{Contact, Leadership};
use super::membership::Configuration;
use super::rollback::Eligibility;
use super::round_trips::RoundTrips;
use super::snapshot_room::SnapshotShortage;
use super::types::{LogId, Membership, Node, NodeId, Raft, StoredMembership};
use crate::clock::ClusterClock;
use crate::members::member_list::{MemberEntry, MemberList, NodeMetadata, Phase};
use crate::model::{ClusterVersion, settings};
use crate::storage::state::Progress;
use crate::storage::{DiskSpace, DiskState, Position};

/// 5 s: several times what gossip takes after a start to hear of every live member.
const GOSSIP_WARM_UP: Duration = Duration::from_secs(5);

/// Metrics of the Raft engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftMetrics {
    /// The term.
    pub term: u64,
    /// Index of the last entry in the log.
    pub last_log_index: u64,
    /// Index of the last entry known as committed.
    pub committed_index: u64,
    /// Index of the last entry applied here.
    pub applied_index: u64,
    /// Index of the last entry that the last snapshot covers; 0 before there was one.
    pub snapshot_index: u64,
    /// Index of the last entry that was dropped from the log; 0 while the log is complete.
    pub purged_index: u64,
    /// Whether this node leads, votes, or only replicates; `None` before it is a member.
    pub role: Option<RaftRole>,
    /// Why the engine has stopped, if it has.
    pub stopped: Option<String>,
}

/// The role of a node in replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRole {
    /// Orders writes.
    Leader,
    /// Votes.
    Voter,
    /// Replicates.
    Learner,
}

/// The cluster as this node sees it.
pub struct ClusterView {
    pub(super) me: Uuid,
    pub(super) raft: Raft,
    pub(super) started: Instant,
    pub(super) cluster_id: watch::Receiver<Option<Uuid>>,
    pub(super) leadership: watch::Receiver<Leadership>,
    pub(super) contact: Contact,
    pub(super) member_list: watch::Receiver<Arc<MemberList>>,
    pub(super) configuration: watch::Receiver<Configuration>,
    pub(super) ring: watch::Receiver<Arc<Layout>>,
    pub(super) eligibility: watch::Receiver<Eligibility>,
    pub(super) activity: watch::Receiver<Activity>,
    pub(super) disk: watch::Receiver<DiskState>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(super) progress: watch::Receiver<Progress>,
    /// The last entry of the snapshot that did not fit, and the shortage.
    pub(super) snapshot_shortage: Mutex<Option<(Option<Position>, SnapshotShortage)>>,
    pub(super) full_disks: FullDisks,
    pub(super) round_trips: RoundTrips,
    /// How long a voter waits for a silent leader.
    pub(super) election_timeout: Duration,
    /// A leader that no majority has acknowledged for this long does not name itself, and takes no writes.
    pub(super) patience: Duration,
    /// A replica that acknowledged a heartbeat this recently is alive.
    pub(super) lately: Duration,
}

impl std::fmt::Debug for ClusterView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterView").field("me", &self.me).finish_non_exhaustive()
    }
}

/// The sets of voters of which each needs a majority: one, or the old and the new one while the voters change.
fn electorates(membership: &Membership) -> Vec<BTreeSet<Uuid>> {
    let sets = membership.get_joint_config().iter().filter(|voters| !voters.is_empty());
    sets.map(|voters| voters.iter().map(|id| id.0).collect()).collect()
}

impl ClusterView {
    /// This node.
    pub fn me(&self) -> Uuid {
        self.me
    }

    /// The cluster that this node belongs to.
    pub fn cluster_id(&self) -> Option<Uuid> {
        *self.cluster_id.borrow()
    }

    /// The members that gossip knows.
    pub(crate) fn member_list(&self) -> Arc<MemberList> {
        self.member_list.borrow().clone()
    }

    /// Follows the replicated configuration.
    pub fn configuration(&self) -> watch::Receiver<Configuration> {
        self.configuration.clone()
    }

    /// Whether a value of the replicated configuration was ever set, as far as this node has applied.
    pub fn is_configured(&self, name: &str) -> bool {
        self.configuration.borrow().contains_key(name)
    }

    /// Whether a node was told to leave, or was removed.
    pub fn is_removed(&self, id: Uuid) -> bool {
        self.is_configured(&settings::removed(id))
    }

    /// Whether a node was removed, or says that it is about to leave.
    pub(crate) fn is_departing(&self, id: Uuid) -> bool {
        let leaves = |entry: &MemberEntry| entry.state.is_live() && entry.metadata.phase == Phase::Leaving;
        self.is_removed(id) || self.member_list.borrow().members.get(&id).is_some_and(leaves)
    }

    /// Whether a removed node has nothing left to do here. A live member leaves only after it has given its data of the
    /// ring to others. A node that was removed while it was away returns as a learner for that, because it needs the layout.
    pub(super) fn may_go(&self, id: Uuid) -> bool {
        self.is_removed(id) && !self.ring.borrow().may_have_data(id)
    }

    /// The clusters that this one has replaced in a recovery or a restore, as far as this node has applied.
    pub fn replaced(&self) -> Vec<Uuid> {
        settings::all_replaced(&self.configuration.borrow())
    }

    /// When this cluster replaced another one, in seconds since 1970; `None` if it did not.
    pub(crate) fn replaced_at(&self, other: Uuid) -> Option<u64> {
        let configuration = self.configuration.borrow().clone();
        if let Some(time) = settings::replaced_at(&configuration, other) {
            return Some(time);
        }
        // A backup cannot name the clusters of earlier attempts to restore. Of two restored clusters, the later one wins.
        let own = settings::restored_from(&configuration)?;
        let theirs = self.member_list().restore_of(other)?;
        ((theirs.time, other) < (own.time, self.cluster_id()?)).then_some(own.time)
    }

    /// The leader, as far as this node can vouch for it. A leader that lost its majority does not name itself. A
    /// follower names only a leader that it has heard lately, because the engine remembers the last one until there is
    /// another, even across a restart. To reach the leader, use `leadership` and try.
    pub fn leader(&self) -> Option<Uuid> {
        let leader = self.leadership.borrow().leader;
        leader.filter(|id| match *id == self.me {
            true => self.has_majority(),
            false => self.contact.age().is_some_and(|age| self.is_within(age, self.lately)),
        })
    }

    /// Whether a majority has acknowledged this leader lately, or it has not led for long yet. A leader that was cut
    /// off does not know whether another one was elected.
    pub(super) fn has_majority(&self) -> bool {
        let since = self.leadership.borrow().since;
        let acked = self.raft.data_metrics().borrow_watched().last_quorum_acked;
        // openraft counts only the acknowledgements of others, and a lone voter is a majority by itself.
        self.is_within(since.elapsed(), self.patience)
            || acked.is_some_and(|acked| self.is_within(acked.elapsed(), self.patience))
            || self.voters().len() == 1
    }

    /// Whether a peer's silence is shorter than `limit`, or than the syncs and round trips that may delay the peer.
    pub(super) fn is_within(&self, silence: Duration, limit: Duration) -> bool {
        silence < limit || silence < self.natural_silence()
    }

    /// How long syncs and round trips may delay the answer of a working peer.
    pub(super) fn natural_silence(&self) -> Duration {
        self.sync_time() * SYNCS_OF_SILENCE + self.round_trips.longest() * ROUND_TRIPS_OF_SILENCE
    }

    /// How long a sync takes on this node. The disks of its peers are probably alike.
    pub(super) fn sync_time(&self) -> Duration {
        self.disk.borrow().sync_time
    }

    /// Whether these nodes are a majority of the voters.
    pub(super) fn is_majority(&self, nodes: &BTreeSet<Uuid>) -> bool {
        let electorates = self.membership(|stored| electorates(stored.membership()));
        electorates.iter().all(|voters| voters.intersection(nodes).count() * 2 > voters.len())
    }

    /// Whether this node leads and has a majority.
    pub fn leads(&self) -> bool {
        self.leader() == Some(self.me)
    }

    /// Follows the engine's view of the leader.
    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Waits until a node other than `id` leads, and returns it; `None` if the engine has stopped.
    pub(super) async fn other_leader(&self, id: Uuid) -> Option<Uuid> {
        let mut leadership = self.leadership();
        let other = leadership.wait_for(|now| now.leader.is_some_and(|leader| leader != id)).await;
        other.ok().and_then(|now| now.leader)
    }

    /// Since when the present leader is known.
    pub fn leader_since(&self) -> Option<Instant> {
        let leadership = self.leadership.borrow();
        leadership.leader.map(|_| leadership.since)
    }

    /// Whether this node may vote.
    pub fn may_vote(&self) -> bool {
        self.eligibility.borrow().may_vote
    }

    /// Waits until the voters or the learners change.
    pub(crate) async fn replicas_changed(&self) {
        let mut metrics = self.raft.server_metrics();
        let before = self.membership_index();
        while self.membership_index() == before {
            if metrics.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// The present metrics of the engine.
    pub fn raft_metrics(&self) -> RaftMetrics {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let me = NodeId(self.me);
        let role = if metrics.state == ServerState::Leader {
            Some(RaftRole::Leader)
        } else if membership.voter_ids().any(|id| id == me) {
            Some(RaftRole::Voter)
        } else {
            membership.get_node(&me).map(|_| RaftRole::Learner)
        };
        let index = |log_id: &Option<LogId>| log_id.map_or(0, |log_id| log_id.index);
        RaftMetrics {
            term: metrics.current_term,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            committed_index: index(&metrics.cluster_committed),
            applied_index: index(&metrics.last_applied),
            snapshot_index: index(&metrics.snapshot),
            purged_index: index(&metrics.purged),
            role,
            stopped: metrics.running_state.as_ref().err().map(ToString::to_string),
        }
    }

    fn membership<T>(&self, read: impl FnOnce(&StoredMembership) -> T) -> T {
        read(&self.raft.server_metrics().borrow_watched().membership_config)
    }

    /// The members that vote.
    pub fn voters(&self) -> BTreeSet<Uuid> {
        self.membership(|stored| stored.membership().voter_ids().map(Uuid::from).collect())
    }

    /// The members that replicate without a vote.
    pub fn learners(&self) -> BTreeSet<Uuid> {
        self.membership(|stored| stored.membership().non_write_voter_ids().map(Uuid::from).collect())
    }

    /// Whether a change of the membership is under way.
    pub fn is_changing(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let effective = &metrics.membership_config;
        electorates(effective.membership()).len() > 1 || *effective != metrics.committed_membership_config
    }

    /// Why a node is too old for this cluster, for people. It may be unable to read the log, so it has to be told.
    pub(crate) fn why_too_old(&self, id: Uuid, metadata: &NodeMetadata) -> Option<String> {
        // All voters know the cluster version, even if gossip has yet to bring their new cards.
        let is_behind = metadata.version < self.version() && !self.voters().contains(&id);
        let advice =
            || format!("the cluster version {} needs a newer release; upgrade {}", self.version().0, metadata.name);
        metadata.outdated_warning().or_else(|| is_behind.then(advice))
    }

    /// The index of the entry that contains the present membership.
    pub(super) fn membership_index(&self) -> Option<u64> {
        self.membership(|stored| stored.log_id().map(|id| id.index))
    }

    fn node(&self, id: Uuid) -> Option<Node> {
        self.membership(|stored| stored.membership().get_node(&NodeId(id)).cloned())
    }

    /// Whether a node votes or learns.
    pub(super) fn is_replica(&self, id: Uuid) -> bool {
        self.node(id).is_some()
    }

    /// The name of a member: from its metadata, or else from when it joined, or else its id.
    pub fn name(&self, id: Uuid) -> String {
        let own = self.member_list.borrow().members.get(&id).map(|entry| entry.metadata.name.clone());
        let own = own.filter(|name| !name.is_empty());
        let in_ring = || Some(self.ring.borrow().member(id)?.name.clone());
        own.or_else(|| self.node(id).map(|node| node.name)).or_else(in_ring).unwrap_or_else(|| id.to_string())
    }

    /// The name and the short id of a member. A replacement often has the same name as its predecessor.
    pub(crate) fn label(&self, id: Uuid) -> String {
        format!("{} ({})", self.name(id), &id.to_string()[..8])
    }

    /// The [names](Self::name) of members, as a sorted list for people.
    pub(crate) fn names(&self, ids: impl IntoIterator<Item = Uuid>) -> String {
        let mut names: Vec<String> = ids.into_iter().map(|id| self.name(id)).collect();
        names.sort();
        names.join(", ")
    }

    /// Voters that gossip does not know: they died long ago, or before all others were restarted. They still
    /// count. Empty in the first seconds after a start, because gossip has yet to hear of the live members.
    pub fn forgotten(&self) -> BTreeSet<Uuid> {
        if self.started.elapsed() < GOSSIP_WARM_UP {
            return BTreeSet::new();
        }
        let mut voters = self.voters();
        let member_list = self.member_list.borrow();
        voters.retain(|id| !member_list.members.contains_key(id));
        voters
    }

    /// The last log index that each other replica holds; only on the leader.
    pub fn matched(&self) -> BTreeMap<Uuid, Option<u64>> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(replication) = &metrics.replication else { return BTreeMap::new() };
        replication.iter().map(|(id, log_id)| (id.0, log_id.map(|log_id| log_id.index))).collect()
    }

    /// Whether a replica has acknowledged a heartbeat lately; only on the leader.
    pub(crate) fn reached(&self, id: Uuid) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let heartbeat = metrics.heartbeat.as_ref().and_then(|all| all.get(&NodeId(id)).copied().flatten());
        heartbeat.is_some_and(|at| at.elapsed() < self.lately)
    }

    /// Whether every other replica has answered since then; only on the leader.
    pub(super) fn all_reached_since(&self, since: Instant) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut others = metrics.heartbeat.iter().flatten().filter(|(id, _)| id.0 != self.me);
        others.all(|(_, at)| at.is_some_and(|at| at.elapsed() <= since.elapsed()))
    }

    /// The sets of voters that may each need a quorum. Until a change is committed, the next leader may know only the
    /// voters before it.
    pub(super) fn all_electorates(&self) -> Vec<BTreeSet<Uuid>> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let mut all = electorates(metrics.committed_membership_config.membership());
        all.extend(electorates(metrics.membership_config.membership()));
        all.dedup();
        all
    }

    /// The voters that must not vote, as far as this node knows. It asks them only while there is no leader.
    fn barred(&self) -> BTreeSet<Uuid> {
        if self.leader().is_some() {
            return BTreeSet::new();
        }
        let eligibility = self.eligibility.borrow();
        let own = eligibility.disqualification.as_ref().map(|_| self.me);
        eligibility.barred.iter().copied().chain(own).collect()
    }

    /// The leader goes by its heartbeats, because gossip does not notice a disk that hangs.
    pub(super) fn seen_alive(&self, id: Uuid) -> bool {
        let alive = |entry: &MemberEntry| entry.state == MemberState::Alive;
        if id != self.me && self.leads() {
            return self.reached(id);
        }
        id == self.me || self.member_list.borrow().members.get(&id).is_some_and(alive)
    }

    /// Returns the shortage of disk space that keeps this node from receiving the snapshot that it needs.
    pub fn snapshot_shortage(&self) -> Option<SnapshotShortage> {
        let (last, shortage) = (*self.snapshot_shortage.lock())?;
        (self.progress.borrow().applied < last).then_some(shortage)
    }

    /// Whether this node has dropped its `/kv` state and waits for a snapshot. It still votes, but it serves no reads,
    /// accepts no entries and does not campaign.
    pub fn has_dropped_state(&self) -> bool {
        self.progress.borrow().is_dropped
    }

    /// Whether this node's disk is so full that it applies no entries.
    pub(crate) fn cannot_apply(&self) -> bool {
        self.disk.borrow().space == DiskSpace::Critical
    }

    /// Whether the leader refuses new values, as far as this node knows. With a majority of full disks, they would wait
    /// until their deadline and have an unknown outcome.
    pub(crate) fn refuses_values(&self, leader: Uuid) -> bool {
        let is_full = if leader == self.me { self.disk.borrow().is_full() } else { self.full_disks.is_full(leader) };
        is_full || self.full_disks.majority_is_full()
    }

    /// The term of this node's vote. It never goes back.
    pub(crate) fn term(&self) -> u64 {
        self.leadership.borrow().term
    }

    /// The cluster version, as far as this node has applied.
    pub(crate) fn version(&self) -> ClusterVersion {
        ClusterVersion::of(&self.configuration.borrow())
    }

    /// Whether the cluster has a version. If all nodes know that version, this waits for the leader to raise it.
    pub(crate) async fn reaches(&self, version: ClusterVersion, deadline: Instant) -> bool {
        if self.version() < version && version <= self.target_version() && self.all_know(version) {
            let mut configuration = self.configuration();
            let raised = configuration.wait_for(|now| ClusterVersion::of(now) >= version);
            let _: Result<_, _> = timeout_at(deadline, raised).await;
        }
        self.version() >= version
    }

    /// Why this node must not raise the version to [`ClusterVersion::OLDEST`], and therefore cannot write. A leader of
    /// release 3.4 would send the entries to a replica that cannot read them. A replica that is down is no obstacle.
    pub(crate) fn why_writes_are_blocked(&self) -> Option<String> {
        if self.version() >= ClusterVersion::OLDEST {
            return None;
        }
        let member_list = self.member_list();
        let mut replicas =
            member_list.members.iter().filter(|(id, entry)| entry.state.is_live() && self.is_replica(**id));
        replicas.find_map(|(_, entry)| entry.metadata.outdated_warning())
    }

    /// Whether all replicas and all nodes that wait to join know a cluster version.
    pub(crate) fn all_know(&self, version: ClusterVersion) -> bool {
        let member_list = self.member_list();
        let knows = |id: &Uuid| member_list.members.get(id).is_some_and(|entry| entry.metadata.version >= version);
        self.current_and_joining_nodes().iter().all(|id| *id == self.me || knows(id))
    }

    /// The version to which the leader raises the cluster by itself, once all nodes know it.
    pub(crate) fn target_version(&self) -> ClusterVersion {
        let member_list = self.member_list();
        // Gossip lists even this node only a moment after its start.
        let holds = |id: &Uuid| member_list.members.get(id).is_none_or(|entry| entry.metadata.holds_version);
        let is_held = self.current_and_joining_nodes().iter().any(holds);
        if is_held { ClusterVersion::PREVIOUS } else { ClusterVersion::NEWEST }
    }

    fn current_and_joining_nodes(&self) -> BTreeSet<Uuid> {
        let member_list = self.member_list();
        let is_joining = |entry: &MemberEntry| entry.state.is_live() && entry.metadata.cluster_id.is_none();
        let joining = member_list.members.iter().filter(|(_, entry)| is_joining(entry)).map(|(id, _)| *id);
        self.voters().into_iter().chain(self.learners()).chain(joining).collect()
    }

    /// Why a write was refused for want of disk space, for people.
    pub fn why_disk_full(&self) -> String {
        let disk = *self.disk.borrow();
        if !disk.is_full() {
            return "the disks of the leader or of a majority are full, or lack the room for a write of this size \
                    (`muster status` shows them)"
                .to_owned();
        }
        format!("the disk is full: {} MiB are free, {} MiB are needed", disk.free_bytes >> 20, disk.needed_bytes >> 20)
    }

    /// Whether this node has no log yet, and its disk no space for one.
    pub fn has_no_space_to_begin(&self) -> bool {
        self.voters().is_empty() && self.disk.borrow().is_full()
    }

    /// Why no leader answered, for people: there is none, or it was not reached.
    pub fn why_unanswered(&self) -> String {
        let why = self.why_no_leader();
        match self.leader() {
            _ if self.raft_metrics().stopped.is_some() => why,
            Some(leader) => format!("{} leads and was not reached in time", self.name(leader)),
            None if *self.activity.borrow() == Activity::OthersFollow => why,
            None => format!("there is no leader: {why}"),
        }
    }

    /// Why there is no leader, for people.
    pub fn why_no_leader(&self) -> String {
        if let Some(why) = self.raft_metrics().stopped {
            return format!("this node's engine has stopped: {why}");
        }
        if self.has_no_space_to_begin() {
            return self.why_disk_full();
        }
        if self.cluster_id().is_none() {
            return "this node has no cluster yet: it waits for one to be founded, or for a leader to admit it"
                .to_owned();
        }
        if let Some(why) = self.why_writes_are_blocked() {
            return why;
        }
        let eligibility = self.eligibility.borrow().clone();
        if let Some(why) = eligibility.why_barred() {
            return why;
        }
        let barred = self.barred();
        let mut count = String::new();
        // The votes may have moved on after this node stopped.
        let electorates = match eligibility.later_voters.clone() {
            Some(later) if eligibility.membership_index == self.membership_index() => vec![later],
            Some(_) | None => self.membership(|stored| electorates(stored.membership())),
        };
        // The new voters come last, because theirs is the number that people know.
        for voters in &electorates {
            let (live, dead): (Vec<Uuid>, Vec<Uuid>) = voters.iter().partition(|id| self.seen_alive(**id));
            let needed = voters.len() / 2 + 1;
            count = format!("{} of {} voters are alive, {needed} are needed", live.len(), voters.len());
            if live.len() < needed {
                let names = self.names(dead);
                let changing = if electorates.len() == 1 { "" } else { ", as long as the voters change" };
                return format!("{count}{changing}; not seen: {names}");
            }
            let (unfit, able): (Vec<Uuid>, Vec<Uuid>) = live.into_iter().partition(|id| barred.contains(id));
            if able.len() < needed {
                let names = self.names(unfit);
                return format!(
                    "{count}, but only {} may vote: the disks may be old copies at {names} (see `/readyz` there)",
                    able.len()
                );
            }
        }
        if !eligibility.may_vote {
            return eligibility.why_no_vote();
        }
        let doing = match *self.activity.borrow() {
            Activity::Idle => "this node does not vote and has not heard of a leader",
            Activity::Leading => "this node led, and no majority of the voters answers it any more",
            Activity::Following => "the leader does not answer; an election follows",
            Activity::Listening => "waiting for a leader to be heard before an election begins",
            Activity::NoMajority => "this node cannot reach a majority of the voters on the peer port",
            Activity::OthersFollow => "other voters still follow the last leader, which this node cannot reach",
            Activity::Unanswered => "no other voter answers this node's questions",
            Activity::Pausing | Activity::Asking | Activity::Deferring | Activity::Campaigning => {
                "an election is under way"
            }
        };
        if count.is_empty() { doing.to_owned() } else { format!("{doing} (by gossip, {count})") }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::super::testing::{DEADLINE, follow, found, id};
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_leader_known_only_from_the_disk_is_not_named() {
        let node = follow(id(2), []).await;
        let mut leadership = node.view.leadership();
        timeout(DEADLINE, leadership.wait_for(|now| now.leader == Some(id(2)))).await.unwrap().unwrap();
        assert_eq!(node.view.leader(), None, "this node has not heard it");
        node.view.contact.heard();
        assert_eq!(node.view.leader(), Some(id(2)));
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replica_that_gossip_forgot_keeps_its_name() {
        let node = found([], Duration::from_millis(300)).await;
        node.view.raft.add_learner(NodeId(id(2)), Node { name: "n2".to_owned() }, false).await.unwrap();
        assert_eq!(node.view.name(id(2)), "n2");
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn while_the_voters_change_the_old_ones_count_too() {
        let others = [2, 3].map(id);
        let node = found(others, Duration::from_millis(300)).await;
        let _changing = node.let_vote(others).await;
        let electorates = node.view.all_electorates();
        assert!(electorates.contains(&[id(1)].into()) && electorates.contains(&[1, 2, 3].map(id).into()));
        node.shutdown().await;
    }
}
