//! Read indices, for linearizable reads and for proofs of freshness.
//!
//! A read index is the commit index of a leader that a majority has confirmed since it was asked. It covers every write
//! that was acknowledged before that (Ongaro's dissertation, section 6.4). All readers of a node share one request to
//! the leader, and all requests share one round to the voters. A retry always asks for a new index.
//!
//! With up to three voters, a follower's read needs no round. Its request carries its term. If that is the leader's term,
//! the two are a majority that knew no later leader when the read began.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use openraft::ReadPolicy;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};
use uuid::Uuid;

use super::log_store::LogStore;
use super::rounds::{Question, Rounds, question};
use super::types::{NodeId, Raft};
use super::view::ClusterView;
use super::wire::{Answer, Call, Calls, FollowerState, Refusal};
use crate::peers::rpc::RpcError;
use crate::storage::state::Progress;
use crate::uptime::Uptime;

/// A round is given up if no majority has confirmed it by then. Readers that can wait longer ask again.
const ROUND: Duration = Duration::from_secs(1);
/// How often the proof is renewed while readers ask for it. Each time costs one round trip to the leader.
const REFRESH: Duration = Duration::from_millis(100);

/// Gives out read indices and keeps the newest proof. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ReadIndex {
    /// From this node's readers to the leader.
    point: Question<Point>,
    /// From all nodes to this one, which must lead.
    here: Question<u64>,
    proof: Arc<FreshnessProof>,
}

/// Once a node has applied `index`, its data is as fresh as of the moment `asked`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Point {
    pub(crate) index: u64,
    pub(crate) asked: Uptime,
}

#[derive(Debug, Default)]
struct FreshnessProof {
    /// The moment in microseconds, plus one; 0 without a proof.
    fresh_at: AtomicU64,
    /// A reader has asked since the last renewal.
    wanted: AtomicBool,
    /// Wakes `refresh`. Only the reader that sets `wanted` notifies, so that readers do not contend.
    renew: Notify,
}

impl ReadIndex {
    pub(super) fn start(view: Arc<ClusterView>, calls: Calls, log: LogStore) -> Self {
        let (point, points) = question();
        let (here, asked_here) = question();
        let this = Self { point, here: here.clone(), proof: Arc::default() };
        tokio::spawn(confirm(view.raft.clone(), asked_here));
        tokio::spawn(find(view, calls, log, here, points));
        this
    }

    /// A read index confirmed after this was called. Tries once.
    pub(crate) async fn confirm(&self) -> Result<Point, Refusal> {
        self.point.ask().await
    }

    /// A read index of this node, which must lead.
    pub(crate) async fn confirm_here(&self) -> Result<u64, Refusal> {
        self.here.ask().await
    }

    /// A read index for another node. Skips the round if that node's request confirms this leader.
    pub(super) async fn confirm_for(
        &self,
        view: &ClusterView,
        from: Uuid,
        follower: Option<FollowerState>,
    ) -> Result<u64, Refusal> {
        if let Some(follower) = follower
            && let Ok(Some(index)) = timeout(ROUND, confirmed_by(view, NodeId(from), follower.term)).await
        {
            if follower.applied < index {
                // The readers will wait for the commit index. This starts a round, which sends it at once.
                let _: Option<_> = self.confirm_here().now_or_never();
            }
            return Ok(index);
        }
        self.confirm_here().await
    }

    /// Notes that a point has been applied here.
    pub(crate) fn applied(&self, point: Point) {
        let asked = point.asked.since_start().as_micros();
        self.proof.fresh_at.fetch_max(u64::try_from(asked).unwrap_or(u64::MAX - 1) + 1, Ordering::Release);
    }

    /// The moment up to which all acknowledged writes have been applied here; `None` without a proof. Also has the
    /// proof renewed for a while. Ask before you read the data, because a later proof says nothing about what was read.
    pub(crate) fn fresh_at(&self) -> Option<Uptime> {
        if !self.proof.wanted.load(Ordering::Relaxed) && !self.proof.wanted.swap(true, Ordering::Relaxed) {
            self.proof.renew.notify_one();
        }
        self.last_proof()
    }

    fn last_proof(&self) -> Option<Uptime> {
        // A reader that sees the proof must also see the writes that were applied before it.
        let fresh_at = self.proof.fresh_at.load(Ordering::Acquire).checked_sub(1)?;
        Some(Uptime::new(Duration::from_micros(fresh_at)))
    }

