//! The Raft-replicated keyspace (`/kv`), shared by all client protocols. This file holds what writes, reads and leases
//! have in common: checks of this node's state, and retries while there is no leader.

mod arrivals;
mod kept;
mod key_ttl;
mod leases;
mod reads;
mod retention;
mod writes;

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use muster_api::session::Session;
use muster_cluster::world;
use muster_common::tasks;
pub use muster_replication::clock::ClusterClock;
use muster_replication::raft::{ClusterView, Eligibility, LeaderRefusal, Leases, Proposer, ReadIndex, Replication};
use muster_store::disk::reads::DiskReads;
use muster_store::log::Log;
use muster_store::model::auth::users::Users;
use muster_store::model::{ClusterOperation, ClusterVersion, ReadError, WriteError, settings};
use muster_store::rows::History;
use muster_store::state::{ApplyProgress, State};
use muster_store::storage::Storage;
use muster_store::trace;
use muster_store::trace::Phase;
use muster_store::watch::Watches;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use uuid::Uuid;

use crate::service::kv::arrivals::RevisionWaiters;
use crate::service::kv::retention::LogTimeEstimate;

/// The delay before retrying a request that the leader refused or never received.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The retry delay grows by [`RETRY_DELAY`] for every 256 waiting requests, up to [`MAX_RETRY_DELAY`]. Otherwise,
/// thousands of requests retrying every 20 ms would slow down the election that they are waiting for.
const WAITERS_PER_STEP: u32 = 256;
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long reads, writes and lock cleanups may go on after shutdown has begun. The client port closes after two
/// seconds, and must be able to send their errors first.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(1_800);

/// How often the leader checks whether it may raise the cluster version.
const VERSION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for one attempt to raise the cluster version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);

/// This node's interface to the Raft-replicated keyspace (`/kv`).
#[derive(Debug)]
pub struct Keyspace {
    view: Arc<ClusterView>,
    proposer: Proposer,
    reads: ReadIndex,
    leases: Leases,
    watches: Arc<Watches>,
    log: Arc<Log>,
    state: Arc<State>,
    disk: Arc<DiskReads<State>>,
    progress: watch::Receiver<ApplyProgress>,
    /// Whether this node had data when it started.
    had_data: bool,
    /// Set when shutdown begins or the node is fenced. Streams and long waits then end with this error.
    closed: watch::Sender<Option<ReadError>>,
    /// When the grace period of a shutdown ends.
    grace_end: OnceLock<Instant>,
    /// The tasks that undo the effects of cancelled lock requests. They run on `runtime`, which outlives the threads of
    /// the client port.
    cleanups: TaskTracker,
    runtime: Handle,
    /// This node's own retry session. A client write that has neither a session nor an idempotency key gets a sequence
    /// number from it, so that the node can retry the write without applying it twice.
    session: Arc<Session>,
    revision_waiters: RevisionWaiters,
    log_time: Arc<LogTimeEstimate>,
    /// The number of requests that are waiting to retry.
    retrying: AtomicU32,
    _tasks: [AbortOnDropHandle<()>; 5],
}

impl Keyspace {
    /// Creates the keyspace and starts its background tasks. Must be called within a tokio runtime.
    pub(crate) fn new(replication: &Replication, storage: &Storage) -> Self {
        let state = storage.state().clone();
        let watches = Arc::new(Watches::new(state.clone()));
        let log_time = Arc::new(LogTimeEstimate::default());
        let retention = retention::enforce_history_limits(
            replication.view.clone(),
            replication.proposer.clone(),
            state.clone(),
            storage.subscribe_disk_state(),
            log_time.clone(),
        );
        let upgrade = raise_cluster_version_when_ready(replication.view.clone(), replication.proposer.clone());
        let disk = DiskReads::new(state.clone());
        let forgetting =
            kept::forget_deleted_keys(replication.view.clone(), replication.proposer.clone(), disk.clone());
        let closed = watch::Sender::new(None);
        let fencing = close_when_fenced(replication.guard.eligibility(), closed.clone());
        let tasks = [
            tasks::spawn(watches.clone().run_dispatcher()),
            tasks::spawn(retention),
            tasks::spawn(forgetting),
            tasks::spawn(upgrade),
            tasks::spawn(fencing),
        ];
        let progress = state.subscribe_progress();
        let arrivals = RevisionWaiters::start(progress.clone());
        let had_data = progress.borrow().applied.is_some();
        Self {
            view: replication.view.clone(),
            proposer: replication.proposer.clone(),
            reads: replication.reads.clone(),
            leases: replication.leases.clone(),
            watches,
            _tasks: tasks.map(AbortOnDropHandle::new),
            disk,
            log: storage.log().clone(),
            state,
            progress,
            had_data,
            closed,
            grace_end: OnceLock::new(),
            cleanups: TaskTracker::new(),
            runtime: Handle::current(),
            session: Session::new(world::uuid().as_u128()),
            revision_waiters: arrivals,
            log_time,
            retrying: AtomicU32::new(0),
        }
    }

