//! Commands that change the membership, the leader or the configuration.

pub(crate) mod check;
pub(crate) mod config;
pub(crate) mod finalize;
pub(crate) mod leader;
pub(crate) mod leave;
