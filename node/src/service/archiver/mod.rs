//! The archiver keeps [the archive](crate::archive) current. The leader uploads, and the other nodes check that they
//! could take over.
//!
//! ```text
//! elected ──> `succession`: wait if the archive may belong to another live cluster
//!         ──> `takeover`: continue the timeline, or begin a new one
//!         ──> `uploader`: a segment each second ─┬─ `audit`: each minute, check a restore, and write a manifest
//!                                                └─ `snapshots`, and `retention`
//! ```
//!
//! - Nothing waits for the archiver, except a shutdown for a few seconds.
//! - It buffers nothing, but reads from the Raft log. If an outage outlasts that log, a new timeline begins.

mod audit;
mod commands;
mod retention;
mod snapshots;
mod status;
mod succession;
mod takeover;
mod uploader;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_cluster::keyring::Keyring;
use muster_cluster::world;
use muster_store::model::ClusterOperation;
use muster_store::model::archive::{ArchiveCursor, Succession};
use muster_store::storage::Storage;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::status::collect_metrics;
use self::status::{Progress, Task};
use crate::archive::{ArchiveError, Bucket, HEARTBEAT_INTERVAL, RestorePoint, Timeline, UploadId};
use crate::flags::ArchiveLocation;
use crate::members::context::NodeContext;
use crate::raft::{ClusterView, Replication};
use crate::service::kv::Keyspace;
use crate::service::ring::Ring;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The timeout for a read or write through Raft.
const RAFT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping node tries to upload the last writes. Docker kills a container after ten seconds.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping leader waits for its last heartbeat.
const LAST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often some follower checks its access to the archive.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(1_200);
/// How long the leader may take to create a timeline that it has announced.
const CREATION_DELAY: Duration = Duration::from_secs(2);

/// Uploads this cluster's data to its archive.
#[derive(Debug)]
pub(crate) struct Archiver {
    bucket: Arc<Bucket>,
    context: NodeContext,
    view: Arc<ClusterView>,
    replication: Arc<Replication>,
    keyspace: Arc<Keyspace>,
    ring: Arc<Ring>,
    storage: Arc<Storage>,
    progress: Mutex<Progress>,
    /// Whether this node has been the leader since it started.
    has_led: AtomicBool,
    /// The last manifest that this node has tried to write.
    last_manifest: Mutex<UploadId>,
    /// Asks for a heartbeat now.
    heartbeat_requested: Notify,
    /// Signals that a requested heartbeat is written, or that the timeline has ended.
    heartbeat_finished: Notify,
}

impl Archiver {
    pub(crate) fn new(
        location: ArchiveLocation,
        context: &NodeContext,
        replication: &Arc<Replication>,
        keyspace: &Arc<Keyspace>,
        ring: &Arc<Ring>,
        storage: &Arc<Storage>,
    ) -> Self {
        Self {
            bucket: Bucket::new(location),
            view: replication.view.clone(),
            context: context.clone(),
            replication: replication.clone(),
            keyspace: keyspace.clone(),
            ring: ring.clone(),
            storage: storage.clone(),
            progress: Mutex::default(),
            has_led: AtomicBool::new(false),
            last_manifest: Mutex::default(),
            heartbeat_requested: Notify::new(),
            heartbeat_finished: Notify::new(),
        }
    }

    pub(crate) async fn run(&self) -> Infallible {
        let mut leadership = self.view.subscribe_leadership();
        let me = Some(self.view.me());
        loop {
            tokio::select! {
                Ok(_) = leadership.wait_for(|now| now.leader == me) => {}
                never = self.check_access() => return never,
            }
            self.has_led.store(true, Ordering::Relaxed);
            *self.progress.lock() = Progress::of_new_leader(self.view.clock.now());
            let term = self.view.term();
            tokio::select! {
                biased;
                Ok(_) = leadership.wait_for(|now| now.leader != me || now.term != term) => {}
                never = self.upload() => return never,
                never = self.record_outages() => return never,
            }
            *self.progress.lock() = Progress::default();
        }
    }

    /// Writes one more heartbeat while this node still leads. Otherwise a copy of the cluster that has written to the
    /// archive since the last heartbeat would pass for this cluster's successor.
    pub(crate) async fn check_before_stop(&self) {
        if self.progress.lock().snapshot.is_some() && !self.has_error(Task::Log) && !self.has_error(Task::Heartbeat) {
            let finished = self.heartbeat_finished.notified();
            self.heartbeat_requested.notify_one();
            let _: Result<_, _> = timeout(LAST_HEARTBEAT_TIMEOUT, finished).await;
        }
    }

