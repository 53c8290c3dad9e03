//! Frees disk space for a snapshot that does not fit next to the current state.
//!
//! ```text
//! drop_history   all events, and the old values that they pin
//! drop_keys      the whole engine, for one that has only the applied position, the membership, the settings, the
//!                layout of the ring, the users, and the row `DROPPED`
//! ```
//!
//! - A dropped state refuses all reads of keys and events, and cannot be sent as a snapshot.
//! - A dropped state keeps its position in the log, so the node votes exactly as it did before.
//! - A dropped state replaces the old state atomically, as a snapshot does, and can itself be replaced only by a
//!   snapshot.

use bytes::Bytes;

use super::State;
use crate::disk::DiskState;
use crate::engine::Rows;
use crate::error::StateError;
use crate::model::{Position, ReadError};
use crate::rows;
use crate::rows::{APPLIED, AppliedState, CONFIGURATION, DROPPED, History, LAYOUT, MEMBERSHIP, USERS};

/// The error message for reads while the node has dropped its keys to make room for a snapshot.
pub(super) const WAITING_FOR_SNAPSHOT: &str =
    "this node has dropped its outdated data to make room for a snapshot, and is waiting for it; use another node";

impl State {
    /// Returns whether [`Self::drop_keys`] has dropped the state, and no snapshot has been installed since.
    pub fn is_dropped(&self) -> bool {
        self.progress.borrow().is_dropped
    }

    /// Refuses a read if the state [is dropped](Self::is_dropped).
    pub fn check_not_dropped(&self) -> Result<(), ReadError> {
        if self.is_dropped() { Err(ReadError::NotReady(WAITING_FOR_SNAPSHOT.to_owned())) } else { Ok(()) }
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

    /// Drops the keys, the leases and the history, unless the state has already reached the position of the `snapshot`
    /// that needs the space. Blocks.
    pub fn drop_keys(&self, snapshot: Position) -> Result<(), StateError> {
        let mut applier = self.lock_applier()?;
        let old = self.current_generation();
        if old.is_dropped || applier.applied.position >= Some(snapshot) {
            return Ok(());
        }

        // Copy the rows that the node needs in order to remain a member of the cluster.
        let mut kept = Rows::new();
        let rows = old.engine()?.snapshot();
        for row in rows.scan_prefix(&[CONFIGURATION]) {
            let (name, value) = row?;
            kept.insert(name.to_vec(), Some(Bytes::copy_from_slice(&value)));
        }
        for name in [LAYOUT, MEMBERSHIP, USERS] {
            kept.insert(name.to_vec(), rows.get(name)?);
        }
        let complete_from = applier.applied.revision + 1;
        let history = applier.applied.history.map(|history| History { complete_from, end: 0, ..history });
        let applied = AppliedState { history, part: None, ..applier.applied.clone() };
        kept.insert(APPLIED.to_vec(), Some(rows::encode_applied_state(&applied)?));
        kept.insert(DROPPED.to_vec(), Some(Bytes::new()));
        // Release our references, because the old files are deleted only after their last reader is gone.
        drop((rows, old));

        // Write the copied rows to a new generation, and switch to it.
        let mut generation = self.create_staging_generation()?;
        generation.is_dropped = true;
        let engine = generation.engine()?;
        engine.commit(&kept, applied.position)?;
        engine.flush()?;
        self.replace_generation(&mut applier, generation)
    }
}
