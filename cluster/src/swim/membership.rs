//! Applies statements about other members: merges each into the table, and acts on what changed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::Swim;
use super::config::BROADCAST_AGE;
use super::event::Event;
use super::lww::{Incarnation, Removal, Row};
use super::member::MemberState;
use super::round_trips::RoundTrips;
use super::suspicion::Suspicion;
use super::table::Slot;
use super::wire::Statement;
use crate::time::{Mono, Now};

/// Earlier boot numbers that are kept for each member, to notice when one returns.
const OLD_BOOTS: usize = 4;

/// How long a duplicate is reported after its two processes last contradicted each other.
pub(super) const DUPLICATE_FOR: Duration = Duration::from_secs(60);

/// The longest interval at which expired records are deleted.
const SWEEP: Duration = Duration::from_secs(60);

/// Measurements of a member that has contacted this one.
#[derive(Debug, Clone, Default)]
pub(super) struct Peer {
    pub(super) last_heard: Option<Mono>,
    pub(super) round_trips: RoundTrips,
}

/// Data that only a few members have: those that were removed or restarted.
#[derive(Debug, Clone, Default)]
pub(super) struct Record {
    /// The age of the member's tombstone, and when it had that age. The age may be older than this process.
    pub(super) removed: Option<(Duration, Mono)>,
    pub(super) old_boots: Vec<u64>,
    pub(super) duplicate_until: Option<Mono>,
}

impl Record {
    fn tombstone_age(&self, now: Mono) -> Duration {
        self.removed.map_or(Duration::ZERO, |(age, at)| age.saturating_add(now.saturating_since(at)))
    }
}

/// The member that a statement came from.
#[derive(Debug, Clone, Copy)]
pub(super) struct Source {
    pub(super) id: Uuid,
    pub(super) address: SocketAddr,
}

impl Swim {
    /// Applies a statement. Returns whether it made an alive member a suspect or ended its incarnation.
    pub(super) fn apply(&mut self, now: Now, statement: Statement, source: Option<Source>) -> bool {
        if self.clock.observe(now.wall, statement.stamp()).is_err() {
            self.stats.drifted_stamps += 1;
        }
        let id = statement.id();
        if id == self.identity.id {
            self.apply_to_self(now, &statement, source);
            return false;
        }
        let age = match &statement {
            Statement::Removed { age_secs, .. } => Duration::from_secs(u64::from(*age_secs)),
            Statement::Alive { .. } | Statement::Suspect { .. } => Duration::ZERO,
        };
        if age >= self.tombstone_sent_for() {
            // All members have heard of this removal and some have forgotten it. Applied again, it would circulate
            // for ever.
            return false;
        }
        let before = self.table.get(&id);
        if before.is_none() && self.table.len() >= self.max_members {
            self.stats.members_refused += 1;
            return false;
        }
        if let Some(row) = before.filter(|row| !row.is_news(&statement)) {
            // The usual case: the statement is known.
            match statement {
                Statement::Suspect { stamp, by, .. } => self.confirm_suspicion(now.mono, id, stamp, &by),
                Statement::Removed { removal, .. } if row.removal() == Some(removal) => {
                    self.note_tombstone_age(now.mono, id, age, false);
                }
                Statement::Alive { .. } | Statement::Removed { .. } => {}
            }
            return false;
        }
        let (old, old_state) = before.map_or((None, None), |row| (row.incarnation.clone(), row.state()));
        self.table.change(id, |row| match &statement {
            Statement::Alive { incarnation, .. } => row.add(Arc::clone(incarnation)),
            Statement::Suspect { stamp, .. } => row.suspect(*stamp),
            Statement::Removed { removal, .. } => row.remove(*removal),
        });
        let row = self.table.get(&id).cloned().unwrap_or_default();
        if let Statement::Removed { .. } = statement {
            self.note_tombstone_age(now.mono, id, age, true);
        }
        self.comparison.view_changed();
        if is_current(&row, &statement) {
            self.queue_update(id);
        }
        self.note_boot(now.mono, id, old.as_deref(), row.incarnation.as_deref());
        self.handle_change(now, id, old.as_deref(), old_state, &row, &statement);
        old_state == Some(MemberState::Alive) && row.state() != old_state
    }

    /// Keeps the highest age that is known of a tombstone. `new`: there was no tombstone, or one of another
    /// incarnation.
    pub(super) fn note_tombstone_age(&mut self, now: Mono, id: Uuid, age: Duration, new: bool) {
        let record = self.records.entry(id).or_default();
        if new || age > record.tombstone_age(now) {
            record.removed = Some((age, now));
        }
        if new {
            self.table.include_tombstone(id);
        }
    }

