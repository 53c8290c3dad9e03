//! Why a data directory cannot be used.

use std::path::{Path, PathBuf};

use muster_common::data_dir::IoCause;
use muster_common::paths::shown;
use muster_common::upgrade::{REFUSED_RELEASES, UPGRADE_ADVICE};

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
    /// The data directory is too old for this release. Nothing was changed.
    #[error(
        "{}: {REFUSED_RELEASES} wrote this data directory, and this release cannot open it; nothing was changed. Keep \
         it. {UPGRADE_ADVICE}",
        shown(.0)
    )]
    Older(PathBuf),
    /// The data directory belongs to another cluster. Nothing was changed.
    #[error("{0}")]
    OtherCluster(String),
    /// A file is corrupt. Nothing was repaired.
    #[error(transparent)]
    Corrupt(CorruptData),
    /// An I/O error occurred. The data is not affected.
    #[error("{0}")]
    Io(String),
}

/// Proof that stored data is corrupt, truncated or missing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{problem}{advice}")]
pub struct CorruptData {
    /// What is wrong, and with which file.
    pub problem: String,
    /// What the operator should do. It continues `problem`, so it begins with punctuation unless it is empty.
    pub(crate) advice: String,
}

impl CorruptData {
    /// Describes a file that is corrupt at the byte `offset`.
    pub(crate) fn at(path: &Path, offset: u64, what: &str) -> Self {
        let problem = format!("{}: corrupt at byte {offset}: {what}", shown(path));
        Self { problem, advice: format!("; check the disk, and {KEEP_DATA_DIR}") }
    }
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
        Self::Corrupt(CorruptData::at(path, offset, what))
    }
}
