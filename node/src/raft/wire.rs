//! The requests and responses between nodes, apart from log entries and snapshots.
//!
//! postcard encodes a variant by its position, so new ones are added at the end. An older node cannot decode a variant
//! that it does not know. So a new variant needs a new [cluster version](crate::model::ClusterVersion), which either the
//! cluster or the receiver must have.

use openraft::raft::{AppendError, AppendResult, TransferLeaderRequest, TransferLeaderResponse, VoteResponse};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::health::{Presence, ProbeResponse};
use super::leases::{LeaseCall, LeaseTime};
use super::rollback::Mark;
use super::types::{LogId, TypeConfig, Vote};
use crate::model::{AccessError, Author, Outcome, Write};
use crate::peers::rpc::{Request, RpcClient};

/// Log entries and heartbeats. The cluster library keeps the lower kinds for itself.
pub(crate) const APPEND_STREAM: u8 = 16;
/// Requests and responses in any order.
pub(crate) const CALL_STREAM: u8 = 17;
/// One snapshot.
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
    /// Writes that are forwarded to the leader. Each has a mark for retries.
    Write(Vec<Write>),
    /// A membership request without an author: [`AdminCall::YouHaveLeft`], or any from release 3.4 at cluster version 0.
    Admin(AdminCall),
    /// Asks for a sign of life.
    Ping,
    /// Asks what the peer remembers of the caller.
    Recall,
    /// Reports how far the caller's disk has come.
    Report(DiskReport),
    /// Asks the leader about a lease. It is sent only after the history has begun.
    Lease(LeaseCall),
    /// A membership request for the leader, with its author.
    AuthoredAdmin(AdminCall, Author),
    /// The health probe of releases 3.6 to 3.8.
    Presence,
    /// A health probe. It may ask whether the peer has applied the entry at this index. Only for peers of release 4.0
    /// and later.
    Probe(Option<u64>),
}

/// Sends [`Call`]s to other nodes.
pub(crate) type Calls = RpcClient<Call>;

impl Request for Call {
    type Response = Answer;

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
            | Self::Presence
            | Self::Probe(_)
            | Self::Lease(_) => true,
            // Forwarded writes have marks for retries. But these calls are the usual reason for a silent peer.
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

/// A candidate's request for a vote or a pre-vote. openraft's own type has changed its encoding since release 3.8.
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

/// A follower's response on an [`APPEND_STREAM`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// All entries of the request are on the disk.
    Success,
    /// Only the entries up to this one are on the disk.
    PartialSuccess(Option<LogId>),
    /// The log lacks the entry that precedes those of the request.
    Conflict,
    /// The follower knows a later term.
    HigherVote(Vote),
}

impl AppendResponse {
    /// Converts the response to a request whose entries follow `before` and end with `last`. Returns `None` for a
    /// conflict before the first entry of the log, which no correct peer reports.
    pub(super) fn into_result(self, before: Option<LogId>, last: Option<LogId>) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(reached) => Ok(reached),
            Self::Conflict => Err(AppendError::Conflict { log_id: before?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// The state of a node that asks for a read index, taken after its readers have arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FollowerState {
    /// The term of its saved vote. It has not voted or acknowledged entries in a later term.
    pub(crate) term: u64,
    /// The index of the last entry that it has applied.
    pub(crate) applied: u64,
}

/// An entry that is committed, as a heartbeat would announce it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Commit {
    /// The entry.
    pub(crate) entry: LogId,
    /// The sender's vote, taken after it has applied the entry. Every leader from this term on has the entry.
    pub(crate) vote: Vote,
}

/// A voter's report of its own disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskReport {
    /// How far it has come. All of it is synced.
    pub(crate) mark: Mark,
    /// The disk is full.
    pub(crate) full: bool,
}

/// A member's memory of the caller, and its view of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerRecord {
    /// How far the caller has reported to have come.
    pub(crate) mark: Mark,
    /// The last committed entry that the caller has acknowledged to this member as the leader; 0 on other members. The
    /// caller may have done so in its present life.
    pub(crate) acknowledged: u64,
    /// Whether the member is a voter with nothing known against its own disk.
    pub(crate) votes: bool,
    /// Whether the member votes by now, because others have confirmed its own disk.
    pub(crate) confirmed: bool,
    /// Whether the member leads, and a majority follows.
    pub(crate) leads: bool,
    /// The index of the entry that contains the membership, as the member knows it.
    pub(crate) membership_index: Option<u64>,
    /// The voters of that membership.
    pub(crate) voters: Vec<Uuid>,
    /// Whether the caller was removed from the cluster.
    pub(crate) removed: bool,
}

