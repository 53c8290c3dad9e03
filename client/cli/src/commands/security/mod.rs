//! Commands for secrets, users, roles and peer keys.

pub(crate) mod keys;
pub(crate) mod role;
pub(crate) mod secret;
pub(crate) mod user;
