//! The state machine of the vote guard. It is a pure function of its inputs, without a clock, network or disk.
//!
//! ```text
//!                      a majority of the voters knows nothing newer
//!   waiting to vote ------------------------------------------------> voting
//!      |    ^                                                           |
//!      |    | the duplicate is gone                                     |
//!      |    +------------------------ Duplicate <-----------------------+ two nodes run under this identity
//!      |                                                                |
//!      +--> RolledBack: permanent, a peer knows more than the disk <----+
//!      +--> Diverged: permanent, the leader lacks committed entries <---+
//!      +--> Replaced: permanent, another cluster has taken over <-------+
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use muster_doctor::RESTORED_DISKS_ADVICE;
use muster_store::datadir::identity::Takeover;
use muster_store::ring::RingProgress;
use tokio::time::Instant;
use uuid::Uuid;

use super::verdict::{
    MemberHints, RecallRound, Verdict, decide_if_node_may_vote, find_disqualified_voters, find_leader,
    find_rollback_evidence, has_too_few_eligible_voters, peer_knows_newer_voters,
};
use crate::raft::view::eligibility::CONFLICTING_LOGS;
use crate::raft::view::{Disqualification, Eligibility};
use crate::raft::wire::{DurableState, PeerRecord};

/// How long another process with this node's id must be silent before it counts as stopped. While such a duplicate
/// runs, it contradicts this node's gossip every few seconds. Gossip also keeps reporting the conflict for a minute
/// after the duplicate has stopped.
const DUPLICATE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a starting node that finds no leader waits for a successor's claim.
const CLAIM_WAIT: Duration = Duration::from_secs(2);

