//! The requests and responses between nodes, apart from log entries and snapshots.
//!
//! postcard encodes a variant by its position, so add new variants at the end. An older node cannot decode a variant
//! that it does not know, so a new variant needs a new [cluster version](muster_store::model::ClusterVersion). Only send the
//! variant once the cluster, or at least the receiver, supports that version.

pub(super) mod lag;
pub(super) mod node_report;

use std::time::Duration;

use muster_store::model::{AccessError, Author, Landmarks, LeaseId, Outcome, Position, Write};
use muster_store::ring::RingProgress;
use openraft::raft::{
    AppendError, AppendResult, ConflictHint, TransferLeaderRequest, TransferLeaderResponse, VoteResponse,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::node_report::{ProbeResponse, ProbeScope};
use crate::peers::frame::trailing;
use crate::peers::rpc::{Request, RpcClient};
use crate::raft::types::{LogId, TypeConfig, Vote};

/// The stream kind for log entries and heartbeats. The cluster library reserves the lower numbers.
pub(crate) const APPEND_STREAM: u8 = 16;
/// The stream kind for RPCs, whose responses may arrive in any order.
pub(crate) const CALL_STREAM: u8 = 17;
/// The stream kind for the transfer of one snapshot.
pub(crate) const SNAPSHOT_STREAM: u8 = 18;

/// A request on a [`CALL_STREAM`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Call {
    /// openraft asks for a vote.
    Vote(VoteRequest),
    /// openraft asks whether a node would vote for the candidate.
    PreVote(VoteRequest),
    /// The leader tells its successor to campaign.
    Transfer(TransferLeaderRequest<TypeConfig>),
    /// A message of the bully election, encoded by the cluster library.
    Election(Vec<u8>),
    /// Asks the leader for a read index.
    ReadIndex(Option<FollowerState>),
    /// Forwards writes to the leader. Each write carries an id that makes retries safe.
    Write(Vec<Write>),
    /// Carries [`AdminCall::YouHaveLeft`], the only membership request without an author.
    Admin(AdminCall),
    /// Checks that the peer is alive.
    Ping,
    /// Asks for the highest incarnation, term and log index that the caller has reported to the peer. Used to detect a
    /// disk rollback.
    Recall,
    /// Reports the incarnation, term and log index that the caller has fsynced.
    Report(DiskReport),
    /// Asks the leader to renew a lease, or to return the lease's remaining time. Only sent once the cluster has
    /// started to record the key history.
    Lease(LeaseCall),
    /// A membership request for the leader, with the user on whose behalf it is made.
    AuthoredAdmin(AdminCall, Author),
    /// No longer used. It keeps the numbers of the later variants.
    Retired,
    /// A health probe. If a log index is given, the peer also reports whether it has applied that index.
    Probe(Option<u64>, #[serde(deserialize_with = "trailing")] ProbeScope),
    /// Asks whether the peer's log continues the caller's committed entries.
    CompareLog(LogSample),
    /// Reports how much of the ring's log the caller has fsynced. Needs cluster version 7.
    RingProgress(RingProgress),
}

/// Sends [`Call`]s to other nodes.
pub(crate) type RaftRpcClient = RpcClient<Call>;

impl Request for Call {
    type Response = Response;

    fn ping() -> Self {
        Self::Ping
    }

    fn is_repeatable(&self) -> bool {
        match self {
            Self::Vote(_)
            | Self::PreVote(_)
            | Self::Election(_)
            | Self::ReadIndex(_)
            | Self::Ping
            | Self::Recall
            | Self::Retired
            | Self::Probe(..)
            | Self::CompareLog(_)
            | Self::RingProgress(_)
            | Self::Lease(_) => true,
            // Never send these calls twice. Forwarded writes would be safe to repeat, but they are the usual reason why
            // a peer is slow to respond, so a repeat would add to its load.
            Self::Write(_) | Self::Transfer(_) | Self::Admin(_) | Self::AuthoredAdmin(..) | Self::Report(_) => false,
        }
    }

    fn size_hint(&self) -> usize {
        match self {
            Self::Write(writes) => writes.iter().map(|write| write.command.size()).sum(),
            _ => 0,
        }
    }
}

/// A candidate's request for a vote or a pre-vote. This type is sent instead of openraft's `VoteRequest`, whose
/// encoding differs from the encoding that peers expect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
    /// Whether the leader has named the candidate as its successor.
    pub(crate) leadership_transfer: bool,
}

