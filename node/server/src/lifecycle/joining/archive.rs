//! Watches the archive of an empty node, and restores it for `--restore-if-empty`.
//!
//! ```text
//! no member responds, and the archive does not change ── 2 min ──> restore ── still so? ──> restart, and bootstrap
//! ```
//!
//! Only the live node with the lowest id restores. It keeps running as an empty node meanwhile, so that the old cluster
//! can still admit it. From the restart on, the rules are those of `muster restore`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::world;
use muster_common::archive::PointFlags;
use muster_store::datadir::restored::RestoredData;
use muster_store::model::archive::TimelineId;
use muster_store::threads::run_blocking_in_place;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::ClusterJoiner;
use super::decision::{ArchiveState, AutoRestore};
use crate::admin::readiness::WaitKind;
use crate::archive::{ArchiveError, Bucket, Catalog, HEARTBEAT_INTERVAL, REQUIRED_SILENCE, Target, UploadId};
use crate::members::context::Mode;
use crate::offline::restore::{self, ArchivePlan, RestoreError};

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The pause after a failed restore. It is long, because each attempt may download all data.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// The archive of an empty node.
pub(super) struct ArchiveWatcher<'a> {
    joiner: &'a ClusterJoiner,
    bucket: Arc<Bucket>,
    seen: Mutex<Seen>,
}

struct Seen {
    contents: Contents,
    read_at: Instant,
    /// When the archive last changed, or another node last stood in the way of a restore.
    silent_since: Instant,
    /// The error of the last restore, and when to try again.
    failure: Option<(String, Instant)>,
}

#[derive(Clone, PartialEq)]
enum Contents {
    Unread,
    Empty,
    Unusable(String),
    /// The newest timeline, manifest and log index. A live cluster changes at least one of them every minute.
    Data(TimelineId, UploadId, u64),
}

impl<'a> ArchiveWatcher<'a> {
    /// Returns `None` if the node has no archive, is not empty, or is a read replica.
    pub(super) fn new(joiner: &'a ClusterJoiner) -> Option<Self> {
        let location = joiner.context.flags.archive.location.clone()?;
        if !matches!(joiner.context.mode, Mode::New | Mode::Rejoining) || joiner.context.flags.replica {
            return None;
        }
        let now = Instant::now();
        let seen = Seen { contents: Contents::Unread, read_at: now, silent_since: now, failure: None };
        let this = Self { joiner, bucket: Bucket::new(location), seen: Mutex::new(seen) };
        this.discard_unfinished_restore();
        Some(this)
    }

    /// Keeps reading the archive. This runs beside the decisions, because a request can take minutes to fail.
    pub(super) async fn run(&self) -> Infallible {
        loop {
            let contents = self.read_contents().await;
            let silence = {
                let mut seen = self.seen.lock();
                seen.read_at = Instant::now();
                if seen.contents != contents {
                    seen.silent_since = seen.read_at;
                    seen.contents = contents;
                }
                seen.silent_since.elapsed()
            };
            // The wait for a person can take days, and stores charge for requests.
            sleep((silence / 40).max(POLL_INTERVAL).min(HEARTBEAT_INTERVAL)).await;
        }
    }

    /// Starts the required silence over, because another node may have the data.
    pub(super) fn reset_silence(&self) {
        self.seen.lock().silent_since = Instant::now();
    }

    /// Returns the cluster whose data the archive has.
    pub(super) fn cluster(&self) -> Option<Uuid> {
        if let Contents::Data(timeline, ..) = &self.seen.lock().contents { Some(timeline.cluster) } else { None }
    }

