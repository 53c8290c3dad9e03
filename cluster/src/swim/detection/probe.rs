//! Failure detection: each period, a member probes one peer, first directly, then through relays and over a stream
//! (SWIM, section 3.1).
//!
//! ```text
//!   member ---Ping----> target                          at the start of the period
//!          <---Ack-----                                 in time: the target is alive
//!          ---PingReq-> relays ---Ping---> target       after the timeout
//!          <--Ack------        <---Ack----              the target is alive
//!          <--Nack-----        no ack in time           the relay is alive, but does not hear the target either
//!          ---stream, Ping---> target                   at the same time as the relays
//!                                                       no ack by the end of the period: the target is suspected
//! ```
//!
//! A probe carries the id of its target, so a different member that has taken over the address does not respond.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use uuid::Uuid;

use super::round_trips;
use crate::swim::timer::Timer;
use crate::swim::wire::{Message, Statement};
use crate::swim::{HlcTimestamp, Swim};
use crate::time::{Mono, Now};

/// A probe period that starts more than `probe_timeout / LATENESS_DIVISOR` late is a sign that this machine is slow.
const LATENESS_DIVISOR: u32 = 2;

/// How an ack arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AckPath {
    Direct,
    Relayed,
    Stream,
}

/// A member that we asked to probe the target on our behalf (an indirect probe).
#[derive(Debug)]
struct Relay {
    id: Uuid,
    /// Whether the relay has sent an ack or a nack.
    responded: bool,
}

/// A probe of another member.
#[derive(Debug)]
struct Probe {
    seq: u32,
    target: Uuid,
    /// The incarnation that is suspected if the probe fails.
    timestamp: HlcTimestamp,
    sent: Mono,
    acked: bool,
    /// Whether the target itself acked by datagram, which yields a round-trip time.
    acked_directly: bool,
    relays: Vec<Relay>,
    stream: Option<u64>,
}

impl Probe {
    /// Records a response from a relay. Returns false if `id` is not a relay of this probe.
    fn record_relay_response(&mut self, id: Uuid) -> bool {
        let Some(relay) = self.relays.iter_mut().find(|relay| relay.id == id) else { return false };
        relay.responded = true;
        true
    }

    /// Returns how many relays sent neither an ack nor a nack, or `None` if the probe used no relays.
    fn missed_nacks(&self) -> Option<u32> {
        let missed = self.relays.iter().map(|relay| u32::from(!relay.responded)).sum();
        (!self.relays.is_empty()).then_some(missed)
    }
}

/// The probes in flight. There are few, so a linear search is fine.
#[derive(Debug)]
pub(crate) struct Probes {
    last_seq: u32,
    running: Vec<Probe>,
}

impl Probes {
    /// Creates an empty set of probes. `last_seq` should be random, so that late acks from before a restart match no
    /// probe.
    pub(crate) const fn new(last_seq: u32) -> Self {
        Self { last_seq, running: Vec::new() }
    }

    /// Allocates the next probe sequence number. The counter may wrap, because a number only has to be unique among the
    /// running probes.
    pub(crate) const fn next_seq(&mut self) -> u32 {
        self.last_seq = self.last_seq.wrapping_add(1);
        self.last_seq
    }

    /// Returns the running probe that has this sequence number and this target.
    fn find_mut(&mut self, seq: u32, target: Uuid) -> Option<&mut Probe> {
        self.running.iter_mut().find(|probe| probe.seq == seq && probe.target == target)
    }

    /// Returns the target of the probe with this sequence number, unless the probe was acked.
    fn unacked_target(&self, seq: u32) -> Option<Uuid> {
        self.running.iter().find(|probe| probe.seq == seq && !probe.acked).map(|probe| probe.target)
    }

    fn remove(&mut self, seq: u32) -> Option<Probe> {
        let index = self.running.iter().position(|probe| probe.seq == seq)?;
        Some(self.running.swap_remove(index))
    }

    /// Returns the sequence number of the probe that uses this stream.
    pub(crate) fn seq_of_stream(&self, stream: u64) -> Option<u32> {
        self.running.iter().find(|probe| probe.stream == Some(stream)).map(|probe| probe.seq)
    }

