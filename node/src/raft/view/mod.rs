//! The cluster as this node sees it: the leader, the voters, the progress of each replica, and why there is no leader.
//!
//! The view is read-only. It combines information from Raft and from gossip.

mod commit_timeline;
mod disqualification;
pub(super) mod eligibility;
pub(super) mod full_disks;
pub(super) mod leadership;
pub(super) mod round_trips;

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

pub use self::disqualification::Disqualification;
pub use self::eligibility::Eligibility;
use self::full_disks::FullDisks;
use self::leadership::{Contact, Leadership};
use self::round_trips::RoundTrips;
use crate::clock::ClusterClock;
use crate::members::member_list::{MemberEntry, MemberList, NodeMetadata, Phase};
use crate::model::{ClusterVersion, settings};
use crate::raft::store::Raft;
use crate::raft::types::{LogId, Membership, Node, NodeId, StoredMembership};
use crate::storage::state::Progress;
use crate::storage::{DiskSpace, DiskState, Position};

/// How long after a start gossip's member list is considered incomplete. This is several times as long as gossip needs
/// to learn about every live member.
const GOSSIP_WARM_UP: Duration = Duration::from_secs(5);

/// The replicated configuration, by name.
pub(crate) type Configuration = Arc<BTreeMap<String, String>>;

/// Describes the disk space that this node lacks for a snapshot that it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotShortage {
    /// Bytes that must be free, including the reserve. It is a lower bound before cluster version 4.0.
    pub needed_bytes: u64,
    /// Bytes that were free at the last attempt.
    pub free_bytes: u64,
}

/// Raft metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftMetrics {
    /// The term.
    pub term: u64,
    /// Index of the last entry in the log.
    pub last_log_index: u64,
    /// Index of the last entry that is known to be committed.
    pub committed_index: u64,
    /// Index of the last entry applied here.
    pub applied_index: u64,
    /// Index of the last entry in the latest snapshot, or 0 if there is no snapshot.
    pub snapshot_index: u64,
    /// Index of the last entry that was purged from the log, or 0 while the log is complete.
    pub purged_index: u64,
    /// This node's role, or `None` before it is a member.
    pub role: Option<RaftRole>,
    /// Why Raft has stopped, if it has.
    pub stopped: Option<String>,
}

/// The role of a node in replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRole {
    /// Orders the writes.
    Leader,
    /// Replicates the log and votes.
    Voter,
    /// Replicates the log without voting.
    Learner,
}

/// The cluster as this node sees it.
pub struct ClusterView {
    pub(in crate::raft) me: Uuid,
    pub(in crate::raft) raft: Raft,
    pub(in crate::raft) started: Instant,
    pub(in crate::raft) cluster_id: watch::Receiver<Option<Uuid>>,
    pub(in crate::raft) leadership: watch::Receiver<Leadership>,
    pub(in crate::raft) contact: Contact,
    pub(in crate::raft) member_list: watch::Receiver<Arc<MemberList>>,
    pub(in crate::raft) configuration: watch::Receiver<Configuration>,
    pub(in crate::raft) ring: watch::Receiver<Arc<Layout>>,
    pub(in crate::raft) eligibility: watch::Receiver<Eligibility>,
    pub(in crate::raft) activity: watch::Receiver<Activity>,
    pub(in crate::raft) disk: watch::Receiver<DiskState>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(in crate::raft) progress: watch::Receiver<Progress>,
    /// If a snapshot did not fit on the disk: the last log entry that it covers, and the disk space that was needed and
    /// free.
    pub(in crate::raft) snapshot_shortage: Mutex<Option<(Option<Position>, SnapshotShortage)>>,
    pub(in crate::raft) full_disks: FullDisks,
    pub(in crate::raft) round_trips: RoundTrips,
    /// How long a voter waits for a silent leader.
    pub(in crate::raft) election_timeout: Duration,
    /// A leader that no quorum has acknowledged for this long stops reporting itself as the leader, and rejects writes.
    pub(in crate::raft) quorum_timeout: Duration,
    /// A replica that acknowledged a heartbeat this recently is alive.
    pub(in crate::raft) liveness_window: Duration,
}

