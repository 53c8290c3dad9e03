//! Probes on behalf of other members (`PingReq`).
//!
//! If the target does not ack in time, the relay sends a nack. The asking member then knows that the relay hears it,
//! so it does not take the missing ack for a problem of its own (Lifeguard, section IV-A). An ack that arrives later
//! is still forwarded.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use uuid::Uuid;

use super::Swim;
use super::member::MemberState;
use super::timer::Timer;
use super::wire::Message;
use crate::time::Now;

/// The largest number of relayed probes at a time. Further requests are dropped and counted.
const RELAYED_PROBES: usize = 1_024;

/// A probe on behalf of another member.
#[derive(Debug, Clone, Copy)]
struct RelayedProbe {
    target: Uuid,
    /// The asking member, its address and its number for the probe.
    asker: Uuid,
    asker_address: SocketAddr,
    asker_seq: u32,
}

/// The relayed probes that are running, by this member's own sequence numbers.
#[derive(Debug, Default)]
pub(super) struct RelayedProbes(BTreeMap<u32, RelayedProbe>);

impl RelayedProbes {
    pub(super) fn end(&mut self, seq: u32) {
        self.0.remove(&seq);
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

impl Swim {
    pub(super) fn handle_ping_req(
        &mut self,
        now: Now,
        asker: Uuid,
        asker_address: SocketAddr,
        asker_seq: u32,
        target: Uuid,
        address: SocketAddr,
    ) {
        if self.own.incarnation.is_none() {
            return;
        }
        if target == self.identity.id {
            self.send(now, Some(asker), asker_address, Some(&Message::Ack { seq: asker_seq, subject: target }));
            return;
        }
        if self.relayed_probes.len() >= RELAYED_PROBES {
            self.stats.overloaded += 1;
            return;
        }
        let seq = self.probes.next_seq();
        self.relayed_probes.0.insert(seq, RelayedProbe { target, asker, asker_address, asker_seq });
        self.timers.set(now.mono + self.nack_timeout(target), Timer::RelayNack { seq });
        self.timers.set(now.mono + self.parameters.probe_interval, Timer::RelayEnds { seq });
        // Our own record of the address is better than the asker's, unless the target failed.
        let live = self.table.get(&target).and_then(|row| row.state()).is_some_and(MemberState::is_live);
        let address = self.address_of(target).filter(|_| live).unwrap_or(address);
        self.send(now, Some(target), address, Some(&Message::Ping { seq, target }));
    }

    /// As long as this member would wait for an ack itself, but early enough that the nack arrives before the asker's
    /// probe ends.
    fn nack_timeout(&self, target: Uuid) -> Duration {
        let left_to_the_asker = self.parameters.probe_interval.saturating_sub(self.parameters.probe_timeout);
        self.ack_timeout(target).min(left_to_the_asker * 4 / 5)
    }

    pub(super) fn send_nack(&mut self, now: Now, seq: u32) {
        let Some(probe) = self.relayed_probes.0.get(&seq).copied() else { return };
        let nack = Message::Nack { seq: probe.asker_seq, subject: probe.target };
        self.stats.nacks_sent += 1;
        self.send(now, Some(probe.asker), probe.asker_address, Some(&nack));
    }

    /// Forwards an ack to the member that asked for it. Returns whether there is one.
    pub(super) fn forward_ack(&mut self, now: Now, sender: Uuid, seq: u32, subject: Uuid) -> bool {
        let Some(probe) = self.relayed_probes.0.get(&seq).copied() else { return false };
        if probe.target != subject || sender != subject {
            return false;
        }
        self.relayed_probes.end(seq);
        let ack = Message::Ack { seq: probe.asker_seq, subject };
        self.send(now, Some(probe.asker), probe.asker_address, Some(&ack));
        true
    }
}
