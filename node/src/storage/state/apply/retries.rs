//! Applies a write once, however often it is in the log. A retry gets the outcome of the first time.

use bytes::Bytes;

use super::{Applier, encode};
use crate::kv::memory::REMEMBERED_MS;
use crate::kv::session::{Past, WriteId, from_idempotency};
use crate::kv::{Idempotency, Keys, Outcome, Remembered, Write};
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
        match (&write.idempotency, write.idempotency.as_ref().and_then(from_idempotency)) {
            (_, Some(id)) => self.apply_in_session(write, id),
            (Some(idempotency), None) => self.apply_with_key(write, idempotency),
            (None, None) => self.apply_command(&write.command),
        }
    }

    fn apply_in_session(&mut self, write: &Write, id: WriteId) -> Result<Outcome, StateError> {
        match self.progress.sessions.past(id) {
            Past::Applied(outcome) => return Ok(outcome),
            // The sender has finished this write, so its key must not be used again.
            Past::Settled => return Ok(Outcome::IdempotencyMismatch),
            Past::New => {}
        }
        let outcome = self.apply_command(&write.command)?;
        self.progress.sessions.remember(id, outcome.clone(), self.progress.applied.stamp_ms);
        Ok(outcome)
    }

    fn apply_with_key(&mut self, write: &Write, idempotency: &Idempotency) -> Result<Outcome, StateError> {
        let (row, stamp_ms) = (rows::row(IDEMPOTENCY, &idempotency.key), self.progress.applied.stamp_ms);
        if let Some(remembered) = self.get_decoded::<Remembered>(&row)? {
            if !remembered.is_forgotten(stamp_ms) {
                return Ok(remembered.answer(idempotency.digest));
            }
            self.set(rows::expiry_row(remembered.stamp_ms, &idempotency.key), None);
        }
        let outcome = self.apply_command(&write.command)?;
        self.forget(stamp_ms)?;
        self.set(row, Some(encode(&Remembered { digest: idempotency.digest, outcome: outcome.clone(), stamp_ms })?));
        self.set(rows::expiry_row(stamp_ms, &idempotency.key), Some(Bytes::new()));
        Ok(outcome)
    }

    /// Removes a few expired records now and then. They count as forgotten even before that.
    fn forget(&mut self, now_ms: u64) -> Result<(), StateError> {
        let (forgetting, before) = (&mut self.progress.forgetting, now_ms.saturating_sub(REMEMBERED_MS));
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
