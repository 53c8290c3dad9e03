//! Deduplication of retried writes, by idempotency key or by session.

pub mod idempotency;
pub(crate) mod session;
