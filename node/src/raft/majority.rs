//! Confirms that a majority still follows this leader, anew for each read index (Ongaro's dissertation, section 6.4).
//!
//! # Workaround for openraft 0.10.0-alpha.37
//!
//! `ensure_linearizable(ReadPolicy::ReadIndex)` can return without a confirmation, and the read is stale. We know of no
//! upstream issue.
//!
//! - `InflightAppendQueue::drain_acked` credits a response to the *last* request in flight whose log ends at the
//!   acknowledged entry. The leader then counts itself as confirmed at the time when that request was sent.
//! - A request that only brings a new commit index ends at the same entry as the one before it. The response to the
//!   earlier request thus confirms the later one, which may never have arrived.
//! - Example: a leader sleeps while another one is elected and takes writes. It wakes up, sends a new commit index, and
//!   then reads a response that has waited in the socket since before its sleep. `testing/sim/tests/sleeper.rs` reproduces
//!   this.
//! - Fix: a response must name its request, and confirm only that one.
//!
//! Each round here uses connections of its own, and counts only the responses to its own requests. The followers take
//! these for heartbeats. [`Leader::confirmed_by`] says when a read index needs no round.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt, iter};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::replication_stream::{Purpose, ReplicationStream};
use super::types::{LogId, NodeId, Raft, TypeConfig, Vote};
use super::wire::Refusal;
use crate::peers::Peers;

/// A voter that did not answer is asked again after 50 ms, so that a dead one is not dialled for every read.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// A voter that has not answered an earlier round yet is asked again after 5 ms, or as soon as it answers. Otherwise
/// requests would pile up in front of a slow voter, and it would go on hearing from a leader that is gone.
const PENDING_TIMEOUT: Duration = Duration::from_millis(5);

/// Asks the other voters whether they follow this leader.
pub(super) struct Majority {
    me: NodeId,
    raft: Raft,
    peers: Peers,
    voters: BTreeMap<NodeId, Voter>,
}

struct Voter {
    stream: Arc<Mutex<ReplicationStream>>,
    turn: Turn,
}

/// When a voter may be asked again, and its pending answer.
struct Turn {
    rests_until: Instant,
    asked: Instant,
    /// The answer that has not come yet: whether the voter follows.
    pending: Option<BoxFuture<'static, bool>>,
}

/// The leader's state when a round begins.
pub(super) struct Leader {
    vote: Vote,
    /// Covers all writes that were acknowledged by then.
    committed: LogId,
    /// The voters. While they change, there are two sets, and each needs a majority.
    configs: Vec<BTreeSet<NodeId>>,
}

impl Majority {
    pub(super) fn new(me: NodeId, raft: Raft, peers: Peers) -> Self {
        Self { me, raft, peers, voters: BTreeMap::new() }
    }

    /// Returns the present commit index as the read index, once a majority has confirmed that no later leader existed
    /// when this was called. Has no time-out of its own. Cancel-safe.
    pub(super) async fn confirm(&mut self) -> Result<u64, Refusal> {
        let leader = Leader::of(self.me, &self.raft).await?;
        let others: BTreeSet<NodeId> = leader.configs.iter().flatten().copied().filter(|id| *id != self.me).collect();
        self.voters.retain(|id, _| others.contains(id));
        for id in others {
            self.voters.entry(id).or_insert_with(|| {
                let stream = ReplicationStream::new(self.peers.clone(), id, Purpose::ReadIndex);
                Voter { stream: Arc::new(Mutex::new(stream)), turn: Turn::new() }
            });
        }
        let mut answers: FuturesUnordered<_> =
            self.voters.iter_mut().map(|(id, voter)| async { (*id, voter.follows(&leader).await) }).collect();
        let mut follow = BTreeSet::from([self.me]);
        while !leader.is_majority(&follow) {
            match answers.next().await {
                Some((id, true)) => {
                    follow.insert(id);
                }
                Some((_, false)) => {}
                None => return Err(Refusal::NoMajority),
            }
        }
        Ok(leader.committed.index)
    }
}

impl Leader {
    /// Fails unless this node leads and has committed an entry in its own term. Before that, it may not know all
    /// entries that earlier leaders committed.
    pub(super) async fn of(me: NodeId, raft: &Raft) -> Result<Self, Refusal> {
        let look = raft.with_raft_state(move |state| {
            let vote = *state.vote_ref();
            let voted_for = vote.leader_id.voted_for;
            let committed = state.local_committed().filter(|last| last.leader_id.term == vote.leader_id.term);
            match committed {
                Some(last) if vote.committed && voted_for == me => Ok(Self {
                    vote,
                    committed: *last,
                    configs: state.membership_state.effective().get_joint_config().clone(),
                }),
                _ => Err((vote.committed && voted_for != me).then_some(voted_for.0)),
            }
        });
        look.await.map_err(|_| Refusal::NotLeader(None))?.map_err(Refusal::NotLeader)
    }

    /// The read index, if this leader and one other node are a majority, and that node was in this leader's term.
    pub(super) fn confirmed_by(&self, other: NodeId, term: u64) -> Option<u64> {
        let both = BTreeSet::from([self.vote.leader_id.voted_for, other]);
        (term == self.vote.leader_id.term && self.is_majority(&both)).then_some(self.committed.index)
    }

    /// Whether these nodes are a majority of every set of voters.
    fn is_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.configs.iter().all(|config| config.intersection(nodes).count() * 2 > config.len())
    }
}

