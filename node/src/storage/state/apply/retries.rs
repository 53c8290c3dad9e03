//! Applies a write once, however often it is in the log. A retry gets the outcome of the first time.
//!
//! That also holds if the permissions have changed in between. Otherwise an applied write would be reported as denied.

use bytes::Bytes;

use super::{Applier, encode};
use crate::model::idempotency::REMEMBERED_MS;
use crate::model::legacy::{LegacyMark, LegacyRetry};
use crate::model::session::{Past, SessionOwner, SessionWrite, WriteId};
use crate::model::{Author, Envelope, Idempotency, Keys, Origin, Outcome, Remembered, RetryMark, Write};
use crate::storage::state::StateError;
use crate::storage::state::rows::{self, EXPIRY, IDEMPOTENCY};

/// After 32 remembered writes, up to 64 old ones are forgotten. So a backlog shrinks, no entry takes long, and the
/// search costs little for each write.
const FORGET_EVERY: usize = 32;

/// How far the removal of expired idempotency keys has come.
#[derive(Debug, Default)]
pub(super) struct Forgetting {
    /// Writes that were remembered since old ones were last forgotten.
    remembered: usize,
    /// No record is older than this stamp.
    oldest_ms: u64,
    /// The name of the last expiry row that was removed. The search continues after it, and skips tombstones.
    forgotten: Option<Vec<u8>>,
}

impl Applier<'_> {
    pub(super) fn apply_once(&mut self, write: &Write) -> Result<Outcome, StateError> {
        match &write.envelope {
            Envelope::Bare => self.apply_if_allowed(write),
            Envelope::Legacy(mark) => self.apply_legacy(write, mark),
            Envelope::Authored(origin) => self.apply_authored(write, origin),
        }
    }

    /// Applies a write by the rules of cluster version 0: sessions expire only when another session begins.
    fn apply_legacy(&mut self, write: &Write, mark: &LegacyMark) -> Result<Outcome, StateError> {
        match mark.decode() {
            LegacyRetry::Key(idempotency) => self.apply_with_key(write, idempotency),
            LegacyRetry::Session(id) => {
                let begins_session = self.progress.sessions.owner(id.session).is_none();
                if begins_session {
                    self.progress.sessions.expire(self.progress.applied.log_time_ms);
                }
                self.apply_in_session(write, id, SessionOwner::Unknown, None)
            }
        }
    }

    fn apply_authored(&mut self, write: &Write, origin: &Origin) -> Result<Outcome, StateError> {
        self.progress.sessions.expire(self.progress.applied.log_time_ms);
        match &origin.mark {
            None => self.apply_if_allowed(write),
            Some(RetryMark::Key(idempotency)) => self.apply_with_key(write, idempotency),
            Some(RetryMark::NodeSession(id)) => self.apply_in_session(write, *id, SessionOwner::Node, None),
            Some(RetryMark::Session { id, digest }) => match self.session_owner(&origin.author, *id) {
                Some(owner) => self.apply_in_session(write, *id, owner, Some(*digest)),
                None => Ok(Outcome::UnknownSession),
            },
        }
    }

    /// A client as the owner of a write's session; `None`: the client may neither use that session nor open it.
    fn session_owner(&self, author: &Author, id: WriteId) -> Option<SessionOwner> {
        let needs_user = self.state.users.borrow().enabled;
        let client = match author.name() {
            Some(name) if needs_user => SessionOwner::User(name.to_owned()),
            _ => SessionOwner::Unknown,
        };
        let may_write = match self.progress.sessions.owner(id.session) {
            // Only its first writes open a session. A later one could be the retry of a forgotten write.
            None => id.settled_below == 1 && self.progress.sessions.has_room(&client),
            Some(SessionOwner::Unknown) => true,
            Some(SessionOwner::Node) => false,
            Some(owner @ SessionOwner::User(_)) => *owner == client || !needs_user,
        };
        may_write.then_some(client)
    }

    fn apply_in_session(
        &mut self,
        write: &Write,
        id: WriteId,
        owner: SessionOwner,
        digest: Option<u64>,
    ) -> Result<Outcome, StateError> {
        match self.progress.sessions.past(id, digest) {
            Past::Applied(outcome) => return Ok(outcome),
            Past::Taken | Past::Settled => return Ok(Outcome::IdempotencyMismatch),
            Past::New => {}
        }
        let outcome = self.apply_if_allowed(write)?;
        let applied = SessionWrite { digest, outcome: outcome.clone() };
        self.progress.sessions.remember(id, owner, applied, self.progress.applied.log_time_ms);
        Ok(outcome)
    }

    fn apply_with_key(&mut self, write: &Write, idempotency: &Idempotency) -> Result<Outcome, StateError> {
        let row = rows::row(IDEMPOTENCY, &idempotency.key);
        let log_time_ms = self.progress.applied.log_time_ms;
        if let Some(remembered) = self.get_decoded::<Remembered>(&row)? {
            if !remembered.is_forgotten(log_time_ms) {
                return Ok(remembered.answer(idempotency.digest));
            }
            self.set(rows::expiry_row(remembered.log_time_ms, &idempotency.key), None);
        }
        let outcome = self.apply_if_allowed(write)?;
        self.forget(log_time_ms)?;
        self.set(row, Some(encode(&Remembered { digest: idempotency.digest, outcome: outcome.clone(), log_time_ms })?));
        self.set(rows::expiry_row(log_time_ms, &idempotency.key), Some(Bytes::new()));
        Ok(outcome)
    }

    /// Removes a few expired records now and then. They count as forgotten even before that.
    fn forget(&mut self, now_ms: u64) -> Result<(), StateError> {
        let forgetting = &mut self.progress.forgetting;
        let before = now_ms.saturating_sub(REMEMBERED_MS);
        forgetting.remembered += 1;
        if forgetting.remembered < FORGET_EVERY || forgetting.oldest_ms > before {
            return Ok(());
        }
        forgetting.remembered = 0;
        let mut range = rows::range(&[EXPIRY], &Keys::ALL, forgetting.forgotten.as_deref());
        for (row, _) in self.take_rows(&mut range, 2 * FORGET_EVERY)? {
            let Some((stamp, key)) = rows::parse_expiry_row(&row) else { continue };
            self.progress.forgetting.oldest_ms = stamp;
            if stamp > before {
                break;
            }
            self.set(rows::row(IDEMPOTENCY, key), None);
            self.progress.forgetting.forgotten = Some(row[1..].to_vec());
            self.set(row, None);
        }
        Ok(())
    }
}
