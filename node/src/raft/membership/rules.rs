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
//! Gossip and time only propose changes. Every change is a membership that openraft commits, and one is made at a time.
//! 1. An interrupted change is finished first.
//! 2. A live member that does not replicate yet becomes a learner.
//! 3. The best live nodes vote, see [`best_voters`]. The live voters are a majority before and after each change.
//! 4. The leader forgets learners that were removed, were replaced by a new node, or stay dead for `replace_after`.
//! 5. A steady voter of higher priority takes over the leadership.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use uuid::Uuid;

/// The fewest voters, and the fewest zones, that tolerate a failure.
pub(crate) const MIN_VOTERS: usize = 3;
/// How long a learner waits for a second one if its vote would make the number of voters even. Two voters tolerate no
/// more failures than one, so learners are promoted in pairs if possible.
pub(super) const PAIR_WAIT: Duration = Duration::from_secs(2);
/// How long an absent or faulty voter keeps its vote: longer than the restart of a process.
pub(super) const GRACE: Duration = Duration::from_secs(10);
/// How long a voter keeps up with the log before its priority makes it the leader.
pub(super) const STEADY: Duration = Duration::from_secs(10);

/// The cluster as the leader sees it. All durations are by its own monotonic clock.
#[derive(Debug, Clone)]
pub(super) struct View {
    /// The leader itself, which always votes.
    pub(super) leader: Uuid,
    /// The voters of the effective membership.
    pub(super) voters: BTreeSet<Uuid>,
    pub(super) learners: BTreeSet<Uuid>,
    /// Whether the membership is a joint one.
    pub(super) joint: bool,
    /// All voters and learners, and the other nodes that gossip knows.
    pub(super) nodes: BTreeMap<Uuid, Node>,
    pub(super) wanted_voters: usize,
    /// Absent voters keep their votes if fewer than this many would remain. At most `wanted_voters`.
    pub(super) min_voters: usize,
    /// Whether a new node waits to take the place of the next node that goes down.
    pub(super) has_replacement: bool,
    /// How long a dead node stays a learner.
    pub(super) replace_after: Duration,
}

/// A node as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) life: Life,
    /// Whether it may replicate here: it was not removed, and does not belong to another cluster.
    pub(super) eligible: bool,
    /// How long it has kept up with the log without a break. `None`: it is behind or silent, or is about to leave.
    pub(super) caught_up_for: Option<Duration>,
    /// How long it must keep up before it gets a role back that it has lost repeatedly.
    pub(super) probation: Duration,
    /// How long it has had a fault, or has not answered probes. `None`: it is healthy.
    pub(super) faulty_for: Option<Duration>,
    /// Empty: the node is a zone of its own.
    pub(super) zone: String,
    pub(super) priority: i32,
}

/// Whether a node lives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Life {
    /// It answers.
    Alive,
    /// It has been silent for so long.
    Silent(Duration),
    /// It has said goodbye, and has been silent for so long.
    Stopped(Duration),
}

/// One change of the membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum MembershipChange {
    /// Finish a joint change.
    Finish,
    /// Let these replicate, as learners.
    AddLearners(BTreeSet<Uuid>),
    /// Stop replicating to these.
    Forget(BTreeSet<Uuid>),
    /// Let exactly these vote, including the leader. Other voters become learners.
    SetVoters(BTreeSet<Uuid>),
    /// Transfer the leadership to this voter.
    HandOver(Uuid),
}

type Candidate<'a> = (&'a Uuid, &'a Node);

impl View {
    /// The live nodes among these.
    pub(super) fn alive(&self, ids: &BTreeSet<Uuid>) -> BTreeSet<Uuid> {
        self.among(ids).filter(|(_, node)| node.life == Life::Alive).map(|(id, _)| *id).collect()
    }

