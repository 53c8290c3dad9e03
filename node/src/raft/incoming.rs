//! Serves the connections that peers open.

use std::io;
use std::sync::atomic::Ordering;

use uuid::Uuid;

use super::Replication;
use super::election::leader_lease::handle_vote;
use super::election::tally::Round;
use super::transport::intake::Intake;
use super::transport::{replication_stream, snapshot_stream};
use super::wire::{APPEND_STREAM, AdminCall, AdminRefusal, CALL_STREAM, Call, Refusal, Response, SNAPSHOT_STREAM};
use crate::peers::greeting::{Hello, Welcome};
use crate::peers::{PeerStream, rpc};

impl Replication {
    /// Decides whether a peer may open a connection of this kind. Only peers of the same cluster may.
    pub(crate) fn welcome(&self, kind: u8, hello: &Hello) -> Welcome {
        let Some(own) = self.view.cluster_id() else {
            return Welcome::NotReady("the peer has not joined a cluster yet".to_owned());
        };
        if hello.cluster_id != Some(own) {
            if let Some(theirs) = hello.cluster_id
                && let Some(replaced_at) = self.view.replaced_at(theirs)
            {
                return Welcome::Replaced { by: own, ago: self.view.clock.now().as_secs().saturating_sub(replaced_at) };
            }
            return Welcome::OtherCluster(own);
        }
        // Until the rollback guard has confirmed the disk, its data might still be quarantined. The node must not
        // acknowledge entries before then, so it only accepts RPC connections.
        let eligibility = self.view.eligibility.borrow();
        if eligibility.may_vote || kind == CALL_STREAM {
            Welcome::Granted
        } else {
            Welcome::NotReady(eligibility.why_no_vote())
        }
    }

    /// Serves an accepted peer connection until it closes.
    pub(crate) async fn serve(&self, from: Uuid, kind: u8, stream: PeerStream) -> io::Result<()> {
        self.calls.ping_open_connections(from);
        let view = &self.view;
        match kind {
            APPEND_STREAM => {
                let intake = Intake {
                    raft: view.raft.clone(),
                    log: self.storage.log().clone(),
                    state: self.storage.state().clone(),
                };
                let mut eligibility = view.eligibility.clone();
                let served = tokio::select! {
                    served = replication_stream::serve(&intake, stream, &view.contact) => served,
                    // Close the stream if this node loses its right to vote, because its acknowledgements would count
                    // toward a quorum.
                    _ = eligibility.wait_for(|now| !now.may_vote) => Ok(()),
                };
                view.contact.record_broken_stream(from);
                served
            }
            CALL_STREAM => rpc::serve(stream.into_split(), |call| handle_call(self, from, call)).await,
            SNAPSHOT_STREAM => {
                snapshot_stream::serve(&view.raft, self.storage.state(), &self.snapshot_space, stream).await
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
    if eligibility.may_vote { None } else { Some(Response::Stopped(eligibility.why_no_vote())) }
}

/// Dispatches an RPC from the peer `from`.
async fn handle_call(this: &Replication, from: Uuid, call: Call) -> Response {
    match call {
        // A node whose disk may be an old copy neither votes nor campaigns. `Stopped` counts as a missing vote, and
        // does not affect the candidate's term.
        Call::Vote(_) | Call::PreVote(_) | Call::Transfer(_) if let Some(refused) = refuse_if_ineligible(this) => {
            refused
        }
        Call::Transfer(request) if this.view.has_dropped_state() && request.to_node_id().0 == this.view.me() => {
            stopped_response("it has dropped its data and waits for a snapshot")
        }
        Call::Vote(request) => {
            handle_vote(&this.view, Round::Vote, request).await.map_or_else(stopped_response, Response::Vote)
        }
        Call::PreVote(request) => {
            handle_vote(&this.view, Round::PreVote, request).await.map_or_else(stopped_response, Response::Vote)
        }
        Call::Transfer(request) => {
            this.view.contact.end_leader_lease(request.from_leader().leader_id.term);
            this.view.raft.handle_transfer_leader(request).await.map_or_else(stopped_response, Response::Transfer)
        }
        Call::Ping => Response::Pong,
        Call::Presence => Response::Presence(this.health.handle_presence()),
        Call::Probe(wanted) => Response::Probe(Box::new(this.health.handle_probe(wanted).await)),
        Call::Recall => Response::Recall(this.guard.record_of(from)),
        Call::Report(report) => Response::Report { full: this.guard.handle_report(from, report).await },
        Call::Election(message) => {
            // Drop the message if the mailbox is full. The election tolerates lost messages.
            let _: Result<_, _> = this.mailbox.try_send((from, message));
            Response::Election
        }
        Call::ReadIndex(follower) => Response::ReadIndex(this.reads.confirm_for(&this.view, from, follower).await),
        Call::Lease(call) => Response::Lease(this.leases.handle_call(call).await),
        Call::Write(writes) => {
            if this.stopping.load(Ordering::Relaxed) && !this.view.leads() {
                return Response::Write(Err(Refusal::NotLeader(this.view.leader())), None);
            }
            let outcomes = this.proposer.propose_forwarded(writes).await;
            Response::Write(outcomes, this.log_store.commit())
        }
        Call::Admin(AdminCall::YouHaveLeft) => {
            this.guard.check_removal(from).await;
            Response::Admin(Ok(()))
        }
        Call::Admin(_) => Response::Admin(Err(AdminRefusal::Conflict("the request has no author".to_owned()))),
        // Any node that knows the cluster id could send these, so only accept them from replicas.
        Call::AuthoredAdmin(..) if !this.view.is_replica(from) => Response::Admin(Err(AdminRefusal::Conflict(
            "only voters and learners may send membership requests".to_owned(),
        ))),
        Call::AuthoredAdmin(call, author) => Response::Admin(this.requests.execute_forwarded(call, &author).await),
    }
}
