//! Commands that inspect the cluster without changing its data.

pub(crate) mod dashboard;
pub(crate) mod doctor;
pub(crate) mod du;
pub(crate) mod events;
pub(crate) mod locks;
pub(crate) mod members;
pub(crate) mod ready;
pub(crate) mod registry;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod wait;
