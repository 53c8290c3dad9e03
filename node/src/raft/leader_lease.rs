//! A voter's lease on its leader: while the voter hears the leader, it neither campaigns nor votes for another node
//! (Ongaro's dissertation, section 4.2.3). The lease only keeps a working leader in place. No read relies on it.
//!
//! A voter that has just granted its vote gives that candidate time in the same way. Otherwise it would depose the winner
//! before the first heartbeat arrives.
//!
//! # Workaround for openraft 0.10.2
//!
//! openraft has such a lease, but its length is fixed, and only a leadership transfer ends it early. Ours grows with
//! slow disks and distance, and ends at once when the leader's process is dead. We know of no upstream issue. A call
//! that ends the lease would make the invented transfer request below unnecessary.
//!
//! So openraft gets a long lease (`engine.rs`), and this file ends it when the real one is over. Without that, a
//! failover takes five seconds, and `testing/sim/tests/lost_majority.rs` fails.

use openraft::Instant as _;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{TransferLeaderRequest, VoteResponse};

use super::tally::Round;
use super::types::{NodeId, TypeConfig};
use super::view::ClusterView;
use super::wire::VoteRequest;

/// Answers a candidate.
pub(super) async fn handle_vote(
    view: &ClusterView,
    round: Round,
    request: VoteRequest,
) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
    let VoteRequest { vote, last_log_id, leadership_transfer } = request;
    let mut request = openraft::raft::VoteRequest::new(vote, last_log_id);
    if leadership_transfer {
        // The lease does not hold against a successor that the leader has named. openraft wants to know that leader.
        request.leadership_transfer_from = Some(view.raft.with_raft_state(|state| *state.vote_ref()).await?);
    } else if let Lease::Holds { refusal } = end_if_over(view, round, vote.leader_id.voted_for).await? {
        return Ok(refusal);
    }
    if round == Round::PreVote {
        return view.raft.pre_vote(request).await;
    }
    // The candidate's time begins before the vote is synced, and again afterwards.
    view.contact.note_candidate(vote);
    let answer = view.raft.vote(request).await;
    view.contact.note_candidate(vote);
    answer
}

/// Begins a pre-vote, unless the lease holds.
pub(super) async fn campaign(view: &ClusterView) -> Result<(), Fatal<TypeConfig>> {
    match end_if_over(view, Round::PreVote, NodeId(view.me())).await? {
        Lease::Holds { .. } => Ok(()),
        Lease::Over => view.raft.trigger().elect(true).await,
    }
}

enum Lease {
    Holds { refusal: VoteResponse<TypeConfig> },
    Over,
}

/// Whether the lease holds against a candidate. Ends the engine's lease if the leader is silent, dead, or handing over.
async fn end_if_over(view: &ClusterView, round: Round, candidate: NodeId) -> Result<Lease, Fatal<TypeConfig>> {
    let state = view
        .raft
        .with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified(), state.log_ids.last().copied()));
    let (vote, received, last_entry) = state.await?;
    let leader = vote.leader_id.voted_for;
    let holds = Lease::Holds { refusal: VoteResponse::new(vote, last_entry, false) };
    if leader.0 == view.me() {
        return Ok(Lease::Over);
    }
    if !vote.committed {
        // After its pre-vote, a rival has raised its term, and would depose the winner anyway.
        let is_rival = round == Round::PreVote && candidate != leader;
        let is_recent = view.contact.candidate_age(vote).is_some_and(|age| view.is_within(age, view.patience));
        return Ok(if is_rival && is_recent { holds } else { Lease::Over });
    }
    if let Some(since_answer) = view.contact.age()
        && !view.contact.has_given_up(vote.leader_id.term)
    {
        // On a slow disk, a heartbeat is answered long after it was received. Both moments renew the lease.
        let silence = received.map_or(since_answer, |received| received.elapsed().min(since_answer));
        if view.is_within(silence, view.election_timeout) {
            return Ok(holds);
        }
    }
    // The engine drops its lease when the leader asks for a transfer. This request names the leader as its own
    // successor, so no node campaigns because of it.
    let _: Result<_, _> =
        view.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, leader, last_entry)).await?;
    Ok(Lease::Over)
}
