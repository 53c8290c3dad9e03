//! Commands for secrets, users and roles.

pub(crate) mod context;
pub(crate) mod login;
mod password;
pub(crate) mod role;
pub(crate) mod secret;
pub(crate) mod user;
pub(crate) mod whoami;
