//! The rules for which nodes replicate, vote and lead, as a function of what the leader sees.
//!
//! ```text
//! voters       learners   event              next voters
//! a b c d e    f          e stops            a b c d f     at once
//! a b c d e               d and e die        a b c         after 10 s
//! a b c                   c dies             a b c         never fewer than three, or `min_voters`
//! a b c        d          c has a fault      a b d         after 10 s
//! a1 a2 a3 b1  c1         a third zone       a1 b1 c1      the loss of any zone leaves a majority
//! a b c        r          c dies             a b c         a read replica never gets a vote
//! ```
//!
//! Gossip and timeouts only suggest changes. Each change is a membership entry that openraft commits, one at a time.
//! 1. An interrupted change is finished first.
//! 2. A live member that does not replicate yet becomes a learner.
//! 3. The best live nodes vote (see [`choose_best_voters`]). The live voters form a quorum before and after each
//!    change.
//! 4. Learners are dropped if they were removed, were replaced by a new node, or stay down for `replace_after`.
//! 5. A voter with a higher priority takes over the leadership once it has stayed caught up for 10 s.
//! 6. A new cluster starts to accept writes once the expected nodes have joined, and the best of them vote.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use uuid::Uuid;

use crate::raft::health::MIN_VOTERS;

/// How long the promotion of a single learner is delayed if it would make the number of voters even. An even number of
/// voters tolerates no more failures than one voter fewer, so the leader waits for a second learner and promotes both
/// together.
pub(super) const PAIR_WAIT: Duration = Duration::from_secs(2);
/// How long a voter with a higher priority must stay caught up with the log before the leadership is transferred to it.
pub(super) const MIN_CAUGHT_UP_TIME_TO_LEAD: Duration = Duration::from_secs(10);

/// The cluster as the leader sees it. All durations are measured on the leader's monotonic clock.
#[derive(Debug, Clone)]
pub(super) struct LeaderView {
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
    /// The minimum number of voters. A voter that is down is not demoted if that would leave fewer. Never exceeds
    /// `wanted_voters`.
    pub(super) min_voters: usize,
    /// The number of nodes that a new cluster waits for, or `None` once it has assembled.
    pub(super) awaited_nodes: Option<usize>,
    /// Whether a new node is waiting to replace the next node that goes down.
    pub(super) has_replacement: bool,
    /// How long a dead node stays a learner.
    pub(super) replace_after: Duration,
    /// How long a voter that is down or faulty keeps its vote.
    pub(super) grace_period: Duration,
}

/// A node as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) liveness: Liveness,
    /// Whether the node may be a replica, see [`Applicant::is_eligible`].
    pub(super) eligible: bool,
    /// Whether the node runs with `--replica`.
    pub(super) is_read_replica: bool,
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

/// What decides whether a node may be a replica.
#[derive(Debug, Clone, Copy)]
pub(super) struct Applicant {
    /// The node's current role, if it is a member.
    pub(super) role: Option<Role>,
    pub(super) is_removed: bool,
    pub(super) cluster: ChosenCluster,
    /// Whether another running node has the same id.
    pub(super) is_duplicate: bool,
    /// Whether the node has restored data that this cluster lacks, and that joining would discard.
    pub(super) would_lose_restored_data: bool,
    /// Whether the node's release doesn't support the cluster version.
    pub(super) is_outdated: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Role {
    Voter,
    Learner,
}

/// The cluster that a node names in gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChosenCluster {
    /// The node belongs to this cluster, or waits to join it.
    This,
    /// The node has no cluster and has not chosen this one, or gossip has forgotten it.
    Undecided,
    /// The node belongs to another cluster.
    Other,
}

