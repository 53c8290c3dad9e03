//! Deduplicates writes: a write is applied once however often it is in the log, and a retry gets the original outcome.
//!
//! A retry gets the original outcome even if the permissions have changed since. Otherwise an applied write could be
//! reported as denied.

use bytes::Bytes;

use super::{Applier, encode_row_value};
use crate::error::StateError;
use crate::model::quota::Owner;
use crate::model::retry::idempotency::RETRY_WINDOW_MS;
use crate::model::retry::session::{RetryStatus, SessionWrite, WriteId};
use crate::model::{Author, Envelope, Idempotency, IdempotencyRecord, Keys, Origin, Outcome, RetryId, Write};
use crate::rows;
use crate::rows::{EXPIRY, IDEMPOTENCY};
use crate::state::{State, read};

/// How many idempotency records are added between two scans for expired records. Each scan removes up to twice that
/// many records. Removal thus outpaces insertion, while each scan stays too short to delay a write noticeably.
const EXPIRE_EVERY: usize = 32;

/// The progress of the incremental scan that removes expired idempotency records.
#[derive(Debug, Default)]
pub(super) struct ExpiryScan {
    /// The number of records added since the last scan.
    remembered: usize,
    /// No idempotency record is older than this log time, so a scan can be skipped until this time has left the retry
    /// window.
    oldest_ms: u64,
    /// The last row that was removed from the expiry index. The next scan starts after that row, so that it does not
    /// have to skip the LSM tombstones of the removed rows.
    last_removed: Option<Vec<u8>>,
}

impl State {
    /// Returns whether a write with this id has been applied, and is still remembered. Blocks.
    pub fn has_applied_write(&self, id: &RetryId) -> Result<bool, StateError> {
        match id {
            RetryId::Key(Idempotency { key, .. }) => {
                Ok(read::read_row(&self.current_generation(), &rows::row_name(IDEMPOTENCY, key))?.is_some())
            }
            RetryId::Session { id, .. } | RetryId::NodeSession(id) => {
                Ok(!matches!(self.lock_applier()?.sessions.retry_status(*id, None), RetryStatus::New))
            }
        }
    }
}

impl Applier<'_> {
    pub(super) fn apply_deduplicated(&mut self, write: &Write) -> Result<Outcome, StateError> {
        match &write.envelope {
            Envelope::Bare => self.apply_if_allowed(write),
            Envelope::Authored(origin) => self.apply_authored_write(write, origin),
        }
    }

    fn apply_authored_write(&mut self, write: &Write, origin: &Origin) -> Result<Outcome, StateError> {
        self.applier_state.sessions.remove_expired(self.applier_state.applied.log_time_ms);
        match &origin.mark {
            None => self.apply_if_allowed(write),
            Some(RetryId::Key(idempotency)) => self.apply_with_idempotency_key(write, idempotency),
            Some(RetryId::NodeSession(id)) => self.apply_in_session(write, *id, Owner::Node, None),
            Some(RetryId::Session { id, digest }) => match self.authorize_session_use(&origin.author, *id) {
                Some(owner) => self.apply_in_session(write, *id, owner, Some(*digest)),
                None => Ok(Outcome::UnknownSession),
            },
        }
    }

    /// Returns the owner to record for a client's session, or `None` if the client may neither use nor open the
    /// session.
    fn authorize_session_use(&self, author: &Author, id: WriteId) -> Option<Owner> {
        let needs_user = self.state.users.borrow().enabled;
        let client = match author.name() {
            Some(name) if needs_user => Owner::User(name.to_owned()),
            _ => Owner::Unknown,
        };
        let may_write = match self.applier_state.sessions.owner(id.session) {
            // The session is unknown, so it is either new or expired. Treat it as new only if the client has not yet
            // seen any of its writes complete. In an expired session, this write could be a retry that can no longer be
            // recognized.
            None => id.settled_below == 1,
            Some(Owner::Unknown) => true,
            Some(Owner::Node | Owner::Address(_)) => false,
            Some(owner @ Owner::User(_)) => *owner == client || !needs_user,
        };
        may_write.then_some(client)
    }

    fn apply_in_session(
        &mut self,
        write: &Write,
        id: WriteId,
        owner: Owner,
        digest: Option<u64>,
    ) -> Result<Outcome, StateError> {
        match self.applier_state.sessions.retry_status(id, digest) {
            RetryStatus::Applied(outcome) => return Ok(outcome),
            RetryStatus::UsedByOtherRequest | RetryStatus::Settled => return Ok(Outcome::IdempotencyMismatch),
            RetryStatus::New if !self.applier_state.sessions.has_room(id, &owner) => {
                return Ok(Outcome::UnknownSession);
            }
            RetryStatus::New => {}
        }
        let outcome = self.apply_if_allowed(write)?;
        if outcome.is_transient() {
            return Ok(outcome);
        }
        let applied = SessionWrite { digest, outcome: outcome.clone() };
        self.applier_state.sessions.record_outcome(id, owner, applied, self.applier_state.applied.log_time_ms);
        Ok(outcome)
    }

    fn apply_with_idempotency_key(&mut self, write: &Write, idempotency: &Idempotency) -> Result<Outcome, StateError> {
        let row = rows::row_name(IDEMPOTENCY, &idempotency.key);
        let log_time_ms = self.applier_state.applied.log_time_ms;
        if let Some(remembered) = self.get_decoded_row::<IdempotencyRecord>(&row)? {
            if !remembered.is_expired(log_time_ms) {
                return Ok(remembered.outcome_for_retry(idempotency.digest));
            }
            self.set_row(rows::expiry_row_name(remembered.log_time_ms, &idempotency.key), None);
            self.set_row(row.clone(), None);
        }
        let outcome = self.apply_if_allowed(write)?;
        if outcome.is_transient() {
            return Ok(outcome);
        }
        self.remove_expired_idempotency_records(log_time_ms)?;
        self.set_row(
            row,
            Some(encode_row_value(&IdempotencyRecord {
                digest: idempotency.digest,
                outcome: outcome.clone(),
                log_time_ms,
            })?),
        );
        self.set_row(rows::expiry_row_name(log_time_ms, &idempotency.key), Some(Bytes::new()));
        Ok(outcome)
    }

    /// Periodically removes a few expired idempotency records. Expired records are ignored even before they are
    /// removed.
    fn remove_expired_idempotency_records(&mut self, now_ms: u64) -> Result<(), StateError> {
        let expiry_scan = &mut self.applier_state.expiry_scan;
        let before = now_ms.saturating_sub(RETRY_WINDOW_MS);
        expiry_scan.remembered += 1;
        if expiry_scan.remembered < EXPIRE_EVERY || expiry_scan.oldest_ms > before {
            return Ok(());
        }
        expiry_scan.remembered = 0;
        let mut range = rows::row_name_range(&[EXPIRY], &Keys::ALL, expiry_scan.last_removed.as_deref());
        for (row, _) in self.read_next_rows(&mut range, 2 * EXPIRE_EVERY)? {
            let Some((log_time_ms, key)) = rows::parse_expiry_row_name(&row) else { continue };
            self.applier_state.expiry_scan.oldest_ms = log_time_ms;
            if log_time_ms > before {
                break;
            }
            self.set_row(rows::row_name(IDEMPOTENCY, key), None);
            self.applier_state.expiry_scan.last_removed = Some(row[1..].to_vec());
            self.set_row(row, None);
        }
        Ok(())
    }
}
