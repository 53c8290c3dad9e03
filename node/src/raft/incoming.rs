//! Serves the connections that peers open.

use std::io;
use std::sync::atomic::Ordering;

use uuid::Uuid;

use super::intake::Intake;
use super::leader_lease::handle_vote;
use super::tally::Round;
use super::wire::{APPEND_STREAM, AdminCall, AdminRefusal, Answer, CALL_STREAM, Call, Refusal, SNAPSHOT_STREAM};
use super::{Replication, replication_stream, snapshot_stream};
use crate::model::Author;
use crate::peers::greeting::{Hello, Welcome};
use crate::peers::{PeerStream, rpc};

impl Replication {
    /// Whether a peer may open a connection of this kind: only one of the same cluster.
    pub(crate) fn welcome(&self, kind: u8, hello: &Hello) -> Welcome {
        let Some(own) = self.view.cluster_id() else {
            return Welcome::NotReady("neither of the two is part of a cluster yet".to_owned());
        };
        if hello.cluster_id != Some(own) {
            let replaced = hello.cluster_id.and_then(|theirs| {
                let began = self.view.replaced_at(theirs)?;
                Some(Welcome::Replaced { by: own, ago: self.view.clock.now().as_secs().saturating_sub(began) })
            });
            return replaced.unwrap_or(Welcome::OtherCluster(own));
        }
        // The disk may yet turn out to be an old copy that is set aside, so this node acknowledges no entries yet.
        let eligibility = self.view.eligibility.borrow();
        match eligibility.may_vote || kind == CALL_STREAM {
            true => Welcome::Granted,
            false => Welcome::NotReady(eligibility.why_no_vote()),
        }
    }

    /// Serves a connection of a peer that was welcomed, until it ends.
    pub(crate) async fn serve(&self, from: Uuid, kind: u8, stream: PeerStream) -> io::Result<()> {
        self.calls.check(from);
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
                    // Its acknowledgements would count towards a majority.
                    _ = eligibility.wait_for(|now| !now.may_vote) => Ok(()),
                };
                view.contact.stream_broke(from);
                served
            }
            CALL_STREAM => rpc::serve(stream.into_split(), |call| answer(self, from, call)).await,
            SNAPSHOT_STREAM => {
                snapshot_stream::serve(&view.raft, self.storage.state(), &self.snapshot_room, stream).await
            }
            other => Err(io::Error::new(io::ErrorKind::InvalidData, format!("streams of kind {other} are not known"))),
        }
    }
}

fn stopped(error: impl std::fmt::Display) -> Answer {
    Answer::Stopped(error.to_string())
}

async fn answer(this: &Replication, from: Uuid, call: Call) -> Answer {
    let forbidden = || {
        let eligibility = this.view.eligibility.borrow();
        (!eligibility.may_vote).then(|| Answer::Stopped(eligibility.why_no_vote()))
    };
    match call {
        // A node whose disk may be an old copy grants nothing and does not campaign. No answer is no vote, and leaves
        // the candidate's term alone.
        Call::Vote(_) | Call::PreVote(_) | Call::Transfer(_) if let Some(refused) = forbidden() => refused,
        Call::Transfer(request) if this.view.has_dropped_state() && request.to_node_id().0 == this.view.me() => {
            stopped("it has dropped its data and waits for a snapshot")
        }
        Call::Vote(request) => handle_vote(&this.view, Round::Vote, request).await.map_or_else(stopped, Answer::Vote),
        Call::PreVote(request) => {
            handle_vote(&this.view, Round::PreVote, request).await.map_or_else(stopped, Answer::Vote)
        }
        Call::Transfer(request) => {
            this.view.contact.give_up(request.from_leader().leader_id.term);
            this.view.raft.handle_transfer_leader(request).await.map_or_else(stopped, Answer::Transfer)
        }
        Call::Ping => Answer::Pong,
        Call::Presence => Answer::Presence(this.health.handle_presence()),
        Call::Probe(wanted) => Answer::Probe(Box::new(this.health.handle_probe(wanted).await)),
        Call::Recall => Answer::Recall(this.guard.record_of(from)),
        Call::Report(report) => Answer::Report { full: this.guard.handle_report(from, report).await },
        Call::Election(message) => {
            // A full mailbox loses the message, as the network might.
            let _: Result<_, _> = this.mailbox.try_send((from, message));
            Answer::Election
        }
        Call::ReadIndex(follower) => Answer::ReadIndex(this.reads.confirm_for(&this.view, from, follower).await),
        Call::Lease(call) => Answer::Lease(this.leases.answer(call).await),
        Call::Write(writes) => {
            if this.stopping.load(Ordering::Relaxed) && !this.view.leads() {
                return Answer::Write(Err(Refusal::NotLeader(this.view.leader())), None);
            }
            let outcomes = this.proposer.propose_forwarded(writes).await;
            Answer::Write(outcomes, this.log_store.commit())
        }
        Call::Admin(AdminCall::YouHaveLeft) => {
            this.guard.check_removal(from).await;
            Answer::Admin(Ok(()))
        }
        // Any node that knows the cluster's id could send this.
        Call::Admin(_) | Call::AuthoredAdmin(..) if !this.view.is_replica(from) => {
            Answer::Admin(Err(AdminRefusal::Conflict("only members that replicate may ask this".to_owned())))
        }
        Call::Admin(call) => Answer::Admin(this.requests.carry_out_forwarded(call, &Author::Node).await),
        Call::AuthoredAdmin(call, author) => Answer::Admin(this.requests.carry_out_forwarded(call, &author).await),
    }
}
