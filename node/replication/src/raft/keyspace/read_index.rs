//! Read indexes, which serve linearizable reads and bound the staleness of local reads.
//!
//! A read index is the commit index of a leader whose leadership a quorum has confirmed after the read started. It
//! covers every write that was acknowledged before the read (Ongaro's dissertation, section 6.4). All waiting readers
//! on a node share one request to the leader, and all requests share one round of heartbeats. A retry always asks for a
//! new index.
//!
//! With up to three voters, a follower's read needs no round of heartbeats. The request carries the follower's term. If
//! the leader is in the same term, the two nodes form a quorum that knew of no later leader when the read started.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use muster_common::tasks;
use muster_store::state::ApplyProgress;
use openraft::ReadPolicy;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};
use uuid::Uuid;

use super::rounds::{CoalescingReceiver, CoalescingSender, coalescing_channel};
use crate::peers::rpc::RpcError;
use crate::raft::store::log_store::LogStore;
use crate::raft::types::NodeId;
use crate::raft::view::ClusterView;
use crate::raft::wire::{Call, FollowerState, LeaderRefusal, RaftRpcClient, Response};
use crate::uptime::Uptime;

/// The timeout for one attempt to get a read index, including the round of heartbeats that confirms the leadership.
/// Readers with a later deadline retry.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// How often this node confirms that its data is fresh, as long as readers keep asking how stale the data is. Each
/// confirmation costs one round trip to the leader.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// Provides read indexes, and tracks when this node's data was last confirmed to be fresh. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ReadIndex {
    /// The queue through which this node's readers request a read index from the leader.
    reader_requests: CoalescingSender<ConfirmedIndex>,
    /// The queue for read index requests that this node serves as the leader, for itself or for followers.
    leadership_checks: CoalescingSender<u64>,
    freshness: Arc<FreshnessTracker>,
}

/// A read index, and the time at which it was requested. Once a node has applied `index`, it has every write that was
/// acknowledged before `requested_at`.
#[derive(Debug, Clone, Copy)]
pub struct ConfirmedIndex {
    /// The log index that a node must have applied before it serves the read.
    pub index: u64,
    pub(crate) requested_at: Uptime,
}

/// Tracks when this node's data was last confirmed to include all acknowledged writes.
#[derive(Debug, Default)]
struct FreshnessTracker {
    /// The uptime in microseconds when the data was last confirmed fresh. Stored plus 1, so that 0 means never.
    fresh_at: AtomicU64,
    /// Whether a reader has asked for `fresh_at` since it was last updated.
    refresh_requested: AtomicBool,
    /// Wakes the [`ReadIndex::run_freshness_checks`] task. To avoid contention, only the reader that sets
    /// `refresh_requested` sends a notification.
    wake_refresher: Notify,
}

impl ReadIndex {
    pub(in crate::raft) fn start(view: Arc<ClusterView>, calls: RaftRpcClient, log: LogStore) -> Self {
        let (point, points) = coalescing_channel();
        let (here, asked_here) = coalescing_channel();
        let this = Self { reader_requests: point, leadership_checks: here.clone(), freshness: Arc::default() };
        tasks::spawn(run_leadership_checks(view.clone(), asked_here));
        tasks::spawn(fetch_read_indexes(view, calls, log, here, points));
        this
    }

    /// Returns a read index that was confirmed after this call started. Does not retry.
    pub async fn get_read_index(&self) -> Result<ConfirmedIndex, LeaderRefusal> {
        self.reader_requests.wait_for_next_result().await
    }

    /// Like [`Self::get_read_index`], but fails unless this node is the leader.
    pub(crate) async fn get_read_index_as_leader(&self) -> Result<u64, LeaderRefusal> {
        self.leadership_checks.wait_for_next_result().await
    }

    /// Returns a read index for the follower `from`. Skips the round of heartbeats if that follower and this leader
    /// form a quorum.
    pub(in crate::raft) async fn get_read_index_for_follower(
        &self,
        view: &ClusterView,
        from: Uuid,
        follower: Option<FollowerState>,
    ) -> Result<u64, LeaderRefusal> {
        // After a rollback, the follower may have its entries of this term from another leader.
        if follower.and_then(|follower| follower.leader_run_id).is_some_and(|run_id| run_id != view.run_id) {
            return Err(LeaderRefusal::NotLeader(None));
        }
        if let Some(follower) = follower
            && !view.is_fenced()
            && let Ok(Some(index)) =
                timeout(ROUND_TIMEOUT, read_index_if_quorum_with_follower(view, NodeId(from), follower.term)).await
        {
            if follower.applied < index {
                // The follower's readers must wait until the follower learns the commit index. Start a round of
                // heartbeats, which delivers the index immediately.
                let _: Option<_> = self.get_read_index_as_leader().now_or_never();
            }
            return Ok(index);
        }
        let index = self.get_read_index_as_leader().await?;
        // The entry at the read index is from this term, so a follower in another term has applied a different entry.
        if follower.is_some_and(|follower| follower.term != view.term() && follower.applied == index) {
            return Err(LeaderRefusal::NotLeader(None));
        }
        Ok(index)
    }

