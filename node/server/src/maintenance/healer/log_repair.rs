//! Repairs a corrupt log without a peer, by purging the entries that the state already contains.
//!
//! ```text
//! flush the state ──> verify all its files ──> purge up to the corrupt entry ──> replace the oldest segment
//! ```
//!
//! Followers and the archive continue from a snapshot if they still need a purged entry.

use muster_api::users::KeyspaceKind;
use muster_store::corruption::Remedy;
use muster_store::error::StateError;
use muster_store::integrity::scrub::{Scrub, ScrubCursor};
use muster_store::storage::Storage;

use super::Healer;

impl Healer {
    /// Repairs the log of a keyspace, if that is the keyspace's only corruption.
    pub(super) async fn repair_log(&self, keyspace: KeyspaceKind) -> Result<(), StateError> {
        let Some((last_corrupt, path)) = self.find_last_corrupt_entry(keyspace) else { return Ok(()) };
        // Raft cannot tell a follower that lacks entry 0 from a follower that has only that entry.
        let last = if keyspace == KeyspaceKind::Kv { last_corrupt.max(1) } else { last_corrupt };
        if self.storage.last_purged_index(keyspace)? < Some(last) {
            if self.flush_and_verify_state(keyspace).await? < Some(last) {
                return Ok(());
            }
            match keyspace {
                KeyspaceKind::Kv => self.replication.purge_log(last).await.map_err(StateError::io)?,
                KeyspaceKind::Ring => self.storage.purge_ring_log(last)?,
            }
        }
        self.storage.replace_corrupt_log_segment(keyspace).await?;
        self.with_storage(Storage::recheck_corrupt_files).await?;
        if self.storage.corrupt_files().iter().all(|file| file.path != path) {
            let action = format!("repaired {path} by purging the entries up to {last}, which its state contains");
            self.journal.add_repair(self.view.clock.now(), action, None);
            self.journal.save().await;
        }
        Ok(())
    }

    /// Returns the index and the file of the last corrupt entry. Returns `None` if other data is corrupt too, because the
    /// log may then have the last intact copy of that data.
    fn find_last_corrupt_entry(&self, keyspace: KeyspaceKind) -> Option<(u64, String)> {
        if self.storage.has_deleted_files() {
            return None;
        }
        let mut last = None;
        for file in self.storage.corrupt_files() {
            if file.in_ring == (keyspace == KeyspaceKind::Ring) {
                let Remedy::PurgeLog(index) = file.remedy else { return None };
                last = last.max(Some((index, file.path)));
            }
        }
        last
    }

    /// Returns the index up to which the state is on disk, or `None` if the state is corrupt.
    async fn flush_and_verify_state(&self, keyspace: KeyspaceKind) -> Result<Option<u64>, StateError> {
        let flushed = self.with_storage(move |storage| storage.flush_state(keyspace)).await?;
        let mut scrub = Scrub::resume(ScrubCursor::default());
        loop {
            let step;
            (step, scrub) =
                self.with_storage(move |storage| Ok((storage.scrub_state_step(keyspace, &mut scrub)?, scrub))).await?;
            let Some(bytes) = step else { break };
            self.throttle(bytes, true).await;
        }
        Ok(self.find_last_corrupt_entry(keyspace).and(flushed))
    }
}