/// The response to a [`Call`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// To `Vote` and `PreVote`.
    Vote(VoteResponse<TypeConfig>),
    /// To `Transfer`.
    Transfer(TransferLeaderResponse<TypeConfig>),
    /// To `Election`.
    Election,
    /// To `ReadIndex`.
    ReadIndex(Result<u64, Refusal>),
    /// To `Write`: one outcome for each write, in order, and a commit that covers the writes.
    Write(Result<Vec<Outcome>, Refusal>, Option<Commit>),
    /// To `Admin`.
    Admin(Result<(), AdminRefusal>),
    /// The node's engine has stopped, or the node must not vote yet. The text is for people.
    Stopped(String),
    /// To `Ping`.
    Pong,
    /// To `Recall`.
    Recall(PeerRecord),
    /// To `Report`.
    Report {
        /// The answering node's disk is full.
        full: bool,
    },
    /// To `Lease`; `None`: the lease has ended.
    Lease(Result<Option<LeaseTime>, Refusal>),
    /// To `Presence`; `None`: the node is starting or stopping, or its disk hangs.
    Presence(Option<Presence>),
    /// To `Probe`.
    Probe(Box<ProbeResponse>),
}

/// Why a write or a read index was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Refusal {
    /// The node does not lead, but perhaps this one does. Nothing was done.
    NotLeader(Option<Uuid>),
    /// The node leads, but no majority answered. Nothing was done.
    NoMajority,
    /// Too many requests wait. Nothing was done.
    Overloaded,
    /// The disk is full. Nothing was done.
    DiskFull,
    /// It may have been done, or may be done later.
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
    /// From the leader to a removed node. The node believes it only if a majority of the voters agrees.
    YouHaveLeft,
}

/// Why a membership request was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AdminRefusal {
    /// No leader took the request. Nothing was done.
    #[error("no leader took the request")]
    NotLeader(Option<Uuid>),
    /// There is no such member. Nothing was done.
    #[error("{0}")]
    NotFound(String),
    /// The request would cost the majority, or it contradicts the present state. Nothing was done.
    #[error("{0}")]
    Conflict(String),
    /// It has begun, and did not end in time.
    #[error("{0}")]
    Timeout(String),
    /// The author may not make the request.
    #[error(transparent)]
    Denied(AccessError),
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::raft::{AppendEntriesRequest, SnapshotResponse};

    use super::super::types::{Entry, Membership, Node, NodeId, Payload, SnapshotMeta, StoredMembership, log_id};
    use super::*;
    use crate::storage::Position;

    fn line(name: &str, value: &impl Serialize) -> String {
        let hex: String = postcard::to_stdvec(value).unwrap().iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{name}: {hex}\n")
    }

    /// The transcript was written by release 3.8. If it changes, a rolling upgrade breaks.
    #[test]
    fn raft_messages_and_records_are_encoded_as_in_release_3_8() {
        let id = NodeId::from(7);
        let vote = Vote::new_committed(3, id);
        let last = Some(log_id(Position { term: 3, index: 300 }));
        let nodes = BTreeMap::from([(id, Node { name: "n7".to_owned() }), (NodeId::from(8), Node::default())]);
        let membership = Membership::new(vec![[id].into()], nodes).unwrap();
        let stored = StoredMembership::new(last, membership.clone());
        let entry = |index, payload| Entry { log_id: log_id(Position { term: 3, index }), payload };
        let entries = vec![entry(301, Payload::Blank), entry(302, Payload::Membership(membership))];
        let append = AppendEntriesRequest::<TypeConfig> { vote, prev_log_id: last, entries, leader_commit: last };
        let candidate = VoteRequest { vote: Vote::new(4, id), last_log_id: last, leadership_transfer: true };
        let lines = [
            line("stored vote", &vote),
            line("stored membership", &stored),
            line("vote request", &Call::Vote(candidate)),
            line("vote response", &Answer::Vote(VoteResponse::new(vote, last, true))),
            line("transfer request", &Call::Transfer(TransferLeaderRequest::new(vote, id, last))),
            line("transfer response", &Answer::Transfer(Ok(()))),
            line("append request", &append),
            line("append success", &AppendResponse::Success),
            line("append partial success", &AppendResponse::PartialSuccess(last)),
            line("append conflict", &AppendResponse::Conflict),
            line("append higher vote", &AppendResponse::HigherVote(vote)),
            line("snapshot metadata", &SnapshotMeta { last_log_id: last, last_membership: stored.clone() }),
            line("snapshot response", &SnapshotResponse::<TypeConfig>::new(vote)),
        ];
        muster_test_support::transcript::assert_matches("testdata/raft-encoding.txt", &lines.concat());
    }
}
