//! Decides which node gets a request, when to retry or hedge it, and what a client remembers between calls.

pub(crate) mod call;
pub(crate) mod comparison;
pub(crate) mod discovery;
pub(crate) mod hedge;
mod name;
pub(crate) mod owners;
pub(crate) mod pin;
pub(crate) mod retry;
pub(crate) mod routes;
pub(crate) mod seen;
pub(crate) mod session;
mod votes;