    /// Records that this node has applied the log up to `point.index`, so that its data is fresh as of
    /// `point.requested_at`.
    pub fn record_applied(&self, point: ConfirmedIndex) {
        let asked = point.requested_at.since_boot().as_micros();
        self.freshness.fresh_at.fetch_max(u64::try_from(asked).unwrap_or(u64::MAX - 1) + 1, Ordering::Release);
    }

    /// Returns the time as of which this node's data is known to be fresh: the node has applied every write that was
    /// acknowledged before then. Returns `None` if freshness was never confirmed. Also triggers a new confirmation in
    /// the background. Call this before reading the data, because a later confirmation says nothing about what was
    /// read.
    pub fn fresh_as_of(&self) -> Option<Uptime> {
        if !self.freshness.refresh_requested.load(Ordering::Relaxed)
            && !self.freshness.refresh_requested.swap(true, Ordering::Relaxed)
        {
            self.freshness.wake_refresher.notify_one();
        }
        self.last_fresh_at()
    }

    fn last_fresh_at(&self) -> Option<Uptime> {
        // `Acquire` ensures that a reader that sees this timestamp also sees the writes that were applied before it was
        // stored.
        let fresh_at = self.freshness.fresh_at.load(Ordering::Acquire).checked_sub(1)?;
        Some(Uptime::new(Duration::from_micros(fresh_at)))
    }

    /// Returns whether this node is the leader, or has caught up once and has heard from a leader ever since. Does not
    /// contact other nodes.
    pub fn is_in_sync_with_leader(&self, view: &ClusterView) -> bool {
        view.is_active_leader()
            || view
                .contact
                .continuous_contact_time()
                .zip(self.last_fresh_at())
                .is_some_and(|(time, proof)| proof.elapsed() <= time)
    }

    /// Returns whether this node has caught up with the cluster since it started.
    pub fn has_caught_up(&self) -> bool {
        // `Acquire` ensures that a reader that sees this timestamp also sees the writes that were applied before it was
        // stored.
        self.freshness.fresh_at.load(Ordering::Acquire) != 0
    }

    /// Returns an upper bound on the staleness of the data, or `None` if its freshness was never confirmed.
    pub fn staleness(&self) -> Option<Duration> {
        self.fresh_as_of().map(Uptime::elapsed)
    }

    /// Confirms once that this node has caught up with the leader, and then repeats the confirmation while readers ask
    /// how fresh the data is. Runs until the future is dropped.
    pub(in crate::raft) async fn run_freshness_checks(self, mut progress: watch::Receiver<ApplyProgress>) {
        loop {
            let first = !self.has_caught_up();
            if !first {
                self.freshness.wake_refresher.notified().await;
                self.freshness.refresh_requested.store(false, Ordering::Relaxed);
            }
            let next = Instant::now() + REFRESH_INTERVAL;
            if let Ok(point) = self.get_read_index().await {
                let reached = |now: &ApplyProgress| now.applied.is_some_and(|applied| applied.index >= point.index);
                // Wait without a timeout for the first read index. Each retry would get a higher index, so a slow node
                // might never catch up.
                let limit = if first { Duration::MAX } else { ROUND_TIMEOUT };
                if matches!(timeout(limit, progress.wait_for(reached)).await, Ok(Ok(_))) {
                    self.record_applied(point);
                }
            }
            sleep_until(next).await;
        }
    }
}

