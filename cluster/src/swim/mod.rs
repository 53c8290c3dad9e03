//! SWIM membership as a core without I/O.
//!
//! ```no_run
//! # use muster_cluster::{swim::*, time::Now};
//! # fn clock() -> Now { unimplemented!() }
//! # fn perform(output: Output) {}
//! # fn next_input(until: Option<muster_cluster::time::Mono>) -> Input { unimplemented!() }
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let identity: Identity = unimplemented!();
//! let mut swim = Swim::new(Config::lan("muster"), identity, 42, clock())?;
//! loop {
//!     while let Some(output) = swim.poll() {
//!         perform(output);
//!     }
//!     let input = next_input(swim.next_deadline()); // `Input::Tick` when the deadline came first
//!     swim.handle(clock(), input)?;
//! }
//! # }
//! ```
//!
//! Where to read on:
//!
//! | file | contains |
//! |---|---|
//! | `io` | inputs, outputs and counters |
//! | `config` | the protocol's parameters |
//! | `lww`, `hlc`, `table` | the replicated data: a row for each member, and the clock that orders changes |
//! | `membership` | how a statement about another member is applied |
//! | `own` | how a statement about this member is answered: refutation, rollback, duplicates |
//! | `probe`, `relay`, `stream_probe`, `roster` | failure detection: probes |
//! | `round_trips`, `health`, `suspicion` | failure detection: time-outs |
//! | `gossip`, `dissemination`, `updates`, `seen` | dissemination: packets, queues, user broadcasts |
//! | `seal`, `buffers` | encryption of packets, and their buffers |
//! | `exchange`, `differences`, `digest`, `merge` | anti-entropy: the full state or its differences over streams |
//! | `seeds`, `leave` | joining and leaving |
//! | `view`, `report`, `ledger`, `estimates` | what a program can read |
//! | `wire` | the wire format |
//!
//! The protocol is that of A. Das, I. Gupta, A. Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process
//! Group Membership Protocol", 2002, and of A. Dadgar, J. Phillips, J. Currey, "Lifeguard: Local Health Awareness for
//! More Accurate Failure Detection", 2018. Incarnation numbers are stamps of a hybrid logical clock.

#![doc = include_str!("protocol.md")]

mod buffers;
mod config;
#[cfg(test)]
mod detection_tests;
mod differences;
mod digest;
mod dissemination;
mod estimates;
mod event;
mod exchange;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz;
mod gossip;
mod health;
mod hlc;
mod io;
#[cfg(feature = "sim")]
mod known;
mod leave;
mod ledger;
mod lww;
mod member;
mod membership;
mod merge;
mod own;
mod probe;
mod relay;
mod report;
mod roster;
mod round_trips;
mod seal;
mod seeds;
mod seen;
mod stream_probe;
mod suspicion;
mod table;
#[cfg(test)]
mod tests;
mod timer;
mod updates;
mod view;
pub mod wire;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use buffers::Buffers;
#[cfg(feature = "sim")]
pub(crate) use config::SUSPICION_MAX_MULTIPLIER;
pub use config::{Config, ConfigError, Lifeguard, Parameters};
use config::{HEALTH_MAX, MAX_MEMBERS};
use differences::Comparison;
use dissemination::Dissemination;
use estimates::Loss;
pub use event::Event;
use exchange::Exchanges;
use health::Health;
use hlc::Hlc;
pub use hlc::Stamp;
pub use io::{Input, MAX_BROADCAST, MAX_MESSAGE, MAX_SEEDS, Output, Refused, State, Stats, StreamId};
#[cfg(feature = "sim")]
pub use known::KnownMembers;
use leave::Leaving;
use ledger::Ledger;
pub use ledger::{Accusations, Verdicts};
pub use member::{Identity, Member, MemberState};
use membership::{Peer, Record};
use merge::MergeQueue;
use own::Own;
use probe::Probes;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use relay::RelayedProbes;
pub use report::{Histogram, Report};
use roster::Roster;
use round_trips::Overall;
use seal::Seals;
use seeds::Seeds;
use seen::Seen;
use suspicion::Suspicions;
use table::{Slot, Table};
use timer::{Timer, Timers};
use uuid::Uuid;

use crate::time::{Mono, Now};

