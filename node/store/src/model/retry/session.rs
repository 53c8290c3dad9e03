//! How the state machine recognizes a retried write of a session (see [`muster_api::session`]).
//!
//! A write is *settled* once its client has declared that it will not retry the write. The state machine only stores
//! the outcomes of unsettled writes, so it keeps only a few outcomes per client, whereas idempotency keys are kept for
//! ten minutes. Each node also opens its own session, for writes that arrive without a session.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

pub(crate) use muster_api::session::WriteId;

use super::idempotency::RETRY_WINDOW_MS;
use crate::model::kv::operation::Outcome;

/// The memory of a session without outcomes, and of an outcome without a transaction's results. These are estimates, but
/// all replicas must agree on them.
const SESSION_BYTES: usize = 1_024;
const OUTCOME_BYTES: usize = 192;

/// The stored outcomes of one session's unsettled writes. They are identical on all replicas that have applied the same
/// entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SessionOutcomes {
    settled_below: u64,
    log_time_ms: u64,
    outcomes: BTreeMap<u64, SessionWrite>,
    /// The memory of `outcomes`.
    outcome_bytes: usize,
}

/// An applied write of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SessionWrite {
    /// The digest of the request. It is `None` for writes in a node's own session.
    pub(crate) digest: Option<u64>,
    /// The outcome of the write.
    pub(crate) outcome: Outcome,
}

/// Whether a session's write has been applied before.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RetryStatus {
    /// The write has not been applied yet.
    New,
    /// The write was applied with this outcome.
    Applied(Outcome),
    /// A different request was applied with the same number.
    UsedByOtherRequest,
    /// The client has declared that it will not retry the write, so the outcome was discarded. The write must not be
    /// applied (again).
    Settled,
}

impl SessionWrite {
    fn memory_bytes(&self) -> usize {
        match &self.outcome {
            Outcome::Txn { path, numbers, .. } => OUTCOME_BYTES + path.len() + size_of_val(&numbers[..]),
            _ => OUTCOME_BYTES,
        }
    }
}

impl SessionOutcomes {
    /// Looks up whether a write has been applied before.
    pub(crate) fn retry_status(&self, id: WriteId, digest: Option<u64>) -> RetryStatus {
        match self.outcomes.get(&id.number) {
            Some(first) if first.digest.zip(digest).is_some_and(|(first, now)| first != now) => {
                RetryStatus::UsedByOtherRequest
            }
            Some(first) => RetryStatus::Applied(first.outcome.clone()),
            None if id.number < self.settled_below => RetryStatus::Settled,
            None => RetryStatus::New,
        }
    }

    /// Stores the outcome of a write, and discards the outcomes of the writes below `id.settled_below`, which the
    /// client will not retry.
    pub(crate) fn record_outcome(&mut self, id: WriteId, write: SessionWrite, now_ms: u64) {
        self.merge_stored_outcomes(id.settled_below, now_ms, [(id.number, write)]);
    }

    /// Returns the memory that the session is charged for.
    pub(crate) fn memory_bytes(&self) -> usize {
        SESSION_BYTES + self.outcome_bytes
    }

    /// Merges outcomes that were loaded from disk. A session's stored rows may be merged in any order.
    pub(crate) fn merge_stored_outcomes(
        &mut self,
        settled_below: u64,
        log_time_ms: u64,
        outcomes: impl IntoIterator<Item = (u64, SessionWrite)>,
    ) {
        self.log_time_ms = self.log_time_ms.max(log_time_ms);
        self.settled_below = self.settled_below.max(settled_below);
        for (number, write) in outcomes {
            self.outcome_bytes += write.memory_bytes();
            self.outcome_bytes -= self.outcomes.insert(number, write).map_or(0, |old| old.memory_bytes());
        }
        while let Some(lowest) = self.outcomes.first_entry()
            && *lowest.key() < self.settled_below
        {
            self.outcome_bytes -= lowest.remove().memory_bytes();
        }
    }

    /// Returns the sequence number below which the client will not retry any write.
    pub(crate) fn settled_below(&self) -> u64 {
        self.settled_below
    }

    /// Returns the log time of the session's last write.
    pub(crate) fn log_time_ms(&self) -> u64 {
        self.log_time_ms
    }

    /// Returns the remembered outcomes within a range of numbers.
    pub(crate) fn outcomes(&self, numbers: RangeInclusive<u64>) -> impl Iterator<Item = (u64, &SessionWrite)> {
        self.outcomes.range(numbers).map(|(number, outcome)| (*number, outcome))
    }

    /// Returns whether the session was idle for so long that its client may be gone.
    pub(crate) fn is_expired(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.log_time_ms) >= RETRY_WINDOW_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(revision: u64) -> Outcome {
        Outcome::Put { revision, created: false }
    }

    fn applied(revision: u64) -> SessionWrite {
        SessionWrite { digest: None, outcome: outcome(revision) }
    }

    fn write(number: u64, settled_below: u64) -> WriteId {
        WriteId { session: 7, number, settled_below }
    }

    #[test]
    fn a_write_is_applied_once_and_never_after_it_is_settled() {
        let mut session = SessionOutcomes::default();
        session.record_outcome(write(1, 1), applied(10), 0);
        session.record_outcome(write(3, 1), applied(11), 0);
        assert_eq!(session.retry_status(write(1, 1), None), RetryStatus::Applied(outcome(10)));
        assert_eq!(session.retry_status(write(2, 1), None), RetryStatus::New, "write 3 overtook it");
        session.record_outcome(write(4, 3), applied(12), 0);
        assert_eq!(session.retry_status(write(1, 1), None), RetryStatus::Settled);
        assert_eq!(session.retry_status(write(2, 1), None), RetryStatus::Settled, "it may have been applied");
        assert_eq!(session.retry_status(write(3, 1), None), RetryStatus::Applied(outcome(11)));
        // An older proposal with a lower limit brings nothing back.
        session.record_outcome(write(5, 1), applied(13), 0);
        assert_eq!(session.retry_status(write(2, 1), None), RetryStatus::Settled);
    }

    #[test]
    fn it_is_forgotten_ten_minutes_after_its_last_write() {
        let mut session = SessionOutcomes::default();
        session.record_outcome(write(1, 1), applied(1), 5_000);
        session.record_outcome(write(2, 1), applied(1), 4_000);
        assert!(!session.is_expired(5_000 + RETRY_WINDOW_MS - 1));
        assert!(session.is_expired(5_000 + RETRY_WINDOW_MS));
        assert!(!session.is_expired(0));
    }
}
