//! Performs the outputs of members, and delivers events to them.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::Sim;
use super::host::SOCKET;
use super::network::nanos;
use super::slices::Hold;
use super::streams::End;
use super::watch::{Observation, Watch};
use crate::swim::{Event, HlcTimestamp, Input, Output, Refused};

/// A future event.
#[derive(Debug)]
pub(super) enum Due {
    /// The next timer of a member expires. Stale if another time is scheduled.
    Wake { host: usize },
    /// A datagram arrives at an address.
    Packet { from: usize, source: SocketAddr, to: SocketAddr, bytes: Bytes },
    /// A frame or the end of a stream arrives at a process.
    Stream { to: End, with: usize, frame: Option<Bytes> },
    /// A timestamp is on disk.
    Synced { host: usize, start: u64, timestamp: HlcTimestamp },
    /// A time slice begins or ends. Stale if the schedule has changed.
    Slice { host: usize, plan: u64 },
    /// A process has finished an input. Stale if the schedule has changed.
    Worked { host: usize, plan: u64 },
}

impl<W: Watch> Sim<W> {
    pub(super) fn perform_due(&mut self, due: Due) {
        match due {
            Due::Wake { host } => {
                let machine = &mut self.hosts[host];
                if machine.wake != self.time {
                    return;
                }
                machine.wake = u64::MAX;
                let mute = machine.slices.is_some_and(|slices| slices.mute);
                match machine.hold {
                    Hold::Stopped => machine.overslept = true,
                    Hold::Busy if !mute => machine.overslept = true,
                    Hold::Busy | Hold::Mute => self.hand_in(host, Input::Tick),
                    Hold::None => self.work(host, Input::Tick),
                }
            }
            Due::Packet { from, source, to, bytes } => self.arrive(from, source, to, bytes),
            Due::Stream { to, with, frame } => {
                let machine = &self.hosts[to.host];
                if machine.starts != to.start || !machine.is_up() || !self.network.carries_stream(with, to.host) {
                    return;
                }
                let input = match frame {
                    Some(bytes) => Input::Frame { stream: to.stream, bytes },
                    None => Input::StreamClosed { stream: to.stream },
                };
                self.receive(to.host, input);
            }
            Due::Synced { host, start, timestamp } => {
                let machine = &mut self.hosts[host];
                if machine.starts != start || !machine.is_up() {
                    return;
                }
                machine.previous_disk = std::mem::replace(&mut machine.disk, timestamp);
                let id = machine.id;
                self.watch.note(self.time(), &Observation::Persisted { host, id, timestamp });
                self.receive(host, Input::TimestampPersisted { timestamp });
            }
            Due::Slice { host, plan } => self.next_slice(host, plan),
            Due::Worked { host, plan } => {
                if self.hosts[host].plan == plan {
                    self.work_on(host);
                }
            }
        }
    }

    fn arrive(&mut self, from: usize, source: SocketAddr, to: SocketAddr, bytes: Bytes) {
        let Some(host) = self.listens.get(&to).copied() else { return };
        let full = self.hosts[host].hold != Hold::None && self.hosts[host].unread >= SOCKET;
        if full || !self.network.carries_datagram(from, host) {
            self.watch.note(self.time(), &Observation::Lost { host: from });
            return;
        }
        self.watch.note(self.time(), &Observation::Arrived { host });
        self.receive(host, Input::Datagram { from: source, bytes });
    }

    /// Passes an input to a process now, or later if it is held.
    fn receive(&mut self, host: usize, input: Input) {
        let machine = &mut self.hosts[host];
        if machine.hold == Hold::None {
            self.work(host, input);
            return;
        }
        machine.unread += usize::from(matches!(input, Input::Datagram { .. }));
        machine.inbox.push_back(input);
    }

    /// Passes in an input from the network, the disk or a clock, which the core must not refuse.
    pub(super) fn hand_in(&mut self, host: usize, input: Input) {
        if let Err(refused) = self.step(host, input) {
            panic!("host {host} refused an input from outside at {:?}: {refused}", self.time());
        }
    }

    /// Passes in an input and performs the outputs.
    pub(super) fn step(&mut self, host: usize, input: Input) -> Result<(), Refused> {
        let now = self.now(host);
        let machine = &mut self.hosts[host];
        let Some(swim) = machine.swim.as_mut() else { return Ok(()) };
        self.steps += 1;
        let done = swim.handle(now, input);
        let mut outputs = std::mem::take(&mut self.outputs);
        while let Some(output) = swim.poll() {
            outputs.push(output);
        }
        if !outputs.is_empty() {
            let at = Duration::from_nanos(self.time);
            self.watch.stepped(at, host, swim, machine.disk);
        }
        for output in outputs.drain(..) {
            // A member that has left ends at once, without its remaining outputs.
            if self.hosts[host].is_up() {
                self.perform(host, output);
            }
        }
        self.outputs = outputs;
        self.plan_wake(host);
        done
    }

