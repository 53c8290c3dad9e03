//! Stores the outcomes of the writes in client sessions, in memory and as engine rows, so that retries can be
//! deduplicated.
//!
//! Each row holds the outcomes of 32 consecutive writes, so a batch rewrites few rows. Outcomes are *settled* once the
//! client will no longer retry their writes, and are then deleted a whole row at a time.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::engine::Snapshot;
use crate::error::StateError;
use crate::model::Outcome;
use crate::model::quota::{MAX_SESSION_BYTES, Owner, Quota};
use crate::model::retry::idempotency::RETRY_WINDOW_MS;
use crate::model::retry::session::{RetryStatus, SessionOutcomes, SessionWrite, WriteId};
use crate::rows;
use crate::rows::SESSION;
use crate::state::digest::hash_fields;
use crate::state::generation::Generation;

/// The number of consecutive writes that share a row.
const WRITES_PER_ROW: u64 = 32;

/// All client sessions, with the outcomes of their writes.
#[derive(Debug, Default)]
pub(in crate::state) struct Sessions {
    by_id: HashMap<u128, StoredSession>,
    /// The sessions as `(log time, id)`, oldest first, for finding expired sessions. A write does not update this
    /// index, so a session may have been used more recently than its entry says.
    by_age: BTreeSet<(u64, u128)>,
    /// The memory of each owner's sessions, in bytes.
    quota: Quota,
    /// The sessions to write with the next batch.
    dirty_sessions: BTreeSet<u128>,
    /// The rows of expired sessions, to delete with the next batch.
    removed: Vec<Vec<u8>>,
}

/// The number of sessions, and their memory.
#[derive(Debug, Default)]
pub(in crate::state) struct SessionUsage {
    pub(in crate::state) count: usize,
    pub(in crate::state) bytes: usize,
    pub(in crate::state) largest_owner: Option<Owner>,
}

/// A row name and its new value. `None` removes the row.
pub(in crate::state) type RowChange = (Vec<u8>, Option<Bytes>);

/// A row of a session, which has the outcomes of up to [`WRITES_PER_ROW`] writes.
#[derive(Serialize, Deserialize)]
pub(in crate::state) struct SessionRow<'a> {
    /// The lowest write number that the client may still retry.
    settled_below: u64,
    /// The log time of the session's last write.
    log_time_ms: u64,
    owner: Cow<'a, Owner>,
    /// The offset in the row, the request digest and the outcome of each write.
    writes: Vec<(u8, Option<u64>, Cow<'a, Outcome>)>,
}

/// A session, and its rows on disk.
#[derive(Debug, Default)]
struct StoredSession {
    session: SessionOutcomes,
    owner: Owner,
    /// The numbers of the session's rows on disk.
    stored: BTreeSet<u64>,
    /// The numbers of the rows that must be rewritten.
    changed: BTreeSet<u64>,
}

impl Sessions {
    /// Loads all sessions from a generation.
    pub(in crate::state) fn load(generation: &Generation) -> Result<Self, StateError> {
        Self::read(generation, &generation.engine()?.snapshot())
    }

    /// Reads all sessions from a snapshot of a generation.
    pub(in crate::state) fn read(generation: &Generation, snapshot: &Snapshot) -> Result<Self, StateError> {
        let mut sessions = Self::default();
        for row in snapshot.scan_prefix(&[SESSION]) {
            let (row, value) = row?;
            let unreadable = || generation.corrupt_row_error(&row);
            let (id, at) = rows::parse_session_row_name(&row).ok_or_else(unreadable)?;
            let SessionRow { settled_below, log_time_ms, owner, writes } =
                postcard::from_bytes(&value).map_err(|_| unreadable())?;
            let numbered = writes.into_iter().map(|(offset, digest, outcome)| {
                (at * WRITES_PER_ROW + u64::from(offset), SessionWrite { digest, outcome: outcome.into_owned() })
            });
            sessions.update_session(id, owner.into_owned(), |entry| {
                entry.session.merge_stored_outcomes(settled_below, log_time_ms, numbered);
                entry.stored.insert(at);
            });
        }
        sessions.by_age = sessions.by_id.iter().map(|(id, entry)| (entry.session.log_time_ms(), *id)).collect();
        Ok(sessions)
    }

