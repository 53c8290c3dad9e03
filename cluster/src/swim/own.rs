//! This member's own incarnation: its stamps, its refutations, and the detection of rollbacks and duplicates.
//!
//! ```text
//!   a stamp is needed --PersistStamp--> disk --StampPersisted--> it is used: new incarnation, update for the others
//!        ^                                                            |
//!        +--- accused of this stamp or a higher one since ------------+
//! ```
//!
//! One stamp is written to the disk at a time. Accusations and changes of the metadata that arrive meanwhile share
//! that stamp or the next one, so many accusations cause few syncs. Other members never see a stamp that is not on
//! the disk.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;

use super::event::Event;
use super::io::{Output, Refused};
use super::ledger::Note;
use super::lww::{Incarnation, Removal};
use super::member::reachable;
use super::membership::{DUPLICATE_FOR, Source};
use super::timer::Timer;
use super::wire::{MAX_METADATA, Statement, VERSIONS};
use super::{Stamp, Swim, suspicion};
use crate::time::{Mono, Now};

/// The largest number of accusers to which a refutation is sent directly. The others receive it by gossip.
const ACCUSERS: usize = 16;

/// What this member knows about itself.
#[derive(Debug, Default)]
pub(super) struct Own {
    /// The current incarnation. Its stamp is on the disk.
    pub(super) incarnation: Option<Arc<Incarnation>>,
    /// Whether other members may know this one. A member that has seeds first receives the full state from another
    /// member.
    pub(super) announced: bool,
    /// Whether this member has received the full state.
    pub(super) synced: bool,
    /// See [`Event::RolledBack`].
    pub(super) rolled_back: bool,
    /// Until when a duplicate of this member is reported.
    pub(super) duplicate_until: Option<Mono>,
    /// The stamp that is being written to the disk.
    pending: Option<Stamp>,
    /// The first stamp since the start.
    first: Option<Stamp>,
    /// The highest stamp that this member was accused of. The next stamp must be above it.
    accused: Stamp,
    /// The highest stamp under this id that others suspected or removed. A later statement that it is alive does not
    /// prove that it is.
    doubted: Stamp,
    /// The latest removal of an incarnation of this member. It enters the table once there is a newer incarnation, so
    /// this member is never dead in its own table.
    removal: Option<Removal>,
    /// The members to which the refutation is sent directly.
    accusers: Vec<Source>,
    /// Another process used this id with a stamp above ours.
    contested: bool,
    /// The stamp with which this member answered that process.
    answered_with: Option<Stamp>,
    /// No refutation before this time. Otherwise two processes with one id would outrank each other with every packet.
    wait_until: Option<Mono>,
}

impl Own {
    fn stamp(&self) -> Stamp {
        self.incarnation.as_ref().map_or(Stamp::ZERO, |incarnation| incarnation.stamp)
    }

    /// Stops reporting a duplicate that is gone.
    pub(super) fn sweep(&mut self, now: Mono) {
        self.duplicate_until = self.duplicate_until.filter(|until| *until > now);
    }

    /// Continues an incarnation that is on the disk and known to the other members.
    #[cfg(feature = "sim")]
    pub(super) fn resume(&mut self, incarnation: Arc<Incarnation>) {
        self.first = Some(incarnation.stamp);
        self.incarnation = Some(incarnation);
        self.announced = true;
        self.synced = true;
    }
}

impl Swim {
    /// Requests a new stamp above everything that this member is accused of.
    pub(super) fn request_stamp(&mut self, now: Now) {
        if self.own.pending.is_some() || self.leaving.has_begun() {
            return;
        }
        let stamp = self.clock.tick(now.wall, self.own.accused.max(self.own.stamp()));
        self.own.pending = Some(stamp);
        self.outputs.push_back(Output::PersistStamp { stamp });
    }

    pub(super) fn handle_stamp_persisted(&mut self, now: Now, stamp: Stamp) {
        if self.own.pending != Some(stamp) || self.leaving.has_begun() {
            return;
        }
        self.own.pending = None;
        if self.own.accused >= stamp {
            // Accused of more since the request, so this stamp would not refute.
            self.request_stamp(now);
            return;
        }
        let incarnation = Arc::new(Incarnation {
            stamp,
            boot: self.identity.boot,
            address: self.identity.address,
            versions: VERSIONS,
            metadata: self.identity.metadata.as_ref().into(),
        });
        self.own.first.get_or_insert(stamp);
        if std::mem::take(&mut self.own.contested) {
            self.own.answered_with = Some(stamp);
        }
        self.own.incarnation = Some(Arc::clone(&incarnation));
        let id = self.identity.id;
        if !self.own.announced {
            self.table.hide(id);
        }
        self.table.change(id, |row| {
            row.incarnation = Some(incarnation);
            true
        });
        self.record_own_removal(now.mono);
        if self.own.announced {
            self.gossip_self(now);
        } else {
            self.announce(now);
        }
        for accuser in std::mem::take(&mut self.own.accusers) {
            self.send_self(now, accuser.id, accuser.address);
        }
    }

    /// Announces this member, once it has a stamp and has received the full state, or has no seeds. Returns whether
    /// it did so now.
    pub(super) fn announce(&mut self, now: Now) -> bool {
        let ready = self.own.incarnation.is_some() && (self.own.synced || self.seeds.is_empty());
        if !ready || self.own.announced || self.leaving.has_begun() {
            return false;
        }
        self.own.announced = true;
        self.table.unhide();
        self.gossip_self(now);
        true
    }

