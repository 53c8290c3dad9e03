//! The state of an election core, and how it reacts to the caller's reports and to timers.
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
//! `bully.rs` handles the messages between cores and decides whether to campaign. `waits.rs` computes the waits.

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

/// The maximum number of outputs that wait for [`Election::poll`], besides one message to each peer. If the queue is
/// full, the oldest message is dropped. That happens only if the caller stops polling.
const QUEUE: usize = 256;

#[derive(Clone, Debug)]
pub(super) enum Phase {
    Idle,
    /// This node follows a leader. It gives the leader up `stagger` later than its peers may.
    Following {
        stagger: Duration,
    },
    Leading,
    /// This node waits before its next step.
    Pausing {
        until: Mono,
        then: Next,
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
        then: Next,
    },
    /// The caller runs a vote.
    Campaigning {
        until: Mono,
    },
}

/// The step after a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Ask,
    Campaign,
}

/// A leader that is certainly dead.
#[derive(Clone, Copy, Debug)]
pub(super) struct Death {
    pub(super) id: Uuid,
    pub(super) at: Mono,
}

/// The election core of one node. The [module](super) shows how to drive it.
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
    /// The last leader, even after this node has given it up.
    pub(super) last_leader: Option<Uuid>,
    /// When the leader was last heard from.
    heard: Mono,
    /// The leader has sent a heartbeat, and not only announced its victory.
    confirmed: bool,
    /// Gossip or a peer suspects the leader.
    suspected: bool,
    pub(super) death: Option<Death>,
    /// Failed attempts since the last leader.
    pub(super) attempts: u32,
    /// How often a wait for others has timed out since the last confirmed leader. The others may only be slow.
    pub(super) timeouts: u32,
    /// How long a sync of this node's disk takes.
    pub(super) sync_time: Duration,
    /// See [`Input::RoundTrip`].
    pub(super) round_trip: Duration,
    /// This node has used the fallback wait since the last leader. It does not use it twice.
    pub(super) fell_back: bool,
    /// The number of the last question.
    pub(super) round: u64,
    pub(super) phase: Phase,
    outputs: VecDeque<Output>,
}

impl Election {
    /// A core for the node `me`, with an empty electorate. It does nothing before [`Input::Start`].
    pub fn new(me: Uuid, config: Config) -> Result<Self, ConfigError> {
        config.validate()?;
        let mut rng = StdRng::seed_from_u64(config.seed);
        // A random start, so that answers to a question from before a restart do not match.
        let round = rng.random::<u64>() >> 1;
        Ok(Self {
            config,
            rng,
            started: false,
            electorate: Electorate::new(me),
            rank: Rank::of_id(me),
            term: 0,
            leader: None,
            last_leader: None,
            heard: Mono::default(),
            confirmed: false,
            suspected: false,
            death: None,
            attempts: 0,
            timeouts: 0,
            sync_time: Duration::ZERO,
            round_trip: Duration::ZERO,
            fell_back: false,
            round,
            phase: Phase::Idle,
            outputs: VecDeque::new(),
        })
    }

    /// Handles one event. If `now` goes back, the core only waits longer.
    pub fn handle(&mut self, now: Mono, input: Input) {
        match input {
            Input::Start => self.start(now),
            Input::Message { from, message } => self.handle_message(now, from, message),
            Input::Electorate(members) => self.handle_electorate(now, members),
            Input::Majority(majority) => {
                self.electorate.set_majority(majority);
                self.hurry_if_majority_is_back(now);
            }
            Input::Rank { freshness, priority } => self.rank = Rank { freshness, priority, id: self.rank.id },
            Input::SyncTime(time) => self.sync_time = time,
            Input::RoundTrip(time) => self.round_trip = time,
            Input::LeaderHeard { leader, term } => {
                if self.follow(now, leader, term) {
                    self.confirm_leader();
                }
            }
            Input::LeaderSuspected { leader } => self.suspect(leader),
            Input::LeaderDead { leader } => self.handle_death(now, leader),
            Input::Reachable { peer, reachable } => {
                self.electorate.set_reachable(peer, reachable);
                self.hurry_if_majority_is_back(now);
            }
            Input::Won { term } => self.handle_victory(term),
            Input::CampaignFailed => {
                if matches!(self.phase, Phase::Campaigning { .. }) {
                    self.back_off(now, Activity::Pausing);
                }
            }
            Input::SteppedDown => {
                if matches!(self.phase, Phase::Leading) {
                    self.forget_leader();
                    self.listen(now);
                }
            }
            Input::Tick => self.handle_tick(now),
        }
    }