    /// Returns a digest of the sessions that are alive at the log time `now_ms`. The rows themselves differ between
    /// replicas, because they depend on which writes shared a batch.
    pub(in crate::state) fn digest(&self, now_ms: u64) -> Result<u128, StateError> {
        let mut digest = 0;
        for (id, StoredSession { session, owner, .. }) in &self.by_id {
            if !session.is_expired(now_ms) {
                let writes =
                    session.outcomes(0..=u64::MAX).map(|(number, write)| (number, write.digest, &write.outcome));
                digest ^=
                    hash_fields(&(id, owner, session.settled_below(), session.log_time_ms(), Vec::from_iter(writes)))?;
            }
        }
        Ok(digest)
    }

    pub(in crate::state) fn usage(&self) -> SessionUsage {
        let bytes = self.quota.total();
        let largest_owner = if bytes > MAX_SESSION_BYTES / 2 { self.quota.largest_owner() } else { None };
        SessionUsage { count: self.by_id.len(), bytes, largest_owner }
    }

    /// Returns the owner of a session, or `None` if the session does not exist.
    pub(in crate::state) fn owner(&self, session: u128) -> Option<&Owner> {
        self.by_id.get(&session).map(|entry| &entry.owner)
    }

    /// Returns whether the outcome of the write `id` may be stored. A node has few writes in flight, and no alternative.
    pub(in crate::state) fn has_room(&self, id: WriteId, owner: &Owner) -> bool {
        // A write that settles an earlier one replaces its outcome, which rarely takes more memory.
        let replaces_outcome = || {
            self.by_id
                .get(&id.session)
                .is_some_and(|it| it.session.outcomes(0..=id.settled_below.saturating_sub(1)).next().is_some())
        };
        *owner == Owner::Node
            || self.quota.has_room(owner, MAX_SESSION_BYTES)
            || (self.quota.total() < MAX_SESSION_BYTES / 4 * 5 && replaces_outcome())
    }

    /// Looks up whether a write has been applied before.
    pub(in crate::state) fn retry_status(&self, id: WriteId, digest: Option<u64>) -> RetryStatus {
        self.by_id.get(&id.session).map_or(RetryStatus::New, |entry| entry.session.retry_status(id, digest))
    }

    /// Remembers the outcome of a write.
    pub(in crate::state) fn record_outcome(&mut self, id: WriteId, owner: Owner, write: SessionWrite, now_ms: u64) {
        if !self.by_id.contains_key(&id.session) {
            self.by_age.insert((now_ms, id.session));
        }
        self.update_session(id.session, owner, |entry| {
            entry.session.record_outcome(id, write, now_ms);
            entry.changed.insert(id.number / WRITES_PER_ROW);
        });
        self.dirty_sessions.insert(id.session);
    }

    /// Changes or creates a session, and assigns it to `owner` unless it already has an owner.
    fn update_session(&mut self, session: u128, owner: Owner, change: impl FnOnce(&mut StoredSession)) {
        let mut charged = self.by_id.get(&session).map_or(0, |entry| entry.session.memory_bytes());
        let entry = self.by_id.entry(session).or_default();
        if entry.owner == Owner::Unknown && owner != Owner::Unknown {
            self.quota.resize(&entry.owner, std::mem::take(&mut charged), 0);
            entry.owner = owner;
        }
        change(entry);
        self.quota.resize(&entry.owner, charged, entry.session.memory_bytes());
    }

    /// Removes the sessions that have been idle for too long. Every replica must call this at the same point in the
    /// log, so that all replicas expire the same sessions.
    pub(in crate::state) fn remove_expired(&mut self, now_ms: u64) {
        debug_assert_eq!(self.by_age.len(), self.by_id.len(), "each session must be indexed exactly once");
        while let Some(&(log_time_ms, id)) = self.by_age.first()
            && now_ms.saturating_sub(log_time_ms) >= RETRY_WINDOW_MS
        {
            self.by_age.pop_first();
            let Some(entry) = self.by_id.remove(&id) else { continue };
            if entry.session.is_expired(now_ms) {
                self.dirty_sessions.remove(&id);
                self.quota.resize(&entry.owner, entry.session.memory_bytes(), 0);
                self.removed.extend(entry.stored.into_iter().map(|at| rows::session_row_name(id, at)));
            } else {
                // The session has been used since it was indexed, so reinsert it under its latest log time.
                self.by_age.insert((entry.session.log_time_ms(), id));
                self.by_id.insert(id, entry);
            }
        }
    }