impl Applicant {
    /// Whether the node may become or stay a replica. A member has passed the checks for joining once, so they never
    /// remove a learner or demote a voter.
    pub(super) fn is_eligible(self) -> bool {
        match self.role {
            _ if self.is_removed => false,
            Some(Role::Voter) => true,
            Some(Role::Learner) => self.cluster != ChosenCluster::Other,
            None if self.is_duplicate || self.would_lose_restored_data || self.is_outdated => false,
            None => self.cluster == ChosenCluster::This,
        }
    }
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
    FinishJointConfig,
    /// Add these nodes as learners.
    AddLearners(BTreeSet<Uuid>),
    /// Stop replicating to these learners.
    RemoveLearners(BTreeSet<Uuid>),
    /// Make exactly these nodes the voters, including the leader. The other voters become learners.
    SetVoters(BTreeSet<Uuid>),
    /// Transfer the leadership to this voter.
    TransferLeadership(Uuid),
    /// Let a new cluster accept writes.
    FinishAssembly,
}

type Candidate<'a> = (&'a Uuid, &'a Node);

impl LeaderView {
    /// Returns the live nodes among `ids`.
    pub(super) fn live_nodes_among(&self, ids: &BTreeSet<Uuid>) -> BTreeSet<Uuid> {
        self.lookup_nodes(ids).filter(|(_, node)| node.liveness == Liveness::Alive).map(|(id, _)| *id).collect()
    }

    /// Whether the cluster is assembling, and the nodes that it waits for have caught up. A new learner counts only once
    /// it is known whether it is healthy enough to vote.
    fn has_awaited_nodes(&self) -> bool {
        let has_joined = |(id, node): &Candidate<'_>| {
            let is_judged = self.voters.contains(id) || node.faulty_for.is_none_or(|time| time >= self.grace_period);
            **id == self.leader || node.may_get_vote() && node.caught_up_for.is_some() && is_judged
        };
        let replicas = self.lookup_nodes(&self.voters).chain(self.lookup_nodes(&self.learners));
        self.awaited_nodes.is_some_and(|awaited| replicas.filter(has_joined).count() >= awaited)
    }

    /// Whether `node` is fit to lead, and the current leader has a lower priority or is a read replica.
    fn is_preferred_over_leader(&self, node: &Node) -> bool {
        node.is_fit_to_lead()
            && self
                .nodes
                .get(&self.leader)
                .is_some_and(|leader| node.priority > leader.priority || leader.is_read_replica)
    }

    fn lookup_nodes<'a>(&'a self, ids: &'a BTreeSet<Uuid>) -> impl Iterator<Item = Candidate<'a>> {
        ids.iter().filter_map(|id| self.nodes.get_key_value(id))
    }
}

impl Node {
    fn downtime(&self) -> Option<Duration> {
        match self.liveness {
            Liveness::Alive => None,
            Liveness::Silent(time) | Liveness::Stopped(time) => Some(time),
        }
    }

    fn may_get_vote(&self) -> bool {
        self.eligible && !self.is_read_replica
    }

    /// Whether the node may be promoted: it is alive, has no fault, and has been caught up for its whole probation.
    fn is_healthy(&self) -> bool {
        self.liveness == Liveness::Alive && self.faulty_for.is_none() && self.caught_up_for >= Some(self.probation)
    }

    /// Whether the node is healthy, and has been caught up for long enough to become the leader.
    fn is_fit_to_lead(&self) -> bool {
        self.may_get_vote() && self.is_healthy() && self.caught_up_for >= Some(MIN_CAUGHT_UP_TIME_TO_LEAD)
    }
}

/// Returns the next change, if one is due.
pub(super) fn next_membership_change(view: &LeaderView) -> Option<MembershipChange> {
    if view.joint {
        return Some(MembershipChange::FinishJointConfig);
    }
    plan_adding_learners(view)
        .or_else(|| plan_voter_change(view))
        .or_else(|| plan_finishing_assembly(view))
        .or_else(|| plan_removing_learners(view))
        .or_else(|| plan_leadership_transfer(view))
}

/// Rule 2: adds the live members that do not replicate yet as learners.
fn plan_adding_learners(view: &LeaderView) -> Option<MembershipChange> {
    let replicates = |id: &Uuid| view.voters.contains(id) || view.learners.contains(id);
    let new =
        view.nodes.iter().filter(|(id, node)| node.eligible && node.liveness == Liveness::Alive && !replicates(id));
    let new: BTreeSet<Uuid> = new.map(|(id, _)| *id).collect();
    if new.is_empty() { None } else { Some(MembershipChange::AddLearners(new)) }
}