    /// Whether a node should lead instead of the leader.
    fn prefers(&self, node: &Node) -> bool {
        node.is_steady() && self.nodes.get(&self.leader).is_some_and(|leader| node.priority > leader.priority)
    }

    fn among<'a>(&'a self, ids: &'a BTreeSet<Uuid>) -> impl Iterator<Item = Candidate<'a>> {
        ids.iter().filter_map(|id| self.nodes.get_key_value(id))
    }
}

impl Node {
    fn absent_for(&self) -> Option<Duration> {
        match self.life {
            Life::Alive => None,
            Life::Silent(time) | Life::Stopped(time) => Some(time),
        }
    }

    /// Whether it should get a new role.
    fn is_healthy(&self) -> bool {
        self.life == Life::Alive && self.faulty_for.is_none() && self.caught_up_for >= Some(self.probation)
    }

    /// Whether it may lead.
    fn is_steady(&self) -> bool {
        self.eligible && self.is_healthy() && self.caught_up_for >= Some(STEADY)
    }
}

/// The next change, if one is due.
pub(super) fn next_change(view: &View) -> Option<MembershipChange> {
    if view.joint {
        return Some(MembershipChange::Finish);
    }
    newcomers(view).or_else(|| voters(view)).or_else(|| lost_learners(view)).or_else(|| better_leader(view))
}

fn newcomers(view: &View) -> Option<MembershipChange> {
    let replicates = |id: &Uuid| view.voters.contains(id) || view.learners.contains(id);
    let new = view.nodes.iter().filter(|(id, node)| node.eligible && node.life == Life::Alive && !replicates(id));
    let new: BTreeSet<Uuid> = new.map(|(id, _)| *id).collect();
    (!new.is_empty()).then_some(MembershipChange::AddLearners(new))
}

fn voters(view: &View) -> Option<MembershipChange> {
    let mut next = best_voters(view);
    if let Some(learner) = unpaired(view, &next) {
        next.remove(&learner);
    }
    let has_majority = |voters| view.alive(voters).len() * 2 > voters.len();
    let is_due = next != view.voters && !is_premature(view, &next) && has_majority(&view.voters) && has_majority(&next);
    is_due.then_some(MembershipChange::SetVoters(next))
}

/// The nodes that should vote. The earlier goals outrank the later ones:
///
/// 1. There are `min_voters` voters, even if that takes unhealthy learners or absent voters.
/// 2. While three zones are alive, the loss of any zone leaves a majority.
/// 3. As many healthy nodes vote as are wanted. A faulty voter keeps its vote until a healthy learner can take it.
fn best_voters(view: &View) -> BTreeSet<Uuid> {
    let is_fit = |(id, node): &Candidate<'_>| view.voters.contains(id) || node.is_healthy();
    let caught_up = view.among(&view.learners).filter(|(_, node)| node.caught_up_for.is_some());
    let mut live: Vec<Candidate<'_>> = view.among(&view.voters).chain(caught_up).collect();
    // A removed leader hands over first.
    live.retain(|(id, node)| **id == view.leader || node.eligible && node.life == Life::Alive);
    live.sort_by_key(|candidate @ &(id, node)| {
        let is_sound = node.faulty_for < Some(GRACE);
        let is_voter = view.voters.contains(id);
        Reverse((*id == view.leader, is_fit(candidate), is_sound, view.prefers(node), node.priority, is_voter))
    });
    let fit: Vec<Candidate<'_>> = live.iter().copied().filter(is_fit).collect();

    let by_zone = live.iter().any(|(_, node)| !node.zone.is_empty()) && choose(&live, MIN_VOTERS, true).is_some();
    let fewest = if by_zone { MIN_VOTERS } else { view.wanted_voters.clamp(1, MIN_VOTERS) };
    // A lone voter needs a second one to hand over.
    let hands_over = fit.iter().any(|(_, node)| view.prefers(node));
    let most = view.wanted_voters.max(1 + usize::from(hands_over)).min(fit.len());
    let healthy = (fewest..=most).rev().find_map(|seats| choose(&fit, seats, by_zone));
    let mut chosen = healthy.or_else(|| choose(&live, fewest, by_zone)).unwrap_or_default();

    // Fill the seats that are still missing, with live nodes first, and then with the voters that were seen last.
    let mut absent: Vec<Candidate<'_>> = view.among(&view.voters).collect();
    absent.retain(|(_, node)| node.eligible && node.life != Life::Alive);
    absent.sort_by_key(|(_, node)| node.absent_for());
    for (id, _) in live.into_iter().chain(absent) {
        if chosen.len() < fewest.max(view.min_voters) {
            chosen.insert(*id);
        }
    }
    chosen
}

