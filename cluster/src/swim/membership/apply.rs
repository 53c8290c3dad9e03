//! Applies statements about other members: merges each into the table, and acts on what changed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::lww::{Incarnation, Removal, Row};
use super::member::MemberState;
use super::table::Slot;
use crate::swim::Swim;
use crate::swim::config::BROADCAST_AGE;
use crate::swim::detection::round_trips::RoundTrips;
use crate::swim::detection::suspicion::Suspicion;
use crate::swim::event::Event;
use crate::swim::wire::Statement;
use crate::time::{Mono, Now};

/// How many earlier boot numbers are kept per member, to detect two processes that run under the same id.
const MAX_OLD_BOOTS: usize = 4;

/// How long a duplicate id is still reported after the last conflict between the two processes that share it.
pub(crate) const DUPLICATE_REPORT_DURATION: Duration = Duration::from_secs(60);

/// The longest interval at which expired records are deleted.
const MAX_SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// The last contact time and the round-trip times of a member that has contacted us.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerStats {
    pub(crate) last_heard: Option<Mono>,
    pub(crate) round_trips: RoundTrips,
    /// Whether the last ack came through a relay or over a stream.
    pub(crate) was_acked_indirectly: bool,
}

/// Extra data that is only kept for members that were removed or restarted.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemberHistory {
    /// The age of the member's tombstone, and when that age was recorded. The tombstone may predate this process.
    pub(crate) removed: Option<(Duration, Mono)>,
    pub(crate) old_boots: Vec<u64>,
    pub(crate) duplicate_until: Option<Mono>,
}

impl MemberHistory {
    fn tombstone_age(&self, now: Mono) -> Duration {
        self.removed.map_or(Duration::ZERO, |(age, at)| age.saturating_add(now.saturating_since(at)))
    }
}

/// The member that a statement came from.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Source {
    pub(crate) id: Uuid,
    pub(crate) address: SocketAddr,
}

impl Swim {
    /// Applies a statement. Returns whether it changed a member from alive to suspect, failed or left.
    pub(crate) fn apply_statement(&mut self, now: Now, statement: Statement, source: Option<Source>) -> bool {
        if self.clock.observe(now.wall, statement.timestamp()).is_err() {
            self.stats.drifted_timestamps += 1;
        }
        let id = statement.id();
        if id == self.identity.id {
            self.handle_statement_about_self(now, &statement, source);
            return false;
        }
        if !self.filter_statement(now.mono, &statement, source) {
            return false;
        }
        let age = match &statement {
            Statement::Removed { age_secs, .. } => Duration::from_secs(u64::from(*age_secs)),
            Statement::Alive { .. } | Statement::Suspect { .. } => Duration::ZERO,
        };
        if age >= self.tombstone_gossip_duration() {
            // This removal is so old that every member has seen it, and some may have already deleted its tombstone.
            // Applying it again would make it circulate forever.
            return false;
        }
        let before = self.table.get(&id);
        if before.is_none() && self.table.len() >= self.max_members {
            self.stats.members_refused += 1;
            return false;
        }
        if let Some(row) = before.filter(|row| !row.is_new_information(&statement)) {
            // The common case: we already know the statement. It may still name new accusers or a higher tombstone age.
            match statement {
                Statement::Suspect { timestamp, by, .. } => self.confirm_suspicion(now.mono, id, timestamp, &by),
                Statement::Removed { removal, .. } if row.removal() == Some(removal) => {
                    self.record_tombstone_age(now.mono, id, age, false);
                }
                Statement::Alive { .. } | Statement::Removed { .. } => {}
            }
            return false;
        }
        // The statement is new, so merge it into the member's row.
        let (old, old_state) = before.map_or((None, None), |row| (row.incarnation.clone(), row.state()));
        self.table.update_row(id, |row| match &statement {
            Statement::Alive { incarnation, .. } => row.merge_incarnation(Arc::clone(incarnation)),
            Statement::Suspect { timestamp, .. } => row.merge_suspicion(*timestamp),
            Statement::Removed { removal, .. } => row.merge_removal(*removal),
        });
        let row = self.table.get(&id).cloned().unwrap_or_default();
        if let Statement::Removed { .. } = statement {
            self.record_tombstone_age(now.mono, id, age, true);
        }
        // Gossip the change onward, then update everything that depends on the member's state.
        self.digest_tracker.record_view_change();
        if describes_current_state(&row, &statement) {
            self.queue_update(id);
        }
        self.detect_duplicate_process(now.mono, id, old.as_deref(), row.incarnation.as_deref());
        self.handle_member_change(now, id, old.as_deref(), old_state, &row, &statement);
        old_state == Some(MemberState::Alive) && row.state() != old_state
    }

