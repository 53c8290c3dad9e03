//! Drives the vote guard's [state machine](super::core): queries peers, reports to them, and publishes whether this
//! node may vote.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_cluster::swim::MemberState;
use muster_common::tasks::join_all;
use muster_store::datadir::identity::Takeover;
use muster_store::model::records;
use muster_store::ring::RingStore;
use muster_store::storage::Storage;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::core::{GuardState, Input};
use super::lineage::{Lineage, LineageError};
use super::verdict::{
    MemberHints, RecallRound, find_leader, is_deadlocked, is_record_superseded, majority_confirms_removal,
};
use super::witness::Witness;
use crate::member_list::MemberList;
use crate::raft::election::transfer::LeadershipTransfer;
use crate::raft::transport::intake::LeaderGuard;
use crate::raft::types::{LogId, TypeConfig, Vote, to_log_position};
use crate::raft::view::{ClusterView, Disqualification, Eligibility};
use crate::raft::wire::{ControlCall, ControlResponse, DiskReport, DurableState, PeerRecord, RaftRpcClient};

/// How often a node queries its peers until it may vote.
const QUERY_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for a peer's response. A live peer takes one round trip.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a voter reports its durable state to the other replicas. If all nodes restart at once, a disk that was
/// rolled back by less than this interval may go unnoticed.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How often the witness file is written while only log indexes change. Each write costs an fsync on top of the log's.
const WRITE_INTERVAL: Duration = Duration::from_secs(5);
/// The most non-voters that are queried in one round. All voters are always queried.
const MAX_QUERIED_NON_VOTERS: usize = 32;
/// The most replicas that a voter reports to.
pub(super) const MAX_REPORT_TARGETS: usize = 16;

/// The dependencies of the vote guard.
pub(in crate::raft) struct Context {
    pub(in crate::raft) view: Arc<ClusterView>,
    pub(in crate::raft) storage: Arc<Storage>,
    pub(in crate::raft) lineage: Arc<Lineage>,
    pub(in crate::raft) calls: RaftRpcClient,
    pub(in crate::raft) transfer: LeadershipTransfer,
}

/// Decides whether this node may vote, and records the durable state that the other nodes report.
pub struct VoteGuard {
    core: Mutex<GuardState>,
    eligibility: watch::Sender<Eligibility>,
    pub(super) witness: Witness,
    pub(super) context: Context,
    pub(super) ring_store: Mutex<Weak<RingStore>>,
    /// Locked while this node verifies that it was removed. The leader repeats its removal notice, and one check at a
    /// time is enough.
    removal_check_lock: tokio::sync::Mutex<()>,
}

impl std::fmt::Debug for VoteGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VoteGuard").field("core", &self.core).finish_non_exhaustive()
    }
}

/// Reads the term and the last log index from disk, and returns them together with `incarnation`.
pub(in crate::raft) fn read_durable_state(storage: &Storage, incarnation: u64) -> DurableState {
    let last = storage.log().bounds().last.map_or(0, |last| last.index);
    let applied = storage.state().applied().map_or(0, |applied| applied.index);
    DurableState { incarnation, term: saved_vote_term(storage), index: last.max(applied) }
}

/// Returns the term of the vote on disk.
fn saved_vote_term(storage: &Storage) -> u64 {
    let vote = storage.log().vote().and_then(|vote| postcard::from_bytes::<Vote>(&vote).ok());
    vote.map_or(0, |vote| vote.leader_id.term)
}