impl From<openraft::raft::VoteRequest<TypeConfig>> for VoteRequest {
    fn from(request: openraft::raft::VoteRequest<TypeConfig>) -> Self {
        let leadership_transfer = request.leadership_transfer_from.is_some();
        Self { vote: request.vote, last_log_id: request.last_log_id, leadership_transfer }
    }
}

/// A leader's request on an [`APPEND_STREAM`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AppendFrame<R> {
    pub(crate) request: R,
    /// The run id of the leader's process.
    pub(crate) run_id: u64,
}

/// A follower's response on an [`APPEND_STREAM`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// All entries of the request are on the disk.
    Success,
    /// Only the entries up to the given log id are on the disk.
    PartialSuccess(Option<LogId>),
    /// The follower's log does not contain the request's `prev_log_id`. The field is the follower's last entry, which
    /// saves the leader a binary search.
    Conflict(Option<LogId>),
    /// The follower knows a later term.
    HigherVote(Vote),
}

impl AppendResponse {
    /// Converts this response to openraft's result type. `before` is the request's `prev_log_id`, and `last` is the id
    /// of its last entry. Returns `None` for a conflict before the first entry of the log, which no correct peer
    /// reports.
    pub(in crate::raft) fn into_append_result(
        self,
        before: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(reached) => Ok(reached),
            Self::Conflict(follower_last) => {
                let hint = follower_last.map(|log_id| ConflictHint::new(vec![log_id]));
                Err(AppendError::Conflict { log_id: before?, hint })
            }
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// The term and applied index that a follower sends with a read index request. One request serves a batch of reads. The
/// follower samples its term after all of them have arrived, so if the term matches the leader's, the request counts as
/// this follower's acknowledgement in the leader's quorum check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FollowerState {
    /// The term of the follower's saved vote. The follower has not voted or acknowledged entries in a later term.
    pub(crate) term: u64,
    /// The index of the last entry that the follower has applied.
    pub(crate) applied: u64,
    /// The run id of the last leader with which the follower has compared its log.
    #[serde(deserialize_with = "trailing")]
    pub(crate) leader_run_id: Option<u64>,
}

/// A committed log entry and the sender's vote, from which a follower can build a heartbeat that advances its commit
/// index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Commit {
    /// The entry.
    pub(crate) entry: LogId,
    /// The sender's vote, which it read after it had applied `entry`. This order guarantees that the leader of the
    /// vote's term, and every later leader, has `entry` in its log.
    pub(crate) vote: Vote,
    /// The run id of the sender's process.
    pub(crate) run_id: u64,
}

/// A request to the leader about a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseCall {
    pub(crate) id: LeaseId,
    /// Whether to restart the lease's timer.
    pub(crate) renew: bool,
}

/// The TTL and the remaining time of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTime {
    /// The lease's time to live.
    pub ttl: Duration,
    /// The time that is left.
    pub remaining: Duration,
}

/// The highest incarnation, term and log index that a node has fsynced. On an intact disk, no field ever decreases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DurableState {
    /// The node's gossip incarnation, or 0 if it has none.
    pub(crate) incarnation: u64,
    /// The term of the node's vote.
    pub(crate) term: u64,
    /// The index of the last entry in the node's log that is known to be committed.
    pub(crate) index: u64,
}

impl DurableState {
    /// Returns the maximum of each field.
    pub(crate) fn max(self, other: Self) -> Self {
        Self {
            incarnation: self.incarnation.max(other.incarnation),
            term: self.term.max(other.term),
            index: self.index.max(other.index),
        }
    }
}

/// A voter's periodic report of what it has fsynced, and of whether its disk is full.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskReport {
    /// The incarnation, term and log index that the voter has fsynced.
    pub(crate) mark: DurableState,
    /// The disk is full.
    pub(crate) full: bool,
}

