//! openraft's network, over connections to peers.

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

use super::compaction::Begin;
use super::replication_stream::{Purpose, ReplicationStream};
use super::round_trips::RoundTrips;
use super::snapshot_stream::{self, Progress};
use super::state_machine::SnapshotData;
use super::tally::{Round, VoteRefusal, VoteRefusals};
use super::types::{Node, NodeId, Snapshot, TypeConfig, Vote};
use super::wire::{Answer, Call, Calls};
use crate::peers::rpc::RpcError;
use crate::peers::{ConnectError, Peers};

/// A peer that cannot be reached is tried again after 20 ms, then 40, up to half a second. A restarted voter is back
/// within a heartbeat or two, and a dead one costs little.
const FIRST_RETRY: Duration = Duration::from_millis(20);
const LAST_RETRY: Duration = Duration::from_millis(500);

/// Creates the connections that openraft asks for.
#[derive(Clone)]
pub(crate) struct Network {
    pub(super) peers: Peers,
    pub(super) calls: Calls,
    pub(super) snapshots: Progress,
    pub(super) begin: Begin,
    pub(super) refusals: VoteRefusals,
    pub(super) election_timeout: Duration,
    pub(super) round_trips: RoundTrips,
}

impl Network {
    fn connect(&self, target: NodeId, purpose: Purpose) -> Connection {
        let appends = ReplicationStream::new(self.peers.clone(), target, purpose);
        Connection { target, appends, network: self.clone() }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: NodeId, _node: &Node) -> Connection {
        self.connect(target, Purpose::Entries(self.begin.clone()))
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, _node: &Node) -> Connection {
        self.connect(target, Purpose::Heartbeats)
    }
}

/// A connection to one peer. openraft creates one for entries, one for heartbeats and one for snapshots, so that none
/// waits for another.
pub(crate) struct Connection {
    target: NodeId,
    appends: ReplicationStream,
    network: Network,
}

impl Connection {
    async fn call(&self, call: Call, timeout: Duration) -> Result<Answer, RPCError<TypeConfig>> {
        self.network.calls.call(self.target.0, call, timeout).await.map_err(|error| match error {
            RpcError::Unsent(error) => unreachable(error),
            RpcError::Overloaded | RpcError::Lost(_) => RPCError::Network(NetworkError::new(&error)),
        })
    }

    async fn vote_call(
        &self,
        round: Round,
        call: Call,
        timeout: Duration,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let asked = Instant::now();
        let answer = match self.call(call, timeout).await {
            Ok(Answer::Vote(answer)) => Ok(answer),
            Ok(other) => Err(unexpected(&other)),
            Err(error) => Err(error),
        };
        if !answer.as_ref().is_ok_and(|answer| answer.vote_granted) {
            // If the queue is full, the campaign ends with its time-out.
            let _: Result<_, _> = self.network.refusals.try_send(VoteRefusal { round, by: self.target.0, asked });
        }
        answer
    }
}

/// Has openraft back off from the peer.
pub(super) fn unreachable(error: ConnectError) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&error))
}

fn unexpected(answer: &Answer) -> RPCError<TypeConfig> {
    let why = match answer {
        Answer::Stopped(why) => why.clone(),
        other => format!("an answer to something else: {other:?}"),
    };
    RPCError::Network(NetworkError::new(&std::io::Error::other(why)))
}

impl NetBackoff<TypeConfig> for Connection {
    fn backoff(&self) -> Option<Backoff> {
        let doubled = |wait: &Duration| Some((*wait * 2).min(LAST_RETRY));
        Some(Backoff::new(std::iter::successors(Some(FIRST_RETRY), doubled)))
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
        Box::pin(self.appends.stream(input))
    }
}

impl NetVote<TypeConfig> for Connection {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.vote_call(Round::Vote, Call::Vote(request.into()), option.soft_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // A pre-vote needs no sync, and a late answer would say nothing about the voter's lease now.
        let timeout = self.network.round_trips.timeout(self.network.election_timeout);
        self.vote_call(Round::PreVote, Call::PreVote(request.into()), timeout).await
    }
}

impl NetTransferLeader<TypeConfig> for Connection {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(Call::Transfer(request), option.soft_ttl()).await? {
            Answer::Transfer(answer) => Ok(answer),
            other => Err(unexpected(&other)),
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
        snapshot_stream::send(peers, self.target, vote, snapshot, cancel, snapshots).await
    }
}