    /// Records the age of a member's tombstone. If `new` is true, the tombstone has just been created and `age`
    /// replaces the stored age. Otherwise, the higher of the two ages is kept.
    pub(crate) fn record_tombstone_age(&mut self, now: Mono, id: Uuid, age: Duration, new: bool) {
        let record = self.records.entry(id).or_default();
        if new || age > record.tombstone_age(now) {
            record.removed = Some((age, now));
        }
        if new {
            self.table.include_tombstone_in_digest(id);
        }
    }

    /// Detects and reports two processes that run under the same member id. Each start picks a new random boot number,
    /// so if an earlier boot number reappears with a newer timestamp, that earlier process is still running.
    fn detect_duplicate_process(
        &mut self,
        now: Mono,
        id: Uuid,
        before: Option<&Incarnation>,
        after: Option<&Incarnation>,
    ) {
        let Some(before) = before else { return };
        let Some(after) = after else { return };
        if before.boot == after.boot {
            return;
        }
        let record = self.records.entry(id).or_default();
        let returned = record.old_boots.contains(&after.boot);
        record.old_boots.retain(|boot| *boot != before.boot);
        record.old_boots.insert(0, before.boot);
        record.old_boots.truncate(MAX_OLD_BOOTS);
        if returned {
            let new = record.duplicate_until.is_none();
            record.duplicate_until = Some(now + DUPLICATE_REPORT_DURATION);
            if new {
                self.emit_event(Event::Duplicate { id, boots: [before.boot, after.boot] });
            }
        }
    }

    /// Updates everything that depends on a member's state, and emits events.
    fn handle_member_change(
        &mut self,
        now: Now,
        id: Uuid,
        old: Option<&Incarnation>,
        before: Option<MemberState>,
        row: &Row,
        statement: &Statement,
    ) {
        use MemberState::{Alive, Failed, Left, Suspect};
        let after = row.state();
        let was_live = before.is_some_and(MemberState::is_live);
        let is_live = after.is_some_and(MemberState::is_live);
        // Keep the probe order, the set of failed members, the suspicions and the seeds in step with the table.
        if was_live != is_live
            && let Some(slot) = self.table.slot_of(&id)
        {
            if is_live {
                self.probe_order.insert(slot, &mut self.rng);
            } else {
                self.probe_order.remove(slot);
            }
        }
        if after == Some(Failed) {
            self.failed.insert(id);
        } else {
            self.failed.remove(&id);
        }
        match (row.active_suspicion(), &row.incarnation) {
            (Some(_), Some(suspect)) => self.start_suspicion(now.mono, id, suspect.timestamp, statement),
            (None | Some(_), _) => self.end_suspicion(id, is_live),
        }
        if let Some(incarnation) = &row.incarnation {
            self.seeds.record_member_address(id, incarnation.address);
        }
        // Translate the state transition into events. A new timestamp alone does not count as an update.
        let updated = match (old, &row.incarnation) {
            (Some(old), Some(new)) => {
                (old.boot, old.address, old.versions, &old.metadata)
                    != (new.boot, new.address, new.versions, &new.metadata)
            }
            (None, _) | (_, None) => false,
        };
        let Some(member) = self.member(id) else { return };
        match (before, after) {
            (_, None) | (None, Some(Failed | Left)) | (Some(Failed | Left), Some(Failed | Left)) => {}
            (None | Some(Failed | Left), Some(Alive)) => self.emit_event(Event::Joined(member)),
            (None | Some(Failed | Left), Some(Suspect)) => {
                self.emit_event(Event::Joined(member.clone()));
                self.emit_event(Event::Suspected(member));
            }
            (Some(Alive), Some(Suspect)) => self.emit_event(Event::Suspected(member)),
            (Some(Alive | Suspect), Some(Failed)) => self.emit_event(Event::Failed(member)),
            (Some(Alive | Suspect), Some(Left)) => self.emit_event(Event::Left(member)),
            (Some(Suspect), Some(Alive)) => {
                self.emit_event(Event::Refuted(member.clone()));
                if updated {
                    self.emit_event(Event::Updated(member));
                }
            }
            (Some(Alive), Some(Alive)) | (Some(Suspect), Some(Suspect)) => {
                if updated {
                    self.emit_event(Event::Updated(member));
                }
            }
        }
    }