/// A member of a cluster, as a state machine.
#[derive(Debug)]
pub struct Swim {
    parameters: Parameters,
    /// [`MAX_MEMBERS`], or fewer in tests.
    max_members: usize,
    cluster: wire::ClusterHash,
    /// The address and the metadata change with [`Input::Address`] and [`Input::Metadata`].
    identity: Identity,
    rng: Xoshiro256PlusPlus,
    clock: Hlc,
    timers: Timers,
    outputs: VecDeque<Output>,
    stats: Stats,

    /// The replicated data. The row of this member contains its own statements only.
    table: Table,
    /// Local data about members that have contacted this one. Each has a row in `table`.
    peers: BTreeMap<Slot, Peer>,
    /// Local data about members that were removed or restarted. Each has a row in `table`.
    records: BTreeMap<Uuid, Record>,
    /// The members in state [`MemberState::Failed`].
    failed: BTreeSet<Uuid>,
    own: Own,
    seeds: Seeds,
    leaving: Leaving,

    roster: Roster,
    probes: Probes,
    relayed_probes: RelayedProbes,
    suspicions: Suspicions,
    health: Health,
    /// Round trips with all members. Those with each member are in its [`Peer`].
    round_trips: Overall,
    loss: Loss,
    ledger: Ledger,

    dissemination: Dissemination,
    /// Whether [`Timer::Gossip`] is set. It is while there is something to send.
    gossip_scheduled: bool,
    /// Whether there was nothing to send since the last tick.
    gossip_idle: bool,
    /// The broadcasts that have arrived.
    seen: Seen,
    next_broadcast: u64,
    seals: Seals,
    buffers: Buffers,

    exchanges: Exchanges,
    merge_queue: MergeQueue,
    comparison: Comparison,
}

impl Swim {
    /// A member that is about to start. The same `seed` and inputs give the same outputs. Different members need
    /// different seeds.
    ///
    /// # Errors
    /// The configuration or the identity is not usable.
    pub fn new(config: Config, identity: Identity, seed: u64, now: Now) -> Result<Self, ConfigError> {
        let mut swim = Self::build(config, identity, seed, now)?;
        swim.request_stamp(now);
        Ok(swim)
    }

    fn build(config: Config, identity: Identity, seed: u64, now: Now) -> Result<Self, ConfigError> {
        config.validate()?;
        identity.validate(now.wall)?;
        let parameters = config.parameters;
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut swim = Self {
            parameters,
            max_members: MAX_MEMBERS,
            cluster: wire::ClusterHash::of(&config.cluster),
            clock: Hlc::new(identity.last_stamp),
            timers: Timers::default(),
            outputs: VecDeque::new(),
            stats: Stats::default(),
            table: Table::default(),
            peers: BTreeMap::new(),
            records: BTreeMap::new(),
            failed: BTreeSet::new(),
            own: Own::default(),
            seeds: Seeds::default(),
            leaving: Leaving::No,
            roster: Roster::default(),
            probes: Probes::new(rng.random()),
            relayed_probes: RelayedProbes::default(),
            suspicions: Suspicions::default(),
            health: Health::new(if parameters.lifeguard.probe { HEALTH_MAX } else { 0 }),
            round_trips: Overall::new(),
            loss: Loss::default(),
            ledger: Ledger::default(),
            dissemination: Dissemination::default(),
            gossip_scheduled: false,
            gossip_idle: true,
            seen: Seen::default(),
            next_broadcast: 0,
            seals: Seals::default(),
            buffers: Buffers::default(),
            exchanges: Exchanges::default(),
            merge_queue: MergeQueue::default(),
            comparison: Comparison::default(),
            identity,
            rng,
        };
        // Members that start together get different phases.
        let probe = (parameters.probe_interval, Timer::Probe);
        for (every, timer) in [probe].into_iter().chain(swim.periodic_timers()) {
            let first = every.mul_f64(swim.rng.random_range(0.0..1.0));
            swim.timers.set(now.mono + first, timer);
        }
        Ok(swim)
    }