/// Gives the seats to the first candidates. `by_zone`: each zone gets less than half. `None`: seats would stay empty.
fn choose(candidates: &[Candidate<'_>], seats: usize, by_zone: bool) -> Option<BTreeSet<Uuid>> {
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

/// A new voter that should wait for another one, see [`PAIR_WAIT`].
fn unpaired(view: &View, next: &BTreeSet<Uuid>) -> Option<Uuid> {
    let needs_pair = next.len().is_multiple_of(2) && view.voters.len() < next.len() && next.len() < view.wanted_voters;
    let is_new = |(id, node): &Candidate<'_>| !view.voters.contains(id) && node.caught_up_for < Some(PAIR_WAIT);
    view.among(next).find(is_new).map(|(id, _)| *id).filter(|_| needs_pair)
}

/// Whether the change should wait for an absent voter, which may be about to return. A removal does not wait.
fn is_premature(view: &View, next: &BTreeSet<Uuid>) -> bool {
    let has_successor = !next.is_subset(&view.voters);
    let may_return = |node: &Node| match (node.life, has_successor) {
        (Life::Alive, _) | (Life::Stopped(_), true) => false,
        // A vote never waits longer than the data does.
        (Life::Silent(time), true) => time < GRACE.min(view.replace_after),
        (Life::Silent(time) | Life::Stopped(time), false) => time < GRACE,
    };
    let voters = || view.among(&view.voters).map(|(_, node)| node);
    let is_removal = voters().any(|node| !node.eligible);
    voters().any(may_return) && !is_removal
}

fn lost_learners(view: &View) -> Option<MembershipChange> {
    let is_lost = |(_, node): &Candidate<'_>| !node.eligible || node.absent_for() >= Some(view.replace_after);
    let lost: BTreeSet<Uuid> = view.among(&view.learners).filter(is_lost).map(|(id, _)| *id).collect();
    if !lost.is_empty() {
        return Some(MembershipChange::Forget(lost));
    }
    if !view.has_replacement {
        return None;
    }
    // One at a time, because a new node replaces only one learner.
    let is_down = |node: &Node| matches!(node.life, Life::Stopped(_)) || node.absent_for() >= Some(GRACE);
    let (replaced, _) = view.among(&view.learners).find(|(_, node)| is_down(node))?;
    Some(MembershipChange::Forget([*replaced].into()))
}

fn better_leader(view: &View) -> Option<MembershipChange> {
    let steady_voters = || view.among(&view.voters).filter(|(id, node)| node.is_steady() && **id != view.leader);
    let best = steady_voters().max_by_key(|(_, node)| node.priority).filter(|(_, node)| view.prefers(node));
    // A better learner may need the leader's own seat, because they share a zone. Only another leader can give it away.
    let seats_better_learner = |leader: Uuid| {
        let voters = best_voters(&View { leader, ..view.clone() });
        view.among(&view.learners).any(|(id, node)| view.prefers(node) && voters.contains(id))
    };
    let deputy = || steady_voters().find(|(id, _)| seats_better_learner(**id) && !seats_better_learner(view.leader));
    best.or_else(deputy).map(|(id, _)| MembershipChange::HandOver(*id))
}
