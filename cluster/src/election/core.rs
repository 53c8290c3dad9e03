//! The state of an election state machine, and how it reacts to the caller's reports and to timers.
//!
//! ```text
//!            leader heard                no peer outranks this node               won
//!   Following <------- (any)  +--> Asking -----------------------> Campaigning --------> Leading
//!       |                     |      |                              ^       |
//!       | leader silent,      |      | a peer outranks              |       | failed
//!       | suspected or dead   |      v this node                    |       v
//!       +---------------------+   Deferring -- no victory in time --+    Pausing --> Asking
//! ```
//!
//! `bully.rs` handles the messages between nodes and decides whether to campaign. `waits.rs` computes the timeouts and
//! delays.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use uuid::Uuid;

use super::config::{Config, ConfigError};
use super::electorate::Electorate;
use super::io::{Activity, Input, Output};
use super::message::{Message, Stance};
use super::rank::Rank;
use crate::time::Mono;

/// The maximum number of outputs queued for [`Election::poll`], in addition to one message per peer. If the caller
/// stops polling and the queue fills up, the oldest message is dropped.
const MAX_QUEUED_OUTPUTS: usize = 256;

#[derive(Clone, Debug)]
pub(super) enum Phase {
    Idle,
    /// This node follows a leader. `stagger` is added to its leader timeout, so that higher-ranked peers time out
    /// first.
    Following {
        stagger: Duration,
    },
    Leading,
    /// This node waits before its next step.
    Pausing {
        until: Mono,
        then: NextStep,
        why: Activity,
    },
    /// This node has asked its peers for their ranks.
    Asking {
        until: Mono,
        answers: BTreeMap<Uuid, Stance>,
    },
    /// A peer that outranks this node is about to win.
    Deferring {
        until: Mono,
        then: NextStep,
    },
    /// The caller is running a Raft vote with this node as the candidate.
    Campaigning {
        until: Mono,
    },
}

/// What this node does when its current wait ends: ask its peers for their ranks, or campaign.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    Ask,
    Campaign,
}

/// A former leader whose process is known to have exited, and when that was reported.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeadLeader {
    pub(super) id: Uuid,
    pub(super) at: Mono,
}

/// The election state machine of one node. The [module](super) shows how to drive it.
#[derive(Debug)]
pub struct Election {
    pub(super) config: Config,
    pub(super) rng: StdRng,
    started: bool,
    pub(super) electorate: Electorate,
    pub(super) rank: Rank,
    /// The term of the last leader. Reports about lower terms are outdated.
    pub(super) term: u64,
    pub(super) leader: Option<Uuid>,
    /// The last leader, even after this node has stopped following it.
    pub(super) last_leader: Option<Uuid>,
    /// When the leader was last heard from.
    leader_last_heard: Mono,
    /// Whether the leader has sent a heartbeat, as opposed to only announcing its victory.
    confirmed: bool,
    /// Whether gossip or a peer suspects the leader.
    suspected: bool,
    pub(super) dead_leader: Option<DeadLeader>,
    /// The number of failed election attempts since this node last had a leader.
    pub(super) attempts: u32,
    /// How often this node has timed out since it last received a leader's heartbeat. Each time, the length of its
    /// timeouts doubles, because the other nodes may be slow rather than down.
    pub(super) timeouts: u32,
    /// The fsync latency of this node's disk.
    pub(super) fsync_latency: Duration,
    /// See [`Input::RoundTrip`].
    pub(super) round_trip: Duration,
    /// When no peer replies to an `Election` message, this node pauses before it campaigns, but only once each time it
    /// loses its leader. This flag records that it has already paused.
    pub(super) waited_for_missing_replies: bool,
    /// The round number of the last `Election` message that this node sent.
    pub(super) round: u64,
    pub(super) phase: Phase,
    outputs: VecDeque<Output>,
}

