//! This member's own incarnation: its timestamps, its refutations, and the detection of rollbacks and duplicates.
//!
//! ```text
//!   need a timestamp --PersistTimestamp--> disk --TimestampPersisted--> new incarnation, gossiped to the others
//!        ^                                                                  |
//!        +--- accused at this timestamp or a higher one in the meantime ----+
//! ```
//!
//! Only one timestamp is written to disk at a time. Accusations and metadata changes that arrive during the write are
//! covered by that timestamp or the next, so a burst of accusations causes few fsyncs. Other members never see a
//! timestamp that is not on disk.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;

use super::apply::{DUPLICATE_REPORT_DURATION, Source};
use super::lww::{Incarnation, Removal};
use super::member::is_usable_address;
use crate::swim::detection::suspicion;
use crate::swim::event::Event;
use crate::swim::io::{Output, Refused};
use crate::swim::metrics::accusations::AccusationEvent;
use crate::swim::timer::Timer;
use crate::swim::wire::{MAX_METADATA, Statement, VERSIONS};
use crate::swim::{HlcTimestamp, Swim};
use crate::time::{Mono, Now};

/// The maximum number of accusers to which a refutation is sent directly. The others receive it by gossip.
const MAX_DIRECT_REFUTATIONS: usize = 16;

/// The local member's own incarnation, and the state needed to refute accusations against it.
#[derive(Debug, Default)]
pub(crate) struct LocalMember {
    /// The current incarnation. Its timestamp is on disk.
    pub(crate) incarnation: Option<Arc<Incarnation>>,
    /// Whether this member has announced itself to others. A member with seeds does so only after receiving the full
    /// state from another member.
    pub(crate) announced: bool,
    /// Whether this member has received the full state.
    pub(crate) synced: bool,
    /// See [`Event::RolledBack`].
    pub(crate) rolled_back: bool,
    /// The time until which this member reports that another process is running under its id.
    pub(crate) duplicate_until: Option<Mono>,
    /// The timestamp that is being written to disk.
    pending: Option<HlcTimestamp>,
    /// The first timestamp that this process persisted after it started.
    first: Option<HlcTimestamp>,
    /// The highest timestamp in any statement that this member has to refute. Its next incarnation timestamp must be
    /// higher.
    highest_accused: HlcTimestamp,
    /// The highest timestamp at which other members have suspected or removed this member. An `Alive` statement for our
    /// id up to this timestamp may be stale, so it does not prove that a duplicate process is running.
    highest_suspected_or_removed: HlcTimestamp,
    /// The latest removal that other members have declared for this member. It is added to the table only after this
    /// member has a newer incarnation, so that the member never appears dead in its own table.
    removal: Option<Removal>,
    /// The members to which the refutation is sent directly.
    accusers: Vec<Source>,
    /// Whether another process has announced itself under this member's id, with a timestamp at least as high as ours.
    contested: bool,
    /// The timestamp that this member last issued to override another process with the same id.
    countered_with: Option<HlcTimestamp>,
    /// The earliest time for the next refutation. Without this delay, two processes with the same id would override
    /// each other's timestamps with every packet.
    wait_until: Option<Mono>,
}

impl LocalMember {
    fn timestamp(&self) -> HlcTimestamp {
        self.incarnation.as_ref().map_or(HlcTimestamp::ZERO, |incarnation| incarnation.timestamp)
    }

    /// Returns the current incarnation, unless this member has not announced itself yet.
    pub(crate) fn announced_incarnation(&self) -> Option<Arc<Incarnation>> {
        if self.announced { self.incarnation.clone() } else { None }
    }

    /// Clears `duplicate_until` once that time has passed.
    pub(crate) fn expire_duplicate_report(&mut self, now: Mono) {
        self.duplicate_until = self.duplicate_until.filter(|until| *until > now);
    }

    /// Adopts an incarnation that is already persisted and known to the other members, as if this member had joined
    /// earlier.
    #[cfg(feature = "sim")]
    pub(crate) fn resume_incarnation(&mut self, incarnation: Arc<Incarnation>) {
        self.first = Some(incarnation.timestamp);
        self.incarnation = Some(incarnation);
        self.announced = true;
        self.synced = true;
    }
}

impl Swim {
    /// Asks the driver to persist a new timestamp that is high enough to refute every accusation so far.
    pub(crate) fn request_new_timestamp(&mut self, now: Now) {
        if self.own.pending.is_some() || self.leaving.has_begun() {
            return;
        }
        let timestamp = self.clock.next_timestamp(now.wall, self.own.highest_accused.max(self.own.timestamp()));
        self.own.pending = Some(timestamp);
        self.outputs.push_back(Output::PersistTimestamp { timestamp });
    }