    /// Detaches a closed stream from its probe. Returns false if no probe was using the stream.
    pub(crate) fn detach_stream(&mut self, stream: u64) -> bool {
        let probe = self.running.iter_mut().find(|probe| probe.stream == Some(stream));
        probe.is_some_and(|probe| probe.stream.take().is_some())
    }
}

impl Swim {
    /// Begins a protocol period and schedules the next one.
    pub(crate) fn begin_protocol_period(&mut self, now: Now, due: Mono) {
        if now.mono.saturating_since(due) > self.parameters.probe_timeout / LATENESS_DIVISOR {
            self.stats.timers_late += 1;
            if self.parameters.lifeguard.lateness {
                self.health.increase(1);
            }
        }
        let period = self.health.scale_duration(self.parameters.probe_interval);
        let period = self.add_jitter(period);
        self.timers.set(now.mono + period, Timer::Probe);
        if self.own.incarnation.is_none() || self.leaving.has_begun() {
            return;
        }
        if let Some(slot) = self.probe_order.next_probe_target(&mut self.rng)
            && let Some(target) = self.table.id_at_slot(slot)
        {
            self.start_probe(now, target);
        }
    }

    fn start_probe(&mut self, now: Now, target: Uuid) {
        let Some(incarnation) = self.table.get(&target).and_then(|row| row.incarnation.as_ref()) else { return };
        let timestamp = incarnation.timestamp;
        let address = incarnation.address;
        let seq = self.probes.next_seq();
        self.probes.running.push(Probe {
            seq,
            target,
            timestamp,
            sent: now.mono,
            acked: false,
            acked_directly: false,
            relays: Vec::new(),
            stream: None,
        });
        self.stats.probes += 1;
        let timeout = self.health.scale_duration(self.ack_timeout(target));
        self.timers.set(now.mono + timeout, Timer::ProbeTimeout { seq });
        let period = self.health.scale_duration(self.parameters.probe_interval);
        self.timers.set(now.mono + period, Timer::ProbeEnds { seq });
        self.send_packet(now, Some(target), address, Some(&Message::Ping { seq, target }));
    }

    /// Returns how long to wait for a direct ack from `target`, before scaling by the health score.
    pub(crate) fn ack_timeout(&self, target: Uuid) -> Duration {
        let peer = self.table.slot_of(&target).and_then(|slot| self.peers.get(&slot));
        let own = peer.map(|peer| peer.round_trips).unwrap_or_default();
        let min = self.parameters.probe_timeout_min;
        let max = self.parameters.probe_timeout;
        round_trips::adaptive_probe_timeout(&own, &self.round_trips, min, max)
    }

    /// Handles a missing direct ack by asking other members to probe the target, and by probing it over a stream.
    pub(crate) fn probe_indirectly(&mut self, now: Now, seq: u32) {
        let Some(target) = self.probes.unacked_target(seq) else { return };
        let Some(address) = self.address_of(target) else { return };
        let mut relays = Vec::new();
        for id in self.random_members(self.parameters.indirect_probes, Some(target)) {
            let Some(incarnation) = self.table.get(&id).and_then(|row| row.incarnation.as_ref()) else { continue };
            relays.push(Relay { id, responded: false });
            let to = incarnation.address;
            self.send_packet(now, Some(id), to, Some(&Message::PingReq { seq, target, address }));
        }
        let stream = self.parameters.stream_probes.then(|| self.probe_by_stream(seq, target, address));
        if let Some(probe) = self.probes.find_mut(seq, target) {
            probe.relays = relays;
            probe.stream = stream;
        }
    }

