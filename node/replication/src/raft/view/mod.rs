//! The cluster as this node sees it: the leader, the voters, the progress of each replica, and why there is no leader.
//!
//! The view is read-only. It combines information from Raft and from gossip. The methods of [`ClusterView`] are grouped
//! by subject in `members`, `assembly`, `liveness`, `metrics`, `versions`, `disk_space` and `no_leader`.

mod ancestry;
mod assembly;
mod commit_times;
mod disk_space;
mod disqualification;
pub(super) mod eligibility;
pub(super) mod full_disks;
pub(super) mod leadership;
mod liveness;
mod members;
mod metrics;
mod no_leader;
pub(super) mod round_trips;
mod slow_commits;
mod versions;

use std::collections::BTreeMap;
use std::sync::Arc;

use muster_cluster::election::Activity;
use muster_ring_core::Layout;
use muster_store::datadir::identity::Takeover;
use muster_store::disk::DiskState;
use muster_store::model::{Position, ReadError};
use muster_store::state::ApplyProgress;
use openraft::metrics::{RaftDataMetrics, RaftServerMetrics};
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use uuid::Uuid;

pub use self::ancestry::Ancestry;
pub(crate) use self::disk_space::SnapshotShortage;
pub use self::disqualification::Disqualification;
pub use self::eligibility::Eligibility;
use self::full_disks::FullDisks;
use self::leadership::{LeaderContact, Leadership};
pub use self::metrics::RaftRole;
use self::round_trips::RoundTrips;
use self::slow_commits::SlowCommits;
use crate::clock::ClusterClock;
use crate::member_list::MemberList;
use crate::raft::store::Raft;
use crate::raft::types::TypeConfig;
use crate::timeouts::Timeouts;

/// The settings of the replicated configuration, as a map from name to value.
pub(crate) type Configuration = Arc<BTreeMap<String, String>>;

/// The cluster as this node sees it.
pub struct ClusterView {
    pub(in crate::raft) me: Uuid,
    /// A random number that distinguishes this run of the node from all others, even if they began with the same disk.
    pub(in crate::raft) run_id: u64,
    pub(in crate::raft) raft: Raft,
    pub(in crate::raft) started: Instant,
    pub(in crate::raft) cluster_id: watch::Receiver<Option<Uuid>>,
    /// The vote, the role and the membership; see [`leadership::spawn_server_watcher`].
    pub(in crate::raft) server: watch::Receiver<RaftServerMetrics<TypeConfig>>,
    /// The positions in the log, and the acknowledgements. Each request reads them, and subscribing would cost more.
    pub(in crate::raft) data: WatchReceiverOf<TypeConfig, RaftDataMetrics<TypeConfig>>,
    pub(in crate::raft) leadership: watch::Receiver<Leadership>,
    pub(in crate::raft) contact: Arc<LeaderContact>,
    pub(in crate::raft) member_list: watch::Receiver<Arc<MemberList>>,
    pub(in crate::raft) configuration: watch::Receiver<Configuration>,
    pub(in crate::raft) ring: watch::Receiver<Arc<Layout>>,
    pub(in crate::raft) eligibility: watch::Receiver<Eligibility>,
    pub(in crate::raft) activity: watch::Receiver<Activity>,
    pub(in crate::raft) disk: watch::Receiver<DiskState>,
    /// The cluster's wall-clock time.
    pub clock: Arc<ClusterClock>,
    pub(in crate::raft) progress: watch::Receiver<ApplyProgress>,
    /// Set if an incoming snapshot did not fit on the disk. Contains the snapshot's last log entry, and how much disk
    /// space was needed and free.
    pub(in crate::raft) snapshot_shortage: Mutex<Option<(Option<Position>, SnapshotShortage)>>,
    pub(in crate::raft) full_disks: FullDisks,
    pub(in crate::raft) round_trips: RoundTrips,
    pub(in crate::raft) slow_commits: SlowCommits,
    /// The number of nodes that a new cluster waits for.
    pub(in crate::raft) expected_nodes: usize,
    /// The timeouts that follow from this node's flags.
    pub timeouts: Timeouts,
}

impl std::fmt::Debug for ClusterView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterView").field("me", &self.me).finish_non_exhaustive()
    }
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

    /// Subscribes to the replicated configuration.
    pub fn subscribe_configuration(&self) -> watch::Receiver<Configuration> {
        self.configuration.clone()
    }

    /// Returns whether a setting exists in this node's copy of the replicated configuration.
    pub fn has_setting(&self, name: &str) -> bool {
        self.configuration.borrow().contains_key(name)
    }

    /// Returns the replicated configuration, according to the applied state.
    pub fn configuration(&self) -> Arc<BTreeMap<String, String>> {
        self.configuration.borrow().clone()
    }

    /// Subscribes to changes of the leader and the term. The reported leader may be down.
    pub fn subscribe_leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Waits until a node other than `id` is the leader, and returns it. Returns `None` if Raft has stopped.
    pub(in crate::raft) async fn wait_for_other_leader(&self, id: Uuid) -> Option<Uuid> {
        let mut leadership = self.subscribe_leadership();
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

    /// Returns the takeover that has fenced this node, if any. A fenced node stays fenced until it stops.
    pub fn takeover(&self) -> Option<Takeover> {
        self.eligibility.borrow().takeover().cloned()
    }

    /// Whether another cluster has replaced this node's cluster, and this node knows it.
    pub fn is_fenced(&self) -> bool {
        self.eligibility.borrow().takeover().is_some()
    }

    /// Fails if this node is fenced.
    pub fn check_not_fenced(&self) -> Result<(), ReadError> {
        self.eligibility.borrow().check_not_fenced()
    }

    /// Fails if the leader's log contradicts this node's copy of `/kv`.
    pub fn check_not_diverged(&self) -> Result<(), ReadError> {
        match &self.eligibility.borrow().disqualification {
            Some(diverged @ Disqualification::Diverged(_)) => Err(ReadError::NotReady(diverged.to_string())),
            Some(_) | None => Ok(()),
        }
    }

    /// Explains why this node's ring files are outdated, if they are. They must then not count toward a quorum.
    pub fn outdated_ring_reason(&self) -> Option<String> {
        let eligibility = self.eligibility.borrow();
        if eligibility.needs_rebuild() { eligibility.disqualification.as_ref().map(ToString::to_string) } else { None }
    }

    /// Returns the term of this node's vote, which never decreases.
    pub fn term(&self) -> u64 {
        self.leadership.borrow().term
    }
}
