//! The rules for which nodes replicate, vote and lead, as a function of what the leader sees.
//!
//! ```text
//! voters       learners   event              next voters
//! a b c d e    f          e stops            a b c d f     at once
//! a b c d e               d and e die        a b c         after 10 s
//! a b c                   c dies             a b c         never fewer than three, or `min_voters`
//! a b c        d          c has a fault      a b d         after 10 s
//! a1 a2 a3 b1  c1         a third zone       a1 b1 c1      the loss of any zone leaves a majority
//! ```
//!
//! Gossip and timeouts only suggest changes. Each change is a membership entry that openraft commits, one at a time.
//! 1. An interrupted change is finished first.
//! 2. A live member that does not replicate yet becomes a learner.
//! 3. The best live nodes vote (see [`best_voters`]). The live voters form a quorum before and after each change.
//! 4. Learners are dropped if they were removed, were replaced by a new node, or stay down for `replace_after`.
//! 5. A steady voter of higher priority takes over the leadership.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use uuid::Uuid;

use crate::raft::health::MIN_VOTERS;

/// How long a learner waits for a second one if its vote would make the number of voters even. Two voters tolerate no
/// more failures than one, so learners are promoted in pairs if possible.
pub(super) const PAIR_WAIT: Duration = Duration::from_secs(2);
/// How long a voter that is down or faulty keeps its vote. This is longer than a process restart.
pub(super) const GRACE: Duration = Duration::from_secs(10);
/// How long a voter with a higher priority must stay caught up with the log before the leadership is transferred to it.
pub(super) const STEADY: Duration = Duration::from_secs(10);

/// The cluster as the leader sees it. All durations are measured on the leader's monotonic clock.
#[derive(Debug, Clone)]
pub(super) struct View {
    /// The leader itself, which always votes.
    pub(super) leader: Uuid,
    /// The voters of the effective membership.
    pub(super) voters: BTreeSet<Uuid>,
    pub(super) learners: BTreeSet<Uuid>,
    /// Whether the membership is a joint configuration.
    pub(super) joint: bool,
    /// All voters and learners, and the other nodes that gossip knows.
    pub(super) nodes: BTreeMap<Uuid, Node>,
    pub(super) wanted_voters: usize,
    /// Voters that are down are not demoted if fewer than this many voters would remain. At most `wanted_voters`.
    pub(super) min_voters: usize,
    /// Whether a new node is waiting to replace the next node that goes down.
    pub(super) has_replacement: bool,
    /// How long a dead node stays a learner.
    pub(super) replace_after: Duration,
}

/// A node as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) liveness: Liveness,
    /// Whether the node may be a replica: it was not removed, and does not belong to another cluster.
    pub(super) eligible: bool,
    /// How long the node has been continuously caught up with the log. `None` if it is behind, silent, or about to
    /// leave.
    pub(super) caught_up_for: Option<Duration>,
    /// How long the node must stay caught up before it may vote or lead again. Nonzero only if it has lost these roles
    /// repeatedly.
    pub(super) probation: Duration,
    /// How long the node has had a fault or has not responded to probes. `None` if it is healthy.
    pub(super) faulty_for: Option<Duration>,
    /// The node's zone. If it is empty, the node counts as a zone of its own.
    pub(super) zone: String,
    pub(super) priority: i32,
}

/// Whether a node is up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Liveness {
    /// The node responds.
    Alive,
    /// The node has not responded for the given time.
    Silent(Duration),
    /// The node has shut down gracefully, and has not responded for the given time.
    Stopped(Duration),
}

/// One change of the membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum MembershipChange {
    /// Complete a change of voters that was interrupted in its joint configuration.
    Finish,
    /// Add these nodes as learners.
    AddLearners(BTreeSet<Uuid>),
    /// Stop replicating to these learners.
    Forget(BTreeSet<Uuid>),
    /// Make exactly these nodes the voters, including the leader. The other voters become learners.
    SetVoters(BTreeSet<Uuid>),
    /// Transfer the leadership to this voter.
    HandOver(Uuid),
}

type Candidate<'a> = (&'a Uuid, &'a Node);

impl View {
    /// Returns the live nodes among `ids`.
    pub(super) fn alive(&self, ids: &BTreeSet<Uuid>) -> BTreeSet<Uuid> {
        self.nodes_among(ids).filter(|(_, node)| node.liveness == Liveness::Alive).map(|(id, _)| *id).collect()
    }

    /// Whether `node` is fit to lead and has a higher priority than the current leader.
    fn prefers_as_leader(&self, node: &Node) -> bool {
        node.is_fit_to_lead() && self.nodes.get(&self.leader).is_some_and(|leader| node.priority > leader.priority)
    }