    pub(crate) fn handle_timestamp_persisted(&mut self, now: Now, timestamp: HlcTimestamp) {
        if self.own.pending != Some(timestamp) || self.leaving.has_begun() {
            return;
        }
        self.own.pending = None;
        if self.own.highest_accused >= timestamp {
            // A newer accusation arrived during the write, and this timestamp is too low to refute it.
            self.request_new_timestamp(now);
            return;
        }
        let incarnation = Arc::new(Incarnation {
            timestamp,
            boot: self.identity.boot,
            address: self.identity.address,
            versions: VERSIONS,
            metadata: self.identity.metadata.as_ref().into(),
        });
        self.own.first.get_or_insert(timestamp);
        if std::mem::take(&mut self.own.contested) {
            self.own.countered_with = Some(timestamp);
        }
        self.own.incarnation = Some(Arc::clone(&incarnation));
        let id = self.identity.id;
        if !self.own.announced {
            self.table.exclude_from_digest(id);
        }
        self.table.update_row(id, |row| {
            row.incarnation = Some(incarnation);
            true
        });
        self.record_own_removal(now.mono);
        if self.own.announced {
            self.gossip_own_incarnation(now);
        } else {
            self.announce_self_if_ready(now);
        }
        self.reapply_filter(now);
        for accuser in std::mem::take(&mut self.own.accusers) {
            self.send_own_incarnation(now, accuser.id, accuser.address);
        }
    }

    /// Announces this member to the cluster if it has a persisted timestamp, and has either received the full state or
    /// has no seeds. Returns whether this call made the announcement.
    pub(crate) fn announce_self_if_ready(&mut self, now: Now) -> bool {
        let ready = self.own.incarnation.is_some() && (self.own.synced || self.seeds.is_empty());
        if !ready || self.own.announced || self.leaving.has_begun() {
            return false;
        }
        self.own.announced = true;
        self.table.include_own_row_in_digest();
        self.gossip_own_incarnation(now);
        true
    }

    /// Sends this member's incarnation to random members at once, because a refutation should not wait for the next
    /// tick.
    fn gossip_own_incarnation(&mut self, now: Now) {
        self.queue_update(self.identity.id);
        self.run_gossip_round(now);
    }

    /// Adds the removal of an earlier incarnation of this member to the table.
    fn record_own_removal(&mut self, now: Mono) {
        let id = self.identity.id;
        let Some(removal) = self.own.removal.filter(|removal| removal.timestamp < self.own.timestamp()) else { return };
        if self.table.update_row(id, |row| row.merge_removal(removal)) {
            self.record_tombstone_age(now, id, std::time::Duration::ZERO, true);
        }
    }

    /// Whether `statement` accuses an earlier incarnation of this member, which means that its sender has not heard of
    /// the current one.
    pub(crate) fn accuses_old_incarnation(&self, statement: &Statement) -> bool {
        let accuses = matches!(statement, Statement::Suspect { .. } | Statement::Removed { .. });
        accuses
            && self.own.announced
            && statement.id() == self.identity.id
            && statement.timestamp() < self.own.timestamp()
    }