/// Confirms this node's leadership with a quorum, once for all waiting requests.
async fn run_leadership_checks(view: Arc<ClusterView>, mut rounds: CoalescingReceiver<u64>) {
    while let Some(round) = rounds.next_round().await {
        let index = match timeout(ROUND_TIMEOUT, view.raft.get_read_linearizer(ReadPolicy::ReadIndex)).await {
            // A fenced leader confirms no read and no renewal in the moment before it steps down.
            _ if view.is_fenced() => Err(LeaderRefusal::NotLeader(None)),
            Ok(Ok(linearizer)) => Ok(linearizer.read_log_id().index()),
            Ok(Err(error)) => match error.forward_to_leader() {
                Some(forward) => Err(LeaderRefusal::NotLeader(forward.leader_id.map(Uuid::from))),
                None => Err(LeaderRefusal::NoMajority),
            },
            Err(_) => Err(LeaderRefusal::NoMajority),
        };
        round.send_result_to_callers(&index);
    }
}

/// Returns the read index if this node is the leader of `term`, and this node and `follower` together form a quorum.
/// `term` is the term that the follower reported.
async fn read_index_if_quorum_with_follower(view: &ClusterView, follower: NodeId, term: u64) -> Option<u64> {
    let me = NodeId(view.me());
    let pair = BTreeSet::from([me, follower]);
    let confirmed = view.raft.with_raft_state(move |state| {
        let vote = state.vote_ref();
        let leads = vote.committed && vote.leader_id.voted_for == me && vote.leader_id.term == term;
        // Until a leader has committed an entry of its own term, it may not know all that earlier leaders committed.
        let committed = state.local_committed().filter(|last| last.leader_id.term == term)?;
        let electorates = state.membership_state.effective().get_joint_config();
        let is_quorum = electorates.iter().all(|voters| voters.intersection(&pair).count() * 2 > voters.len());
        if leads && is_quorum { Some(committed.index) } else { None }
    });
    confirmed.await.ok().flatten()
}

/// Fetches a read index from the leader, once for all waiting readers.
async fn fetch_read_indexes(
    view: Arc<ClusterView>,
    calls: RaftRpcClient,
    log: LogStore,
    here: CoalescingSender<u64>,
    mut rounds: CoalescingReceiver<ConfirmedIndex>,
) {
    while let Some(round) = rounds.next_round().await {
        let asked = Uptime::now();
        let index = timeout(ROUND_TIMEOUT, request_read_index(&view, &calls, &log, &here))
            .await
            .unwrap_or(Err(LeaderRefusal::NoMajority));
        round.send_result_to_callers(&index.map(|index| ConfirmedIndex { index, requested_at: asked }));
    }
}

async fn request_read_index(
    view: &ClusterView,
    calls: &RaftRpcClient,
    log: &LogStore,
    here: &CoalescingSender<u64>,
) -> Result<u64, LeaderRefusal> {
    let leader = view.leadership.borrow().leader.ok_or(LeaderRefusal::NotLeader(None))?;
    if leader == view.me() {
        return here.wait_for_next_result().await;
    }
    // An index only means something in the leader's log. The vote guard compares the logs on the first contact.
    if view.contact.last_contact_at().is_none() {
        return Err(LeaderRefusal::NotLeader(None));
    }
    let committed = log.last_committed();
    // Only send this node's term if it may vote. Until the vote guard has confirmed that the disk was not rolled
    // back, the node may have forgotten a later vote, so its term cannot confirm the leader.
    let state = log.follower_state(view.contact.checked_leader().map(|leader| leader.run_id));
    let follower = if view.may_vote() { state } else { None };
    match send_call_to_leader(view, calls, leader, Call::ReadIndex(follower), ROUND_TIMEOUT).await? {
        // A leader can only be behind this node if it has lost committed entries.
        Response::ReadIndex(Ok(index)) if committed.is_some_and(|own| own.index > index) => {
            Err(LeaderRefusal::NotLeader(None))
        }
        Response::ReadIndex(result) => result,
        _ => Err(LeaderRefusal::NotLeader(None)),
    }
}

/// Sends an idempotent call to the leader.
pub(in crate::raft) async fn send_call_to_leader(
    view: &ClusterView,
    calls: &RaftRpcClient,
    leader: Uuid,
    call: Call,
    timeout: Duration,
) -> Result<Response, LeaderRefusal> {
    let response = tokio::select! {
        response = calls.call(leader, call, timeout) => response,
        // Don't wait for the old leader, which may be paused. The caller retries with the new leader.
        _ = view.wait_for_other_leader(leader) => return Err(LeaderRefusal::NotLeader(None)),
    };
    response.map_err(|error| match error {
        RpcError::Unsent(_) | RpcError::Lost(_) => LeaderRefusal::NotLeader(None),
        RpcError::Overloaded => LeaderRefusal::Overloaded,
    })
}