    fn nodes_among<'a>(&'a self, ids: &'a BTreeSet<Uuid>) -> impl Iterator<Item = Candidate<'a>> {
        ids.iter().filter_map(|id| self.nodes.get_key_value(id))
    }
}

impl Node {
    fn absent_for(&self) -> Option<Duration> {
        match self.liveness {
            Liveness::Alive => None,
            Liveness::Silent(time) | Liveness::Stopped(time) => Some(time),
        }
    }

    /// Whether the node may be promoted: it is alive, has no fault, and has been caught up for its whole probation.
    fn is_healthy(&self) -> bool {
        self.liveness == Liveness::Alive && self.faulty_for.is_none() && self.caught_up_for >= Some(self.probation)
    }

    /// Whether the node is healthy, and has been caught up for long enough to become the leader.
    fn is_fit_to_lead(&self) -> bool {
        self.eligible && self.is_healthy() && self.caught_up_for >= Some(STEADY)
    }
}

/// Returns the next change, if one is due.
pub(super) fn next_change(view: &View) -> Option<MembershipChange> {
    if view.joint {
        return Some(MembershipChange::Finish);
    }
    add_new_learners(view)
        .or_else(|| change_voters(view))
        .or_else(|| remove_lost_learners(view))
        .or_else(|| transfer_to_preferred_leader(view))
}

/// Rule 2: adds the live members that do not replicate yet as learners.
fn add_new_learners(view: &View) -> Option<MembershipChange> {
    let replicates = |id: &Uuid| view.voters.contains(id) || view.learners.contains(id);
    let new =
        view.nodes.iter().filter(|(id, node)| node.eligible && node.liveness == Liveness::Alive && !replicates(id));
    let new: BTreeSet<Uuid> = new.map(|(id, _)| *id).collect();
    if new.is_empty() { None } else { Some(MembershipChange::AddLearners(new)) }
}

/// Rule 3: changes the voters if better ones are available and the change is safe.
fn change_voters(view: &View) -> Option<MembershipChange> {
    let mut next = best_voters(view);
    if let Some(learner) = find_unpaired_new_voter(view, &next) {
        next.remove(&learner);
    }
    let has_quorum = |voters| view.alive(voters).len() * 2 > voters.len();
    let is_due = next != view.voters
        && !should_wait_for_absent_voter(view, &next)
        && has_quorum(&view.voters)
        && has_quorum(&next);
    if is_due { Some(MembershipChange::SetVoters(next)) } else { None }
}

/// Returns the nodes that should vote. Earlier goals take precedence over later goals:
///
/// 1. There are `min_voters` voters, even if that takes unhealthy learners or absent voters.
/// 2. While three zones are up, the loss of any one zone leaves a quorum.
/// 3. As many healthy nodes vote as are wanted. A faulty voter keeps its vote until a healthy learner can take it.
fn best_voters(view: &View) -> BTreeSet<Uuid> {
    // Rank the live candidates, best first. The fit ones are the current voters and the healthy learners.
    let is_fit = |(id, node): &Candidate<'_>| view.voters.contains(id) || node.is_healthy();
    let caught_up = view.nodes_among(&view.learners).filter(|(_, node)| node.caught_up_for.is_some());
    let mut live: Vec<Candidate<'_>> = view.nodes_among(&view.voters).chain(caught_up).collect();
    // The leader stays a candidate even if it was removed, because it has to transfer the leadership first.
    live.retain(|(id, node)| **id == view.leader || node.eligible && node.liveness == Liveness::Alive);
    live.sort_by_key(|candidate @ &(id, node)| {
        let is_sound = node.faulty_for < Some(GRACE);
        let is_voter = view.voters.contains(id);
        Reverse((
            *id == view.leader,
            is_fit(candidate),
            is_sound,
            view.prefers_as_leader(node),
            node.priority,
            is_voter,
        ))
    });
    let fit: Vec<Candidate<'_>> = live.iter().copied().filter(is_fit).collect();

    // Choose as many fit nodes as the zones allow. If there are too few, fall back to all live candidates.
    let by_zone =
        live.iter().any(|(_, node)| !node.zone.is_empty()) && choose_voters(&live, MIN_VOTERS, true).is_some();
    let fewest = if by_zone { MIN_VOTERS } else { view.wanted_voters.clamp(1, MIN_VOTERS) };
    // Even if only one voter is wanted, a second one is needed temporarily to transfer the leadership to a preferred
    // node.
    let hands_over = fit.iter().any(|(_, node)| view.prefers_as_leader(node));
    let most = view.wanted_voters.max(1 + usize::from(hands_over)).min(fit.len());
    let healthy = (fewest..=most).rev().find_map(|seats| choose_voters(&fit, seats, by_zone));
    let mut chosen = healthy.or_else(|| choose_voters(&live, fewest, by_zone)).unwrap_or_default();

    // If there are still too few voters, add live nodes first, and then the voters that went down most recently.
    let mut absent: Vec<Candidate<'_>> = view.nodes_among(&view.voters).collect();
    absent.retain(|(_, node)| node.eligible && node.liveness != Liveness::Alive);
    absent.sort_by_key(|(_, node)| node.absent_for());
    for (id, _) in live.into_iter().chain(absent) {
        if chosen.len() < fewest.max(view.min_voters) {
            chosen.insert(*id);
        }
    }
    chosen
}

