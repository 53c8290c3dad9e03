//! Gives a cluster whose disks were rolled back later terms than its lost history had.
//!
//! ```text
//!   terms:   4 ---- copies of n1 and n2 ---- 5 ---- 6 ---- copy of n3
//!                          \
//!                           n1 and n2 are restored ---- 1798761600000 ---- 1798761600001
//! ```
//!
//! If n1 and n2 continued with term 5, Raft would take their entries for n3's entries of that term. And n3 could win an
//! election with its term 6, and replace their new writes. Nodes cannot tell a restore from a restart. So if no voter
//! has seen a leader since its own start, a candidate first raises its term to the Unix time in milliseconds.
//!
//! With a wrong clock, the term still jumps by a random amount, and `vote_guard/lineage.rs` covers the remaining cases.

use std::time::Duration;

use muster_cluster::world;
use openraft::errors::Fatal;
use openraft::raft::VoteRequest;

use crate::raft::types::{LogId, NodeId, TypeConfig, Vote};
use crate::raft::view::ClusterView;

/// The smallest jump. It exceeds the number of elections that can take place within a few minutes.
const MIN_TERM_JUMP: u64 = 1_000;

/// Raises this node's term above the terms that its disk may have forgotten. Returns false if the node has meanwhile
/// heard from a leader or a better candidate, and must not campaign now.
pub(super) async fn skip_forgotten_terms(view: &ClusterView) -> Result<bool, Fatal<TypeConfig>> {
    #[cfg(simulated)]
    if muster_store::model::BrokenRule::ReusesTerms.is_active()
        || muster_store::model::BrokenRule::TrustsEveryLeader.is_active()
    {
        return Ok(true);
    }
    if view.contact.is_term_current() || view.voters().len() + view.learners().len() == 1 {
        return Ok(true);
    }
    let (vote, last) = view.raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied())).await?;
    let peer_term = view.eligibility.borrow().current_peer_term;
    let term = peer_term.unwrap_or_else(|| term_after_jump(vote.leader_id.term, view.clock.now(), world::random()));
    if term > vote.leader_id.term && !raise_term(view, vote, last, term).await {
        return Ok(false);
    }
    view.contact.record_term_is_current();
    Ok(true)
}

/// Forces an election if this node has followed another node than `leader` in the same term, which takes a rollback.
/// openraft would refuse the second leader for the rest of the term, and that leader would ignore the refusal.
pub(in crate::raft) async fn end_term_with_two_leaders(
    view: &ClusterView,
    leader: Vote,
) -> Result<(), Fatal<TypeConfig>> {
    let (vote, last) = view.raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied())).await?;
    if vote.committed && vote.leader_id.term == leader.leader_id.term && vote != leader {
        raise_term(view, vote, last, vote.leader_id.term.saturating_add(1)).await;
    }
    Ok(())
}

/// Raises the term of a node with this `vote` and `last` entry, and returns whether that has succeeded.
async fn raise_term(view: &ClusterView, vote: Vote, last: Option<LogId>, term: u64) -> bool {
    // openraft has no API for this, so make up a vote request, as `step_down` does.
    let mut request = VoteRequest::new(Vote::new(term, NodeId::default()), last);
    request.leadership_transfer_from = Some(vote);
    view.raft.vote(request).await.is_ok_and(|response| response.vote_granted)
}

fn term_after_jump(term: u64, wall_clock: Duration, random: u64) -> u64 {
    term.saturating_add(MIN_TERM_JUMP + random % MIN_TERM_JUMP).max(wall_clock.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_term_jumps_even_if_the_clock_is_behind() {
        let now = Duration::from_secs(1_800_000_000);
        assert_eq!(term_after_jump(4, now, 7), 1_800_000_000_000);
        assert_eq!(term_after_jump(4, Duration::ZERO, 7), 1_011);
        assert_eq!(term_after_jump(1_900_000_000_000, now, 7), 1_900_000_001_007);
    }
}
