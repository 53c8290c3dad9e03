//! Executes the outputs of members, and delivers scheduled events to them.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::Sim;
use super::host::SOCKET_BUFFER_DATAGRAMS;
use super::network::duration_to_nanos;
use super::slices::ProcessState;
use super::streams::StreamEnd;
use super::watch::{Observation, SimObserver};
use crate::swim::{Event, HlcTimestamp, Input, Output, Refused};

/// An event that is scheduled for a future simulation time.
#[derive(Debug)]
pub(super) enum ScheduledEvent {
    /// A member's next timer expires. Ignored if the wakeup has been rescheduled since.
    Wake { host: usize },
    /// A datagram arrives at an address.
    Packet { from: usize, source: SocketAddr, to: SocketAddr, bytes: Bytes },
    /// A process receives a frame on a stream or, if `frame` is `None`, learns that the stream was closed.
    Stream { to: StreamEnd, with: usize, frame: Option<Bytes> },
    /// A timestamp is on disk.
    TimestampPersisted { host: usize, start: u64, timestamp: HlcTimestamp },
    /// A CPU time slice begins or ends. Ignored if the host's schedule has changed since.
    Slice { host: usize, plan: u64 },
    /// A process has finished handling an input. Ignored if the host's schedule has changed since.
    InputProcessed { host: usize, plan: u64 },
}

impl<W: SimObserver> Sim<W> {
    pub(super) fn handle_scheduled_event(&mut self, due: ScheduledEvent) {
        match due {
            ScheduledEvent::Wake { host } => {
                let machine = &mut self.hosts[host];
                if machine.next_wakeup != self.time {
                    return;
                }
                machine.next_wakeup = u64::MAX;
                let mute = machine.slices.is_some_and(|slices| slices.mute);
                match machine.process_state {
                    ProcessState::Stopped => machine.missed_timer = true,
                    ProcessState::Busy if !mute => machine.missed_timer = true,
                    ProcessState::Busy | ProcessState::Mute => self.feed_external_input(host, Input::Tick),
                    ProcessState::Running => self.process_input(host, Input::Tick),
                }
            }
            ScheduledEvent::Packet { from, source, to, bytes } => self.deliver_datagram(from, source, to, bytes),
            ScheduledEvent::Stream { to, with, frame } => {
                let machine = &self.hosts[to.host];
                if machine.starts != to.start || !machine.is_up() || !self.network.can_deliver_stream(with, to.host) {
                    return;
                }
                let input = match frame {
                    Some(bytes) => Input::Frame { stream: to.stream, bytes },
                    None => Input::StreamClosed { stream: to.stream },
                };
                self.deliver_or_queue_input(to.host, input);
            }
            ScheduledEvent::TimestampPersisted { host, start, timestamp } => {
                let machine = &mut self.hosts[host];
                if machine.starts != start || !machine.is_up() {
                    return;
                }
                machine.previous_disk = std::mem::replace(&mut machine.disk, timestamp);
                let id = machine.id;
                self.observer.observe(self.time(), &Observation::Persisted { host, id, timestamp });
                self.deliver_or_queue_input(host, Input::TimestampPersisted { timestamp });
            }
            ScheduledEvent::Slice { host, plan } => self.advance_time_slice(host, plan),
            ScheduledEvent::InputProcessed { host, plan } => {
                if self.hosts[host].schedule_generation == plan {
                    self.process_next_queued_input(host);
                }
            }
        }
    }

    fn deliver_datagram(&mut self, from: usize, source: SocketAddr, to: SocketAddr, bytes: Bytes) {
        let Some(host) = self.host_by_address.get(&to).copied() else { return };
        let full = self.hosts[host].process_state != ProcessState::Running
            && self.hosts[host].unread >= SOCKET_BUFFER_DATAGRAMS;
        if full || !self.network.can_deliver_datagram(from, host) {
            self.observer.observe(self.time(), &Observation::Lost { host: from });
            return;
        }
        self.observer.observe(self.time(), &Observation::Arrived { host });
        self.deliver_or_queue_input(host, Input::Datagram { from: source, bytes });
    }

    /// Passes an input to a process, or queues the input if the process is suspended, muted or busy.
    fn deliver_or_queue_input(&mut self, host: usize, input: Input) {
        let machine = &mut self.hosts[host];
        if machine.process_state == ProcessState::Running {
            self.process_input(host, input);
            return;
        }
        machine.unread += usize::from(matches!(input, Input::Datagram { .. }));
        machine.inbox.push_back(input);
    }

    /// Passes a member an input from the network, the disk or a clock. Panics if the member rejects the input.
    pub(super) fn feed_external_input(&mut self, host: usize, input: Input) {
        if let Err(refused) = self.feed_input(host, input) {
            panic!("host {host} refused an input from outside at {:?}: {refused}", self.time());
        }
    }

