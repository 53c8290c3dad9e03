//! The node's log and state, in this process and without a network.

pub(crate) mod log;
pub(crate) mod state;
