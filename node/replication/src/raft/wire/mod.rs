//! The requests and responses of replication, apart from snapshots.
//!
//! The messages in this file carry log entries, or the reads and writes of clients, so they are compact: postcard
//! identifies a variant and a field by its position. All others are [`control`] messages, whose fields have names.
//! `CONTRIBUTING.md` explains how to change either kind.

pub(super) mod control;
pub(super) mod lag;
pub(super) mod node_report;

use std::io;
use std::time::Duration;

use muster_store::model::{LeaseId, Outcome, Write};
use openraft::raft::{AppendError, AppendResult, ConflictHint};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::control::AdminRefusal;
pub(crate) use self::control::{
    AdminCall, ControlCall, ControlResponse, DiskReport, DurableState, LogComparison, LogSample, PeerRecord,
    VoteRequest,
};
use crate::peers::rpc::{Request, RpcClient, RpcError};
use crate::peers::tagged::Tagged;
use crate::raft::types::{LogId, TypeConfig, Vote};

/// The stream kind for log entries and heartbeats. The cluster library reserves the lower numbers.
pub(crate) const APPEND_STREAM: u8 = 16;
/// The stream kind for RPCs, whose responses may arrive in any order.
pub const CALL_STREAM: u8 = 17;
/// The stream kind for the transfer of one snapshot.
pub(crate) const SNAPSHOT_STREAM: u8 = 18;

/// A request on a [`CALL_STREAM`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Checks that the peer is alive.
    Ping,
    /// Asks the leader for a read index.
    ReadIndex(Option<FollowerState>),
    /// Forwards writes to the leader. Each write carries an id that makes retries safe.
    Write(Vec<Write>, WaitingClients),
    /// Asks the leader to renew a lease, or to return the lease's remaining time. A request for the time can name
    /// further leases, which release 5.0 ignores.
    Lease(LeaseCall, #[serde(deserialize_with = "crate::appended::or_default")] Vec<LeaseId>),
    /// Any other request.
    Control(Tagged<ControlCall>),
}

/// The clients that wait for writes at a follower.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitingClients {
    /// Their number. The leader gives the follower that many shares.
    pub(crate) count: u32,
    /// Whether this batch is from the follower's express lane.
    pub(crate) are_light: bool,
}

/// Sends [`Call`]s to other nodes.
pub(crate) type RaftRpcClient = RpcClient<Call>;

impl RaftRpcClient {
    /// Sends a control request, and waits up to `timeout` for the response.
    pub(crate) async fn control(
        &self,
        peer: Uuid,
        call: ControlCall,
        timeout: Duration,
    ) -> Result<ControlResponse, RpcError> {
        match self.call(peer, Call::Control(Tagged(call)), timeout).await? {
            Response::Control(Tagged(response)) => Ok(response),
            _ => Err(RpcError::Lost(io::Error::other("the peer sent the wrong type of response").into())),
        }
    }
}

impl Request for Call {
    type Response = Response;

    fn ping() -> Self {
        Self::Ping
    }

    fn is_repeatable(&self) -> bool {
        match self {
            Self::Ping | Self::ReadIndex(_) | Self::Lease(..) => true,
            // Forwarded writes would be safe to repeat, but they are the usual reason why a peer is slow to respond, so
            // a repeat would add to its load.
            Self::Write(..) => false,
            Self::Control(Tagged(call)) => call.is_repeatable(),
        }
    }

    fn size_hint(&self) -> usize {
        match self {
            Self::Write(writes, _) => writes.iter().map(|write| write.command.size()).sum(),
            _ => 0,
        }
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
    /// The lease.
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

/// The response to a [`Call`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Response {
    /// The response to `Ping`.
    Pong,
    /// The response to `ReadIndex`.
    ReadIndex(Result<u64, LeaderRefusal>),
    /// The response to `Write`: one outcome for each write, in order, a committed entry at or after the writes, and whether
    /// the leader has a light client.
    Write(Result<Vec<Outcome>, LeaderRefusal>, Option<Commit>, bool),
    /// The response to `Lease`. Contains `None` if the lease has expired or was revoked. The second field has the
    /// same for each further lease.
    Lease(
        Result<Option<LeaseTime>, LeaderRefusal>,
        #[serde(deserialize_with = "crate::appended::or_default")] Vec<Option<LeaseTime>>,
    ),
    /// The response to `Control`.
    Control(Tagged<ControlResponse>),
}

/// Why a write or a read index was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaderRefusal {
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
