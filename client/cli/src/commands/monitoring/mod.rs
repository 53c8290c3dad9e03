//! Commands that inspect the cluster without changing its data.

pub(crate) mod dashboard;
pub(crate) mod doctor;
mod du;
mod events;
mod locks;
mod members;
mod ready;
pub(crate) mod registry;
pub(crate) mod status;
mod top;
pub(crate) mod wait;
