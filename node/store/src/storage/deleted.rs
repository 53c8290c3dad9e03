//! Finds the files that were deleted while in use. Writes to such files succeed, but are lost when the process exits.
//!
//! ```text
//! a file of the log, the tree, the values or the history ──> its keyspace refuses writes, and the node needs a rebuild
//! a small file, such as the lock ──────────────────────────> rewritten
//! ```
//!
//! - Reads keep working, because the files with data stay open, up to [a limit](crate::files::pin).
//! - No small file is rewritten while data is missing, because the data may only have been moved.
//! - If the files are moved back, the keyspace accepts writes again.
//! - A node that has noticed deleted files closes them only for a permitted rebuild or a stop signal.

use std::path::{Path, PathBuf};

use muster_api::users::KeyspaceKind;
use parking_lot::Mutex;

use super::Storage;
use super::repairs::KEYSPACES;
use crate::corruption::{CorruptFile, Remedy};
use crate::error::StateError;
use crate::files::layout::{FORMAT, IDENTITY, INCARNATION, RING, WITNESS};
use crate::files::pin::{FilePin, is_missing};

/// The advice to the operator of a node with deleted files.
pub const DELETED_FILES_ADVICE: &str = "do not stop this node, because its open files may be the last copy. \
    Unless it rebuilds itself from its peers, save its data with `muster backup --stale`";

/// The small files that no component can rewrite on request. Each is only ever replaced as a whole.
const PINNED_METADATA: [&str; 3] = [muster_common::data_dir::SECURED_MARKER, INCARNATION, WITNESS];

/// What the last check has found.
#[derive(Debug)]
pub(super) struct DeletedFiles {
    /// The first deleted file of each keyspace. This lock is never held during disk I/O.
    pub(super) lost: Mutex<Vec<CorruptFile>>,
    /// Locked during a check.
    metadata: Mutex<Vec<(PathBuf, FilePin)>>,
}

impl DeletedFiles {
    pub(super) fn new(dir: &Path) -> Self {
        // The first check pins the files, because the start may still remove some of them on purpose.
        let metadata = PINNED_METADATA.map(|name| (dir.join(name), FilePin::default()));
        Self { lost: Mutex::default(), metadata: Mutex::new(metadata.into()) }
    }
}

impl Storage {
    /// Returns whether the last check has found deleted files with data. Does no disk I/O.
    pub fn has_deleted_files(&self) -> bool {
        self.log.disk_monitor().state().has_any_deleted_files()
    }

    /// Looks for deleted files. Rewrites the small files among them, and returns their paths. Blocks.
    pub fn check_for_deleted_files(&self) -> Result<Vec<PathBuf>, StateError> {
        self.find_deleted_data_files()?;
        let metadata = self.deleted.metadata.lock();
        let mut restored = Vec::new();
        if !self.has_deleted_files() && !self.lock.is_displaced() {
            self.lock.recreate_if_deleted().map_err(StateError::io)?;
            for (path, pin) in metadata.iter().filter(|(path, pin)| pin.is_deleted(path)) {
                pin.restore(path).map_err(StateError::io)?;
                restored.push(path.clone());
            }
        }
        Ok(restored)
    }

    /// Looks for deleted files with data, and publishes the result. Blocks.
    pub(super) fn find_deleted_data_files(&self) -> Result<(), StateError> {
        // The lock keeps an older result from replacing a newer one.
        let _checking = self.deleted.metadata.lock();
        // Without an anchor, all files would seem to be missing.
        if self.lock.is_displaced() {
            return Ok(());
        }
        let mut lost = Vec::new();
        for keyspace in KEYSPACES {
            let path = self.with_keyspace(keyspace, |log, engine| {
                log.verify_truncated_segments();
                Ok(log
                    .find_deleted_file()
                    .or_else(|| engine.find_deleted_tree_file())
                    .or_else(|| engine.value_log().find_deleted_file())
                    .or_else(|| engine.event_log().find_deleted_file()))
            })?;
            lost.extend(path.map(|path| CorruptFile {
                path: self.relative_path(&path),
                in_ring: keyspace == KeyspaceKind::Ring,
                reason: "the file was deleted or replaced while in use".to_owned(),
                remedy: Remedy::Rebuild,
            }));
        }
        self.publish_lost_files(lost);
        Ok(())
    }

    fn publish_lost_files(&self, lost: Vec<CorruptFile>) {
        match (self.has_deleted_files(), lost.first()) {
            (false, Some(CorruptFile { path, reason, .. })) => log::error!(
                event = "corruption", path:% = self.dir.join(path).display(), error:% = reason;
                "{}: {reason}, so its keyspace refuses writes; {DELETED_FILES_ADVICE}",
                self.dir.join(path).display()
            ),
            (true, None) => log::info!(event = "corruption_cleared"; "the deleted files are back"),
            (false, None) | (true, Some(_)) => {}
        }
        self.lock.set_has_deleted_files(!lost.is_empty());
        self.log.disk_monitor().update(|measured| {
            measured.has_deleted_kv_files = lost.iter().any(|file| !file.in_ring);
            measured.has_deleted_ring_files = lost.iter().any(|file| file.in_ring);
        });
        *self.deleted.lost.lock() = lost;
    }

    /// Returns whether a file is missing that the node can rewrite from memory. Blocks.
    pub fn is_metadata_missing(&self) -> bool {
        let mut names = vec![FORMAT, IDENTITY, "state/current"];
        self.ring_space.with_files(|_, _| names.extend(["ring/member.json", "ring/state/current"]));
        names.iter().any(|name| is_missing(&self.dir.join(name))) && !self.lock.is_displaced()
    }

    /// Recreates the directories that a rebuild needs. The open files no longer count as the last copy. Blocks.
    pub fn give_up_deleted_files(&self) -> Result<(), StateError> {
        self.lock.recreate_if_deleted().map_err(StateError::io)?;
        self.lock.set_has_deleted_files(false);
        let created = self.ring_space.with_files(|_, _| crate::files::recreate_subdir(&self.dir.join(RING)));
        created.unwrap_or(Ok(())).map_err(StateError::io)
    }
}
