//! SWIM membership as a sans-IO state machine.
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
//! The code is organized as follows:
//!
//! | module | contains |
//! |---|---|
//! | `io`, `event` | inputs, outputs, events and counters |
//! | `config` | the protocol's parameters |
//! | `membership` | the replicated member list, refutation, joining and leaving |
//! | `detection` | failure detection: probes, timeouts and suspicions |
//! | `gossip` | dissemination over UDP, and packet encryption |
//! | `anti_entropy` | exchanges of the full state, or of its differences, over streams |
//! | `view`, `metrics` | read access for the application |
//! | `wire` | the wire format |
//!
//! The protocol follows A. Das, I. Gupta, A. Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group
//! Membership Protocol", 2002, and A. Dadgar, J. Phillips, J. Currey, "Lifeguard: Local Health Awareness for More
//! Accurate Failure Detection", 2018. Incarnation numbers are timestamps of a hybrid logical clock.

#![doc = include_str!("protocol.md")]

mod anti_entropy;
mod config;
mod detection;
mod event;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz;
mod gossip;
mod io;
mod membership;
mod metrics;
#[cfg(test)]
mod tests;
mod timer;
mod view;
pub mod wire;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use anti_entropy::differences::DigestTracker;
use anti_entropy::exchange::Exchanges;
use anti_entropy::merge::MergeQueue;
#[cfg(feature = "sim")]
pub(crate) use config::SUSPICION_MAX_MULTIPLIER;
pub use config::{Config, ConfigError, Lifeguard, Parameters};
use config::{HEALTH_MAX, MAX_MEMBERS};
use detection::health::HealthScore;
use detection::probe::Probes;
use detection::probe_order::ProbeOrder;
use detection::relay::RelayedProbes;
use detection::round_trips::OverallRoundTrips;
use detection::suspicion::Suspicions;
pub use event::Event;
use gossip::buffers::Buffers;
use gossip::dissemination::Dissemination;
use gossip::seal::PacketCrypto;
use gossip::seen::DuplicateFilter;
pub use io::{Input, MAX_BROADCAST, MAX_MESSAGE, MAX_SEEDS, Output, Refused, State, Stats, StreamId};
use membership::apply::{MemberHistory, PeerStats};
use membership::hlc::Hlc;
pub use membership::hlc::HlcTimestamp;
#[cfg(feature = "sim")]
pub use membership::known::KnownMembers;
use membership::leave::LeaveState;
pub use membership::member::{Identity, Member, MemberState};
pub use membership::outsiders::{Affiliation, MemberFilter};
use membership::own::LocalMember;
use membership::seeds::Seeds;
use membership::table::{Slot, Table};
use metrics::accusations::AccusationLog;
pub use metrics::accusations::{AccusationCounts, Accusations};
use metrics::estimates::LossEstimator;
pub use metrics::report::{Histogram, Report};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use timer::{Timer, Timers};
use uuid::Uuid;

use crate::time::{Mono, Now};

/// The SWIM state machine of one cluster member.
#[derive(Debug)]
pub struct Swim {
    parameters: Parameters,
    /// The capacity of the member table: [`MAX_MEMBERS`], or fewer in tests.
    max_members: usize,
    cluster: wire::ClusterHash,
    /// This member's identity. Its address and metadata change with [`Input::Address`] and [`Input::Metadata`].
    identity: Identity,
    rng: Xoshiro256PlusPlus,
    clock: Hlc,
    timers: Timers,
    outputs: VecDeque<Output>,
    stats: Stats,

    /// The replicated member list. The local member's row contains only statements that this member issued itself.
    table: Table,
    /// Local statistics, which are not gossiped, about the members that have contacted this member. Each of them has a
    /// row in `table`.
    peers: BTreeMap<Slot, PeerStats>,
    /// Local data, which is not gossiped, about the members that were removed or restarted. Each of them has a row in
    /// `table`.
    records: BTreeMap<Uuid, MemberHistory>,
    /// The members in state [`MemberState::Failed`].
    failed: BTreeSet<Uuid>,
    filter: Option<MemberFilter>,
    /// The processes that `filter` has recently kept out of `table`.
    outsiders: BTreeMap<Uuid, Member>,
    own: LocalMember,
    seeds: Seeds,
    leaving: LeaveState,

