//! The last resort: a node quarantines its data and rejoins under a new identity.
//! Under its old identity, it would vote as if it still had the entries that it has acknowledged.
//!
//! The node needs the leader's permission, which the leader records in the log so that its successors know of it.
//! [`permission`](super::permission) has the conditions.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::Duration;

use muster_api::integrity::WaitingRebuild;
use muster_cluster::runtime::{TimestampFile, TimestampStore};
use muster_replication::raft::Disqualification;
use muster_store::corruption::CorruptFile;
use muster_store::datadir::quarantine;
use muster_store::files::layout::INCARNATION;
use muster_store::model::rebuild::RebuildPermit;
use muster_store::model::{Author, records, settings};
use parking_lot::MutexGuard;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::journal::Journal;
use super::permission::{Applicant, Observations, decide_rebuild};
use super::wire::{HealerCall, HealerResponse};
use super::{CALL_TIMEOUT, Healer};
use crate::flags::Flags;
use crate::health::ClusterHealth;

/// The timeout for the leader's decision, for which the leader probes all members.
pub(crate) const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
/// A node counts as waiting for this long after a refusal. A node that cannot run asks more often.
const WAITING_WINDOW: Duration = Duration::from_secs(15);
/// The most waiting nodes that the leader remembers. It does not list further nodes.
const MAX_WAITING_NODES: usize = 256;

/// The state of the ring files of a node that needs a rebuild.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RingFiles {
    /// The files hold every write that the node has acknowledged.
    Intact,
    /// The disk was rolled back. The new node hands the records to their owners, but no quorum may rely on them.
    Outdated,
    /// The files are corrupt or missing, and are quarantined too.
    Lost,
}

/// The fault that makes a node rebuild itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RebuildCause {
    pub(crate) fault: DiskFault,
    pub(crate) reason: String,
    /// Whether the ring's files are corrupt or missing, so that they are quarantined too.
    pub(crate) is_ring_lost: bool,
}

/// What is wrong with a node's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskFault {
    Corrupt,
    /// The disk is an old copy.
    RolledBack,
    /// The data holds committed writes that the cluster lacks. Such a node was probably restored too, and may have used
    /// ring layouts that the cluster has lost.
    Diverged,
}

impl RebuildCause {
    /// Returns the cause for rebuilding a node with these corrupt files, or `None` if there are none.
    pub(crate) fn from_files<'a>(mut files: impl Iterator<Item = &'a CorruptFile>) -> Option<Self> {
        let first = files.next()?;
        let is_ring_lost = first.in_ring || files.any(|file| file.in_ring);
        Some(Self { fault: DiskFault::Corrupt, reason: format!("{}: {}", first.path, first.reason), is_ring_lost })
    }

    /// Returns the cause for rebuilding a running node, which may both be corrupt and have lost its right to vote.
    pub(super) fn of_running_node(
        disqualification: Option<Disqualification>,
        corruption: Option<Self>,
    ) -> Option<Self> {
        let (fault, reason) = match disqualification {
            Some(Disqualification::RolledBack(why)) => {
                (DiskFault::RolledBack, format!("its disk is an old copy: {why}"))
            }
            Some(Disqualification::Diverged(why)) => {
                (DiskFault::Diverged, format!("its disk holds writes that the cluster lacks: {why}"))
            }
            Some(Disqualification::Duplicate(_)) | None => return corruption,
            Some(Disqualification::Replaced(_)) => return None,
        };
        Some(Self { fault, reason, is_ring_lost: corruption.is_some_and(|it| it.is_ring_lost) })
    }

    /// Whether the cause is a rollback of this node's disk or of other disks, rather than corruption.
    pub fn is_rollback(&self) -> bool {
        self.fault != DiskFault::Corrupt
    }

    /// Quarantines the data in `dir`, so that the node starts as a new one. The caller must hold the lock on `dir`, and
    /// must have the leader's permission.
    ///
    /// # Errors
    /// Fails if a file cannot be moved. The next start moves the remaining files.
    pub(crate) fn quarantine(&self, dir: &Path) -> io::Result<()> {
        match (self.fault, self.is_ring_lost) {
            (DiskFault::Diverged, _) => quarantine::quarantine_diverged_data(dir, self.is_ring_lost),
            (DiskFault::RolledBack, false) => quarantine::quarantine_data_dir(dir),
            (DiskFault::RolledBack, true) | (DiskFault::Corrupt, _) => {
                quarantine::quarantine_corrupt_data(dir, self.is_ring_lost)?;
                Journal::open(dir).record_rebuild(&self.reason);
                Ok(())
            }
        }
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
    is_ring_lost: bool,
    free_bytes: u64,
    reason: String,
    is_outdated: bool,
    /// The gossip incarnation on the node's disk, if it can be read. It is 0 if the file is missing.
    incarnation: Option<u64>,
    /// The last entry that the disk of a node that cannot start is known to have held.
    last_index: Option<u64>,
    /// The length of the ring's log on the disk of such a node.
    ring_entries: Option<u64>,
}