impl Election {
    /// Creates the state machine for the node `me`, with no voters. It does nothing until it receives [`Input::Start`].
    pub fn new(me: Uuid, config: Config) -> Result<Self, ConfigError> {
        config.validate()?;
        let mut rng = StdRng::seed_from_u64(config.seed);
        // Start at a random round number, so that replies to an `Election` message from before a restart are ignored.
        let round = rng.random::<u64>() >> 1;
        Ok(Self {
            config,
            rng,
            started: false,
            electorate: Electorate::new(me),
            rank: Rank::with_empty_log(me),
            term: 0,
            leader: None,
            last_leader: None,
            leader_last_heard: Mono::default(),
            confirmed: false,
            suspected: false,
            dead_leader: None,
            attempts: 0,
            timeouts: 0,
            fsync_latency: Duration::ZERO,
            round_trip: Duration::ZERO,
            waited_for_missing_replies: false,
            round,
            phase: Phase::Idle,
            outputs: VecDeque::new(),
        })
    }

    /// Handles one input. If `now` moves backward, timeouts merely expire later.
    pub fn handle(&mut self, now: Mono, input: Input) {
        match input {
            Input::Start => self.start(now),
            Input::Message { from, message } => self.handle_message(now, from, message),
            Input::Electorate(members) => self.handle_electorate(now, members),
            Input::Majority(majority) => {
                self.electorate.set_majority(majority);
                self.resume_election_if_quorum_is_back(now);
            }
            Input::Rank { last_log: freshness, priority } => {
                self.rank = Rank { last_log: freshness, priority, id: self.rank.id }
            }
            Input::FsyncLatency(time) => self.fsync_latency = time,
            Input::RoundTrip(time) => self.round_trip = time,
            Input::LeaderHeard { leader, term } => {
                if self.try_follow_leader(now, leader, term) {
                    self.mark_leader_confirmed();
                }
            }
            Input::LeaderSuspected { leader } => self.suspect_leader(leader),
            Input::LeaderDead { leader } => self.handle_leader_death(now, leader),
            Input::Reachable { peer, reachable } => {
                self.electorate.set_reachable(peer, reachable);
                self.resume_election_if_quorum_is_back(now);
            }
            Input::Won { term } => self.handle_victory(term),
            Input::CampaignFailed => {
                if matches!(self.phase, Phase::Campaigning { .. }) {
                    self.pause_with_backoff(now, Activity::Pausing);
                }
            }
            Input::SteppedDown => {
                if matches!(self.phase, Phase::Leading) {
                    self.clear_leader();
                    self.wait_for_existing_leader(now);
                }
            }
            Input::Tick => self.handle_tick(now),
        }
    }

    /// Returns the next output. After each [`Election::handle`], call this method until it returns `None`.
    pub fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When the next [`Input::Tick`] is due. Every input may change this.
    pub fn next_deadline(&self) -> Option<Mono> {
        match self.phase {
            Phase::Idle | Phase::Leading => None,
            Phase::Following { stagger } => {
                let silence = if self.suspected { self.config.lease } else { self.config.leader_silence_timeout() };
                Some(self.leader_last_heard + self.leader_timeout(silence) + stagger)
            }
            Phase::Pausing { until, .. }
            | Phase::Asking { until, .. }
            | Phase::Deferring { until, .. }
            | Phase::Campaigning { until } => Some(until),
        }
    }

    /// The current leader and its term.
    pub fn leader(&self) -> Option<(Uuid, u64)> {
        self.leader.map(|leader| (leader, self.term))
    }

    /// The current activity of the state machine.
    pub fn activity(&self) -> Activity {
        match self.phase {
            Phase::Idle => Activity::Idle,
            Phase::Following { .. } => Activity::Following,
            Phase::Leading => Activity::Leading,
            Phase::Pausing { why, .. } => why,
            Phase::Asking { .. } => Activity::Asking,
            Phase::Deferring { .. } => Activity::Deferring,
            Phase::Campaigning { .. } => Activity::Campaigning,
        }
    }

    fn start(&mut self, now: Mono) {
        if self.started {
            return;
        }
        self.started = true;
        // The only voter of a cluster may already have won a vote before `Input::Start`, and then stays the leader.
        if matches!(self.phase, Phase::Idle) {
            self.wait_for_existing_leader(now);
        }
    }

