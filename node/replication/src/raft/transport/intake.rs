//! Passes the leader's append requests to openraft, dropping the entries that do not fit on the disk, or that would
//! go into deleted files.
//!
//! # Workaround for openraft 0.10.2
//!
//! A follower cannot refuse entries for lack of space. `RaftCore` accepts them, and then handles nothing else until the
//! log storage has written them: no votes, no heartbeats and no reads of its state. On a full disk, it is stuck until
//! space is freed. A storage error stops openraft permanently. We know of no upstream issue. A storage error that only
//! rejects one request, or votes that do not wait for appends, would make this file unnecessary.
//!
//! So we drop the entries and respond with a partial success, and the leader sends them again.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use muster_store::log::Log;
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendError};

use crate::raft::store::Raft;
use crate::raft::types::{LogId, TypeConfig, Vote};
use crate::raft::wire::AppendResponse;

/// How long a follower delays its response after it has dropped entries that it cannot store. The leader resends the
/// entries as soon as it gets the response, so without the delay the two nodes would loop rapidly. The delay is well
/// below the leader's response timeout.
const PARTIAL_SUCCESS_DELAY: Duration = Duration::from_secs(1);
const DISK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Refuses the data of a leader whose log may contradict this node's committed entries.
pub(crate) trait LeaderGuard {
    /// Checks entries or a heartbeat.
    async fn check_append(&self, request: &AppendEntriesRequest<TypeConfig>, run_id: u64) -> io::Result<()>;

    /// Checks a snapshot that ends with the entry `last`.
    async fn check_snapshot(&self, vote: Vote, last: Option<LogId>) -> io::Result<()>;
}

/// Passes the leader's append requests to openraft.
pub(crate) struct AppendHandler {
    pub(crate) raft: Raft,
    pub(crate) log: Arc<Log>,
}

impl AppendHandler {
    /// Whether each append request must wait until the previous requests are on disk. This is needed on a full disk,
    /// because the remaining space is only known once they are written.
    pub(crate) fn must_append_serially(&self) -> bool {
        self.is_disk_full() || self.log.appendable_bytes() == 0
    }

    fn is_disk_full(&self) -> bool {
        self.log.subscribe_disk_state().borrow().is_full()
    }

    /// Appends the entries. If they don't all fit, only acknowledges the entries that the log already has.
    pub(crate) async fn handle_append_entries(
        &self,
        mut request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResponse, RaftError<TypeConfig>> {
        let sent = request.entries.len();
        if self.log.subscribe_disk_state().borrow().has_deleted_kv_files {
            request.entries.clear();
        } else if self.is_disk_full() && !self.entries_fit_on_disk(&request) {
            let last = self.log.bounds().last.map(|last| last.index);
            request.entries.retain(|entry| Some(entry.log_id.index) <= last);
        }
        let is_whole = request.entries.len() == sent;
        let reached = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let result = self.raft.append_entries(request).await?;
        self.wait_while_disk_stalled().await;
        Ok(match result {
            Ok(_) if is_whole => AppendResponse::Success,
            Ok(_) => {
                tokio::time::sleep(PARTIAL_SUCCESS_DELAY).await;
                AppendResponse::PartialSuccess(reached)
            }
            Err(AppendError::Conflict { hint, .. }) => {
                AppendResponse::Conflict(hint.and_then(|hint| hint.log_ids.last().copied()))
            }
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
        })
    }

    /// Waits while the disk is stalled. openraft responds to heartbeats without touching the disk, but the leader takes
    /// each response as a sign that this node could store a write.
    async fn wait_while_disk_stalled(&self) {
        while self.log.subscribe_disk_state().borrow().stall_duration().is_some() {
            tokio::time::sleep(DISK_POLL_INTERVAL).await;
        }
    }

    fn entries_fit_on_disk(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let bytes = postcard::serialized_size(&request.entries);
        request.entries.is_empty() || bytes.is_ok_and(|bytes| bytes as u64 <= self.log.appendable_bytes())
    }
}

#[cfg(test)]
mod tests {
    use muster_store::model::Position;
    use muster_store::options::StorageOptions;
    use muster_store::storage::Storage;
    use tempfile::TempDir;
    use tokio::time::timeout;

    use super::*;
    use crate::raft::testing::{DEADLINE, start};
    use crate::raft::types::{Entry, NodeId, Payload, to_raft_log_id};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_follower_without_room_still_follows_the_next_leader() {
        let dir = TempDir::new().unwrap();
        // No disk has that much free.
        let storage = StorageOptions { cache_bytes: 1 << 20, reserve_bytes: 1 << 60, ..StorageOptions::default() };
        let storage = Arc::new(Storage::open(dir.path(), &storage).unwrap());
        let this = start(dir, storage.clone(), [], Duration::from_millis(500)).await;
        let intake = AppendHandler { raft: this.view.raft.clone(), log: storage.log().clone() };
        let entry = Entry { log_id: to_raft_log_id(Position { term: 1, index: 0 }), payload: Payload::Blank };
        let says = async |leader: u64, entries| {
            let vote = Vote::new_committed(leader, NodeId::from(leader));
            let request = AppendEntriesRequest { vote, prev_log_id: None, leader_commit: None, entries };
            timeout(DEADLINE, intake.handle_append_entries(request)).await.expect("an answer").unwrap()
        };
        assert_eq!(says(2, vec![entry]).await, AppendResponse::PartialSuccess(None));
        assert_eq!(says(3, Vec::new()).await, AppendResponse::Success);
        this.shutdown().await;
    }
}
