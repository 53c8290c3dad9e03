//! Serves the connections that peers open.

use std::io;
use std::sync::atomic::Ordering;

use muster_common::fair::ClientId;
use uuid::Uuid;

use super::Replication;
use super::election::leader_lease::handle_vote_request;
use super::election::tally::VoteRound;
use super::transport::intake::AppendHandler;
use super::transport::{replication_stream, snapshot_stream};
use super::wire::{
    APPEND_STREAM, AdminRefusal, CALL_STREAM, Call, ControlCall, ControlResponse, LeaderRefusal, LeaseCall, Response,
    SNAPSHOT_STREAM,
};
use crate::peers::greeting::{ClusterInfo, Hello, Welcome};
use crate::peers::tagged::Tagged;
use crate::peers::{PeerStream, rpc};

impl Replication {
    /// Decides whether a peer may open a connection of the stream kind `kind`. Only peers of the same cluster are
    /// accepted.
    pub fn handle_hello(&self, kind: u8, hello: &Hello) -> Welcome {
        let Some(own) = self.view.cluster_id() else {
            return Welcome::NotReady { why: "the peer has not joined a cluster yet".to_owned() };
        };
        if hello.cluster_id != Some(own) {
            return Welcome::OtherCluster(ClusterInfo {
                id: own,
                replaces: self.ancestry.announced_clusters(),
                fences: self.ancestry.clusters_to_fence(),
                has_leader: self.view.leader().is_some(),
                is_fenced: self.view.is_fenced(),
                is_accidental: self.view.takeover().is_some_and(|it| it.is_accident),
            });
        }
        // Until the vote guard has confirmed that this node's disk was not rolled back, the data might still be
        // quarantined. The node must not acknowledge entries before then, so it only accepts RPC connections.
        let eligibility = self.view.eligibility.borrow();
        if eligibility.may_vote || kind == CALL_STREAM {
            Welcome::Granted {}
        } else {
            Welcome::NotReady { why: eligibility.not_voting_reason() }
        }
    }

    /// Serves an accepted peer connection until it closes.
    pub async fn serve_peer_connection(&self, from: Uuid, kind: u8, stream: PeerStream) -> io::Result<()> {
        self.calls.ping_open_connections(from);
        let view = &self.view;
        let guard = &*self.guard;
        match kind {
            APPEND_STREAM => {
                let intake = AppendHandler { raft: view.raft.clone(), log: self.storage.log().clone() };
                let mut eligibility = view.eligibility.clone();
                let served = tokio::select! {
                    served = replication_stream::serve_append_stream(&intake, stream, &view.contact, guard) => served,
                    // Close the stream if this node loses its right to vote, because its acknowledgements would count
                    // toward a quorum.
                    _ = eligibility.wait_for(|now| !now.may_vote) => Ok(()),
                };
                view.contact.record_broken_stream(from);
                served
            }
            CALL_STREAM => rpc::serve_requests(stream.into_split(), |call| handle_call(self, from, call)).await,
            SNAPSHOT_STREAM => {
                snapshot_stream::receive_and_install_snapshot(
                    &view.raft,
                    self.storage.state(),
                    &self.snapshot_space,
                    guard,
                    stream,
                )
                .await
            }
            other => Err(io::Error::new(io::ErrorKind::InvalidData, format!("unknown stream kind {other}"))),
        }
    }
}