    /// Whether this node leads, or has caught up once and has heard leaders ever since. It asks no other node.
    pub(crate) fn is_in_touch(&self, view: &ClusterView) -> bool {
        view.leads()
            || view.contact.unbroken_for().zip(self.last_proof()).is_some_and(|(time, proof)| proof.elapsed() <= time)
    }

    /// Whether this node has caught up with the cluster since its start.
    pub(crate) fn has_caught_up(&self) -> bool {
        // A reader that sees the proof must also see the writes that were applied before it.
        self.proof.fresh_at.load(Ordering::Acquire) != 0
    }

    /// An upper bound on how stale the data is; `None` without a proof.
    pub(crate) fn staleness(&self) -> Option<Duration> {
        self.fresh_at().map(Uptime::elapsed)
    }

    /// Proves once that this node has caught up, and renews the proof while readers ask for it. Runs until it is dropped.
    pub(super) async fn refresh(self, mut progress: watch::Receiver<Progress>) {
        loop {
            let first = !self.has_caught_up();
            if !first {
                self.proof.renew.notified().await;
                self.proof.wanted.store(false, Ordering::Relaxed);
            }
            let next = Instant::now() + REFRESH;
            if let Ok(point) = self.confirm().await {
                let reached = |now: &Progress| now.applied.is_some_and(|applied| applied.index >= point.index);
                // The first time, wait without a limit. A new index would lie further ahead each time, and a slow node
                // would never reach it.
                let patience = if first { Duration::MAX } else { ROUND };
                if matches!(timeout(patience, progress.wait_for(reached)).await, Ok(Ok(_))) {
                    self.applied(point);
                }
            }
            sleep_until(next).await;
        }
    }
}

/// Confirms this node's leadership with a quorum, once for all requests that wait.
async fn confirm(raft: Raft, mut rounds: Rounds<u64>) {
    while let Some(round) = rounds.next().await {
        let index = match timeout(ROUND, raft.get_read_linearizer(ReadPolicy::ReadIndex)).await {
            Ok(Ok(linearizer)) => Ok(linearizer.read_log_id().index()),
            Ok(Err(error)) => match error.forward_to_leader() {
                Some(forward) => Err(Refusal::NotLeader(forward.leader_id.map(Uuid::from))),
                None => Err(Refusal::NoMajority),
            },
            Err(_) => Err(Refusal::NoMajority),
        };
        round.end(&index);
    }
}

/// Returns the read index if this node leads in `term`, and forms a quorum with a follower that was in that term.
async fn confirmed_by(view: &ClusterView, follower: NodeId, term: u64) -> Option<u64> {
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

/// Asks the leader for a read index, once for all readers that wait.
async fn find(view: Arc<ClusterView>, calls: Calls, log: LogStore, here: Question<u64>, mut rounds: Rounds<Point>) {
    while let Some(round) = rounds.next().await {
        let asked = Uptime::now();
        let index = timeout(ROUND, ask(&view, &calls, &log, &here)).await.unwrap_or(Err(Refusal::NoMajority));
        round.end(&index.map(|index| Point { index, asked }));
    }
}

async fn ask(view: &ClusterView, calls: &Calls, log: &LogStore, here: &Question<u64>) -> Result<u64, Refusal> {
    let leader = view.leadership.borrow().leader.ok_or(Refusal::NotLeader(None))?;
    if leader == view.me() {
        return here.ask().await;
    }
    // A disk that may be an old copy may have lost a vote.
    let follower = log.follower_state().filter(|_| view.may_vote());
    match call_leader(view, calls, leader, Call::ReadIndex(follower), ROUND).await? {
        Answer::ReadIndex(result) => result,
        _ => Err(Refusal::NotLeader(None)),
    }
}

/// Sends the leader a call that is safe to repeat.
pub(super) async fn call_leader(
    view: &ClusterView,
    calls: &Calls,
    leader: Uuid,
    call: Call,
    timeout: Duration,
) -> Result<Answer, Refusal> {
    let answer = tokio::select! {
        answer = calls.call(leader, call, timeout) => answer,
        // The old leader may be paused, so the new one is asked at once.
        _ = view.other_leader(leader) => return Err(Refusal::NotLeader(None)),
    };
    answer.map_err(|error| match error {
        RpcError::Unsent(_) | RpcError::Lost(_) => Refusal::NotLeader(None),
        RpcError::Overloaded => Refusal::Overloaded,
    })
}
