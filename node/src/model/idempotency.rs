//! The record of a write with an idempotency key. A retry gets the recorded outcome and is not applied again.

use serde::{Deserialize, Serialize};

use super::operation::Outcome;

/// How long the record is kept, by the stamps in the log entries: longer than any client retries.
pub const REMEMBERED_MS: u64 = 10 * 60 * 1000;

/// A write that had an idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remembered {
    /// The digest of the request.
    pub digest: u64,
    /// The outcome of the write.
    pub outcome: Outcome,
    /// The stamp of its log entry.
    pub log_time_ms: u64,
}

impl Remembered {
    /// Whether the record has expired. Every replica decides this alike, even if it removes the record later.
    pub fn is_forgotten(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.log_time_ms) >= REMEMBERED_MS
    }

    /// The outcome for another write with the same key.
    pub fn answer(&self, digest: u64) -> Outcome {
        if self.digest == digest { self.outcome.clone() } else { Outcome::IdempotencyMismatch }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_gets_the_same_outcome_for_ten_minutes() {
        let outcome = Outcome::PrefixDeleted { revision: 7, deleted: 2 };
        let remembered = Remembered { digest: 1, outcome: outcome.clone(), log_time_ms: 1_000 };
        assert_eq!(remembered.answer(1), outcome);
        assert_eq!(remembered.answer(2), Outcome::IdempotencyMismatch);
        assert!(!remembered.is_forgotten(0), "an older stamp expires nothing");
        assert!(!remembered.is_forgotten(1_000 + REMEMBERED_MS - 1));
        assert!(remembered.is_forgotten(1_000 + REMEMBERED_MS));
    }
}
