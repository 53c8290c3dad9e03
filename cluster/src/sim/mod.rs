//! A simulated network of members in virtual time (feature `sim`). The same seed gives the same run.
//!
//! ```text
//!    your test or benchmark: start, crash, cut links, ...       SimObserver: counts, records, checks
//!            |                                                     ^
//!   +--------v-----------------------------------------------------+---+
//!   | Sim: hosts (disk, clocks, process), streams, a queue of events      |
//!   |        Input |  ^ Output          Network: latency, loss, cuts     |
//!   |        the production state machine of each host                   |
//!   +--------------------------------------------------------------------+
//! ```
//!
//! The members run the production [`Swim`]. Only sockets, clocks and disks are simulated. All times and random
//! numbers follow from the seed, so a failed run can be repeated.
//!
//! ```
//! use std::time::Duration;
//! use muster_cluster::sim::Sim;
//! use muster_cluster::swim::Parameters;
//!
//! let mut sim = Sim::new(Parameters::LAN, 42, ());
//! for _ in 0..5 {
//!     sim.add_next_host();
//! }
//! let seeds = vec![sim.host(0).address];
//! (0..5).for_each(|host| sim.start(host, seeds.clone()));
//! sim.run(Duration::from_secs(5));
//! assert_eq!(sim.check_views_agree(), Ok(()));
//! ```
//!
//! Streams are simulated without the bytes of their prefaces and encryption, but the target and the key are checked.
//! Disks can be slow, lost or rolled back. Sockets and disks do not report errors.

pub mod checkers;
mod faults;
mod host;
mod network;
mod perform;
mod queue;
mod slices;
mod streams;
mod trial;
mod views;
mod watch;

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

pub use faults::Fault;
pub use host::{Clock, EPOCH_MS, Host};
use network::duration_to_nanos;
pub use network::{Latency, Network};
use perform::ScheduledEvent;
pub use queue::Queue;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use slices::ProcessState;
pub use slices::TimeSlices;
use streams::Streams;
pub use trial::{CONVERGES_WITHIN, Outcome, run_random_trial};
use uuid::Uuid;
pub use watch::{Observation, Recorder, SimObserver};

use crate::keyring::Keyring;
use crate::swim::{
    Config, ConfigError, HlcTimestamp, Identity, Input, KnownMembers, Output, Parameters, Refused, Swim,
};
use crate::time::Now;

/// The port of the hosts that [`Sim::add_next_host`] adds.
const PORT: u16 = 7_000;

/// A simulated network.
#[derive(Debug)]
pub struct Sim<W> {
    /// The parameters of members that are started from now on.
    pub parameters: Parameters,
    /// The network model. Tests may change its faults at any time.
    pub network: Network,
    /// How long a disk takes to fsync a timestamp.
    pub disk: Latency,
    /// The observer of the run.
    pub observer: W,
    hosts: Vec<Host>,
    /// The host that listens at each address.
    host_by_address: HashMap<SocketAddr, usize>,
    /// Nanoseconds since the start of the run.
    time: u64,
    queue: Queue<ScheduledEvent>,
    streams: Streams,
    rng: Xoshiro256PlusPlus,
    /// A reusable buffer for the outputs of one step.
    outputs: Vec<Output>,
    steps: u64,
}

impl<W: SimObserver> Sim<W> {
    /// Creates a simulation with no hosts. The same seed and the same calls always produce the same run.
    pub fn new(parameters: Parameters, seed: u64, watch: W) -> Self {
        Self {
            parameters,
            network: Network::default(),
            disk: Latency::LAN,
            observer: watch,
            hosts: Vec::new(),
            host_by_address: HashMap::new(),
            time: 0,
            queue: Queue::default(),
            streams: Streams::default(),
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            outputs: Vec::new(),
            steps: 0,
        }
    }

    /// Adds a host that is down and has an empty disk. Returns its number.
    pub fn add_host(&mut self, id: Uuid, address: SocketAddr) -> usize {
        self.hosts.push(Host::new(id, address));
        self.hosts.len() - 1
    }

    /// Adds a host with the next id and address. Host 0 has id 1 and `10.0.0.1:7000`.
    pub fn add_next_host(&mut self) -> usize {
        let number = u32::try_from(self.hosts.len() + 1).unwrap_or(u32::MAX);
        self.add_host(Uuid::from_u128(number.into()), Self::address_for_number(number))
    }