impl RebuildRequest {
    /// Creates a request. Reads one small file in the data directory, and also the ring's log if `last_index` is given.
    pub(crate) fn new(
        flags: &Flags,
        id: Option<Uuid>,
        knows_cluster: bool,
        cause: &RebuildCause,
        free_bytes: u64,
        last_index: Option<u64>,
    ) -> Self {
        let stamp = TimestampFile::new(flags.data_dir.join(INCARNATION)).load();
        Self {
            id,
            name: flags.name.clone(),
            knows_cluster,
            is_ring_lost: cause.is_ring_lost,
            free_bytes,
            reason: cause.reason.clone(),
            is_outdated: cause.is_rollback(),
            incarnation: stamp.ok().map(|stamp| stamp.to_bits()),
            last_index,
            ring_entries: last_index.map(|_| muster_store::integrity::salvage::ring_log_length(&flags.data_dir)),
        }
    }

    /// Returns the state of the node's ring files. A node that cannot start does not know whether its disk was rolled
    /// back, so its disk is compared with what the leader has witnessed.
    fn ring_files(&self, (incarnation, index, ring_entries): (u64, u64, u64)) -> RingFiles {
        let is_behind = self.incarnation.is_some_and(|on_disk| on_disk < incarnation)
            || self.last_index.is_some_and(|on_disk| on_disk < index)
            || self.ring_entries.is_some_and(|on_disk| on_disk < ring_entries);
        if self.is_ring_lost {
            RingFiles::Lost
        } else if self.is_outdated || is_behind {
            RingFiles::Outdated
        } else {
            RingFiles::Intact
        }
    }
}

/// Why a node may not rebuild itself now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum RebuildRefusal {
    #[error("no leader has responded")]
    NoLeader,
    #[error("automatic rebuilds are off; `muster cluster config auto-rebuild on` enables them")]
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
    /// Whether two refusals differ at most in details that keep changing, and are not worth another log line.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        let without_numbers = |refusal: &Self| refusal.to_string().replace(|c: char| c.is_ascii_digit(), "");
        without_numbers(self) == without_numbers(other)
    }

    /// Whether an operator should replace the node. The other refusals protect data, and must not be bypassed.
    pub(super) fn needs_operator(&self) -> bool {
        matches!(self, Self::TurnedOff | Self::TooSoon | Self::NoSpace { .. })
    }
}

/// A node whose request the leader has refused.
#[derive(Debug)]
pub(super) struct RefusedRebuild {
    at: Instant,
    term: u64,
    ring: RingFiles,
    status: WaitingRebuild,
}

impl Healer {
    /// Asks the leader whether this node may rebuild itself.
    pub(super) async fn ask_for_rebuild(&self, cause: &RebuildCause) -> Result<(), RebuildRefusal> {
        // Deleted files may have stopped Raft, and this node then never learns of a new leader.
        if self.view.raft_metrics().stopped.is_some() {
            for voter in self.view.voters().into_iter().filter(|id| *id != self.view.me()) {
                match self.ask_node_for_rebuild(voter, cause).await {
                    Err(RebuildRefusal::NoLeader) => {}
                    decision => return decision,
                }
            }
            return Err(RebuildRefusal::NoLeader);
        }
        let reported_leader = self.replication.guard.eligibility().borrow().reported_leader;
        let leader = if cause.is_rollback() { reported_leader } else { self.view.leader() };
        self.ask_node_for_rebuild(leader.ok_or(RebuildRefusal::NoLeader)?, cause).await
    }