impl Voter {
    /// Asks the voter whether it follows this leader. The request also brings the commit index, because readers on the
    /// voter may wait for it.
    async fn follows(&mut self, leader: &Leader) -> bool {
        let vote = leader.vote;
        let leader_commit = Some(leader.committed);
        let request = AppendEntriesRequest { vote, prev_log_id: None, leader_commit, entries: Vec::new() };
        let stream = self.stream.clone();
        self.turn.ask(|| follows(stream, request).boxed()).await
    }
}

async fn follows(stream: Arc<Mutex<ReplicationStream>>, request: AppendEntriesRequest<TypeConfig>) -> bool {
    match stream.lock().await.stream(iter([request])).await {
        Ok(mut answers) => matches!(answers.next().await, Some(Ok(Ok(_)))),
        Err(_) => false,
    }
}

impl Turn {
    fn new() -> Self {
        let now = Instant::now();
        Self { rests_until: now, asked: now, pending: None }
    }

    /// Asks the question as soon as the voter's turn comes, and returns the answer. If the caller gives up, the answer
    /// stays pending.
    async fn ask(&mut self, question: impl FnOnce() -> BoxFuture<'static, bool>) -> bool {
        // An answer to an earlier question proves nothing about now.
        let _: Result<_, _> = timeout_at(self.asked + PENDING_TIMEOUT, self.answer()).await;
        sleep_until(self.rests_until).await;
        // Drop the earlier question first, because both need the same connection.
        self.pending = None;
        self.asked = Instant::now();
        self.pending = Some(question());
        self.answer().await
    }

    /// Waits for the pending answer; returns at once if there is none. Cancel-safe.
    async fn answer(&mut self) -> bool {
        let Some(pending) = &mut self.pending else { return false };
        let follows = pending.await;
        self.pending = None;
        if !follows {
            self.rests_until = Instant::now() + RETRY_DELAY;
        }
        follows
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::time::{sleep, timeout};
    use uuid::Uuid;

    use super::super::types::log_id;
    use super::*;
    use crate::storage::Position;

    fn nodes<const N: usize>(numbers: [u128; N]) -> BTreeSet<NodeId> {
        numbers.into_iter().map(|number| NodeId(Uuid::from_u128(number))).collect()
    }

    fn leader<const N: usize>(configs: [BTreeSet<NodeId>; N]) -> Leader {
        let committed = log_id(Position { term: 1, index: 9 });
        Leader { vote: Vote::new_committed(1, NodeId::default()), committed, configs: configs.into() }
    }

    #[test]
    fn a_majority_is_more_than_half_of_the_voters() {
        let three = leader([nodes([1, 2, 3])]);
        assert!(!three.is_majority(&nodes([1])));
        assert!(!three.is_majority(&nodes([1, 8, 9])), "learners");
        assert!(three.is_majority(&nodes([1, 3])));
        assert!(leader([nodes([1])]).is_majority(&nodes([1])), "a lone voter");
        assert!(!leader([nodes([1, 2])]).is_majority(&nodes([1])), "half is none");
        assert!(!leader([nodes([2, 3])]).is_majority(&nodes([1, 2])), "a leader that is being removed does not count");
    }

    #[test]
    fn while_voters_change_both_sets_must_have_a_majority() {
        let joint = leader([nodes([1, 2, 3]), nodes([1, 4, 5])]);
        assert!(!joint.is_majority(&nodes([1, 2, 3])) && !joint.is_majority(&nodes([1, 4, 5])));
        assert!(joint.is_majority(&nodes([1, 2, 4])));
    }

    #[test]
    fn a_request_confirms_only_if_it_completes_a_majority() {
        let three = leader([nodes([0, 1, 2])]);
        let other = NodeId(Uuid::from_u128(1));
        assert_eq!(three.confirmed_by(other, 1), Some(9));
        assert_eq!(three.confirmed_by(other, 2), None, "it may have elected another leader");
        assert_eq!(three.confirmed_by(NodeId(Uuid::from_u128(8)), 1), None, "a learner");
        assert_eq!(leader([nodes([0, 1, 2, 3, 4])]).confirmed_by(other, 1), None);
        assert_eq!(leader([nodes([0, 1, 2]), nodes([0, 2, 3])]).confirmed_by(other, 1), None, "it is being replaced");
    }

    const MS: Duration = Duration::from_millis(1);

    /// How often a voter with this response time is asked in 10,000 rounds of 2 ms.
    async fn asked(takes: Duration) -> u32 {
        let mut turn = Turn::new();
        let asked = Arc::new(AtomicU32::new(0));
        for _ in 0..10_000 {
            let question = || {
                asked.fetch_add(1, Ordering::Relaxed);
                sleep(takes).map(|()| true).boxed()
            };
            let _: Result<_, _> = timeout(2 * MS, turn.ask(question)).await;
        }
        asked.load(Ordering::Relaxed)
    }

    #[tokio::test(start_paused = true)]
    async fn requests_do_not_pile_up_in_front_of_a_slow_voter() {
        assert_eq!(asked(MS).await, 10_000, "a fast voter is asked in each round");
        let slow = asked(50 * MS).await;
        assert!((2_000..4_100).contains(&slow), "{slow} times in 20 s");
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_voter_is_asked_again_when_it_answers_or_soon_after() {
        for (takes, waits) in [(3 * MS, 3 * MS), (50 * MS, PENDING_TIMEOUT)] {
            let mut turn = Turn::new();
            let earlier = timeout(MS, turn.ask(|| sleep(takes).map(|()| true).boxed())).await;
            assert!(earlier.is_err(), "that round ended without it");
            let since = turn.asked;
            assert!(turn.ask(|| std::future::ready(true).boxed()).await);
            assert_eq!(since.elapsed(), waits);
        }
    }
}
