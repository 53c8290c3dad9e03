//! The error responses of the client port.
//!
//! The client learns what happened to its data and what to do next. File paths and causes go to the log only.

use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use actix_web::http::header::{self, HeaderValue};
use log::error;
use muster_api::error::{ErrorBody, ErrorCode, ErrorDetail, Outcome};
use muster_api::key::KeyError;
use muster_api::quantity::Size;
use muster_listener::{TooManyStreams, TooMuchUnread};

use super::answer;
use crate::api::admission::Refusal;
use crate::api::gate::Denial;
use crate::api::limits::Overloaded;
use crate::model::users::UserError;
use crate::model::{AccessError, ReadError, Rejection, WriteError};
use crate::service::admin::AdminError;
use crate::service::ring::RingError;

/// One second: an election takes less, and so does a full queue.
const RETRY_AFTER: HeaderValue = HeaderValue::from_static("1");

/// A call that failed.
#[derive(Debug)]
pub(super) struct ApiError {
    code: ErrorCode,
    message: String,
    outcome: Option<Outcome>,
    /// The key's modify revision, for the `ETag` of a failed condition.
    current: Option<u64>,
    /// For the header `Muster-Revision`.
    revision: Option<u64>,
    oldest_revision: Option<u64>,
    allow: Option<Box<str>>,
    /// For the log, never for the client.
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
            allow: None,
            cause: None,
        }
    }

    /// The request is malformed, so sending it again does not help.
    pub(super) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::BadRequest, message)
    }

    /// There is no such path.
    pub(super) fn no_such_path(path: &str) -> Self {
        let shown: String = path.chars().take(100).collect();
        Self::new(ErrorCode::NotFound, format!("there is no path `{shown}`; /openapi.json lists the paths"))
    }

    /// There is no such key.
    pub(super) fn no_such_key() -> Self {
        Self::new(ErrorCode::NotFound, "there is no such key")
    }

    /// The path does not take this method. `allow` is the value of the header.
    pub(super) fn method_not_allowed(allow: String) -> Self {
        let message = format!("this path takes {allow}");
        Self { allow: Some(allow.into()), ..Self::new(ErrorCode::MethodNotAllowed, message) }
    }

    /// `If-Match` or `If-None-Match` does not hold.
    pub(super) fn condition_failed(current: Option<u64>) -> Self {
        let message = match current {
            Some(revision) => format!("the condition does not hold: the key is at revision {revision}"),
            None => "the condition does not hold: the key is absent".to_owned(),
        };
        Self { current, ..Self::new(ErrorCode::ConditionFailed, message) }
    }

    /// Names a revision that includes the state which caused the error. Later reads of the client can wait for it.
    pub(super) fn at_revision(self, revision: u64) -> Self {
        Self { revision: Some(revision), ..self }
    }

    /// A body over the limit.
    pub(super) fn too_large(limit: usize) -> Self {
        let limit = Size(limit as u64);
        let message = format!(
            "the body is too large: this call takes up to {limit} (for values, --max-value-size sets the limit); \
             nothing was written"
        );
        Self::new(ErrorCode::TooLarge, message)
    }

    /// A body with a `Content-Encoding`.
    pub(super) fn unsupported_encoding(given: &str) -> Self {
        let message = format!(
            "`Content-Encoding: {given}` is not supported; leave it out, and name the format of compressed data in \
             Content-Type. Nothing was written"
        );
        Self::new(ErrorCode::UnsupportedEncoding, message)
    }

    /// There is no leader.
    pub(super) fn no_leader(reason: &str) -> Self {
        Self::new(ErrorCode::NoLeader, format!("this node knows no leader: {reason}"))
    }

    /// The body did not arrive in time.
    pub(super) fn slow_body(limit: std::time::Duration) -> Self {
        let message = format!("the body did not arrive within {} s; nothing was written", limit.as_secs());
        Self::new(ErrorCode::RequestTimeout, message)
    }

    /// A defect or a broken disk. The client is told no details.
    pub(super) fn internal(cause: impl Into<Box<str>>) -> Self {
        let message = "this node failed, and its log says why; another node may answer";
        Self { cause: Some(cause.into()), ..Self::new(ErrorCode::Internal, message) }
    }

    /// The error of a write. A refused write was not applied; after a failure or a timeout that is unknown.
    pub(super) fn of_write(self) -> Self {
        let otherwise = match self.code {
            ErrorCode::Internal | ErrorCode::Timeout => Outcome::Unknown,
            _ => Outcome::NotApplied,
        };
        Self { outcome: self.outcome.or(Some(otherwise)), ..self }
    }

    /// The HTTP status.
    pub(super) fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    /// The body for the client. Logs the cause.
    pub(super) fn body(&self) -> ErrorBody {
        if let Some(cause) = &self.cause {
            error!("{cause}");
        }
        let Self { code, outcome, oldest_revision, .. } = *self;
        ErrorBody { error: ErrorDetail { code, message: self.message.clone(), outcome, oldest_revision } }
    }

    /// The response to the client. Logs the cause.
    pub(super) fn into_response(self) -> HttpResponse {
        let status = self.status();
        let mut response = answer::json(status, &self.body());
        let headers = response.headers_mut();
        if let Some(Ok(allow)) = self.allow.as_deref().map(HeaderValue::from_str) {
            headers.insert(header::ALLOW, allow);
        }
        if let Some(current) = self.current {
            headers.insert(header::ETAG, answer::etag(current));
        }
        if let Some(revision) = self.revision {
            answer::revision(headers, revision);
        }
        if status == StatusCode::UNAUTHORIZED {
            // With this, a browser asks its user for the password.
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
        let message = "clients have not read too many long responses yet; retry a little later, or read less at a time";
        Self::new(ErrorCode::Overloaded, message)
    }
}

