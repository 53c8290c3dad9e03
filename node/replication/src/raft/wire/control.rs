//! The control messages of replication: elections, membership, rollback checks and health probes.
//!
//! They are [tagged](crate::peers::tagged), so a later release can add a field to any of them. That is why a message
//! without content has empty braces.

use bytes::Bytes;
use muster_store::model::{AccessError, Author, Landmarks, Position};
use muster_store::ring::RingProgress;
use openraft::raft::{TransferLeaderRequest, TransferLeaderResponse, VoteResponse};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::node_report::{ProbeResponse, ProbeScope};
use crate::raft::types::{LogId, TypeConfig, Vote};

/// A request that is not on the path of a client's read or write.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ControlCall {
    /// openraft asks for a vote.
    Vote(VoteRequest),
    /// openraft asks whether a node would vote for the candidate.
    PreVote(VoteRequest),
    /// The leader tells its successor to campaign.
    Transfer(TransferLeaderRequest<TypeConfig>),
    /// A message of the bully election, encoded by the cluster library.
    Election { message: Bytes },
    /// A membership request for the leader, with the user on whose behalf it is made.
    Admin { call: AdminCall, author: Author },
    /// Tells a node that it was removed. The node only believes this if a majority of the voters agrees.
    RemovalNotice {},
    /// Asks for the highest incarnation, term and log index that the caller has reported to the peer. Used to detect a
    /// disk rollback.
    Recall {},
    /// Reports the incarnation, term and log index that the caller has fsynced.
    Report(DiskReport),
    /// Reports how much of the ring's log the caller has fsynced.
    RingProgress(RingProgress),
    /// Asks whether the peer's log continues the caller's committed entries.
    CompareLog(LogSample),
    /// A health probe. If a log index is `wanted`, the peer also reports whether it has applied that index.
    Probe { wanted: Option<u64>, scope: ProbeScope },
}

/// The response to a [`ControlCall`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ControlResponse {
    /// The response to a call that only informs the peer.
    Done {},
    /// Raft has stopped on the node, or the node may not vote yet.
    Stopped {
        why: String,
    },
    /// The response to `Vote` and `PreVote`.
    Vote(VoteResponse<TypeConfig>),
    Transfer {
        result: TransferLeaderResponse<TypeConfig>,
    },
    Admin {
        result: Result<(), AdminRefusal>,
    },
    Recall(Box<PeerRecord>),
    /// `full` says whether the responding node's disk is full.
    Report {
        full: bool,
    },
    CompareLog {
        comparison: LogComparison,
    },
    Probe(Box<ProbeResponse>),
}

impl ControlCall {
    /// See [`Request::is_repeatable`](crate::peers::rpc::Request::is_repeatable).
    pub(super) fn is_repeatable(&self) -> bool {
        match self {
            Self::Vote(_)
            | Self::PreVote(_)
            | Self::Election { .. }
            | Self::Recall {}
            | Self::RingProgress(_)
            | Self::CompareLog(_)
            | Self::Probe { .. } => true,
            Self::Transfer(_) | Self::Admin { .. } | Self::RemovalNotice {} | Self::Report(_) => false,
        }
    }
}

/// A candidate's request for a vote or a pre-vote. This type is sent instead of openraft's `VoteRequest`, so that
/// an upgrade of openraft does not change it.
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

/// The response to [`ControlCall::Recall`]: what a member has recorded about the caller, and the member's view of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerRecord {
    /// The highest incarnation, term and log index that the caller has reported to the member.
    pub(crate) mark: DurableState,
    /// The index of the last committed entry that the caller has acknowledged to the responding member, or 0 if that
    /// member is not the leader. Unlike `mark`, this value may describe what the caller did after its latest restart.
    pub(crate) acknowledged: u64,
    /// Whether the member is a voter and is not disqualified.
    pub(crate) votes: bool,
    /// Whether the member is disqualified only because another process runs with its id.
    pub(crate) has_duplicate_id: bool,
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
    pub(crate) last_entry: Option<Position>,
    /// The nodes whose logs [conflict](LogComparison::Conflicts) with the member's log.
    pub(crate) conflicts: Vec<Uuid>,
    /// The highest progress of the ring that the caller has reported to the member.
    pub(crate) ring: Option<RingProgress>,
}