    /// Sends this member's incarnation to random members at once, because a refutation should not wait for the next
    /// tick.
    fn gossip_self(&mut self, now: Now) {
        self.queue_update(self.identity.id);
        self.gossip(now);
    }

    /// Adds the removal of an earlier incarnation of this member to the table.
    fn record_own_removal(&mut self, now: Mono) {
        let id = self.identity.id;
        let Some(removal) = self.own.removal.filter(|removal| removal.stamp < self.own.stamp()) else { return };
        if self.table.change(id, |row| row.remove(removal)) {
            self.note_tombstone_age(now, id, std::time::Duration::ZERO, true);
        }
    }

    /// Whether a statement accuses an earlier incarnation of this member. Its sender has not heard of the current one.
    pub(super) fn is_refuted(&self, statement: &Statement) -> bool {
        let accuses = matches!(statement, Statement::Suspect { .. } | Statement::Removed { .. });
        accuses && self.own.announced && statement.id() == self.identity.id && statement.stamp() < self.own.stamp()
    }

    /// Applies a statement about this member. It is answered, never believed.
    pub(super) fn apply_to_self(&mut self, now: Now, statement: &Statement, source: Option<Source>) {
        let stamp = statement.stamp();
        let ours = self.own.stamp();
        let held = self.identity.last_stamp;
        let newer_than_disk = stamp > held;
        match statement {
            Statement::Alive { incarnation, .. } if incarnation.boot == self.identity.boot => {
                if stamp <= ours {
                    return;
                }
            }
            Statement::Alive { incarnation, .. } => {
                if newer_than_disk {
                    self.report_rollback(stamp);
                }
                if stamp < ours {
                    return;
                }
                if self.own.answered_with.is_some_and(|answer| stamp > answer) && stamp > self.own.doubted {
                    self.report_duplicate(now, incarnation.boot);
                }
                self.own.contested = true;
            }
            Statement::Suspect { .. } | Statement::Removed { .. } => {
                self.own.doubted = self.own.doubted.max(stamp);
                if let Statement::Removed { removal, .. } = statement
                    && self.own.removal.is_none_or(|known| known.stamp < removal.stamp)
                {
                    self.own.removal = Some(*removal);
                    self.record_own_removal(now.mono);
                }
                // The stamp is neither from this start nor from an earlier one that the disk knows.
                let unknown = self.own.first.is_none_or(|first| stamp < first || stamp > ours);
                if newer_than_disk && unknown {
                    self.report_rollback(stamp);
                }
                if stamp < ours {
                    return;
                }
                if self.own.accused < stamp {
                    // The others did not hear this member in time, so it may be slow.
                    self.health.increase(1);
                    if let Statement::Suspect { by, .. } = statement {
                        for by in by {
                            self.ledger.note(*by, self.identity.id, Note::Accused);
                            self.ledger.note(*by, self.identity.id, Note::Refuted);
                        }
                    }
                }
            }
        }
        self.own.accused = self.own.accused.max(stamp);
        if let Some(source) = source
            && self.own.accusers.len() < ACCUSERS
            && self.own.accusers.iter().all(|other| other.id != source.id)
        {
            self.own.accusers.push(source);
        }
        self.refute(now);
    }

    /// Requests a stamp if there is something to refute.
    pub(super) fn refute(&mut self, now: Now) {
        if self.own.incarnation.is_none() || self.own.accused < self.own.stamp() {
            // Either everything is refuted, or the first stamp is being written. In that case
            // `handle_stamp_persisted` checks again.
            return;
        }
        if let Some(until) = self.own.wait_until.filter(|until| *until > now.mono) {
            self.timers.set(until, Timer::Refute);
            return;
        }
        self.request_stamp(now);
    }

    fn report_rollback(&mut self, heard: Stamp) {
        if !self.own.rolled_back {
            self.own.rolled_back = true;
            self.event(Event::RolledBack { heard, held: self.identity.last_stamp });
        }
    }

    fn report_duplicate(&mut self, now: Now, boot: u64) {
        if self.own.duplicate_until.is_none() {
            self.event(Event::Duplicate { id: self.identity.id, boots: [self.identity.boot, boot] });
        }
        self.own.duplicate_until = Some(now.mono + DUPLICATE_FOR);
        // The shortest suspicion time-out, so the others may suspect this member for a while but do not remove it.
        let wait = suspicion::min_timeout(self.parameters.suspicion_multiplier, self.parameters.probe_interval, 1);
        self.own.wait_until = Some(now.mono + wait);
    }

    pub(super) fn handle_metadata(&mut self, now: Now, metadata: Bytes) -> Result<(), Refused> {
        if metadata.len() > MAX_METADATA {
            return Err(Refused::TooLarge { what: "the metadata", len: metadata.len(), max: MAX_METADATA });
        }
        self.refuse_if_leaving()?;
        if metadata != self.identity.metadata {
            self.identity.metadata = metadata;
            self.request_stamp(now);
        }
        Ok(())
    }

    pub(super) fn handle_address(&mut self, now: Now, address: SocketAddr) -> Result<(), Refused> {
        if !reachable(&address) {
            return Err(Refused::Unreachable(address));
        }
        self.refuse_if_leaving()?;
        if address != self.identity.address {
            self.identity.address = address;
            self.request_stamp(now);
        }
        Ok(())
    }

    pub(super) const fn refuse_if_leaving(&self) -> Result<(), Refused> {
        if self.leaving.has_begun() { Err(Refused::Leaving) } else { Ok(()) }
    }
}