    /// Pauses before the first `Election` message, to give an existing leader's heartbeat time to arrive.
    fn wait_for_existing_leader(&mut self, now: Mono) {
        if !self.electorate.contains_self() {
            self.phase = Phase::Idle;
            return;
        }
        let wait = if self.electorate.is_sole_voter() {
            Duration::ZERO
        } else {
            self.config.leader_silence_timeout() + self.rank_based_delay()
        };
        self.phase = Phase::Pausing { until: now + wait, then: NextStep::Ask, why: Activity::Listening };
    }

    fn handle_electorate(&mut self, now: Mono, members: BTreeSet<Uuid>) {
        self.electorate.set_voters(members);
        if !self.started {
            return;
        }
        let is_voter = self.electorate.contains_self();
        match self.phase {
            Phase::Idle if is_voter => self.wait_for_existing_leader(now),
            // A leader that was removed from the voters keeps leading here, because Raft decides when it steps down.
            Phase::Idle | Phase::Leading => {}
            Phase::Following { .. } => {
                if let Some(leader) = self.leader.filter(|leader| !self.electorate.contains(*leader)) {
                    self.suspect_leader(leader);
                }
            }
            Phase::Pausing { .. } | Phase::Asking { .. } | Phase::Deferring { .. } | Phase::Campaigning { .. } => {
                if !is_voter {
                    self.phase = Phase::Idle;
                } else if self.electorate.is_sole_voter() {
                    self.pause_before_election(now, Duration::ZERO, Activity::Pausing);
                }
            }
        }
        self.resume_election_if_quorum_is_back(now);
    }

    fn handle_tick(&mut self, now: Mono) {
        // Loop, because each step may set a deadline that is already due. For example, a sole voter goes from listening
        // through asking to campaigning in one tick.
        for _ in 0..4 {
            if self.next_deadline().is_none_or(|at| at > now) {
                return;
            }
            match self.phase {
                Phase::Idle | Phase::Leading => {}
                Phase::Following { .. } => {
                    self.timeouts = self.timeouts.saturating_add(u32::from(!self.confirmed));
                    self.clear_leader();
                    self.ask_peers_for_ranks(now);
                }
                Phase::Asking { .. } => self.decide_whether_to_campaign(now),
                Phase::Pausing { then, .. } | Phase::Deferring { then, .. } => match then {
                    NextStep::Ask => self.ask_peers_for_ranks(now),
                    NextStep::Campaign => self.start_campaign(now),
                },
                Phase::Campaigning { .. } => {
                    self.timeouts = self.timeouts.saturating_add(1);
                    self.pause_with_backoff(now, Activity::Pausing);
                }
            }
        }
    }

    pub(super) fn clear_leader(&mut self) {
        self.suspected = false;
        self.leader = None;
    }

    /// Asks all peers for their ranks.
    pub(super) fn ask_peers_for_ranks(&mut self, now: Mono) {
        if !self.electorate.contains_self() {
            self.phase = Phase::Idle;
        } else if self.electorate.is_sole_voter() {
            self.start_campaign(now);
        } else if !self.electorate.can_reach_quorum() {
            self.pause_before_election(now, self.config.leader_silence_timeout(), Activity::NoMajority);
        } else {
            self.round = self.round.wrapping_add(1);
            self.phase = Phase::Asking { until: now + self.answer_timeout(), answers: BTreeMap::new() };
            let dead = self.dead_leader.map(|death| death.id);
            let message = Message::Election { round: self.round, term: self.term, rank: self.rank };
            self.send_to_peers(message, dead);
            // There may be no reply to wait for, if the only other voter is the dead leader.
            self.decide_once_all_peers_replied(now);
        }
    }

    /// Tells the caller to run a Raft vote, or pauses if this node cannot reach a quorum.
    pub(super) fn start_campaign(&mut self, now: Mono) {
        if self.electorate.can_reach_quorum() {
            self.phase = Phase::Campaigning { until: now + self.vote_timeout(self.config.base_campaign_timeout()) };
            self.push_output(Output::Campaign);
        } else {
            self.pause_before_election(now, self.config.leader_silence_timeout(), Activity::NoMajority);
        }
    }