    /// Returns the session rows that have changed since the last call, and clears the record of changes.
    pub(in crate::state) fn take_changed_rows(&mut self) -> Result<Vec<RowChange>, StateError> {
        let mut rows: Vec<_> = std::mem::take(&mut self.removed).into_iter().map(|row| (row, None)).collect();
        for id in std::mem::take(&mut self.dirty_sessions) {
            let Some(StoredSession { session, owner, stored, changed }) = self.by_id.get_mut(&id) else { continue };
            let lowest = session.settled_below() / WRITES_PER_ROW;
            let open = stored.split_off(&lowest);
            let settled = std::mem::replace(stored, open);
            rows.extend(settled.into_iter().map(|at| (rows::session_row_name(id, at), None)));
            for at in std::mem::take(changed).split_off(&lowest) {
                let writes = session.outcomes(at * WRITES_PER_ROW..=at * WRITES_PER_ROW + (WRITES_PER_ROW - 1));
                let writes = writes.map(|(number, write)| {
                    ((number % WRITES_PER_ROW) as u8, write.digest, Cow::Borrowed(&write.outcome))
                });
                let row = SessionRow {
                    settled_below: session.settled_below(),
                    log_time_ms: session.log_time_ms(),
                    owner: Cow::Borrowed(owner),
                    writes: writes.collect(),
                };
                let value = postcard::to_vec(&row).map_err(StateError::Encode)?;
                rows.push((rows::session_row_name(id, at), Some(value.into())));
                stored.insert(at);
            }
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use muster_api::session::{Session, Ticket};
    use proptest::prelude::*;
    use tempfile::TempDir;

    use super::*;
    use crate::model::{Command, Envelope, Origin, RetryId, Write};
    use crate::state::tests::{crash, entry, open, put};
    use crate::state::{State, StateEntry};

    fn write(id: WriteId) -> Write {
        let origin = Origin { mark: Some(RetryId::NodeSession(id)), ..Origin::NODE };
        Write { command: Command::Kv(put("k", "v")), envelope: Envelope::Authored(origin) }
    }

    fn apply(state: &State, index: u64, log_time_ms: u64, id: WriteId) -> Outcome {
        state.apply(&[entry(index, log_time_ms, vec![write(id)])]).unwrap().remove(0).remove(0)
    }

    fn rows_on_disk(state: &State) -> usize {
        state.current_generation().engine().unwrap().snapshot().scan_prefix(&[SESSION]).count()
    }

    #[test]
    fn a_session_takes_one_row_until_it_is_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let state = open(&dir);
        let session = Session::new(1);
        for index in 0..200 {
            apply(&state, index, index, session.begin().id());
        }
        assert_eq!((rows_on_disk(&state), state.session_count()), (1, 1));
        apply(&state, 200, RETRY_WINDOW_MS - 1, Session::new(2).begin().id());
        assert_eq!((rows_on_disk(&state), state.session_count()), (2, 2), "the first may only be idle");
        apply(&state, 201, 3 * RETRY_WINDOW_MS, Session::new(3).begin().id());
        assert_eq!((rows_on_disk(&state), state.session_count()), (1, 1));
        drop(state);
        assert_eq!(open(&dir).session_count(), 1);
    }

    #[test]
    fn a_retry_is_recognised_after_a_snapshot() {
        let here = tempfile::tempdir().unwrap();
        let there = tempfile::tempdir().unwrap();
        let state = open(&here);
        let other = open(&there);
        let session = Session::new(1);
        let tickets: Vec<Ticket> = (0..100).map(|_| session.begin()).collect();
        let writes: Vec<Write> = tickets.iter().map(|ticket| write(ticket.id())).collect();
        let outcomes = state.apply(&[entry(0, 0, writes.clone())]).unwrap();
        let mut reader = state.snapshot_view().unwrap().start_reading().unwrap();
        let mut writer = other.receive_snapshot().unwrap();
        while let Some(frame) = reader.next_frame().unwrap() {
            writer.write_frame(&frame).unwrap();
        }
        other.install_snapshot(writer.finish().unwrap()).unwrap();
        assert_eq!(other.apply(&[entry(1, 0, writes)]).unwrap(), outcomes);
        assert_eq!(other.subscribe_progress().borrow().revision, 101);
    }

    #[derive(Debug, Clone)]
    enum Step {
        New,
        /// A write without an answer is sent again.
        Retry(prop::sample::Index),
        /// The client has an answer or gives up.
        Settle(prop::sample::Index),
        /// An old attempt arrives late.
        Late(prop::sample::Index),
        Cut,
        Restart,
        Crash,
    }

    fn step() -> impl Strategy<Value = Step> {
        let any = any::<prop::sample::Index>;
        prop_oneof![
            20 => Just(Step::New),
            8 => any().prop_map(Step::Retry),
            16 => any().prop_map(Step::Settle),
            4 => any().prop_map(Step::Late),
            6 => Just(Step::Cut),
            1 => Just(Step::Restart),
            1 => Just(Step::Crash),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 16, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn no_write_takes_two_revisions_and_a_retry_is_told_the_first(steps in prop::collection::vec(step(), 1..400)) {
            let session = Session::new(1);
            let mut dir: TempDir = tempfile::tempdir().unwrap();
            let mut state = open(&dir);
            let mut tickets: Vec<Ticket> = Vec::new();
            let mut proposed: Vec<WriteId> = Vec::new();
            let mut log: Vec<StateEntry> = Vec::new();
            let mut batch: Vec<WriteId> = Vec::new();
            let mut applied: BTreeMap<u64, Outcome> = BTreeMap::new();
            for step in steps.into_iter().chain([Step::Cut]) {
                match step {
                    Step::New => {
                        tickets.push(session.begin());
                        batch.extend(tickets.last().map(Ticket::id));
                    }
                    Step::Retry(at) if !tickets.is_empty() => batch.push(at.get(&tickets).id()),
                    Step::Settle(at) if !tickets.is_empty() => drop(tickets.swap_remove(at.index(tickets.len()))),
                    Step::Late(at) if !proposed.is_empty() => batch.push(*at.get(&proposed)),
                    Step::Retry(_) | Step::Settle(_) | Step::Late(_) => {}
                    Step::Restart => {
                        drop(state);
                        state = open(&dir);
                    }
                    Step::Crash => crash(&mut dir, &mut state, &log),
                    Step::Cut => {
                        let writes = batch.iter().map(|id| write(*id)).collect();
                        let next = entry(log.len() as u64, log.len() as u64, writes);
                        log.push(next.clone());
                        let outcomes = state.apply(&[next]).unwrap().remove(0);
                        for (id, outcome) in std::mem::take(&mut batch).into_iter().zip(outcomes) {
                            let waited_for = tickets.iter().any(|ticket| ticket.id() == id);
                            match applied.get(&id.number) {
                                Some(first) if waited_for => prop_assert_eq!(first, &outcome),
                                Some(first) =>
                                    prop_assert!(*first == outcome || outcome == Outcome::IdempotencyMismatch),
                                None if outcome == Outcome::IdempotencyMismatch => prop_assert!(!waited_for),
                                None => drop(applied.insert(id.number, outcome)),
                            }
                            proposed.push(id);
                        }
                        prop_assert_eq!(state.subscribe_progress().borrow().revision, 1 + applied.len() as u64);
                    }
                }
            }
            let sessions = Sessions::load(&state.current_generation()).unwrap();
            let low = sessions.by_id.values().map(|entry| entry.session.settled_below()).max().unwrap_or(1);
            prop_assert!(rows_on_disk(&state) as u64
                <= session.begin().id().number / WRITES_PER_ROW - low / WRITES_PER_ROW + 1);
        }
    }
}
