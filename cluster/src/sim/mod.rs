//! A simulated network of members in virtual time (feature `sim`). The same seed gives the same run.
//!
//! ```text
//!    your test or benchmark: start, crash, cut links, ...       Watch: counts, records, checks
//!            |                                                     ^
//!   +--------v-----------------------------------------------------+---+
//!   | Sim: hosts (disk, clocks, process), streams, a queue of events      |
//!   |        Input |  ^ Output          Network: latency, loss, cuts     |
//!   |        the production core of each host                            |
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
//!     sim.add_next();
//! }
//! let seeds = vec![sim.host(0).address];
//! (0..5).for_each(|host| sim.start(host, seeds.clone()));
//! sim.run(Duration::from_secs(5));
//! assert_eq!(sim.agree(), Ok(()));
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
use network::nanos;
pub use network::{Latency, Network};
use perform::Due;
pub use queue::Queue;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use slices::Hold;
pub use slices::Slices;
use streams::Streams;
pub use trial::{CONVERGES_WITHIN, Outcome, trial};
use uuid::Uuid;
pub use watch::{Observation, Record, Watch};

use crate::keyring::Keyring;
use crate::swim::{
    Config, ConfigError, HlcTimestamp, Identity, Input, KnownMembers, Output, Parameters, Refused, Swim,
};
use crate::time::Now;

/// The port of the hosts that [`Sim::add_next`] adds.
const PORT: u16 = 7_000;

/// A simulated network.
#[derive(Debug)]
pub struct Sim<W> {
    /// The parameters of members that are started from now on.
    pub parameters: Parameters,
    /// The network. Its faults can change at any time.
    pub network: Network,
    /// How long a disk takes to fsync a timestamp.
    pub disk: Latency,
    /// The observer of the run.
    pub watch: W,
    hosts: Vec<Host>,
    /// The host that listens at each address.
    listens: HashMap<SocketAddr, usize>,
    /// Nanoseconds since the start of the run.
    time: u64,
    queue: Queue<Due>,
    streams: Streams,
    rng: Xoshiro256PlusPlus,
    /// A reusable buffer.
    outputs: Vec<Output>,
    steps: u64,
}

impl<W: Watch> Sim<W> {
    /// A network without hosts. The same seed and calls give the same run.
    pub fn new(parameters: Parameters, seed: u64, watch: W) -> Self {
        Self {
            parameters,
            network: Network::default(),
            disk: Latency::LAN,
            watch,
            hosts: Vec::new(),
            listens: HashMap::new(),
            time: 0,
            queue: Queue::default(),
            streams: Streams::default(),
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            outputs: Vec::new(),
            steps: 0,
        }
    }

    /// Adds a host that is down and has an empty disk. Returns its number.
    pub fn add(&mut self, id: Uuid, address: SocketAddr) -> usize {
        self.hosts.push(Host::new(id, address));
        self.hosts.len() - 1
    }

    /// Adds a host with the next id and address. Host 0 has id 1 and `10.0.0.1:7000`.
    pub fn add_next(&mut self) -> usize {
        let number = u32::try_from(self.hosts.len() + 1).unwrap_or(u32::MAX);
        self.add(Uuid::from_u128(number.into()), Self::address(number))
    }

    /// The address with this number, from 1: `10.0.0.1:7000` and so on.
    #[must_use]
    pub fn address(number: u32) -> SocketAddr {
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

    /// A host.
    ///
    /// # Panics
    /// There is no host with this number. The same applies to every method that takes a host number.
    #[must_use]
    pub fn host(&self, host: usize) -> &Host {
        &self.hosts[host]
    }

    /// A host, for changes of its disk, clock or next address.
    pub fn host_mut(&mut self, host: usize) -> &mut Host {
        &mut self.hosts[host]
    }

    /// All hosts in order of their numbers.
    pub fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter()
    }

