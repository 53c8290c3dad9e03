//! Maps the node's errors to the codes and messages that etcd's clients expect. The store does so for its own errors.

use muster_etcd_wire::{Code, Status};
use muster_store::model::ReadError;

use crate::admin::AdminError;
use crate::api::admission::AdmissionRefusal;
use crate::api::gate::Denial;
use crate::api::limits::Overloaded;

pub(in crate::api) fn unknown_method_status(path: &str) -> Status {
    Status::new(Code::Unimplemented, format!("unknown etcd API method {path:.100}"))
}

impl From<Overloaded> for Status {
    fn from(_: Overloaded) -> Self {
        Self::OVERLOADED
    }
}

impl From<Denial> for Status {
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::Access(error) => error.into(),
            Denial::Forbidden(_) => Self::DENIED,
            Denial::Invalid(why) => Self::new(Code::InvalidArgument, why),
            Denial::Overloaded | Denial::TooManyGuesses => Self::OVERLOADED,
            Denial::Read(error) => error.into(),
        }
    }
}

impl From<AdmissionRefusal> for Status {
    fn from(refusal: AdmissionRefusal) -> Self {
        match refusal {
            AdmissionRefusal::Unauthenticated(why) => Self::new(Code::Unauthenticated, why),
            AdmissionRefusal::Unavailable(error) => error.into(),
            AdmissionRefusal::Overloaded(error) => error.into(),
        }
    }
}

impl From<AdminError> for Status {
    fn from(error: AdminError) -> Self {
        match error {
            AdminError::NotFound(_) => Self::NO_MEMBER,
            AdminError::Invalid(why) | AdminError::Conflict(why) => Self::new(Code::FailedPrecondition, why),
            AdminError::NoLeader(_) => Self::NO_LEADER,
            AdminError::Timeout(why) | AdminError::NotReady(why) => ReadError::NotReady(why).into(),
            AdminError::Write(error) => error.into(),
        }
    }
}