    /// Passes an input to a member, and executes the resulting outputs.
    pub(super) fn feed_input(&mut self, host: usize, input: Input) -> Result<(), Refused> {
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
            self.observer.after_step(at, host, swim, machine.disk);
        }
        for output in outputs.drain(..) {
            // A member's process ends as soon as it has left the cluster, so drop its remaining outputs.
            if self.hosts[host].is_up() {
                self.execute_output(host, output);
            }
        }
        self.outputs = outputs;
        self.schedule_wakeup(host);
        done
    }

    /// Schedules a wakeup for the member's next deadline, unless an earlier wakeup is already scheduled. In that case,
    /// the deadline is checked again at the earlier wakeup.
    pub(super) fn schedule_wakeup(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        let Some(deadline) = machine.swim.as_ref().and_then(|swim| swim.next_deadline()) else { return };
        let at = machine.clock.to_simulation_time(deadline).max(self.time);
        if at < machine.next_wakeup {
            machine.next_wakeup = at;
            self.queue.schedule(at, ScheduledEvent::Wake { host });
        }
    }

    pub(super) fn execute_output(&mut self, host: usize, output: Output) {
        if self.hosts[host].process_state == ProcessState::Mute
            && !matches!(output, Output::Event(_) | Output::PersistTimestamp { .. })
        {
            self.hosts[host].outbox.push(output);
            return;
        }
        let start = self.hosts[host].starts;
        match output {
            Output::Datagram { to, bytes } => self.send_datagram(host, to, bytes),
            Output::OpenStream { stream, to, target, frame } => {
                self.observer.observe(self.time(), &Observation::FrameSent { host, bytes: &frame });
                self.open_stream(StreamEnd { host, start, stream }, to, target, frame);
            }
            Output::ProbeStream { stream, to, target, frame } => {
                self.observer.observe(self.time(), &Observation::FrameSent { host, bytes: &frame });
                self.open_stream(StreamEnd { host, start, stream }, to, Some(target), frame);
            }
            Output::SendFrame { stream, frame, last } => {
                self.observer.observe(self.time(), &Observation::FrameSent { host, bytes: &frame });
                let end = StreamEnd { host, start, stream };
                if !self.streams.is_open(end) {
                    return;
                }
                let at = self.time + duration_to_nanos(self.network.latency.sample(&mut self.rng));
                if let Some((to, at)) = self.streams.schedule_frame(end, at) {
                    self.queue.schedule(at, ScheduledEvent::Stream { to, with: host, frame: Some(frame) });
                    if last {
                        self.close_stream(end, at);
                    }
                }
            }
            Output::CloseStream { stream } => {
                let end = StreamEnd { host, start, stream };
                if self.streams.is_open(end) {
                    let at = self.time + duration_to_nanos(self.network.latency.sample(&mut self.rng));
                    self.close_stream(end, at);
                }
            }
            Output::PersistTimestamp { timestamp } => {
                let at = self.time + duration_to_nanos(self.disk.sample(&mut self.rng));
                self.queue.schedule(at, ScheduledEvent::TimestampPersisted { host, start, timestamp });
            }
            Output::Event(event) => {
                self.observer.observe(self.time(), &Observation::EventEmitted { host, event: &event });
                if matches!(event, Event::LeaveDone { .. }) {
                    self.hosts[host].left = true;
                    self.terminate_process(host);
                }
            }
        }
    }

    fn send_datagram(&mut self, host: usize, to: SocketAddr, bytes: Bytes) {
        self.observer.observe(self.time(), &Observation::Sent { host, to, bytes: &bytes });
        let source = self.hosts[host].address;
        let [first, second] = self.network.sample_delivery_delays(&mut self.rng);
        if first.is_none() {
            self.observer.observe(self.time(), &Observation::Lost { host });
        }
        if let Some(delay) = second {
            let packet = ScheduledEvent::Packet { from: host, source, to, bytes: bytes.clone() };
            self.queue.schedule(self.time + duration_to_nanos(delay), packet);
        }
        if let Some(delay) = first {
            self.queue.schedule(
                self.time + duration_to_nanos(delay),
                ScheduledEvent::Packet { from: host, source, to, bytes },
            );
        }
    }

    fn open_stream(&mut self, dialler: StreamEnd, to: SocketAddr, target: Option<Uuid>, frame: Bytes) {
        let Some(other) = self.host_by_address.get(&to).copied() else {
            // Nothing listens at the address, so simulate a refused connection.
            self.schedule_close_notification(dialler);
            return;
        };
        if !self.network.can_deliver_stream(dialler.host, other) {
            // The link is cut, so the dialler gets no response and has to time out.
            self.observer.observe(self.time(), &Observation::Lost { host: dialler.host });
            return;
        }
        let theirs = &self.hosts[dialler.host].keys;
        let ours = &self.hosts[other].keys;
        let fits = theirs.encryption_key().map_or(ours.accepts_plaintext(), |key| ours.find_key(key.name()).is_some());
        if !fits || target.is_some_and(|target| target != self.hosts[other].id) {
            // The real handshake would fail, because the key or the target id does not match.
            self.schedule_close_notification(dialler);
            return;
        }
        let at = self.time + duration_to_nanos(self.network.latency.sample(&mut self.rng));
        let acceptor = self.streams.open(dialler, other, self.hosts[other].starts);
        if let Some((to, at)) = self.streams.schedule_frame(dialler, at) {
            debug_assert_eq!(to, acceptor);
            self.queue.schedule(at, ScheduledEvent::Stream { to, with: dialler.host, frame: Some(frame) });
        }
    }

    fn close_stream(&mut self, end: StreamEnd, at: u64) {
        if let Some((to, at)) = self.streams.close(end, at) {
            self.queue.schedule(at, ScheduledEvent::Stream { to, with: end.host, frame: None });
        }
    }

    /// Notifies one end of a stream, after the network latency, that the stream is closed.
    pub(super) fn schedule_close_notification(&mut self, end: StreamEnd) {
        let at = self.time + duration_to_nanos(self.network.latency.sample(&mut self.rng));
        // Set the sending host (`with`) to the receiving host, so that a cut link cannot drop the notification.
        self.queue.schedule(at, ScheduledEvent::Stream { to: end, with: end.host, frame: None });
    }
}
