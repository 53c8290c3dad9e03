//! Users, their roles, and the permissions that a request needs.

pub mod access;
pub mod users;