    /// Handles an input.
    ///
    /// # Errors
    /// The program's request is impossible and changed nothing. Inputs from the network never cause errors.
    pub fn handle(&mut self, now: Now, input: Input) -> Result<(), Refused> {
        let mut result = Ok(());
        match input {
            Input::Tick => {}
            Input::Datagram { from, bytes } => self.handle_datagram(now, from, bytes),
            Input::Frame { stream, bytes } => self.handle_frame(now, stream, bytes),
            Input::StreamClosed { stream } => self.handle_stream_closed(stream),
            Input::StampPersisted { stamp } => self.handle_stamp_persisted(now, stamp),
            Input::Seeds(addresses) => self.handle_seeds(now, addresses),
            Input::Metadata(metadata) => result = self.handle_metadata(now, metadata),
            Input::Address(address) => result = self.handle_address(now, address),
            Input::Broadcast(payload) => result = self.start_broadcast(now, payload),
            Input::Message { to, payload } => result = self.send_message(now, to, payload),
            Input::Keys(ring) => self.seals.set(ring, self.identity.boot, &mut self.rng),
            Input::Leave => self.handle_leave(now),
        }
        // Timers come after the input. After a pause of the process, an ack that waited in the socket then still
        // counts.
        while let Some((due, timer)) = self.timers.pop_due(now.mono) {
            self.handle_timer(now, due, timer);
        }
        self.schedule_gossip(now);
        result
    }

    /// The next output, until there is none.
    pub fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When the core needs the next [`Input::Tick`]. None after the member has left.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Mono> {
        self.timers.next_deadline()
    }

    /// Sets the gossip timer if there is something to send.
    fn schedule_gossip(&mut self, now: Now) {
        if self.gossip_scheduled {
            return;
        }
        let enabled = self.parameters.gossip_fanout > 0 || self.leaving.has_begun();
        if !enabled || self.dissemination.is_empty() || self.roster.is_empty() || self.leaving.is_over() {
            self.gossip_idle = true;
            return;
        }
        self.gossip_scheduled = true;
        let mut wait = self.jittered(self.parameters.gossip_interval);
        if std::mem::take(&mut self.gossip_idle) {
            // A random phase, as if the timer had been running. With a full interval at every member, an update would
            // take half as long again to reach all of them (benchmark `gossip/convergence`).
            wait = wait.mul_f64(self.rng.random_range(0.0..1.0));
        }
        self.timers.set(now.mono + wait, Timer::Gossip);
    }

    /// The timers with a fixed interval. That of probes depends on the health score.
    fn periodic_timers(&self) -> [(Duration, Timer); 3] {
        [
            (self.parameters.exchange_interval, Timer::Exchange),
            (self.parameters.dead_probe_interval, Timer::DeadProbe),
            (self.sweep_interval(), Timer::Sweep),
        ]
    }

    fn handle_timer(&mut self, now: Now, due: Mono, timer: Timer) {
        // Counted from now, not from the deadline, so that a suspended process does not catch up on missed intervals.
        if let Some((every, _)) = self.periodic_timers().into_iter().find(|(_, periodic)| *periodic == timer) {
            let every = self.jittered(every);
            self.timers.set(now.mono + every, timer);
        }
        match timer {
            Timer::Probe => self.begin_period(now, due),
            Timer::ProbeTimeout { seq } => self.probe_indirectly(now, seq),
            Timer::ProbeEnds { seq } => self.end_probe(now, due, seq),
            Timer::RelayNack { seq } => self.send_nack(now, seq),
            Timer::RelayEnds { seq } => self.relayed_probes.end(seq),
            Timer::SuspicionEnds { id, stamp } => self.handle_suspicion_timeout(now, due, id, stamp),
            Timer::Gossip => {
                self.gossip_scheduled = false;
                self.gossip(now);
            }
            Timer::Exchange => self.exchange_with_random_member(now),
            Timer::DeadProbe => self.probe_failed_member(now),
            Timer::Seeds { round } => self.contact_seeds(now, round),
            Timer::StreamEnds { stream } => self.handle_exchange_timeout(stream),
            Timer::Merge => self.merge_slice(now),
            Timer::Refute => self.refute(now),
            Timer::Sweep => self.sweep(now),
            Timer::LeaveEnds => self.finish_leave(),
        }
    }

    /// Adds up to 10 % in either direction, so that members do not synchronise.
    fn jittered(&mut self, duration: Duration) -> Duration {
        duration.saturating_mul(self.rng.random_range(900..=1_100)) / 1_000
    }

    fn event(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }
}
