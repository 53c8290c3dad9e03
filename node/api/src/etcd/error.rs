//! Maps the node's errors to the codes and messages that etcd's clients expect.

use muster_etcd_wire::{Code, Method, Status};
use muster_server::admin::AdminError;
use muster_store::model::auth::users::UserError;
use muster_store::model::kv::transaction::TxnError;
use muster_store::model::{AccessError, ReadError, Rejection, WriteError};
use muster_store::trace;

use crate::admission::AdmissionRefusal;
use crate::gate::Denial;
use crate::limits::Overloaded;
use crate::reservation::no_results_message;

/// Converts an error of the store or of a service. `From` is not possible, because both types belong to other crates.
pub(crate) trait ToStatus {
    fn to_status(self) -> Status;
}

/// For `map_err`.
pub(crate) fn to_status(error: impl ToStatus) -> Status {
    error.to_status()
}

pub(crate) fn unknown_method_status(path: &str) -> Status {
    Status::new(Code::Unimplemented, format!("unknown etcd API method {path:.100}"))
}

/// Reports a passing condition so that etcd's Go client retries. That client logs in before it reopens a stream, and
/// gives up its watches for good unless a failure of either step has the code `Unavailable`.
pub(super) fn to_retryable_status(method: Method, needs_leader: bool, status: Status) -> Status {
    match method {
        // The client has asked to be told.
        _ if needs_leader && status == Status::NO_LEADER => status,
        // The client turns each of etcd's own messages into an error without a code, so this needs another text.
        Method::Authenticate if status == Status::OVERLOADED || status.code == Code::Unavailable => {
            Status::new(Code::Unavailable, format!("cannot check the password now; try again ({})", status.message))
        }
        // This message ends a watch despite its code.
        Method::Watch if status == Status::NO_LEADER => Status::TIMEOUT,
        Method::Watch | Method::LeaseKeepAlive | Method::Observe if status == Status::OVERLOADED => {
            Status { code: Code::Unavailable, ..status }
        }
        _ => status,
    }
}

/// Like [`to_retryable_status`], for a stream that was open. If its login has ended, the client logs in and resumes,
/// and only a client without a valid password is refused then.
pub(super) fn to_final_stream_status(method: Method, needs_leader: bool, status: Status) -> Status {
    if status == Status::INVALID_TOKEN || status == Status::EMPTY_USER {
        return Status { code: Code::Unavailable, ..status };
    }
    to_retryable_status(method, needs_leader, status)
}

impl From<Overloaded> for Status {
    fn from(_: Overloaded) -> Self {
        Self::OVERLOADED
    }
}

impl From<Denial> for Status {
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::Access(error) => error.to_status(),
            Denial::Forbidden(why) => denied_status(why),
            // The connection is about to close. The client then reconnects, and is refused unless it has a new profile.
            Denial::ProfileExpired => Self::new(Code::Unavailable, denial.to_string()),
            Denial::TokenExpired => Self::INVALID_TOKEN,
            Denial::Invalid(why) => Self::new(Code::InvalidArgument, why),
            Denial::Overloaded | Denial::TooManyGuesses => Self::OVERLOADED,
            Denial::Read(error) => error.to_status(),
        }
    }
}

impl From<AdmissionRefusal> for Status {
    fn from(refusal: AdmissionRefusal) -> Self {
        match refusal {
            AdmissionRefusal::Unauthenticated(why) => Self::new(Code::Unauthenticated, why),
            AdmissionRefusal::Unavailable(error) => error.to_status(),
            AdmissionRefusal::Overloaded(error) => error.into(),
        }
    }
}

impl ToStatus for AdminError {
    fn to_status(self) -> Status {
        match self {
            AdminError::NotFound(_) => Status::NO_MEMBER,
            AdminError::Invalid(why) | AdminError::Conflict(why) => Status::new(Code::FailedPrecondition, why),
            AdminError::NoLeader(_) => Status::NO_LEADER,
            AdminError::Timeout(why) | AdminError::NotReady(why) => ReadError::NotReady(why).to_status(),
            AdminError::Write(error) => error.to_status(),
        }
    }
}

impl ToStatus for AccessError {
    fn to_status(self) -> Status {
        match self {
            AccessError::Anonymous => Status::EMPTY_USER,
            AccessError::Unproven => Status::INVALID_TOKEN,
            AccessError::UnknownCertificate | AccessError::NotRoot | AccessError::Keys | AccessError::Lease(_) => {
                denied_status(self)
            }
        }
    }
}

impl ToStatus for TxnError {
    fn to_status(self) -> Status {
        match self {
            TxnError::TooMany(_) => Status::TOO_MANY_OPERATIONS,
            TxnError::Duplicate(_) => Status::DUPLICATE_KEY,
        }
    }
}

