//! Why a data directory cannot be used.

use std::path::{Path, PathBuf};

use muster_common::data_dir::IoCause;
use muster_common::paths::shown;

use super::media;

/// The advice to the operator in errors that prevent a node from opening its data directory.
pub const KEEP_DATA_DIR: &str = "keep the data directory (move it, never delete it), because it may have the only copy \
     of some writes. Replace this node only while the other nodes have a leader and `muster doctor` allows it";

/// Why a data directory cannot be used. Each message is a single line that tells the operator what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// Another process is using the data directory. Nothing was changed.
    #[error("{0}")]
    Locked(String),
    /// A newer release has written the data directory. Nothing was changed.
    #[error("{0}")]
    Newer(String),
    /// The data directory is too old even for the previous release. Nothing was changed.
    #[error(
        "{dir}: this data directory (format {format}) must be upgraded by release {release} first; nothing was changed. \
         Follow docs/operations/upgrading.md from there, one release at a time. If the node cannot rejoin its cluster \
         with {release}, {KEEP_DATA_DIR}"
    )]
    Older {
        /// The data directory.
        dir: PathBuf,
        /// The format version of the data directory.
        format: u16,
        /// The newest release that can open the directory.
        release: &'static str,
    },
    /// The data belongs to a cluster that is still at version 5. Nothing was changed.
    #[error(
        "{0}: this data is still at the cluster version of release 4.1; nothing was changed. Finalize that upgrade \
         with release 4.2 first: run 4.2 on all nodes, run `muster cluster finalize-upgrade`, and wait until this \
         node's /metrics shows `muster_cluster_version 6`"
    )]
    NotFinalized(PathBuf),
    /// The data directory belongs to another cluster. Nothing was changed.
    #[error("{0}")]
    OtherCluster(String),
    /// A file is corrupt. Nothing was repaired.
    #[error("{0}")]
    Corrupt(String),
    /// An I/O error occurred. The data is not affected.
    #[error("{0}")]
    Io(String),
}

impl OpenError {
    /// Returns the error for a failure to do `what`, such as "read", with `path`. A bad block counts as corruption.
    pub fn io(what: &str, path: &Path, error: std::io::Error) -> Self {
        if let Some(offset) = media::bad_block_offset(&error) {
            return Self::corrupt(path, offset, media::UNREADABLE);
        }
        Self::Io(format!("failed to {what} {}: {error}; {}", shown(path), IoCause::classify(&error)))
    }

    pub(crate) fn locked(path: &Path) -> Self {
        Self::Locked(format!(
            "{}: another process uses this data directory; stop it, or choose another with --data-dir",
            shown(path)
        ))
    }

    /// Returns the error for a file that a newer release has written.
    pub fn newer_format(path: &Path, version: u16) -> Self {
        Self::Newer(format!(
            "{}: written by a newer release (format {version}); open this data directory with that release or later",
            shown(path)
        ))
    }

    /// Returns the error for a file that is corrupt at the byte `offset`.
    pub fn corrupt(path: &Path, offset: u64, what: &str) -> Self {
        Self::Corrupt(format!("{}: corrupt at byte {offset}: {what}; check the disk, and {KEEP_DATA_DIR}", shown(path)))
    }
}
