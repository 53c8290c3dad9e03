//! Graceful departure from the cluster. The member keeps announcing its own removal until other members confirm it.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::lww::{Removal, RemovalReason};
use crate::swim::Swim;
use crate::swim::event::Event;
use crate::swim::timer::Timer;
use crate::swim::wire::Message;
use crate::time::Now;

/// The number of confirmations that a leaving member waits for, or fewer in a smaller cluster. The confirming members
/// gossip the removal onward.
const CONFIRMATIONS: usize = 3;

/// Whether this member is staying in the cluster, is leaving it, or has left.
#[derive(Debug)]
pub(crate) enum LeaveState {
    No,
    Begun {
        /// The sequence numbers of the pings that announced this member's departure.
        pings: BTreeSet<u32>,
        /// The members that acked one of those pings.
        confirmed_by: BTreeSet<Uuid>,
    },
    Over,
}

impl LeaveState {
    pub(crate) const fn has_begun(&self) -> bool {
        match self {
            Self::No => false,
            Self::Begun { .. } | Self::Over => true,
        }
    }

    pub(crate) const fn is_finished(&self) -> bool {
        match self {
            Self::No | Self::Begun { .. } => false,
            Self::Over => true,
        }
    }
}

impl Swim {
    pub(crate) fn handle_leave(&mut self, now: Now) {
        if self.leaving.has_begun() {
            return;
        }
        self.leaving = LeaveState::Begun { pings: BTreeSet::new(), confirmed_by: BTreeSet::new() };
        let timestamp = match &self.own.incarnation {
            Some(incarnation) if self.own.announced && !self.probe_order.is_empty() => incarnation.timestamp,
            // No other member knows about this member, so there is nobody to notify.
            _ => return self.finish_leave(),
        };
        let id = self.identity.id;
        let removal = Removal { timestamp, reason: RemovalReason::Left };
        self.table.update_row(id, |row| row.merge_removal(removal));
        self.queue_update(id);
        self.timers.set(now.mono + self.parameters.leave_timeout, Timer::LeaveEnds);
        self.announce_leave(now);
    }

    /// Sends this member's removal and a ping to a few members that have not confirmed the departure yet. An ack of the
    /// ping counts as confirmation.
    pub(crate) fn announce_leave(&mut self, now: Now) {
        let LeaveState::Begun { confirmed_by, .. } = &self.leaving else { return };
        // Pick extra members, because those that have already confirmed are skipped.
        let others = self.random_members(CONFIRMATIONS + confirmed_by.len(), None);
        let LeaveState::Begun { pings, confirmed_by } = &mut self.leaving else { return };
        let mut targets = Vec::new();
        for target in others.into_iter().filter(|target| !confirmed_by.contains(target)).take(CONFIRMATIONS) {
            let seq = self.probes.next_seq();
            pings.insert(seq);
            targets.push((seq, target));
        }
        for (seq, target) in targets {
            // Requeue the removal for each packet, so that it has the highest priority.
            self.queue_update(self.identity.id);
            if let Some(address) = self.address_of(target) {
                self.send_packet(now, Some(target), address, Some(&Message::Ping { seq, target }));
            }
        }
    }

    pub(crate) fn record_leave_confirmation(&mut self, by: Uuid, seq: u32) {
        let LeaveState::Begun { pings, confirmed_by } = &mut self.leaving else { return };
        if pings.contains(&seq) {
            confirmed_by.insert(by);
            if confirmed_by.len() >= CONFIRMATIONS.min(self.probe_order.len()) {
                self.finish_leave();
            }
        }
    }

    pub(crate) fn finish_leave(&mut self) {
        let heard_by = match std::mem::replace(&mut self.leaving, LeaveState::Over) {
            LeaveState::Begun { confirmed_by, .. } => confirmed_by.len(),
            LeaveState::No | LeaveState::Over => return,
        };
        self.timers.clear();
        self.emit_event(Event::LeaveDone { heard_by });
    }
}