    /// The numbers of the hosts that are up.
    #[must_use]
    pub fn up(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|host| self.hosts[*host].is_up()).collect()
    }

    /// The virtual time since the start of the run.
    #[must_use]
    pub const fn time(&self) -> Duration {
        Duration::from_nanos(self.time)
    }

    /// The clocks of a host.
    #[must_use]
    pub fn now(&self, host: usize) -> Now {
        self.hosts[host].clock.now(self.time)
    }

    /// The number of inputs to members, including ticks. It measures the cost of a run.
    #[must_use]
    pub const fn steps(&self) -> u64 {
        self.steps
    }

    /// The random numbers of the run, for faults that follow from the same seed.
    pub const fn rng(&mut self) -> &mut Xoshiro256PlusPlus {
        &mut self.rng
    }

    /// Starts a member from its disk. If it is running, it crashes first.
    pub fn start(&mut self, host: usize, seeds: Vec<SocketAddr>) {
        if self.hosts[host].is_up() {
            self.crash(host);
        }
        self.create(host);
        let keys = self.hosts[host].keys.clone();
        if !keys.is_open() {
            let _ = self.ask(host, Input::Keys(keys));
        }
        // Seeds are never refused.
        let _ = self.ask(host, Input::Seeds(seeds));
    }

    /// Starts all hosts that are down as a cluster whose members know each other already. The observer is told only
    /// that they started.
    pub fn start_as_cluster(&mut self) {
        let hosts: Vec<usize> = (0..self.hosts.len()).filter(|host| !self.hosts[*host].is_up()).collect();
        let identities: Vec<Identity> = hosts
            .iter()
            .map(|host| {
                let timestamp = HlcTimestamp::at(self.now(*host).wall).max(self.hosts[*host].disk.next());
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
            self.put_in(host, boot, Swim::with_known_members(self.config(), identity, seed, now, &all));
            self.watch.note(self.time(), &Observation::Persisted { host, id, timestamp });
            // This also schedules its first timer.
            let keys = self.hosts[host].keys.clone();
            let _ = self.step(host, if keys.is_open() { Input::Tick } else { Input::Keys(keys) });
        }
    }

    /// Creates the process of a host. Its first outputs are performed with the next input.
    fn create(&mut self, host: usize) {
        let seed = self.rng.random();
        let boot = self.rng.random();
        let now = self.now(host);
        let machine = &self.hosts[host];
        let id = machine.id;
        let address = machine.address;
        let metadata = machine.metadata.clone();
        let identity = Identity { id, boot, address, metadata, last_timestamp: machine.disk };
        self.put_in(host, boot, Swim::new(self.config(), identity, seed, now));
    }

    fn config(&self) -> Config {
        Config::lan("simulated").with(self.parameters)
    }

    fn put_in(&mut self, host: usize, boot: u64, made: Result<Swim, ConfigError>) {
        let machine = &mut self.hosts[host];
        machine.starts += 1;
        machine.left = false;
        match made {
            Ok(swim) => machine.swim = Some(swim),
            Err(error) => panic!("invalid configuration: {error}"),
        }
        let id = machine.id;
        self.listens.insert(machine.address, host);
        self.watch.note(self.time(), &Observation::Started { host, id, boot });
    }

    /// Kills a process. Its disk remains.
    pub fn crash(&mut self, host: usize) {
        if !self.hosts[host].is_up() {
            return;
        }
        self.end(host);
        for other in self.streams.end_all(host) {
            if self.network.carries_stream(host, other.host) {
                self.close_later(other);
            }
        }
    }

    fn end(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        machine.end();
        if self.listens.get(&machine.address) == Some(&host) {
            self.listens.remove(&machine.address);
        }
        self.watch.note(self.time(), &Observation::Ended { host });
    }

    /// Empties the disk of a host that is down.
    pub fn lose_disk(&mut self, host: usize) {
        self.hosts[host].disk = HlcTimestamp::ZERO;
    }

    /// Restores the disk of a host that is down to the state before its last fsync.
    pub fn roll_back_disk(&mut self, host: usize) {
        self.hosts[host].disk = self.hosts[host].previous_disk;
    }

    /// Passes an application request to its member, if that is running.
    ///
    /// # Errors
    /// The core refused it.
    pub fn ask(&mut self, host: usize, input: Input) -> Result<(), Refused> {
        if !self.hosts[host].is_up() {
            return Ok(());
        }
        if let Input::Address(address) = &input {
            self.listens.insert(*address, host);
            let before = std::mem::replace(&mut self.hosts[host].address, *address);
            if before != *address && self.listens.get(&before) == Some(&host) {
                self.listens.remove(&before);
            }
        }
        self.watch.note(self.time(), &Observation::Asked { host, input: &input });
        self.step(host, input)
    }

    /// Suspends a process, like SIGSTOP. Timers are delayed, and packets wait in the socket's buffer.
    pub fn pause(&mut self, host: usize) {
        self.hold(host, Hold::Stopped);
    }

    /// Delays all packets from and to a process, while its timers continue.
    pub fn mute(&mut self, host: usize) {
        self.hold(host, Hold::Mute);
    }

    /// Ends a pause. The process first reads the packets that waited, and then its late timers expire.
    pub fn resume(&mut self, host: usize) {
        self.hold(host, Hold::None);
    }

    /// Whether a process is suspended or its packets are delayed.
    #[must_use]
    pub fn is_held(&self, host: usize) -> bool {
        matches!(self.hosts[host].hold, Hold::Stopped | Hold::Mute)
    }

    /// Makes a process run in time slices, or continuously again. A restart ends this, too.
    pub fn set_slices(&mut self, host: usize, slices: Option<Slices>) {
        let machine = &mut self.hosts[host];
        machine.plan += 1;
        machine.slices = slices;
        match slices {
            Some(_) => {
                let plan = machine.plan;
                self.next_slice(host, plan);
            }
            None => self.resume(host),
        }
    }

    /// Changes the speed of both clocks of a host by this many millionths.
    pub fn set_clock_rate(&mut self, host: usize, ppm: i64) {
        let time = self.time;
        self.hosts[host].clock.set_rate(time, ppm);
        self.plan_wake(host);
    }

    /// Runs the simulation for this long.
    pub fn run(&mut self, duration: Duration) {
        let end = self.time.saturating_add(nanos(duration));
        while let Some((at, due)) = self.queue.pop_until(end) {
            self.time = self.time.max(at);
            self.perform_due(due);
        }
        self.time = end;
    }

    /// Runs the simulation until `done`, which is checked every `step`, but at most for `max`. Returns whether it was
    /// done.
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
        let _ = self.ask(host, Input::Keys(keys));
    }
}
