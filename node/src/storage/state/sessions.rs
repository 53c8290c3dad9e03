//! The outcomes of session writes, in memory and as rows.
//!
//! A row holds the outcomes of 32 consecutive writes. So a batch rewrites few rows, and settled outcomes are deleted by
//! whole rows.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;

use super::StateError;
use super::generation::Generation;
use super::rows::{self, SESSION};
use crate::model::Outcome;
use crate::model::idempotency::REMEMBERED_MS;
use crate::model::session::{Past, SessionOutcomes, SessionOwner, SessionWrite, WriteId};
use crate::storage::corruption::ASK_DOCTOR;

/// Writes of a row.
const NUMBERS: u64 = 32;

/// All sessions.
#[derive(Debug, Default)]
pub(super) struct Sessions {
    by_id: HashMap<u128, Kept>,
    /// Each session once, with the stamp of its last write or an earlier one. The first may be forgotten next.
    by_age: BTreeSet<(u64, u128)>,
    /// The number of sessions of each known owner.
    by_owner: BTreeMap<SessionOwner, usize>,
    /// Those to be written with the next batch.
    touched: BTreeSet<u128>,
    /// Rows of forgotten sessions.
    removed: Vec<Vec<u8>>,
}

/// A row and its new value; `None`: removed.
pub(super) type RowChange = (Vec<u8>, Option<Bytes>);

/// The start of a row: the lowest number that is not settled, the stamp, and the outcomes with their places in the row.
type RowStart = (u64, u64, Vec<(u8, Outcome)>);
/// The rest of a row: the owner, and a digest for each outcome. The rows of release 3.3 end before it.
type RowEnd = (SessionOwner, Vec<Option<u64>>);

/// A session, and its rows on disk.
#[derive(Debug, Default)]
struct Kept {
    session: SessionOutcomes,
    owner: SessionOwner,
    /// Its rows, by their numbers.
    stored: BTreeSet<u64>,
    /// Rows that differ from those on disk.
    changed: BTreeSet<u64>,
}

impl Sessions {
    /// Reads them from an engine.
    pub(super) fn load(generation: &Generation) -> Result<Self, StateError> {
        let mut sessions = Self::default();
        for row in generation.engine()?.snapshot().prefix(&[SESSION]) {
            let (row, value) = row?;
            let unreadable =
                || StateError(format!("{}: a session cannot be read; {ASK_DOCTOR}", generation.dir.display()));
            let (id, at) = rows::parse_session_row(&row).ok_or_else(unreadable)?;
            let (start, end) = postcard::take_from_bytes::<RowStart>(&value).map_err(|_| unreadable())?;
            let (settled_below, log_time_ms, outcomes) = start;
            let (owner, digests) = match end {
                [] => RowEnd::default(),
                end => postcard::from_bytes(end).map_err(|_| unreadable())?,
            };
            let mut digests = digests.into_iter();
            let numbered = outcomes.into_iter().map(|(offset, outcome)| {
                (at * NUMBERS + u64::from(offset), SessionWrite { digest: digests.next().flatten(), outcome })
            });
            let kept = sessions.claim(id, owner);
            kept.session.restore(settled_below, log_time_ms, numbered);
            kept.stored.insert(at);
        }
        sessions.by_age = sessions.by_id.iter().map(|(id, kept)| (kept.session.log_time_ms(), *id)).collect();
        Ok(sessions)
    }

    /// The number of sessions.
    pub(super) fn count(&self) -> usize {
        self.by_id.len()
    }

    /// The owner of a session; `None`: there is no such session.
    pub(super) fn owner(&self, session: u128) -> Option<&SessionOwner> {
        self.by_id.get(&session).map(|kept| &kept.owner)
    }

    /// Whether an owner may open another session.
    pub(super) fn has_room(&self, owner: &SessionOwner) -> bool {
        owner.has_room(self.by_owner.get(owner).copied().unwrap_or(0), self.by_id.len())
    }

    /// The past of a write, before it is applied.
    pub(super) fn past(&self, id: WriteId, digest: Option<u64>) -> Past {
        self.by_id.get(&id.session).map_or(Past::New, |kept| kept.session.past(id, digest))
    }

    /// Remembers the outcome of a write.
    pub(super) fn remember(&mut self, id: WriteId, owner: SessionOwner, write: SessionWrite, now_ms: u64) {
        if !self.by_id.contains_key(&id.session) {
            self.by_age.insert((now_ms, id.session));
        }
        let kept = self.claim(id.session, owner);
        kept.session.remember(id, write, now_ms);
        kept.changed.insert(id.number / NUMBERS);
        self.touched.insert(id.session);
    }

    /// Finds or creates a session, and gives it to `owner` unless it has one.
    fn claim(&mut self, session: u128, owner: SessionOwner) -> &mut Kept {
        let kept = self.by_id.entry(session).or_default();
        if kept.owner == SessionOwner::Unknown && owner != SessionOwner::Unknown {
            *self.by_owner.entry(owner.clone()).or_default() += 1;
            kept.owner = owner;
        }
        kept
    }

    /// Forgets the sessions that were idle for too long. Every replica must do so at the same write.
    pub(super) fn expire(&mut self, now_ms: u64) {
        let may_be_forgotten = |(log_time_ms, _): &(u64, u128)| now_ms.saturating_sub(*log_time_ms) >= REMEMBERED_MS;
        while let Some((_, id)) = self.by_age.first().copied().filter(may_be_forgotten) {
            self.by_age.pop_first();
            let Some(kept) = self.by_id.remove(&id) else { continue };
            if kept.session.is_forgotten(now_ms) {
                self.touched.remove(&id);
                if let Some(count @ 2..) = self.by_owner.remove(&kept.owner) {
                    self.by_owner.insert(kept.owner, count - 1);
                }
                self.removed.extend(kept.stored.into_iter().map(|at| rows::session_row(id, at)));
            } else {
                self.by_age.insert((kept.session.log_time_ms(), id));
                self.by_id.insert(id, kept);
            }
        }
    }

