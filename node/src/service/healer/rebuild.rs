//! The last resort: a node quarantines its data and rejoins under a new identity, as it does after a disk rollback.
//! Under its old identity, it would vote as if it still had the entries that it has acknowledged.
//!
//! The node needs the leader's permission, which the leader records in the log so that its successors know of it.
//! [`RebuildRefusal`] lists the conditions.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::journal::Journal;
use super::wire::{HealerCall, HealerResponse};
use super::{CALL_TIMEOUT, Healer};
use crate::members::member_list::Phase;
use crate::members::quarantine;
use crate::model::{Author, ClusterOperation, settings};
use crate::raft::health::{ClusterHealth, NodeReport};
use crate::storage::CorruptFile;

/// The timeout for the leader's decision, for which the leader probes all members.
pub(crate) const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
/// The least time between two rebuilds of a node. A bad disk or a bug would otherwise fill the disk with quarantined
/// copies.
const MIN_REBUILD_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// The space that a new node needs in addition to the data: the disk reserve, and the first segments of the log.
const EMPTY_NODE_BYTES: u64 = 128 << 20;

/// The corruption that makes a node rebuild itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RebuildCause {
    pub(crate) reason: String,
    /// Whether the ring's files must be quarantined too. Otherwise the new node takes over their records.
    pub(crate) includes_ring: bool,
}

impl RebuildCause {
    /// Returns the cause for rebuilding a node with these corrupt files, or `None` if there are none.
    pub(crate) fn from_files<'a>(mut files: impl Iterator<Item = &'a CorruptFile>) -> Option<Self> {
        let first = files.next()?;
        let includes_ring = first.in_ring || files.any(|file| file.in_ring);
        Some(Self { reason: format!("{}: {}", first.path, first.reason), includes_ring })
    }

    /// Quarantines the data in `dir`, so that the node starts as a new one. The caller must hold the lock on `dir`, and
    /// must have the leader's permission.
    ///
    /// # Errors
    /// Fails if a file cannot be moved. The next start moves the remaining files.
    pub fn quarantine(&self, dir: &Path) -> io::Result<()> {
        quarantine::quarantine_corrupt_data(dir, self.includes_ring)?;
        Journal::open(dir).record_rebuild(&self.reason);
        Ok(())
    }
}

/// A node's request for the permission to rebuild itself.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RebuildRequest {
    /// The node's id, unless the file that holds it is corrupt.
    pub(crate) id: Option<Uuid>,
    pub(crate) name: String,
    /// Whether the node could read which cluster its data belongs to.
    pub(crate) knows_cluster: bool,
    pub(crate) includes_ring: bool,
    pub(crate) free_bytes: u64,
}

/// Why a node may not rebuild itself now. Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum RebuildRefusal {
    #[error("no leader has responded")]
    NoLeader,
    #[error("automatic rebuilds are off; `muster config auto-rebuild on` enables them")]
    TurnedOff,
    #[error("the leader cannot identify the node as a member of its cluster")]
    NotAMember,
    #[error("a node of this name was already rebuilt in the last 24 hours; check its disk")]
    TooSoon,
    #[error("{0} is being rebuilt, and only one node may rebuild at a time")]
    OtherRebuild(String),
    #[error("the cluster needs this node's data: {0}")]
    Needed(String),
    #[error("its disk has {} MiB free, but a new copy of the data needs {} MiB", free_bytes >> 20, needed_bytes >> 20)]
    NoSpace { free_bytes: u64, needed_bytes: u64 },
    #[error("a majority of the voters has not yet confirmed that their data is equal")]
    Unconfirmed,
}

impl RebuildRefusal {
    /// Whether an operator should replace the node. The other refusals protect data, and must not be bypassed.
    pub(super) fn needs_operator(&self) -> bool {
        matches!(self, Self::TurnedOff | Self::TooSoon | Self::NoSpace { .. })
    }
}

/// The record of a permitted rebuild in the replicated configuration.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct RebuildPermit {
    /// The node's id before the rebuild.
    pub(super) id: Uuid,
    /// When the leader permitted the rebuild, as the time since 1970.
    pub(super) time: Duration,
}

impl Healer {
    /// Asks the leader whether this node may rebuild itself.
    pub(super) async fn ask_for_rebuild(&self, cause: &RebuildCause) -> Result<(), RebuildRefusal> {
        let leader = self.view.leader().ok_or(RebuildRefusal::NoLeader)?;
        let request = RebuildRequest {
            id: Some(self.view.me()),
            name: self.context.flags.name.clone(),
            knows_cluster: true,
            includes_ring: cause.includes_ring,
            free_bytes: self.storage.subscribe_disk_state().borrow().free_bytes,
        };
        match self.call(leader, HealerCall::Rebuild(request), DECISION_TIMEOUT).await {
            HealerResponse::Rebuild(decision) => decision,
            _ => Err(RebuildRefusal::NoLeader),
        }
    }