    /// Records that a client uses this node, which then watches its disk closely.
    pub fn record_client_activity(&self) {
        self.log.record_disk_use();
    }

    /// Returns the revision for the header of a response whose body was read earlier. It is never older than that body.
    pub fn revision_for_response(&self) -> u64 {
        self.state.newest_revision()
    }

    /// Returns the last revision that this node has applied. A read may have seen a later one already, so the header of
    /// a response needs [`Self::revision_for_response`].
    pub fn revision(&self) -> u64 {
        self.progress.borrow().revision
    }

    /// Returns the range of revisions that this node's history covers.
    pub fn history_range(&self) -> History {
        self.progress.borrow().history
    }

    /// Returns the cluster version that this node has applied.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.view.cluster_version()
    }

    /// Returns for how much longer a revert has paused the history's retention.
    pub(crate) fn retention_pause_left(&self) -> Option<Duration> {
        let applied_ms = self.progress.borrow().log_time_ms;
        settings::retention_pause_left(&self.view.configuration(), self.log_time.now_ms(applied_ms))
    }

    /// Returns the leader, if this node has heard from it recently.
    pub fn leader(&self) -> Option<Uuid> {
        self.view.leader()
    }

    /// Returns an upper bound on the duration of a normal election.
    pub fn election_time(&self) -> Duration {
        self.view.timeouts.contact_gap()
    }

    /// Returns the cluster's wall-clock time.
    pub fn clock(&self) -> &Arc<ClusterClock> {
        &self.view.clock
    }

    /// Subscribes to changes of the users and roles.
    pub fn subscribe_users(&self) -> watch::Receiver<Arc<Users>> {
        self.state.subscribe_users()
    }

    /// Returns the number of open watches.
    pub fn watch_count(&self) -> usize {
        self.watches.count()
    }

    /// Returns an error if this node has never caught up with the cluster, because every key would appear to be
    /// missing. Also fails if it has diverged from the leader. Otherwise the node may serve local reads, no matter how
    /// long it was down.
    pub fn check_has_data(&self) -> Result<(), ReadError> {
        self.view.check_not_diverged()?;
        if self.had_data || self.reads.has_caught_up() || self.view.is_active_leader() {
            return Ok(());
        }
        Err(ReadError::NotReady("this node has not received the cluster's data yet; use another node".to_owned()))
    }

    /// Returns whether this node has caught up with a leader since it started.
    pub fn has_caught_up(&self) -> bool {
        self.reads.has_caught_up()
    }

    /// Fails if this node is fenced, because another cluster has replaced its cluster.
    pub fn check_not_fenced(&self) -> Result<(), ReadError> {
        self.view.check_not_fenced()
    }

    /// Fails unless clients may read this node's copy of `/kv`, however stale it is.
    pub fn check_serves_reads(&self) -> Result<(), ReadError> {
        self.check_not_fenced()?;
        self.check_has_data()
    }

    /// Returns whether the leader's log contradicts this node's copy of `/kv`.
    pub fn has_diverged(&self) -> bool {
        self.view.check_not_diverged().is_err()
    }

    /// Returns whether any member says in gossip that authentication is enabled. A node without data cannot tell
    /// otherwise.
    pub fn any_member_has_auth_enabled(&self) -> bool {
        self.view.member_list().any_member_has_auth_enabled()
    }

    /// Returns whether this node's copy of the users and roles is up to date. It may be outdated if the node was down
    /// or partitioned, or if its disk is completely full.
    ///
    /// As an exception, this returns true if authentication is disabled and a full disk prevents the node from catching
    /// up. Clients can then still delete keys, or find out why their writes fail.
    pub fn is_auth_data_current(&self) -> bool {
        let is_stuck = self.view.is_disk_too_full_to_apply();
        if !is_stuck && self.reads.is_in_sync_with_leader(&self.view) {
            return true;
        }
        let is_full = is_stuck || self.view.leader().is_some_and(|leader| self.view.is_leader_out_of_space(leader));
        is_full && !self.subscribe_users().borrow().enabled
    }

    /// Catches up with the leader, unless [`Self::is_auth_data_current`] shows that this node's copy of the users and
    /// roles is already current.
    pub async fn wait_for_current_auth_data(&self, timeout: Duration) -> Result<(), WriteError> {
        if self.is_auth_data_current() {
            return Ok(());
        }
        Box::pin(self.ensure_linearizable(Instant::now() + timeout)).await.map_err(|error| self.to_write_error(error))
    }

    /// Converts the error of catching up before a write.
    fn to_write_error(&self, error: ReadError) -> WriteError {
        match error {
            ReadError::NoLeader(_) => WriteError::NoLeader(self.view.leader_unavailable_reason()),
            ReadError::TooStale(why) | ReadError::NotReady(why) => WriteError::NotReady(why),
            ReadError::Stopping => WriteError::Stopping,
            error => error.into(),
        }
    }

    /// Returns whether this node has applied any log entry. Until then, it has not heard from its cluster.
    pub fn has_applied_entries(&self) -> bool {
        self.progress.borrow().applied.is_some()
    }

    /// Waits until [`Self::has_applied_entries`].
    pub async fn wait_for_first_entry(&self, deadline: Instant) -> Result<(), ReadError> {
        if self.has_applied_entries() {
            return Ok(());
        }
        let mut progress = self.progress.clone();
        let begun = async {
            timeout_at(deadline, progress.wait_for(|now| now.applied.is_some())).await.is_ok_and(|seen| seen.is_ok())
        };
        tokio::select! {
            true = begun => return Ok(()),
            () = sleep_until(deadline) => {}
            stopping = self.wait_until_closed() => return Err(stopping),
        }
        Err(ReadError::NotReady(format!("this node has no data yet: {}", self.view.leader_unavailable_reason())))
    }

    /// Signals shutdown: ends streams and long waits now, and other requests after [`SHUTDOWN_GRACE`].
    pub(crate) fn begin_shutdown(&self) {
        self.grace_end.get_or_init(|| Instant::now() + SHUTDOWN_GRACE);
        self.closed.send_replace(Some(ReadError::Stopping));
    }

    /// Returns whether [`Self::begin_shutdown`] was called, or this node is fenced.
    pub(super) fn is_closed(&self) -> bool {
        self.closed.borrow().is_some()
    }

    /// Waits until the calls cancelled by [`Self::begin_shutdown`] have removed their keys from lock queues.
    pub(crate) async fn wait_for_lock_cleanups(&self) {
        self.cleanups.close();
        self.cleanups.wait().await;
    }

    /// Spawns a cleanup task that keeps running after the lock request has ended. The task is cancelled shortly after
    /// shutdown begins.
    pub(super) fn spawn_cleanup(self: &Arc<Self>, cleanup: impl Future<Output = ()> + Send + 'static) {
        let keyspace = self.clone();
        let too_late = async move {
            keyspace.wait_until_closed().await;
            sleep(SHUTDOWN_GRACE).await;
        };
        let task = async {
            tokio::select! {
                () = cleanup => {}
                () = too_late => {}
            }
        };
        self.cleanups.spawn_on(task, &self.runtime);
    }

    /// Waits until shutdown begins or this node is fenced, and returns the error to give to waiting requests.
    pub async fn wait_until_closed(&self) -> ReadError {
        let mut closed = self.closed.subscribe();
        let error = closed.wait_for(Option::is_some).await.ok().and_then(|error| error.clone());
        error.unwrap_or(ReadError::Stopping)
    }

    /// Like [`Self::wait_until_closed`], but gives a read or a write time to finish. etcd's clients retry few of them.
    async fn wait_until_grace_ends(&self) -> ReadError {
        let error = self.wait_until_closed().await;
        if let Some(end) = self.grace_end.get() {
            sleep_until(*end).await;
        }
        error
    }

    /// Fails unless the cluster has reached `version`. Waits if the leader is about to raise the version, as in a new or
    /// restored cluster.
    pub async fn require_version(&self, version: ClusterVersion, deadline: Instant) -> Result<(), WriteError> {
        while self.view.cluster_version() < version {
            // This node may only be behind.
            self.ensure_linearizable(deadline).await.map_err(|error| self.to_write_error(error))?;
            if self.view.cluster_version() >= version {
                break;
            }
            let will_rise = self.view.all_nodes_support_version(version) && !self.view.is_version_held();
            if !will_rise || Instant::now() + 2 * VERSION_POLL_INTERVAL >= deadline {
                return Err(WriteError::UpgradePending(version));
            }
            sleep(VERSION_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Retries `ask` until it gets a response from a leader that a quorum has confirmed.
    async fn call_leader_with_retries<T, F: Future<Output = Result<T, LeaderRefusal>>>(
        &self,
        deadline: Instant,
        ask: impl Fn() -> F,
    ) -> Result<T, ReadError> {
        let _phase = trace::enter_phase(Phase::ReadIndex);
        let mut leadership = self.view.subscribe_leadership();
        loop {
            self.check_not_fenced()?;
            if Instant::now() >= deadline {
                return Err(ReadError::NoLeader(self.view.leader_unavailable_reason()));
            }
            let leader = leadership.borrow_and_update().leader;
            let response = tokio::select! {
                biased;
                response = timeout_at(deadline, ask()) => response,
                stopping = self.wait_until_grace_ends() => return Err(stopping),
            };
            match response {
                Err(_) => {
                    return Err(ReadError::NoLeader("timed out waiting for a quorum to confirm the leader".to_owned()));
                }
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(LeaderRefusal::Overloaded)) => return Err(ReadError::Overloaded),
                Ok(Err(_)) => {}
            }
            self.wait_before_retry(&mut leadership, leader, deadline).await?;
        }
    }

    /// Waits before retrying a request that `leader` refused. Fails if the request must not be retried.
    async fn wait_before_retry<T>(
        &self,
        leadership: &mut watch::Receiver<T>,
        leader: Option<Uuid>,
        deadline: Instant,
    ) -> Result<(), ReadError> {
        let _phase = trace::enter_phase(Phase::WaitingForLeader);
        tokio::select! {
            // The channel closes when Raft has stopped, for example after a disk failure. Retrying would then spin.
            changed = leadership.changed() => changed.map_err(|_| ReadError::Stopping),
            () = self.sleep_retry_delay(leader, deadline) => Ok(()),
            closed = self.wait_until_grace_ends() => Err(closed),
        }
    }

    /// Sleeps for the retry delay. If no leader is known, sleeps until the deadline instead, because a retry is
    /// pointless until the leadership changes. The caller watches for that change separately.
    async fn sleep_retry_delay(&self, leader: Option<Uuid>, deadline: Instant) {
        if leader.is_none() {
            return sleep_until(deadline).await;
        }
        let others = self.retrying.fetch_add(1, Ordering::Relaxed);
        let _done = RetryGuard(&self.retrying);
        let pause = (RETRY_DELAY * (1 + others / WAITERS_PER_STEP)).min(MAX_RETRY_DELAY);
        sleep_until((Instant::now() + pause).min(deadline)).await;
    }
}

/// Ends the watches and the other waiting requests once this node is fenced.
async fn close_when_fenced(mut eligibility: watch::Receiver<Eligibility>, closed: watch::Sender<Option<ReadError>>) {
    let fenced = eligibility.wait_for(|now| now.takeover().is_some()).await;
    if let Ok(Err(error)) = fenced.map(|now| now.check_not_fenced()) {
        closed.send_replace(Some(error));
    }
}

/// Raises the cluster version once this node is the leader, all nodes support the newest version, and none of them runs
/// with `--hold-version`.
async fn raise_cluster_version_when_ready(view: Arc<ClusterView>, proposer: Proposer) {
    let newest = ClusterVersion::newest();
    let mut leadership = view.subscribe_leadership();
    while leadership.wait_for(|now| now.leader == Some(view.me())).await.is_ok() && view.cluster_version() < newest {
        // A node announces its version and its `--hold-version` together, so checking them in this order cannot see a
        // node as upgraded but miss its flag.
        if view.all_nodes_support_version(newest) && !view.is_version_held() {
            let raise = ClusterOperation::RaiseVersion(newest).into();
            // The next iteration retries if this fails.
            let _: Result<_, _> = proposer.propose_as_leader(vec![raise], Instant::now() + VERSION_TIMEOUT).await;
        }
        sleep(VERSION_POLL_INTERVAL).await;
    }
}

/// Decrements the count of retrying requests when dropped.
struct RetryGuard<'a>(&'a AtomicU32);

impl Drop for RetryGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
