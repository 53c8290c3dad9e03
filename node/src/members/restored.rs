//! Manages the data that `muster restore` has staged, until a cluster is bootstrapped from it.
//!
//! ```text
//!                                 ┌─ this node bootstraps ────> the data moves up into DIR, under a new cluster id
//! muster restore ──> DIR/restored ┤
//!                                 └─ another restored node does ──> the data is deleted, and the leader sends its own
//! ```
//!
//! - Until then the node runs as an empty node, so it can neither serve the data nor disturb the cluster that it
//!   replaces.
//! - The file `DIR/restoring` describes the data. The file is empty while a restore is in progress.
//! - Writing the cluster id to that file commits the bootstrap. After a crash, the next start completes the move.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::identity::Identity;
use crate::model::backup::RestoreId;
use crate::storage::{self, Storage, StorageOptions, json_file};

/// The file that describes the restored data.
pub(crate) const MARKER: &str = "restoring";
/// The files and directories to move into place. `format` comes last, because its presence marks a complete data
/// directory.
const ENTRIES: [&str; 4] = ["log", "state", "ring", "format"];

/// Describes the restored data in a data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredData {
    /// Identifies the run of `muster restore` that wrote the data.
    pub id: RestoreId,
    /// The cluster that made the backup, followed by the clusters that it had replaced.
    pub predecessors: Vec<Uuid>,
    /// The cluster that this node bootstraps with the data, once that is decided.
    pub cluster_id: Option<Uuid>,
}

impl RestoredData {
    /// The directory into which a restore writes.
    pub(crate) fn staging_dir(dir: &Path) -> PathBuf {
        dir.join("restored")
    }

    /// Whether a restore has begun in `dir`, and has not finished.
    pub(crate) fn is_restore_unfinished(dir: &Path) -> bool {
        dir.join(MARKER).metadata().is_ok_and(|marker| marker.len() == 0)
    }

    /// Writes `self` to the marker file in `dir`, and fsyncs it.
    pub(crate) fn write_marker_file(&self, dir: &Path) -> io::Result<()> {
        json_file::write_atomically(&dir.join(MARKER), self)
    }

    /// Checks `dir` for data from `muster restore`. Call this before opening the storage. If the data is still waiting
    /// for a cluster, returns its description. If this node has bootstrapped a cluster from the data, moves the data
    /// into place. If this node has joined a cluster instead, deletes the data. The last two cases return `None`.
    pub(crate) fn load_pending_or_finish_restore(dir: &Path, options: &StorageOptions) -> io::Result<Option<Self>> {
        let text = match fs::read(dir.join(MARKER)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        let this: Self = serde_json::from_value(json_file::parse_and_verify(&text)?.0)?;
        let lock = storage::lock_dir(dir).map_err(io::Error::other)?;
        let joined = storage::read_cluster_id(dir).map_err(io::Error::other)?;
        match (this.cluster_id, joined) {
            (None, None) => return Ok(Some(this)),
            (Some(id), None) => {
                move_restored_files_into_place(dir)?;
                Identity::open(dir, true).and_then(|mut it| it.set_restored_from(this.id)).map_err(io::Error::other)?;
                drop(lock);
                Storage::open(dir, options).and_then(|storage| storage.set_cluster_id(id)).map_err(io::Error::other)?;
            }
            // Either the move is complete, or another restored node has admitted this node to its cluster.
            (_, Some(_)) => {}
        }
        Self::discard(dir).map(|()| None)
    }

    /// Deletes the restored data that has not been moved into place, and its description.
    pub(crate) fn discard(dir: &Path) -> io::Result<()> {
        remove_path_if_exists(&Self::staging_dir(dir))?;
        remove_path_if_exists(&dir.join(MARKER))?;
        File::open(dir)?.sync_all()
    }
}

/// Moves the restored files from the staging directory into `dir`, replacing the empty storage that the node has used
/// so far. This is safe to repeat after a crash.
fn move_restored_files_into_place(dir: &Path) -> io::Result<()> {
    let staging = RestoredData::staging_dir(dir);
    for name in ENTRIES {
        if staging.join(name).try_exists()? {
            remove_path_if_exists(&dir.join(name))?;
            fs::rename(staging.join(name), dir.join(name))?;
        }
    }
    File::open(dir)?.sync_all()
}

/// Removes a file or a directory tree, if it exists.
pub(crate) fn remove_path_if_exists(path: &Path) -> io::Result<()> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