    probe_order: ProbeOrder,
    probes: Probes,
    relayed_probes: RelayedProbes,
    suspicions: Suspicions,
    health: HealthScore,
    /// Round-trip times across all members. Per-member times are in [`PeerStats`].
    round_trips: OverallRoundTrips,
    loss: LossEstimator,
    accusation_log: AccusationLog,

    dissemination: Dissemination,
    /// Whether [`Timer::Gossip`] is set. It stays set while there is something to send.
    gossip_scheduled: bool,
    /// Whether the gossip queues ran empty after the last gossip round.
    gossip_idle: bool,
    /// The ids of the broadcasts already received, used to drop duplicates.
    seen_broadcasts: DuplicateFilter,
    next_broadcast: u64,
    crypto: PacketCrypto,
    buffers: Buffers,

    exchanges: Exchanges,
    merge_queue: MergeQueue,
    digest_tracker: DigestTracker,
}

impl Swim {
    /// Creates a member. `seed` initializes the random number generator: the same seed and inputs give the same
    /// outputs, so each member needs a different seed.
    ///
    /// # Errors
    /// If the configuration or the identity is invalid.
    pub fn new(config: Config, identity: Identity, seed: u64, now: Now) -> Result<Self, ConfigError> {
        let mut swim = Self::new_without_timestamp(config, identity, seed, now)?;
        swim.request_new_timestamp(now);
        Ok(swim)
    }

    fn new_without_timestamp(config: Config, identity: Identity, seed: u64, now: Now) -> Result<Self, ConfigError> {
        config.validate()?;
        identity.validate(now.wall)?;
        let parameters = config.parameters;
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut swim = Self {
            parameters,
            max_members: MAX_MEMBERS,
            cluster: wire::ClusterHash::from_name(&config.cluster),
            clock: Hlc::new(identity.last_timestamp),
            timers: Timers::default(),
            outputs: VecDeque::new(),
            stats: Stats::default(),
            table: Table::default(),
            peers: BTreeMap::new(),
            records: BTreeMap::new(),
            failed: BTreeSet::new(),
            filter: None,
            outsiders: BTreeMap::new(),
            own: LocalMember::default(),
            seeds: Seeds::default(),
            leaving: LeaveState::No,
            probe_order: ProbeOrder::default(),
            probes: Probes::new(rng.random()),
            relayed_probes: RelayedProbes::default(),
            suspicions: Suspicions::default(),
            health: HealthScore::new(if parameters.lifeguard.probe { HEALTH_MAX } else { 0 }),
            round_trips: OverallRoundTrips::new(),
            loss: LossEstimator::default(),
            accusation_log: AccusationLog::default(),
            dissemination: Dissemination::default(),
            gossip_scheduled: false,
            gossip_idle: true,
            seen_broadcasts: DuplicateFilter::default(),
            next_broadcast: 0,
            crypto: PacketCrypto::default(),
            buffers: Buffers::default(),
            exchanges: Exchanges::default(),
            merge_queue: MergeQueue::default(),
            digest_tracker: DigestTracker::default(),
            identity,
            rng,
        };
        // Randomize the first deadlines, so that members that start together don't act in lockstep.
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
    /// If the application's request is invalid, in which case nothing has changed. Inputs from the network never cause
    /// errors.
    pub fn handle(&mut self, now: Now, input: Input) -> Result<(), Refused> {
        let mut result = Ok(());
        match input {
            Input::Tick => {}
            Input::Datagram { from, bytes } => self.handle_datagram(now, from, bytes),
            Input::Frame { stream, bytes } => self.handle_frame(now, stream, bytes),
            Input::StreamClosed { stream } => self.handle_stream_closed(stream),
            Input::TimestampPersisted { timestamp } => self.handle_timestamp_persisted(now, timestamp),
            Input::Seeds(addresses) => self.handle_seeds(now, addresses),
            Input::Metadata(metadata) => result = self.set_own_metadata(now, metadata),
            Input::Address(address) => result = self.set_own_address(now, address),
            Input::Exchange(address) => {
                result = self.refuse_if_leaving().map(|()| self.exchange_full_state(now, address, None));
            }
            Input::Broadcast(payload) => result = self.start_broadcast(now, payload),
            Input::Message { to, payload } => result = self.send_message(now, to, payload),
            Input::Keys(ring) => self.crypto.set_keyring(ring, self.identity.boot, &mut self.rng),
            Input::Leave => self.handle_leave(now),
        }
        // Fire timers after handling the input, so that an ack that was waiting in the socket during a process pause
        // still counts.
        while let Some((due, timer)) = self.timers.pop_due(now.mono) {
            self.handle_timer(now, due, timer);
        }
        self.schedule_gossip(now);
        result
    }

    /// Returns the next output. Call this until it returns `None`.
    pub fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns when the next [`Input::Tick`] is due, or `None` after the member has left.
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
        if !enabled || self.dissemination.is_empty() || self.probe_order.is_empty() || self.leaving.is_finished() {
            self.gossip_idle = true;
            return;
        }
        self.gossip_scheduled = true;
        let mut wait = self.add_jitter(self.parameters.gossip_interval);
        if std::mem::take(&mut self.gossip_idle) {
            // The gossip timer was idle, so wait only a random fraction of the interval, as if the timer had kept
            // running. If every member waited a full interval, an update would take 50 % longer to spread (benchmark
            // `gossip/convergence`).
            wait = wait.mul_f64(self.rng.random_range(0.0..1.0));
        }
        self.timers.set(now.mono + wait, Timer::Gossip);
    }