/// The response to [`Call::Recall`]: what a member has recorded about the caller, and the member's view of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerRecord {
    /// The highest incarnation, term and log index that the caller has reported to the member.
    pub(crate) mark: DurableState,
    /// The index of the last committed entry that the caller has acknowledged to the responding member, or 0 if that
    /// member is not the leader. Unlike `mark`, this value may describe what the caller did after its latest restart.
    pub(crate) acknowledged: u64,
    /// Whether the member is a voter and is not disqualified.
    pub(crate) votes: bool,
    /// Whether other nodes have confirmed that the member's own disk was not rolled back, so that the member may vote.
    pub(crate) confirmed: bool,
    /// Whether the member is the leader and has a quorum.
    pub(crate) leads: bool,
    /// The log index of the latest membership entry that the member knows.
    pub(crate) membership_index: Option<u64>,
    /// The voters of the membership at `membership_index`.
    pub(crate) voters: Vec<Uuid>,
    /// Whether the caller was removed from the cluster.
    pub(crate) removed: bool,
    /// The member's term, unless that may come from an old copy of its disk.
    pub(crate) current_term: Option<u64>,
    /// The last entry of the member's log.
    #[serde(deserialize_with = "trailing")]
    pub(crate) last_entry: Option<Position>,
    /// The nodes whose logs [conflict](LogComparison::Conflicts) with the member's log.
    #[serde(deserialize_with = "trailing")]
    pub(crate) conflicts: Vec<Uuid>,
    /// The highest progress of the ring that the caller has reported to the member.
    #[serde(deserialize_with = "trailing")]
    pub(crate) ring: Option<RingProgress>,
    /// How many seconds ago the member last knew its cluster to have a quorum.
    #[serde(deserialize_with = "trailing")]
    pub(crate) quorum_age: Option<u64>,
}

/// Identifies the history that a node's log belongs to.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct LogSample {
    /// The last entry that the node has applied or knows to be committed.
    pub(crate) committed: Position,
    /// The last entry of the log.
    #[serde(deserialize_with = "trailing")]
    pub(crate) last: Option<Position>,
    /// The landmarks of the log, including those that are not committed.
    #[serde(deserialize_with = "trailing")]
    pub(crate) landmarks: Landmarks,
}

/// How a log relates to a [`LogSample`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LogComparison {
    Continues,
    /// The log lacks this entry of the sample, although a quorum has just confirmed its node as the leader.
    Contradicts(Position),
    /// The log may lack an entry, but its node is not a confirmed leader.
    Unknown,
    /// Like `Unknown`, but the log is at least as up to date as the sampled one. Neither node can then lead the other.
    Conflicts,
}

/// The response to a [`Call`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Response {
    /// The response to `Vote` and `PreVote`.
    Vote(VoteResponse<TypeConfig>),
    /// The response to `Transfer`.
    Transfer(TransferLeaderResponse<TypeConfig>),
    /// The response to `Election`.
    Election,
    /// The response to `ReadIndex`.
    ReadIndex(Result<u64, Refusal>),
    /// The response to `Write`: one outcome for each write, in order, and a committed entry at or after the writes.
    Write(Result<Vec<Outcome>, Refusal>, Option<Commit>),
    /// The response to `Admin`.
    Admin(Result<(), AdminRefusal>),
    /// Raft has stopped on the node, or the node may not vote yet. Contains a human-readable reason.
    Stopped(String),
    /// The response to `Ping`.
    Pong,
    /// The response to `Recall`.
    Recall(PeerRecord),
    /// The response to `Report`.
    Report {
        /// Whether the responding node's disk is full.
        full: bool,
    },
    /// The response to `Lease`. Contains `None` if the lease has expired or was revoked.
    Lease(Result<Option<LeaseTime>, Refusal>),
    /// No longer used. It keeps the numbers of the later variants.
    Retired,
    /// The response to `Probe`.
    Probe(Box<ProbeResponse>),
    /// The response to `CompareLog`.
    CompareLog(LogComparison),
    /// The response to `RingProgress`.
    RingProgress,
}

