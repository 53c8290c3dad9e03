//! Checks that a leader's log continues the entries that this node knows to be committed.
//!
//! ```text
//!   n1, n2 (restored from older copies)   a b | x y z      the leader's log
//!   n3                                    a b | c d        committed before the restore: n3 has diverged
//! ```
//!
//! Raft guarantees that every leader has all committed entries, but only if no majority has lost data. openraft relies
//! on that guarantee: n3 would keep the effects of `c` and `d`, and never apply `x` and `y`.
//!
//! - A node never truncates or replaces an entry that it has applied or knows to be committed, not with a snapshot
//!   either. If the leader's log contradicts such an entry, the node serves no data and does not vote.
//! - Each request of a leader is checked against the last committed entry before openraft sees it.
//! - Before it follows a new leader, and before a snapshot, the node also sends the leader a [`LogSample`]. Its
//!   [`Landmarks`] tell two logs apart even if a term was used twice, and even if the leader has purged its log.
//! - A deposed leader may lack committed entries, which proves nothing about this node.
//! - If two logs conflict and no quorum confirms either node as the leader, neither has diverged. But they stop voting
//!   for each other, so that a node that can commit gets elected, or else the operator is told to recover the cluster.
//!
//! The model is `testing/models/logs.pml`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_common::tasks::join_all;
use muster_store::model::{Landmarks, Position};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::raft::election::term_jump::end_term_with_two_leaders;
use crate::raft::keyspace::read_index::ReadIndex;
use crate::raft::store::log_store::LogStore;
use crate::raft::types::{LogId, Vote, to_log_position};
use crate::raft::view::ClusterView;
use crate::raft::view::leadership::CheckedLeader;
use crate::raft::wire::{ControlCall, ControlResponse, LogComparison, LogSample, RaftRpcClient, VoteRequest};

/// The timeout for a comparison, for which the leader may have to confirm its leadership.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the landmarks are read while the log keeps changing under the reader.
const READ_ATTEMPTS: usize = 3;

/// Why this node must not follow a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(in crate::raft) enum LineageError {
    #[error("the leader's log contradicts entry {} of term {}", .0.index, .0.term)]
    Contradicted(Position),
    #[error("the leader has not confirmed that it has this node's committed entries")]
    Unconfirmed,
}

/// Compares this node's log with the logs of leaders and candidates.
pub(in crate::raft) struct Lineage {
    view: Arc<ClusterView>,
    log: LogStore,
    calls: RaftRpcClient,
    reads: ReadIndex,
    /// The highest term whose leader has passed the check since this node started, or 0.
    checked_term: AtomicU64,
    /// The peers whose last response to a sample was [`LogComparison::Conflicts`].
    conflicts: Mutex<BTreeSet<Uuid>>,
}

impl Lineage {
    pub(in crate::raft) fn new(view: Arc<ClusterView>, log: LogStore, calls: RaftRpcClient, reads: ReadIndex) -> Self {
        Self { view, log, calls, reads, checked_term: AtomicU64::new(0), conflicts: Mutex::default() }
    }

    /// Checks a request of the leader with `vote`. `named` are the entries of the leader's log that the request names.
    pub(super) async fn check_request(&self, vote: Vote, run_id: u64, named: &[LogId]) -> Result<(), LineageError> {
        let term = vote.leader_id.term;
        self.check_named_entries(term, named)?;
        let checked_term = self.checked_term.load(Ordering::Relaxed);
        if term < checked_term {
            // A deposed leader must not change the log any more. openraft refuses it once it has the later term.
            return if term < self.log.saved_term() { Ok(()) } else { Err(LineageError::Unconfirmed) };
        }
        let leader = CheckedLeader { term, run_id };
        #[cfg(simulated)]
        if muster_store::model::BrokenRule::TrustsNextTerm.is_active() && checked_term != 0 && term - checked_term <= 1
        {
            self.checked_term.fetch_max(term, Ordering::Relaxed);
            self.view.contact.record_checked_leader(leader);
        }
        if self.view.contact.checked_leader() != Some(leader) {
            // The box keeps the future of each request small.
            Box::pin(self.check_new_leader(vote, leader)).await?;
        }
        Ok(())
    }