/// Rule 3: changes the voters if better ones are available and the change is safe.
fn plan_voter_change(view: &LeaderView) -> Option<MembershipChange> {
    let mut next = choose_best_voters(view);
    if let Some(learner) = find_learner_making_voter_count_even(view, &next) {
        next.remove(&learner);
    }
    let has_quorum = |voters| view.live_nodes_among(voters).len() * 2 > voters.len();
    let is_due = next != view.voters
        && !should_wait_for_absent_voter(view, &next)
        && has_quorum(&view.voters)
        && has_quorum(&next);
    if is_due { Some(MembershipChange::SetVoters(next)) } else { None }
}

/// Returns the nodes that should vote. Earlier goals take precedence over later goals:
///
/// 1. There are `min_voters` voters, even if that requires promoting unhealthy learners or keeping voters that are
///    down.
/// 2. While three zones are up, the loss of any one zone leaves a quorum.
/// 3. Healthy nodes vote, up to `wanted_voters`. A faulty voter keeps its vote until a healthy learner can take it.
fn choose_best_voters(view: &LeaderView) -> BTreeSet<Uuid> {
    // Rank the live candidates, best first. The fit candidates are the current voters and the healthy learners.
    let is_fit = |(id, node): &Candidate<'_>| view.voters.contains(id) || node.is_healthy();
    let caught_up = view.lookup_nodes(&view.learners).filter(|(_, node)| node.caught_up_for.is_some());
    let mut live: Vec<Candidate<'_>> = view.lookup_nodes(&view.voters).chain(caught_up).collect();
    // The leader stays a candidate even if it was removed, because it has to transfer the leadership first.
    live.retain(|(id, node)| **id == view.leader || node.may_get_vote() && node.liveness == Liveness::Alive);
    live.sort_by_key(|candidate @ &(id, node)| {
        let is_sound = node.faulty_for < Some(view.grace_period);
        let is_voter = view.voters.contains(id);
        Reverse((
            *id == view.leader,
            is_fit(candidate),
            is_sound,
            view.is_preferred_over_leader(node),
            node.priority,
            is_voter,
        ))
    });
    let fit: Vec<Candidate<'_>> = live.iter().copied().filter(is_fit).collect();

    // Choose as many voters as possible from `fit` (the current voters and the healthy learners), without giving any
    // zone half of the votes. If that yields too few voters, choose from all live candidates instead.
    let by_zone =
        live.iter().any(|(_, node)| !node.zone.is_empty()) && fill_voter_seats(&live, MIN_VOTERS, true).is_some();
    let fewest = if by_zone { MIN_VOTERS } else { view.wanted_voters.clamp(1, MIN_VOTERS) };
    // Even if only one voter is wanted, a second voter is needed temporarily to transfer the leadership to a preferred
    // node.
    let hands_over = fit.iter().any(|(_, node)| view.is_preferred_over_leader(node));
    let most = view.wanted_voters.max(1 + usize::from(hands_over)).min(fit.len());
    let healthy = (fewest..=most).rev().find_map(|seats| fill_voter_seats(&fit, seats, by_zone));
    let mut chosen = healthy.or_else(|| fill_voter_seats(&live, fewest, by_zone)).unwrap_or_default();

    // If there are still too few voters, add live nodes first. Then keep the voters that have restarted as read replicas,
    // and last those that went down most recently.
    let mut reserve: Vec<Candidate<'_>> = view.lookup_nodes(&view.voters).collect();
    reserve.retain(|(_, node)| node.eligible && (node.liveness != Liveness::Alive || node.is_read_replica));
    reserve.sort_by_key(|(_, node)| node.downtime());
    for (id, _) in live.into_iter().chain(reserve) {
        if chosen.len() < fewest.max(view.min_voters) {
            chosen.insert(*id);
        }
    }
    chosen
}

