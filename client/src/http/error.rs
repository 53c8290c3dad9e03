//! The errors of the client library.
//!
//! A write was acknowledged (`Ok`), was certainly not applied ([`Outcome::NotApplied`]), or may have been applied
//! ([`Outcome::Unknown`]). [`Error::outcome`] tells the last two apart.

use std::fmt;
use std::time::Duration;

use muster_common::tls::FileError;
use uuid::Uuid;

use super::routing::retry::{self, RetryDecision};
use crate::api::key::KeyError;
use crate::api::{ErrorCode, FailureKind, Outcome};

const LOCAL_READ_ADVICE: &str = "; to read the node's own copy, which may be stale, use `Consistency::Local`";

/// Why a call failed.
///
/// # Common errors
///
/// Each method documents the errors that are specific to it, where an [`ErrorCode`] stands for [`Error::Refused`] with
/// that code. In addition, any call to the cluster can fail with the errors below. Before it returns a temporary error,
/// the client retries the call as far as that is safe and the timeout allows.
///
/// | error | cause |
/// |---|---|
/// | [`Error::Invalid`] | The endpoints lead to unrelated clusters, and none has the most endpoints. |
/// | [`Error::NoResponse`] | No node responded in time, or [none may get the login](Error::is_login_withheld). |
/// | [`Error::InvalidResponse`] | The address belongs to another kind of server. |
/// | [`Error::ClusterReplaced`] | The cluster was restored, recovered or bootstrapped again. |
/// | [`ErrorCode::Unauthenticated`] | The credentials are missing, wrong or expired. |
/// | [`ErrorCode::Forbidden`] | The user lacks a permission for the keys, or the profile was revoked. |
/// | [`ErrorCode::WrongCluster`] | The nodes that responded belong to another cluster, or its name is not the given one. |
/// | [`ErrorCode::NotReady`] | The nodes are starting or stopping, or have no cluster yet. |
/// | [`ErrorCode::NoLeader`] | The call needs a quorum, and the node has no leader. |
/// | [`ErrorCode::Overloaded`] | The nodes have too many requests. |
/// | [`ErrorCode::Internal`] | A node has a bug or a failing disk, or cannot return the results of an applied transaction. |
/// | [`ErrorCode::TooStale`] | For a read: no node could prove that its data is fresh enough. |
/// | [`ErrorCode::Timeout`] | For a write: it was not confirmed in time, so its outcome is unknown. |
/// | [`ErrorCode::RequestTimeout`] | For a write: the request took too long to arrive. |
/// | [`ErrorCode::DiskFull`] | For a write: too few nodes have space for it. |
/// | [`ErrorCode::Conflict`] | For a write: the cluster no longer knows the session of a retry. |
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An argument or a setting is invalid. Nothing was sent.
    #[error("{0}")]
    Invalid(String),
    /// A stored value does not have the expected form. Nothing was written.
    #[error("{0}")]
    InvalidValue(String),
    /// The condition set by `if_revision`, `if_absent` or `if_exists` was false, so nothing was written. Read the key
    /// again before retrying.
    #[error("{}; nothing was written", match current {
        Some(revision) => format!("the condition does not hold: the key is at revision {revision}"),
        None => "the condition does not hold: the key is absent".to_owned(),
    })]
    ConditionFailed {
        /// The key's modify revision; `None` if the key is absent.
        current: Option<u64>,
    },
    /// The requested revision has been compacted. Read the keys again, and continue from the revision of that read.
    #[error("the requested revision has been compacted; the oldest available revision is {oldest}")]
    Compacted {
        /// The oldest revision that is still available.
        oldest: u64,
    },
    /// The cluster was replaced by a restore, a recovery or a new bootstrap. Data that the client has seen may be gone,
    /// and its watches, leases and locks have ended. Later calls go to the new cluster.
    #[error("cluster {old} was replaced by cluster {new}, so recent writes may be lost")]
    ClusterReplaced {
        /// The id of the cluster that the client used until now.
        old: Uuid,
        /// The id of the cluster that the client uses from now on.
        new: Uuid,
        /// Whether the old cluster may have applied this write.
        outcome: Outcome,
    },
    /// A node responded with an error.
    #[error("{message} ({endpoint}){}", if *can_read_locally { LOCAL_READ_ADVICE } else { "" })]
    Refused {
        /// The machine-readable error code.
        code: ErrorCode,
        /// The human-readable error message.
        message: String,
        /// Whether a write may have been applied.
        outcome: Outcome,
        /// The address of the node.
        endpoint: String,
        /// How long the node asks the client to wait.
        retry_after: Option<Duration>,
        /// Whether the node could serve this read with [`Consistency::Local`](crate::Consistency::Local).
        can_read_locally: bool,
        /// Whether the node has applied this transaction, and only failed to return its results.
        was_applied: bool,
    },
    /// No node responded in time.
    #[error("no node responded: {}", format_failed_attempts(tried))]
    NoResponse {
        /// Whether a write may have been applied.
        outcome: Outcome,
        /// The failure of each address.
        tried: Vec<FailedAttempt>,
    },
    /// The response did not come from a Muster server, so the address is probably wrong.
    #[error("invalid response from {endpoint}, which may not be a Muster server: {reason}")]
    InvalidResponse {
        /// The address that sent the response.
        endpoint: String,
        /// Why the response is invalid.
        reason: String,
        /// Whether a write may have been applied.
        outcome: Outcome,
    },
}

