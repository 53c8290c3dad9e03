//! The leader lease: while a voter hears from its leader, it neither campaigns nor votes for another node (Ongaro's
//! dissertation, section 4.2.3). The lease only keeps a working leader in place. Reads do not rely on it.
//!
//! A voter that has just granted its vote gives the candidate a similar grace period. Otherwise it could depose the
//! winner before the first heartbeat arrives.
//!
//! # Workaround for openraft 0.10.2
//!
//! openraft has such a lease, but its length is fixed, and only a leadership transfer ends it early. Our lease grows
//! with fsync and round-trip times, and ends immediately when the leader's process is dead. We know of no upstream
//! issue. An API that ends the lease would make the synthetic transfer request below unnecessary.
//!
//! We therefore give openraft a long lease (`options.rs`), and end it here when our own lease has expired. Without
//! this, a failover takes five seconds, and `testing/sim/tests/lost_majority.rs` fails.

use openraft::Instant as _;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{TransferLeaderRequest, VoteResponse};

use super::tally::VoteRound;
use super::term_jump::skip_forgotten_terms;
use crate::raft::types::{NodeId, TypeConfig};
use crate::raft::view::ClusterView;
use crate::raft::wire::VoteRequest;

/// Handles a vote or pre-vote request.
pub(in crate::raft) async fn handle_vote_request(
    view: &ClusterView,
    round: VoteRound,
    request: VoteRequest,
) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
    let VoteRequest { vote, last_log_id, leadership_transfer } = request;
    let mut request = openraft::raft::VoteRequest::new(vote, last_log_id);
    if leadership_transfer {
        // The leader lease doesn't block a candidate that the leader has chosen as its successor. To skip its lease
        // check, openraft needs the current leader's `Vote` in the request.
        request.leadership_transfer_from = Some(view.raft.with_raft_state(|state| *state.vote_ref()).await?);
    } else if let LeaseStatus::Valid { refusal } = end_lease_if_expired(view, round, vote.leader_id.voted_for).await? {
        return Ok(refusal);
    }
    if round == VoteRound::PreVote {
        return view.raft.pre_vote(request).await;
    }
    // After granting its vote, this node briefly refuses the pre-votes of rival candidates. Start that grace period
    // before the vote is fsynced, and restart it afterwards, because the fsync may be slow.
    view.contact.record_vote_request(vote);
    let response = view.raft.vote(request).await;
    view.contact.record_vote_request(vote);
    response
}

/// Starts a pre-vote, unless the current leader's lease is still valid.
pub(in crate::raft) async fn campaign_if_lease_expired(view: &ClusterView) -> Result<(), Fatal<TypeConfig>> {
    match end_lease_if_expired(view, VoteRound::PreVote, NodeId(view.me())).await? {
        LeaseStatus::Expired if skip_forgotten_terms(view).await? => view.raft.trigger().elect(true).await,
        LeaseStatus::Expired | LeaseStatus::Valid { .. } => Ok(()),
    }
}

enum LeaseStatus {
    Valid { refusal: VoteResponse<TypeConfig> },
    Expired,
}

/// Checks whether the leader lease is still valid, in which case `candidate` must be refused. Also ends openraft's own
/// lease if the leader is silent, is dead, or is transferring the leadership.
async fn end_lease_if_expired(
    view: &ClusterView,
    round: VoteRound,
    candidate: NodeId,
) -> Result<LeaseStatus, Fatal<TypeConfig>> {
    let state = view
        .raft
        .with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified(), state.log_ids.last().copied()));
    let (vote, received, last_entry) = state.await?;
    let leader = vote.leader_id.voted_for;
    let holds = LeaseStatus::Valid { refusal: VoteResponse::new(vote, last_entry, false) };
    if leader.0 == view.me() {
        return Ok(LeaseStatus::Expired);
    }
    if !vote.committed {
        // This node has voted for a candidate that has not won yet. Only reject the pre-votes of rivals: a rival that
        // asks for a real vote has already raised its term, and would depose the winner anyway.
        let is_rival = round == VoteRound::PreVote && candidate != leader;
        let is_recent = view
            .contact
            .time_since_vote_request(vote)
            .is_some_and(|age| view.is_silence_tolerable(age, view.timeouts.quorum()));
        return Ok(if is_rival && is_recent { holds } else { LeaseStatus::Expired });
    }
    if let Some(since_response) = view.contact.time_since_last_contact()
        && !view.contact.has_ended_leader_lease(vote.leader_id.term)
    {
        // Measure the leader's silence from the arrival of its last heartbeat or from this node's last response,
        // whichever is later. On a slow disk, the response is sent long after the heartbeat arrived.
        let silence = received.map_or(since_response, |received| received.elapsed().min(since_response));
        if view.is_silence_tolerable(silence, view.timeouts.election) {
            return Ok(holds);
        }
    }
    // End openraft's own leader lease with a synthetic leadership transfer request, which is the only way to end it
    // early. The request names the leader as its own successor, so it does not make any node campaign.
    let _: Result<_, _> =
        view.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, leader, last_entry)).await?;
    Ok(LeaseStatus::Expired)
}