    /// Checks a snapshot that ends with the entry `last`.
    pub(super) async fn check_snapshot(&self, vote: Vote, last: Option<LogId>) -> Result<(), LineageError> {
        self.check_named_entries(vote.leader_id.term, last.as_slice())?;
        self.compare_with(vote.leader_id.voted_for.0).await
    }

    fn check_named_entries(&self, term: u64, named: &[LogId]) -> Result<(), LineageError> {
        // Read the vote last, so that it is at least as new as the leader that has committed the entry.
        if let Some(committed) = self.log.last_committed()
            && named.iter().any(|id| contradict(to_log_position(*id), committed))
            && term >= self.log.saved_term()
        {
            return Err(LineageError::Contradicted(committed));
        }
        Ok(())
    }

    async fn check_new_leader(&self, vote: Vote, leader: CheckedLeader) -> Result<(), LineageError> {
        loop {
            let (_, landmarks) = self.read_end_and_landmarks().await?;
            self.compare_with(vote.leader_id.voted_for.0).await?;
            if self.checked_term.fetch_max(vote.leader_id.term, Ordering::Relaxed) > vote.leader_id.term {
                return Err(LineageError::Unconfirmed);
            }
            // The previous leader is refused from now on, but may have appended landmarks during the comparison.
            let is_unchanged = self.read_end_and_landmarks().await?.1 == landmarks;
            // A leader has several streams, and another one may have passed the check first.
            if is_unchanged || self.view.contact.checked_leader() == Some(leader) {
                break;
            }
        }
        self.view.contact.record_checked_leader(leader);
        self.conflicts.lock().clear();
        end_term_with_two_leaders(&self.view, vote).await.map_err(|_| LineageError::Unconfirmed)?;
        Ok(())
    }

    /// Whether this node may vote for a candidate. Raft prefers the log with the later term, but that term may belong to
    /// a history that the cluster has lost.
    pub(in crate::raft) async fn may_vote_for(&self, request: &VoteRequest) -> bool {
        let (Some(committed), Some(last)) = (self.log.last_committed(), request.last_log_id) else { return true };
        let candidate = request.vote.leader_id.voted_for.0;
        let is_suspect = last.leader_id.term > committed.term || self.conflicts.lock().contains(&candidate);
        !is_suspect || self.compare_with(candidate).await.is_ok()
    }

    /// Compares this node's log with the logs of `peers`, which updates [`Self::conflicts`].
    pub(super) async fn find_conflicts(&self, peers: Vec<Uuid>) {
        join_all(peers.into_iter().map(|peer| self.compare_with(peer))).await;
    }

    /// Returns the peers that this node can neither follow nor lead.
    pub(super) fn conflicts(&self) -> Vec<Uuid> {
        self.conflicts.lock().iter().copied().collect()
    }

    /// Asks `peer` whether its log continues this node's committed entries.
    pub(super) async fn compare_with(&self, peer: Uuid) -> Result<(), LineageError> {
        let Some(committed) = self.log.last_committed() else { return Ok(()) };
        let (last, landmarks) = self.read_end_and_landmarks().await?;
        let call = ControlCall::CompareLog(LogSample { committed, last, landmarks });
        let timeout = CALL_TIMEOUT.max(self.view.expected_response_delay());
        let Ok(ControlResponse::CompareLog { comparison }) = self.calls.control(peer, call, timeout).await else {
            return Err(LineageError::Unconfirmed);
        };
        if comparison == LogComparison::Conflicts {
            self.conflicts.lock().insert(peer);
        } else {
            self.conflicts.lock().remove(&peer);
        }
        match comparison {
            LogComparison::Continues => Ok(()),
            LogComparison::Contradicts(entry) => Err(LineageError::Contradicted(entry)),
            LogComparison::Unknown | LogComparison::Conflicts => Err(LineageError::Unconfirmed),
        }
    }

    /// Whether this node's log has gone on in a later term without `entry`.
    pub(super) async fn has_superseded(&self, entry: Position) -> bool {
        let Ok((_, landmarks)) = self.read_end_and_landmarks().await else { return false };
        let known = landmarks.known_entries();
        known.last().is_some_and(|last| last.term > entry.term) && known.iter().any(|own| contradict(*own, entry))
    }

