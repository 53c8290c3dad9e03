//! One production core among thousands of scripted members. They answer every probe, probe the core as often as real
//! members would, and send it updates. Another production core serves its streams.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use muster_cluster::sim::{EPOCH_MS, Queue, Sim};
use muster_cluster::swim::{Config, HlcTimestamp, Identity, Input, KnownMembers, Output, Parameters, StreamId, Swim};
use muster_cluster::time::{Mono, Now, Wall};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rustix::time::{ClockId, clock_gettime};
use uuid::Uuid;

use super::script::{Packet, asked, digest_in};

/// The interval between packets with updates. On average, three members choose the core in each gossip interval, and
/// some updates come with probes.
const GOSSIP_EVERY: Duration = Duration::from_millis(62);

/// A member that missed all updates notices it after this time.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(30);

/// A future event.
#[derive(Debug)]
enum Due {
    Input(Input),
    /// A member probes the core.
    Probed,
    /// A member sends updates.
    Gossip,
}

/// The updates that the other members send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum News {
    None,
    /// The latest incarnation of every member.
    Lives,
}

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) member: Swim,
    pub(crate) others: Vec<Identity>,
    pub(crate) news: News,
    /// The core that serves streams, and its digest.
    server: Option<(Swim, u64)>,
    /// Another core that exchanges its view, and the number of its stream.
    guest: Option<(Swim, u64)>,
    parameters: Parameters,
    time: Duration,
    queue: Queue<Due>,
    rng: Xoshiro256PlusPlus,
    seq: u32,
    by_address: HashMap<SocketAddr, usize>,
    outputs: Vec<Output>,
    /// The processor time of each step, in microseconds.
    pub(crate) samples: Vec<f64>,
}

fn at(time: Duration) -> Now {
    let wall = EPOCH_MS + u64::try_from(time.as_millis()).expect("a short run");
    Now { mono: Mono::new(time), wall: Wall::from_millis(wall) }
}

/// Members with random ids.
pub(crate) fn identities(count: u32, rng: &mut Xoshiro256PlusPlus) -> Vec<Identity> {
    let identity = |number| Identity {
        id: Uuid::from_u128(rng.random()),
        boot: rng.random(),
        address: Sim::<()>::address_for_number(number),
        metadata: Bytes::from_static(b"thirty-two bytes of description!"),
        last_timestamp: HlcTimestamp::from_wall(Wall::from_millis(EPOCH_MS)),
    };
    (1..=count).map(identity).collect()
}

fn config(parameters: Parameters) -> Config {
    Config::lan("scale").with_parameters(parameters)
}