    pub(super) fn state(&self) -> ArchiveState {
        let seen = self.seen.lock();
        let cluster = match &seen.contents {
            Contents::Unread => return ArchiveState::Unread,
            Contents::Empty => return ArchiveState::Empty,
            Contents::Unusable(error) => return ArchiveState::Unusable(error.clone()),
            Contents::Data(timeline, ..) => timeline.cluster,
        };
        let restore = match &seen.failure {
            _ if !self.joiner.context.flags.archive.restore_if_empty => AutoRestore::Off,
            Some((error, retry_at)) if Instant::now() < *retry_at => AutoRestore::Failed(error.clone()),
            _ if seen.read_at < seen.silent_since + REQUIRED_SILENCE => AutoRestore::TooEarly,
            _ => self.live_node_with_lower_id().map_or(AutoRestore::Due, AutoRestore::ByOtherNode),
        };
        ArchiveState::HasData(cluster, restore)
    }

    /// Restores the archive, and returns whether the node must now restart with the restored data.
    pub(super) async fn restore(&self) -> bool {
        let location = &self.bucket.location;
        self.joiner.report_wait(WaitKind::Archive.because(format!("restoring from the archive {location}")));
        match self.restore_unless_overtaken().await {
            Ok(true) => return true,
            Ok(false) => {
                log::warn!("discarding the restored data, because the old cluster is no longer known to be silent")
            }
            Err(error) => {
                let is_outage = matches!(error, RestoreError::Archive { source: ArchiveError::Unavailable(_), .. });
                let delay = if is_outage { REQUIRED_SILENCE } else { RETRY_DELAY };
                self.seen.lock().failure = Some((error.to_string(), Instant::now() + delay));
            }
        }
        self.reset_silence();
        self.discard_unfinished_restore();
        false
    }

    /// Restores the archive, and returns whether the old cluster has stayed silent, so that the data may be used.
    async fn restore_unless_overtaken(&self) -> Result<bool, RestoreError> {
        let before = self.seen.lock().contents.clone();
        let (location, context) = (self.bucket.location.clone(), self.joiner.context.clone());
        let dir = &self.joiner.context.flags.data_dir;
        let failed = |source| RestoreError::DataDir { dir: dir.clone(), source };
        run_blocking_in_place(|| RestoredData::claim_work_dirs(dir)).map_err(failed)?;
        let node = self.joiner.gossip.cluster.id();
        let loading = world::spawn_blocking(move || {
            let plan = ArchivePlan::after_silence(&location, &context.secrets());
            let plan = plan.map_err(|error| RestoreError::archive(&location, error))?;
            restore::load_archive(&location, plan, node, &context.flags)
        });
        let loaded = loading.await.map_err(|error| failed(error.into()))??;
        if self.read_contents().await != before
            || self.joiner.find_obstacle(&self.joiner.probe_seeds(self.cluster()).await).is_some()
            || self.joiner.storage.cluster_id().is_some()
        {
            return Ok(false);
        }
        run_blocking_in_place(|| loaded.stage(dir)).map_err(failed)?;
        let description = loaded.description.replace('\n', " ");
        log::warn!(event = "archive_restored"; "restored {}: {description}", self.bucket.location);
        Ok(true)
    }

    async fn read_contents(&self) -> Contents {
        let catalog = Catalog::read(&self.bucket, &self.joiner.context.secrets()).await;
        match catalog.and_then(|catalog| catalog.choose(Target::LATEST, &PointFlags::default())) {
            Ok(newest) => Contents::Data(newest.timeline.id, newest.manifest.id, newest.last_index()),
            Err(ArchiveError::Empty) => Contents::Empty,
            Err(error) => Contents::Unusable(error.to_string()),
        }
    }

    /// Deletes the files of a restore that was interrupted or overtaken. They only take up space.
    fn discard_unfinished_restore(&self) {
        let _: Result<_, _> = run_blocking_in_place(|| RestoredData::discard(&self.joiner.context.flags.data_dir));
    }

    fn live_node_with_lower_id(&self) -> Option<String> {
        let gossip = &self.joiner.gossip;
        let member_list = gossip.members.borrow();
        let (_, lowest) = member_list
            .members
            .range(..gossip.cluster.id())
            .find(|(_, it)| it.state.is_live() && !it.metadata.is_read_replica)?;
        Some(lowest.metadata.name.clone())
    }
}