/// Chooses the first `seats` candidates as voters. With `by_zone`, skips candidates so that each zone has fewer than
/// half of the voters. Returns `None` if there are not enough candidates.
fn choose_voters(candidates: &[Candidate<'_>], seats: usize, by_zone: bool) -> Option<BTreeSet<Uuid>> {
    let mut chosen: Vec<Candidate<'_>> = Vec::new();
    for &(id, node) in candidates {
        let in_zone = chosen.iter().filter(|(_, other)| !other.zone.is_empty() && other.zone == node.zone).count();
        let has_room = !by_zone || (in_zone + 1) * 2 < seats;
        if has_room && chosen.len() < seats {
            chosen.push((id, node));
        }
    }
    (chosen.len() == seats).then(|| chosen.into_iter().map(|(id, _)| *id).collect())
}

/// Returns a learner in `next` whose promotion should wait for a second learner, so that the number of voters stays odd
/// (see [`PAIR_WAIT`]).
fn find_unpaired_new_voter(view: &View, next: &BTreeSet<Uuid>) -> Option<Uuid> {
    let needs_pair = next.len().is_multiple_of(2) && view.voters.len() < next.len() && next.len() < view.wanted_voters;
    if !needs_pair {
        return None;
    }
    let is_new = |(id, node): &Candidate<'_>| !view.voters.contains(id) && node.caught_up_for < Some(PAIR_WAIT);
    view.nodes_among(next).find(is_new).map(|(id, _)| *id)
}

/// Whether the change to the voters `next` should wait because a voter that is down may be about to return. A change
/// that removes a member from the cluster never waits.
fn should_wait_for_absent_voter(view: &View, next: &BTreeSet<Uuid>) -> bool {
    let has_successor = !next.is_subset(&view.voters);
    let may_return = |node: &Node| match (node.liveness, has_successor) {
        (Liveness::Alive, _) | (Liveness::Stopped(_), true) => false,
        // Cap the wait at `replace_after`, so that a voter is replaced no later than its ring data is moved.
        (Liveness::Silent(time), true) => time < GRACE.min(view.replace_after),
        (Liveness::Silent(time) | Liveness::Stopped(time), false) => time < GRACE,
    };
    let voters = || view.nodes_among(&view.voters).map(|(_, node)| node);
    let is_removal = voters().any(|node| !node.eligible);
    voters().any(may_return) && !is_removal
}

/// Rule 4: drops the learners that are not expected to return.
fn remove_lost_learners(view: &View) -> Option<MembershipChange> {
    let is_lost = |(_, node): &Candidate<'_>| !node.eligible || node.absent_for() >= Some(view.replace_after);
    let lost: BTreeSet<Uuid> = view.nodes_among(&view.learners).filter(is_lost).map(|(id, _)| *id).collect();
    if !lost.is_empty() {
        return Some(MembershipChange::Forget(lost));
    }
    if !view.has_replacement {
        return None;
    }
    // Remove only one learner, because a new node replaces only one.
    let is_down = |node: &Node| matches!(node.liveness, Liveness::Stopped(_)) || node.absent_for() >= Some(GRACE);
    let (replaced, _) = view.nodes_among(&view.learners).find(|(_, node)| is_down(node))?;
    Some(MembershipChange::Forget([*replaced].into()))
}

/// Rule 5: transfers the leadership to a voter with a higher priority.
fn transfer_to_preferred_leader(view: &View) -> Option<MembershipChange> {
    let steady_voters =
        || view.nodes_among(&view.voters).filter(|(id, node)| node.is_fit_to_lead() && **id != view.leader);
    let best = steady_voters().max_by_key(|(_, node)| node.priority).filter(|(_, node)| view.prefers_as_leader(node));
    // A learner with a higher priority may only be able to become a voter in place of the leader, because they share a
    // zone. The leader cannot demote itself, so it first transfers the leadership to another voter.
    let seats_better_learner = |leader: Uuid| {
        let voters = best_voters(&View { leader, ..view.clone() });
        view.nodes_among(&view.learners).any(|(id, node)| view.prefers_as_leader(node) && voters.contains(id))
    };
    let deputy = || steady_voters().find(|(id, _)| seats_better_learner(**id) && !seats_better_learner(view.leader));
    best.or_else(deputy).map(|(id, _)| MembershipChange::HandOver(*id))
}
