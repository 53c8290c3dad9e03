//! Failure detection: each period, a member probes one other, first directly, then through relays and over a stream
//! (SWIM, section 3.1).
//!
//! ```text
//!   member ---Ping----> target                          at the start of the period
//!          <---Ack-----                                 in time: the target is alive
//!          ---PingReq-> relays ---Ping---> target       after the time-out
//!          <--Ack------        <---Ack----              the target is alive
//!          <--Nack-----        no ack in time           the relay is alive, but does not hear the target either
//!          ---stream, Ping---> target                   at the same time as the relays
//!                                                       no ack by the end of the period: the target is suspected
//! ```
//!
//! A probe names the id of its target. If another member has taken over the address, it does not answer.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use uuid::Uuid;

use super::member::MemberState;
use super::timer::Timer;
use super::wire::{Message, Statement};
use super::{Stamp, Swim, round_trips};
use crate::time::{Mono, Now};

/// A period that begins late by more than this part of the probe time-out is a sign that this machine is slow.
const LATE: u32 = 2;

/// How an ack arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Path {
    Direct,
    Relayed,
    Stream,
}

/// A member that was asked to probe the target.
#[derive(Debug)]
struct Relay {
    id: Uuid,
    /// It sent an ack or a nack.
    answered: bool,
}

/// A probe of another member.
#[derive(Debug)]
struct Probe {
    seq: u32,
    target: Uuid,
    /// The incarnation that is suspected if the probe fails.
    stamp: Stamp,
    sent: Mono,
    acked: bool,
    /// The target sent an ack by datagram, so the round trip is known.
    acked_directly: bool,
    relays: Vec<Relay>,
    stream: Option<u64>,
}

impl Probe {
    /// Notes that a relay answered. Returns whether `id` is one.
    fn relay_answered(&mut self, id: Uuid) -> bool {
        let Some(relay) = self.relays.iter_mut().find(|relay| relay.id == id) else { return false };
        relay.answered = true;
        true
    }

    /// How many relays sent neither an ack nor a nack. None if there is no relay.
    fn missed_nacks(&self) -> Option<u32> {
        let missed = self.relays.iter().map(|relay| u32::from(!relay.answered)).sum();
        (!self.relays.is_empty()).then_some(missed)
    }
}

/// The probes of other members that are running. There are few, so they are searched one by one.
#[derive(Debug)]
pub(super) struct Probes {
    last_seq: u32,
    running: Vec<Probe>,
}

impl Probes {
    /// `last_seq` should be random, so that late acks from before a restart do not match.
    pub(super) const fn new(last_seq: u32) -> Self {
        Self { last_seq, running: Vec::new() }
    }

    /// The next sequence number. It only has to differ from those of running probes, so it may wrap.
    pub(super) const fn next_seq(&mut self) -> u32 {
        self.last_seq = self.last_seq.wrapping_add(1);
        self.last_seq
    }

    /// The probe with this number, if `target` is its target.
    fn find(&mut self, seq: u32, target: Uuid) -> Option<&mut Probe> {
        self.running.iter_mut().find(|probe| probe.seq == seq && probe.target == target)
    }

    /// The target of the probe with this number, unless it was acked.
    fn unacked(&self, seq: u32) -> Option<Uuid> {
        self.running.iter().find(|probe| probe.seq == seq && !probe.acked).map(|probe| probe.target)
    }

    fn take(&mut self, seq: u32) -> Option<Probe> {
        let index = self.running.iter().position(|probe| probe.seq == seq)?;
        Some(self.running.swap_remove(index))
    }

    /// The number of the probe that uses this stream.
    pub(super) fn of_stream(&self, stream: u64) -> Option<u32> {
        self.running.iter().find(|probe| probe.stream == Some(stream)).map(|probe| probe.seq)
    }

    /// Forgets a stream that ended. Returns whether a probe used it.
    pub(super) fn end_stream(&mut self, stream: u64) -> bool {
        let probe = self.running.iter_mut().find(|probe| probe.stream == Some(stream));
        probe.is_some_and(|probe| probe.stream.take().is_some())
    }
}

impl Swim {
    /// Begins a protocol period and schedules the next one.
    pub(super) fn begin_period(&mut self, now: Now, due: Mono) {
        if now.mono.saturating_since(due) > self.parameters.probe_timeout / LATE {
            self.stats.timers_late += 1;
            if self.parameters.lifeguard.lateness {
                self.health.increase(1);
            }
        }
        let period = self.health.stretch(self.parameters.probe_interval);
        let period = self.jittered(period);
        self.timers.set(now.mono + period, Timer::Probe);
        if self.own.incarnation.is_none() || self.leaving.has_begun() {
            return;
        }
        if let Some(slot) = self.roster.advance(&mut self.rng)
            && let Some(target) = self.table.id_at(slot)
        {
            self.probe(now, target);
        }
    }

    fn probe(&mut self, now: Now, target: Uuid) {
        let Some(incarnation) = self.table.get(&target).and_then(|row| row.incarnation.as_ref()) else { return };
        let stamp = incarnation.stamp;
        let address = incarnation.address;
        let seq = self.probes.next_seq();
        self.probes.running.push(Probe {
            seq,
            target,
            stamp,
            sent: now.mono,
            acked: false,
            acked_directly: false,
            relays: Vec::new(),
            stream: None,
        });
        self.stats.probes += 1;
        let timeout = self.health.stretch(self.ack_timeout(target));
        self.timers.set(now.mono + timeout, Timer::ProbeTimeout { seq });
        let period = self.health.stretch(self.parameters.probe_interval);
        self.timers.set(now.mono + period, Timer::ProbeEnds { seq });
        self.send(now, Some(target), address, Some(&Message::Ping { seq, target }));
    }

