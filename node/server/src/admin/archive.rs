//! The status of the archive, and the operator's commands for it. Any node accepts them, and the leader acts on the replicated result.

use std::time::Duration;

use muster_api::archive::ArchiveStatus;
use muster_replication::raft::ClusterView;
use muster_store::model::archive::{Succession, SuccessionState};
use muster_store::model::{Author, WriteError, records};
use tokio::time::{Instant, sleep};

use super::{Admin, AdminError, Reporter};

/// How long `forget` gives the leader to show that it still archives.
const OBJECTION_TIME: Duration = Duration::from_millis(500);

impl Reporter {
    /// Returns `None` if neither this node nor its cluster has an archive.
    pub(crate) fn archive_status(&self) -> Option<ArchiveStatus> {
        if let Some(archiver) = &self.archiver {
            return Some(archiver.status());
        }
        let error = "runs without --archive, so nothing is archived while it is the leader. Add the flag, or run \
            `muster archive forget` if the cluster no longer needs its archive";
        let status = ArchiveStatus { error: Some(error.to_owned()), ..ArchiveStatus::default() };
        has_own_archive(&self.view).then_some(status)
    }
}

impl Admin {
    /// Asks the leader for a snapshot. Returns a log index: any later snapshot has all writes from before this call.
    pub async fn request_archive_snapshot(&self, author: &Author, timeout: Duration) -> Result<u64, AdminError> {
        self.catch_up(timeout).await?;
        let Some(archiver) = &self.archiver else {
            return Err(AdminError::Conflict("this node runs without --archive".to_owned()));
        };
        if archiver.waits_for_predecessor() {
            return Err(AdminError::Conflict(format!("this cluster {}", archiver.status().error.unwrap_or_default())));
        }
        let index = archiver.applied().0;
        let request = records::ARCHIVE_SNAPSHOT_AFTER.set(index);
        self.keyspace.submit_cluster_operation(request, author, Instant::now() + timeout).await?;
        Ok(index)
    }

    /// Lets a restored or recovered cluster write to the archive of the cluster before it.
    pub async fn resume_archiving(&self, author: &Author, timeout: Duration) -> Result<(), AdminError> {
        self.catch_up(timeout).await?;
        let Some(record) = records::ARCHIVE_SUCCESSION.get_valid(&self.view.configuration()) else {
            return Err(AdminError::Conflict("this cluster is not waiting for another cluster's archive".to_owned()));
        };
        let permitted = records::ARCHIVE_SUCCESSION.set(Succession { state: SuccessionState::Permitted, ..record });
        Ok(self.keyspace.submit_cluster_operation(permitted, author, Instant::now() + timeout).await?)
    }

    /// Records that the cluster has no archive any more. The archive itself is not changed.
    pub async fn forget_archive(&self, author: &Author, timeout: Duration) -> Result<(), AdminError> {
        let still_archiving = || AdminError::Conflict("restart all nodes without --archive first".to_owned());
        if self.archiver.is_some() {
            return Err(still_archiving());
        }
        self.keyspace.set_cluster_setting(&records::ARCHIVE_CURSOR.name, "", author, timeout).await?;
        // A leader that still archives writes its cursor again at once.
        sleep(OBJECTION_TIME).await;
        self.catch_up(timeout).await?;
        if has_own_archive(&self.view) { Err(still_archiving()) } else { Ok(()) }
    }

    async fn catch_up(&self, timeout: Duration) -> Result<(), WriteError> {
        self.keyspace.ensure_linearizable(Instant::now() + timeout).await.map(drop).map_err(WriteError::from)
    }
}

/// Whether this cluster has written to an archive, and no operator has run `muster archive forget` since.
fn has_own_archive(view: &ClusterView) -> bool {
    records::ARCHIVE_CURSOR
        .get_valid(&view.configuration())
        .is_some_and(|it| Some(it.timeline.cluster) == view.cluster_id())
}