    /// Schedules the next timer, if it is earlier than the scheduled one. Later timers are found when that expires.
    pub(super) fn plan_wake(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        let Some(deadline) = machine.swim.as_ref().and_then(|swim| swim.next_deadline()) else { return };
        let at = machine.clock.when(deadline).max(self.time);
        if at < machine.wake {
            machine.wake = at;
            self.queue.put(at, Due::Wake { host });
        }
    }

    pub(super) fn perform(&mut self, host: usize, output: Output) {
        if self.hosts[host].hold == Hold::Mute && !matches!(output, Output::Event(_) | Output::PersistTimestamp { .. })
        {
            self.hosts[host].outbox.push(output);
            return;
        }
        let start = self.hosts[host].starts;
        match output {
            Output::Datagram { to, bytes } => self.send(host, to, bytes),
            Output::OpenStream { stream, to, target, frame } => {
                self.watch.note(self.time(), &Observation::Framed { host, bytes: &frame });
                self.open_stream(End { host, start, stream }, to, target, frame);
            }
            Output::ProbeStream { stream, to, target, frame } => {
                self.watch.note(self.time(), &Observation::Framed { host, bytes: &frame });
                self.open_stream(End { host, start, stream }, to, Some(target), frame);
            }
            Output::SendFrame { stream, frame, last } => {
                self.watch.note(self.time(), &Observation::Framed { host, bytes: &frame });
                let end = End { host, start, stream };
                if !self.streams.is_open(end) {
                    return;
                }
                let at = self.time + nanos(self.network.latency.draw(&mut self.rng));
                if let Some((to, at)) = self.streams.send(end, at) {
                    self.queue.put(at, Due::Stream { to, with: host, frame: Some(frame) });
                    if last {
                        self.close_stream(end, at);
                    }
                }
            }
            Output::CloseStream { stream } => {
                let end = End { host, start, stream };
                if self.streams.is_open(end) {
                    let at = self.time + nanos(self.network.latency.draw(&mut self.rng));
                    self.close_stream(end, at);
                }
            }
            Output::PersistTimestamp { timestamp } => {
                let at = self.time + nanos(self.disk.draw(&mut self.rng));
                self.queue.put(at, Due::Synced { host, start, timestamp });
            }
            Output::Event(event) => {
                self.watch.note(self.time(), &Observation::Heard { host, event: &event });
                if matches!(event, Event::LeaveDone { .. }) {
                    self.hosts[host].left = true;
                    self.end(host);
                }
            }
        }
    }

    fn send(&mut self, host: usize, to: SocketAddr, bytes: Bytes) {
        self.watch.note(self.time(), &Observation::Sent { host, to, bytes: &bytes });
        let source = self.hosts[host].address;
        let [first, second] = self.network.fate(&mut self.rng);
        if first.is_none() {
            self.watch.note(self.time(), &Observation::Lost { host });
        }
        if let Some(delay) = second {
            let packet = Due::Packet { from: host, source, to, bytes: bytes.clone() };
            self.queue.put(self.time + nanos(delay), packet);
        }
        if let Some(delay) = first {
            self.queue.put(self.time + nanos(delay), Due::Packet { from: host, source, to, bytes });
        }
    }

    fn open_stream(&mut self, dialler: End, to: SocketAddr, target: Option<Uuid>, frame: Bytes) {
        let Some(other) = self.listens.get(&to).copied() else {
            // Connection refused.
            self.close_later(dialler);
            return;
        };
        if !self.network.carries_stream(dialler.host, other) {
            // No response. The core has a timeout.
            self.watch.note(self.time(), &Observation::Lost { host: dialler.host });
            return;
        }
        let theirs = &self.hosts[dialler.host].keys;
        let ours = &self.hosts[other].keys;
        let fits = theirs.sealing().map_or(ours.accepts_plain(), |key| ours.key(key.name()).is_some());
        if !fits || target.is_some_and(|target| target != self.hosts[other].id) {
            // Refused by the preface or the handshake.
            self.close_later(dialler);
            return;
        }
        let at = self.time + nanos(self.network.latency.draw(&mut self.rng));
        let acceptor = self.streams.open(dialler, other, self.hosts[other].starts);
        if let Some((to, at)) = self.streams.send(dialler, at) {
            debug_assert_eq!(to, acceptor);
            self.queue.put(at, Due::Stream { to, with: dialler.host, frame: Some(frame) });
        }
    }

    fn close_stream(&mut self, end: End, at: u64) {
        if let Some((to, at)) = self.streams.close(end, at) {
            self.queue.put(at, Due::Stream { to, with: end.host, frame: None });
        }
    }

    /// Tells one end after a while that the stream is closed.
    pub(super) fn close_later(&mut self, end: End) {
        let at = self.time + nanos(self.network.latency.draw(&mut self.rng));
        // Cut links do not delay this.
        self.queue.put(at, Due::Stream { to: end, with: end.host, frame: None });
    }
}
