//! What operators can ask for. [`Reporter`] only reads: the status, readiness, warnings, metrics and events. [`Admin`]
//! changes the cluster.

mod archive;
mod budgets;
mod changes;
pub(crate) mod conditions;
pub mod events;
pub mod handover;
pub mod inspector;
mod metrics;
pub mod readiness;
mod status;

pub use changes::{Admin, AdminError};
pub use status::Reporter;
