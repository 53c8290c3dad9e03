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
//! - The file `DIR/restoring` describes the data. It is empty until the first restore is complete.
//! - A restore loads its data into another directory, so that an earlier restore survives its failure.
//! - Writing the cluster id to that file commits the bootstrap. After a crash, the next start completes the move.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use muster_common::data_dir::LockedDir;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::identity::Identity;
use super::quarantine;
use crate::files::layout::{
    FORMAT, LOADING, LOG, QUARANTINE_PREFIX, REPLAY, RESTORE_MARKER, RING, Role, STAGED, STATE, WORK_MARKER,
    entry_names,
};
use crate::files::{json_file, remove_path_if_exists, sync_dir};
use crate::model::backup::RestoreId;
use crate::options::StorageOptions;
use crate::storage;
use crate::storage::Storage;

/// Describes the restored data in a data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredData {
    /// Identifies the run of `muster restore` that wrote the data.
    pub id: RestoreId,
    /// The cluster that made the backup, followed by the clusters that it had replaced. A clone has none.
    pub predecessors: Vec<Uuid>,
    /// The cluster that this node bootstraps with the data, once that is decided.
    pub cluster_id: Option<Uuid>,
    /// Whether the data comes from an archive without encryption, and no operator has vouched for it.
    pub is_unauthenticated: bool,
    /// Whether authentication is enabled in the data.
    #[serde(default)]
    pub has_users: bool,
}

impl RestoredData {
    /// Unless `dir` holds an earlier restore, keeps nodes from starting there until a restore has succeeded. They would
    /// otherwise bootstrap an empty cluster after a failure.
    pub fn begin_restore(dir: &Path) -> io::Result<()> {
        check_work_dirs_are_ours(dir)?;
        File::options().append(true).create(true).open(dir.join(RESTORE_MARKER))?.sync_all()?;
        sync_dir(dir)?;
        Self::claim_work_dirs(dir)
    }

    /// Records that the work directories belong to a restore, and may be deleted. Fails if the operator uses their names.
    pub fn claim_work_dirs(dir: &Path) -> io::Result<()> {
        check_work_dirs_are_ours(dir)?;
        File::create(dir.join(WORK_MARKER))?;
        sync_dir(dir)
    }

    /// Removes the stopped node that has used `dir`, and invalidates an earlier restore.
    pub fn remove_previous_node(dir: &Path) -> io::Result<()> {
        File::create(dir.join(RESTORE_MARKER))?.sync_all()?;
        if dir.join(RING).try_exists()? || storage::read_cluster_id(dir) != Ok(None) {
            quarantine::quarantine_for_restore(dir)?;
        }
        remove_entries(dir, Role::Replica)?;
        remove_entries(dir, Role::Record)
    }

    /// Completes a restore whose data is in [`LOADING`].
    pub fn stage(&self, dir: &Path) -> io::Result<()> {
        remove_path_if_exists(&dir.join(STAGED))?;
        fs::rename(dir.join(LOADING), dir.join(STAGED))?;
        sync_dir(dir)?;
        self.write_marker_file(dir)?;
        Self::remove_work_files(dir)
    }

    /// Deletes the work files of a restore that has ended.
    pub fn remove_work_files(dir: &Path) -> io::Result<()> {
        if !dir.join(WORK_MARKER).try_exists()? {
            return Ok(());
        }
        remove_entries(dir, Role::Scratch)?;
        if !dir.join(RESTORE_MARKER).try_exists()? {
            remove_path_if_exists(&dir.join(STAGED))?;
        }
        sync_dir(dir)?;
        fs::remove_file(dir.join(WORK_MARKER))
    }

    /// Writes `self` to the marker file in `dir`, and fsyncs it.
    pub fn write_marker_file(&self, dir: &Path) -> io::Result<()> {
        json_file::write_atomically(&dir.join(RESTORE_MARKER), self)
    }

    /// Returns `None` if `dir` holds no restored data.
    pub fn read_marker_file(dir: &Path) -> io::Result<Option<Self>> {
        let text = match fs::read(dir.join(RESTORE_MARKER)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        Ok(Some(serde_json::from_value(json_file::parse_and_verify(&text)?.0)?))
    }

    /// Checks the directory for data from `muster restore`. Call this before opening the storage. If the data is still waiting
    /// for a cluster, returns its description. If this node has bootstrapped a cluster from the data, moves the data
    /// into place. If this node has joined a cluster instead, deletes the data. The last two cases return `None`.
    pub fn load_pending_or_finish_restore(locked: &LockedDir, options: &StorageOptions) -> io::Result<Option<Self>> {
        let dir = locked.path();
        let Some(this) = Self::read_marker_file(dir)? else { return Ok(None) };
        let joined = storage::read_cluster_id(dir).map_err(io::Error::other)?;
        match (this.cluster_id, joined) {
            (None, None) => return Ok(Some(this)),
            (Some(id), None) => {
                move_restored_files_into_place(dir)?;
                Identity::open(dir, true).and_then(|mut it| it.set_restored_from(this.id)).map_err(io::Error::other)?;
                let storage = Storage::open_locked(locked, options);
                storage.and_then(|storage| storage.set_cluster_id(id)).map_err(io::Error::other)?;
            }
            // Either the move is complete, or another restored node has admitted this node to its cluster.
            (_, Some(_)) => {}
        }
        Self::discard(dir).map(|()| None)
    }

    /// Deletes the restored data that has not been moved into place, and its description.
    pub fn discard(dir: &Path) -> io::Result<()> {
        Self::remove_work_files(dir)?;
        if dir.join(RESTORE_MARKER).try_exists()? {
            remove_path_if_exists(&dir.join(STAGED))?;
            fs::remove_file(dir.join(RESTORE_MARKER))?;
        }
        sync_dir(dir)
    }
}

/// Moves the restored files from the staging directory into `dir`, replacing the empty storage that the node has used
/// so far. This is safe to repeat after a crash.
fn move_restored_files_into_place(dir: &Path) -> io::Result<()> {
    let staging = dir.join(STAGED);
    // A node without a cluster creates no ring, so an existing directory is not its own.
    if staging.join(RING).try_exists()? && dir.join(RING).try_exists()? {
        fs::rename(dir.join(RING), dir.join(format!("{QUARANTINE_PREFIX}{RING}-{}", Uuid::new_v4())))?;
    }
    // The format file comes last, because its presence marks a complete data directory.
    for name in [LOG, STATE, RING, FORMAT] {
        if staging.join(name).try_exists()? {
            remove_path_if_exists(&dir.join(name))?;
            fs::rename(staging.join(name), dir.join(name))?;
        }
    }
    // Until its old name is durably gone, deleting the staging directory might delete a moved file.
    sync_dir(dir).and_then(|()| sync_dir(&staging))
}

fn check_work_dirs_are_ours(dir: &Path) -> io::Result<()> {
    // A finished restore deletes `restore-work`, but keeps `restored/` and `restoring`.
    let is_claimed = dir.join(WORK_MARKER).try_exists()? || dir.join(RESTORE_MARKER).try_exists()?;
    for name in [REPLAY, LOADING, STAGED] {
        if !is_claimed && dir.join(name).try_exists()? {
            return Err(io::Error::other(format!("a restore would delete `{name}` there, so move that away first")));
        }
    }
    Ok(())
}

fn remove_entries(dir: &Path, role: Role) -> io::Result<()> {
    entry_names(role).try_for_each(|name| remove_path_if_exists(&dir.join(name)))
}
