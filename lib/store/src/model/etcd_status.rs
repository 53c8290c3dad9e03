//! Maps the errors of the model to the codes and messages that etcd's clients expect.

use muster_etcd_wire::{Code, Status};

use super::auth::users::UserError;
use super::kv::transaction::TxnError;
use super::{AccessError, ReadError, Rejection, WriteError};

impl From<AccessError> for Status {
    fn from(error: AccessError) -> Self {
        match error {
            AccessError::Anonymous => Self::EMPTY_USER,
            AccessError::Unproven => Self::INVALID_TOKEN,
            AccessError::UnknownCertificate | AccessError::NotRoot | AccessError::Keys | AccessError::Lease(_) => {
                Self::DENIED
            }
        }
    }
}

impl From<TxnError> for Status {
    fn from(error: TxnError) -> Self {
        match error {
            TxnError::TooMany(_) => Self::TOO_MANY_OPERATIONS,
            TxnError::Duplicate(_) => Self::DUPLICATE_KEY,
        }
    }
}

impl From<UserError> for Status {
    fn from(error: UserError) -> Self {
        match error {
            UserError::NoUser => Self::NO_USER,
            UserError::UserExists => Self::USER_EXISTS,
            UserError::NoRole => Self::NO_ROLE,
            UserError::RoleExists => Self::ROLE_EXISTS,
            UserError::RoleNotGranted => Self::ROLE_NOT_GRANTED,
            UserError::PermissionNotGranted => Self::PERMISSION_NOT_GRANTED,
            UserError::NoRootUser => Self::NO_ROOT_USER,
            UserError::NoRootRole => Self::NO_ROOT_ROLE,
            UserError::NoKeys | UserError::RootMustStay | UserError::RequiredBySecret => Self::INVALID_AUTH_CHANGE,
            UserError::InvalidName | UserError::TooMany => Self::new(Code::InvalidArgument, error.to_string()),
        }
    }
}

impl From<Rejection> for Status {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::NoLease(_) => Self::NO_LEASE,
            Rejection::LeaseExists(_) => Self::LEASE_EXISTS,
            Rejection::NoKey => Self::NO_KEY,
            Rejection::Compacted { .. } => Self::COMPACTED,
            Rejection::Future { .. } => Self::FUTURE,
            Rejection::TooManyKeys | Rejection::LeaseOfAKey(_) | Rejection::Increment { .. } => {
                Self::new(Code::FailedPrecondition, rejection.to_string())
            }
            Rejection::Users(error) => error.into(),
            Rejection::Denied(error) => error.into(),
        }
    }
}

impl From<ReadError> for Status {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Rejected(rejection) => rejection.into(),
            ReadError::Time(why) => Self::new(Code::OutOfRange, why.to_string()),
            ReadError::TooLarge(why) => Self::new(Code::ResourceExhausted, why),
            ReadError::Overloaded | ReadError::Interrupted => Self::OVERLOADED,
            ReadError::NoLeader(_) => Self::NO_LEADER,
            ReadError::TooStale(_) => Self::TIMEOUT,
            ReadError::Stopping => Self::STOPPED,
            ReadError::NotReady(why) => unavailable_status(&why),
            ReadError::Storage(cause) => {
                log::error!(error:% = cause; "a read failed: {cause}");
                Self::new(Code::Unavailable, "internal error; see this node's log, or try another node")
            }
        }
    }
}

impl From<WriteError> for Status {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Rejected(rejection) => rejection.into(),
            WriteError::Read(error) | WriteError::NoResults(_, error @ ReadError::Storage(_)) => error.into(),
            WriteError::NoLeader(_) => Self::NO_LEADER,
            WriteError::Unknown => Self::TIMEOUT,
            WriteError::Overloaded => Self::OVERLOADED,
            WriteError::DiskFull(_) => Self::NO_SPACE,
            WriteError::Stopping => Self::STOPPED,
            WriteError::NotReady(why) => unavailable_status(&why),
            WriteError::NoResults(..)
            | WriteError::ConditionFailed { .. }
            | WriteError::IdempotencyMismatch
            | WriteError::UnknownSession => Self::new(Code::Unknown, error.to_string()),
        }
    }
}

/// Returns the status for a node that cannot serve a call right now. etcd's clients match on exact error messages, so
/// `why` is logged instead of being sent.
fn unavailable_status(why: &str) -> Status {
    log::debug!(error = why; "etcd API call failed: {why}");
    Status::TIMEOUT
}
