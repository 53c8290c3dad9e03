//! The file with this node's last gossip incarnation.

use std::io;
use std::path::{Path, PathBuf};

use muster_cluster::runtime::{TimestampFile, TimestampStore};
use muster_common::data_dir::IoCause;
use muster_store::files::KEEP_DATA_DIR;
use muster_store::files::layout::INCARNATION;

/// The file cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("failed to read {path}: {cause}; {}", advice_for_incarnation_error(.cause))]
pub struct IncarnationError {
    path: PathBuf,
    cause: io::Error,
}

impl IncarnationError {
    /// Describes the problem without any advice, if the file is corrupt.
    pub(crate) fn corruption(&self) -> Option<String> {
        let is_corrupt = self.cause.kind() == io::ErrorKind::InvalidData;
        is_corrupt.then(|| format!("failed to read {}: {}", self.path.display(), self.cause))
    }
}

/// Reads this node's last gossip incarnation, or 0 if there is none.
pub(crate) fn read_last_incarnation(dir: &Path) -> Result<u64, IncarnationError> {
    let path = dir.join(INCARNATION);
    let stamp = TimestampFile::new(path.clone()).load().map_err(|cause| {
        let cause = muster_store::files::media::find_bad_block(&path).unwrap_or(cause);
        IncarnationError { path, cause }
    })?;
    Ok(stamp.to_bits())
}

fn advice_for_incarnation_error(cause: &io::Error) -> String {
    match cause.kind() {
        io::ErrorKind::InvalidData => format!("restore it. Otherwise {KEEP_DATA_DIR}"),
        _ => IoCause::classify(cause).to_string(),
    }
}
