//! The log keyspace, as every protocol uses it. This file has the parts that writes, reads and leases share: the state
//! of this node, and the retries while there is no leader.

mod arrivals;
mod leases;
mod reads;
mod retention;
mod writes;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use muster_api::session::Session;
use muster_cluster::world;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use uuid::Uuid;

use crate::clock::ClusterClock;
use crate::model::users::Users;
use crate::model::{ClusterOperation, ClusterVersion, ReadError, WriteError};
use crate::raft::{ClusterView, Leases, Proposer, ReadIndex, Refusal, Replication};
use crate::service::kv::arrivals::Arrivals;
use crate::service::watch::Watches;
use crate::storage::Storage;
use crate::storage::disk_reads::DiskReads;
use crate::storage::state::{History, Progress, State};
use crate::trace::{self, Phase};

/// The pause before a request tries again whose leader refused it or was not reached.
const RETRY: Duration = Duration::from_millis(20);
/// The pause grows by [`RETRY`] for every 256 requests that wait, up to [`RETRY_CROWDED`]. Thousands of requests that
/// tried every 20 ms would slow down the election that they wait for.
const CROWD: u32 = 256;
const RETRY_CROWDED: Duration = Duration::from_secs(1);
/// A node that stops gives its cleanups 2 s, as it does its requests.
const CLEANUP_GRACE: Duration = Duration::from_secs(2);

/// How often the leader checks whether it may raise the cluster version.
const VERSION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for one attempt to raise it.
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a node that stops refuses a request.
pub(crate) const STOPPING: &str = "this node is stopping; use another one";

/// The log keyspace of this node.
#[derive(Debug)]
pub struct Keyspace {
    view: Arc<ClusterView>,
    proposer: Proposer,
    reads: ReadIndex,
    leases: Leases,
    watches: Arc<Watches>,
    state: Arc<State>,
    disk: Arc<DiskReads>,
    progress: watch::Receiver<Progress>,
    /// Whether this node had data when it started.
    had_data: bool,
    /// True once the node stops. Waiting requests then end.
    stopping: watch::Sender<bool>,
    /// The tasks that clean up after calls. They run on `runtime`, which outlives the threads of the client port.
    cleanups: TaskTracker,
    runtime: Handle,
    /// This node's own session, for writes that came without a session or a key.
    session: Arc<Session>,
    arrivals: Arrivals,
    /// The number of requests that pause before they try again.
    retrying: AtomicU32,
    _tasks: [AbortOnDropHandle<()>; 3],
}

impl Keyspace {
    /// The keyspace that this engine replicates. Must be called within a tokio runtime.
    pub fn new(replication: &Replication, storage: &Storage) -> Self {
        let state = storage.state().clone();
        let watches = Arc::new(Watches::new(state.clone()));
        let retention =
            retention::run(replication.view.clone(), replication.proposer.clone(), state.clone(), storage.disk());
        let upgrade = raise_version(replication.view.clone(), replication.proposer.clone());
        let tasks = [tokio::spawn(watches.clone().dispatch()), tokio::spawn(retention), tokio::spawn(upgrade)];
        let progress = state.progress();
        let arrivals = Arrivals::follow(progress.clone());
        let had_data = progress.borrow().applied.is_some();
        Self {
            view: replication.view.clone(),
            proposer: replication.proposer.clone(),
            reads: replication.reads.clone(),
            leases: replication.leases.clone(),
            watches,
            _tasks: tasks.map(AbortOnDropHandle::new),
            disk: DiskReads::new(state.clone()),
            state,
            progress,
            had_data,
            stopping: watch::channel(false).0,
            cleanups: TaskTracker::new(),
            runtime: Handle::current(),
            session: Session::new(world::uuid().as_u128()),
            arrivals,
            retrying: AtomicU32::new(0),
        }
    }

    /// The last revision that this node has applied.
    pub fn revision(&self) -> u64 {
        self.progress.borrow().revision
    }

