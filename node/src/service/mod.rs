//! The node's client-facing services, independent of the wire protocol.

pub(crate) mod admin;
pub(crate) mod archiver;
pub(crate) mod backup;
pub mod events;
pub mod handover;
pub(crate) mod healer;
pub(crate) mod inspector;
pub(crate) mod inventory;
pub mod kv;
pub mod lock;
mod metrics;
pub mod readiness;
pub(crate) mod ring;
pub(crate) mod warnings;
