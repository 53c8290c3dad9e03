//! The background work that keeps the data safe. No read or write waits for it.

pub(crate) mod archiver;
pub mod healer;
