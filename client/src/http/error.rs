//! The errors of the client library.
//!
//! A write was acknowledged (`Ok`), was certainly not applied ([`Outcome::NotApplied`]), or may have been applied
//! ([`Outcome::Unknown`]). [`Error::outcome`] tells the last two apart.

use std::fmt;
use std::time::Duration;

use uuid::Uuid;

use super::retry::{self, Next};
use crate::api::key::KeyError;
use crate::api::{ErrorCode, Outcome};

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An argument is invalid. Nothing was sent.
    #[error("{0}")]
    Invalid(String),
    /// `if_revision`, `if_absent` or `if_exists` does not hold. Nothing was written. Read the key and decide again.
    #[error("{}; nothing was written", match current {
        Some(revision) => format!("the condition does not hold: the key is at revision {revision}"),
        None => "the condition does not hold: the key is absent".to_owned(),
    })]
    ConditionFailed {
        /// The key's modify revision; `None` if the key is absent.
        current: Option<u64>,
    },
    /// The history no longer has the revision. Read the keys again, and go on from the revision of that read.
    #[error("the history no longer has this revision; the oldest one that is available is {oldest}")]
    Compacted {
        /// The oldest revision for which the same call works.
        oldest: u64,
    },
    /// A restore, a recovery or a new start has replaced the cluster. Data that the client has seen may be gone, and
    /// its watches, leases and locks have ended. Later calls go to the new cluster.
    #[error("cluster {old} was replaced by cluster {new}, so recent writes may be lost")]
    ClusterReplaced {
        /// The cluster that the client has used.
        old: Uuid,
        /// The cluster that it uses from now on.
        new: Uuid,
        /// Whether the old cluster may have applied this write.
        outcome: Outcome,
    },
    /// A node answered with an error.
    #[error("{message} ({endpoint})")]
    Refused {
        /// The reason, for programs.
        code: ErrorCode,
        /// The reason, for people.
        message: String,
        /// Whether a write may have been applied.
        outcome: Outcome,
        /// The address of the node.
        endpoint: String,
        /// How long the node asks the client to wait.
        retry_after: Option<Duration>,
    },
    /// No node gave an answer in time.
    #[error("no node answered: {}", list(tried))]
    NoAnswer {
        /// Whether a write may have been applied.
        outcome: Outcome,
        /// The failure of each address.
        tried: Vec<Tried>,
    },
    /// The answer is not that of a Muster server. The address is probably wrong.
    #[error("{endpoint} does not answer like a Muster server: {reason}")]
    Garbled {
        /// The address.
        endpoint: String,
        /// Why the answer is invalid.
        reason: String,
        /// Whether a write may have been applied.
        outcome: Outcome,
    },
}

/// Whether a caller may repeat a call after an error. The client has already repeated what is safe to repeat, until the
/// deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// The same call cannot succeed.
    Never,
    /// Nothing was changed. The same call may succeed after this time.
    After(Duration),
    /// The write may have been applied, or the cluster was replaced. Read the data first, or repeat only writes that may be applied twice.
    AfterReading,
}

/// An attempt without an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tried {
    /// The address.
    pub endpoint: String,
    /// Why there is no answer.
    pub reason: String,
}

impl fmt::Display for Tried {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.endpoint, self.reason)
    }
}

fn list(tried: &[Tried]) -> String {
    if tried.is_empty() {
        return "no address is known".to_owned();
    }
    tried.iter().map(Tried::to_string).collect::<Vec<_>>().join("; ")
}

impl From<KeyError> for Error {
    fn from(error: KeyError) -> Self {
        Self::Invalid(error.to_string())
    }
}

impl Error {
    /// Whether the same call may succeed later, if it is one that may be repeated.
    pub(super) fn is_temporary(&self) -> bool {
        retry::next(self, true, 0) != Next::GiveUp
    }

    /// Whether a write may have been applied. For reads it is always [`Outcome::NotApplied`].
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Invalid(_) | Self::ConditionFailed { .. } | Self::Compacted { .. } => Outcome::NotApplied,
            Self::Refused { outcome, .. }
            | Self::NoAnswer { outcome, .. }
            | Self::Garbled { outcome, .. }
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
            Self::Invalid(_) | Self::NoAnswer { .. } | Self::Garbled { .. } => None,
        }
    }

    /// Whether the caller may repeat the call.
    pub fn retry(&self) -> Retry {
        /// 1 s: longer than an election.
        const SOON: Duration = Duration::from_secs(1);
        if self.outcome() == Outcome::Unknown || matches!(self, Self::ClusterReplaced { .. }) {
            return Retry::AfterReading;
        }
        match (retry::next(self, true, 0), self) {
            // The address is probably wrong.
            (Next::GiveUp, _) | (_, Self::Garbled { .. }) => Retry::Never,
            (_, Self::Refused { retry_after: Some(wait), .. }) => Retry::After(*wait),
            _ => Retry::After(SOON),
        }
    }

    /// Adapts the error to an earlier attempt of the same call that may have been applied. A failed condition stays
    /// valid, because the cluster answers a retry with the outcome of the first attempt.
    pub(super) fn after_unknown(mut self) -> Self {
        match &mut self {
            Self::Invalid(_) | Self::ConditionFailed { .. } | Self::Compacted { .. } => {}
            Self::Refused { outcome, message, .. } => {
                // The node's message is only about the last attempt.
                if *outcome == Outcome::NotApplied {
                    let why = message.replace("; nothing was written", "");
                    *message = format!(
                        "it is unknown whether the write was applied: one attempt got no answer, and another was \
                         refused: {why}"
                    );
                }
                *outcome = Outcome::Unknown;
            }
            Self::NoAnswer { outcome, .. } | Self::Garbled { outcome, .. } | Self::ClusterReplaced { outcome, .. } => {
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
        let nobody = Error::NoAnswer { outcome: Outcome::NotApplied, tried: Vec::new() };
        assert!(matches!(nobody.retry(), Retry::After(_)));
        assert_eq!(nobody.after_unknown().retry(), Retry::AfterReading);
        assert_eq!(Error::ConditionFailed { current: None }.after_unknown().outcome(), Outcome::NotApplied);
    }

    #[test]
    fn an_unknown_outcome_is_not_contradicted() {
        let refused = Error::Refused {
            code: ErrorCode::NoLeader,
            message: "there is no leader; nothing was written".to_owned(),
            outcome: Outcome::NotApplied,
            endpoint: "http://h:1".to_owned(),
            retry_after: None,
        };
        let said = refused.after_unknown().to_string();
        assert!(
            said.starts_with("it is unknown") && said.ends_with("refused: there is no leader (http://h:1)"),
            "{said}"
        );
    }
}
