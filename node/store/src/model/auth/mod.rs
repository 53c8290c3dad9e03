//! Users, their roles, and the permissions that a request needs.

pub mod access;
pub mod roles;
pub mod users;

#[cfg(test)]
mod tests;
