//! Checks whether a full disk prevents this node or the leader from accepting writes, applying entries or receiving a
//! snapshot.

use muster_store::disk::DiskSpace;
use uuid::Uuid;

use super::ClusterView;

/// Describes the disk space that this node lacks for a snapshot that it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotShortage {
    /// How many bytes must be free, including the reserve.
    pub needed_bytes: u64,
    /// How many bytes were free at the last attempt to receive the snapshot.
    pub(crate) free_bytes: u64,
}

impl ClusterView {
    /// Whether the leader refuses writes that need disk space, as far as this node knows. The leader also refuses them
    /// if a majority of the voters' disks is full, because the writes would time out with an unknown outcome.
    pub fn is_leader_out_of_space(&self, leader: Uuid) -> bool {
        let is_full = if leader == self.me { self.disk.borrow().is_full() } else { self.full_disks.is_full(leader) };
        is_full || self.full_disks.majority_is_full()
    }

    /// Explains why a write was refused for lack of disk space.
    pub fn disk_full_message(&self) -> String {
        let disk = *self.disk.borrow();
        if !disk.is_full() {
            return "the disks of the leader or of a majority of the voters are full, or too full for a write of this \
                    size (see `muster status`)"
                .to_owned();
        }
        let deletes = if disk.space == DiskSpace::Critical { ", and even deletes need more space" } else { "" };
        format!("{}{deletes}", disk.describe_space())
    }

    /// Whether this node has not joined a cluster yet, and its disk is too full to do so.
    pub fn is_disk_too_full_to_join(&self) -> bool {
        self.voters().is_empty() && self.disk.borrow().is_full()
    }

    /// Whether this node's disk is so full that it applies no entries.
    pub fn is_disk_too_full_to_apply(&self) -> bool {
        self.disk.borrow().space == DiskSpace::Critical
    }

    /// Whether files of this node's `/kv` were deleted while in use, so that it must not store new entries.
    pub fn has_deleted_files(&self) -> bool {
        self.disk.borrow().has_deleted_kv_files
    }

    /// Returns the shortage of disk space that keeps this node from receiving the snapshot that it needs.
    pub fn snapshot_shortage(&self) -> Option<SnapshotShortage> {
        let (last, shortage) = (*self.snapshot_shortage.lock())?;
        (self.progress.borrow().applied < last).then_some(shortage)
    }
}
