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
use super::wire::{APPEND_STREAM, AdminCall, AdminRefusal, CALL_STREAM, Call, Refusal, Response, SNAPSHOT_STREAM};
use crate::peers::greeting::{Hello, Welcome};
use crate::peers::{PeerStream, rpc};

impl Replication {
    /// Decides whether a peer may open a connection of the stream kind `kind`. Only peers of the same cluster are
    /// accepted.
    pub(crate) fn handle_hello(&self, kind: u8, hello: &Hello) -> Welcome {
        let Some(own) = self.view.cluster_id() else {
            return Welcome::NotReady("the peer has not joined a cluster yet".to_owned());
        };
        if hello.cluster_id != Some(own) {
            if let Some(theirs) = hello.cluster_id
                && let Some(replaced_at) = self.view.unix_time_when_cluster_was_replaced(theirs)
            {
                return Welcome::Replaced { by: own, ago: self.view.clock.now().as_secs().saturating_sub(replaced_at) };
            }
            return Welcome::OtherCluster(own);
        }
        // Until the rollback guard has confirmed that this node's disk was not rolled back, the data might still be
        // quarantined. The node must not acknowledge entries before then, so it only accepts RPC connections.
        let eligibility = self.view.eligibility.borrow();
        if eligibility.may_vote || kind == CALL_STREAM {
            Welcome::Granted
        } else {
            Welcome::NotReady(eligibility.not_voting_reason())
        }
    }

    /// Serves an accepted peer connection until it closes.
    pub(crate) async fn serve_peer_connection(&self, from: Uuid, kind: u8, stream: PeerStream) -> io::Result<()> {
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

fn stopped_response(error: impl std::fmt::Display) -> Response {
    Response::Stopped(error.to_string())
}

/// Returns a refusal if this node may not vote.
fn refuse_if_ineligible(this: &Replication) -> Option<Response> {
    let eligibility = this.view.eligibility.borrow();
    if eligibility.may_vote { None } else { Some(Response::Stopped(eligibility.not_voting_reason())) }
}

/// Dispatches an RPC from the peer `from`.
async fn handle_call(this: &Replication, from: Uuid, call: Call) -> Response {
    match call {
        // A node whose disk may be an old copy neither votes nor campaigns. The candidate treats the `Stopped` response
        // as a missing vote, and does not change its term.
        Call::Vote(_) | Call::PreVote(_) | Call::Transfer(_) if let Some(refused) = refuse_if_ineligible(this) => {
            refused
        }
        Call::Vote(request) | Call::PreVote(request) if !this.lineage.may_vote_for(&request).await => {
            stopped_response("the candidate has not confirmed that it has this node's committed entries")
        }
        Call::Vote(request) => handle_vote_request(&this.view, VoteRound::Vote, request)
            .await
            .map_or_else(stopped_response, Response::Vote),
        Call::PreVote(request) => handle_vote_request(&this.view, VoteRound::PreVote, request)
            .await
            .map_or_else(stopped_response, Response::Vote),
        Call::Transfer(request) => {
            this.view.contact.record_handover(request.from_leader().leader_id.term);
            this.view.contact.end_leader_lease(request.from_leader().leader_id.term);
            this.view.raft.handle_transfer_leader(request).await.map_or_else(stopped_response, Response::Transfer)
        }
        Call::Ping => Response::Pong,
        Call::Retired => Response::Retired,
        Call::Probe(wanted, scope) => Response::Probe(Box::new(this.health.handle_probe(wanted, scope).await)),
        Call::CompareLog(sample) => Response::CompareLog(this.lineage.handle_sample(&sample).await),
        Call::Recall => Response::Recall(this.guard.build_peer_record(from)),
        Call::Report(report) => Response::Report { full: this.guard.handle_disk_report(from, report).await },
        Call::RingProgress(progress) => {
            this.guard.handle_ring_progress(from, progress);
            Response::RingProgress
        }
        Call::Election(message) => {
            // Drop the message if the mailbox is full. The election tolerates lost messages.
            let _: Result<_, _> = this.election_messages.try_send((from, message));
            Response::Election
        }
        Call::ReadIndex(follower) => {
            Response::ReadIndex(this.reads.get_read_index_for_follower(&this.view, from, follower).await)
        }
        Call::Lease(call) => Response::Lease(this.leases.handle_lease_call(ClientId::Node(from.as_u128()), call).await),
        Call::Write(writes) => {
            if this.stopping.load(Ordering::Relaxed) && !this.view.is_active_leader() {
                return Response::Write(Err(Refusal::NotLeader(this.view.leader())), None);
            }
            let outcomes = this.proposer.propose_forwarded(from, writes).await;
            Response::Write(outcomes, this.log_store.last_applied_entry_and_vote(this.view.run_id))
        }
        Call::Admin(AdminCall::YouHaveLeft) => {
            this.guard.verify_removal_notice(from).await;
            Response::Admin(Ok(()))
        }
        Call::Admin(_) => {
            Response::Admin(Err(AdminRefusal::Conflict("the request does not identify its user".to_owned())))
        }
        // Any node that knows the cluster id could send a membership request, so only accept these requests from voters
        // and learners.
        Call::AuthoredAdmin(..) if !this.view.is_raft_member(from) => Response::Admin(Err(AdminRefusal::Conflict(
            "only voters and learners may send membership requests".to_owned(),
        ))),
        Call::AuthoredAdmin(call, author) => Response::Admin(this.requests.execute_forwarded(call, &author).await),
    }
}
