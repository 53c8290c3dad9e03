//! `muster-node check`: verifies the data directory of a stopped node.

use std::path::Path;

use muster_store::datadir::identity::Identity;
use muster_store::datadir::state::{Command, DirError};
use muster_store::files::OpenError;
use muster_store::storage;

use crate::members::incarnation::read_last_incarnation;

/// Why a data directory has not passed the check. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The directory holds nothing that can be checked.
    #[error(transparent)]
    Refused(#[from] DirError),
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
    Command::Check.admit(dir)?;
    let identity = Identity::read(dir);
    let has_ring = identity.as_ref().is_ok_and(|(identity, _)| identity.has_ring_data());
    let mut problems = storage::verify_offline(dir, has_ring)?;
    problems.extend(identity.err().map(|error| error.to_string()));
    problems.extend(read_last_incarnation(dir).err().map(|error| error.to_string()));
    if problems.is_empty() { Ok(()) } else { Err(CheckError::Problems(problems)) }
}