impl ToStatus for UserError {
    fn to_status(self) -> Status {
        match self {
            UserError::NoUser => Status::NO_USER,
            UserError::UserExists => Status::USER_EXISTS,
            UserError::NoRole => Status::NO_ROLE,
            UserError::RoleExists => Status::ROLE_EXISTS,
            UserError::RoleNotGranted => Status::ROLE_NOT_GRANTED,
            UserError::PermissionNotGranted => Status::PERMISSION_NOT_GRANTED,
            UserError::NoRootUser => Status::NO_ROOT_USER,
            UserError::NoRootRole => Status::NO_ROOT_ROLE,
            UserError::NoKeys | UserError::RootMustStay | UserError::RequiredBySecret => Status::INVALID_AUTH_CHANGE,
            UserError::InvalidName | UserError::TooMany => Status::new(Code::InvalidArgument, self.to_string()),
            UserError::BuiltInRole => Status::new(Code::FailedPrecondition, self.to_string()),
        }
    }
}

impl ToStatus for Rejection {
    fn to_status(self) -> Status {
        match self {
            Rejection::NoLease(_) => Status::NO_LEASE,
            Rejection::LeaseExists(_) => Status::LEASE_EXISTS,
            Rejection::NoKey => Status::NO_KEY,
            Rejection::Compacted { .. } => Status::COMPACTED,
            Rejection::Future { .. } => Status::FUTURE,
            Rejection::TooManyKeys
            | Rejection::NoKeepRule
            | Rejection::TooManyKeepRules
            | Rejection::LeaseOfAKey(_)
            | Rejection::Increment { .. } => Status::new(Code::FailedPrecondition, self.to_string()),
            Rejection::TooManyLeases => Status::new(Code::ResourceExhausted, self.to_string()),
            Rejection::Users(error) => error.to_status(),
            Rejection::Denied(error) => error.to_status(),
        }
    }
}

impl ToStatus for ReadError {
    fn to_status(self) -> Status {
        match self {
            ReadError::Rejected(rejection) => rejection.to_status(),
            ReadError::UnknownVersion { .. } => Status::COMPACTED,
            ReadError::Time(why) => Status::new(Code::OutOfRange, why.to_string()),
            ReadError::TooLarge(why) => Status::new(Code::ResourceExhausted, why),
            ReadError::Overloaded | ReadError::NoMemory | ReadError::Interrupted => Status::OVERLOADED,
            ReadError::NoLeader(_) => Status::NO_LEADER,
            ReadError::TooStale(_) => Status::TIMEOUT,
            ReadError::Stopping => Status::STOPPED,
            ReadError::NotReady(why) => unavailable_status(&why),
            ReadError::Fenced(_) => Status::new(Code::Unavailable, self.to_string()),
            ReadError::Storage(cause) => {
                log::error!(error:% = cause; "a read failed: {cause}");
                Status::new(Code::Unavailable, "internal error; see this node's log, or try another node")
            }
        }
    }
}

impl ToStatus for WriteError {
    fn to_status(self) -> Status {
        match self {
            WriteError::Rejected(rejection) => rejection.to_status(),
            WriteError::Read(error) => error.to_status(),
            WriteError::NoResults(revision, error @ ReadError::Storage(_)) => {
                Status::new(Code::Unknown, no_results_message(revision, &error.to_status().message))
            }
            WriteError::NoResults(revision, error) => {
                Status::new(Code::Unknown, no_results_message(revision, &error.to_string()))
            }
            WriteError::NoLeader(_) => Status::NO_LEADER,
            WriteError::Unknown => Status::TIMEOUT,
            WriteError::UpgradePending(_) => Status::new(Code::FailedPrecondition, self.to_string()),
            WriteError::Overloaded => Status::OVERLOADED,
            WriteError::DiskFull(_) => Status::NO_SPACE,
            WriteError::Stopping => Status::STOPPED,
            WriteError::NotReady(why) => unavailable_status(&why),
            WriteError::ConditionFailed { .. } | WriteError::IdempotencyMismatch | WriteError::UnknownSession => {
                Status::new(Code::Unknown, self.to_string())
            }
        }
    }
}

/// Returns the status for a missing permission. etcd's clients match on its exact message, so `why` is only logged.
fn denied_status(why: impl ToString) -> Status {
    trace::record_denial(why);
    Status::DENIED
}

/// Returns the status for a node that cannot serve a call right now. etcd's clients match on exact error messages, so
/// `why` is logged instead of being sent.
fn unavailable_status(why: &str) -> Status {
    log::debug!(error = why; "etcd API call failed: {why}");
    Status::TIMEOUT
}