/// Whether the caller may retry after an error. The client has already made all safe retries until its deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retry {
    /// The same call cannot succeed.
    Never,
    /// Nothing was changed. The same call may succeed after this time.
    After(Duration),
    /// The write may have been applied, or the cluster was replaced. Read the data first, unless the write is
    /// idempotent.
    AfterReading,
}

/// An address that did not respond, and the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailedAttempt {
    /// The address.
    pub endpoint: String,
    /// Why there is no response.
    pub reason: String,
    pub(crate) kind: FailureKind,
    pub(crate) is_login_withheld: bool,
}

impl FailedAttempt {
    pub(crate) fn new(endpoint: String, reason: String, kind: FailureKind) -> Self {
        Self { endpoint, reason, kind, is_login_withheld: false }
    }
}

impl fmt::Display for FailedAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.endpoint, self.reason)
    }
}

fn format_failed_attempts(tried: &[FailedAttempt]) -> String {
    if tried.is_empty() {
        return "no endpoints available".to_owned();
    }
    // All nodes reject wrong credentials alike, and that reason is long.
    let is_repeated = |a: &FailedAttempt, b: &FailedAttempt| a.kind == FailureKind::Credentials && a.reason == b.reason;
    let describe = |same: &[FailedAttempt]| {
        format!("{}: {}", Vec::from_iter(same.iter().map(|attempt| &*attempt.endpoint)).join(", "), same[0].reason)
    };
    Vec::from_iter(tried.chunk_by(is_repeated).map(describe)).join("; ")
}

impl From<KeyError> for Error {
    fn from(error: KeyError) -> Self {
        Self::Invalid(error.to_string())
    }
}

impl Error {
    /// Converts a failure to load a certificate, key or token into [`Error::Invalid`].
    pub(crate) fn from_file_error(error: FileError) -> Self {
        Self::Invalid(error.to_string())
    }

