//! Keeps an empty node from bootstrapping while its archive may have data, and restores that data if the node has
//! `--restore-if-empty`.
//!
//! ```text
//! no member responds, and the archive does not change ── 2 min ──> restore ── still so? ──> restart, and bootstrap
//! ```
//!
//! Only the live node with the lowest id restores. It keeps running as an empty node meanwhile, so that the old cluster
//! can still admit it. From the restart on, the rules are those of `muster restore`.

use std::sync::Arc;
use std::time::Duration;

use muster_cluster::world;
use muster_common::archive::PointFlags;
use tokio::time::{Instant, sleep};

use super::ClusterJoiner;
use crate::archive::{ArchiveError, Bucket, Catalog, HEARTBEAT_INTERVAL, Target, UploadId};
use crate::model::archive::TimelineId;
use crate::startup::restore::{self, RestoreError, StagedRestore};
use crate::storage::run_blocking_in_place;

/// How long the old cluster must be silent: two missed heartbeats.
const REQUIRED_SILENCE: Duration = HEARTBEAT_INTERVAL.saturating_mul(2);
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The pause after a failed restore. It is long, because each attempt may download all data.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// Whether the archive lets this node bootstrap an empty cluster.
#[derive(Debug, Clone, Default)]
pub(crate) enum ArchiveVerdict {
    /// Not yet, because the archive has not responded or other nodes take precedence.
    #[default]
    Pending,
    Allows,
    /// The text says why not, and what to do.
    Forbids(String),
}

/// The newest timeline, manifest and log index. A live cluster changes at least one of them every minute.
type Activity = (TimelineId, UploadId, u64);

impl ClusterJoiner {
    /// Keeps the verdict current until this node has a cluster. Returns only after a restore, which needs a restart.
    pub(super) async fn watch_archive(&self) {
        let is_empty = self.storage.cluster_id().is_none() && self.context.restored.is_none();
        let (Some(location), true) = (&self.context.flags.archive.location, is_empty) else {
            self.set_archive_verdict(ArchiveVerdict::Allows);
            return std::future::pending().await;
        };
        let bucket = Bucket::new(location.clone());
        loop {
            // A restore that was interrupted or overtaken leaves files behind. They only take up space.
            let _: Result<_, _> = run_blocking_in_place(|| restore::discard_unfinished(&self.context.flags.data_dir));
            let Some(activity) = self.wait_for_silence(&bucket).await else { return std::future::pending().await };
            self.forbid_bootstrap(format!("restoring from the archive {location}"));
            match self.restore_unless_overtaken(&bucket, activity).await {
                Ok(true) => return,
                Ok(false) => {
                    log::warn!("discarding the restored data, because the old cluster is no longer known to be silent")
                }
                Err(error) => {
                    self.forbid_bootstrap(format!("the automatic restore failed: {error}"));
                    if !matches!(error, RestoreError::Archive { source: ArchiveError::Unavailable(_), .. }) {
                        sleep(RETRY_DELAY).await;
                    }
                }
            }
        }
    }

    /// Waits until this node should restore the archive. Returns `None` once the node has a cluster.
    async fn wait_for_silence(&self, bucket: &Arc<Bucket>) -> Option<Activity> {
        let mut last_change = (None, Instant::now());
        while self.storage.cluster_id().is_none() {
            let activity = self.observe_old_cluster(bucket).await;
            if activity != last_change.0 {
                last_change = (activity, Instant::now());
            }
            if activity.is_some() {
                let location = &bucket.location;
                if last_change.1.elapsed() < REQUIRED_SILENCE {
                    self.forbid_bootstrap(format!(
                        "the archive {location} will be restored once its cluster has been silent for two minutes"
                    ));
                } else if let Some(name) = self.live_node_with_lower_id() {
                    self.forbid_bootstrap(format!("waiting for {name} to restore the archive {location}; see its log"));
                } else {
                    return activity;
                }
            }
            // The wait for a person can take days, and stores charge for requests.
            sleep((last_change.1.elapsed() / 40).clamp(POLL_INTERVAL, HEARTBEAT_INTERVAL)).await;
        }
        None
    }

    /// Returns the old cluster's last activity, or sets the verdict if something else prevents a restore.
    async fn observe_old_cluster(&self, bucket: &Arc<Bucket>) -> Option<Activity> {
        let location = &bucket.location;
        let newest = Catalog::read(bucket, &self.context.secrets()).await.and_then(|it| it.choose(Target::LATEST));
        let has_other_source = self.storage.cluster_id().is_some()
            || self.find_peer_obstacle().await.or_else(|| self.describe_wait_for_restored_peer()).is_some();
        // A former member has quarantined data, which may be newer than the archive.
        let may_restore = self.context.flags.archive.restore_if_empty
            && !self.context.with_identity(|identity| identity.must_rejoin_cluster()).await;
        match newest {
            Err(ArchiveError::Empty) => self.set_archive_verdict(ArchiveVerdict::Allows),
            _ if has_other_source => self.set_archive_verdict(ArchiveVerdict::Pending),
            Err(error) => self.forbid_bootstrap(format!(
                "this node is empty, and does not bootstrap while it cannot use the archive {location}: {error}"
            )),
            Ok(newest) if may_restore => return Some((newest.timeline.id, newest.manifest.id, newest.last_index())),
            Ok(newest) => self.forbid_bootstrap(format!(
                "this node is empty, but the archive has the data of cluster {}. Start that cluster's nodes. If their \
                 disks are lost, stop this node, run `muster restore {location} --data-dir {}`, and start it again. \
                 For a new, empty cluster, use another --archive",
                newest.timeline.id.cluster,
                self.context.flags.data_dir.display()
            )),
        }
        None
    }

    /// Restores the archive, and returns whether the old cluster has stayed silent, so that the data may be used.
    async fn restore_unless_overtaken(&self, bucket: &Arc<Bucket>, activity: Activity) -> Result<bool, RestoreError> {
        let (location, context) = (bucket.location.clone(), self.context.clone());
        let dir = &self.context.flags.data_dir;
        let failed = |source| RestoreError::DataDir { dir: dir.clone(), source };
        let staging = world::spawn_blocking(move || {
            restore::stage_archive(&location, &context.secrets(), &PointFlags::default(), &context.flags)
        });
        let StagedRestore { data, description, .. } = staging.await.map_err(|error| failed(error.into()))??;
        if self.observe_old_cluster(bucket).await != Some(activity) {
            return Ok(false);
        }
        run_blocking_in_place(|| data.write_marker_file(dir)).map_err(failed)?;
        log::warn!(event = "archive_restored"; "restored {}: {}", bucket.location, description.replace('\n', " "));
        Ok(true)
    }

    fn live_node_with_lower_id(&self) -> Option<String> {
        let member_list = self.gossip.members.borrow();
        let (_, lowest) = member_list.members.range(..self.gossip.cluster.id()).find(|(_, it)| it.state.is_live())?;
        Some(lowest.metadata.name.clone())
    }

    fn forbid_bootstrap(&self, reason: String) {
        self.set_archive_verdict(ArchiveVerdict::Forbids(reason));
    }

    fn set_archive_verdict(&self, verdict: ArchiveVerdict) {
        let previous = std::mem::replace(&mut *self.archive_verdict.lock(), verdict.clone());
        match (previous, verdict) {
            _ if self.storage.cluster_id().is_some() => {}
            (_, ArchiveVerdict::Forbids(reason)) => self.report_wait_reason(reason),
            (ArchiveVerdict::Forbids(_), _) => drop(self.join_wait_reason.send_replace(None)),
            _ => {}
        }
    }
}
