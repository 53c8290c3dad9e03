//! The body of every error.

use serde::{Deserialize, Serialize};

/// The body of an error: `{"error":{"code":..,"message":..,"outcome":..}}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ErrorBody {
    /// The details of the error.
    pub error: ErrorDetail,
}

/// The reason for an error, and the outcome of a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ErrorDetail {
    /// The machine-readable reason.
    pub code: ErrorCode,
    /// The human-readable reason.
    pub message: String,
    /// The outcome of a write; `null` for a read.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub outcome: Option<Outcome>,
    /// The oldest revision that is still available. It is set only with the code `compacted`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub oldest_revision: Option<u64>,
    /// Present if the node could serve this read with `consistency=local`. The text is for people.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>, nullable = false))]
    pub local_read_advice: Option<Box<str>>,
}

impl ErrorDetail {
    /// An error without further details.
    pub fn new(code: ErrorCode, message: impl Into<String>, outcome: Option<Outcome>) -> Self {
        Self { code, message: message.into(), outcome, oldest_revision: None, local_read_advice: None }
    }
}

/// The outcome of a write that did not succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The write was not applied and never will be, so it is safe to send again.
    NotApplied,
    /// The write may have been applied, or may be applied later. Send it again only with the same idempotency key or
    /// with a condition.
    Unknown,
}

/// The machine-readable reason why a call failed. If a code is unknown to you, fall back to the HTTP status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum ErrorCode {
    /// 400: the request is malformed.
    BadRequest,
    /// 400: the ring does not support this operation; use `/kv` instead.
    UseKv,
    /// 401: the password, the token or the client certificate is missing or wrong.
    Unauthenticated,
    /// 403: the user lacks the permission, the request is a cross-origin write from a browser, or the `Host` header is
    /// not allowed.
    Forbidden,
    /// 404: there is no such key, lease, member or path.
    NotFound,
    /// 405: the path does not support this method.
    MethodNotAllowed,
    /// 408: the body did not arrive in time.
    RequestTimeout,
    /// 409: the request conflicts with the current state, or the session of a write is unknown.
    Conflict,
    /// 409: another client holds the lock.
    LockHeld,
    /// 409: the idempotency key, or the session's sequence number, was used for another request.
    IdempotencyMismatch,
    /// 409: the value to increment, or the sum, is not a signed 64-bit integer.
    InvalidValue,
    /// 409: the call needs a cluster version that is not finalized yet.
    UpgradePending,
    /// 410: the history no longer has the revision.
    Compacted,
    /// 412: `If-Match` or `If-None-Match` does not hold.
    ConditionFailed,
    /// 413: the key or value is too large.
    TooLarge,
    /// 415: the body has a `Content-Encoding`.
    UnsupportedEncoding,
    /// 421: the node belongs to another cluster than the one in the request's `Muster-Cluster`.
    WrongCluster,
    /// 421: a restore or a recovery has replaced the cluster in `Muster-Cluster`, or the cluster of this fenced node.
    ClusterReplaced,
    /// 429: too many requests are waiting.
    Overloaded,
    /// 500: the server has a defect or a broken disk, or cannot return the results of an applied transaction.
    Internal,
    /// 503: there is no leader, or the node cannot reach it.
    NoLeader,
    /// 503: too few owners of a key have responded.
    TooFewCopies,
    /// 503: the node is starting, stopping, or has no cluster yet.
    NotReady,
    /// 503: the node's data is staler than the request allows, and the node did not catch up in time.
    TooStale,
    /// 504: there was no response in time.
    Timeout,
    /// 507: the disk is full.
    DiskFull,
    /// A code that this version does not know.
    #[serde(other)]
    Other,
}

impl ErrorCode {
    /// The HTTP status that belongs to the code.
    pub fn status(self) -> u16 {
        match self {
            Self::BadRequest | Self::UseKv => 400,
            Self::Unauthenticated => 401,
            Self::Forbidden => 403,
            Self::NotFound => 404,
            Self::MethodNotAllowed => 405,
            Self::RequestTimeout => 408,
            Self::Conflict | Self::LockHeld | Self::IdempotencyMismatch | Self::InvalidValue | Self::UpgradePending => {
                409
            }
            Self::Compacted => 410,
            Self::ConditionFailed => 412,
            Self::TooLarge => 413,
            Self::UnsupportedEncoding => 415,
            Self::WrongCluster | Self::ClusterReplaced => 421,
            Self::Overloaded => 429,
            Self::Internal | Self::Other => 500,
            Self::NoLeader | Self::TooFewCopies | Self::NotReady | Self::TooStale => 503,
            Self::Timeout => 504,
            Self::DiskFull => 507,
        }
    }
}

/// Why a server could not be used, as far as the advice to an operator depends on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum FailureKind {
    /// TLS failed, or the server did not accept the credentials.
    Credentials,
    /// Nothing listens on the address.
    ConnectionRefused,
    /// The network has no route to the address.
    NoRoute,
    /// The server did not respond in time.
    Timeout,
    /// A node of another cluster responded.
    OtherCluster,
    /// Any other cause.
    #[default]
    Other,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_body_is_as_documented() {
        let body =
            ErrorBody { error: ErrorDetail::new(ErrorCode::NoLeader, "there is no leader", Some(Outcome::NotApplied)) };
        let text = serde_json::to_string(&body).unwrap();
        assert_eq!(text, r#"{"error":{"code":"no_leader","message":"there is no leader","outcome":"not_applied"}}"#);
    }

    #[test]
    fn an_unknown_code_is_read_as_other() {
        let text = r#"{"error":{"code":"moon_phase","message":"","outcome":null}}"#;
        assert_eq!(serde_json::from_str::<ErrorBody>(text).unwrap().error.code, ErrorCode::Other);
    }
}