    /// Returns the last entry and the landmarks of this node's log.
    async fn read_end_and_landmarks(&self) -> Result<(Option<Position>, Landmarks), LineageError> {
        #[cfg(simulated)]
        if muster_store::model::BrokenRule::TrustsNextTerm.is_active() {
            return Ok(Default::default());
        }
        for _ in 0..READ_ATTEMPTS {
            let Ok(ids) = self.view.raft.with_raft_state(|state| state.log_ids.clone()).await else { break };
            if let Some(landmarks) = self.log.read_landmarks(|index| ids.get(index).map(to_log_position)).await {
                return Ok((ids.last().copied().map(to_log_position), landmarks));
            }
        }
        Err(LineageError::Unconfirmed)
    }

    /// Compares a peer's sample with this node's log.
    pub(in crate::raft) async fn handle_sample(&self, sample: &LogSample) -> LogComparison {
        let Some((comparison, last)) = self.compare_with_own_log(sample).await else { return LogComparison::Unknown };
        if comparison == LogComparison::Continues {
            return comparison;
        }
        // Only a leader that a quorum confirms after the sample was taken must have all of its committed entries.
        if self.view.may_vote() && self.reads.get_read_index_as_leader().await.is_ok() {
            return self
                .compare_with_own_log(sample)
                .await
                .map_or(LogComparison::Unknown, |(comparison, _)| comparison);
        }
        if sample.last.is_some() && last >= sample.last { LogComparison::Conflicts } else { LogComparison::Unknown }
    }

    /// Returns the comparison and the last entry of the compared log, or `None` if the log cannot be read.
    async fn compare_with_own_log(&self, sample: &LogSample) -> Option<(LogComparison, Option<Position>)> {
        let index = sample.committed.index;
        let state = self.view.raft.with_raft_state(move |state| {
            let ids = [state.log_ids.purged().copied(), state.log_ids.get(index), state.log_ids.last().copied()];
            (state.server_state.is_leader(), ids.map(|id| id.map(to_log_position)))
        });
        let (leads, ids @ [.., last]) = state.await.ok()?;
        let (_, landmarks) = self.read_end_and_landmarks().await.ok()?;
        // No node can have an entry of this leader's term that the leader has not appended yet.
        let is_ahead = |theirs: &Position| leads && last.is_some_and(|own| own.term == theirs.term && own < *theirs);
        if let Some(entry) = sample.landmarks.find_fork(&landmarks).or(sample.last.filter(is_ahead)) {
            return Some((LogComparison::Contradicts(entry), last));
        }
        let known = Vec::from_iter(ids.into_iter().flatten().chain(landmarks.known_entries()));
        Some((compare_committed_entry(sample.committed, &known), last))
    }
}

/// Whether no log can contain both entries. Along a log, the term never decreases.
fn contradict(one: Position, other: Position) -> bool {
    (one.index <= other.index && one.term > other.term) || (one.index >= other.index && one.term < other.term)
}

/// Looks for another node's `committed` entry in a log. `known` are entries that this log has or has purged, including
/// its last entry.
fn compare_committed_entry(committed: Position, known: &[Position]) -> LogComparison {
    if known.iter().all(|own| own.index < committed.index) || known.iter().any(|own| contradict(*own, committed)) {
        LogComparison::Contradicts(committed)
    } else {
        LogComparison::Continues
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at((term, index): (u64, u64)) -> Position {
        Position { term, index }
    }

    #[test]
    fn a_log_must_contain_the_committed_entry() {
        for (case, known, continues) in [
            ("the same log", &[(4, 100)][..], true),
            ("a longer log", &[(4, 100), (6, 300)], true),
            ("an empty log", &[], false),
            ("a shorter log", &[(4, 99)], false),
            ("a later term at that index", &[(5, 100), (5, 300)], false),
            ("an earlier term at that index", &[(3, 100), (5, 300)], false),
            ("purged, without a jump", &[(6, 200), (6, 300)], true),
            ("purged, with a jump after the entry", &[(4, 100), (9_000, 101), (9_000, 300)], true),
            ("purged, with a jump before the entry", &[(4, 99), (9_000, 100), (9_000, 300)], false),
            ("purged, with a jump over the entry's term", &[(3, 120), (9_000, 121), (9_000, 300)], false),
        ] {
            let comparison = compare_committed_entry(at((4, 100)), &Vec::from_iter(known.iter().copied().map(at)));
            assert_eq!(comparison == LogComparison::Continues, continues, "{case}");
        }
    }
}