    /// Picks up to `count` distinct live members at random, excluding `except`.
    pub(crate) fn random_members(&mut self, count: usize, except: Option<Uuid>) -> Vec<Uuid> {
        let except = except.and_then(|id| self.table.slot_of(&id));
        let slots = self.probe_order.random_slots(count, except, &mut self.rng);
        slots.into_iter().filter_map(|slot| self.table.id_at_slot(slot)).collect()
    }

    /// Whether a member is alive or suspected.
    pub(crate) fn is_live(&self, id: Uuid) -> bool {
        self.table.get(&id).and_then(Row::state).is_some_and(MemberState::is_live)
    }

    pub(crate) fn address_of(&self, id: Uuid) -> Option<SocketAddr> {
        self.table.get(&id)?.incarnation.as_ref().map(|incarnation| incarnation.address)
    }

    /// Queues an update about a member, which is encoded when it is sent.
    pub(crate) fn queue_update(&mut self, id: Uuid) {
        if let Some(slot) = self.table.slot_of(&id) {
            self.dissemination.updates.insert(slot);
        }
    }

    /// Returns the statement that describes a member's current state, for gossip.
    pub(crate) fn current_statement(&self, now: Mono, slot: Slot) -> Option<Statement> {
        let (id, row) = self.table.get_by_slot(slot)?;
        let accusation = match row.current_removal() {
            Some(_) => self.removal_statement(now, id, row),
            None => self.suspicion_statement(id, row),
        };
        accusation.or_else(|| Some(Statement::Alive { id, incarnation: Arc::clone(row.incarnation.as_ref()?) }))
    }

    /// Returns all statements about a member, to be sent in a state exchange.
    ///
    /// The statements include removals of earlier incarnations, which are part of the replicated data. The order
    /// matters: the removal comes before the incarnation, so that a dead member never briefly appears alive to the
    /// receiver, and the suspicion comes last, so that the receiver counts its accusers.
    pub(crate) fn statements_about(&self, now: Mono, id: Uuid, row: &Row) -> impl Iterator<Item = Statement> + use<> {
        let sent =
            self.records.get(&id).is_none_or(|record| record.tombstone_age(now) < self.tombstone_gossip_duration());
        // Once a dead member's tombstone is too old to be sent, send nothing about the member. Its incarnation alone
        // would make it appear alive.
        let silent = !sent && row.current_removal().is_some();
        let unannounced = id == self.identity.id && !self.own.announced;
        let alive = match &row.incarnation {
            Some(incarnation) if !silent && !unannounced => {
                Some(Statement::Alive { id, incarnation: Arc::clone(incarnation) })
            }
            _ => None,
        };
        let suspicion = self.suspicion_statement(id, row);
        let removal = if sent { self.removal_statement(now, id, row) } else { None };
        [removal, alive, suspicion].into_iter().flatten()
    }

    /// Returns how long a tombstone is passed on to other members: three quarters of its lifetime. Stopping early
    /// prevents a member from relearning a removal that it has just forgotten.
    fn tombstone_gossip_duration(&self) -> Duration {
        self.parameters.tombstone_ttl / 4 * 3
    }

    /// Returns the statement about the member `id` to include in a packet to that same member. If the member is
    /// suspected or removed, the statement says so, which lets the member refute it. Lifeguard calls this the Buddy
    /// System (section IV-C).
    ///
    /// If there is no accusation, but `address` differs from the address in the table, returns the member's incarnation
    /// as we know it. The member then either corrects an outdated incarnation, or learns that another process is using
    /// its id.
    pub(crate) fn statement_about_receiver(
        &self,
        now: Mono,
        id: Uuid,
        row: &Row,
        address: SocketAddr,
    ) -> Option<Statement> {
        let accusation = match row.current_removal() {
            Some(_) => self.removal_statement(now, id, row),
            None if self.parameters.lifeguard.buddy => self.suspicion_statement(id, row),
            None => None,
        };
        if accusation.is_some() {
            return accusation;
        }
        let incarnation = row.incarnation.as_ref()?;
        if id == self.identity.id || incarnation.address == address {
            return None;
        }
        Some(Statement::Alive { id, incarnation: Arc::clone(incarnation) })
    }

