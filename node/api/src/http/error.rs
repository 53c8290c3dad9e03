//! The error responses of the client port.
//!
//! An error tells the client what happened to its data and what to do next. File paths and internal causes go only to
//! the log.

use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use actix_web::http::header::{self, HeaderValue};
use log::error;
use muster_api::Key;
use muster_api::error::{ErrorBody, ErrorCode, ErrorDetail, Outcome};
use muster_api::key::KeyError;
use muster_api::quantity::Size;
use muster_listener::{TooManyStreams, TooMuchUnread};
use muster_server::admin::AdminError;
use muster_server::service::ring::RingError;
use muster_store::model::auth::users::UserError;
use muster_store::model::{AccessError, Freshness, ReadError, Rejection, WriteError};

use super::response;
use crate::AppState;
use crate::admission::AdmissionRefusal;
use crate::gate::Denial;
use crate::limits::Overloaded;

/// The `Retry-After` value in seconds. One second is enough for an election to finish or a full queue to drain.
const RETRY_AFTER: HeaderValue = HeaderValue::from_static("1");
const LOCAL_READ_ADVICE: &str = "to read this node's own copy, which may be stale, use `consistency=local`";

/// The error of a failed call.
#[derive(Debug)]
pub(super) struct ApiError {
    code: ErrorCode,
    message: String,
    outcome: Option<Outcome>,
    /// The key's modify revision, for the `ETag` of a failed condition.
    current: Option<u64>,
    /// The value for the `Muster-Revision` response header.
    revision: Option<u64>,
    oldest_revision: Option<u64>,
    can_read_locally: bool,
    allow: Option<Box<str>>,
    /// The internal cause of the error. It is logged, but never sent to the client.
    cause: Option<Box<str>>,
}