impl From<TooManyStreams> for ApiError {
    fn from(_: TooManyStreams) -> Self {
        Self::new(ErrorCode::Overloaded, "this node has too many watches; use another one, or raise its `ulimit -n`")
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let (code, oldest_revision) = match rejection {
            Rejection::NoLease(_) | Rejection::NoKey => (ErrorCode::NotFound, None),
            Rejection::LeaseExists(_) | Rejection::LeaseOfAKey(_) => (ErrorCode::Conflict, None),
            Rejection::Users(
                UserError::NoUser | UserError::NoRole | UserError::RoleNotGranted | UserError::PermissionNotGranted,
            ) => (ErrorCode::NotFound, None),
            Rejection::Users(UserError::InvalidName | UserError::NoKeys) => (ErrorCode::BadRequest, None),
            Rejection::Users(_) => (ErrorCode::Conflict, None),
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

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Unauthenticated(why) => Self::new(ErrorCode::Unauthenticated, why),
            Refusal::Unavailable(error) => error.into(),
            Refusal::Overloaded(error) => error.into(),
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
            WriteError::NoResults(_, error @ ReadError::Storage(_)) => return error.into(),
            // It must not count as not applied.
            WriteError::NoResults(_, error) => {
                return Self { message, outcome: Some(Outcome::Unknown), ..error.into() };
            }
            WriteError::IdempotencyMismatch => ErrorCode::IdempotencyMismatch,
            WriteError::NoLeader(_) => ErrorCode::NoLeader,
            WriteError::Unknown => ErrorCode::Timeout,
            WriteError::UnknownSession => ErrorCode::Conflict,
            WriteError::Overloaded => ErrorCode::Overloaded,
            WriteError::DiskFull(_) => ErrorCode::DiskFull,
            WriteError::NotReady(_) => ErrorCode::NotReady,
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
            RingError::TooManySiblings { .. } => Self::new(ErrorCode::Conflict, message),
            RingError::NotReady(_) => Self::new(ErrorCode::NotReady, message),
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
            ReadError::Time(_) => Self::bad_request(message),
            ReadError::TooLarge(_) => Self::new(ErrorCode::TooLarge, message),
            ReadError::Overloaded | ReadError::Interrupted => Self::new(ErrorCode::Overloaded, message),
            ReadError::NoLeader(_) => Self::new(ErrorCode::NoLeader, message),
            ReadError::TooStale(_) => Self::new(ErrorCode::TooStale, message),
            ReadError::NotReady(_) => Self::new(ErrorCode::NotReady, message),
            ReadError::Storage(_) => Self::internal(message),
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
            let answered = ApiError::from(error.clone()).of_write();
            assert_eq!((answered.status().as_u16(), answered.code), (status, code), "{error}");
            assert_eq!(answered.outcome, Some(outcome), "{error}");
            let response = answered.into_response();
            let retry = response.headers().contains_key(header::RETRY_AFTER);
            assert_eq!(retry, matches!(status, 429 | 503), "{error}");
        }
    }

    #[test]
    fn only_a_failed_write_may_have_been_applied() {
        assert_eq!(ApiError::bad_request("x").of_write().outcome, Some(Outcome::NotApplied));
        assert_eq!(ApiError::from(Overloaded).of_write().outcome, Some(Outcome::NotApplied));
        assert_eq!(ApiError::internal("x").of_write().outcome, Some(Outcome::Unknown));
        assert_eq!(ApiError::from(AdminError::Timeout("late".to_owned())).of_write().outcome, Some(Outcome::Unknown));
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
