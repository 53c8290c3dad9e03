//! What operators can ask for. [`Reporter`] only reads: the status, readiness, warnings, metrics and events. [`Admin`]
//! changes the cluster.

mod archive;
mod changes;
pub mod events;
pub mod handover;
pub(crate) mod inspector;
mod metrics;
pub mod readiness;
mod status;
pub(crate) mod warnings;

pub(crate) use changes::{Admin, AdminError};
pub(crate) use status::Reporter;