impl std::fmt::Debug for ClusterView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterView").field("me", &self.me).finish_non_exhaustive()
    }
}

/// Returns the sets of voters that each need a majority: one set, or the old and the new set in a joint configuration.
fn electorates(membership: &Membership) -> Vec<BTreeSet<Uuid>> {
    let sets = membership.get_joint_config().iter().filter(|voters| !voters.is_empty());
    sets.map(|voters| voters.iter().map(|id| id.0).collect()).collect()
}

impl ClusterView {
    /// Returns this node's id.
    pub fn me(&self) -> Uuid {
        self.me
    }

    /// Returns the id of the cluster that this node belongs to.
    pub fn cluster_id(&self) -> Option<Uuid> {
        *self.cluster_id.borrow()
    }

    /// Returns the members that gossip knows.
    pub(crate) fn member_list(&self) -> Arc<MemberList> {
        self.member_list.borrow().clone()
    }

    /// Subscribes to the replicated configuration.
    pub fn configuration(&self) -> watch::Receiver<Configuration> {
        self.configuration.clone()
    }

    /// Returns whether a setting exists in this node's copy of the replicated configuration.
    pub fn is_configured(&self, name: &str) -> bool {
        self.configuration.borrow().contains_key(name)
    }

    /// Whether a node was told to leave, or was removed.
    pub fn is_removed(&self, id: Uuid) -> bool {
        self.is_configured(&settings::removed(id))
    }

    /// Whether a node was removed, or has announced that it is leaving.
    pub(crate) fn is_departing(&self, id: Uuid) -> bool {
        let leaves = |entry: &MemberEntry| entry.state.is_live() && entry.metadata.phase == Phase::Leaving;
        self.is_removed(id) || self.member_list.borrow().members.get(&id).is_some_and(leaves)
    }

    /// Whether a node was removed and has nothing left to hand off. A live member only leaves once other nodes have its
    /// ring data. A node that was removed while it was down rejoins as a learner to do that, because it needs the
    /// layout.
    pub(in crate::raft) fn may_leave(&self, id: Uuid) -> bool {
        self.is_removed(id) && !self.ring.borrow().may_have_data(id)
    }

    /// Returns the clusters that this cluster has replaced in a recovery or a restore, according to the applied state.
    pub fn replaced(&self) -> Vec<Uuid> {
        settings::replaced_clusters(&self.configuration.borrow())
    }

    /// Returns when this cluster replaced `other`, in seconds since the Unix epoch, or `None` if it did not.
    pub(crate) fn replaced_at(&self, other: Uuid) -> Option<u64> {
        let configuration = self.configuration.borrow().clone();
        if let Some(time) = settings::replaced_at(&configuration, other) {
            return Some(time);
        }
        // If the same backup is restored twice, neither cluster has a record of the other. So of two restored clusters,
        // the one that was restored later counts as having replaced the other.
        let own = settings::restored_from(&configuration)?;
        let theirs = self.member_list().restore_of(other)?;
        ((theirs.time, other) < (own.time, self.cluster_id()?)).then_some(own.time)
    }

    /// Returns the leader, if there is recent evidence that it still leads. A leader that has lost its quorum does not
    /// report itself. A follower only reports a leader that it has heard from recently, because openraft remembers the
    /// last leader until there is a new one, even across a restart. To send a request to the leader, use `leadership`
    /// instead.
    pub fn leader(&self) -> Option<Uuid> {
        let leader = self.leadership.borrow().leader?;
        let is_current = if leader == self.me {
            self.has_quorum()
        } else {
            self.contact.time_since_heard().is_some_and(|age| self.is_silence_tolerable(age, self.liveness_window))
        };
        if is_current { Some(leader) } else { None }
    }

    /// Whether a quorum has acknowledged this leader recently, or it was only just elected. A partitioned leader cannot
    /// know whether another leader has been elected.
    pub(in crate::raft) fn has_quorum(&self) -> bool {
        let since = self.leadership.borrow().since;
        let acked = self.raft.data_metrics().borrow_watched().last_quorum_acked;
        // openraft only counts the acknowledgements of other nodes, but a single voter is a quorum by itself.
        self.is_silence_tolerable(since.elapsed(), self.quorum_timeout)
            || acked.is_some_and(|acked| self.is_silence_tolerable(acked.elapsed(), self.quorum_timeout))
            || self.voters().len() == 1
    }