    /// Returns the next piece of work. After each [`Election::handle`], call it until it returns `None`.
    pub fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When the next [`Input::Tick`] is due. Every input may change this.
    pub fn next_deadline(&self) -> Option<Mono> {
        match self.phase {
            Phase::Idle | Phase::Leading => None,
            Phase::Following { stagger } => {
                let silence = if self.suspected { self.config.lease } else { self.config.window() };
                Some(self.heard + self.wait_for_leader(silence) + stagger)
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

    /// The current activity of the core.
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
        // A node alone may have won before it was started.
        if matches!(self.phase, Phase::Idle) {
            self.listen(now);
        }
    }

    /// Waits for the heartbeat of an existing leader before the first question.
    fn listen(&mut self, now: Mono) {
        if !self.electorate.includes_me() {
            self.phase = Phase::Idle;
            return;
        }
        let wait = if self.electorate.is_me_alone() { Duration::ZERO } else { self.config.window() + self.stagger() };
        self.phase = Phase::Pausing { until: now + wait, then: Next::Ask, why: Activity::Listening };
    }

    fn handle_electorate(&mut self, now: Mono, members: BTreeSet<Uuid>) {
        self.electorate.replace(members);
        if !self.started {
            return;
        }
        let is_voter = self.electorate.includes_me();
        match self.phase {
            Phase::Idle if is_voter => self.listen(now),
            // The caller's vote decides when a removed leader has to stop.
            Phase::Idle | Phase::Leading => {}
            Phase::Following { .. } => {
                if let Some(leader) = self.leader.filter(|leader| !self.electorate.contains(*leader)) {
                    self.suspect(leader);
                }
            }
            Phase::Pausing { .. } | Phase::Asking { .. } | Phase::Deferring { .. } | Phase::Campaigning { .. } => {
                if !is_voter {
                    self.phase = Phase::Idle;
                } else if self.electorate.is_me_alone() {
                    self.pause(now, Duration::ZERO, Activity::Pausing);
                }
            }
        }
        self.hurry_if_majority_is_back(now);
    }

    fn handle_tick(&mut self, now: Mono) {
        // Each step may set a timer that is already due. A node alone takes three steps at once: listen, ask, campaign.
        for _ in 0..4 {
            if self.next_deadline().is_none_or(|at| at > now) {
                return;
            }
            match self.phase {
                Phase::Idle | Phase::Leading => {}
                Phase::Following { .. } => {
                    self.timeouts = self.timeouts.saturating_add(u32::from(!self.confirmed));
                    self.forget_leader();
                    self.ask(now);
                }
                Phase::Asking { .. } => self.decide(now),
                Phase::Pausing { then, .. } | Phase::Deferring { then, .. } => match then {
                    Next::Ask => self.ask(now),
                    Next::Campaign => self.campaign(now),
                },
                Phase::Campaigning { .. } => {
                    self.timeouts = self.timeouts.saturating_add(1);
                    self.back_off(now, Activity::Pausing);
                }
            }
        }
    }

    pub(super) fn forget_leader(&mut self) {
        self.suspected = false;
        self.leader = None;
    }

    /// Asks all peers for their ranks.
    pub(super) fn ask(&mut self, now: Mono) {
        if !self.electorate.includes_me() {
            self.phase = Phase::Idle;
        } else if self.electorate.is_me_alone() {
            self.campaign(now);
        } else if !self.electorate.reaches_majority() {
            self.pause(now, self.config.window(), Activity::NoMajority);
        } else {
            self.round = self.round.wrapping_add(1);
            self.phase = Phase::Asking { until: now + self.wait_for_answers(), answers: BTreeMap::new() };
            let dead = self.death.map(|death| death.id);
            let message = Message::Election { round: self.round, term: self.term, rank: self.rank };
            self.send_to_peers(message, dead);
            // The only other voter may be the dead one.
            self.decide_if_all_answered(now);
        }
    }

    /// Tells the caller to run a vote.
    pub(super) fn campaign(&mut self, now: Mono) {
        if self.electorate.reaches_majority() {
            self.phase = Phase::Campaigning { until: now + self.wait_for_vote(self.config.campaign()) };
            self.push(Output::Campaign);
        } else {
            self.pause(now, self.config.window(), Activity::NoMajority);
        }
    }

    /// This node won a vote.
    fn handle_victory(&mut self, term: u64) {
        let is_new = term > self.term || (term == self.term && self.leader.is_none());
        if is_new {
            self.accept(self.rank.id, term);
            self.confirm_leader();
            self.phase = Phase::Leading;
            self.send_to_peers(Message::Victory { term, rank: self.rank }, None);
        }
    }

    /// Follows a leader that was heard from, unless the report is outdated. Returns whether this node follows it now.
    pub(super) fn follow(&mut self, now: Mono, leader: Uuid, term: u64) -> bool {
        // A heartbeat may arrive late from the socket of a dead leader.
        let died_recently = self
            .death
            .is_some_and(|death| death.id == leader && term <= self.term && now < death.at + self.config.heartbeat * 2);
        // A vote elects one leader for each term, so a second one is a mistake of the sender.
        let is_second = term == self.term && self.leader.is_some_and(|current| current != leader);
        if leader == self.rank.id || term < self.term || died_recently || is_second {
            return false;
        }
        let is_known = self.leader == Some(leader) && self.term == term;
        if !is_known || !matches!(self.phase, Phase::Following { .. }) {
            self.accept(leader, term);
            self.phase = Phase::Following { stagger: self.stagger() };
        }
        self.heard = now;
        self.suspected = false;
        true
    }

    fn accept(&mut self, leader: Uuid, term: u64) {
        self.leader = Some(leader);
        self.last_leader = Some(leader);
        self.term = term;
        self.suspected = false;
        self.death = None;
        self.attempts = 0;
        self.confirmed = false;
        self.fell_back = false;
    }

    fn confirm_leader(&mut self) {
        self.confirmed = true;
        self.timeouts = 0;
    }

    /// Gossip or a peer suspects the leader, so this node waits for the lease only.
    pub(super) fn suspect(&mut self, leader: Uuid) {
        if self.leader == Some(leader) && matches!(self.phase, Phase::Following { .. }) && !self.suspected {
            self.suspected = true;
            self.phase = Phase::Following { stagger: self.stagger() };
        }
    }

    fn handle_death(&mut self, now: Mono, leader: Uuid) {
        let was_last = self.last_leader == Some(leader);
        let is_replaced = self.leader.is_some_and(|other| other != leader);
        if !was_last || is_replaced || matches!(self.phase, Phase::Leading) {
            return;
        }
        if self.death.is_none_or(|known| known.id != leader) {
            self.push(Output::DropLease { dead: leader });
        }
        self.death = Some(Death { id: leader, at: now });
        match self.phase {
            Phase::Following { .. } => {
                self.forget_leader();
                self.pause(now, Duration::ZERO, Activity::Pausing);
            }
            Phase::Pausing { then: Next::Ask, .. } => self.hurry(now),
            Phase::Asking { .. } => self.decide_if_all_answered(now),
            Phase::Idle
            | Phase::Leading
            | Phase::Pausing { then: Next::Campaign, .. }
            | Phase::Deferring { .. }
            | Phase::Campaigning { .. } => {}
        }
    }

    fn hurry_if_majority_is_back(&mut self, now: Mono) {
        if matches!(self.phase, Phase::Pausing { why: Activity::NoMajority, .. }) && self.electorate.reaches_majority()
        {
            self.hurry(now);
        }
    }

    fn send_to_peers(&mut self, message: Message, except: Option<Uuid>) {
        let peers: Vec<Uuid> = self.electorate.peers().filter(|id| Some(*id) != except).collect();
        for to in peers {
            self.push(Output::Send { to, message });
        }
    }

    pub(super) fn push(&mut self, output: Output) {
        if self.outputs.len() >= QUEUE + self.electorate.len() {
            let oldest = self.outputs.iter().position(|output| matches!(output, Output::Send { .. }));
            self.outputs.remove(oldest.unwrap_or(0));
        }
        self.outputs.push_back(output);
    }
}