/// Why a write or a read index was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Refusal {
    /// The node is not the leader. Contains the likely leader, if known. Nothing was done.
    NotLeader(Option<Uuid>),
    /// The node is the leader, but no quorum responded. Nothing was done.
    NoMajority,
    /// Too many requests are queued. Nothing was done.
    Overloaded,
    /// The disk is full. Nothing was done.
    DiskFull,
    /// The request may have taken effect, or may still take effect.
    Unknown,
}

/// A membership request for the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AdminCall {
    /// Transfer the leadership to this voter, or to the best successor.
    TransferLeader(Option<Uuid>),
    /// Remove a live member.
    Leave(Uuid),
    /// Remove a dead member.
    Remove(Uuid),
    /// Tells a node that it was removed. The node only believes this if a majority of the voters agrees.
    YouHaveLeft,
}

/// Why a membership request was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AdminRefusal {
    /// No leader accepted the request. Nothing was done.
    #[error("no leader accepted the request")]
    NotLeader(Option<Uuid>),
    /// There is no such member. Nothing was done.
    #[error("{0}")]
    NotFound(String),
    /// The request would leave the cluster without a quorum, or it conflicts with the current state. Nothing was done.
    #[error("{0}")]
    Conflict(String),
    /// The request was started, but did not finish in time.
    #[error("{0}")]
    Timeout(String),
    /// The requesting user lacks the permission.
    #[error(transparent)]
    Denied(AccessError),
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::raft::{AppendEntriesRequest, SnapshotResponse};

    use super::*;
    use crate::raft::types::{
        Entry, Membership, Node, NodeId, Payload, SnapshotMeta, StoredMembership, to_raft_log_id,
    };

    fn line(name: &str, value: &impl Serialize) -> String {
        let hex: String = postcard::to_stdvec(value).unwrap().iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{name}: {hex}\n")
    }

    #[test]
    fn a_conflict_is_encoded_as_in_release_4_2() {
        let hinted = AppendResponse::Conflict(Some(to_raft_log_id(Position { term: 3, index: 300 })));
        let encoded = postcard::to_stdvec(&hinted).unwrap();
        assert_eq!(encoded, [2, 1, 3, 0xac, 2]);
        assert_eq!(postcard::from_bytes(&encoded), Ok(hinted));
    }

    /// The transcript was written by release 3.8. If it changes, a rolling upgrade breaks.
    #[test]
    fn raft_messages_and_records_are_encoded_as_in_release_3_8() {
        let id = NodeId::from(7);
        let vote = Vote::new_committed(3, id);
        let last = Some(to_raft_log_id(Position { term: 3, index: 300 }));
        let nodes = BTreeMap::from([(id, Node { name: "n7".to_owned() }), (NodeId::from(8), Node::default())]);
        let membership = Membership::new(vec![[id].into()], nodes).unwrap();
        let stored = StoredMembership::new(last, membership.clone());
        let entry = |index, payload| Entry { log_id: to_raft_log_id(Position { term: 3, index }), payload };
        let entries = vec![entry(301, Payload::Blank), entry(302, Payload::Membership(membership))];
        let append = AppendEntriesRequest::<TypeConfig> { vote, prev_log_id: last, entries, leader_commit: last };
        let candidate = VoteRequest { vote: Vote::new(4, id), last_log_id: last, leadership_transfer: true };
        let lines = [
            line("stored vote", &vote),
            line("stored membership", &stored),
            line("vote request", &Call::Vote(candidate)),
            line("vote response", &Response::Vote(VoteResponse::new(vote, last, true))),
            line("transfer request", &Call::Transfer(TransferLeaderRequest::new(vote, id, last))),
            line("transfer response", &Response::Transfer(Ok(()))),
            line("append request", &append),
            line("append success", &AppendResponse::Success),
            line("append partial success", &AppendResponse::PartialSuccess(last)),
            line("append higher vote", &AppendResponse::HigherVote(vote)),
            line("snapshot metadata", &SnapshotMeta { last_log_id: last, last_membership: stored.clone() }),
            line("snapshot response", &SnapshotResponse::<TypeConfig>::new(vote)),
        ];
        muster_test_support::transcript::assert_matches("testdata/raft-encoding.txt", &lines.concat());
    }
}
