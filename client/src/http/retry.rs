//! Decides what to do after a failed attempt, and how long to wait before the next. Pure.
//!
//! Reads may always be repeated, and so may writes, because the cluster recognises a retry. Other changes are repeated
//! only if no node has acted on them.

use std::time::Duration;

use super::error::Error;
use crate::api::{ErrorCode, Outcome};

/// The first pause. It is shorter than an election.
const FIRST: Duration = Duration::from_millis(10);
/// The longest pause. It is short compared to the deadline of a call, and long compared to an answer.
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// The retries after an answer about a full or broken disk. Meanwhile, another node may take over.
const DISK_RETRIES: u32 = 3;

/// The next step after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// Return the error.
    GiveUp,
    /// Ask again after a pause. The node is healthy.
    BackOff,
    /// Pause this node and ask another at once.
    Elsewhere,
}

/// Decides after the failed attempt number `attempt` (from 0).
pub(super) fn next(error: &Error, repeatable: bool, attempt: u32) -> Next {
    if error.outcome() == Outcome::Unknown && !repeatable {
        return Next::GiveUp;
    }
    match error {
        Error::Invalid(_) | Error::ConditionFailed { .. } | Error::Compacted { .. } | Error::ClusterReplaced { .. } => {
            Next::GiveUp
        }
        Error::NoAnswer { .. } | Error::Garbled { .. } => Next::Elsewhere,
        Error::Refused { code, .. } => match code {
            ErrorCode::BadRequest
            | ErrorCode::UseKv
            | ErrorCode::Unauthenticated
            | ErrorCode::Forbidden
            | ErrorCode::NotFound
            | ErrorCode::MethodNotAllowed
            | ErrorCode::Conflict
            | ErrorCode::IdempotencyMismatch
            | ErrorCode::ConditionFailed
            | ErrorCode::Compacted
            | ErrorCode::TooLarge
            | ErrorCode::UnsupportedEncoding
            | ErrorCode::Other => Next::GiveUp,
            ErrorCode::NotReady | ErrorCode::WrongCluster | ErrorCode::ClusterReplaced => Next::Elsewhere,
            ErrorCode::RequestTimeout
            | ErrorCode::NoLeader
            | ErrorCode::TooFewCopies
            | ErrorCode::Overloaded
            | ErrorCode::TooStale
            | ErrorCode::Timeout => Next::BackOff,
            ErrorCode::DiskFull | ErrorCode::Internal if attempt < DISK_RETRIES => Next::BackOff,
            ErrorCode::DiskFull | ErrorCode::Internal => Next::GiveUp,
        },
    }
}

/// Whether a node may have refused a write because of its session: the cluster has forgotten it, or has no room for it.
pub(super) fn refuses_session(error: &Error) -> bool {
    error.code() == Some(ErrorCode::Conflict)
}

/// Returns how long to wait before attempt number `attempt + 1`: twice as long each time. `chance` (0 to 1) spreads
/// clients that failed together. The server may ask for a longer wait, up to `patience`.
pub(super) fn pause(attempt: u32, chance: f64, asked: Option<Duration>, patience: Duration) -> Duration {
    let ceiling = FIRST.saturating_mul(1 << attempt.min(10)).min(MAX_PAUSE);
    ceiling.mul_f64(0.5 + chance.clamp(0.0, 1.0) / 2.0).max(asked.unwrap_or_default().min(patience))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(code: ErrorCode, outcome: Outcome) -> Error {
        Error::Refused { code, message: String::new(), outcome, endpoint: String::new(), retry_after: None }
    }

    #[test]
    fn an_uncertain_change_is_repeated_only_if_repeatable() {
        let lost = refused(ErrorCode::Timeout, Outcome::Unknown);
        assert_eq!(next(&lost, true, 0), Next::BackOff);
        assert_eq!(next(&lost, false, 0), Next::GiveUp);
        assert_eq!(next(&refused(ErrorCode::NoLeader, Outcome::NotApplied), false, 0), Next::BackOff);
    }

    #[test]
    fn a_refusal_is_final() {
        for code in [ErrorCode::BadRequest, ErrorCode::TooLarge, ErrorCode::Conflict, ErrorCode::IdempotencyMismatch] {
            assert_eq!(next(&refused(code, Outcome::NotApplied), true, 0), Next::GiveUp);
        }
        assert_eq!(next(&Error::ConditionFailed { current: None }, true, 0), Next::GiveUp);
    }

    #[test]
    fn a_full_disk_is_asked_a_few_times() {
        let full = refused(ErrorCode::DiskFull, Outcome::NotApplied);
        assert_eq!(next(&full, true, DISK_RETRIES - 1), Next::BackOff);
        assert_eq!(next(&full, true, DISK_RETRIES), Next::GiveUp);
    }

    #[test]
    fn pauses_grow_and_respect_the_server() {
        let patience = Duration::from_secs(1);
        assert_eq!(pause(0, 1.0, None, patience), FIRST);
        assert_eq!(pause(0, 0.0, None, patience), FIRST / 2);
        assert_eq!(pause(u32::MAX, 1.0, None, patience), MAX_PAUSE);
        assert_eq!(pause(0, 1.0, Some(Duration::from_secs(3600)), patience), patience);
    }
}