    /// Whether a peer's silence is shorter than `limit`, or can be explained by fsyncs and round trips.
    pub(in crate::raft) fn is_silence_tolerable(&self, silence: Duration, limit: Duration) -> bool {
        silence < limit || silence < self.expected_delay()
    }

    /// Returns how long fsyncs and round trips may delay the response of a healthy peer.
    pub(in crate::raft) fn expected_delay(&self) -> Duration {
        self.sync_time() * SYNCS_OF_SILENCE + self.round_trips.longest() * ROUND_TRIPS_OF_SILENCE
    }

    /// Returns how long an fsync takes on this node, as an estimate for its peers.
    pub(in crate::raft) fn sync_time(&self) -> Duration {
        self.disk.borrow().sync_time
    }

    /// Whether these nodes form a quorum of the voters.
    pub(in crate::raft) fn is_quorum(&self, nodes: &BTreeSet<Uuid>) -> bool {
        let electorates = self.with_membership(|stored| electorates(stored.membership()));
        electorates.iter().all(|voters| voters.intersection(nodes).count() * 2 > voters.len())
    }

    /// Whether this node is the leader and has a quorum.
    pub fn leads(&self) -> bool {
        self.leader() == Some(self.me)
    }

    /// Subscribes to the leader that Raft knows, which may be down.
    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Waits until a node other than `id` is the leader, and returns it. Returns `None` if Raft has stopped.
    pub(in crate::raft) async fn wait_for_other_leader(&self, id: Uuid) -> Option<Uuid> {
        let mut leadership = self.leadership();
        let other = leadership.wait_for(|now| now.leader.is_some_and(|leader| leader != id)).await;
        other.ok().and_then(|now| now.leader)
    }

    /// Returns when this node learned about the current leader.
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

    /// Returns the current Raft metrics.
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

    fn with_membership<T>(&self, read: impl FnOnce(&StoredMembership) -> T) -> T {
        read(&self.raft.server_metrics().borrow_watched().membership_config)
    }

    /// Returns the members that vote.
    pub fn voters(&self) -> BTreeSet<Uuid> {
        self.with_membership(|stored| stored.membership().voter_ids().map(Uuid::from).collect())
    }

    /// Returns the members that replicate without voting.
    pub fn learners(&self) -> BTreeSet<Uuid> {
        self.with_membership(|stored| stored.membership().non_write_voter_ids().map(Uuid::from).collect())
    }

    /// Whether a membership change is in progress.
    pub fn is_changing(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let effective = &metrics.membership_config;
        electorates(effective.membership()).len() > 1 || *effective != metrics.committed_membership_config
    }

    /// Explains why a node's release is too old for this cluster, if it is. Such a node may be unable to read the log,
    /// so it has to be told directly.
    pub(crate) fn why_too_old(&self, id: Uuid, metadata: &NodeMetadata) -> Option<String> {
        // All voters support the cluster version, even if their gossip metadata still shows the old version.
        let is_behind = metadata.version < self.version() && !self.voters().contains(&id);
        if let Some(warning) = metadata.outdated_warning() {
            return Some(warning);
        }
        if !is_behind {
            return None;
        }
        Some(format!("the cluster version {} needs a newer release; upgrade {}", self.version().0, metadata.name))
    }

    /// Returns the index of the entry that contains the current membership.
    pub(in crate::raft) fn membership_index(&self) -> Option<u64> {
        self.with_membership(|stored| stored.log_id().map(|id| id.index))
    }

    fn node(&self, id: Uuid) -> Option<Node> {
        self.with_membership(|stored| stored.membership().get_node(&NodeId(id)).cloned())
    }

    /// Whether a node is a voter or a learner.
    pub(in crate::raft) fn is_replica(&self, id: Uuid) -> bool {
        self.node(id).is_some()
    }