    /// Becomes the leader and announces the victory, unless the term is outdated.
    fn handle_victory(&mut self, term: u64) {
        let is_new = term > self.term || (term == self.term && self.leader.is_none());
        if is_new {
            self.set_leader(self.rank.id, term);
            self.mark_leader_confirmed();
            self.phase = Phase::Leading;
            self.send_to_peers(Message::Victory { term, rank: self.rank }, None);
        }
    }

    /// Starts or continues following `leader`, unless the report about it is outdated. Returns whether this node now
    /// follows that leader.
    pub(super) fn try_follow_leader(&mut self, now: Mono, leader: Uuid, term: u64) -> bool {
        // Ignore a leader that has just died, because its last heartbeats may still be in flight.
        let died_recently = self
            .dead_leader
            .is_some_and(|death| death.id == leader && term <= self.term && now < death.at + self.config.heartbeat * 2);
        // A vote elects one leader for each term, so a second leader in the same term is a bug in the sender.
        let is_second = term == self.term && self.leader.is_some_and(|current| current != leader);
        if leader == self.rank.id || term < self.term || died_recently || is_second {
            return false;
        }
        let is_known = self.leader == Some(leader) && self.term == term;
        if !is_known || !matches!(self.phase, Phase::Following { .. }) {
            self.set_leader(leader, term);
            self.phase = Phase::Following { stagger: self.rank_based_delay() };
        }
        self.leader_last_heard = now;
        self.suspected = false;
        true
    }

    fn set_leader(&mut self, leader: Uuid, term: u64) {
        self.leader = Some(leader);
        self.last_leader = Some(leader);
        self.term = term;
        self.suspected = false;
        self.dead_leader = None;
        self.attempts = 0;
        self.confirmed = false;
        self.waited_for_missing_replies = false;
    }

    fn mark_leader_confirmed(&mut self) {
        self.confirmed = true;
        self.timeouts = 0;
    }

    /// Shortens the leader timeout to the lease, because gossip or a peer suspects the leader.
    pub(super) fn suspect_leader(&mut self, leader: Uuid) {
        if self.leader == Some(leader) && matches!(self.phase, Phase::Following { .. }) && !self.suspected {
            self.suspected = true;
            self.phase = Phase::Following { stagger: self.rank_based_delay() };
        }
    }

    fn handle_leader_death(&mut self, now: Mono, leader: Uuid) {
        let was_last = self.last_leader == Some(leader);
        let is_replaced = self.leader.is_some_and(|other| other != leader);
        if !was_last || is_replaced || matches!(self.phase, Phase::Leading) {
            return;
        }
        if self.dead_leader.is_none_or(|known| known.id != leader) {
            self.push_output(Output::DropLease { dead: leader });
        }
        self.dead_leader = Some(DeadLeader { id: leader, at: now });
        match self.phase {
            Phase::Following { .. } => {
                self.clear_leader();
                self.pause_before_election(now, Duration::ZERO, Activity::Pausing);
            }
            Phase::Pausing { then: NextStep::Ask, .. } => self.shorten_pause(now),
            Phase::Asking { .. } => self.decide_once_all_peers_replied(now),
            Phase::Idle
            | Phase::Leading
            | Phase::Pausing { then: NextStep::Campaign, .. }
            | Phase::Deferring { .. }
            | Phase::Campaigning { .. } => {}
        }
    }

    fn resume_election_if_quorum_is_back(&mut self, now: Mono) {
        if matches!(self.phase, Phase::Pausing { why: Activity::NoMajority, .. }) && self.electorate.can_reach_quorum()
        {
            self.shorten_pause(now);
        }
    }

    fn send_to_peers(&mut self, message: Message, except: Option<Uuid>) {
        let peers: Vec<Uuid> = self.electorate.peers().filter(|id| Some(*id) != except).collect();
        for to in peers {
            self.push_output(Output::Send { to, message });
        }
    }

    pub(super) fn push_output(&mut self, output: Output) {
        if self.outputs.len() >= MAX_QUEUED_OUTPUTS + self.electorate.len() {
            let oldest = self.outputs.iter().position(|output| matches!(output, Output::Send { .. }));
            self.outputs.remove(oldest.unwrap_or(0));
        }
        self.outputs.push_back(output);
    }
}