    /// The extent of the history on this node; `None` before it has begun.
    pub fn history(&self) -> Option<History> {
        self.progress.borrow().history
    }

    /// The leader, if this node has heard it lately.
    pub fn leader(&self) -> Option<Uuid> {
        self.view.leader()
    }

    /// The cluster's wall-clock time.
    pub(crate) fn clock(&self) -> &Arc<ClusterClock> {
        &self.view.clock
    }

    /// Follows the users and roles.
    pub fn users(&self) -> watch::Receiver<Arc<Users>> {
        self.state.users()
    }

    /// The number of open watches.
    pub fn watches(&self) -> usize {
        self.watches.count()
    }

    /// The number of open watches on [arbitrary ranges](crate::model::Keys::is_arbitrary_range).
    pub fn arbitrary_range_watches(&self) -> usize {
        self.watches.arbitrary_ranges()
    }

    /// Refuses a read before this node has received the data once, since every key would seem to be absent. Later the
    /// node answers by itself, however long it was down, unless it has dropped its state for a snapshot.
    pub fn has_data(&self) -> Result<(), ReadError> {
        self.state.check_not_dropped()?;
        if self.had_data || self.reads.has_caught_up() || self.view.leads() {
            return Ok(());
        }
        Err(ReadError::NotReady("this node has not received the data yet; use another one".to_owned()))
    }

    /// False if this node may have missed changes of the users: it was down or cut off, or its disk is completely full.
    ///
    /// Full disks can keep a node from catching up. Without authentication it does not try then, so that its clients can
    /// delete keys, or learn why their writes fail.
    pub fn is_in_touch(&self) -> bool {
        if self.state.is_dropped() {
            return false;
        }
        let is_stuck = self.view.cannot_apply();
        if !is_stuck && self.reads.is_in_touch(&self.view) {
            return true;
        }
        let is_full = is_stuck || self.view.leader().is_some_and(|leader| self.view.refuses_values(leader));
        is_full && !self.users().borrow().enabled
    }

    /// Catches up unless this node [is in touch](Self::is_in_touch).
    pub async fn await_leader_contact(&self, timeout: Duration) -> Result<(), WriteError> {
        if self.is_in_touch() {
            return Ok(());
        }
        Box::pin(self.linearize(Instant::now() + timeout)).await.map_err(|error| match error {
            ReadError::NoLeader(_) => WriteError::NoLeader(self.view.why_unanswered()),
            ReadError::TooStale(why) | ReadError::NotReady(why) => WriteError::NotReady(why),
            error => error.into(),
        })
    }

    /// Waits until the history has begun. The first leader of a new or restored cluster begins it.
    pub async fn wait_for_history(&self, deadline: Instant) -> Result<(), ReadError> {
        if self.history().is_some() {
            return Ok(());
        }
        let mut progress = self.progress.clone();
        let begun = async {
            timeout_at(deadline, progress.wait_for(|now| now.history.is_some())).await.is_ok_and(|seen| seen.is_ok())
        };
        tokio::select! {
            true = begun => return Ok(()),
            () = sleep_until(deadline) => {}
            stopping = self.stopped() => return Err(stopping),
        }
        Err(ReadError::NotReady(format!("the history has not begun yet: {}", self.view.why_unanswered())))
    }

    /// Ends waiting requests, and refuses later ones that would have to wait.
    pub fn stop_waiting(&self) {
        self.stopping.send_replace(true);
    }

    /// Whether [`Self::stop_waiting`] was called.
    pub(super) fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Waits until the calls that [`Self::stop_waiting`] has ended have left the queues of their locks.
    pub async fn finish_cleanups(&self) {
        self.cleanups.close();
        self.cleanups.wait().await;
    }

    /// Runs a task that outlives its call, until shortly after the node begins to stop.
    pub(super) fn spawn_cleanup(self: &Arc<Self>, cleanup: impl Future<Output = ()> + Send + 'static) {
        let keyspace = self.clone();
        let too_late = async move {
            keyspace.stopped().await;
            sleep(CLEANUP_GRACE).await;
        };
        let task = async {
            tokio::select! {
                () = cleanup => {}
                () = too_late => {}
            }
        };
        self.cleanups.spawn_on(task, &self.runtime);
    }