    /// The rows that the next batch has to change.
    pub(super) fn rows(&mut self) -> Result<Vec<RowChange>, StateError> {
        let mut rows: Vec<_> = std::mem::take(&mut self.removed).into_iter().map(|row| (row, None)).collect();
        for id in std::mem::take(&mut self.touched) {
            let Some(Kept { session, owner, stored, changed }) = self.by_id.get_mut(&id) else { continue };
            let lowest = session.settled_below() / NUMBERS;
            let open = stored.split_off(&lowest);
            let settled = std::mem::replace(stored, open);
            rows.extend(settled.into_iter().map(|at| (rows::session_row(id, at), None)));
            for at in std::mem::take(changed).split_off(&lowest) {
                let writes = || session.outcomes(at * NUMBERS..=at * NUMBERS + (NUMBERS - 1));
                let outcomes: Vec<_> =
                    writes().map(|(number, write)| ((number % NUMBERS) as u8, &write.outcome)).collect();
                let digests: Vec<_> = writes().map(|(_, write)| write.digest).collect();
                let value =
                    postcard::to_stdvec(&(session.settled_below(), session.log_time_ms(), outcomes, &*owner, digests));
                let value = value.map_err(|error| StateError(error.to_string()))?;
                rows.push((rows::session_row(id, at), Some(value.into())));
                stored.insert(at);
            }
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use muster_api::session::{Session, Ticket};
    use proptest::prelude::*;
    use tempfile::TempDir;

    use super::super::tests::{crash, entry, open, put};
    use super::super::{State, StateEntry};
    use super::*;
    use crate::model::legacy::LegacyMark;
    use crate::model::{Command, Envelope, Origin, RetryMark, Write};

    fn write(id: WriteId) -> Write {
        let origin = Origin { mark: Some(RetryMark::NodeSession(id)), ..Origin::NODE };
        Write { command: Command::Kv(put("k", "v")), envelope: Envelope::Authored(origin) }
    }

    fn apply(state: &State, index: u64, log_time_ms: u64, id: WriteId) -> Outcome {
        state.apply(&[entry(index, log_time_ms, vec![write(id)])]).unwrap().remove(0).remove(0)
    }

    fn rows_on_disk(state: &State) -> usize {
        state.generation().engine().unwrap().snapshot().prefix(&[SESSION]).count()
    }

    #[test]
    fn a_session_takes_one_row_until_it_is_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let state = open(&dir);
        let session = Session::new(1);
        for index in 0..200 {
            apply(&state, index, index, session.begin().id());
        }
        assert_eq!((rows_on_disk(&state), state.sessions()), (1, 1));
        apply(&state, 200, REMEMBERED_MS - 1, Session::new(2).begin().id());
        assert_eq!((rows_on_disk(&state), state.sessions()), (2, 2), "the first may only be idle");
        apply(&state, 201, 3 * REMEMBERED_MS, Session::new(3).begin().id());
        assert_eq!((rows_on_disk(&state), state.sessions()), (1, 1));
        drop(state);
        assert_eq!(open(&dir).sessions(), 1);
    }

    #[test]
    fn only_a_new_legacy_session_expires_others() {
        let dir = tempfile::tempdir().unwrap();
        let state = open(&dir);
        let sessions_after = |index, log_time_ms, key| {
            let write = Write { envelope: Envelope::Legacy(LegacyMark::new(key, 1)), ..put("k", "v").into() };
            state.apply(&[entry(index, log_time_ms, vec![write])]).unwrap();
            state.sessions()
        };
        assert_eq!(sessions_after(0, 0, "\u{1}a-1"), 1);
        assert_eq!(sessions_after(1, 0, "\u{1}b-1"), 2);
        assert_eq!(sessions_after(2, REMEMBERED_MS, "\u{1}b-2"), 2);
        assert_eq!(sessions_after(3, 2 * REMEMBERED_MS, "a key"), 2);
        assert_eq!(sessions_after(4, 2 * REMEMBERED_MS, "a key"), 2);
        assert_eq!(state.progress().borrow().revision, 4, "the write with a key was applied once");
        assert_eq!(sessions_after(5, 2 * REMEMBERED_MS, "\u{1}c-1"), 1);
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
        let mut reader = state.view().unwrap().reader().unwrap();
        let mut writer = other.receive_snapshot().unwrap();
        while let Some(frame) = reader.next_frame().unwrap() {
            writer.write_frame(&frame).unwrap();
        }
        other.install(writer.finish().unwrap()).unwrap();
        assert_eq!(other.apply(&[entry(1, 0, writes)]).unwrap(), outcomes);
        assert_eq!(other.progress().borrow().revision, 100);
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
                                Some(first) => prop_assert!(*first == outcome || outcome == Outcome::IdempotencyMismatch),
                                None if outcome == Outcome::IdempotencyMismatch => prop_assert!(!waited_for),
                                None => drop(applied.insert(id.number, outcome)),
                            }
                            proposed.push(id);
                        }
                        prop_assert_eq!(state.progress().borrow().revision, applied.len() as u64);
                    }
                }
            }
            let sessions = Sessions::load(&state.generation()).unwrap();
            let low = sessions.by_id.values().map(|kept| kept.session.settled_below()).max().unwrap_or(1);
            prop_assert!(rows_on_disk(&state) as u64 <= session.begin().id().number / NUMBERS - low / NUMBERS + 1);
        }
    }
}
