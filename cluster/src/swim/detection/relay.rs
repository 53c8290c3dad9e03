//! Probes on behalf of other members (`PingReq`).
//!
//! If the target does not ack in time, the relay sends a nack. The requester then knows that it can reach the relay,
//! and does not blame itself for the missing ack (Lifeguard, section IV-A). An ack that arrives later is still
//! forwarded.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use uuid::Uuid;

use crate::swim::Swim;
use crate::swim::timer::Timer;
use crate::swim::wire::Message;
use crate::time::Now;

/// The maximum number of relayed probes at a time. Further requests are dropped and counted.
const MAX_RELAYED_PROBES: usize = 1_024;

/// A probe on behalf of another member.
#[derive(Debug, Clone, Copy)]
struct RelayedProbe {
    target: Uuid,
    /// The requesting member, its address and its sequence number for the probe.
    requester: Uuid,
    requester_address: SocketAddr,
    requester_seq: u32,
}

/// The probes that this member is relaying for others, keyed by the sequence number of its own ping.
#[derive(Debug, Default)]
pub(crate) struct RelayedProbes(BTreeMap<u32, RelayedProbe>);

impl RelayedProbes {
    pub(crate) fn remove(&mut self, seq: u32) {
        self.0.remove(&seq);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

impl Swim {
    pub(crate) fn handle_ping_req(
        &mut self,
        now: Now,
        requester: Uuid,
        requester_address: SocketAddr,
        requester_seq: u32,
        target: Uuid,
        address: SocketAddr,
    ) {
        if self.own.incarnation.is_none() {
            return;
        }
        if target == self.identity.id {
            self.send_packet(
                now,
                Some(requester),
                requester_address,
                Some(&Message::Ack { seq: requester_seq, subject: target }),
            );
            return;
        }
        if self.relayed_probes.len() >= MAX_RELAYED_PROBES {
            self.stats.overloaded += 1;
            return;
        }
        let seq = self.probes.next_seq();
        self.relayed_probes.0.insert(seq, RelayedProbe { target, requester, requester_address, requester_seq });
        self.timers.set(now.mono + self.nack_timeout(target), Timer::RelayNack { seq });
        self.timers.set(now.mono + self.parameters.probe_interval, Timer::RelayEnds { seq });
        // If we consider the target live, use the address from our own table. Otherwise use the address in the request.
        let address = if self.is_live(target) { self.address_of(target).unwrap_or(address) } else { address };
        self.send_packet(now, Some(target), address, Some(&Message::Ping { seq, target }));
    }

    /// Returns how long to wait before sending a nack: our own ack timeout, capped so that the nack arrives before the
    /// requester's probe ends.
    fn nack_timeout(&self, target: Uuid) -> Duration {
        let requester_budget = self.parameters.probe_interval.saturating_sub(self.parameters.probe_timeout);
        self.ack_timeout(target).min(requester_budget * 4 / 5)
    }

    pub(crate) fn send_nack(&mut self, now: Now, seq: u32) {
        let Some(probe) = self.relayed_probes.0.get(&seq).copied() else { return };
        let nack = Message::Nack { seq: probe.requester_seq, subject: probe.target };
        self.stats.nacks_sent += 1;
        self.send_packet(now, Some(probe.requester), probe.requester_address, Some(&nack));
    }

    /// Forwards an ack to the member that requested the indirect probe. Returns false if the ack does not belong to a
    /// relayed probe.
    pub(crate) fn forward_ack(&mut self, now: Now, sender: Uuid, seq: u32, subject: Uuid) -> bool {
        let Some(probe) = self.relayed_probes.0.get(&seq).copied() else { return false };
        if probe.target != subject || sender != subject {
            return false;
        }
        self.relayed_probes.remove(seq);
        let ack = Message::Ack { seq: probe.requester_seq, subject };
        self.send_packet(now, Some(probe.requester), probe.requester_address, Some(&ack));
        true
    }
}
