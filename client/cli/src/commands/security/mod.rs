//! Commands for secrets, users and roles.

mod password;
pub(crate) mod role;
pub(crate) mod secret;
pub(crate) mod user;