impl VoteGuard {
    /// Creates the guard. `on_disk` is the incarnation, term and log index on disk before Raft started. The decisions
    /// are published through `eligibility`.
    pub(in crate::raft) fn new(
        on_disk: DurableState,
        witness: Witness,
        eligibility: watch::Sender<Eligibility>,
        context: Context,
    ) -> Self {
        let mut core = GuardState::new(context.view.started, on_disk);
        core.handle_input(Instant::now(), Input::SearchingSuccessor(context.view.cluster_id().is_some()));
        Self {
            core: Mutex::new(core),
            eligibility,
            witness,
            context,
            ring_store: Mutex::default(),
            removal_check_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Subscribes to whether this node may vote and campaign.
    pub fn eligibility(&self) -> watch::Receiver<Eligibility> {
        self.eligibility.subscribe()
    }

    /// Handles what the join procedure has learned about other members. A single voter does not vote before this is
    /// called.
    pub fn handle_member_hints(&self, others: MemberHints) {
        self.apply_input(Input::MemberHints(others));
    }

    /// Handles gossip's report that two nodes are running with this node's id.
    pub fn handle_duplicate_id(&self, why: String) {
        self.apply_input(Input::Duplicate(why));
    }

    /// Handles gossip's report of a newer incarnation of this node than its disk knows.
    pub fn handle_newer_incarnation(&self, heard: u64, on_disk: u64) {
        self.apply_input(Input::NewerIncarnation { heard, on_disk });
    }

    /// Fences this node for the rest of its run, because a successor has replaced its cluster.
    pub fn fence(&self, takeover: Takeover) {
        self.apply_input(Input::Replaced(takeover));
    }

    /// Records that every known address has had its chance to lead to such a successor.
    pub fn finish_search_for_successor(&self) {
        self.apply_input(Input::SearchingSuccessor(false));
    }

    /// Lets this node vote without asking peers, because it has just bootstrapped a new cluster.
    pub(in crate::raft) fn handle_bootstrap(&self) {
        self.apply_input(Input::Bootstrapped);
    }

    pub(super) fn apply_input(&self, input: Input<'_>) -> Eligibility {
        let mut core = self.core.lock();
        core.handle_input(Instant::now(), input);
        // Publish under the lock, so that an older decision cannot overwrite a newer one.
        self.eligibility.send_if_modified(|known| {
            let is_changed = known != core.eligibility();
            known.clone_from(core.eligibility());
            is_changed
        });
        core.eligibility().clone()
    }

    /// Queries the peers until this node may campaign, and then reports its durable state to them regularly. Runs until
    /// the task is aborted.
    pub(in crate::raft) async fn run(self: Arc<Self>) {
        let view = &self.context.view;
        // Clone these watch receivers once, outside the loop. The receivers in `view` are never marked as seen, so
        // `changed()` on a new clone would return immediately.
        let mut member_list = view.member_list.clone();
        let mut cluster_id = view.cluster_id.clone();
        let mut asked = BTreeSet::new();
        let mut written = Instant::now();
        let mut disk = self.context.storage.subscribe_disk_state();
        loop {
            let was_full = disk.borrow_and_update().is_full();
            let was_fenced = view.is_fenced();

            // Query the peers until this node may campaign, and report to them from then on.
            self.check_if_duplicate_gone();
            if view.cluster_id().is_some() {
                if self.eligibility.borrow().may_campaign {
                    self.check_new_peers_and_report_durable_state(&mut asked).await;
                } else if view.is_fenced() {
                    let _: Result<_, _> = self.context.transfer.step_down(None, view.term(), "it is fenced").await;
                } else {
                    self.query_peers_before_voting(&mut asked).await;
                }
            }
            if written.elapsed() >= WRITE_INTERVAL {
                written = Instant::now();
                self.witness.flush_to_disk().await;
            }

            // Wait for the next round. The wait is shorter while it is still undecided whether this node may campaign.
            let mut eligibility = self.eligibility.subscribe();
            let settled = {
                let now = eligibility.borrow_and_update();
                now.may_campaign || now.has_duplicate_id() || was_fenced
            };
            tokio::select! {
                () = tokio::time::sleep(REPORT_INTERVAL), if settled => {}
                () = wait_for_change_or_retry(&mut member_list, &mut cluster_id), if !settled => {}
                _ = eligibility.changed() => {}
                // Report a full disk immediately, because the other nodes count the voters with a full disk.
                _ = disk.wait_for(|disk| disk.is_full() != was_full) => {}
            }
        }
    }

    /// Returns the highest incarnation, log index and length of the ring's log that node `id` is known to have fsynced, or
    /// zeros. A learner reports no log index, so the entries that it has acknowledged count too.
    pub fn witnessed_progress(&self, id: Uuid) -> (u64, u64, u64) {
        let PeerRecord { mark, acknowledged, ring, .. } = self.build_peer_record(id);
        (mark.incarnation, mark.index.max(acknowledged), ring.map_or(0, |ring| ring.entries))
    }

    /// Writes the witness file before the node stops.
    pub(in crate::raft) async fn save_witness_file(&self) {
        self.witness.flush_to_disk().await;
    }

    fn check_if_duplicate_gone(&self) {
        let Context { view, storage, .. } = &self.context;
        let seen = || view.member_list.borrow().members.get(&view.me()).is_some_and(|own| own.duplicate);
        if self.eligibility.borrow().has_duplicate_id() && !seen() {
            self.apply_input(Input::DuplicateGone { on_disk: read_durable_state(storage, 0) });
        }
    }

    /// Asks the peers once what they have recorded about this node, and checks their responses for a disk rollback.
    /// Called while this node may not campaign.
    async fn query_peers_before_voting(&self, asked: &mut BTreeSet<Uuid>) {
        let round = self.query_members_for_own_records().await;
        asked.extend(round.responses.keys());
        // Don't wait for the leader to connect. This node would meanwhile serve the ring, with a layout that may be lost.
        if let Some(leader) = find_leader(&round)
            && self.context.view.check_not_diverged().is_ok()
            && let Err(error) = self.context.lineage.compare_with(leader).await
        {
            self.handle_lineage_error(leader, error);
        }
        match self.apply_input(Input::Responses(&round)).disqualification {
            Some(Disqualification::RolledBack(_) | Disqualification::Diverged(_)) => {
                // Step down even if the others cannot elect a successor. If that is because their logs conflict, they
                // advise a recovery, which may lose every write that this node would commit meanwhile.
                let Context { view, transfer, .. } = &self.context;
                let _: Result<_, _> = transfer.step_down(None, view.term(), "its log cannot be trusted").await;
            }
            Some(Disqualification::Duplicate(_)) => {
                self.give_up_leadership().await;
                // Keep reporting the durable state, as the other process with this id does too. After one of the two
                // has stopped, the survivor can then learn from its peers whether its disk lacks anything that the
                // other had stored.
                self.report_durable_state_to_replicas(asked).await;
            }
            Some(Disqualification::Replaced(_)) | None => {}
        }
    }

    /// Disqualifies this node if `error` proves that it has diverged. Returns the error that ends the leader's stream.
    fn handle_lineage_error(&self, leader: Uuid, error: LineageError) -> io::Error {
        // While this node has another working leader, the sender is the node that is wrong. It may be an old copy from
        // the time when it was the only voter.
        if error != LineageError::Unconfirmed && self.context.view.leader().is_none_or(|own| own == leader) {
            self.apply_input(Input::Diverged(error.to_string()));
        }
        io::Error::other(error)
    }

    /// Reports this voter's durable state to the replicas. A report overwrites the replica's record of this node's
    /// previous run, so first fetches that record from each replica that is not in `asked` yet, and checks it for a
    /// rollback.
    async fn check_new_peers_and_report_durable_state(&self, asked: &mut BTreeSet<Uuid>) {
        let view = &self.context.view;
        self.apply_input(Input::StartedVoting { incarnation: self.incarnation() });
        self.count_full_disks();
        if view.voters().contains(&view.me()) {
            let late = self.report_targets().into_iter().filter(|id| !asked.contains(id)).collect();
            let responses = self.fetch_peer_records(late).await;
            asked.extend(responses.keys());
            if self.apply_input(Input::LateResponses(&responses)).disqualification.is_none() {
                self.report_durable_state_to_replicas(asked).await;
            }
        }
        if view.leader().is_none() {
            // Find out whether other voters are disqualified or know a later membership, so that `/readyz` can explain
            // why there is no leader.
            let round = self.query_members_for_own_records().await;
            self.apply_input(Input::Responses(&round));
            let voters = round.responses.iter().filter(|(_, record)| record.votes).map(|(id, _)| *id);
            self.context.lineage.find_conflicts(voters.collect()).await;
            self.apply_input(Input::Deadlocked(is_deadlocked(&round, &self.build_peer_record(view.me()))));
        } else {
            self.apply_input(Input::Deadlocked(false));
        }
    }

    fn count_full_disks(&self) {
        let Context { view, storage, .. } = &self.context;
        view.full_disks.recount_full_voters(
            view.me(),
            storage.subscribe_disk_state().borrow().is_full(),
            &view.voters(),
        );
    }

    /// Reports this node's durable state to the replicas that it has already queried.
    async fn report_durable_state_to_replicas(&self, asked: &BTreeSet<Uuid>) {
        let Context { view, storage, calls, .. } = &self.context;
        let Some(mark) = self.fsync_and_get_durable_state().await else { return };
        let report = &DiskReport { mark, full: storage.subscribe_disk_state().borrow().is_full() };
        join_all(self.report_targets().into_iter().filter(|id| asked.contains(id)).map(|id| async move {
            if let Ok(ControlResponse::Report { full }) =
                calls.control(id, ControlCall::Report(report.clone()), self.call_timeout()).await
            {
                view.full_disks.record_report(id, full);
            }
        }))
        .await;
    }

    /// Handles the report of another replica. Returns whether this node's disk is full.
    pub(in crate::raft) async fn handle_disk_report(&self, from: Uuid, report: DiskReport) -> bool {
        let Context { view, storage, .. } = &self.context;
        if view.is_raft_member(from) {
            view.full_disks.record_report(from, report.full);
            self.count_full_disks();
            self.witness.record_report(from, report.mark).await;
        }
        storage.subscribe_disk_state().borrow().is_full()
    }

    /// Returns what this node has recorded about node `id`, together with this node's view of the membership.
    pub(in crate::raft) fn build_peer_record(&self, id: Uuid) -> PeerRecord {
        let view = &self.context.view;
        let voters = view.voters();
        let eligibility = self.eligibility.borrow().clone();
        // Cap the acknowledged index at the commit index. A follower may legitimately truncate uncommitted entries, but
        // never committed ones.
        let matched = view.match_indexes().get(&id).copied().flatten().unwrap_or(0);
        PeerRecord {
            mark: self.witness.reported_state(id),
            acknowledged: matched.min(view.raft_metrics().committed_index),
            votes: voters.contains(&view.me()) && eligibility.disqualification.is_none(),
            has_duplicate_id: eligibility.has_duplicate_id(),
            confirmed: eligibility.may_vote,
            leads: view.is_active_leader(),
            membership_index: view.membership_index(),
            voters: voters.into_iter().collect(),
            removed: view.is_removed_and_has_no_ring_data(id),
            current_term: view.contact.is_term_current().then(|| view.term()),
            last_entry: self.context.storage.log().bounds().last,
            conflicts: self.context.lineage.conflicts(),
            ring: self.witness.ring_progress(id),
        }
    }

    /// Verifies another node's claim that this node was removed. Any node can reach the peer port, so only a majority
    /// of the voters is trusted.
    pub(in crate::raft) async fn verify_removal_notice(&self, says: Uuid) {
        let Ok(_alone) = self.removal_check_lock.try_lock() else { return };
        let view = &self.context.view;
        if view.is_removed(view.me()) || majority_confirms_removal(&self.query_members_for_own_records().await) {
            self.apply_input(Input::Removed);
        } else {
            log::warn!(
                peer = view.name(says), peer_id:% = says;
                "peer {} claims that this node was removed; ignoring it because a majority of the voters does not \
                 confirm it",
                view.name(says)
            );
        }
    }

    /// Returns the name of the member whose log ends last, by term and then by index, if that is later than this node's
    /// log. Members that do not respond are left out.
    ///
    /// # Errors
    /// Returns the names of the voters that did not respond, unless the others are a majority. Only a majority is sure
    /// to have every committed entry.
    pub async fn find_member_with_longer_log(&self) -> Result<Option<String>, Vec<String>> {
        let Context { view, storage, .. } = &self.context;
        let RecallRound { me, voters, responses, .. } = self.query_members_for_own_records().await;
        let silent = Vec::from_iter(voters.iter().filter(|id| **id != me && !responses.contains_key(*id)));
        if !silent.is_empty() && silent.len() * 2 >= voters.len() {
            return Err(silent.into_iter().map(|id| view.name(*id)).collect());
        }
        let longest = responses.into_iter().max_by_key(|(_, record)| record.last_entry);
        Ok(longest.filter(|(_, record)| record.last_entry > storage.log().bounds().last).map(|(id, _)| view.name(id)))
    }

    /// Queries the other voters, and the live nodes that belong to this cluster.
    async fn query_members_for_own_records(&self) -> RecallRound {
        let view = &self.context.view;
        let me = view.me();
        let voters = view.voters();
        let member_list = view.member_list();
        let ours = |id: &Uuid| {
            member_list.members.get(id).is_some_and(|entry| {
                entry.state.is_live()
                    && entry.metadata.cluster_id.is_some()
                    && entry.metadata.cluster_id == view.cluster_id()
            })
        };
        let others =
            member_list.members.keys().filter(|id| !voters.contains(id) && ours(id)).take(MAX_QUERIED_NON_VOTERS);
        let responses =
            self.fetch_peer_records(voters.iter().chain(others).copied().filter(|id| *id != me).collect()).await;
        let member_list = view.member_list();
        let foreign_nodes = member_list.members.values().chain(member_list.outsiders.values()).filter_map(|entry| {
            let foreign = entry.state == MemberState::Alive && entry.metadata.cluster_id != view.cluster_id();
            foreign.then(|| entry.peer.to_string())
        });
        RecallRound {
            me,
            incarnation: self.incarnation(),
            voters: view.voters(),
            membership_index: view.membership_index(),
            responses,
            foreign_nodes: foreign_nodes.collect(),
            rebuilt: records::REBUILD.all_valid(&view.configuration()).values().map(|permit| permit.id).collect(),
        }
    }

    /// Returns [`CALL_TIMEOUT`], or more if the voters are slow or far apart.
    pub(super) fn call_timeout(&self) -> Duration {
        CALL_TIMEOUT.max(self.context.view.expected_response_delay())
    }

    pub(super) async fn fetch_peer_records(&self, ids: Vec<Uuid>) -> BTreeMap<Uuid, PeerRecord> {
        let ask = |id: Uuid| async move {
            match self.context.calls.control(id, ControlCall::Recall {}, self.call_timeout()).await {
                Ok(ControlResponse::Recall(record)) => Some((id, *record)),
                Ok(_) | Err(_) => None,
            }
        };
        let mut records = BTreeMap::from_iter(join_all(ids.into_iter().map(ask)).await.into_iter().flatten());
        let last_log_term = self.context.storage.log().bounds().last.map_or(0, |last| last.term);
        let voters = self.context.view.voters();
        for record in records.values_mut().filter(|record| is_record_superseded(record, last_log_term, &voters)) {
            record.mark = DurableState::default();
        }
        records
    }

    /// Transfers the leadership away from this node, which is disqualified from voting and therefore must not lead
    /// either. Does nothing until the other voters form a quorum without this node, because they could not elect a
    /// successor before then.
    async fn give_up_leadership(&self) {
        let Context { view, transfer, .. } = &self.context;
        let voters = view.voters();
        let others = voters.iter().filter(|id| **id != view.me() && view.has_acked_recently(**id)).count();
        if view.is_active_leader()
            && others * 2 > voters.len()
            && let Err(refusal) = transfer.transfer_to(None).await
        {
            log::warn!(
                term = view.term(), error:% = refusal;
                "failed to transfer the leadership, will retry: {refusal}"
            );
        }
    }

    /// Returns the replicas that this node reports to.
    fn report_targets(&self) -> Vec<Uuid> {
        let view = &self.context.view;
        let member_list = view.member_list();
        let replicas = view.voters().into_iter().chain(view.learners());
        replicas
            .filter(|id| *id != view.me() && member_list.members.contains_key(id))
            .take(MAX_REPORT_TARGETS)
            .collect()
    }

    /// Returns this node's current incarnation, or 0 before gossip knows it.
    fn incarnation(&self) -> u64 {
        let view = &self.context.view;
        view.member_list.borrow().members.get(&view.me()).map_or(0, |entry| entry.incarnation)
    }

    /// Returns this node's incarnation, term and log index once they are fsynced, or `None` if the disk does not
    /// respond in time.
    async fn fsync_and_get_durable_state(&self) -> Option<DurableState> {
        let Context { view, storage, .. } = &self.context;
        let incarnation = self.incarnation();
        let log = storage.log();
        let applied = view.raft.metrics().borrow_watched().last_applied.map(to_log_position);
        let index = applied.min(log.bounds().last).map_or(0, |position| position.index);
        let mark = DurableState { incarnation, term: saved_vote_term(storage), index };
        let (done, synced) = oneshot::channel();
        log.notify_when_durable(Box::new(move |result| {
            let _: Result<_, _> = done.send(result.is_ok());
        }));
        matches!(timeout(self.call_timeout(), synced).await, Ok(Ok(true))).then_some(mark)
    }
}

impl LeaderGuard for VoteGuard {
    async fn check_append(&self, request: &AppendEntriesRequest<TypeConfig>, run_id: u64) -> io::Result<()> {
        let mut named = Vec::from_iter(request.prev_log_id.into_iter().chain(request.leader_commit));
        named.extend(request.entries.iter().map(|entry| entry.log_id));
        let checked = self.context.lineage.check_request(request.vote, run_id, &named).await;
        checked.map_err(|error| self.handle_lineage_error(request.vote.leader_id.voted_for.0, error))
    }

    async fn check_snapshot(&self, vote: Vote, last: Option<LogId>) -> io::Result<()> {
        let checked = self.context.lineage.check_snapshot(vote, last).await;
        checked.map_err(|error| self.handle_lineage_error(vote.leader_id.voted_for.0, error))
    }
}

/// Waits until the member list or the cluster id changes, or until the next round of queries is due.
async fn wait_for_change_or_retry(
    member_list: &mut watch::Receiver<Arc<MemberList>>,
    cluster_id: &mut watch::Receiver<Option<Uuid>>,
) {
    tokio::select! {
        () = tokio::time::sleep(QUERY_INTERVAL) => {}
        Ok(()) = member_list.changed() => {}
        Ok(()) = cluster_id.changed() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_news_end_the_wait_early() {
        let (member_list, mut seen) = watch::channel(Arc::new(MemberList::default()));
        let (joined, mut cluster) = watch::channel(None);
        member_list.send_replace(Arc::default());
        let begin = Instant::now();
        wait_for_change_or_retry(&mut seen, &mut cluster).await;
        assert_eq!(begin.elapsed(), Duration::ZERO);
        wait_for_change_or_retry(&mut seen, &mut cluster).await;
        assert!(begin.elapsed() >= QUERY_INTERVAL, "the same news again");
        drop((member_list, joined));
        wait_for_change_or_retry(&mut seen, &mut cluster).await;
        assert!(begin.elapsed() >= QUERY_INTERVAL * 2, "there will be no more news");
    }
}