    /// Returns the simulated address with this number, counting from 1 for `10.0.0.1:7000`.
    #[must_use]
    pub fn address_for_number(number: u32) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::from(0x0a00_0000 | (number & 0x00ff_ffff)), PORT))
    }

    /// The number of hosts.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.hosts.len()
    }

    /// Whether there are no hosts.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.hosts.is_empty()
    }

    /// Returns the host with this number.
    ///
    /// # Panics
    /// If there is no host with this number. The same applies to every method that takes a host number.
    #[must_use]
    pub fn host(&self, host: usize) -> &Host {
        &self.hosts[host]
    }

    /// Returns a host mutably, so that a test can change its disk, its clock or its next address.
    pub fn host_mut(&mut self, host: usize) -> &mut Host {
        &mut self.hosts[host]
    }

    /// All hosts in order of their numbers.
    pub fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter()
    }

    /// The numbers of the hosts that are up.
    #[must_use]
    pub fn running_hosts(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|host| self.hosts[*host].is_up()).collect()
    }

    /// The virtual time since the start of the run.
    #[must_use]
    pub const fn time(&self) -> Duration {
        Duration::from_nanos(self.time)
    }

    /// Returns the current time as shown by a host's clocks.
    #[must_use]
    pub fn now(&self, host: usize) -> Now {
        self.hosts[host].clock.reading_at(self.time)
    }

    /// Returns how many inputs the members have handled, including ticks. This measures the cost of a run.
    #[must_use]
    pub const fn step_count(&self) -> u64 {
        self.steps
    }

    /// Returns the run's random number generator, so that a test can derive its faults from the same seed.
    pub const fn rng(&mut self) -> &mut Xoshiro256PlusPlus {
        &mut self.rng
    }

    /// Starts the member on a host, using the timestamp on the host's disk. If the member is already running, it is
    /// crashed first.
    pub fn start(&mut self, host: usize, seeds: Vec<SocketAddr>) {
        if self.hosts[host].is_up() {
            self.crash(host);
        }
        self.create_process(host);
        let keys = self.hosts[host].keys.clone();
        if !keys.has_no_keys() {
            let _ = self.submit_request(host, Input::Keys(keys));
        }
        // Ignore the result, because `Input::Seeds` never fails.
        let _ = self.submit_request(host, Input::Seeds(seeds));
    }

    /// Starts all hosts that are down as an already converged cluster. The observer sees the members start, but sees no
    /// join events.
    pub fn start_as_cluster(&mut self) {
        let hosts: Vec<usize> = (0..self.hosts.len()).filter(|host| !self.hosts[*host].is_up()).collect();
        let identities: Vec<Identity> = hosts
            .iter()
            .map(|host| {
                let timestamp = HlcTimestamp::from_wall(self.now(*host).wall).max(self.hosts[*host].disk.next());
                let boot = self.rng.random();
                let machine = &mut self.hosts[*host];
                machine.previous_disk = std::mem::replace(&mut machine.disk, timestamp);
                let id = machine.id;
                let address = machine.address;
                let metadata = machine.metadata.clone();
                Identity { id, boot, address, metadata, last_timestamp: timestamp }
            })
            .collect();
        let all = KnownMembers::new(&identities);
        for (host, identity) in hosts.into_iter().zip(identities) {
            let id = identity.id;
            let boot = identity.boot;
            let timestamp = identity.last_timestamp;
            let seed = self.rng.random();
            let now = self.now(host);
            self.install_process(host, boot, Swim::with_known_members(self.config(), identity, seed, now, &all));
            self.observer.observe(self.time(), &Observation::Persisted { host, id, timestamp });
            // Feed the member a first input, which also schedules its first timer.
            let keys = self.hosts[host].keys.clone();
            let _ = self.feed_input(host, if keys.has_no_keys() { Input::Tick } else { Input::Keys(keys) });
        }
    }

    /// Creates the member process on a host. The member's first outputs are executed together with those of its first
    /// input.
    fn create_process(&mut self, host: usize) {
        let seed = self.rng.random();
        let boot = self.rng.random();
        let now = self.now(host);
        let machine = &self.hosts[host];
        let id = machine.id;
        let address = machine.address;
        let metadata = machine.metadata.clone();
        let identity = Identity { id, boot, address, metadata, last_timestamp: machine.disk };
        self.install_process(host, boot, Swim::new(self.config(), identity, seed, now));
    }

    fn config(&self) -> Config {
        Config::lan("simulated").with_parameters(self.parameters)
    }

    fn install_process(&mut self, host: usize, boot: u64, made: Result<Swim, ConfigError>) {
        let machine = &mut self.hosts[host];
        machine.starts += 1;
        machine.left = false;
        match made {
            Ok(swim) => machine.swim = Some(swim),
            Err(error) => panic!("invalid configuration: {error}"),
        }
        let id = machine.id;
        self.host_by_address.insert(machine.address, host);
        self.observer.observe(self.time(), &Observation::Started { host, id, boot });
    }

    /// Kills the process on a host, leaving the host's disk intact.
    pub fn crash(&mut self, host: usize) {
        if !self.hosts[host].is_up() {
            return;
        }
        self.terminate_process(host);
        for other in self.streams.close_all_on_host(host) {
            if self.network.can_deliver_stream(host, other.host) {
                self.schedule_close_notification(other);
            }
        }
    }

    fn terminate_process(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        machine.terminate_process();
        if self.host_by_address.get(&machine.address) == Some(&host) {
            self.host_by_address.remove(&machine.address);
        }
        self.observer.observe(self.time(), &Observation::Ended { host });
    }

    /// Empties the disk of a host that is down.
    pub fn lose_disk(&mut self, host: usize) {
        self.hosts[host].disk = HlcTimestamp::ZERO;
    }

    /// Restores the disk of a host that is down to the state before its last fsync.
    pub fn roll_back_disk(&mut self, host: usize) {
        self.hosts[host].disk = self.hosts[host].previous_disk;
    }

    /// Passes an application request to the member on a host. Does nothing if the host is down.
    ///
    /// # Errors
    /// If the member rejects the request.
    pub fn submit_request(&mut self, host: usize, input: Input) -> Result<(), Refused> {
        if !self.hosts[host].is_up() {
            return Ok(());
        }
        if let Input::Address(address) = &input {
            self.host_by_address.insert(*address, host);
            let before = std::mem::replace(&mut self.hosts[host].address, *address);
            if before != *address && self.host_by_address.get(&before) == Some(&host) {
                self.host_by_address.remove(&before);
            }
        }
        self.observer.observe(self.time(), &Observation::RequestSubmitted { host, input: &input });
        self.feed_input(host, input)
    }

    /// Suspends a process, like SIGSTOP. Timers are delayed, and packets wait in the socket's buffer.
    pub fn pause(&mut self, host: usize) {
        self.set_process_state(host, ProcessState::Stopped);
    }

    /// Delays all packets from and to a process, while its timers continue.
    pub fn delay_packets(&mut self, host: usize) {
        self.set_process_state(host, ProcessState::Mute);
    }

    /// Ends a pause. The process first reads the packets that waited, and then its late timers expire.
    pub fn resume(&mut self, host: usize) {
        self.set_process_state(host, ProcessState::Running);
    }

    /// Whether a process is suspended or its packets are delayed.
    #[must_use]
    pub fn is_stalled(&self, host: usize) -> bool {
        matches!(self.hosts[host].process_state, ProcessState::Stopped | ProcessState::Mute)
    }

    /// Makes a process run in time slices, or continuously if `slices` is `None`. A restart also resets the process to
    /// continuous running.
    pub fn set_time_slices(&mut self, host: usize, slices: Option<TimeSlices>) {
        let machine = &mut self.hosts[host];
        machine.schedule_generation += 1;
        machine.slices = slices;
        match slices {
            Some(_) => {
                let plan = machine.schedule_generation;
                self.advance_time_slice(host, plan);
            }
            None => self.resume(host),
        }
    }

    /// Sets the drift of a host's monotonic and wall clocks, in parts per million.
    pub fn set_clock_drift(&mut self, host: usize, ppm: i64) {
        let time = self.time;
        self.hosts[host].clock.set_drift(time, ppm);
        self.schedule_wakeup(host);
    }

    /// Runs the simulation for this long.
    pub fn run(&mut self, duration: Duration) {
        let end = self.time.saturating_add(duration_to_nanos(duration));
        while let Some((at, due)) = self.queue.pop_due(end) {
            self.time = self.time.max(at);
            self.handle_scheduled_event(due);
        }
        self.time = end;
    }

    /// Runs the simulation until `done` returns true, checking it after every `step`. Returns false if that has not
    /// happened after the duration `max`.
    pub fn run_until(&mut self, max: Duration, step: Duration, mut done: impl FnMut(&Self) -> bool) -> bool {
        let end = self.time() + max;
        loop {
            if done(self) {
                return true;
            }
            if self.time() >= end {
                return false;
            }
            self.run(step.min(end - self.time()));
        }
    }

    /// Changes the keys of a host.
    pub fn set_keys(&mut self, host: usize, keys: Keyring) {
        self.hosts[host].keys = keys.clone();
        let _ = self.submit_request(host, Input::Keys(keys));
    }
}
