//! The errors of the state, and of the ring's store, which uses the same engine.

use std::convert::Infallible;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use muster_common::paths::{shown, with_given_paths};

use crate::files::{CorruptData, OpenError};
use crate::model::{ClusterVersion, ReadError};

/// The advice to the operator in errors about corrupt data that a running node has found.
pub(crate) const ASK_DOCTOR: &str =
    "keep this node's data directory, and run `muster doctor` to see whether the node can repair itself";
const INCONSISTENT_HISTORY: &str = "the history of this node is inconsistent";

/// Why stored data could not be read or written. Each error is displayed as a single line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    /// A file is missing, truncated or does not match its checksum. Retrying does not help.
    #[error("{}; {ASK_DOCTOR}", describe_corrupt_file(path, reason))]
    CorruptFile {
        /// The file, or its directory if the exact file is not known.
        path: PathBuf,
        /// What is wrong with the file.
        reason: String,
    },
    /// A row was read from disk, but cannot be decoded.
    #[error("{}; {ASK_DOCTOR}", describe_corrupt_row(dir, row))]
    CorruptRow {
        /// The directory of the engine.
        dir: PathBuf,
        /// The name of the row.
        row: Vec<u8>,
    },
    /// The history is inconsistent, either in itself or with the current state of the keys.
    #[error("{INCONSISTENT_HISTORY}; {ASK_DOCTOR}")]
    CorruptHistory,
    /// A file or directory has content that cannot be used.
    #[error("{}: {reason}", shown(path))]
    InvalidData {
        /// The file or directory.
        path: PathBuf,
        /// What is wrong with its content.
        reason: String,
    },
    /// The value of a key could not be read from the value log.
    #[error("{}", describe_value_error(key, cause))]
    Value {
        /// The key.
        key: Vec<u8>,
        /// The error of the value log.
        cause: Box<Self>,
    },
    /// The storage engine reported an error. After a failed flush or merge, it accepts no writes until it is reopened.
    #[error("{}: the state engine failed: {details}", shown(dir))]
    Engine {
        /// The directory of the engine.
        dir: PathBuf,
        /// The engine's error, followed by advice for the operator.
        details: String,
    },
    /// A file or directory could not be opened, created or upgraded.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Any other I/O error, with its message.
    #[error("{}", with_given_paths(.0))]
    Io(String),
    /// A row or log entry could not be encoded. Nothing was written.
    #[error(transparent)]
    Encode(postcard::SerializerError<Infallible, Infallible>),
    /// A background task panicked or was cancelled, so its outcome is unknown.
    #[error("{0}")]
    TaskFailed(String),
    /// The engine has been closed.
    #[error("the storage engine is closed")]
    Closed,
    /// Applying earlier log entries failed halfway, so the in-memory state cannot be trusted. The field is the state's
    /// directory.
    #[error(
        "{}: failed to apply log entries (see the earlier log messages); restart the node to apply them again",
        shown(.0)
    )]
    Poisoned(PathBuf),
    /// The cluster version is newer than this release supports. Nothing was changed.
    #[error("the cluster version {} needs a newer release; upgrade this node", (.0).0)]
    UnsupportedVersion(ClusterVersion),
    /// The state cannot serve a read.
    #[error(transparent)]
    Read(ReadError),

    /// A received snapshot is invalid. The state is unchanged.
    #[error("rejected the snapshot and kept the current state: {0}")]
    InvalidSnapshot(String),
    /// The sender of a snapshot stopped early. The state is unchanged.
    #[error("the sender stopped before the snapshot was complete")]
    IncompleteSnapshot,
    /// A backup repeats a key or a lease, or has them in an order in which no release writes them.
    #[error("the backup's keys or leases are out of order")]
    UnorderedBackup,

    /// The ring's store has been closed.
    #[error("the ring store is closed")]
    RingClosed,
    /// This node is not in the ring's layout yet. Retry later.
    #[error("the node is not a member of the ring yet")]
    NotInRing,
    /// This node has not caught up with the layout that a request refers to. Retry later.
    #[error("the node has not received the current ring layout yet")]
    StaleLayout,
    /// This node's ring files may lack writes that it has acknowledged. Use another owner.
    #[error("the node's ring files are an old copy")]
    RingOutdated,
    /// A record of the ring was in transit for so long that storing it could undo a delete. Nothing was written.
    #[error("rejected a delayed ring record, because its key may have been deleted since it was sent")]
    StaleRecord,
    /// Backpressure: too many of the ring's writes are waiting for the disk. Nothing was written; retry later.
    #[error("{} MiB of ring writes are waiting for the disk", queued_bytes >> 20)]
    Overloaded {
        /// The size of the waiting writes.
        queued_bytes: usize,
    },
    /// The disk has no room for a write to the ring. Nothing was written.
    #[error("the node's disk is full")]
    DiskFull,
    /// Files of the keyspace were deleted while in use. Nothing was written.
    #[error("the node's files were deleted while in use; see `muster doctor`")]
    FilesDeleted,
    /// A read of the ring's store timed out.
    #[error("the node's disk is not responding")]
    DiskTimeout,
}

impl StateError {
    /// Whether the error proves that stored data is corrupt, truncated or missing. Errors such as wrong permissions or
    /// a full disk say nothing about the data.
    pub fn is_corruption(&self) -> bool {
        self.corrupt_data().is_some()
    }

    /// Returns what is corrupt, if the error [proves that](Self::is_corruption).
    pub fn corrupt_data(&self) -> Option<CorruptData> {
        let ask_doctor = |problem| CorruptData { problem, advice: format!("; {ASK_DOCTOR}") };
        Some(match self {
            Self::CorruptFile { path, reason } => ask_doctor(describe_corrupt_file(path, reason)),
            Self::CorruptRow { dir, row } => ask_doctor(describe_corrupt_row(dir, row)),
            Self::CorruptHistory => ask_doctor(INCONSISTENT_HISTORY.to_owned()),
            Self::InvalidData { .. } => CorruptData { problem: self.to_string(), advice: String::new() },
            Self::Open(OpenError::Corrupt(data)) => data.clone(),
            Self::Value { key, cause } => {
                let data = cause.corrupt_data()?;
                CorruptData { problem: describe_value_error(key, &data.problem), ..data }
            }
            _ => return None,
        })
    }

    /// Wraps an error that has no variant of its own in [`Self::Io`].
    pub fn io(error: impl Display) -> Self {
        Self::Io(error.to_string())
    }
}

impl From<StateError> for ReadError {
    fn from(error: StateError) -> Self {
        Self::Storage(error.to_string())
    }
}

impl From<StateError> for OpenError {
    fn from(error: StateError) -> Self {
        error.corrupt_data().map_or_else(|| Self::Io(error.to_string()), Self::Corrupt)
    }
}

fn describe_corrupt_file(path: &Path, reason: &str) -> String {
    format!("{} is corrupt: {reason}", shown(path))
}

fn describe_corrupt_row(dir: &Path, row: &[u8]) -> String {
    format!("{}: failed to decode the row `{}`", shown(dir), row.escape_ascii())
}

fn describe_value_error(key: &[u8], cause: &dyn Display) -> String {
    format!("failed to read the value of the key {}: {cause}", key.escape_ascii())
}