/// Dispatches an RPC from the peer `from`.
async fn handle_call(this: &Replication, from: Uuid, call: Call) -> Response {
    match call {
        Call::Ping => Response::Pong,
        Call::ReadIndex(follower) => {
            Response::ReadIndex(this.reads.get_read_index_for_follower(&this.view, from, follower).await)
        }
        Call::Write(writes, clients) => {
            if this.stopping.load(Ordering::Relaxed) && !this.view.is_active_leader() {
                return Response::Write(Err(LeaderRefusal::NotLeader(this.view.leader())), None, false);
            }
            let outcomes = this.proposer.propose_forwarded(from, writes, clients).await;
            let commit = this.log_store.last_applied_entry_and_vote(this.view.run_id);
            Response::Write(outcomes, commit, this.proposer.has_light_client())
        }
        Call::Lease(LeaseCall { id, renew: true }, _) => {
            Response::Lease(this.leases.renew_as_leader(ClientId::Node(from.as_u128()), id).await, Vec::new())
        }
        Call::Lease(LeaseCall { id, renew: false }, mut ids) => {
            ids.insert(0, id);
            match this.leases.read_times_as_leader(&ids).await {
                Ok(mut times) => Response::Lease(Ok(times.remove(0)), times),
                Err(refusal) => Response::Lease(Err(refusal), Vec::new()),
            }
        }
        // The box keeps the future of each read and write small.
        Call::Control(Tagged(call)) => Response::Control(Tagged(Box::pin(handle_control_call(this, from, call)).await)),
    }
}

async fn handle_control_call(this: &Replication, from: Uuid, call: ControlCall) -> ControlResponse {
    match call {
        // A node whose disk may be an old copy neither votes nor campaigns. The candidate treats the `Stopped` response
        // as a missing vote, and does not change its term.
        ControlCall::Vote(_) | ControlCall::PreVote(_) | ControlCall::Transfer(_)
            if let Some(refused) = refuse_if_ineligible(this) =>
        {
            refused
        }
        ControlCall::Vote(request) | ControlCall::PreVote(request) if !this.lineage.may_vote_for(&request).await => {
            stopped_response("the candidate has not confirmed that it has this node's committed entries")
        }
        ControlCall::Vote(request) => handle_vote_request(&this.view, VoteRound::Vote, request)
            .await
            .map_or_else(stopped_response, ControlResponse::Vote),
        ControlCall::PreVote(request) => handle_vote_request(&this.view, VoteRound::PreVote, request)
            .await
            .map_or_else(stopped_response, ControlResponse::Vote),
        ControlCall::Transfer(request) => {
            this.view.contact.record_handover(request.from_leader().leader_id.term);
            this.view.contact.end_leader_lease(request.from_leader().leader_id.term);
            let handled = this.view.raft.handle_transfer_leader(request).await;
            handled.map_or_else(stopped_response, |result| ControlResponse::Transfer { result })
        }
        ControlCall::Election { message } => {
            // Drop the message if the mailbox is full. The election tolerates lost messages.
            let _: Result<_, _> = this.election_messages.try_send((from, message.into()));
            ControlResponse::Done {}
        }
        // Any node that knows the cluster id could send a membership request, so only accept these requests from voters
        // and learners.
        ControlCall::Admin { .. } if !this.view.is_raft_member(from) => {
            let why = "only voters and learners may send membership requests".to_owned();
            ControlResponse::Admin { result: Err(AdminRefusal::Conflict(why)) }
        }
        ControlCall::Admin { call, author } => {
            ControlResponse::Admin { result: this.requests.execute_forwarded(call, &author).await }
        }
        ControlCall::RemovalNotice {} => {
            this.guard.verify_removal_notice(from).await;
            ControlResponse::Done {}
        }
        ControlCall::Recall {} => ControlResponse::Recall(Box::new(this.guard.build_peer_record(from))),
        ControlCall::Report(report) => {
            ControlResponse::Report { full: this.guard.handle_disk_report(from, report).await }
        }
        ControlCall::RingProgress(progress) => {
            this.guard.handle_ring_progress(from, progress);
            ControlResponse::Done {}
        }
        ControlCall::CompareLog(sample) => {
            ControlResponse::CompareLog { comparison: this.lineage.handle_sample(&sample).await }
        }
        ControlCall::Probe { wanted, scope } => {
            ControlResponse::Probe(Box::new(this.health.handle_probe(wanted, scope).await))
        }
    }
}

fn stopped_response(error: impl std::fmt::Display) -> ControlResponse {
    ControlResponse::Stopped { why: error.to_string() }
}

/// Returns a refusal if this node may not vote.
fn refuse_if_ineligible(this: &Replication) -> Option<ControlResponse> {
    let eligibility = this.view.eligibility.borrow();
    (!eligibility.may_vote).then(|| stopped_response(eligibility.not_voting_reason()))
}
