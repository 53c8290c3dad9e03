//! The background work that keeps the data safe. No client waits for it.

pub(crate) mod archiver;
pub mod healer;