    /// Ends a probe, and suspects the target if no ack arrived.
    pub(crate) fn end_probe(&mut self, now: Now, due: Mono, seq: u32) {
        let Some(probe) = self.probes.remove(seq) else { return };
        if let Some(stream) = probe.stream {
            self.close_stream(stream);
        }
        if probe.acked {
            self.loss.record_acked_probe(probe.acked_directly);
            return;
        }
        if now.mono.saturating_since(due) > self.parameters.probe_timeout {
            // This process was suspended. The ack may still be waiting in the socket, so don't accuse the target.
            return;
        }
        // Don't suspect the target if it has started a new incarnation since the probe began, or is already dead.
        let incarnation = self.table.get(&probe.target).and_then(|row| row.incarnation.as_ref());
        let same_incarnation = incarnation.is_some_and(|incarnation| incarnation.timestamp == probe.timestamp);
        if !same_incarnation || !self.is_live(probe.target) {
            return;
        }
        self.stats.probes_failed += 1;
        // A relay that sent neither an ack nor a nack suggests that the problem is on our side (Lifeguard).
        let missed_nacks = probe.missed_nacks();
        self.stats.nacks_missed += u64::from(missed_nacks.unwrap_or_default());
        self.health.increase(missed_nacks.unwrap_or(1));
        self.apply_statement(now, Statement::new_suspicion(probe.target, probe.timestamp, self.identity.id), None);
    }

    /// Pings one of the failed members, without waiting for the ack. If a partition has healed, both sides then
    /// exchange their views.
    pub(crate) fn probe_failed_member(&mut self, now: Now) {
        if self.own.incarnation.is_none() || self.leaving.has_begun() || self.failed.is_empty() {
            return;
        }
        let chosen = self.rng.random_range(0..self.failed.len());
        let Some(target) = self.failed.iter().nth(chosen).copied() else { return };
        let Some(address) = self.address_of(target) else { return };
        let seq = self.probes.next_seq();
        self.send_packet(now, Some(target), address, Some(&Message::Ping { seq, target }));
    }

    pub(crate) fn handle_ping(&mut self, now: Now, sender: Uuid, from: SocketAddr, seq: u32, target: Uuid) {
        if target != self.identity.id {
            self.stats.not_for_us += 1;
            return;
        }
        // Don't ack until our first timestamp is persisted, because this member has not finished starting until then.
        if self.own.incarnation.is_some() {
            self.send_packet(now, Some(sender), from, Some(&Message::Ack { seq, subject: target }));
        }
    }

    pub(crate) fn handle_ack(&mut self, now: Now, sender: Uuid, seq: u32, subject: Uuid) {
        if self.forward_ack(now, sender, seq, subject) {
            return;
        }
        if let Some(probe) = self.probes.find_mut(seq, subject) {
            if sender == subject {
                let round_trip = now.mono.saturating_since(probe.sent);
                if !std::mem::replace(&mut probe.acked_directly, true) {
                    self.record_round_trip(subject, round_trip);
                }
                self.mark_probe_acked(seq, subject, AckPath::Direct);
            } else if probe.record_relay_response(sender) {
                self.mark_probe_acked(seq, subject, AckPath::Relayed);
            }
        }
        if sender == subject {
            self.record_leave_confirmation(sender, seq);
        }
    }

    /// Handles a nack, which means that the relay is reachable but got no ack from the target either.
    pub(crate) fn handle_nack(&mut self, sender: Uuid, seq: u32, subject: Uuid) {
        if self.probes.find_mut(seq, subject).is_some_and(|probe| probe.record_relay_response(sender)) {
            self.stats.nacks_received += 1;
        }
    }

    /// Marks a probe as successful. Only its first ack counts.
    pub(crate) fn mark_probe_acked(&mut self, seq: u32, target: Uuid, path: AckPath) {
        let Some(probe) = self.probes.find_mut(seq, target).filter(|probe| !probe.acked) else { return };
        probe.acked = true;
        if let Some(slot) = self.table.slot_of(&target) {
            let is_direct = matches!(path, AckPath::Direct);
            let was_indirect =
                std::mem::replace(&mut self.peers.entry(slot).or_default().was_acked_indirectly, !is_direct);
            self.stats.direct_paths_regained += u64::from(is_direct && was_indirect);
        }
        match path {
            AckPath::Direct => self.stats.probes_direct += 1,
            AckPath::Relayed => self.stats.probes_indirect += 1,
            AckPath::Stream => {
                self.stats.probes_stream += 1;
                self.stats.last_by_stream = Some(target);
            }
        }
        self.health.decrease();
    }

    fn record_round_trip(&mut self, with: Uuid, round_trip: Duration) {
        self.round_trips.record(round_trip);
        if let Some(slot) = self.table.slot_of(&with) {
            self.peers.entry(slot).or_default().round_trips.record(round_trip);
        }
    }
}