    fn suspicion_statement(&self, id: Uuid, row: &Row) -> Option<Statement> {
        let timestamp = row.active_suspicion()?;
        let accusers = self.suspicions.get(id).map(Suspicion::accusers).unwrap_or_default();
        let by = if accusers.is_empty() { vec![self.identity.id] } else { accusers.to_vec() };
        Some(Statement::Suspect { id, timestamp, by })
    }

    fn removal_statement(&self, now: Mono, id: Uuid, row: &Row) -> Option<Statement> {
        let removal: Removal = row.removal()?;
        let age = self.records.get(&id).map_or(Duration::ZERO, |record| record.tombstone_age(now));
        (age < self.parameters.tombstone_ttl).then(|| Statement::Removed {
            id,
            removal,
            age_secs: u32::try_from(age.as_secs()).unwrap_or(u32::MAX),
        })
    }

    pub(crate) fn sweep_interval(&self) -> Duration {
        MAX_SWEEP_INTERVAL.min(BROADCAST_AGE).min(self.parameters.tombstone_ttl / 4)
    }

    /// Deletes expired broadcasts, tombstones and reports of duplicate member ids.
    pub(crate) fn delete_expired_records(&mut self, now: Now) {
        self.stats.broadcasts_dropped += self.dissemination.drop_expired_broadcasts(now.mono);
        self.own.expire_duplicate_report(now.mono);
        self.forget_silent_outsiders(now.mono);
        // Find the tombstones that have expired, and those that are too old to be sent.
        let sent_for = self.tombstone_gossip_duration();
        let mut expired = Vec::new();
        let mut no_longer_sent = Vec::new();
        for (id, record) in &mut self.records {
            record.duplicate_until = record.duplicate_until.filter(|until| *until > now.mono);
            let age = record.tombstone_age(now.mono);
            if record.removed.is_some() && age >= self.parameters.tombstone_ttl {
                record.removed = None;
                expired.push(*id);
            } else if record.removed.is_some() && age >= sent_for {
                no_longer_sent.push(*id);
            }
        }
        for id in no_longer_sent {
            self.table.exclude_tombstone_from_digest(id);
        }
        // When a tombstone expires, delete the member's row as well, unless the member has returned.
        for id in expired {
            let Some(row) = self.table.get(&id) else { continue };
            if row.current_removal().is_none() {
                // The member has rejoined since its removal, so delete only the tombstone.
                self.table.update_row(id, Row::clear_removal);
                self.table.include_tombstone_in_digest(id);
                continue;
            }
            if id == self.identity.id {
                // Never delete our own row. Our own tombstone can only expire if this process was suspended for a day
                // while leaving.
                continue;
            }
            self.forget_member(id);
        }
    }

    /// Deletes everything that is known about another member, without a tombstone.
    pub(crate) fn forget_member(&mut self, id: Uuid) {
        let Some(slot) = self.table.slot_of(&id) else { return };
        if self.is_live(id) {
            self.probe_order.remove(slot);
            self.end_suspicion(id, false);
        }
        if self.address_of(id).is_some() {
            self.emit_event(Event::Forgotten { id });
        }
        self.dissemination.updates.remove(slot);
        self.peers.remove(&slot);
        self.table.remove(&id);
        self.failed.remove(&id);
        self.records.remove(&id);
    }
}

/// Whether a statement describes the member's current state. Statements about earlier incarnations are kept, but not
/// gossiped.
fn describes_current_state(row: &Row, statement: &Statement) -> bool {
    match statement {
        Statement::Alive { .. } => row.state().is_some_and(MemberState::is_live),
        Statement::Suspect { timestamp, .. } => row.active_suspicion() == Some(*timestamp),
        Statement::Removed { removal, .. } => row.current_removal() == Some(*removal),
    }
}