    async fn ask_node_for_rebuild(&self, leader: Uuid, cause: &RebuildCause) -> Result<(), RebuildRefusal> {
        let free_bytes = self.storage.subscribe_disk_state().borrow().free_bytes;
        let mut request = RebuildRequest::new(&self.context.flags, Some(self.view.me()), true, cause, free_bytes, None);
        // A corrupt disk may also be an old copy, unless the vote guard has confirmed it.
        request.is_outdated |= !self.view.may_vote();
        // The guard has already checked the incarnation, whose file may have been deleted since.
        request.incarnation = None;
        match self.call(leader, HealerCall::Rebuild(request), DECISION_TIMEOUT).await {
            HealerResponse::Rebuild { decision } => decision,
            _ => Err(RebuildRefusal::NoLeader),
        }
    }

    /// Handles a request for a rebuild as the leader, and remembers a refusal for `muster doctor`.
    pub(super) async fn handle_rebuild_request(&self, request: RebuildRequest) -> Result<(), RebuildRefusal> {
        let mut compared_for = self.permitting.lock().await;
        // Catch up first, so that the permits of earlier leaders are known.
        let term = self.view.term();
        if !self.view.is_active_leader()
            || self.keyspace.ensure_linearizable(Instant::now() + CALL_TIMEOUT).await.is_err()
        {
            return Err(RebuildRefusal::NoLeader);
        }
        let seen = self.observe_cluster().await;
        let id = self.identify_requester(&request, &seen.health).ok_or(RebuildRefusal::NotAMember)?;
        let ring = request.ring_files(self.replication.guard.witnessed_progress(id));
        #[cfg(simulated)]
        let ring = match ring {
            RingFiles::Intact if muster_store::model::BrokenRule::IntactFilesCountAsLost.is_active() => RingFiles::Lost,
            ring => ring,
        };
        let applicant = Applicant { id, name: request.name, ring, free_bytes: request.free_bytes };
        let decision = match decide_rebuild(&applicant, &seen) {
            Ok(permit) => self.issue_permit(&applicant.name, permit, term, &mut compared_for).await,
            Err(reason) => Err(reason.into_refusal(|id| self.view.name(id))),
        };

        let mut refused = self.recent_refusals();
        refused.remove(&id);
        if let Err(refusal) = &decision
            && refused.len() < MAX_WAITING_NODES
        {
            let status = WaitingRebuild {
                id,
                name: applicant.name,
                cause: request.reason,
                blocker: refusal.to_string(),
                needs_replacement: refusal.needs_operator(),
            };
            refused.insert(id, RefusedRebuild { at: Instant::now(), term, ring, status });
        }
        decision
    }

    /// Lists the nodes whose requests this node has recently refused as the leader.
    pub(super) fn waiting_rebuilds(&self) -> Vec<WaitingRebuild> {
        self.recent_refusals().values().map(|refused| refused.status.clone()).collect()
    }