    /// Returns a member's name from its gossip metadata, the Raft membership or the ring layout. Falls back to its id.
    pub fn name(&self, id: Uuid) -> String {
        if let Some(entry) = self.member_list.borrow().members.get(&id)
            && !entry.metadata.name.is_empty()
        {
            return entry.metadata.name.clone();
        }
        if let Some(node) = self.node(id) {
            return node.name;
        }
        match self.ring.borrow().member(id) {
            Some(member) => member.name.clone(),
            None => id.to_string(),
        }
    }

    /// Returns a member's name and short id. The id helps because a replacement often has the same name as its
    /// predecessor.
    pub(crate) fn label(&self, id: Uuid) -> String {
        format!("{} ({})", self.name(id), &id.to_string()[..8])
    }

    /// Returns the [names](Self::name) of members as a sorted, comma-separated list.
    pub(crate) fn names(&self, ids: impl IntoIterator<Item = Uuid>) -> String {
        let mut names: Vec<String> = ids.into_iter().map(|id| self.name(id)).collect();
        names.sort();
        names.join(", ")
    }

    /// Returns the voters that gossip does not know, because they died long ago or before all other nodes restarted.
    /// They still count toward the quorum size. The result is empty in the first seconds after a start, while gossip is
    /// still discovering the live members.
    pub fn forgotten(&self) -> BTreeSet<Uuid> {
        if self.started.elapsed() < GOSSIP_WARM_UP {
            return BTreeSet::new();
        }
        let mut voters = self.voters();
        let member_list = self.member_list.borrow();
        voters.retain(|id| !member_list.members.contains_key(id));
        voters
    }

