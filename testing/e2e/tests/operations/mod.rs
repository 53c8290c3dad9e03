//! What operators see and do: health, advice, resources and upgrades.

mod advice;
mod conditions;
mod dashboard;
mod deploy;
pub(crate) mod findings;
mod formats;
mod health;
pub(crate) mod lifecycle;
mod memory;
pub(crate) mod monitoring;
pub(crate) mod refusals;
mod snapshot;
mod upgrade;
