//! Why a request to the log keyspace failed.

use super::Rejection;

/// Why a write was not applied, or may not have been.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// The condition does not hold; nothing was applied.
    #[error("the condition does not hold; nothing was written")]
    ConditionFailed {
        /// The key's modify revision, if it exists.
        current: Option<u64>,
    },
    /// The state does not allow it; nothing was applied.
    #[error("{0}; nothing was written")]
    Rejected(Rejection),
    /// A transaction was applied at this revision, but its reads have no results.
    #[error("the transaction was applied at revision {0}, but its results are not available: {1}")]
    NoResults(u64, ReadError),
    /// A read failed that had to come first; nothing was applied.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The idempotency key belongs to another request; nothing was applied.
    #[error("this Idempotency-Key, or this number of the session, belongs to another request or to a settled one")]
    IdempotencyMismatch,
    /// No leader was reached in time. Nothing was applied; try again.
    #[error("{0}; nothing was written")]
    NoLeader(String),
    /// The write may have been applied, or may be applied later.
    #[error("no answer in time; the write may or may not be applied")]
    Unknown,
    /// The session has expired, belongs to another user, or finds no room; nothing was applied.
    #[error(
        "this user has no such session, or too many sessions; nothing was written, begin a new one or send an \
         Idempotency-Key"
    )]
    UnknownSession,
    /// Too many writes wait; nothing was applied.
    #[error("too many writes wait for the leader; nothing was written, retry a little later")]
    Overloaded,
    /// The disk is full; nothing was applied.
    #[error("{0}; nothing was written, free space and retry")]
    DiskFull(String),
    /// The node is starting or stopping; nothing was applied.
    #[error("{0}; nothing was written")]
    NotReady(String),
}

/// Why a read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The revision or the lease does not exist.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// No single revision belongs to a time.
    #[error(transparent)]
    Time(#[from] super::times::UnknownTime),
    /// The result does not fit into one answer.
    #[error("{0}")]
    TooLarge(String),
    /// Too many reads wait for the leader.
    #[error("too many reads wait for the leader; retry a little later")]
    Overloaded,
    /// A scan has used up its budget, or its client has gone.
    #[error("the scan was interrupted; retry a little later")]
    Interrupted,
    /// A linearizable read reached no leader in time.
    #[error("{0}")]
    NoLeader(String),
    /// This node did not become fresh enough in time.
    #[error("{0}")]
    TooStale(String),
    /// The node is starting or stopping, or has no data yet. Another node may answer.
    #[error("{0}")]
    NotReady(String),
    /// The disk failed, or the data on it is damaged.
    #[error("{0}")]
    Storage(String),
}
