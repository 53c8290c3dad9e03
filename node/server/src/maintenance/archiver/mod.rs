//! The archiver keeps [the archive](crate::archive) current. The leader uploads, and the other nodes check that they
//! could take over.
//!
//! ```text
//! facts ──> `core` ──> jobs: `takeover` and `succession`, `uploader`, `snapshots`, `ring`, `audit`, `retention`, `rotation`
//!             ^─────────┘ results and findings
//! ```
//!
//! - Nothing waits for the archiver, except a shutdown for a few seconds (`stop`).
//! - It buffers nothing, but reads from the Raft log. If an outage outlasts that log, a new timeline begins.

mod audit;
mod core;
mod retention;
mod ring;
mod rotation;
mod snapshots;
mod status;
mod stop;
mod succession;
mod takeover;
#[cfg(test)]
mod tests;
mod uploader;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use muster_api::archive::ArchiveStatus;
use muster_cluster::keyring::Keyring;
use muster_cluster::world;
use muster_replication::raft::{ClusterView, Replication};
use muster_store::model::archive::{ArchiveCursor, SuccessionState};
use muster_store::model::{ClusterOperation, records};
use muster_store::storage::Storage;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use self::core::{Core, Facts, Finding, Job, POLL_INTERVAL, State};
use self::status::Problem;
pub(crate) use self::status::collect_metrics;
use self::stop::StopProgress;
use self::uploader::{SEGMENT_BYTES, Uploader};
use crate::archive::{ArchiveError, Bucket, RestorePoint, Timeline, UploadId};
use crate::flags::ArchiveFlags;
use crate::members::context::{Mode, NodeContext};
use crate::service::kv::Keyspace;
use crate::service::ring::Ring;

/// How often a follower looks for a new timeline.
const FOLLOWER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for a read or write through Raft.
const RAFT_TIMEOUT: Duration = Duration::from_secs(5);

/// What a successful job returns.
#[derive(Default)]
struct Outcome<'a> {
    finding: Option<Finding>,
    /// After a takeover, the uploader for the later jobs.
    uploader: Option<Uploader<'a>>,
}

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
    core: Mutex<Core>,
    /// The messages and details for the operator. No decision depends on them.
    problems: Mutex<BTreeMap<Problem, String>>,
    details: Mutex<ArchiveStatus>,
    /// Whether this node has been the leader since it started.
    has_led: AtomicBool,
    /// Whether a secret that the cluster has dropped may open what this leader uploads.
    uses_old_key: AtomicBool,
    /// The last manifest that this node has tried to write.
    last_manifest: Mutex<UploadId>,
    core_changed: Notify,
    stop: Mutex<StopProgress>,
}

impl Archiver {
    /// Returns `None` without `--archive`, and for an isolated copy.
    pub(crate) fn new(
        context: &NodeContext,
        replication: &Arc<Replication>,
        keyspace: &Arc<Keyspace>,
        ring: &Arc<Ring>,
        storage: &Arc<Storage>,
    ) -> Option<Self> {
        Some(Self {
            bucket: Bucket::new(context.flags.archive.location.clone().filter(|_| context.mode != Mode::Isolated)?),
            view: replication.view.clone(),
            context: context.clone(),
            replication: replication.clone(),
            keyspace: keyspace.clone(),
            ring: ring.clone(),
            storage: storage.clone(),
            core: Mutex::default(),
            problems: Mutex::default(),
            details: Mutex::default(),
            has_led: AtomicBool::new(false),
            uses_old_key: AtomicBool::new(false),
            last_manifest: Mutex::default(),
            core_changed: Notify::new(),
            stop: Mutex::default(),
        })
    }

    /// Passes facts and results to the core, and runs the jobs that it asks for.
    pub(crate) async fn run(&self) -> Infallible {
        let mut leadership = self.view.subscribe_leadership();
        let mut uploader = None;
        let mut jobs = FuturesUnordered::new();
        loop {
            let facts = self.observe(uploader.as_deref());
            let leads = facts.leading_term.is_some();
            self.has_led.fetch_or(leads, Ordering::Relaxed);
            if self.core.lock().handle_facts(Instant::now(), facts) {
                jobs.clear();
                uploader = None;
                self.reset_status();
                self.uses_old_key.fetch_and(leads, Ordering::Relaxed);
            }
            while let Some(job) = self.core.lock().poll_job(Instant::now(), self.flags()) {
                let uploader = uploader.clone();
                jobs.push(async move { (job, self.run_job(job, uploader.as_deref()).await) });
            }
            tokio::select! {
                biased;
                Ok(()) = leadership.changed() => {}
                () = self.core_changed.notified() => {}
                Some((job, result)) = jobs.next() => {
                    if let Ok(Outcome { finding: Some(finding), .. }) = result {
                        self.report_finding(finding);
                    }
                    self.core.lock().handle_result(Instant::now(), job, result.as_ref().err());
                    self.report(job, result.as_ref().err());
                    uploader = result.ok().and_then(|outcome| outcome.uploader).map(Arc::new).or(uploader);
                }
                () = sleep(if leads { POLL_INTERVAL } else { FOLLOWER_POLL_INTERVAL }) => {}
            }
        }
    }

    /// Whether this leader waits because the archive may belong to another live cluster.
    pub(crate) fn waits_for_predecessor(&self) -> bool {
        // The core learns of `muster archive resume` only at its next poll.
        let is_permitted = self.succession().is_some_and(|it| it.state == SuccessionState::Permitted);
        !is_permitted && self.core.lock().state() == State::Waiting
    }