impl ApiError {
    pub(super) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        let message = message.into();
        Self {
            code,
            message,
            outcome: None,
            current: None,
            revision: None,
            oldest_revision: None,
            can_read_locally: false,
            allow: None,
            cause: None,
        }
    }

    /// Creates the error for a malformed request, which the client should not retry.
    pub(super) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::BadRequest, message)
    }

    /// Creates the error for a path that matches no route.
    pub(super) fn no_such_path(path: &str) -> Self {
        let shown: String = path.chars().take(100).collect();
        Self::new(ErrorCode::NotFound, format!("path `{shown}` not found; /openapi.json lists the paths"))
    }

    /// Creates the error for a key that does not exist.
    pub(super) fn no_such_key(keyspace: &str, key: &Key) -> Self {
        if !key.as_bytes().ends_with(b"/") {
            return Self::new(ErrorCode::NotFound, "key not found");
        }
        let path = key.to_path().replace("%2F", "/");
        let hint = format!("key not found; to list the keys below it, use {keyspace}?prefix={path}");
        Self::new(ErrorCode::NotFound, hint)
    }

    /// The path does not support this method. `allow` is the value of the `Allow` header.
    pub(super) fn method_not_allowed(allow: String) -> Self {
        let message = format!("this path supports only {allow}");
        Self { allow: Some(allow.into()), ..Self::new(ErrorCode::MethodNotAllowed, message) }
    }

    /// Creates the error for a failed `If-Match` or `If-None-Match`. `current` is the key's modify revision, or `None`
    /// if the key is absent.
    pub(super) fn condition_failed(current: Option<u64>) -> Self {
        let message = match current {
            Some(revision) => format!("the condition does not hold: the key is at revision {revision}"),
            None => "the condition does not hold: the key is absent".to_owned(),
        };
        Self { current, ..Self::new(ErrorCode::ConditionFailed, message) }
    }

    /// Sets the `Muster-Revision` header of the error. A client that passes this revision as `min_revision` to a later
    /// read will see the state that caused the error.
    pub(super) fn at_revision(self, revision: u64) -> Self {
        Self { revision: Some(revision), ..self }
    }

    /// Creates the error for a body that is larger than `limit` bytes.
    pub(super) fn body_too_large(limit: usize) -> Self {
        let limit = Size(limit as u64);
        let message = format!(
            "the body is too large: this call takes up to {limit} (for values, --max-value-size sets the limit); \
             nothing was written"
        );
        Self::new(ErrorCode::TooLarge, message)
    }

    /// Creates the error for a body with an unsupported `Content-Encoding`.
    pub(super) fn unsupported_encoding(given: &str) -> Self {
        let message = format!(
            "`Content-Encoding: {given}` is not supported; to store compressed data, omit this header and put the \
             format in Content-Type. Nothing was written"
        );
        Self::new(ErrorCode::UnsupportedEncoding, message)
    }

    /// Converts the error of a read that has the parameter `consistency`, and advises a local read if that would succeed.
    pub(super) fn failed_read(app: &AppState, freshness: Freshness, error: ReadError) -> Self {
        let can_read_locally = freshness == Freshness::LINEARIZABLE
            && matches!(error, ReadError::NoLeader(_) | ReadError::TooStale(_))
            && app.keyspace.check_serves_reads().is_ok();
        Self { can_read_locally, ..error.into() }
    }

    /// Creates the error for a node that currently knows no leader.
    pub(super) fn no_leader(reason: &str) -> Self {
        Self::new(ErrorCode::NoLeader, format!("no known leader: {reason}"))
    }

    /// Creates the error for a body that did not arrive within `limit`.
    pub(super) fn body_timeout(limit: std::time::Duration) -> Self {
        let message = format!("the body did not arrive within {} s; nothing was written", limit.as_secs());
        Self::new(ErrorCode::RequestTimeout, message)
    }

    /// Creates the error for a bug or a disk failure. `cause` is logged, and the client gets no details.
    pub(super) fn internal(cause: impl Into<Box<str>>) -> Self {
        let message = "internal error; see this node's log, or try another node";
        Self { cause: Some(cause.into()), ..Self::new(ErrorCode::Internal, message) }
    }

    /// Tells the client whether its failed write may have taken effect, unless the outcome is already set. The outcome
    /// is `Unknown` after an internal error or a timeout, and `NotApplied` otherwise.
    pub(super) fn with_write_outcome(self) -> Self {
        let otherwise = match self.code {
            ErrorCode::Internal | ErrorCode::Timeout => Outcome::Unknown,
            _ => Outcome::NotApplied,
        };
        Self { outcome: self.outcome.or(Some(otherwise)), ..self }
    }

    /// Returns the message if the caller lacks a permission.
    pub(super) fn reason_if_forbidden(&self) -> Option<&str> {
        (self.code == ErrorCode::Forbidden).then_some(&self.message)
    }

    /// The HTTP status.
    pub(super) fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    /// Builds the error body and logs the cause.
    pub(super) fn body(&self) -> ErrorBody {
        if let Some(cause) = &self.cause {
            error!(status = self.code.status(), error:% = cause; "a request failed: {cause}");
        }
        let Self { code, outcome, oldest_revision, .. } = *self;
        let message = self.message.clone();
        let local_read_advice = self.can_read_locally.then(|| LOCAL_READ_ADVICE.into());
        ErrorBody { error: ErrorDetail { code, message, outcome, oldest_revision, local_read_advice } }
    }

    /// Builds the response and logs the cause.
    pub(super) fn into_response(self) -> HttpResponse {
        let status = self.status();
        let mut response = response::json(status, &self.body());
        let headers = response.headers_mut();
        if let Some(Ok(allow)) = self.allow.as_deref().map(HeaderValue::from_str) {
            headers.insert(header::ALLOW, allow);
        }
        if let Some(current) = self.current {
            headers.insert(header::ETAG, response::etag(current));
        }
        if let Some(revision) = self.revision {
            response::set_revision_header(headers, revision);
        }
        if status == StatusCode::UNAUTHORIZED {
            // This makes a browser prompt for a password.
            headers
                .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(r#"Basic realm="Muster", charset="UTF-8""#));
        }
        if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
            headers.insert(header::RETRY_AFTER, RETRY_AFTER);
        }
        response
    }
}

impl From<Overloaded> for ApiError {
    fn from(_: Overloaded) -> Self {
        Self::new(ErrorCode::Overloaded, "too many requests are in flight; retry a little later")
    }
}

impl From<TooMuchUnread> for ApiError {
    fn from(_: TooMuchUnread) -> Self {
        let message = "clients have left too many large responses unread; retry later, or read less at a time";
        Self::new(ErrorCode::Overloaded, message)
    }
}

impl From<TooManyStreams> for ApiError {
    fn from(_: TooManyStreams) -> Self {
        Self::new(ErrorCode::Overloaded, "this node has too many watches; use another node, or raise its `ulimit -n`")
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let (code, oldest_revision) = match rejection {
            Rejection::NoLease(_) | Rejection::NoKey | Rejection::NoKeepRule => (ErrorCode::NotFound, None),
            Rejection::LeaseExists(_) | Rejection::LeaseOfAKey(_) | Rejection::TooManyKeepRules => {
                (ErrorCode::Conflict, None)
            }
            Rejection::Users(
                UserError::NoUser | UserError::NoRole | UserError::RoleNotGranted | UserError::PermissionNotGranted,
            ) => (ErrorCode::NotFound, None),
            Rejection::Users(UserError::InvalidName | UserError::NoKeys) => (ErrorCode::BadRequest, None),
            Rejection::Increment { .. } => (ErrorCode::InvalidValue, None),
            Rejection::Users(_) => (ErrorCode::Conflict, None),
            Rejection::TooManyLeases => (ErrorCode::Overloaded, None),
            Rejection::Denied(AccessError::Anonymous | AccessError::Unproven) => (ErrorCode::Unauthenticated, None),
            Rejection::Denied(_) => (ErrorCode::Forbidden, None),
            Rejection::Compacted { oldest } => (ErrorCode::Compacted, Some(oldest)),
            Rejection::Future { .. } | Rejection::TooManyKeys => (ErrorCode::BadRequest, None),
        };
        Self { oldest_revision, ..Self::new(code, rejection.to_string()) }
    }
}