    /// Returns the timers that have a fixed interval. The probe timer is not among them, because its interval varies
    /// with the health score.
    fn periodic_timers(&self) -> [(Duration, Timer); 3] {
        [
            (self.parameters.exchange_interval, Timer::Exchange),
            (self.parameters.dead_probe_interval, Timer::DeadProbe),
            (self.sweep_interval(), Timer::Sweep),
        ]
    }

    fn handle_timer(&mut self, now: Now, due: Mono, timer: Timer) {
        // Reschedule from now, not from the deadline, so that a suspended process does not catch up on missed
        // intervals.
        if let Some((every, _)) = self.periodic_timers().into_iter().find(|(_, periodic)| *periodic == timer) {
            let every = self.add_jitter(every);
            self.timers.set(now.mono + every, timer);
        }
        match timer {
            Timer::Probe => self.begin_protocol_period(now, due),
            Timer::ProbeTimeout { seq } => self.probe_indirectly(now, seq),
            Timer::ProbeEnds { seq } => self.end_probe(now, due, seq),
            Timer::RelayNack { seq } => self.send_nack(now, seq),
            Timer::RelayEnds { seq } => self.relayed_probes.remove(seq),
            Timer::SuspicionEnds { id, timestamp } => self.handle_suspicion_timeout(now, due, id, timestamp),
            Timer::Gossip => {
                self.gossip_scheduled = false;
                self.run_gossip_round(now);
            }
            Timer::Exchange => self.exchange_with_random_member(now),
            Timer::DeadProbe => self.probe_failed_member(now),
            Timer::Seeds { round } => self.contact_seeds(now, round),
            Timer::StreamEnds { stream } => self.handle_exchange_timeout(stream),
            Timer::Merge => self.merge_next_batch(now),
            Timer::Refute => self.refute_if_accused(now),
            Timer::Sweep => self.delete_expired_records(now),
            Timer::LeaveEnds => self.finish_leave(),
        }
    }

    /// Adds up to 10 % of jitter in either direction, so that members do not synchronize.
    fn add_jitter(&mut self, duration: Duration) -> Duration {
        duration.saturating_mul(self.rng.random_range(900..=1_100)) / 1_000
    }

    fn emit_event(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }
}