impl World {
    /// A core that does not know the `count` other members yet.
    pub(crate) fn new(parameters: Parameters, count: u32, seed: u64) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut all = identities(count + 1, &mut rng);
        let own = Identity { last_timestamp: HlcTimestamp::ZERO, ..all.pop().expect("one at least") };
        let member = Swim::new(config(parameters), own, seed, at(Duration::ZERO)).expect("sound");
        let by_address = all.iter().enumerate().map(|(number, other)| (other.address, number)).collect();
        let mut world = Self {
            member,
            others: all,
            news: News::None,
            server: None,
            guest: None,
            parameters,
            time: Duration::ZERO,
            queue: Queue::default(),
            rng,
            seq: 0,
            by_address,
            outputs: Vec::with_capacity(64),
            samples: Vec::new(),
        };
        world.put(world.parameters.probe_interval, Due::Probed);
        world.put(GOSSIP_EVERY, Due::Gossip);
        world
    }

    /// Parameters for additional cores, which must not probe the scripted members.
    fn quiet(&self) -> Parameters {
        let never = Duration::from_secs(1_000_000);
        Parameters {
            probe_interval: never,
            exchange_interval: never,
            dead_probe_interval: never,
            tombstone_ttl: never * 10,
            ..self.parameters
        }
    }

    /// A new member, which still needs the core as a seed.
    pub(crate) fn newcomer(&mut self) -> Swim {
        let identity = identities(1, &mut self.rng).remove(0);
        let identity = Identity {
            last_timestamp: HlcTimestamp::ZERO,
            address: Sim::<()>::address_for_number(0xfff_fff),
            ..identity
        };
        Swim::new(config(self.quiet()), identity, 7, at(self.time)).expect("sound")
    }

    /// One of the other members that has missed all updates since the start.
    pub(crate) fn straggler(&self) -> Swim {
        let began = HlcTimestamp::from_wall(Wall::from_millis(EPOCH_MS));
        let all: Vec<Identity> =
            self.others.iter().map(|other| Identity { last_timestamp: began, ..other.clone() }).collect();
        let parameters = Parameters { exchange_interval: STRAGGLER_TIMEOUT, ..self.quiet() };
        let began = at(self.time.saturating_sub(2 * STRAGGLER_TIMEOUT));
        Swim::with_known_members(config(parameters), all[1].clone(), 7, began, &KnownMembers::new(&all)).expect("sound")
    }

    /// The core's address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.member.member(self.member.id()).expect("it knows itself").address
    }

    /// Serves streams from now on with a core that knows all current incarnations.
    pub(crate) fn serve(&mut self) {
        let all = KnownMembers::new(&self.others);
        let mut server = Swim::with_known_members(config(self.quiet()), self.others[0].clone(), 1, at(self.time), &all)
            .expect("sound");
        let id = server.id();
        let cluster = server.cluster_hash();
        let ping = Packet::new(cluster, self.others[1].id).ping(1, id).bytes();
        let from = self.others[1].address;
        server.handle(at(self.time), Input::Datagram { from, bytes: ping }).expect("never refused");
        let responses = std::iter::from_fn(|| server.poll());
        let sum = responses.filter_map(|output| match output {
            Output::Datagram { bytes, .. } => digest_in(&bytes),
            _ => None,
        });
        let sum = sum.last().expect("it sends its digest");
        self.server = Some((server, sum));
    }

    /// Gives all other members a new incarnation, which the core does not know.
    pub(crate) fn renew(&mut self) {
        let timestamp = HlcTimestamp::from_wall(at(self.time).wall);
        self.others.iter_mut().for_each(|other| other.last_timestamp = timestamp);
    }

    fn put(&mut self, after: Duration, due: Due) {
        let at = self.time + after;
        self.queue.schedule(u64::try_from(at.as_nanos()).expect("a short run"), due);
    }

    /// A random duration around the mean.
    fn about(&mut self, mean: Duration) -> Duration {
        mean.mul_f64(self.rng.random_range(0.5..1.5))
    }

    fn latency(&mut self) -> Duration {
        Duration::from_micros(self.rng.random_range(200..2_000))
    }

    fn someone(&mut self) -> usize {
        self.rng.random_range(0..self.others.len())
    }

    /// Runs until `done`, but at most for `length`.
    pub(crate) fn run(&mut self, length: Duration, done: impl Fn(&Self) -> bool) {
        let end = self.time + length;
        while !done(self) {
            let wake = self.member.next_deadline().map_or(end, |at| at.since_origin());
            let next = self.queue.pop_due(u64::try_from(wake.min(end).as_nanos()).expect("a short run"));
            let due = match next {
                Some((at, due)) => {
                    self.time = self.time.max(Duration::from_nanos(at));
                    due
                }
                None if wake >= end => break,
                None => {
                    self.time = self.time.max(wake);
                    Due::Input(Input::Tick)
                }
            };
            match due {
                Due::Input(input) => self.step(input),
                Due::Probed => self.probed(),
                Due::Gossip => self.gossip(),
            }
        }
    }

    /// Measures one step of the core: an input with all its outputs.
    pub(crate) fn step(&mut self, input: Input) {
        let member = &mut self.member;
        let outputs = &mut self.outputs;
        let now = at(self.time);
        let begin = processor_time();
        member.handle(now, input).expect("never refused");
        while let Some(output) = member.poll() {
            outputs.push(output);
        }
        self.samples.push((processor_time() - begin).as_secs_f64() * 1e6);
        let mut outputs = std::mem::take(&mut self.outputs);
        for output in outputs.drain(..) {
            self.perform(output);
        }
        self.outputs = outputs;
    }

    fn perform(&mut self, output: Output) {
        match output {
            Output::Datagram { to, bytes } => {
                let (Some(asked), Some(number)) = (asked(&bytes), self.by_address.get(&to)) else { return };
                let from = self.others[*number].clone();
                let mut packet = Packet::new(self.member.cluster_hash(), from.id).ack(asked.seq, asked.subject);
                if let Some(sum) = self.digest(&bytes) {
                    packet = packet.digest(sum);
                }
                let after = self.latency() + self.latency();
                self.put(after, Due::Input(Input::Datagram { from: from.address, bytes: packet.bytes() }));
            }
            Output::OpenStream { stream, frame, .. } => self.serve_frame(stream, frame),
            Output::SendFrame { stream: StreamId::Accepted(number), frame, .. } => {
                if let Some((guest, dialled)) = self.guest.as_mut().filter(|(_, dialled)| *dialled == number) {
                    let stream = StreamId::Dialled(*dialled);
                    guest.handle(at(self.time), Input::Frame { stream, bytes: frame }).expect("never refused");
                }
            }
            Output::SendFrame { stream, frame, .. } => self.serve_frame(stream, frame),
            Output::ProbeStream { stream, .. } => {
                let after = self.latency();
                self.put(after, Due::Input(Input::StreamClosed { stream }));
            }
            Output::PersistTimestamp { timestamp } => {
                let after = self.latency();
                self.put(after, Due::Input(Input::TimestampPersisted { timestamp }));
            }
            Output::CloseStream { .. } | Output::Event(_) => {}
        }
    }

    /// Lets another core exchange its view with the measured one, after `input`. The other core's timers run only
    /// while it merges frames.
    pub(crate) fn visit(&mut self, mut guest: Swim, input: Input) {
        let mut frames = Vec::new();
        guest.handle(at(self.time), input).expect("never refused");
        loop {
            while let Some(output) = guest.poll() {
                match output {
                    Output::OpenStream { stream, frame, .. } | Output::SendFrame { stream, frame, .. } => {
                        frames.push((stream, frame));
                    }
                    Output::PersistTimestamp { timestamp } => {
                        guest.handle(at(self.time), Input::TimestampPersisted { timestamp }).expect("never refused");
                    }
                    _ => {}
                }
            }
            let Some((StreamId::Dialled(number), frame)) = frames.pop() else { break };
            self.guest = Some((guest, number));
            self.time += Duration::from_millis(1);
            self.step(Input::Frame { stream: StreamId::Accepted(number), bytes: frame });
            while self
                .member
                .next_deadline()
                .is_some_and(|due| due.since_origin() < self.time + Duration::from_micros(2))
            {
                self.time += Duration::from_micros(2);
                self.step(Input::Tick);
            }
            let Some((back, _)) = self.guest.take() else { break };
            guest = back;
            for _ in 0..200 {
                self.time += Duration::from_micros(2);
                guest.handle(at(self.time), Input::Tick).expect("never refused");
            }
        }
    }

    /// The digest of the other members. Without updates, it is equal to the core's own digest.
    fn digest(&self, asked: &[u8]) -> Option<u64> {
        match &self.server {
            Some((_, sum)) if self.news != News::None => Some(*sum),
            _ => digest_in(asked),
        }
    }

    fn serve_frame(&mut self, stream: StreamId, frame: Bytes) {
        let after = self.latency() + self.latency();
        let Some((server, _)) = &mut self.server else {
            return self.put(after, Due::Input(Input::StreamClosed { stream }));
        };
        let StreamId::Dialled(number) = stream else { panic!("the core opens this stream") };
        let theirs = StreamId::Accepted(number);
        server.handle(at(self.time), Input::Frame { stream: theirs, bytes: frame }).expect("never refused");
        let mut responses = Vec::new();
        while let Some(output) = server.poll() {
            match output {
                Output::SendFrame { frame, last, .. } => {
                    responses.push(Input::Frame { stream, bytes: frame });
                    if last {
                        responses.push(Input::StreamClosed { stream });
                    }
                }
                Output::CloseStream { .. } => responses.push(Input::StreamClosed { stream }),
                _ => {}
            }
        }
        responses.into_iter().for_each(|input| self.put(after, Due::Input(input)));
    }

    fn probed(&mut self) {
        let number = self.someone();
        self.seq += 1;
        let from = self.others[number].clone();
        let mut packet = Packet::new(self.member.cluster_hash(), from.id).ping(self.seq, self.member.id());
        if let Some(sum) = self.digest(&[]) {
            packet = packet.digest(sum);
        }
        let next = self.about(self.parameters.probe_interval);
        self.put(next, Due::Probed);
        self.step(Input::Datagram { from: from.address, bytes: packet.bytes() });
    }

    fn gossip(&mut self) {
        let next = self.about(GOSSIP_EVERY);
        self.put(next, Due::Gossip);
        if self.news == News::None {
            return;
        }
        let number = self.someone();
        let from = self.others[number].clone();
        let mut packet = Packet::new(self.member.cluster_hash(), from.id);
        loop {
            let of = self.someone();
            if !packet.alive(&self.others[of]) {
                break;
            }
        }
        self.step(Input::Datagram { from: from.address, bytes: packet.bytes() });
    }
}

/// The processor time of this thread.
fn processor_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().expect("it is not negative")
}
