//! Commands for leases, locks and service registration.

mod checks;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod register;
