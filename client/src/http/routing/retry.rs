//! The retry policy: whether to retry a failed attempt, and how long to back off. It does no I/O.
//!
//! Reads can always be retried, and so can key writes, because the cluster deduplicates them. Administrative changes
//! are not deduplicated, so they are retried only if no node has acted on them.

use std::time::Duration;

use crate::api::{ErrorCode, Outcome};
use crate::http::error::Error;

/// The backoff before the first retry. It is much shorter than an election, so a brief failure adds little latency.
const INITIAL_BACKOFF: Duration = Duration::from_millis(10);
/// The maximum backoff. It is short enough to allow many retries within a call's timeout, and long enough not to flood
/// the nodes.
const MAX_BACKOFF: Duration = Duration::from_millis(500);
/// How many times to retry after a disk error, in case another node takes over meanwhile.
const DISK_RETRIES: u32 = 3;

/// The next step after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// Return the error.
    GiveUp,
    /// Retry after a backoff, without marking the node as failed.
    BackOff,
    /// Mark the node as failed, and retry on another node immediately.
    TryAnotherNode,
}

/// Decides whether and where to retry after `error`. `attempt` is the number of the failed attempt, counted from 0.
pub(crate) fn decide_retry(error: &Error, repeatable: bool, attempt: u32) -> RetryDecision {
    if error.outcome() == Outcome::Unknown && !repeatable {
        return RetryDecision::GiveUp;
    }
    match error {
        Error::Invalid(_)
        | Error::InvalidValue(_)
        | Error::ConditionFailed { .. }
        | Error::Compacted { .. }
        | Error::ClusterReplaced { .. } => RetryDecision::GiveUp,
        Error::NoResponse { .. } | Error::InvalidResponse { .. } => RetryDecision::TryAnotherNode,
        Error::Refused { code, .. } => match code {
            ErrorCode::NotReady | ErrorCode::WrongCluster | ErrorCode::ClusterReplaced => RetryDecision::TryAnotherNode,
            ErrorCode::RequestTimeout
            | ErrorCode::NoLeader
            | ErrorCode::TooFewCopies
            | ErrorCode::Overloaded
            | ErrorCode::TooStale
            | ErrorCode::Timeout => RetryDecision::BackOff,
            ErrorCode::DiskFull | ErrorCode::Internal if attempt < DISK_RETRIES => RetryDecision::BackOff,
            _ => RetryDecision::GiveUp,
        },
    }
}

/// Returns whether `error` may mean that a node rejected the write's session, because the cluster has expired the
/// session or has too many sessions.
pub(crate) fn is_session_rejection(error: &Error) -> bool {
    error.code() == Some(ErrorCode::Conflict)
}

/// Returns the exponential backoff before attempt number `attempt + 1`. `jitter` (0 to 1) spreads out clients that
/// failed together. `asked` is the server's `Retry-After`, which can extend the backoff up to `max_asked`.
pub(crate) fn backoff_delay(attempt: u32, jitter: f64, asked: Option<Duration>, max_asked: Duration) -> Duration {
    let ceiling = INITIAL_BACKOFF.saturating_mul(1 << attempt.min(10)).min(MAX_BACKOFF);
    ceiling.mul_f64(0.5 + jitter.clamp(0.0, 1.0) / 2.0).max(asked.unwrap_or_default().min(max_asked))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(code: ErrorCode, outcome: Outcome) -> Error {
        Error::Refused {
            code,
            message: String::new(),
            outcome,
            endpoint: String::new(),
            retry_after: None,
            can_read_locally: false,
            was_applied: false,
        }
    }

    #[test]
    fn an_uncertain_change_is_repeated_only_if_repeatable() {
        let lost = refused(ErrorCode::Timeout, Outcome::Unknown);
        assert_eq!(decide_retry(&lost, true, 0), RetryDecision::BackOff);
        assert_eq!(decide_retry(&lost, false, 0), RetryDecision::GiveUp);
        assert_eq!(decide_retry(&refused(ErrorCode::NoLeader, Outcome::NotApplied), false, 0), RetryDecision::BackOff);
    }

    #[test]
    fn a_refusal_is_final() {
        for code in [ErrorCode::BadRequest, ErrorCode::TooLarge, ErrorCode::Conflict, ErrorCode::IdempotencyMismatch] {
            assert_eq!(decide_retry(&refused(code, Outcome::NotApplied), true, 0), RetryDecision::GiveUp);
        }
        assert_eq!(decide_retry(&Error::ConditionFailed { current: None }, true, 0), RetryDecision::GiveUp);
    }

    #[test]
    fn a_full_disk_is_asked_a_few_times() {
        let full = refused(ErrorCode::DiskFull, Outcome::NotApplied);
        assert_eq!(decide_retry(&full, true, DISK_RETRIES - 1), RetryDecision::BackOff);
        assert_eq!(decide_retry(&full, true, DISK_RETRIES), RetryDecision::GiveUp);
    }

    #[test]
    fn pauses_grow_and_respect_the_server() {
        let max_asked = Duration::from_secs(1);
        assert_eq!(backoff_delay(0, 1.0, None, max_asked), INITIAL_BACKOFF);
        assert_eq!(backoff_delay(0, 0.0, None, max_asked), INITIAL_BACKOFF / 2);
        assert_eq!(backoff_delay(u32::MAX, 1.0, None, max_asked), MAX_BACKOFF);
        assert_eq!(backoff_delay(0, 1.0, Some(Duration::from_secs(3600)), max_asked), max_asked);
    }
}