    /// Reports a duplicate when an earlier boot number returns with a newer stamp. A restart draws a new boot number,
    /// so two processes must be running.
    fn note_boot(&mut self, now: Mono, id: Uuid, before: Option<&Incarnation>, after: Option<&Incarnation>) {
        let Some(before) = before else { return };
        let Some(after) = after else { return };
        if before.boot == after.boot {
            return;
        }
        let record = self.records.entry(id).or_default();
        let returned = record.old_boots.contains(&after.boot);
        record.old_boots.retain(|boot| *boot != before.boot);
        record.old_boots.insert(0, before.boot);
        record.old_boots.truncate(OLD_BOOTS);
        if returned {
            let new = record.duplicate_until.is_none();
            record.duplicate_until = Some(now + DUPLICATE_FOR);
            if new {
                self.event(Event::Duplicate { id, boots: [before.boot, after.boot] });
            }
        }
    }

    /// Updates everything that depends on a member's state, and emits events.
    fn handle_change(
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
        if let Some(slot) = self.table.slot(&id).filter(|_| was_live != is_live) {
            if is_live {
                self.roster.insert(slot, &mut self.rng);
            } else {
                self.roster.remove(slot);
            }
        }
        if after == Some(Failed) {
            self.failed.insert(id);
        } else {
            self.failed.remove(&id);
        }
        match (row.suspicion(), &row.incarnation) {
            (Some(_), Some(suspect)) => self.start_suspicion(now.mono, id, suspect.stamp, statement),
            (None | Some(_), _) => self.end_suspicion(id, is_live),
        }
        if let Some(incarnation) = &row.incarnation {
            self.seeds.note_member(id, incarnation.address);
        }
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
            (None | Some(Failed | Left), Some(Alive)) => self.event(Event::Joined(member)),
            (None | Some(Failed | Left), Some(Suspect)) => {
                self.event(Event::Joined(member.clone()));
                self.event(Event::Suspected(member));
            }
            (Some(Alive), Some(Suspect)) => self.event(Event::Suspected(member)),
            (Some(Alive | Suspect), Some(Failed)) => self.event(Event::Failed(member)),
            (Some(Alive | Suspect), Some(Left)) => self.event(Event::Left(member)),
            (Some(Suspect), Some(Alive)) => {
                self.event(Event::Refuted(member.clone()));
                if updated {
                    self.event(Event::Updated(member));
                }
            }
            (Some(Alive), Some(Alive)) | (Some(Suspect), Some(Suspect)) => {
                if updated {
                    self.event(Event::Updated(member));
                }
            }
        }
    }

    /// Up to `count` different random live members, none of them `except`.
    pub(super) fn random_members(&mut self, count: usize, except: Option<Uuid>) -> Vec<Uuid> {
        let except = except.and_then(|id| self.table.slot(&id));
        let slots = self.roster.pick(count, except, &mut self.rng);
        slots.into_iter().filter_map(|slot| self.table.id_at(slot)).collect()
    }

    pub(super) fn address_of(&self, id: Uuid) -> Option<SocketAddr> {
        self.table.get(&id)?.incarnation.as_ref().map(|incarnation| incarnation.address)
    }

    /// Queues an update about a member, which is encoded when it is sent.
    pub(super) fn queue_update(&mut self, id: Uuid) {
        if let Some(slot) = self.table.slot(&id) {
            self.dissemination.updates.put(slot);
        }
    }

    /// The statement about a member's current state, for updates.
    pub(super) fn current_statement(&self, now: Mono, slot: Slot) -> Option<Statement> {
        let (id, row) = self.table.at(slot)?;
        let accusation = match row.standing_removal() {
            Some(_) => self.removal_of(now, id, row),
            None => self.suspicion_of(id, row),
        };
        accusation.or_else(|| Some(Statement::Alive { id, incarnation: Arc::clone(row.incarnation.as_ref()?) }))
    }

    /// All statements about a member, for an exchange.
    ///
    /// They include removals of earlier incarnations, which are part of the replicated data. A removal precedes the
    /// incarnation that it ends, so a dead member does not seem alive to the receiver for a moment. A suspicion
    /// follows its incarnation, so the receiver counts its accusers.
    pub(super) fn statements(&self, now: Mono, id: Uuid, row: &Row) -> impl Iterator<Item = Statement> + use<> {
        let sent = self.records.get(&id).is_none_or(|record| record.tombstone_age(now) < self.tombstone_sent_for());
        // Without its tombstone, a dead member would seem alive, so nothing is sent about it.
        let silent = !sent && row.standing_removal().is_some();
        let ours = id == self.identity.id;
        let incarnation = row.incarnation.as_ref().filter(|_| !silent && (!ours || self.own.announced));
        let alive = incarnation.map(|incarnation| Statement::Alive { id, incarnation: Arc::clone(incarnation) });
        let suspicion = self.suspicion_of(id, row);
        let removal = self.removal_of(now, id, row);
        [removal.filter(|_| sent), alive, suspicion].into_iter().flatten()
    }

    /// Tombstones are sent for three quarters of their lifetime only. Otherwise a member could learn of a removal
    /// again that it has just forgotten.
    fn tombstone_sent_for(&self) -> Duration {
        self.parameters.tombstone_ttl / 4 * 3
    }

    /// The first statement in every packet to a member: the accusation that it has to refute. Lifeguard calls this
    /// the Buddy System (section IV-C).
    ///
    /// A member that uses another address than the table has for it is sent its own incarnation. If that is not its
    /// latest, it updates the sender. If it is from another process, the member has a duplicate.
    pub(super) fn statement_for(&self, now: Mono, id: Uuid, row: &Row, address: SocketAddr) -> Option<Statement> {
        let accusation = match row.standing_removal() {
            Some(_) => self.removal_of(now, id, row),
            None => self.suspicion_of(id, row).filter(|_| self.parameters.lifeguard.buddy),
        };
        accusation.or_else(|| {
            let incarnation = row.incarnation.as_ref()?;
            (id != self.identity.id && incarnation.address != address)
                .then(|| Statement::Alive { id, incarnation: Arc::clone(incarnation) })
        })
    }

    fn suspicion_of(&self, id: Uuid, row: &Row) -> Option<Statement> {
        let stamp = row.suspicion()?;
        let accusers = self.suspicions.get(id).map(Suspicion::accusers).unwrap_or_default();
        let by = if accusers.is_empty() { vec![self.identity.id] } else { accusers.to_vec() };
        Some(Statement::Suspect { id, stamp, by })
    }

    fn removal_of(&self, now: Mono, id: Uuid, row: &Row) -> Option<Statement> {
        let removal: Removal = row.removal()?;
        let age = self.records.get(&id).map_or(Duration::ZERO, |record| record.tombstone_age(now));
        (age < self.parameters.tombstone_ttl).then(|| Statement::Removed {
            id,
            removal,
            age_secs: u32::try_from(age.as_secs()).unwrap_or(u32::MAX),
        })
    }

    pub(super) fn sweep_interval(&self) -> Duration {
        SWEEP.min(BROADCAST_AGE).min(self.parameters.tombstone_ttl / 4)
    }

    /// Deletes expired broadcasts, tombstones and reports of duplicates.
    pub(super) fn sweep(&mut self, now: Now) {
        self.stats.broadcasts_dropped += self.dissemination.expire(now.mono);
        self.own.sweep(now.mono);
        let sent_for = self.tombstone_sent_for();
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
            self.table.exclude_tombstone(id);
        }
        for id in expired {
            let Some(row) = self.table.get(&id) else { continue };
            if row.standing_removal().is_none() {
                // The member has returned since.
                self.table.change(id, Row::forget_removal);
                self.table.include_tombstone(id);
                continue;
            }
            if id == self.identity.id {
                // This process was suspended for a day while it was leaving. It still needs its own row.
                continue;
            }
            let reported = row.incarnation.is_some();
            if let Some(slot) = self.table.slot(&id) {
                self.dissemination.updates.forget(slot);
                self.peers.remove(&slot);
            }
            self.table.remove(&id);
            self.failed.remove(&id);
            self.records.remove(&id);
            if reported {
                self.event(Event::Forgotten { id });
            }
        }
    }
}

/// Whether a statement describes the member's current state. Statements about earlier incarnations are kept, but not
/// passed on.
fn is_current(row: &Row, statement: &Statement) -> bool {
    match statement {
        Statement::Alive { .. } => row.state().is_some_and(MemberState::is_live),
        Statement::Suspect { stamp, .. } => row.suspicion() == Some(*stamp),
        Statement::Removed { removal, .. } => row.standing_removal() == Some(*removal),
    }
}
