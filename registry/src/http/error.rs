//! Error responses, with their messages and status codes.

use std::fmt;

use actix_web::error::QueryPayloadError;
use actix_web::http::{Method, StatusCode, header};
use actix_web::{HttpResponse, HttpResponseBuilder, ResponseError};
use muster_api::registry::{BootstrapConflict, ExistingCluster};
use muster_api::{ErrorBody, ErrorCode, ErrorDetail, Outcome};
use muster_common::data_dir::IoCause;
use muster_listener::TooMuchUnread;

use super::MAX_BODY;
use crate::registry::{RecordError, RegisterError};

/// An error response.
#[derive(Debug)]
pub struct ApiError {
    error: ErrorDetail,
    /// Set only if a bootstrap record was refused. The inner value is the cluster that already has the name, or `None`
    /// if there is no single such cluster.
    existing: Option<Option<ExistingCluster>>,
    retry_after: Option<u64>,
}

impl ApiError {
    fn new(code: ErrorCode, message: impl fmt::Display, outcome: Option<Outcome>) -> Self {
        let error = ErrorDetail::new(code, message.to_string(), outcome);
        Self { error, existing: None, retry_after: None }
    }

    /// Creates a 400 response for a malformed request.
    pub fn bad_request(message: impl fmt::Display) -> Self {
        Self::new(ErrorCode::BadRequest, message, None)
    }

    /// Creates a 404 response for a path that has no route.
    pub fn unknown_path(path: &str) -> Self {
        Self::new(ErrorCode::NotFound, format!("path {path} not found; see /openapi.json for the endpoints"), None)
    }

    /// Creates a 405 response for a method that `path` does not support.
    pub fn method_not_allowed(method: &Method, path: &str) -> Self {
        Self::new(
            ErrorCode::MethodNotAllowed,
            format!("method {method} not allowed for {path}; see the Allow header"),
            None,
        )
    }

    /// Creates a 413 response.
    pub fn body_too_large() -> Self {
        Self::new(ErrorCode::TooLarge, format!("the body is larger than {MAX_BODY} bytes; nothing was changed"), None)
    }

    /// Creates a 500 response for a request whose handler did not finish, so that its outcome is unknown.
    pub fn interrupted() -> Self {
        let message = "internal error: the request was interrupted; it is safe to retry";
        Self::new(ErrorCode::Internal, message, Some(Outcome::Unknown))
    }

    fn with_retry_after(self, seconds: u64) -> Self {
        Self { retry_after: Some(seconds), ..self }
    }
}

impl From<TooMuchUnread> for ApiError {
    fn from(_: TooMuchUnread) -> Self {
        let message = "too many responses are still waiting to be read by clients; retry a little later";
        Self::new(ErrorCode::Overloaded, message, None).with_retry_after(1)
    }
}

impl From<QueryPayloadError> for ApiError {
    fn from(error: QueryPayloadError) -> Self {
        match error {
            QueryPayloadError::Deserialize(error) => {
                Self::bad_request(format!("invalid query for this endpoint: {error}"))
            }
            error => Self::bad_request(error),
        }
    }
}

impl From<RegisterError> for ApiError {
    fn from(error: RegisterError) -> Self {
        match error {
            RegisterError::Malformed(error) => Self::bad_request(error),
            RegisterError::Full(error) => {
                Self::new(ErrorCode::Overloaded, error, Some(Outcome::NotApplied)).with_retry_after(5)
            }
        }
    }
}

impl From<RecordError> for ApiError {
    fn from(error: RecordError) -> Self {
        let refuse = |code, outcome| Self::new(code, &error, Some(outcome));
        match &error {
            RecordError::NameTaken(existing) => {
                Self { existing: Some(*existing), ..refuse(ErrorCode::Conflict, Outcome::NotApplied) }
            }
            RecordError::Quiet(left) => {
                refuse(ErrorCode::NotReady, Outcome::NotApplied).with_retry_after(left.as_secs() + 1)
            }
            RecordError::Full => refuse(ErrorCode::Overloaded, Outcome::NotApplied).with_retry_after(60),
            RecordError::Disk(disk) => {
                log::error!(error:%; "{error}");
                let full = IoCause::classify(disk) == IoCause::Space;
                refuse(if full { ErrorCode::DiskFull } else { ErrorCode::Internal }, Outcome::Unknown)
            }
        }
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.error.message)
    }
}

impl ResponseError for ApiError {
    fn status_code(&self) -> StatusCode {
        StatusCode::from_u16(self.error.code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    fn error_response(&self) -> HttpResponse {
        let mut response = HttpResponseBuilder::new(self.status_code());
        if let Some(seconds) = self.retry_after {
            response.insert_header((header::RETRY_AFTER, seconds.to_string()));
        }
        let error = self.error.clone();
        match self.existing {
            Some(existing) => response.json(BootstrapConflict { error, existing }),
            None => response.json(ErrorBody { error }),
        }
    }
}

impl actix_web::Responder for ApiError {
    type Body = actix_web::body::BoxBody;

    fn respond_to(self, _: &actix_web::HttpRequest) -> HttpResponse {
        self.error_response()
    }
}
