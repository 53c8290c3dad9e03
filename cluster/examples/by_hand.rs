//! A minimal driver for the membership core: three members in one process, without tokio, sockets or threads.
//!
//! This builds only the core:
//!
//! ```sh
//! cargo run -p muster-cluster --no-default-features --example by_hand
//! ```
//!
//! A driver passes events and the current time to the core, and carries out its outputs. Here the network is a queue
//! with a delay of one millisecond, and the clock jumps to the next event. So half a minute passes instantly, and every
//! run is identical. A driver with real sockets has the same structure. For tests of your own program, use the better
//! simulator of the feature `sim`.

#![expect(clippy::print_stdout, reason = "a program for a terminal")]

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use muster_cluster::swim::{Config, Event, HlcTimestamp, Identity, Input, Member, Output, StreamId, Swim};
use muster_cluster::time::{Mono, Now, Wall};
use uuid::Uuid;

/// The delay of every packet.
const LATENCY: Duration = Duration::from_millis(1);

/// The members and their network.
struct World {
    members: Vec<Swim>,
    /// The numbers of crashed members.
    gone: Vec<usize>,
    time: Mono,
    /// The time of arrival, the receiver and the event. They are in sending order, because all delays are equal.
    in_flight: VecDeque<(Mono, usize, Input)>,
    /// Maps each end of a stream to the other.
    streams: BTreeMap<(usize, StreamId), (usize, StreamId)>,
    accepted: u64,
}

fn address(member: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], 7_001 + u16::try_from(member).unwrap_or_default()))
}

fn name(member: &Member) -> String {
    String::from_utf8_lossy(&member.metadata).into_owned()
}

impl World {
    /// The current time. The wall clock is used only for timestamps, and may be wrong.
    fn now(&self) -> Now {
        let wall = 1_750_000_000_000 + u64::try_from(self.time.since_origin().as_millis()).unwrap_or_default();
        Now { mono: self.time, wall: Wall::from_millis(wall) }
    }

    fn start(&mut self, seeds: &[usize]) -> Result<usize, Box<dyn Error>> {
        let number = self.members.len();
        let identity = Identity {
            id: Uuid::from_u128(number as u128 + 1),
            boot: number as u64, // A real program draws a random number for each start.
            address: address(number),
            metadata: format!("member {number}").into(),
            last_timestamp: HlcTimestamp::ZERO, // A real program reads it from its disk.
        };
        let swim = Swim::new(Config::lan("by-hand"), identity, number as u64, self.now())?;
        self.members.push(swim);
        self.handle(number, Input::Seeds(seeds.iter().copied().map(address).collect()))?;
        Ok(number)
    }

    /// Passes an input to a member and carries out all outputs.
    fn handle(&mut self, member: usize, input: Input) -> Result<(), Box<dyn Error>> {
        let now = self.now();
        self.members[member].handle(now, input)?;
        while let Some(output) = self.members[member].poll() {
            self.perform(member, output);
        }
        Ok(())
    }

    fn perform(&mut self, member: usize, output: Output) {
        match output {
            Output::Datagram { to, bytes } => {
                if let Some(receiver) = self.at(to) {
                    self.send(receiver, Input::Datagram { from: address(member), bytes });
                }
            }
            // A real driver also sends a preface first, see `swim::wire::Preface`.
            Output::OpenStream { stream, to, frame, .. } | Output::ProbeStream { stream, to, frame, .. } => {
                let Some(receiver) = self.at(to) else {
                    return self.send(member, Input::StreamClosed { stream });
                };
                self.accepted += 1;
                let other = StreamId::Accepted(self.accepted);
                self.streams.insert((member, stream), (receiver, other));
                self.streams.insert((receiver, other), (member, stream));
                self.send(receiver, Input::Frame { stream: other, bytes: frame });
            }
            Output::SendFrame { stream, frame, last } => {
                if let Some(&(receiver, other)) = self.streams.get(&(member, stream)) {
                    self.send(receiver, Input::Frame { stream: other, bytes: frame });
                    if last {
                        self.close(member, stream);
                    }
                }
            }
            Output::CloseStream { stream } => self.close(member, stream),
            // A real driver first writes and fsyncs the timestamp.
            Output::PersistTimestamp { timestamp } => self.send(member, Input::TimestampPersisted { timestamp }),
            Output::Event(event) => self.show(member, &event),
        }
    }

    fn close(&mut self, member: usize, stream: StreamId) {
        if let Some((receiver, other)) = self.streams.remove(&(member, stream)) {
            self.streams.remove(&(receiver, other));
            self.send(receiver, Input::StreamClosed { stream: other });
        }
    }

    fn send(&mut self, to: usize, input: Input) {
        self.in_flight.push_back((self.time + LATENCY, to, input));
    }

    /// The running member at an address.
    fn at(&self, at: SocketAddr) -> Option<usize> {
        (0..self.members.len()).find(|member| address(*member) == at && !self.gone.contains(member))
    }

    fn show(&self, member: usize, event: &Event) {
        let what = match event {
            Event::Joined(other) => format!("{} joined", name(other)),
            Event::Suspected(other) => format!("{} is suspected", name(other)),
            Event::Failed(other) => format!("{} marked as failed", name(other)),
            Event::Broadcast { payload, .. } => format!("heard: {}", String::from_utf8_lossy(payload)),
            _ => return,
        };
        println!("{} member {member}: {what}", self.time);
    }

    /// Processes events until `done`.
    fn run(&mut self, done: impl Fn(&Self) -> bool) -> Result<(), Box<dyn Error>> {
        let end = self.time + Duration::from_secs(30);
        while !done(self) {
            let alive = (0..self.members.len()).filter(|member| !self.gone.contains(member));
            let timer = alive.filter_map(|member| Some((self.members[member].next_deadline()?, member))).min();
            let (deadline, owner) = timer.ok_or("no member runs")?;
            // A packet is handled before a timer of the same time.
            let next = self.in_flight.pop_front_if(|(at, ..)| *at <= deadline);
            let (at, member, input) = next.unwrap_or((deadline, owner, Input::Tick));
            self.time = self.time.max(at);
            if self.time > end {
                return Err("the members did not converge".into());
            }
            if !self.gone.contains(&member) {
                self.handle(member, input)?;
            }
        }
        Ok(())
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut world = World {
        members: Vec::new(),
        gone: Vec::new(),
        time: Mono::ZERO,
        in_flight: VecDeque::new(),
        streams: BTreeMap::new(),
        accepted: 0,
    };
    let first = world.start(&[])?;
    world.start(&[first])?;
    let last = world.start(&[first])?;
    world.run(|world| world.members.iter().all(|member| member.live_member_count() == 3))?;
    println!("{} all see three members", world.time);

    world.handle(first, Input::Broadcast("good morning".into()))?;
    world.gone.push(last);
    world.run(|world| world.members[..last].iter().all(|member| member.live_member_count() == 2))?;
    println!("{} and now two", world.time);
    Ok(())
}