/// Identifies the history that a node's log belongs to.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct LogSample {
    /// The last entry that the node has applied or knows to be committed.
    pub(crate) committed: Position,
    /// The last entry of the log.
    pub(crate) last: Option<Position>,
    /// The landmarks of the log, including those that are not committed.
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

/// A membership request for the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AdminCall {
    /// Transfer the leadership to this voter, or to the best successor.
    TransferLeader(Option<Uuid>),
    /// Remove a live member.
    Leave(Uuid),
    /// Remove a dead member.
    Remove(Uuid),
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
    use super::*;
    use crate::peers::greeting::{ClusterInfo, Hello, MissingMember, Welcome};
    use crate::peers::tagged::describe;
    use crate::raft::types::{NodeId, to_raft_log_id};
    use crate::raft::wire::node_report::NodeReport;

    /// A name in the transcript must not change, or a rolling upgrade breaks. New names may appear.
    #[test]
    fn control_messages_keep_their_names() {
        let (id, position) = (Uuid::from_bytes(*b"sixteen id bytes"), Position { term: 3, index: 9 });
        let (vote, last) = (Vote::new_committed(3, NodeId(id)), Some(to_raft_log_id(position)));
        let mut landmarks = Landmarks::default();
        landmarks.record_entry(position, Some(7), || 0);
        let candidate = VoteRequest { vote, last_log_id: last, leadership_transfer: true };
        let calls = [
            ControlCall::Vote(candidate),
            ControlCall::PreVote(candidate),
            ControlCall::Transfer(TransferLeaderRequest::new(vote, NodeId(id), last)),
            ControlCall::Election { message: "message".into() },
            ControlCall::Admin { call: AdminCall::Leave(id), author: Author::Node },
            ControlCall::RemovalNotice {},
            ControlCall::Recall {},
            ControlCall::Report(DiskReport { mark: DurableState::default(), full: true }),
            ControlCall::RingProgress(RingProgress { member: muster_ring_core::NodeNumber(1), entries: 2 }),
            ControlCall::CompareLog(LogSample { committed: position, last: Some(position), landmarks }),
            ControlCall::Probe { wanted: Some(9), scope: ProbeScope::default() },
        ];
        let probed = ProbeResponse {
            report: Some(NodeReport::default()),
            lags: [(id, Default::default())].into(),
            ..ProbeResponse::default()
        };
        let responses = [
            ControlResponse::Done {},
            ControlResponse::Stopped { why: "why".to_owned() },
            ControlResponse::Vote(VoteResponse::new(vote, last, true)),
            ControlResponse::Transfer { result: Ok(()) },
            ControlResponse::Admin { result: Err(AdminRefusal::NotLeader(None)) },
            ControlResponse::Recall(Box::default()),
            ControlResponse::Report { full: false },
            ControlResponse::CompareLog { comparison: LogComparison::Contradicts(position) },
            ControlResponse::Probe(Box::new(probed)),
        ];
        let missing =
            MissingMember { name: "n1".to_owned(), cluster: id, created: 1, missed_by: ([10, 0, 0, 2], 1).into() };
        let welcomes = [
            Welcome::Granted {},
            Welcome::OtherCluster(ClusterInfo { id, replaces: vec![id], ..ClusterInfo::default() }),
            Welcome::OtherCluster(ClusterInfo { is_accidental: true, ..ClusterInfo::default() }),
            Welcome::NotReady { why: "why".to_owned() },
        ];
        let lines = [
            describe(Hello { cluster_id: Some(id), ..Hello::default() }),
            describe(Hello { cluster_id: None, missing_member: Some(missing) }),
            welcomes.map(describe).concat(),
            calls.map(describe).concat(),
            responses.map(describe).concat(),
        ];
        muster_test_support::transcript::assert_matches("testdata/control-messages.txt", &lines.concat());
    }
}