    /// Waits until the node stops, and returns the error for requests that wait.
    pub async fn stopped(&self) -> ReadError {
        let mut stopping = self.stopping.subscribe();
        if stopping.wait_for(|stopping| *stopping).await.is_err() {
            std::future::pending::<()>().await;
        }
        ReadError::NotReady(STOPPING.to_owned())
    }

    /// Asks until a leader answers whom a majority confirms.
    async fn ask_leader<T, F: Future<Output = Result<T, Refusal>>>(
        &self,
        deadline: Instant,
        ask: impl Fn() -> F,
    ) -> Result<T, ReadError> {
        let _phase = trace::enter(Phase::Confirmation);
        let mut leadership = self.view.leadership();
        loop {
            if Instant::now() >= deadline {
                return Err(ReadError::NoLeader(self.view.why_unanswered()));
            }
            let leader = leadership.borrow_and_update().leader;
            let answer = tokio::select! {
                answer = timeout_at(deadline, ask()) => answer,
                stopping = self.stopped() => return Err(stopping),
            };
            match answer {
                Err(_) => return Err(ReadError::NoLeader("no majority confirmed the leader in time".to_owned())),
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(Refusal::Overloaded)) => return Err(ReadError::Overloaded),
                Ok(Err(_)) => {}
            }
            if !self.may_retry(&mut leadership, leader, deadline).await {
                return Err(ReadError::NotReady(STOPPING.to_owned()));
            }
        }
    }

    /// Waits before a request tries again that `leader` refused. False: the request has to end.
    async fn may_retry<T>(&self, leadership: &mut watch::Receiver<T>, leader: Option<Uuid>, deadline: Instant) -> bool {
        let _phase = trace::enter(Phase::Leaderless);
        tokio::select! {
            // The channel closes when the engine has stopped, for example after a disk failure. Trying again would never
            // pause.
            changed = leadership.changed() => changed.is_ok(),
            () = self.pause(leader, deadline) => true,
            _ = self.stopped() => false,
        }
    }

    /// Without a leader, only a change of leadership helps, for which the caller waits too.
    async fn pause(&self, leader: Option<Uuid>, deadline: Instant) {
        if leader.is_none() {
            return sleep_until(deadline).await;
        }
        let others = self.retrying.fetch_add(1, Ordering::Relaxed);
        let _done = Retried(&self.retrying);
        let pause = (RETRY * (1 + others / CROWD)).min(RETRY_CROWDED);
        sleep_until((Instant::now() + pause).min(deadline)).await;
    }
}

/// Raises the cluster version once this node leads and all nodes know the newest one, as far as `--hold-version` allows.
async fn raise_version(view: Arc<ClusterView>, proposer: Proposer) {
    let mut leadership = view.leadership();
    while leadership.wait_for(|now| now.leader == Some(view.me())).await.is_ok() {
        if view.version() >= ClusterVersion::NEWEST {
            return;
        }
        // A node that upgrades changes its version and its flag together, so check the flag after the versions.
        let all_know_newest = view.all_know(ClusterVersion::NEWEST);
        let target = view.target_version();
        if all_know_newest && view.version() < target {
            let raise = ClusterOperation::RaiseVersion(target);
            // Without this time, the first write of an idle cluster could not be reverted by time.
            let time = ClusterOperation::NoteTime(view.clock.now().as_secs());
            // The next turn retries if this fails.
            let _: Result<_, _> =
                proposer.propose_here(vec![raise.into(), time.into()], Instant::now() + VERSION_TIMEOUT).await;
        }
        sleep(VERSION_POLL_INTERVAL).await;
    }
}

/// Ends a pause.
struct Retried<'a>(&'a AtomicU32);

impl Drop for Retried<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
