//! Sends a snapshot to a follower with an empty log, although the leader still has all entries. Replaying a byte of the
//! log costs over ten times as much as receiving a byte of a snapshot.
//!
//! ```text
//! append ──> conflict: the log is empty ──> snapshot ──> the append fails ──> openraft probes again, and finds a match
//! ```
//!
//! # Workaround for openraft 0.10.2
//!
//! openraft sends a snapshot only in place of purged entries, and a purge would take them from slow followers and from
//! the archiver too. So the snapshot is sent without its knowledge. It learns the follower's progress only from later
//! append responses, so nothing here counts toward a commit. A trigger for a snapshot to one follower would replace
//! most of this file.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use muster_store::model::records;
use muster_store::storage::Storage;
use openraft::errors::ReplicationClosed;
use openraft::storage::RaftStateMachine;

use super::compaction::{Compaction, MinLogIndex};
use super::snapshot_stream::{self, Reason, SnapshotTransfers};
use crate::peers::Peers;
use crate::raft::store::log_store::LogStore;
use crate::raft::store::state_machine::StateMachine;
use crate::raft::types::{NodeId, Vote};

/// How often a transfer checks whether it is still wanted.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Sends new followers their first snapshot.
pub(crate) struct FirstSnapshots {
    pub(in crate::raft) storage: Arc<Storage>,
    pub(in crate::raft) machine: StateMachine,
    pub(in crate::raft) log: LogStore,
    pub(in crate::raft) peers: Peers,
    pub(in crate::raft) transfers: SnapshotTransfers,
    pub(in crate::raft) min_log_index: MinLogIndex,
    pub(in crate::raft) compaction: Compaction,
}

impl FirstSnapshots {
    /// Sends a snapshot to `target`, whose log is empty, if that is better than sending it the log. Returns whether
    /// the follower has responded to a complete snapshot. If not, it gets the entries.
    pub(super) async fn try_send(&self, target: NodeId, vote: Vote) -> bool {
        if !self.is_better_than_log() {
            return false;
        }
        let Ok(Some(snapshot)) = self.machine.clone().get_current_snapshot().await else { return false };
        // openraft purges nothing while the append is pending, so give way once the log has grown too long.
        let (log, min_log_index) = (self.log.clone(), self.min_log_index.clone());
        let cancel = async move {
            while log.saved_term() == vote.leader_id.term && min_log_index.load(Ordering::Relaxed) == 0 {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            ReplicationClosed::new("the term has ended, or the log must be purged")
        };
        snapshot_stream::send_snapshot(&self.peers, target, vote, snapshot, Reason::Cheaper, cancel, &self.transfers)
            .await
            .is_ok()
    }

    fn is_better_than_log(&self) -> bool {
        let log = self.storage.log();
        let configuration = self.storage.state().subscribe_configuration();
        let cursor = records::ARCHIVE_CURSOR.get_valid(&configuration.borrow());
        let unarchived_bytes = cursor.map_or(0, |cursor| log.bytes_after_index(cursor.index));
        // If entries were purged, openraft sends a snapshot itself.
        log.bounds().purged.is_none() && self.compaction.prefers_snapshot(log.bytes_after_index(0), unarchived_bytes)
    }
}
