//! The record of a write with an idempotency key. A retry gets the recorded outcome and is not applied again.

use serde::{Deserialize, Serialize};

use crate::model::kv::operation::Outcome;

/// How long a write's outcome is kept for retries, in log time. This is longer than any client keeps retrying.
pub const RETRY_WINDOW_MS: u64 = 10 * 60 * 1000;

/// The stored result of a write that had an idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IdempotencyRecord {
    /// The digest of the request.
    pub(crate) digest: u64,
    /// The outcome of the write.
    pub(crate) outcome: Outcome,
    /// The log time of the write's entry.
    pub(crate) log_time_ms: u64,
}

impl IdempotencyRecord {
    /// Returns whether the record has expired at log time `now_ms`. The result is the same on all replicas, regardless
    /// of when each one deletes the record.
    pub(crate) fn is_expired(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.log_time_ms) >= RETRY_WINDOW_MS
    }

    /// Returns the outcome for a later write with the same idempotency key: the recorded outcome if `digest` shows that
    /// it is the same request, and otherwise a mismatch.
    pub(crate) fn outcome_for_retry(&self, digest: u64) -> Outcome {
        if self.digest == digest { self.outcome.clone() } else { Outcome::IdempotencyMismatch }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_gets_the_same_outcome_for_ten_minutes() {
        let outcome = Outcome::PrefixDeleted { revision: 7, deleted: 2 };
        let remembered = IdempotencyRecord { digest: 1, outcome: outcome.clone(), log_time_ms: 1_000 };
        assert_eq!(remembered.outcome_for_retry(1), outcome);
        assert_eq!(remembered.outcome_for_retry(2), Outcome::IdempotencyMismatch);
        assert!(!remembered.is_expired(0), "an older stamp expires nothing");
        assert!(!remembered.is_expired(1_000 + RETRY_WINDOW_MS - 1));
        assert!(remembered.is_expired(1_000 + RETRY_WINDOW_MS));
    }
}
