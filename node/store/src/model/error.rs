//! The errors of reads and writes in the Raft-replicated keyspace.

use muster_api::Key;

use super::{ClusterVersion, Rejection};

/// Why a write was not applied, or may not have been.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// The condition does not hold; nothing was applied.
    #[error("the condition does not hold; nothing was written")]
    ConditionFailed {
        /// The key's modify revision, if it exists.
        current: Option<u64>,
    },
    /// The write was rejected; nothing was applied.
    #[error("{0}; nothing was written")]
    Rejected(Rejection),
    /// A transaction was applied at this revision, but the results of its reads are unavailable.
    #[error("the transaction was applied at revision {0}, but its results are not available: {1}")]
    NoResults(u64, ReadError),
    /// A read that had to precede the write failed; nothing was applied.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The idempotency key belongs to another request; nothing was applied.
    #[error("this Idempotency-Key or session sequence number was already used by a different or completed request")]
    IdempotencyMismatch,
    /// No leader was reached in time. Nothing was applied; try again.
    #[error("{0}; nothing was written")]
    NoLeader(String),
    /// The write may have been applied, or may be applied later.
    #[error("timed out; the write may or may not be applied")]
    Unknown,
    /// The session has expired or belongs to another user, or there are too many sessions; nothing was applied.
    #[error(
        "session not found, or this user has too many sessions; nothing was written, open a new session or send an \
         Idempotency-Key"
    )]
    UnknownSession,
    /// The write needs this cluster version, which the cluster has not reached; nothing was applied.
    #[error(
        "this needs cluster version {}; upgrade all nodes, and run `muster cluster finalize-upgrade` if the version is \
         held. Nothing was written",
        .0.0
    )]
    UpgradePending(ClusterVersion),
    /// Too many writes are queued; nothing was applied.
    #[error("too many writes are waiting for the leader; nothing was written, retry later")]
    Overloaded,
    /// The disk is full; nothing was applied.
    #[error("{0}; nothing was written, free space and retry")]
    DiskFull(String),
    /// The node is starting or stopping; nothing was applied.
    #[error("{0}; nothing was written")]
    NotReady(String),
    /// The node is shutting down.
    #[error("{}; nothing was written", ReadError::Stopping)]
    Stopping,
}

/// Why a read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The revision or the lease does not exist.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The requested time does not map to exactly one revision.
    #[error(transparent)]
    Time(#[from] super::kv::times::UnknownTime),
    /// Neither the history nor the kept versions tell what this key was at the requested revision.
    #[error(
        "the state of {key:?} at revision {revision} is unknown: it is not among the key's kept versions, and the history \
         begins at revision {oldest}"
    )]
    UnknownVersion {
        /// The key.
        key: Key,
        /// The revision at which the key is unknown.
        revision: u64,
        /// The oldest revision that the history can read.
        oldest: u64,
    },
    /// The result does not fit into one response.
    #[error("{0}")]
    TooLarge(String),
    /// Too many reads are waiting for the leader.
    #[error("too many reads are waiting for the leader; retry later")]
    Overloaded,
    /// The memory budget has no room for the results now.
    #[error("this node has no memory left for large responses; retry later, or read less at a time")]
    NoMemory,
    /// The scan was aborted because it exceeded its work limit or because the client disconnected.
    #[error("the scan was interrupted; retry a little later")]
    Interrupted,
    /// A linearizable read reached no leader in time.
    #[error("{0}")]
    NoLeader(String),
    /// This node did not catch up to the requested freshness in time.
    #[error("{0}")]
    TooStale(String),
    /// The node is starting or stopping, or has no data yet. Try another node.
    #[error("{0}")]
    NotReady(String),
    /// The node is shutting down.
    #[error("this node is stopping; use another node")]
    Stopping,
    /// This cluster has replaced the node's cluster, so the node serves no data.
    #[error("this node is fenced, because cluster {0} has replaced its cluster; use the nodes of that cluster")]
    Fenced(uuid::Uuid),
    /// The disk failed, or the data on it is corrupt.
    #[error("{0}")]
    Storage(String),
}