/// An event for the vote guard.
#[derive(Debug)]
pub(super) enum Input<'a> {
    /// This node has just bootstrapped its cluster, so no peer can have a record of it.
    Bootstrapped,
    /// The join procedure has learned whether there are other members.
    MemberHints(MemberHints),
    /// Peers have responded to a round of `Recall` requests, which ask what they have recorded about this node's disk.
    Responses(&'a RecallRound),
    /// This node has started to vote and campaign. `incarnation` is its current gossip incarnation.
    StartedVoting { incarnation: u64 },
    /// Responses from peers that this node had not reached before it started to vote.
    LateResponses(&'a BTreeMap<Uuid, PeerRecord>),
    /// This node has opened its ring files.
    RingOpened(RingProgress),
    /// The peer `by` has this report from an earlier run of this node.
    RingWitnessed { by: Uuid, progress: RingProgress },
    /// The ring files are known to be an old copy, for this reason.
    RingOutdated(&'static str),
    /// All peers that could be reached have said what they know about this node's ring files.
    RingPeersAsked,
    /// The leader's log contradicts this node's committed entries.
    Diverged(String),
    /// Whether the voters' logs conflict in such a way that no leader can commit.
    Deadlocked(bool),
    /// Two nodes are running with this node's id.
    Duplicate(String),
    /// Gossip sees only one node with this node's id again. `on_disk` is the incarnation, term and log index now on
    /// disk.
    DuplicateGone { on_disk: DurableState },
    /// Gossip reports incarnation `heard` for this node, but the disk only stores the older incarnation `on_disk`.
    NewerIncarnation { heard: u64, on_disk: u64 },
    /// Whether the first search for a successor is running.
    SearchingSuccessor(bool),
    /// An operator has replaced this node's cluster.
    Replaced(Takeover),
    /// A majority of the voters says that this node was removed.
    Removed,
}

/// The state machine of the vote guard.
#[derive(Debug)]
pub(super) struct GuardState {
    started: Instant,
    /// The incarnation, term and log index that were on disk when this node started to query its peers: at process
    /// start, or after a duplicate was gone.
    on_disk: DurableState,
    /// Where the ring's log ended when this process first opened it.
    ring_on_disk: Option<RingProgress>,
    /// The highest report of an earlier run, and the peer that has it.
    ring_witnessed: Option<(RingProgress, Uuid)>,
    others: Option<MemberHints>,
    /// This node's incarnation when its peers confirmed that its disk was not rolled back, or 0 if gossip did not know
    /// the incarnation yet. `None` until that confirmation.
    confirmed_incarnation: Option<u64>,
    /// When another node with this node's id was last heard.
    duplicate_heard: Instant,
    is_searching_successor: bool,
    /// When the wait of [`CLAIM_WAIT`] ends. It begins with the search, because replaying the log can take longer.
    claim_deadline: Instant,
    has_logged_recovery_steps: bool,
    eligibility: Eligibility,
}

impl GuardState {
    /// Creates the state machine. `on_disk` is the incarnation, term and log index on disk at process start, before
    /// Raft wrote anything.
    pub(super) fn new(now: Instant, on_disk: DurableState) -> Self {
        let eligibility = Eligibility::default();
        Self {
            started: now,
            on_disk,
            ring_on_disk: None,
            ring_witnessed: None,
            others: None,
            confirmed_incarnation: None,
            duplicate_heard: now,
            is_searching_successor: false,
            claim_deadline: now + CLAIM_WAIT,
            has_logged_recovery_steps: false,
            eligibility,
        }
    }

    pub(super) fn eligibility(&self) -> &Eligibility {
        &self.eligibility
    }

    /// Handles one event.
    pub(super) fn handle_input(&mut self, now: Instant, input: Input<'_>) {
        let was_permanent = self.is_permanently_disqualified();
        let was_replaced = self.eligibility.takeover().is_some();
        self.apply_input(now, input);
        let Eligibility { may_vote, may_campaign, disqualification, .. } = &self.eligibility;
        debug_assert!(!may_vote || disqualification.is_none(), "a node votes despite {disqualification:?}");
        debug_assert!(*may_vote || !may_campaign, "a node campaigns although it may not vote");
        debug_assert!(!was_permanent || self.is_permanently_disqualified(), "a permanent disqualification has ended");
        debug_assert!(!was_replaced || self.eligibility.takeover().is_some(), "a fenced node is no longer fenced");
    }

    /// Whether this node is disqualified for a reason that cannot pass.
    fn is_permanently_disqualified(&self) -> bool {
        self.eligibility.disqualification.is_some() && !self.eligibility.has_duplicate_id()
    }

    fn apply_input(&mut self, now: Instant, input: Input<'_>) {
        match input {
            Input::Bootstrapped => self.allow_voting(true),
            Input::MemberHints(others) => self.others = Some(others),
            Input::Responses(round) => {
                self.handle_recall_responses(now, round);
                if self.eligibility.needs_recovery() && !self.has_logged_recovery_steps {
                    self.has_logged_recovery_steps = true;
                    log::error!(event = "recovery_needed"; "{}", self.eligibility.not_voting_reason());
                }
            }
            Input::StartedVoting { incarnation } => {
                // `confirmed_incarnation` is normally set when peers confirm that the disk was not rolled back. Set it
                // here in the two remaining cases: this is the bootstrap node, which needs no confirmation, or gossip
                // did not know the incarnation yet at the time of the confirmation.
                if self.confirmed_incarnation.is_none_or(|confirmed| confirmed == 0) {
                    self.confirmed_incarnation = Some(incarnation);
                }
            }
            Input::LateResponses(responses) => {
                // Check these late responses for a rollback too, but ignore their `acknowledged` index. This node is
                // already voting, so it may have acknowledged entries beyond what its disk held at startup. The rest of
                // each record still describes the previous run, because this process has not reported to these peers
                // yet.
                for (id, record) in responses {
                    let record = PeerRecord { acknowledged: 0, ..record.clone() };
                    if let Some(why) = find_rollback_evidence(self.on_disk, *id, &record) {
                        self.disqualify(Disqualification::RolledBack(why));
                        break;
                    }
                }
            }
            Input::RingOpened(progress) => {
                self.ring_on_disk.get_or_insert(progress);
                self.eligibility.has_opened_ring = true;
                self.check_ring_for_rollback();
            }
            Input::RingWitnessed { by, progress } => {
                self.ring_witnessed = self.ring_witnessed.max(Some((progress, by)));
                self.check_ring_for_rollback();
            }
            Input::RingOutdated(why) => self.disqualify(Disqualification::RolledBack(why.to_owned())),
            Input::RingPeersAsked => self.eligibility.has_asked_about_ring = true,
            Input::Diverged(why) => self.disqualify(Disqualification::Diverged(why)),
            Input::Deadlocked(is_deadlocked) => {
                if is_deadlocked && !self.eligibility.is_deadlocked {
                    log::error!(event = "recovery_needed"; "{CONFLICTING_LOGS}. {RESTORED_DISKS_ADVICE}");
                }
                self.eligibility.is_deadlocked = is_deadlocked;
            }
            Input::Duplicate(why) => {
                self.duplicate_heard = now;
                self.disqualify(Disqualification::Duplicate(why));
            }
            Input::DuplicateGone { on_disk } => self.handle_duplicate_gone(now, on_disk),
            Input::NewerIncarnation { heard, on_disk } => self.handle_newer_incarnation(now, heard, on_disk),
            Input::SearchingSuccessor(is_searching) => {
                self.is_searching_successor = is_searching;
                if is_searching {
                    self.claim_deadline = now + CLAIM_WAIT;
                }
            }
            Input::Replaced(takeover) => self.disqualify(Disqualification::Replaced(takeover)),
            // A replaced cluster has no say over a fenced node, which must be able to return after `unfence`.
            Input::Removed => self.eligibility.removed |= self.eligibility.takeover().is_none(),
        }
    }

    fn handle_recall_responses(&mut self, now: Instant, round: &RecallRound) {
        self.eligibility.disqualified_voters = find_disqualified_voters(round);
        self.eligibility.membership_index = round.membership_index;
        let latest_voters = round.latest_voters();
        self.eligibility.newer_voters = if latest_voters == round.voters { None } else { Some(latest_voters) };
        self.eligibility.too_few_eligible_voters = has_too_few_eligible_voters(round);
        self.eligibility.reported_leader = find_leader(round);
        let voting = round.responses.values().filter(|record| record.votes);
        self.eligibility.current_peer_term = voting.filter_map(|record| record.current_term).max();
        match self.eligibility.disqualification {
            Some(_) => {}
            // Don't campaign until this node has the latest membership that its peers know. A round without responses
            // cannot prove that the membership is the latest.
            None if self.confirmed_incarnation.is_some() => {
                if self.eligibility.may_vote && !round.responses.is_empty() && !peer_knows_newer_voters(round) {
                    self.allow_voting(true);
                }
            }
            None => self.check_for_rollback(now, round),
        }
    }

    /// Decides from the responses in `round` whether the disk was rolled back, and updates the eligibility. Called
    /// until the disk is confirmed to be current.
    fn check_for_rollback(&mut self, now: Instant, round: &RecallRound) {
        debug_assert_eq!(self.confirmed_incarnation, None, "the disk is already confirmed to be current");
        let waited = now.duration_since(self.started);
        let may_be_replaced = self.is_searching_successor && find_leader(round).is_none();
        match decide_if_node_may_vote(round, self.on_disk, self.others.as_ref(), waited) {
            Verdict::RolledBack(why) => self.disqualify(Disqualification::RolledBack(why)),
            // The survivors of a replaced cluster must not elect a leader before they have heard the claim.
            Verdict::Vote(_) if may_be_replaced && now < self.claim_deadline => {}
            Verdict::Wait(why) => {
                if self.eligibility.wait_reason != why {
                    log::info!(reason = why; "not voting yet: {why}");
                    self.eligibility.wait_reason = why;
                }
            }
            Verdict::Vote(warning) => {
                if let Some(warning) = warning {
                    log::warn!(reason:% = warning; "{warning}");
                }
                self.confirmed_incarnation = Some(round.incarnation);
                // If the disk lists this node as the only voter, but a peer knows a later membership, this node may
                // follow a leader but must not campaign.
                let alone = round.voters.len() == 1 && round.voters.contains(&round.me);
                self.allow_voting(!alone || !peer_knows_newer_voters(round));
            }
        }
    }

    fn check_ring_for_rollback(&mut self) {
        #[cfg(simulated)]
        if muster_store::model::BrokenRule::TrustsOldRingFiles.is_active() {
            return;
        }
        if let (Some(on_disk), Some((witnessed, id))) = (self.ring_on_disk, self.ring_witnessed)
            && witnessed > on_disk
        {
            self.eligibility.lost_ring_progress = Some(witnessed);
            self.disqualify(Disqualification::RolledBack(format!(
                "peer {id} has seen {} entries in this node's ring log, but the disk has {}",
                witnessed.entries, on_disk.entries
            )));
        }
    }

    /// Restarts the rollback check once the other process with this node's id has stopped. Peers may have recorded
    /// votes or log entries of that process which this node's disk lacks.
    fn handle_duplicate_gone(&mut self, now: Instant, on_disk: DurableState) {
        if !self.eligibility.has_duplicate_id() || now.duration_since(self.duplicate_heard) < DUPLICATE_TIMEOUT {
            return;
        }
        // `u64::MAX` disables the comparison of incarnations. The two nodes kept raising their incarnations above each
        // other's, so a recorded incarnation could belong to either.
        self.on_disk = DurableState { incarnation: u64::MAX, ..on_disk };
        self.confirmed_incarnation = None;
        self.eligibility.disqualification = None;
        "a duplicate of this node was running until a moment ago".clone_into(&mut self.eligibility.wait_reason);
        log::info!(
            "the duplicate of this node has stopped; this node will vote again once its peers have verified its disk"
        );
    }

    /// Handles gossip about a newer incarnation of this node. If peers have confirmed that the disk is current, or if a
    /// duplicate was seen before, the incarnation belongs to another process with the same id. Otherwise it belongs to
    /// an earlier run of this node, which means that the disk was rolled back.
    fn handle_newer_incarnation(&mut self, now: Instant, heard: u64, on_disk: u64) {
        let had_duplicate = self.on_disk.incarnation == u64::MAX;
        let is_duplicate = match self.confirmed_incarnation {
            Some(own) => own != 0 && heard > own,
            None => had_duplicate,
        };
        if is_duplicate {
            self.handle_input(now, Input::Duplicate(format!("the other node has incarnation {heard}")));
        } else {
            self.disqualify(Disqualification::RolledBack(format!(
                "the cluster has seen incarnation {heard} of this node, but its disk only has incarnation {on_disk}"
            )));
        }
    }

    /// Allows this node to vote, and optionally to campaign, unless it is disqualified.
    fn allow_voting(&mut self, campaign: bool) {
        let allowed = self.eligibility.disqualification.is_none();
        self.eligibility.may_vote |= allowed;
        self.eligibility.may_campaign |= allowed && campaign;
    }

    /// Disqualifies this node from voting. `Replaced` outranks every other reason, because a fenced node must not rebuild itself.
    fn disqualify(&mut self, new: Disqualification) {
        use Disqualification::{Diverged, Duplicate, Replaced, RolledBack};
        self.eligibility.may_vote = false;
        self.eligibility.may_campaign = false;
        self.eligibility.is_deadlocked = false;
        let is_changed = match (&self.eligibility.disqualification, &new) {
            (None, _)
            | (Some(Duplicate(_)), RolledBack(_))
            | (Some(Duplicate(_) | RolledBack(_)), Diverged(_))
            | (Some(Duplicate(_) | RolledBack(_) | Diverged(_)), Replaced(_)) => true,
            (Some(_), Duplicate(_))
            | (Some(RolledBack(_) | Diverged(_)), RolledBack(_))
            | (Some(Diverged(_)), Diverged(_))
            | (Some(Replaced(_)), _) => false,
        };
        if !is_changed {
            return;
        }
        let event = match new {
            Duplicate(_) => "duplicate_id",
            RolledBack(_) => "disk_rolled_back",
            Diverged(_) => "log_diverged",
            Replaced(Takeover { is_accident: true, .. }) => "second_cluster",
            Replaced(_) => "cluster_replaced",
        };
        log::error!(event; "{new}");
        self.eligibility.disqualification = Some(new);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const ME: Uuid = Uuid::from_u128(1);
    const OTHER: Uuid = Uuid::from_u128(2);
    const HELD: DurableState = DurableState { incarnation: 10, term: 3, index: 50 };
    const SECOND: Duration = Duration::from_secs(1);

    /// Another voter that votes by now and remembers this much of this node.
    fn round(mark: DurableState) -> RecallRound {
        let voters = vec![ME, OTHER];
        let record = PeerRecord { mark, votes: true, confirmed: true, voters, ..PeerRecord::default() };
        RecallRound {
            me: ME,
            incarnation: 11,
            voters: BTreeSet::from([ME, OTHER]),
            membership_index: Some(1),
            responses: BTreeMap::from([(OTHER, record)]),
            foreign_nodes: BTreeSet::new(),
            rebuilt: BTreeSet::new(),
        }
    }

    fn rights(core: &GuardState) -> (bool, bool) {
        (core.eligibility().may_vote, core.eligibility().may_campaign)
    }

    fn voting(now: Instant) -> GuardState {
        let mut core = GuardState::new(now, HELD);
        assert_eq!(rights(&core), (false, false));
        core.handle_input(now, Input::Responses(&round(HELD)));
        assert_eq!(rights(&core), (true, true));
        core
    }

    #[test]
    fn a_rolled_back_disk_never_votes_again() {
        let now = Instant::now();
        let mut core = GuardState::new(now, HELD);
        core.handle_input(now, Input::Responses(&round(DurableState { index: 51, ..HELD })));
        for input in [Input::Responses(&round(HELD)), Input::Bootstrapped, Input::DuplicateGone { on_disk: HELD }] {
            core.handle_input(now + DUPLICATE_TIMEOUT * 2, input);
            assert_eq!(rights(&core), (false, false));
        }
        assert!(matches!(core.eligibility().disqualification, Some(Disqualification::RolledBack(_))));
        assert_eq!(core.eligibility().reported_leader, None);
        let mut led = round(HELD);
        led.responses.get_mut(&OTHER).unwrap().leads = true;
        led.responses.get_mut(&OTHER).unwrap().voters = vec![OTHER];
        core.handle_input(now, Input::Responses(&led));
        assert_eq!(core.eligibility().reported_leader, Some(OTHER));
    }

    #[test]
    fn a_majority_of_old_disks_is_told_the_remedy() {
        let now = Instant::now();
        let mut core = GuardState::new(now, HELD);
        let mut rollback_evidence = round(DurableState { index: 51, ..HELD });
        rollback_evidence.voters.extend([3, 4, 5].map(Uuid::from_u128));
        core.handle_input(now, Input::Responses(&rollback_evidence));
        let told =
            |core: &GuardState| core.eligibility().disqualification_message().unwrap().contains("muster-node recover");
        assert!(!told(&core), "the others can elect a leader");
        for id in [3, 4].map(Uuid::from_u128) {
            rollback_evidence.responses.insert(id, PeerRecord::default());
        }
        core.handle_input(now, Input::Responses(&rollback_evidence));
        assert!(told(&core), "two of five may vote");
    }

    #[test]
    fn a_voting_node_that_a_late_peer_contradicts_stops() {
        let now = Instant::now();
        let mut core = voting(now);
        let late = |mark, acknowledged| {
            BTreeMap::from([(Uuid::from_u128(3), PeerRecord { mark, acknowledged, ..PeerRecord::default() })])
        };
        core.handle_input(now, Input::LateResponses(&late(HELD, 99)));
        assert_eq!(rights(&core), (true, true), "this incarnation has acknowledged that");
        core.handle_input(now, Input::LateResponses(&late(DurableState { term: 4, ..HELD }, 0)));
        assert_eq!(rights(&core), (false, false));
    }

    #[test]
    fn a_duplicate_stops_the_vote_until_it_is_gone() {
        let now = Instant::now();
        let mut core = voting(now);
        core.handle_input(now, Input::NewerIncarnation { heard: 12, on_disk: 11 });
        assert!(core.eligibility().has_duplicate_id(), "a newer incarnation than the confirmed one is another process");
        core.handle_input(now, Input::Responses(&round(HELD)));
        core.handle_input(now + DUPLICATE_TIMEOUT - SECOND, Input::DuplicateGone { on_disk: HELD });
        assert_eq!(rights(&core), (false, false));
        core.handle_input(now + DUPLICATE_TIMEOUT, Input::DuplicateGone { on_disk: HELD });
        assert_eq!((rights(&core), &core.eligibility().disqualification), ((false, false), &None));
        core.handle_input(now + DUPLICATE_TIMEOUT, Input::NewerIncarnation { heard: 13, on_disk: 12 });
        assert!(core.eligibility().has_duplicate_id(), "it is back before the disk was confirmed");
        core.handle_input(now + DUPLICATE_TIMEOUT * 2, Input::DuplicateGone { on_disk: HELD });
        core.handle_input(now + DUPLICATE_TIMEOUT, Input::Responses(&round(DurableState { incarnation: 99, ..HELD })));
        assert_eq!(rights(&core), (true, true), "each of the two had a higher stamp in turn");
    }

    #[test]
    fn a_later_life_before_the_disk_was_confirmed_is_a_rollback() {
        let now = Instant::now();
        let mut core = GuardState::new(now, HELD);
        core.handle_input(now, Input::NewerIncarnation { heard: 12, on_disk: 10 });
        assert!(matches!(core.eligibility().disqualification, Some(Disqualification::RolledBack(_))));
        // Gossip did not know this life yet when the disk was confirmed.
        let mut core = GuardState::new(now, HELD);
        core.handle_input(now, Input::Responses(&RecallRound { incarnation: 0, ..round(HELD) }));
        core.handle_input(now, Input::NewerIncarnation { heard: 12, on_disk: 10 });
        assert!(matches!(core.eligibility().disqualification, Some(Disqualification::RolledBack(_))));
    }

    #[test]
    fn a_fenced_node_neither_votes_nor_rebuilds_itself() {
        let now = Instant::now();
        let takeover = Takeover {
            successor: OTHER,
            replaces: vec![ME],
            address: ([10, 0, 0, 1], 8051).into(),
            is_accident: false,
        };
        let mut core = voting(now);
        core.handle_input(now, Input::Replaced(takeover.clone()));
        for input in [Input::Responses(&round(HELD)), Input::Diverged(String::new()), Input::RingOutdated("")] {
            core.handle_input(now, input);
            assert_eq!((rights(&core), core.eligibility().takeover()), ((false, false), Some(&takeover)));
        }
    }

    #[test]
    fn a_starting_node_without_a_leader_first_looks_for_a_successor() {
        let now = Instant::now();
        let mut core = GuardState::new(now, HELD);
        core.handle_input(now, Input::SearchingSuccessor(true));
        core.handle_input(now, Input::Responses(&round(HELD)));
        assert_eq!(rights(&core), (false, false));
        core.handle_input(now + CLAIM_WAIT, Input::Responses(&round(HELD)));
        assert_eq!(rights(&core), (true, true));
    }

    #[test]
    fn a_lone_voter_does_not_stand_against_later_voters() {
        let now = Instant::now();
        let mut later = RecallRound { voters: BTreeSet::from([ME]), ..round(HELD) };
        later.responses.get_mut(&OTHER).unwrap().membership_index = Some(7);
        let mut core = GuardState::new(now, HELD);
        core.handle_input(now, Input::Responses(&later));
        assert_eq!(rights(&core), (true, false));
        core.handle_input(now, Input::Responses(&RecallRound { responses: BTreeMap::new(), ..later }));
        assert_eq!(rights(&core), (true, false), "no answer tells nothing");
        core.handle_input(now, Input::Responses(&round(HELD)));
        assert_eq!(rights(&core), (true, true));
    }

    #[test]
    fn only_a_shorter_ring_log_of_the_same_member_is_a_rollback() {
        let at = |member, entries| RingProgress { member: muster_ring_core::NodeNumber(member), entries };
        for (on_disk, is_rollback) in [(at(1, 8), true), (at(1, 9), false), (at(1, 10), false), (at(2, 0), false)] {
            for first in 0..2 {
                let now = Instant::now();
                let mut core = voting(now);
                let mut inputs = [Input::RingOpened(on_disk), Input::RingWitnessed { by: OTHER, progress: at(1, 9) }];
                inputs.rotate_left(first);
                inputs.into_iter().for_each(|input| core.handle_input(now, input));
                assert_eq!(core.eligibility().needs_rebuild(), is_rollback, "{on_disk:?}");
            }
        }
    }
}