    fn recent_refusals(&self) -> MutexGuard<'_, BTreeMap<Uuid, RefusedRebuild>> {
        let term = self.view.term();
        let mut refused = self.refused_rebuilds.lock();
        // In another term, another leader may have permitted these rebuilds.
        refused.retain(|_, refused| refused.at.elapsed() < WAITING_WINDOW && refused.term == term);
        refused
    }

    /// Probes all members, and collects the other inputs of the decision.
    async fn observe_cluster(&self) -> Observations {
        let health = ClusterHealth::new(&self.replication.health.probe_members_and_links(|_| true).await);
        let is_turned_off = !settings::AUTO_REBUILD.get(&self.view.subscribe_configuration().borrow()).0;
        let waiting = BTreeMap::from_iter(self.recent_refusals().iter().map(|(id, refused)| (*id, refused.ring)));
        let member_list = self.view.member_list();
        let live = member_list.members.iter().filter(|(_, node)| node.state.is_live());
        let sizes = self.storage.status();
        Observations {
            is_turned_off,
            health,
            live_nodes: live.map(|(id, node)| (*id, (node.metadata.name.clone(), node.metadata.phase))).collect(),
            waiting,
            permits: self.rebuild_permits(),
            now: self.view.clock.now(),
            state_bytes: sizes.state_bytes,
            ring_bytes: sizes.ring_bytes,
        }
    }

    /// Records a permit that was decided in `term`, once the voters have confirmed that their data is equal.
    async fn issue_permit(
        &self,
        name: &str,
        permit: RebuildPermit,
        term: u64,
        compared_for: &mut BTreeSet<Uuid>,
    ) -> Result<(), RebuildRefusal> {
        let id = permit.id;
        // A malformed permit may belong to a rebuild that is still running.
        records::REBUILD
            .check(&self.view.configuration())
            .map_err(|error| RebuildRefusal::Needed(error.to_string()))?;
        self.confirm_voters_agree(id, compared_for).await?;
        let record = records::REBUILD.of(name).set(permit);
        let written =
            self.replication.proposer.propose_as_leader(vec![record.into()], Instant::now() + CALL_TIMEOUT).await;
        // The permit is valid only if no other leader can have issued one in the meantime.
        if written.is_err() || self.view.term() != term {
            return Err(RebuildRefusal::NoLeader);
        }
        log::warn!(event = "rebuild_permitted", peer = name, peer_id:% = id; "permitted {name} ({id}) to rebuild itself");
        Ok(())
    }

    /// Compares the replicas before the node `id` is rebuilt. It might otherwise copy the data of a diverged leader, and
    /// the two would then outvote the intact replica. A long comparison continues until the node asks again.
    async fn confirm_voters_agree(&self, id: Uuid, compared_for: &mut BTreeSet<Uuid>) -> Result<(), RebuildRefusal> {
        if !compared_for.contains(&id) {
            self.request_comparison(&Author::Node, CALL_TIMEOUT).await.map_err(|_| RebuildRefusal::NoLeader)?;
            compared_for.insert(id);
        }
        let Ok(agree) = timeout(CALL_TIMEOUT, self.do_voters_agree()).await else {
            return Err(RebuildRefusal::Unconfirmed);
        };
        compared_for.remove(&id);
        if agree { Ok(()) } else { Err(RebuildRefusal::Unconfirmed) }
    }

    /// Returns the last permit for each node name.
    pub(super) fn rebuild_permits(&self) -> BTreeMap<String, RebuildPermit> {
        records::REBUILD.all_valid(&self.view.configuration())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollback_does_not_hide_corrupt_ring_files() {
        let corruption = RebuildCause { fault: DiskFault::Corrupt, reason: String::new(), is_ring_lost: true };
        let cause = RebuildCause::of_running_node(Some(Disqualification::Diverged(String::new())), Some(corruption));
        assert!(cause.is_some_and(|cause| cause.fault == DiskFault::Diverged && cause.is_ring_lost));
    }

    #[test]
    fn a_request_reveals_an_old_disk() {
        let request = RebuildRequest {
            id: Some(Uuid::max()),
            name: "n1".into(),
            knows_cluster: true,
            is_ring_lost: false,
            free_bytes: 7,
            reason: String::new(),
            is_outdated: false,
            incarnation: Some(4),
            last_index: Some(8),
            ring_entries: None,
        };
        let with_ring = RebuildRequest { ring_entries: Some(3), ..request.clone() };
        assert_eq!(
            [3, 4].map(|entries| with_ring.ring_files((4, 8, entries))),
            [RingFiles::Intact, RingFiles::Outdated]
        );
        let verdicts = [(4, 8, 0), (5, 8, 0), (4, 9, 0)].map(|witnessed| request.ring_files(witnessed));
        assert_eq!(verdicts, [RingFiles::Intact, RingFiles::Outdated, RingFiles::Outdated]);
    }
}
