//! Implements openraft's network traits on top of peer connections.

use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use tokio::time::Instant;

use super::compaction::MinLogIndex;
use super::first_snapshot::FirstSnapshots;
use super::replication_stream::{ReplicationStream, StreamPurpose};
use super::snapshot_stream::{self, Reason, SnapshotTransfers};
use crate::peers::rpc::RpcError;
use crate::peers::{ConnectError, Peers};
use crate::raft::election::tally::{VoteRefusal, VoteRefusals, VoteRound};
use crate::raft::store::Snapshot;
use crate::raft::store::state_machine::SnapshotData;
use crate::raft::types::{Node, NodeId, TypeConfig, Vote, vote_to_adopt};
use crate::raft::view::round_trips::RoundTrips;
use crate::raft::wire::{ControlCall, ControlResponse, RaftRpcClient};

/// The bounds of the exponential backoff for an unreachable peer. A restarted voter is contacted within a heartbeat or
/// two, and a dead voter costs little.
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// Creates the connections that openraft asks for.
#[derive(Clone)]
pub(crate) struct Network {
    pub(in crate::raft) run_id: u64,
    pub(in crate::raft) peers: Peers,
    pub(in crate::raft) calls: RaftRpcClient,
    pub(in crate::raft) snapshots: SnapshotTransfers,
    pub(in crate::raft) min_log_index: MinLogIndex,
    pub(in crate::raft) first_snapshots: Arc<FirstSnapshots>,
    pub(in crate::raft) refusals: VoteRefusals,
    pub(in crate::raft) election_timeout: Duration,
    pub(in crate::raft) round_trips: RoundTrips,
}

impl Network {
    fn new_connection(&self, target: NodeId, purpose: StreamPurpose) -> Connection {
        let first_snapshots = matches!(purpose, StreamPurpose::Entries(_)).then(|| self.first_snapshots.clone());
        let appends = ReplicationStream::new(self.peers.clone(), target, purpose, self.run_id, first_snapshots);
        Connection { target, appends, network: self.clone() }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: NodeId, _node: &Node) -> Connection {
        self.new_connection(target, StreamPurpose::Entries(self.min_log_index.clone()))
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, _node: &Node) -> Connection {
        self.new_connection(target, StreamPurpose::Heartbeats)
    }
}

/// A connection to one peer. openraft creates separate connections for entries, heartbeats and snapshots, so that they
/// don't block each other.
pub(crate) struct Connection {
    target: NodeId,
    appends: ReplicationStream,
    network: Network,
}

impl Connection {
    async fn call(&self, call: ControlCall, timeout: Duration) -> Result<ControlResponse, RPCError<TypeConfig>> {
        self.network.calls.control(self.target.0, call, timeout).await.map_err(|error| match error {
            RpcError::Unsent(error) => to_unreachable_error(error),
            RpcError::Overloaded | RpcError::Lost(_) => RPCError::Network(NetworkError::new(&error)),
        })
    }

    async fn request_vote(
        &self,
        round: VoteRound,
        call: ControlCall,
        timeout: Duration,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let asked = Instant::now();
        let response = match self.call(call, timeout).await {
            Ok(ControlResponse::Vote(response)) => Ok(response),
            Ok(other) => Err(unexpected_response_error(&other)),
            Err(error) => Err(error),
        };
        if !response.as_ref().is_ok_and(|response| response.vote_granted) {
            // Report the refusal, so that a lost election is detected early. If the queue is full, the election times
            // out instead.
            let _: Result<_, _> =
                self.network.refusals.try_send(VoteRefusal { round, voter: self.target.0, requested_at: asked });
        }
        response
    }
}

/// Converts a connection error into the error that makes openraft back off from the peer.
pub(in crate::raft) fn to_unreachable_error(error: ConnectError) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&error))
}

fn unexpected_response_error(response: &ControlResponse) -> RPCError<TypeConfig> {
    let why = match response {
        ControlResponse::Stopped { why } => why.clone(),
        other => format!("unexpected response: {other:?}"),
    };
    RPCError::Network(NetworkError::new(&std::io::Error::other(why)))
}

impl NetBackoff<TypeConfig> for Connection {
    fn backoff(&self) -> Option<Backoff> {
        let doubled = |wait: &Duration| Some((*wait * 2).min(MAX_BACKOFF));
        Some(Backoff::new(std::iter::successors(Some(MIN_BACKOFF), doubled)))
    }
}

impl NetStreamAppend<TypeConfig> for Connection {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(self.appends.send_append_requests(input))
    }
}

impl NetVote<TypeConfig> for Connection {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(VoteRound::Vote, ControlCall::Vote(request.into()), option.soft_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // A pre-vote needs no fsync, and a late response would say nothing about the voter's current lease.
        let timeout = self.network.round_trips.extend_timeout_to_cover_round_trips(self.network.election_timeout);
        self.request_vote(VoteRound::PreVote, ControlCall::PreVote(request.into()), timeout).await
    }
}

impl NetTransferLeader<TypeConfig> for Connection {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(ControlCall::Transfer(request), option.soft_ttl()).await? {
            ControlResponse::Transfer { result } => Ok(result),
            other => Err(unexpected_response_error(&other)),
        }
    }
}

impl NetSnapshot<TypeConfig> for Connection {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let Network { peers, snapshots, .. } = &self.network;
        let response =
            snapshot_stream::send_snapshot(peers, self.target, vote, snapshot, Reason::Purged, cancel, snapshots)
                .await?;
        Ok(SnapshotResponse::new(vote_to_adopt(vote, response.vote)))
    }
}
