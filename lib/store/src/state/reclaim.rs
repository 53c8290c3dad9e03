//! Frees disk space for a snapshot by dropping the history, and guards a state whose keys release 4.2 has dropped.
//!
//! To make room for a snapshot, release 4.2 could replace a follower's state with one that has only the applied position, the
//! membership, the settings, the layout of the ring, the users, and the row `DROPPED`. This release never does, but it
//! may start with such a state.
//!
//! - A dropped state refuses all reads of keys and events, ignores writes, and cannot be sent as a snapshot.
//! - It keeps its position in the log, so the node votes as before. Only a snapshot can replace it.

use super::State;
use crate::disk::{DISK_RESERVE_BYTES, DiskState};
use crate::error::StateError;

/// The error message for reads of a dropped state.
pub(super) const WAITING_FOR_SNAPSHOT: &str =
    "this node has dropped its outdated data to make room for a snapshot, and is waiting for it; use another node";

impl State {
    /// Returns whether release 4.2 has dropped the keys, and no snapshot has been installed since.
    pub fn is_dropped(&self) -> bool {
        self.progress.borrow().is_dropped
    }

    /// Returns how many bytes of disk space the node must leave free while it receives a snapshot. A dropped state writes
    /// nothing else, and release 4.2 has dropped it for a snapshot that may need half of the reserve.
    pub fn snapshot_reserve_bytes(&self) -> u64 {
        if self.is_dropped() { DISK_RESERVE_BYTES / 2 } else { DISK_RESERVE_BYTES }
    }

    pub(crate) fn sync_directories(&self) -> Result<(), StateError> {
        self.current_generation().sync_directories()
    }

    /// Deletes this node's history, except for its last segment, and collects the garbage of the value log. Blocks.
    pub fn drop_history(&self, disk: DiskState) -> Result<(), StateError> {
        let applier = self.lock_applier()?;
        let generation = self.current_generation();
        let next_revision = applier.applied.revision + 1;
        self.truncate_history(applier, Some(next_revision), None)?;
        generation.engine()?.collect_all_value_garbage(disk)
    }

    /// Leaves the state on disk as release 4.2 left a dropped one. It takes effect when the state is opened again.
    #[cfg(any(test, simulated))]
    pub fn simulate_dropped_keys(&self) -> Result<(), StateError> {
        use crate::rows::{DROPPED, KEY};
        let applier = self.lock_applier()?;
        let generation = self.current_generation();
        let engine = generation.engine()?;
        let mut rows = crate::engine::Rows::from([(DROPPED.to_vec(), Some(bytes::Bytes::new()))]);
        for row in engine.snapshot().scan_prefix(&[KEY]) {
            rows.insert(row?.0.to_vec(), None);
        }
        engine.commit(&rows, applier.applied.position)?;
        engine.flush().map(drop)
    }
}