    /// Returns the last log index of each replica. The result is empty unless this node is the leader.
    pub fn matched(&self) -> BTreeMap<Uuid, Option<u64>> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(replication) = &metrics.replication else { return BTreeMap::new() };
        replication.iter().map(|(id, log_id)| (id.0, log_id.map(|log_id| log_id.index))).collect()
    }

    /// Whether a replica has acknowledged a heartbeat recently. Only meaningful on the leader.
    pub(crate) fn acked_recently(&self, id: Uuid) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let heartbeat = metrics.heartbeat.as_ref().and_then(|all| all.get(&NodeId(id)).copied().flatten());
        heartbeat.is_some_and(|at| at.elapsed() < self.liveness_window)
    }

    /// Whether every other replica has acknowledged a heartbeat after `since`. Only meaningful on the leader.
    pub(in crate::raft) fn all_acked_since(&self, since: Instant) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut others = metrics.heartbeat.iter().flatten().filter(|(id, _)| id.0 != self.me);
        others.all(|(_, at)| at.is_some_and(|at| at.elapsed() <= since.elapsed()))
    }

    /// Returns all sets of voters that may need a quorum. Until a change is committed, the next leader may only know
    /// the previous voters.
    pub(in crate::raft) fn all_electorates(&self) -> Vec<BTreeSet<Uuid>> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let mut all = electorates(metrics.committed_membership_config.membership());
        all.extend(electorates(metrics.membership_config.membership()));
        all.dedup();
        all
    }

    /// Returns the voters that are known to be disqualified from voting. This node only asks them while there is no
    /// leader.
    fn disqualified_voters(&self) -> BTreeSet<Uuid> {
        if self.leader().is_some() {
            return BTreeSet::new();
        }
        let eligibility = self.eligibility.borrow();
        let mut barred = eligibility.barred.clone();
        if eligibility.disqualification.is_some() {
            barred.insert(self.me);
        }
        barred
    }

    /// Whether a node appears to be alive. The leader relies on heartbeats, because gossip does not notice a stalled
    /// disk.
    pub(in crate::raft) fn seen_alive(&self, id: Uuid) -> bool {
        let alive = |entry: &MemberEntry| entry.state == MemberState::Alive;
        if id != self.me && self.leads() {
            return self.acked_recently(id);
        }
        id == self.me || self.member_list.borrow().members.get(&id).is_some_and(alive)
    }

    /// Returns the shortage of disk space that keeps this node from receiving the snapshot that it needs.
    pub fn snapshot_shortage(&self) -> Option<SnapshotShortage> {
        let (last, shortage) = (*self.snapshot_shortage.lock())?;
        (self.progress.borrow().applied < last).then_some(shortage)
    }

    /// Whether this node has deleted its `/kv` data to free disk space, and waits for a snapshot. Such a node still
    /// votes, but it serves no reads, accepts no entries and does not campaign.
    pub fn has_dropped_state(&self) -> bool {
        self.progress.borrow().is_dropped
    }

    /// Whether this node's disk is so full that it applies no entries.
    pub(crate) fn cannot_apply(&self) -> bool {
        self.disk.borrow().space == DiskSpace::Critical
    }

    /// Whether the leader refuses new values, as far as this node knows. If a majority of the disks is full, such
    /// writes would otherwise time out with an unknown outcome.
    pub(crate) fn leader_refuses_values(&self, leader: Uuid) -> bool {
        let is_full = if leader == self.me { self.disk.borrow().is_full() } else { self.full_disks.is_full(leader) };
        is_full || self.full_disks.majority_is_full()
    }

    /// Returns the term of this node's vote, which never decreases.
    pub(crate) fn term(&self) -> u64 {
        self.leadership.borrow().term
    }

    /// Returns the cluster version according to the applied state.
    pub(crate) fn version(&self) -> ClusterVersion {
        ClusterVersion::of(&self.configuration.borrow())
    }

    /// Returns whether the cluster has reached `version`. If all nodes support that version, waits until `deadline` for
    /// the leader to raise it.
    pub(crate) async fn wait_for_version(&self, version: ClusterVersion, deadline: Instant) -> bool {
        if self.version() < version && version <= self.target_version() && self.all_support(version) {
            let mut configuration = self.configuration();
            let raised = configuration.wait_for(|now| ClusterVersion::of(now) >= version);
            let _: Result<_, _> = timeout_at(deadline, raised).await;
        }
        self.version() >= version
    }

    /// Returns the reason why this node cannot write, if a live replica runs an outdated release. Writing requires
    /// raising the cluster version to [`ClusterVersion::OLDEST`], and a leader of release 3.4 would then send entries
    /// to a replica that cannot read them.
    pub(crate) fn why_writes_are_blocked(&self) -> Option<String> {
        if self.version() >= ClusterVersion::OLDEST {
            return None;
        }
        let member_list = self.member_list();
        let mut replicas =
            member_list.members.iter().filter(|(id, entry)| entry.state.is_live() && self.is_replica(**id));
        replicas.find_map(|(_, entry)| entry.metadata.outdated_warning())
    }

    /// Whether all replicas and all joining nodes support a cluster version.
    pub(crate) fn all_support(&self, version: ClusterVersion) -> bool {
        let member_list = self.member_list();
        let knows = |id: &Uuid| member_list.members.get(id).is_some_and(|entry| entry.metadata.version >= version);
        self.current_and_joining_nodes().iter().all(|id| *id == self.me || knows(id))
    }

    /// Returns the version to which the leader automatically raises the cluster once all nodes support it.
    pub(crate) fn target_version(&self) -> ClusterVersion {
        let member_list = self.member_list();
        // Assume that a node without gossip metadata runs with `--hold-version`. Right after a start, gossip doesn't
        // even list this node.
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

    /// Explains why a write was refused for lack of disk space.
    pub fn why_disk_full(&self) -> String {
        let disk = *self.disk.borrow();
        if !disk.is_full() {
            return "the disks of the leader or of a majority are full, or lack the room for a write of this size \
                    (`muster status` shows them)"
                .to_owned();
        }
        format!("the disk is full: {} MiB are free, {} MiB are needed", disk.free_bytes >> 20, disk.needed_bytes >> 20)
    }

    /// Whether this node has not joined a cluster yet, and its disk is too full to do so.
    pub fn is_full_before_join(&self) -> bool {
        self.voters().is_empty() && self.disk.borrow().is_full()
    }

    /// Explains why a request did not reach a leader: there is none, or it did not respond.
    pub fn why_leader_unavailable(&self) -> String {
        let why = self.why_no_leader();
        match self.leader() {
            _ if self.raft_metrics().stopped.is_some() => why,
            Some(leader) => format!("{} leads and was not reached in time", self.name(leader)),
            None if *self.activity.borrow() == Activity::OthersFollow => why,
            None => format!("there is no leader: {why}"),
        }
    }

    /// Explains why there is no leader.
    pub fn why_no_leader(&self) -> String {
        // Start with the causes that lie in this node itself.
        if let Some(why) = self.raft_metrics().stopped {
            return format!("Raft has stopped on this node: {why}");
        }
        if self.is_full_before_join() {
            return self.why_disk_full();
        }
        if self.cluster_id().is_none() {
            return "this node has no cluster yet: it is waiting for one to be bootstrapped, or for a leader to admit it"
                .to_owned();
        }
        if let Some(why) = self.why_writes_are_blocked() {
            return why;
        }
        let eligibility = self.eligibility.borrow().clone();
        if let Some(why) = eligibility.why_barred() {
            return why;
        }

        let barred = self.disqualified_voters();
        let mut count = String::new();
        // Next, check whether enough voters are up and may vote. Prefer the voters that peers have reported, because
        // the membership may have changed while this node was down.
        let electorates = match eligibility.later_voters.clone() {
            Some(later) if eligibility.membership_index == self.membership_index() => vec![later],
            Some(_) | None => self.with_membership(|stored| electorates(stored.membership())),
        };
        // During a membership change, the new set of voters is checked last, so its count ends up in the message. That
        // is the number that operators expect.
        for voters in &electorates {
            let (live, dead): (Vec<Uuid>, Vec<Uuid>) = voters.iter().partition(|id| self.seen_alive(**id));
            let needed = voters.len() / 2 + 1;
            count = format!("{} of {} voters are alive, {needed} are needed", live.len(), voters.len());
            if live.len() < needed {
                let names = self.names(dead);
                let changing = if electorates.len() == 1 { "" } else { " while the voters are changing" };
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

        // A quorum seems to be available, so report the state of the election.
        let doing = match *self.activity.borrow() {
            Activity::Idle => "this node does not vote and has not heard of a leader",
            Activity::Leading => "this node was the leader, but has lost contact with a quorum of the voters",
            Activity::Following => "the leader does not answer; an election follows",
            Activity::Listening => "waiting for a leader to be heard before an election begins",
            Activity::NoMajority => "this node cannot reach a majority of the voters on the peer port",
            Activity::OthersFollow => "other voters still follow the last leader, which this node cannot reach",
            Activity::Unanswered => "no other voter responds to this node's election messages",
            Activity::Pausing | Activity::Asking | Activity::Deferring | Activity::Campaigning => {
                "an election is in progress"
            }
        };
        if count.is_empty() { doing.to_owned() } else { format!("{doing} (by gossip, {count})") }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::raft::testing::{DEADLINE, bootstrap, follow, id};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_leader_known_only_from_the_disk_is_not_named() {
        let node = follow(id(2), []).await;
        let mut leadership = node.view.leadership();
        timeout(DEADLINE, leadership.wait_for(|now| now.leader == Some(id(2)))).await.unwrap().unwrap();
        assert_eq!(node.view.leader(), None, "this node has not heard it");
        node.view.contact.record_heard();
        assert_eq!(node.view.leader(), Some(id(2)));
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replica_that_gossip_forgot_keeps_its_name() {
        let node = bootstrap([], Duration::from_millis(300)).await;
        node.view.raft.add_learner(NodeId(id(2)), Node { name: "n2".to_owned() }, false).await.unwrap();
        assert_eq!(node.view.name(id(2)), "n2");
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn while_the_voters_change_the_old_ones_count_too() {
        let others = [2, 3].map(id);
        let node = bootstrap(others, Duration::from_millis(300)).await;
        let _changing = node.let_vote(others).await;
        let electorates = node.view.all_electorates();
        assert!(electorates.contains(&[id(1)].into()) && electorates.contains(&[1, 2, 3].map(id).into()));
        node.shutdown().await;
    }
}
