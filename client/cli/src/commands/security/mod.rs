//! Commands for secrets, users and roles.

pub(crate) mod role;
pub(crate) mod secret;
pub(crate) mod user;