    /// Classifies the failure of the last attempt.
    pub fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NoResponse { tried, .. } => tried.last().map_or(FailureKind::Other, |attempt| attempt.kind),
            Self::Refused { code: ErrorCode::Unauthenticated | ErrorCode::Forbidden, .. } => FailureKind::Credentials,
            Self::Refused { code: ErrorCode::WrongCluster, .. } => FailureKind::OtherCluster,
            _ => FailureKind::Other,
        }
    }

    /// Returns whether the client has sent nothing, because only a registry has named the nodes, and it cannot trust them
    /// with a password or a token. It needs an [endpoint](super::Builder::endpoint), or TLS with the cluster's CA.
    pub fn is_login_withheld(&self) -> bool {
        matches!(self, Self::NoResponse { tried, outcome: Outcome::NotApplied }
            if !tried.is_empty() && tried.iter().all(|attempt| attempt.is_login_withheld))
    }

    /// Returns whether retrying an idempotent call might succeed.
    pub(crate) fn is_temporary(&self) -> bool {
        retry::decide_retry(self, true, 0) != RetryDecision::GiveUp
    }

    /// Returns whether the error persists until someone changes a permission or an argument, so that restarting a
    /// background task would not help.
    pub(crate) fn needs_intervention(&self) -> bool {
        !self.is_temporary() && !matches!(self, Self::Compacted { .. } | Self::ClusterReplaced { .. })
    }

    /// Whether a write may have been applied. For reads it is always [`Outcome::NotApplied`].
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Invalid(_) | Self::InvalidValue(_) | Self::ConditionFailed { .. } | Self::Compacted { .. } => {
                Outcome::NotApplied
            }
            Self::Refused { outcome, .. }
            | Self::NoResponse { outcome, .. }
            | Self::InvalidResponse { outcome, .. }
            | Self::ClusterReplaced { outcome, .. } => *outcome,
        }
    }

    /// The server's code, if the error came from a server.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Refused { code, .. } => Some(*code),
            Self::ConditionFailed { .. } => Some(ErrorCode::ConditionFailed),
            Self::Compacted { .. } => Some(ErrorCode::Compacted),
            Self::ClusterReplaced { .. } => Some(ErrorCode::ClusterReplaced),
            Self::Invalid(_) | Self::InvalidValue(_) | Self::NoResponse { .. } | Self::InvalidResponse { .. } => None,
        }
    }

    /// Whether the caller may repeat the call.
    pub fn retry(&self) -> Retry {
        /// The suggested delay if the node sends no `Retry-After`. It is long enough for an election to finish.
        const DEFAULT_RETRY_DELAY: Duration = Duration::from_secs(1);
        if self.outcome() == Outcome::Unknown || matches!(self, Self::ClusterReplaced { .. }) {
            return Retry::AfterReading;
        }
        match (retry::decide_retry(self, true, 0), self) {
            // An invalid response means that the address is probably wrong, so retrying would not help.
            (RetryDecision::GiveUp, _) | (_, Self::InvalidResponse { .. }) => Retry::Never,
            _ if self.is_login_withheld() => Retry::Never,
            (_, Self::Refused { retry_after: Some(wait), .. }) => Retry::After(*wait),
            _ => Retry::After(DEFAULT_RETRY_DELAY),
        }
    }

    /// Marks the outcome as unknown, because an earlier attempt of the same call may have been applied.
    /// `ConditionFailed` is left unchanged: the cluster gives a retry the result of the first attempt, so that error
    /// proves that no attempt was applied.
    pub(crate) fn with_unknown_outcome(mut self) -> Self {
        match &mut self {
            Self::Invalid(_) | Self::InvalidValue(_) | Self::ConditionFailed { .. } | Self::Compacted { .. } => {}
            Self::Refused { outcome, message, .. } => {
                // The node's message says that nothing was applied, which is true only of the last attempt. So wrap it
                // in a message about the whole call.
                if *outcome == Outcome::NotApplied {
                    *message = format!(
                        "it is unknown whether the write was applied: one attempt may have succeeded, although \
                         another attempt was refused with \"{message}\""
                    );
                }
                *outcome = Outcome::Unknown;
            }
            Self::NoResponse { outcome, .. }
            | Self::InvalidResponse { outcome, .. }
            | Self::ClusterReplaced { outcome, .. } => {
                *outcome = Outcome::Unknown;
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_is_never_a_plain_retry() {
        let nobody = Error::NoResponse { outcome: Outcome::NotApplied, tried: Vec::new() };
        assert!(matches!(nobody.retry(), Retry::After(_)));
        assert_eq!(nobody.with_unknown_outcome().retry(), Retry::AfterReading);
        assert_eq!(Error::ConditionFailed { current: None }.with_unknown_outcome().outcome(), Outcome::NotApplied);
    }

    #[test]
    fn a_refusal_after_an_unknown_outcome_is_quoted_unchanged() {
        let refused = Error::Refused {
            code: ErrorCode::NoLeader,
            message: "there is no leader; nothing was written".to_owned(),
            outcome: Outcome::NotApplied,
            endpoint: "http://h:1".to_owned(),
            retry_after: None,
            can_read_locally: false,
            was_applied: false,
        };
        let said = refused.with_unknown_outcome().to_string();
        assert!(said.starts_with("it is unknown"), "{said}");
        assert!(said.ends_with(r#"refused with "there is no leader; nothing was written" (http://h:1)"#), "{said}");
    }
}