    /// Decides, as the leader, whether a node may rebuild itself.
    pub(super) async fn decide_about_rebuild(&self, request: RebuildRequest) -> Result<(), RebuildRefusal> {
        let mut compared_for = self.permitting.lock().await;
        // Catch up first, so that the permits of earlier leaders are known.
        let term = self.view.term();
        if !self.view.is_active_leader()
            || self.keyspace.ensure_linearizable(Instant::now() + CALL_TIMEOUT).await.is_err()
        {
            return Err(RebuildRefusal::NoLeader);
        }
        if !settings::is_auto_rebuild_on(&self.view.subscribe_configuration().borrow()) {
            return Err(RebuildRefusal::TurnedOff);
        }

        let health = self.replication.health.probe_all_members().await;
        let id = self.identify_requester(&request, &health).ok_or(RebuildRefusal::NotAMember)?;
        // A permit for the same id does not count, because the node has not used it.
        for (name, permit) in self.rebuild_permits().into_iter().filter(|(_, permit)| permit.id != id) {
            if name == request.name && self.age(permit.time) < MIN_REBUILD_INTERVAL {
                return Err(RebuildRefusal::TooSoon);
            }
            if name != request.name && self.is_rebuilding(&name, permit, &health) {
                return Err(RebuildRefusal::OtherRebuild(name));
            }
        }
        if let Some(blocker) = health.find_stop_blocker(id) {
            return Err(RebuildRefusal::Needed(blocker.describe(|id| self.view.name(id))));
        }
        // The history is not counted, because a snapshot leaves it out if it does not fit.
        let sizes = self.storage.status();
        let needed_bytes =
            EMPTY_NODE_BYTES + sizes.state_bytes + if request.includes_ring { sizes.ring_bytes } else { 0 };
        if request.free_bytes < needed_bytes {
            return Err(RebuildRefusal::NoSpace { free_bytes: request.free_bytes, needed_bytes });
        }
        self.confirm_voters_agree(id, &mut compared_for).await?;

        // The permit is valid only if no other leader can have issued one in the meantime.
        let value = serde_json::json!(RebuildPermit { id, time: self.view.clock.now() }).to_string();
        let record = ClusterOperation::Configure { name: format!("{}{}", settings::REBUILD, request.name), value };
        let written =
            self.replication.proposer.propose_as_leader(vec![record.into()], Instant::now() + CALL_TIMEOUT).await;
        if written.is_err() || self.view.term() != term {
            return Err(RebuildRefusal::NoLeader);
        }
        log::warn!(event = "rebuild_permitted", peer = request.name, peer_id:% = id; "permitted {} ({id}) to rebuild itself", request.name);
        Ok(())
    }

    /// Compares the replicas before the node `id` is rebuilt. It might otherwise copy the data of a diverged leader, and
    /// the two would then outvote the intact replica. A long comparison continues until the node asks again.
    async fn confirm_voters_agree(&self, id: Uuid, compared_for: &mut BTreeSet<Uuid>) -> Result<(), RebuildRefusal> {
        if !compared_for.contains(&id) {
            self.request_comparison(&Author::Node, CALL_TIMEOUT).await.map_err(|_| RebuildRefusal::NoLeader)?;
            compared_for.insert(id);
        }
        let Ok(agree) = timeout(CALL_TIMEOUT, self.has_majority_digest()).await else {
            return Err(RebuildRefusal::Unconfirmed);
        };
        compared_for.remove(&id);
        if agree { Ok(()) } else { Err(RebuildRefusal::Unconfirmed) }
    }

    /// Returns the last permit for each node name.
    pub(super) fn rebuild_permits(&self) -> BTreeMap<String, RebuildPermit> {
        let configuration = self.view.subscribe_configuration().borrow().clone();
        let mut permits = BTreeMap::new();
        for (setting, value) in configuration.iter() {
            if let Some(name) = setting.strip_prefix(settings::REBUILD)
                && let Ok(permit) = serde_json::from_str(value)
            {
                permits.insert(name.to_owned(), permit);
            }
        }
        permits
    }

    /// Whether a permitted rebuild is unfinished: the old node is still a member, or the new one is still joining.
    fn is_rebuilding(&self, name: &str, permit: RebuildPermit, health: &ClusterHealth) -> bool {
        let has_recovered = health.node_report(permit.id).is_some_and(NodeReport::is_healthy);
        let member_list = self.view.member_list();
        let mut namesakes =
            member_list.members.values().filter(|node| node.state.is_live() && node.metadata.name == name);
        (health.members().contains(&permit.id) && !has_recovered)
            || namesakes.any(|node| node.metadata.phase == Phase::Joining)
    }

    /// Returns the id of the node that wants to rebuild itself, if its data provably belongs to this cluster.
    fn identify_requester(&self, request: &RebuildRequest, health: &ClusterHealth) -> Option<Uuid> {
        let mut members = health.members();
        let id = match (request.id, request.knows_cluster) {
            (Some(id), true) => id,
            (Some(id), false) => members.take(&id)?,
            (None, true) => {
                members.retain(|id| !health.is_up(*id) && self.view.name(*id) == request.name);
                let [only] = Vec::from_iter(members)[..] else { return None };
                only
            }
            (None, false) => return None,
        };
        (!self.view.is_removed(id)).then_some(id)
    }
}