/// Chooses the first `seats` candidates as voters. With `by_zone`, skips candidates so that each zone has fewer than
/// half of the voters. Returns `None` if there are not enough candidates.
fn fill_voter_seats(candidates: &[Candidate<'_>], seats: usize, by_zone: bool) -> Option<BTreeSet<Uuid>> {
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
fn find_learner_making_voter_count_even(view: &LeaderView, next: &BTreeSet<Uuid>) -> Option<Uuid> {
    let needs_pair = next.len().is_multiple_of(2) && view.voters.len() < next.len() && next.len() < view.wanted_voters;
    if !needs_pair || view.has_awaited_nodes() {
        return None;
    }
    let is_new = |(id, node): &Candidate<'_>| !view.voters.contains(id) && node.caught_up_for < Some(PAIR_WAIT);
    view.lookup_nodes(next).find(is_new).map(|(id, _)| *id)
}

/// Whether the change to the voters `next` should wait because a voter that is down may be about to return. A change
/// that removes a member from the cluster never waits.
fn should_wait_for_absent_voter(view: &LeaderView, next: &BTreeSet<Uuid>) -> bool {
    let has_successor = !next.is_subset(&view.voters);
    let may_return = |node: &Node| match (node.liveness, has_successor) {
        (Liveness::Alive, _) | (Liveness::Stopped(_), true) => false,
        // Cap the wait at `replace_after`, so that a voter is replaced no later than its ring data is moved.
        (Liveness::Silent(time), true) => time < view.grace_period.min(view.replace_after),
        (Liveness::Silent(time) | Liveness::Stopped(time), false) => time < view.grace_period,
    };
    let voters = || view.lookup_nodes(&view.voters).map(|(_, node)| node);
    let is_removal = voters().any(|node| !node.eligible);
    voters().any(may_return) && !is_removal
}

/// Rule 4: drops the learners that are not expected to return.
fn plan_removing_learners(view: &LeaderView) -> Option<MembershipChange> {
    let is_lost = |(_, node): &Candidate<'_>| !node.eligible || node.downtime() >= Some(view.replace_after);
    let lost: BTreeSet<Uuid> = view.lookup_nodes(&view.learners).filter(is_lost).map(|(id, _)| *id).collect();
    if !lost.is_empty() {
        return Some(MembershipChange::RemoveLearners(lost));
    }
    if !view.has_replacement {
        return None;
    }
    // A new node has joined as a replacement, so remove a learner that is down without waiting for `replace_after`.
    // Remove only one, because each new node replaces only one old node.
    let is_down =
        |node: &Node| matches!(node.liveness, Liveness::Stopped(_)) || node.downtime() >= Some(view.grace_period);
    let (replaced, _) = view.lookup_nodes(&view.learners).find(|(_, node)| is_down(node) && !node.is_read_replica)?;
    Some(MembershipChange::RemoveLearners([*replaced].into()))
}

/// Rule 5: transfers the leadership to a voter with a higher priority.
fn plan_leadership_transfer(view: &LeaderView) -> Option<MembershipChange> {
    let steady_voters =
        || view.lookup_nodes(&view.voters).filter(|(id, node)| node.is_fit_to_lead() && **id != view.leader);
    let best =
        steady_voters().max_by_key(|(_, node)| node.priority).filter(|(_, node)| view.is_preferred_over_leader(node));
    // A learner with a higher priority may be unable to become a voter, because the leader occupies the only seat of
    // their shared zone. The leader cannot demote itself, so it first transfers the leadership to another voter, which
    // can then swap the two nodes.
    let seats_better_learner = |leader: Uuid| {
        let voters = choose_best_voters(&LeaderView { leader, ..view.clone() });
        view.lookup_nodes(&view.learners).any(|(id, node)| view.is_preferred_over_leader(node) && voters.contains(id))
    };
    let deputy = || steady_voters().find(|(id, _)| seats_better_learner(**id) && !seats_better_learner(view.leader));
    best.or_else(deputy).map(|(id, _)| MembershipChange::TransferLeadership(*id))
}

/// Rule 6: ends the first assembly.
fn plan_finishing_assembly(view: &LeaderView) -> Option<MembershipChange> {
    (view.has_awaited_nodes() && choose_best_voters(view) == view.voters).then_some(MembershipChange::FinishAssembly)
}
