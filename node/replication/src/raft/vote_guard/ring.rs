//! Detects a rollback of this node's ring files, which the log of `/kv` does not reveal if only the ring was written.
//!
//! ```text
//!   at the start:        Recall -------> the other replicas   "how far had my ring log got?"
//!   after ring writes:   RingProgress -> the other replicas   kept there, in `witness`
//! ```
//!
//! - Voters and learners report alike. A report covers only fsynced entries.
//! - A node reports to a peer only once it has checked that peer's record, so each checked record is of an earlier run.
//! - The ring files count toward no quorum until all replicas have responded, or have had their time to do so.
//!   A replica that was unreachable is asked when it returns.
//! - A node keeps the proof of its rollback in its own `witness`, because the peer may be down at its next start.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_common::tasks::join_all;
use muster_store::ring::{RingProgress, RingStore};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::core::Input;
use super::driver::{MAX_REPORT_TARGETS, VoteGuard};
use crate::raft::wire::{ControlCall, ControlResponse, PeerRecord};

/// After a start, the other replicas get twice as long to respond as the first one has taken, within these limits.
const MIN_REACH_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_REACH_TIMEOUT: Duration = Duration::from_secs(4);
/// The pause between two rounds while the ring waits for them.
const QUERY_INTERVAL: Duration = Duration::from_millis(20);
/// The pause between two later rounds. Most rounds send nothing unless the ring was written or a replica has appeared.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// An unchanged report is repeated after this many rounds, because a peer that crashes loses its latest reports.
const ROUNDS_PER_REPETITION: u64 = 60;

/// The peers whose records this node has checked, and the last report that each has received.
type CheckedPeers = BTreeMap<Uuid, Option<RingProgress>>;

impl VoteGuard {
    /// Checks the ring's store, which has just been opened, and reports its progress from now on.
    pub fn handle_opened_ring(&self, store: &Arc<RingStore>) {
        self.apply_input(Input::RingOpened(store.progress_at_open()));
        *self.ring_store.lock() = Arc::downgrade(store);
    }

    /// Disqualifies this node, because its ring files have missed deletes whose tombstones are purged.
    pub fn handle_ring_behind_horizon(&self) {
        self.apply_input(Input::RingOutdated("its ring files are older than the cluster's tombstone horizon"));
    }

    /// Waits for the peers' first responses, and returns whether the open ring files may count toward a quorum.
    pub async fn is_ring_current(&self) -> bool {
        let eligibility = &self.context.view.eligibility;
        if !eligibility.borrow().has_asked_about_ring {
            // The sender lives as long as `self`.
            let _: Result<_, _> = Box::pin(eligibility.clone().wait_for(|now| now.has_asked_about_ring)).await;
        }
        let eligibility = eligibility.borrow();
        !eligibility.needs_rebuild() && eligibility.takeover().is_none()
    }

    /// Handles the report of another replica.
    pub(in crate::raft) fn handle_ring_progress(&self, from: Uuid, progress: RingProgress) {
        if from != self.context.view.me() && self.context.view.is_raft_member(from) {
            self.witness.record_ring_progress(from, progress);
        }
    }

    /// Checks the peers' records of this node's ring files, and then keeps them up to date. Runs until the task is aborted.
    pub(in crate::raft) async fn guard_ring(self: Arc<Self>) {
        let view = &self.context.view;
        if self.witness.ring_progress(view.me()).is_some() {
            self.apply_input(Input::RingOutdated("an earlier run has found that its ring log is too short"));
        }
        let began = Instant::now();
        let mut checked = CheckedPeers::new();
        let mut timeout = MAX_REACH_TIMEOUT;
        loop {
            let round_began = began.elapsed();
            self.check_ring_records(self.other_replicas(), &mut checked).await;
            if !checked.is_empty() {
                timeout = timeout.min(MIN_REACH_TIMEOUT.max(2 * round_began));
            }
            let members = view.member_list();
            let is_done =
                |id: &Uuid| checked.contains_key(id) || members.members.get(id).is_some_and(|it| !it.state.is_live());
            if began.elapsed() >= timeout || self.other_replicas().iter().all(is_done) {
                break;
            }
            sleep(QUERY_INTERVAL).await;
        }
        self.apply_input(Input::RingPeersAsked);
        for round in 1..=u64::MAX {
            if round.is_multiple_of(ROUNDS_PER_REPETITION) {
                checked.values_mut().for_each(|received| *received = None);
            }
            let live = Vec::from_iter(self.other_replicas().into_iter().filter(|id| view.appears_alive(*id)));
            self.check_ring_records(live.clone(), &mut checked).await;
            self.report_ring_progress(live, &mut checked).await;
            sleep(REPORT_INTERVAL).await;
        }
    }

    /// Returns the other voters, and then the learners.
    fn other_replicas(&self) -> Vec<Uuid> {
        let view = &self.context.view;
        view.voters().into_iter().chain(view.learners()).filter(|id| *id != view.me()).collect()
    }

    async fn check_ring_records(&self, mut peers: Vec<Uuid>, checked: &mut CheckedPeers) {
        peers.retain(|id| !checked.contains_key(id));
        for (id, record) in self.fetch_peer_records(peers).await {
            if let Some(progress) = record.ring {
                if self.may_be_of_lost_history(&record).await {
                    continue;
                }
                self.apply_input(Input::RingWitnessed { by: id, progress });
            }
            checked.insert(id, None);
        }
        let lost = self.context.view.eligibility.borrow().lost_ring_progress;
        if let Some(progress) = lost {
            self.witness.record_ring_progress(self.context.view.me(), progress);
            self.witness.flush_to_disk().await;
        }
    }

    /// Whether this voter's log has gone on without the peer's last entry. After a rollback of a majority, the peer's record
    /// would disqualify the voters that have the only copies of the new writes. It counts once the peer has caught up.
    async fn may_be_of_lost_history(&self, record: &PeerRecord) -> bool {
        let view = &self.context.view;
        let Some(last) = record.last_entry else { return false };
        view.voters().contains(&view.me()) && self.context.lineage.has_superseded(last).await
    }

    async fn report_ring_progress(&self, mut peers: Vec<Uuid>, checked: &mut CheckedPeers) {
        let store = Weak::upgrade(&self.ring_store.lock());
        let Some(progress) = store.and_then(|store| store.durable_progress()) else { return };
        peers.truncate(MAX_REPORT_TARGETS);
        peers.retain(|id| checked.get(id).is_some_and(|received| *received != Some(progress)));
        let timeout = self.call_timeout();
        let reports =
            peers.iter().map(|id| self.context.calls.control(*id, ControlCall::RingProgress(progress), timeout));
        let responses = join_all(reports).await;
        for (id, response) in peers.into_iter().zip(responses) {
            if matches!(response, Ok(ControlResponse::Done {})) {
                checked.insert(id, Some(progress));
            }
        }
    }
}