    /// Uploads the last writes of a stopping node. This needs no quorum, because the other nodes may be stopping too.
    pub(crate) async fn flush(&self) {
        // Every acknowledged write was applied by the node that was leading at the time.
        if !self.has_led.load(Ordering::Relaxed) {
            return;
        }
        let error = match timeout(FLUSH_TIMEOUT, self.upload_remaining_log()).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {FLUSH_TIMEOUT:?}"),
        };
        log::warn!(event = "archive_failed", error; "the archive may lack the last writes, so keep this disk: {error}");
    }

    async fn upload(&self) -> Infallible {
        loop {
            let Some(uploader) = self.retry(Task::Log, || self.take_over()).await else {
                self.wait_for_succession().await;
                continue;
            };
            self.report(Task::Succession, None);
            let reason = uploader.run().await;
            log::warn!(event = "archive_timeline", reason; "cannot continue the archive's timeline: {reason}");
            self.progress.lock().start_over(self.view.clock.now());
            self.heartbeat_finished.notify_waiters();
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until it is worth asking again whether this cluster may write to the archive.
    async fn wait_for_succession(&self) {
        // This cluster has written nothing that a rotation of the secret could lock away.
        self.progress.lock().secrets = self.context.secrets().entry_names();
        let before = self.succession();
        let mut configuration = self.view.subscribe_configuration();
        let changed = configuration.wait_for(|now| Succession::from_configuration(now) != before);
        let _: Result<_, _> = timeout(HEARTBEAT_INTERVAL / 4, changed).await;
    }

    /// Checks that this node can read the leader's timeline, which proves that both use the same archive.
    async fn check_access(&self) -> Infallible {
        let mut configuration = self.view.subscribe_configuration();
        loop {
            let checked = self.cursor().map(|cursor| cursor.timeline);
            sleep(CREATION_DELAY).await;
            self.retry(Task::Access, || self.open_leaders_timeline()).await;
            let nodes = self.view.voters().len() + self.view.learners().len();
            let changed =
                configuration.wait_for(|now| ArchiveCursor::from_configuration(now).map(|it| it.timeline) != checked);
            let _: Result<_, _> = timeout(ACCESS_CHECK_INTERVAL * nodes.max(1) as u32, changed).await;
        }
    }

    async fn open_leaders_timeline(&self) -> Result<(), ArchiveError> {
        let Some(cursor) = self.cursor() else { return Ok(()) };
        match Timeline::open(self.bucket.clone(), cursor.timeline, &self.context.secrets()).await {
            Err(ArchiveError::Missing(_)) => {
                Err(ArchiveError::local("the leader's uploads are not there; all nodes must share the same archive"))
            }
            result => result.map(drop),
        }
    }

    /// Repeats `attempt` until it succeeds. Meanwhile, the node's status shows the last error.
    async fn retry<T, F: Future<Output = Result<T, ArchiveError>>>(&self, task: Task, attempt: impl Fn() -> F) -> T {
        let mut delay = POLL_INTERVAL;
        loop {
            let result = attempt().await;
            self.report(task, result.as_ref().err());
            if let Ok(value) = result {
                return value;
            }
            sleep(delay).await;
            delay = MAX_RETRY_DELAY.min(delay * 2);
        }
    }

    /// Waits until this node has applied all committed entries. Fails unless it is still the leader.
    async fn confirm_leadership(&self) -> Result<(), ArchiveError> {
        self.keyspace.ensure_linearizable(Instant::now() + RAFT_TIMEOUT).await?;
        if self.view.is_active_leader() { Ok(()) } else { Err(ArchiveError::NotLeader) }
    }

    /// Writes a replicated setting. Fails unless this node is still the leader.
    async fn configure(&self, name: &str, value: String) -> Result<(), ArchiveError> {
        let write = ClusterOperation::Configure { name: name.to_owned(), value };
        match self.replication.proposer.propose_as_leader(vec![write.into()], Instant::now() + RAFT_TIMEOUT).await {
            Ok(_) => Ok(()),
            Err(_) => Err(ArchiveError::NotLeader),
        }
    }

    fn cursor(&self) -> Option<ArchiveCursor> {
        ArchiveCursor::from_configuration(&self.view.subscribe_configuration().borrow())
    }

    /// Returns the index of the last applied entry, and the store's current revision and time.
    fn applied(&self) -> (u64, RestorePoint) {
        let time = self.view.clock.now().as_secs();
        let progress = *self.storage.state().subscribe_progress().borrow();
        (progress.applied.unwrap_or_default().index, RestorePoint { revision: progress.revision, time })
    }
}

/// Whether a timeline's encryption fits a cluster with these secrets.
fn has_matching_encryption(timeline: &Timeline, secrets: &Keyring) -> bool {
    timeline.is_encrypted == secrets.encryption_key().is_some()
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ArchiveError> + Send + 'static,
) -> Result<T, ArchiveError> {
    world::spawn_blocking(work).await.map_err(ArchiveError::local)?
}
