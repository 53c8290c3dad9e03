//! `muster-node check`: verifies the data directory of a stopped node.

use std::path::{Path, PathBuf};

use super::parts::read_last_incarnation;
use crate::members::identity::Identity;
use crate::members::restored;
use crate::storage::{self, OpenError};

/// Why a data directory has not passed the check. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The directory has no files of a node.
    #[error("{0} is not a node's data directory")]
    NoData(PathBuf),
    /// The directory has been restored, completely or not, but is not in use yet.
    #[error("{0} holds a restore that no cluster has started from; check the backup with `muster verify` instead")]
    RestorePending(PathBuf),
    /// The directory cannot be checked.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The check has found these problems.
    #[error("the data directory has not passed the check; nothing was changed. See docs/operations/corruption.md")]
    Problems(Vec<String>),
}

/// Reads all data in `dir` without changing it.
///
/// # Errors
/// Unless all data is intact.
pub fn check_data_dir(dir: &Path) -> Result<(), CheckError> {
    if dir.join(restored::MARKER).exists() && !matches!(storage::read_cluster_id(dir), Ok(Some(_))) {
        return Err(CheckError::RestorePending(dir.to_owned()));
    }
    if !Identity::exists(dir) && !dir.join("format").exists() {
        return Err(CheckError::NoData(dir.to_owned()));
    }
    let identity = Identity::read(dir);
    let has_ring = identity.as_ref().is_ok_and(|(identity, _)| identity.has_ring_data());
    let mut problems = storage::verify_offline(dir, has_ring)?;
    problems.extend(identity.err().map(|error| error.to_string()));
    problems.extend(read_last_incarnation(dir).err().map(|error| error.to_string()));
    if problems.is_empty() { Ok(()) } else { Err(CheckError::Problems(problems)) }
}