impl From<Denial> for ApiError {
    fn from(denial: Denial) -> Self {
        let code = match denial {
            Denial::Access(error) => return Rejection::Denied(error).into(),
            Denial::Forbidden(_) => ErrorCode::Forbidden,
            Denial::TokenExpired | Denial::ProfileExpired => ErrorCode::Unauthenticated,
            Denial::Invalid(_) => ErrorCode::BadRequest,
            Denial::Overloaded | Denial::TooManyGuesses => ErrorCode::Overloaded,
            Denial::Read(error) => return error.into(),
        };
        Self::new(code, denial.to_string())
    }
}

impl From<KeyError> for ApiError {
    fn from(error: KeyError) -> Self {
        match error {
            KeyError::TooLong(_) => Self::new(ErrorCode::TooLarge, error.to_string()),
            KeyError::Empty | KeyError::Dots | KeyError::NotUtf8 | KeyError::BadEscape => {
                Self::bad_request(error.to_string())
            }
        }
    }
}

impl From<AdmissionRefusal> for ApiError {
    fn from(refusal: AdmissionRefusal) -> Self {
        match refusal {
            AdmissionRefusal::Unauthenticated(why) => Self::new(ErrorCode::Unauthenticated, why),
            AdmissionRefusal::Unavailable(error) => error.into(),
            AdmissionRefusal::Overloaded(error) => error.into(),
        }
    }
}

impl From<WriteError> for ApiError {
    fn from(error: WriteError) -> Self {
        let message = error.to_string();
        let code = match error {
            WriteError::ConditionFailed { current } => return Self::condition_failed(current),
            WriteError::Rejected(rejection) => return Self { message, ..rejection.into() },
            WriteError::Read(error) => return error.into(),
            // The write was applied, so it gets no status that clients take for a refusal, whatever the cause is.
            WriteError::NoResults(revision, error) => {
                let Self { message: why, cause, .. } = Self::from(error);
                let message = crate::reservation::no_results_message(revision, &why);
                return Self { cause, ..Self::new(ErrorCode::Internal, message) }.at_revision(revision);
            }
            WriteError::IdempotencyMismatch => ErrorCode::IdempotencyMismatch,
            WriteError::NoLeader(_) => ErrorCode::NoLeader,
            WriteError::Unknown => ErrorCode::Timeout,
            WriteError::UnknownSession => ErrorCode::Conflict,
            WriteError::UpgradePending(_) => ErrorCode::UpgradePending,
            WriteError::Overloaded => ErrorCode::Overloaded,
            WriteError::DiskFull(_) => ErrorCode::DiskFull,
            WriteError::NotReady(_) | WriteError::Stopping => ErrorCode::NotReady,
        };
        Self::new(code, message)
    }
}

impl From<RingError> for ApiError {
    fn from(error: RingError) -> Self {
        let message = error.to_string();
        match error {
            RingError::TooFew(_) | RingError::NotOwner | RingError::Moved(_) => {
                Self::new(ErrorCode::TooFewCopies, message)
            }
            RingError::Unknown(_) => Self::new(ErrorCode::Timeout, message),
            RingError::TooManySiblings => Self::new(ErrorCode::Conflict, message),
            RingError::NotReady(_) => Self::new(ErrorCode::NotReady, message),
            RingError::Fenced(_) => Self::new(ErrorCode::ClusterReplaced, message),
            RingError::DiskFull(_) => Self::new(ErrorCode::DiskFull, message),
            RingError::Storage(_) => Self::internal(message),
        }
    }
}