    /// Handles a gossiped statement about this member itself. The statement is never merged as it is. If it contradicts
    /// our current incarnation, this member refutes it.
    pub(crate) fn handle_statement_about_self(&mut self, now: Now, statement: &Statement, source: Option<Source>) {
        let timestamp = statement.timestamp();
        let ours = self.own.timestamp();
        let held = self.identity.last_timestamp;
        let newer_than_disk = timestamp > held;
        match statement {
            // An echo of this process's own incarnation needs no reaction.
            Statement::Alive { incarnation, .. } if incarnation.boot == self.identity.boot => {
                if timestamp <= ours {
                    return;
                }
            }
            // The incarnation belongs to another process with our id: either an earlier run, or a duplicate that is
            // still running.
            Statement::Alive { incarnation, .. } => {
                if newer_than_disk {
                    self.report_rollback(timestamp);
                }
                if timestamp < ours {
                    return;
                }
                // We already overrode that process's timestamp once, and it has overridden ours again, so it must still
                // be running.
                if self.own.countered_with.is_some_and(|counter| timestamp > counter)
                    && timestamp > self.own.highest_suspected_or_removed
                {
                    self.report_duplicate(now, incarnation.boot);
                }
                self.own.contested = true;
            }
            // We have been accused, and have to refute the accusation unless our current incarnation is already newer.
            Statement::Suspect { .. } | Statement::Removed { .. } => {
                self.own.highest_suspected_or_removed = self.own.highest_suspected_or_removed.max(timestamp);
                if let Statement::Removed { removal, .. } = statement
                    && self.own.removal.is_none_or(|known| known.timestamp < removal.timestamp)
                {
                    self.own.removal = Some(*removal);
                    self.record_own_removal(now.mono);
                }
                // Detect a rolled-back disk. The accusation carries one of our own timestamps. If this process did not
                // issue that timestamp, an earlier process issued and saved it. So if the timestamp that we loaded at
                // startup is older, the disk has lost a write.
                let unknown = self.own.first.is_none_or(|first| timestamp < first || timestamp > ours);
                if newer_than_disk && unknown {
                    self.report_rollback(timestamp);
                }
                if timestamp < ours {
                    return;
                }
                if self.own.highest_accused < timestamp {
                    // Others did not hear from us in time, which suggests that we are slow.
                    self.health.increase(1);
                    if let Statement::Suspect { by, .. } = statement {
                        for by in by {
                            self.accusation_log.record(*by, self.identity.id, AccusationEvent::Accused);
                            self.accusation_log.record(*by, self.identity.id, AccusationEvent::Refuted);
                        }
                    }
                }
            }
        }
        // Refute the statement with a higher timestamp, and remember to send the refutation directly to the statement's
        // sender.
        self.own.highest_accused = self.own.highest_accused.max(timestamp);
        if let Some(source) = source
            && self.own.accusers.len() < MAX_DIRECT_REFUTATIONS
            && self.own.accusers.iter().all(|other| other.id != source.id)
        {
            self.own.accusers.push(source);
        }
        self.refute_if_accused(now);
    }

    /// Requests a new timestamp if the current incarnation has been accused. Sets a timer instead if refutations are
    /// being delayed.
    pub(crate) fn refute_if_accused(&mut self, now: Now) {
        if self.own.incarnation.is_none() || self.own.highest_accused < self.own.timestamp() {
            // Either all accusations are refuted, or our first timestamp is still being persisted. In the second case,
            // `handle_timestamp_persisted` checks for accusations afterwards.
            return;
        }
        if let Some(until) = self.own.wait_until.filter(|until| *until > now.mono) {
            self.timers.set(until, Timer::Refute);
            return;
        }
        self.request_new_timestamp(now);
    }

    fn report_rollback(&mut self, heard: HlcTimestamp) {
        if !self.own.rolled_back {
            self.own.rolled_back = true;
            self.emit_event(Event::RolledBack { seen_by_cluster: heard, on_disk: self.identity.last_timestamp });
        }
    }

    fn report_duplicate(&mut self, now: Now, boot: u64) {
        if self.own.duplicate_until.is_none() {
            self.emit_event(Event::Duplicate { id: self.identity.id, boots: [self.identity.boot, boot] });
        }
        self.own.duplicate_until = Some(now.mono + DUPLICATE_REPORT_DURATION);
        // Delay the next refutation, so that the two processes do not override each other with every packet. The delay
        // is only the minimum suspicion timeout, so other members may suspect this member for a while but do not remove
        // it.
        let wait =
            suspicion::min_suspicion_timeout(self.parameters.suspicion_multiplier, self.parameters.probe_interval, 1);
        self.own.wait_until = Some(now.mono + wait);
    }

    pub(crate) fn set_own_metadata(&mut self, now: Now, metadata: Bytes) -> Result<(), Refused> {
        if metadata.len() > MAX_METADATA {
            return Err(Refused::TooLarge { what: "the metadata", len: metadata.len(), max: MAX_METADATA });
        }
        self.refuse_if_leaving()?;
        if metadata != self.identity.metadata {
            self.identity.metadata = metadata;
            self.request_new_timestamp(now);
        }
        Ok(())
    }

    pub(crate) fn set_own_address(&mut self, now: Now, address: SocketAddr) -> Result<(), Refused> {
        if !is_usable_address(&address) {
            return Err(Refused::Unreachable(address));
        }
        self.refuse_if_leaving()?;
        if address != self.identity.address {
            self.identity.address = address;
            self.request_new_timestamp(now);
        }
        Ok(())
    }

    pub(crate) const fn refuse_if_leaving(&self) -> Result<(), Refused> {
        if self.leaving.has_begun() { Err(Refused::Leaving) } else { Ok(()) }
    }
}
