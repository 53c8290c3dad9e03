//! What a lack of disk space keeps this node or the leader from doing.

use uuid::Uuid;

use super::ClusterView;
use crate::storage::DiskSpace;

/// Describes the disk space that this node lacks for a snapshot that it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotShortage {
    /// Bytes that must be free, including the reserve. It is a lower bound before cluster version 4.0.
    pub needed_bytes: u64,
    /// Bytes that were free at the last attempt.
    pub free_bytes: u64,
}

impl ClusterView {
    /// Whether the leader refuses new values, as far as this node knows. If a majority of the disks is full, such
    /// writes would otherwise time out with an unknown outcome.
    pub(crate) fn leader_refuses_values(&self, leader: Uuid) -> bool {
        let is_full = if leader == self.me { self.disk.borrow().is_full() } else { self.full_disks.is_full(leader) };
        is_full || self.full_disks.majority_is_full()
    }

    /// Explains why a write was refused for lack of disk space.
    pub fn why_disk_full(&self) -> String {
        let disk = *self.disk.borrow();
        if !disk.is_full() {
            return "the disks of the leader or of a majority are full, or lack the room for a write of this size \
                    (`muster status` shows them)"
                .to_owned();
        }
        format!("the disk is full: {} MiB are free, {} MiB are needed", disk.free_bytes >> 20, disk.needed_bytes >> 20)
    }

    /// Whether this node has not joined a cluster yet, and its disk is too full to do so.
    pub fn is_full_before_join(&self) -> bool {
        self.voters().is_empty() && self.disk.borrow().is_full()
    }

    /// Whether this node's disk is so full that it applies no entries.
    pub(crate) fn cannot_apply(&self) -> bool {
        self.disk.borrow().space == DiskSpace::Critical
    }

    /// Returns the shortage of disk space that keeps this node from receiving the snapshot that it needs.
    pub fn snapshot_shortage(&self) -> Option<SnapshotShortage> {
        let (last, shortage) = (*self.snapshot_shortage.lock())?;
        (self.progress.borrow().applied < last).then_some(shortage)
    }

    /// Whether this node has deleted its `/kv` data to free disk space, and waits for a snapshot. Such a node still
    /// votes, but it serves no reads, accepts no entries and does not campaign.
    pub fn has_dropped_state(&self) -> bool {
        self.progress.borrow().is_dropped
    }
}