impl From<AdminError> for ApiError {
    fn from(error: AdminError) -> Self {
        let message = error.to_string();
        match error {
            AdminError::NotFound(_) => Self::new(ErrorCode::NotFound, message),
            AdminError::Invalid(_) => Self::bad_request(message),
            AdminError::Conflict(_) => Self::new(ErrorCode::Conflict, message),
            AdminError::NoLeader(_) => Self::new(ErrorCode::NoLeader, message),
            AdminError::Timeout(_) => Self::new(ErrorCode::Timeout, message),
            AdminError::NotReady(_) => Self::new(ErrorCode::NotReady, message),
            AdminError::Write(error) => error.into(),
        }
    }
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        let message = error.to_string();
        match error {
            ReadError::Rejected(rejection) => rejection.into(),
            ReadError::UnknownVersion { oldest, .. } => {
                Self { oldest_revision: Some(oldest), ..Self::new(ErrorCode::Compacted, message) }
            }
            ReadError::Time(_) => Self::bad_request(message),
            ReadError::TooLarge(_) => Self::new(ErrorCode::TooLarge, message),
            ReadError::Overloaded | ReadError::NoMemory | ReadError::Interrupted => {
                Self::new(ErrorCode::Overloaded, message)
            }
            ReadError::NoLeader(_) => Self::new(ErrorCode::NoLeader, message),
            ReadError::TooStale(_) => Self::new(ErrorCode::TooStale, message),
            ReadError::NotReady(_) | ReadError::Stopping => Self::new(ErrorCode::NotReady, message),
            ReadError::Fenced(_) => Self::new(ErrorCode::ClusterReplaced, message),
            ReadError::Storage(_) => Self {
                message: "this node failed to read its data, which may be corrupt; run `muster cluster check`, or try \
                     another node"
                    .into(),
                ..Self::internal(message)
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason() -> String {
        "n2 is gone".to_owned()
    }

    #[test]
    fn every_failed_write_says_what_became_of_it() {
        let cases = [
            (WriteError::NoLeader(reason()), 503, ErrorCode::NoLeader, Outcome::NotApplied),
            (WriteError::ConditionFailed { current: None }, 412, ErrorCode::ConditionFailed, Outcome::NotApplied),
            (WriteError::IdempotencyMismatch, 409, ErrorCode::IdempotencyMismatch, Outcome::NotApplied),
            (WriteError::Unknown, 504, ErrorCode::Timeout, Outcome::Unknown),
            (WriteError::UnknownSession, 409, ErrorCode::Conflict, Outcome::NotApplied),
            (WriteError::Overloaded, 429, ErrorCode::Overloaded, Outcome::NotApplied),
            (WriteError::DiskFull(reason()), 507, ErrorCode::DiskFull, Outcome::NotApplied),
            (WriteError::NotReady(reason()), 503, ErrorCode::NotReady, Outcome::NotApplied),
        ];
        for (error, status, code, outcome) in cases {
            let api_error = ApiError::from(error.clone()).with_write_outcome();
            assert_eq!((api_error.status().as_u16(), api_error.code), (status, code), "{error}");
            assert_eq!(api_error.outcome, Some(outcome), "{error}");
            let response = api_error.into_response();
            let retry = response.headers().contains_key(header::RETRY_AFTER);
            assert_eq!(retry, matches!(status, 429 | 503), "{error}");
        }
    }

    #[test]
    fn only_a_failed_write_may_have_been_applied() {
        assert_eq!(ApiError::bad_request("x").with_write_outcome().outcome, Some(Outcome::NotApplied));
        assert_eq!(ApiError::from(Overloaded).with_write_outcome().outcome, Some(Outcome::NotApplied));
        assert_eq!(ApiError::internal("x").with_write_outcome().outcome, Some(Outcome::Unknown));
        assert_eq!(
            ApiError::from(AdminError::Timeout("late".to_owned())).with_write_outcome().outcome,
            Some(Outcome::Unknown)
        );
    }

    #[test]
    fn an_applied_write_without_results_gets_500_and_its_revision() {
        let causes = [
            ReadError::TooLarge(reason()),
            ReadError::NoMemory,
            Rejection::Compacted { oldest: 9 }.into(),
            Rejection::Denied(AccessError::Keys).into(),
            ReadError::Storage("/data/state.7: bad checksum".to_owned()),
        ];
        for cause in causes {
            let error = ApiError::from(WriteError::NoResults(7, cause)).with_write_outcome();
            assert_eq!(
                (error.status().as_u16(), error.outcome, error.revision),
                (500, Some(Outcome::Unknown), Some(7))
            );
            assert!(error.message.contains("applied at revision 7") && !error.message.contains("/data"), "{error:?}");
        }
    }

    #[test]
    fn an_overloaded_read_is_not_reported_as_no_leader() {
        let error = ApiError::from(ReadError::Overloaded);
        assert_eq!((error.status().as_u16(), error.code, error.outcome), (429, ErrorCode::Overloaded, None));
    }

    #[test]
    fn causes_go_to_the_log_only() {
        let error = ApiError::from(ReadError::Storage("/data/state.7: bad checksum".to_owned()));
        assert_eq!((error.status().as_u16(), error.cause.as_deref()), (500, Some("/data/state.7: bad checksum")));
        assert!(!error.message.contains("/data"));
    }
}