    fn observe(&self, uploader: Option<&Uploader<'_>>) -> Facts {
        let leadership = *self.view.subscribe_leadership().borrow();
        let end = uploader.map(|uploader| *uploader.end.borrow());
        let requested = records::ARCHIVE_SNAPSHOT_AFTER.get_valid(&self.view.configuration());
        Facts {
            leading_term: (leadership.leader == Some(self.view.me()) && !self.view.is_fenced())
                .then_some(leadership.term),
            nodes: (self.view.voters().len() + self.view.learners().len()) as u32,
            wall_clock: self.view.clock.now(),
            version: self.view.cluster_version(),
            timeline: self.cursor().map(|cursor| cursor.timeline),
            succession: self.succession(),
            secret_names: self.context.secrets().entry_names(),
            end: end.unwrap_or_default(),
            has_full_segment: end.is_some_and(|end| self.storage.log().bytes_after_index(end.index) >= SEGMENT_BYTES),
            has_outage: records::ARCHIVE_BEHIND_SINCE.get_valid(&self.view.configuration()).is_some(),
            has_ring: self.has_ring(),
            ring_save_requests: self.ring.count_save_requests(),
            snapshot_wanted_after: self.divergences().iter().map(|it| it.index).chain(requested).max(),
        }
    }

    /// Makes one attempt at a job.
    async fn run_job(&self, job: Job, uploader: Option<&Uploader<'_>>) -> Result<Outcome<'_>, ArchiveError> {
        if job != Job::RecordOutage {
            self.check_records()?;
        }
        let uploader = uploader.ok_or(ArchiveError::NotLeader);
        match job {
            Job::TakeOver => return self.take_over().await,
            Job::Announce => {
                let uploader = uploader?;
                uploader.announce_stand_in().await?;
                uploader.announce().await?;
                self.finish_succession().await?;
            }
            Job::Log => return Ok(Outcome { finding: uploader?.upload_log().await?, uploader: None }),
            Job::Snapshot => uploader?.upload_snapshot().await?,
            Job::Heartbeat => uploader?.write_heartbeat().await?,
            Job::Secrets => uploader?.update_secrets().await?,
            Job::Retention => uploader?.apply_retention().await?,
            Job::Ring => {
                let uploader = uploader?;
                if uploader.with_stand_in(|old| async move { old.save_ring().await }).await?.is_none() {
                    uploader.save_ring().await?;
                }
            }
            Job::RecordOutage => self.record_outage().await,
            Job::CheckAccess => self.open_leaders_timeline().await?,
        }
        Ok(Outcome::default())
    }

    /// Passes a finding to the core. A job calls this itself only if the other jobs must not wait for its result.
    fn report_finding(&self, finding: Finding) {
        self.core.lock().handle_finding(Instant::now(), finding);
    }

    /// Gives up the timeline, and waits until the driver cancels the calling job.
    async fn end_timeline<T>(&self, finding: Finding, reason: &str) -> T {
        log::warn!(event = "archive_timeline", reason; "cannot continue the archive's timeline: {reason}");
        self.report_finding(finding);
        self.core_changed.notify_one();
        std::future::pending().await
    }

    fn has_ring(&self) -> bool {
        !self.ring.layout().slots.is_empty()
    }

    fn flags(&self) -> &ArchiveFlags {
        &self.context.flags.archive
    }

    /// Checks that this node can read the leader's timeline, which proves that both use the same archive.
    async fn open_leaders_timeline(&self) -> Result<(), ArchiveError> {
        let Some(cursor) = self.cursor() else { return Ok(()) };
        match Timeline::open(self.bucket.clone(), cursor.timeline, &self.context.secrets()).await {
            Err(ArchiveError::Missing(_)) => {
                Err(ArchiveError::local("the leader's uploads are not there; all nodes must share the same archive"))
            }
            result => result.map(drop),
        }
    }

    /// Waits until this node has applied all committed entries. Fails unless it is still the leader.
    async fn confirm_leadership(&self) -> Result<(), ArchiveError> {
        self.keyspace.ensure_linearizable(Instant::now() + RAFT_TIMEOUT).await?;
        if self.view.is_active_leader() { Ok(()) } else { Err(ArchiveError::NotLeader) }
    }

    /// Writes a replicated record. Fails unless this node is still the leader.
    async fn configure(&self, write: ClusterOperation) -> Result<(), ArchiveError> {
        match self.replication.proposer.propose_as_leader(vec![write.into()], Instant::now() + RAFT_TIMEOUT).await {
            Ok(_) => Ok(()),
            Err(_) => Err(ArchiveError::NotLeader),
        }
    }

    /// Fails if this cluster cannot tell where, or whether, it may write.
    fn check_records(&self) -> Result<(), records::MalformedRecord> {
        records::ARCHIVE_CURSOR.check(&self.view.configuration())?;
        records::ARCHIVE_SUCCESSION.check(&self.view.configuration())
    }

    fn cursor(&self) -> Option<ArchiveCursor> {
        records::ARCHIVE_CURSOR.get_valid(&self.view.configuration())
    }

    /// Returns the index of the last applied entry, and the store's current revision and time.
    pub(crate) fn applied(&self) -> (u64, RestorePoint) {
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