    /// How long a healthy member waits for a direct ack from `target`.
    pub(super) fn ack_timeout(&self, target: Uuid) -> Duration {
        let peer = self.table.slot(&target).and_then(|slot| self.peers.get(&slot));
        let own = peer.map(|peer| peer.round_trips).unwrap_or_default();
        let min = self.parameters.probe_timeout_min;
        let max = self.parameters.probe_timeout;
        round_trips::timeout(&own, &self.round_trips, min, max)
    }

    /// The direct ack did not arrive in time: asks other members to probe, and tries a stream.
    pub(super) fn probe_indirectly(&mut self, now: Now, seq: u32) {
        let Some(target) = self.probes.unacked(seq) else { return };
        let Some(address) = self.address_of(target) else { return };
        let mut relays = Vec::new();
        for id in self.random_members(self.parameters.indirect_probes, Some(target)) {
            let Some(incarnation) = self.table.get(&id).and_then(|row| row.incarnation.as_ref()) else { continue };
            relays.push(Relay { id, answered: false });
            let to = incarnation.address;
            self.send(now, Some(id), to, Some(&Message::PingReq { seq, target, address }));
        }
        let stream = self.parameters.stream_probes.then(|| self.probe_by_stream(seq, target, address));
        if let Some(probe) = self.probes.find(seq, target) {
            probe.relays = relays;
            probe.stream = stream;
        }
    }

    /// The time for a probe is over: suspects the target if no ack arrived.
    pub(super) fn end_probe(&mut self, now: Now, due: Mono, seq: u32) {
        let Some(probe) = self.probes.take(seq) else { return };
        if let Some(stream) = probe.stream {
            self.close_stream(stream);
        }
        if probe.acked {
            self.loss.note(probe.acked_directly);
            return;
        }
        if now.mono.saturating_since(due) > self.parameters.probe_timeout {
            // This process was suspended. The ack may have arrived and still wait in the socket.
            return;
        }
        let row = self.table.get(&probe.target);
        let same_incarnation =
            row.and_then(|row| row.incarnation.as_ref()).is_some_and(|incarnation| incarnation.stamp == probe.stamp);
        if !same_incarnation || !row.and_then(|row| row.state()).is_some_and(MemberState::is_live) {
            return;
        }
        self.stats.probes_failed += 1;
        let missed_nacks = probe.missed_nacks();
        self.stats.nacks_missed += u64::from(missed_nacks.unwrap_or_default());
        self.health.increase(missed_nacks.unwrap_or(1));
        self.apply(now, Statement::suspect(probe.target, probe.stamp, self.identity.id), None);
    }

    /// Pings one of the failed members, without waiting for the ack. If a partition has healed, both sides then
    /// exchange their views.
    pub(super) fn probe_failed_member(&mut self, now: Now) {
        if self.own.incarnation.is_none() || self.leaving.has_begun() || self.failed.is_empty() {
            return;
        }
        let chosen = self.rng.random_range(0..self.failed.len());
        let Some(target) = self.failed.iter().nth(chosen).copied() else { return };
        let Some(address) = self.address_of(target) else { return };
        let seq = self.probes.next_seq();
        self.send(now, Some(target), address, Some(&Message::Ping { seq, target }));
    }

    pub(super) fn handle_ping(&mut self, now: Now, sender: Uuid, from: SocketAddr, seq: u32, target: Uuid) {
        if target != self.identity.id {
            self.stats.not_for_us += 1;
            return;
        }
        // A member without a stamp has not started yet.
        if self.own.incarnation.is_some() {
            self.send(now, Some(sender), from, Some(&Message::Ack { seq, subject: target }));
        }
    }

    pub(super) fn handle_ack(&mut self, now: Now, sender: Uuid, seq: u32, subject: Uuid) {
        if self.forward_ack(now, sender, seq, subject) {
            return;
        }
        if let Some(probe) = self.probes.find(seq, subject) {
            if sender == subject {
                let round_trip = now.mono.saturating_since(probe.sent);
                if !std::mem::replace(&mut probe.acked_directly, true) {
                    self.note_round_trip(subject, round_trip);
                }
                self.probe_acked(seq, subject, Path::Direct);
            } else if probe.relay_answered(sender) {
                self.probe_acked(seq, subject, Path::Relayed);
            }
        }
        if sender == subject {
            self.confirm_leave(sender, seq);
        }
    }

    /// A relay did not hear the target either, but this member hears the relay.
    pub(super) fn handle_nack(&mut self, sender: Uuid, seq: u32, subject: Uuid) {
        if self.probes.find(seq, subject).is_some_and(|probe| probe.relay_answered(sender)) {
            self.stats.nacks_received += 1;
        }
    }

    /// An ack proves that the target is alive. Only the first one counts.
    pub(super) fn probe_acked(&mut self, seq: u32, target: Uuid, path: Path) {
        let Some(probe) = self.probes.find(seq, target).filter(|probe| !probe.acked) else { return };
        probe.acked = true;
        match path {
            Path::Direct => self.stats.probes_direct += 1,
            Path::Relayed => self.stats.probes_indirect += 1,
            Path::Stream => {
                self.stats.probes_stream += 1;
                self.stats.last_by_stream = Some(target);
            }
        }
        self.health.decrease();
    }

    fn note_round_trip(&mut self, with: Uuid, round_trip: Duration) {
        self.round_trips.note(round_trip);
        if let Some(slot) = self.table.slot(&with) {
            self.peers.entry(slot).or_default().round_trips.note(round_trip);
        }
    }
}
