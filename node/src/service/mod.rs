//! What a node does for its clients, whichever protocol they speak.

pub(crate) mod admin;
pub(crate) mod backup;
pub mod kv;
pub mod lock;
pub(crate) mod ring;
pub mod watch;
