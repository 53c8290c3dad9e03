//! The log keyspace, as every protocol uses it.
//!
//! A write goes to the leader, and is retried where that is safe. A read is answered by this node, once it is as fresh
//! as the client wants.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use muster_client::api::session::{Session, WriteId};
use muster_cluster::world;
use muster_ring::LayoutChange;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use crate::kv::arrivals::Arrivals;
use crate::kv::disk_reads::DiskReads;
use crate::kv::memory::REMEMBERED_MS;
use crate::kv::users::{UserChange, Users};
use crate::kv::watch::{Watcher, Watches};
use crate::kv::{
    ClusterOperation, Command, Freshness, Idempotency, Keys, LeaseId, Operation, Outcome, Page, PageQuery, Ran,
    ReadError, Reading, Rejection, Step, StepResult, Txn, TxnResult, Versioned, Write, WriteError, Written, retention,
    session,
};
use crate::raft::{ClusterView, LeaseCall, LeaseTime, Leases, Point, Proposer, ReadIndex, Refusal, Replication};
use crate::storage::Storage;
use crate::storage::state::{History, Progress, Reader, State, Version};
use crate::uptime::Uptime;

/// The pause before a request tries again whose leader refused it or was not reached.
const RETRY: Duration = Duration::from_millis(20);
/// The pause grows by [`RETRY`] for every 256 requests that wait, up to [`RETRY_CROWDED`]. Thousands of requests that
/// tried every 20 ms would slow down the election that they wait for.
const CROWD: u32 = 256;
const RETRY_CROWDED: Duration = Duration::from_secs(1);

/// 9 min. The cluster forgets a session after ten, and an admitted write may wait for a minute before it is applied.
const LONGEST_IDLE: Duration = Duration::from_millis(REMEMBERED_MS - 60_000);
/// 65,536 sessions take about 40 MB on each node. Clients beyond that send idempotency keys, which are kept on disk.
const MAX_SESSIONS: usize = 1 << 16;

const STOPPING: &str = "this node is stopping; use another one";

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
    /// Of this node, for writes that came without a session or a key.
    session: Arc<Session>,
    arrivals: Arrivals,
    /// The number of requests that pause before they try again.
    retrying: AtomicU32,
    /// The highest revision of a write that this node has answered.
    answered: AtomicU64,
    _tasks: [AbortOnDropHandle<()>; 2],
}

impl Keyspace {
    /// The keyspace that this engine replicates. Must be called within a tokio runtime.
    pub fn new(replication: &Replication, storage: &Storage) -> Self {
        let state = storage.state().clone();
        let watches = Arc::new(Watches::new(state.clone()));
        let retention =
            retention::run(replication.view.clone(), replication.proposer.clone(), state.clone(), storage.disk());
        let tasks = [tokio::spawn(watches.clone().dispatch()), tokio::spawn(retention)];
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
            session: Session::new(world::uuid().as_u128()),
            arrivals,
            retrying: AtomicU32::new(0),
            answered: AtomicU64::new(0),
        }
    }

    /// Ends waiting requests, and refuses later ones that would have to wait.
    pub fn stop_waiting(&self) {
        self.stopping.send_replace(true);
    }

    /// Waits before a request tries again that `leader` refused. False: the request has to end.
    async fn may_retry<T>(&self, leadership: &mut watch::Receiver<T>, leader: Option<Uuid>, deadline: Instant) -> bool {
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

    /// Waits until the node stops, and returns the error for requests that wait.
    pub async fn stopped(&self) -> ReadError {
        let mut stopping = self.stopping.subscribe();
        if stopping.wait_for(|stopping| *stopping).await.is_err() {
            std::future::pending::<()>().await;
        }
        ReadError::NotReady(STOPPING.to_owned())
    }

    /// Puts, deletes or revokes, waiting up to `timeout` for a leader and its answer.
    pub async fn write(
        &self,
        operation: Operation,
        idempotency: Option<Idempotency>,
        timeout: Duration,
    ) -> Result<Written, WriteError> {
        match self.change(operation, idempotency, Instant::now() + timeout).await? {
            Outcome::Put { revision, created } => Ok(Written { revision, existed: u64::from(!created) }),
            Outcome::Deleted { revision, existed } => Ok(Written { revision, existed: u64::from(existed) }),
            Outcome::PrefixDeleted { revision, deleted } => Ok(Written { revision, existed: deleted }),
            // The outcome of another kind of write, which had the same number in its session.
            _ => Err(WriteError::IdempotencyMismatch),
        }
    }

    /// Runs a [checked](Txn::check) transaction, waiting like [`Self::write`]. Its reads are always linearizable.
    pub async fn txn(
        &self,
        txn: Arc<Txn>,
        idempotency: Option<Idempotency>,
        timeout: Duration,
    ) -> Result<TxnResult, WriteError> {
        let deadline = Instant::now() + timeout;
        if txn.only_reads() {
            self.linearize(deadline).await?;
            return Ok(self.disk.run(deadline, move |state| state.reader()?.run(&txn)).await?);
        }
        let ran = self.apply_txn(txn.clone(), idempotency, deadline).await?;
        if !txn.steps(&ran.path).iter().any(|step| matches!(step, Step::Read(_))) {
            let results = ran.existed.into_iter().map(StepResult::Existed).collect();
            return Ok(TxnResult { revision: ran.revision, path: ran.path, results });
        }
        self.read_results(ran.revision, deadline, move |reader| reader.results(&txn, ran)).await
    }

    /// The first half of [`Self::txn`] for a transaction that writes: it has the transaction applied.
    pub async fn apply_txn(
        &self,
        txn: Arc<Txn>,
        idempotency: Option<Idempotency>,
        deadline: Instant,
    ) -> Result<Ran, WriteError> {
        match self.change(Operation::Txn(txn), idempotency, deadline).await? {
            Outcome::Txn { revision, path, existed } => Ok(Ran { revision, path, existed }),
            _ => Err(WriteError::IdempotencyMismatch),
        }
    }

    /// The second half: it reads the results once this node has the transaction's revision.
    pub async fn read_results<T: Send + 'static>(
        &self,
        revision: u64,
        deadline: Instant,
        read: impl FnOnce(&Reader) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, WriteError> {
        let results = async {
            self.wait_revision(revision, deadline).await?;
            self.disk.run(deadline, |state| read(&state.reader()?)).await
        };
        results.await.map_err(|error| WriteError::NoResults(revision, error))
    }

    /// Drops the history before a revision, waiting like [`Self::write`].
    pub async fn compact(&self, revision: u64, timeout: Duration) -> Result<(), WriteError> {
        let deadline = Instant::now() + timeout;
        let compacted = self.change(Operation::Compact(revision), None, deadline).await;
        if compacted.is_ok() {
            // A follower applies it a little later than the leader, and the client's next read must see it.
            let mut progress = self.progress.clone();
            let is_applied = |now: &Progress| now.history.is_some_and(|history| history.floor >= revision);
            let _: Result<_, _> = timeout_at(deadline, progress.wait_for(is_applied)).await;
        }
        compacted.map(drop)
    }

    /// Creates a lease, waiting like [`Self::write`]. Without an `id`, the cluster picks one.
    pub async fn grant(
        &self,
        id: Option<LeaseId>,
        ttl: Duration,
        idempotency: Option<Idempotency>,
        timeout: Duration,
    ) -> Result<LeaseId, WriteError> {
        let grant = Operation::Grant { id, ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX) };
        match self.change(grant, idempotency, Instant::now() + timeout).await? {
            Outcome::Granted(id) => Ok(id),
            _ => Err(WriteError::IdempotencyMismatch),
        }
    }

    /// Starts the time of a lease again, and returns its time to live. After an error, it may have been renewed.
    pub async fn renew(&self, id: LeaseId, timeout: Duration) -> Result<Duration, ReadError> {
        Ok(self.ask_lessor(LeaseCall { id, renew: true }, Instant::now() + timeout).await?.ttl)
    }

    /// The time of a lease, and up to `limit` of its keys.
    pub async fn lease(
        &self,
        id: LeaseId,
        start_after: Option<Bytes>,
        limit: usize,
        timeout: Duration,
    ) -> Result<(LeaseTime, Vec<Bytes>), ReadError> {
        let deadline = Instant::now() + timeout;
        let time = self.ask_lessor(LeaseCall { id, renew: false }, deadline).await?;
        self.linearize(deadline).await?;
        let keys = move |state: &State| Ok(state.reader()?.leased(id, start_after.as_deref(), limit)?);
        Ok((time, self.disk.run(deadline, keys).await?.ok_or(Rejection::NoLease(id))?))
    }

    /// All leases. The read is linearizable.
    pub async fn leases(&self, timeout: Duration) -> Result<Vec<LeaseId>, ReadError> {
        self.linearize(Instant::now() + timeout).await?;
        Ok(self.state.lessor().ids())
    }

    async fn ask_lessor(&self, call: LeaseCall, deadline: Instant) -> Result<LeaseTime, ReadError> {
        self.wait_for_history(deadline).await?;
        Ok(self.ask_leader(deadline, || self.leases.ask(call)).await?.ok_or(Rejection::NoLease(call.id))?)
    }

    /// Has a user's write applied. Outcomes that changed nothing become errors.
    async fn change(
        &self,
        operation: Operation,
        idempotency: Option<Idempotency>,
        deadline: Instant,
    ) -> Result<Outcome, WriteError> {
        if operation.needs_history() {
            self.wait_for_history(deadline).await?;
        }
        match self.submit(Write { command: Command::Kv(operation), idempotency }, deadline).await? {
            Outcome::ConditionFailed { current } => Err(WriteError::ConditionFailed { current }),
            Outcome::IdempotencyMismatch => Err(WriteError::IdempotencyMismatch),
            Outcome::Rejected(rejection) => Err(WriteError::Rejected(rejection)),
            outcome @ (Outcome::Put { revision, .. }
            | Outcome::Deleted { revision, .. }
            | Outcome::PrefixDeleted { revision, .. }
            | Outcome::Txn { revision, .. }) => {
                self.answered.fetch_max(revision, Ordering::Relaxed);
                Ok(outcome)
            }
            outcome => Ok(outcome),
        }
    }

    /// The freshness that includes the writes which this node has answered. A follower may answer a write before it has
    /// applied it. Without a leader it cannot catch up, so its present state has to do.
    pub fn own_writes(&self) -> Freshness {
        let answered = Some(self.answered.load(Ordering::Relaxed));
        let min_revision = answered.filter(|answered| *answered > self.revision() && self.leader().is_some());
        Freshness { min_revision, ..Freshness::default() }
    }

    /// Sets a value of the replicated configuration, waiting like [`Self::write`].
    pub async fn configure(&self, name: &str, value: &str, timeout: Duration) -> Result<(), WriteError> {
        let configure = ClusterOperation::Configure { name: name.to_owned(), value: value.to_owned() };
        self.submit(configure.into(), Instant::now() + timeout).await.map(|_| ())
    }

    /// Follows the users and roles.
    pub fn users(&self) -> watch::Receiver<Arc<Users>> {
        self.state.users()
    }

    /// Makes all of these changes or none, waiting like [`Self::write`].
    pub async fn change_users(&self, changes: Vec<UserChange>, timeout: Duration) -> Result<(), WriteError> {
        let (deadline, old) = (Instant::now() + timeout, self.view.without_users());
        // Once there are users, all replicas know them.
        if !old.is_empty() && self.users().borrow().changes == 0 {
            let old = old.join(", ");
            return Err(WriteError::NotReady(format!(
                "users need release 3.2 on all nodes; upgrade, start or remove {old}"
            )));
        }
        if let Outcome::Rejected(rejection) =
            self.submit(ClusterOperation::ChangeUsers(changes).into(), deadline).await?
        {
            return Err(WriteError::Rejected(rejection));
        }
        // The client's next request to this node must see the change.
        let _: Result<_, _> = self.linearize(deadline).await;
        Ok(())
    }

    /// Raises the revision to at least `revision`, which drops the history. Waits like [`Self::write`].
    pub async fn skip_to(&self, revision: u64, timeout: Duration) -> Result<u64, WriteError> {
        let deadline = Instant::now() + timeout;
        self.wait_for_history(deadline).await?;
        self.linearize(deadline).await?;
        if let count @ 1.. = revision.saturating_sub(self.revision()) {
            self.submit(ClusterOperation::SkipRevisions { count }.into(), deadline).await?;
        }
        Ok(revision.max(self.revision()))
    }

    /// Changes the layout of the ring, waiting like [`Self::write`]. Another change may have come first, and then this one
    /// has no effect.
    pub(crate) async fn change_layout(&self, change: LayoutChange, timeout: Duration) -> Result<(), WriteError> {
        self.submit(ClusterOperation::ChangeLayout { change }.into(), Instant::now() + timeout).await.map(|_| ())
    }

    /// Has the leader apply a write, and retries where that is safe.
    ///
    /// A write without a session or a key gets a number in this node's own session. If the leader changes meanwhile,
    /// this node can send the write to the next one, and a plain HTTP client still gets a clear answer.
    async fn submit(&self, mut write: Write, deadline: Instant) -> Result<Outcome, WriteError> {
        if let Some(id) = write.idempotency.as_ref().and_then(session::from_idempotency) {
            self.check_session(id, deadline).await?;
        }
        let mut leadership = self.view.leadership();
        let mut uncertain = false;
        // Once the ticket is dropped, replicas may refuse to apply the write.
        let ticket = write.idempotency.is_none().then(|| self.session.begin());
        write.idempotency = write.idempotency.or_else(|| Some(session::to_idempotency(ticket.as_ref()?.id())));
        loop {
            // Checked before the write is proposed, because its outcome is known only until then.
            if Instant::now() >= deadline {
                return Err(match uncertain {
                    true => WriteError::Unknown,
                    false => WriteError::NoLeader(self.view.why_unanswered()),
                });
            }
            let leader = leadership.borrow_and_update().leader;
            let refusal = match self.proposer.propose(vec![write.clone()], deadline).await {
                Ok(mut outcomes) => return outcomes.pop().ok_or(WriteError::Unknown),
                Err(refusal) => refusal,
            };
            match refusal {
                // Without a leader, the queue is full because writes wait for one.
                Refusal::Overloaded if !uncertain && self.view.leader().is_some() => {
                    return Err(WriteError::Overloaded);
                }
                Refusal::DiskFull if !uncertain => {
                    return Err(WriteError::DiskFull(self.view.why_disk_full()));
                }
                Refusal::Unknown => uncertain = true,
                Refusal::NotLeader(_) | Refusal::NoMajority | Refusal::Overloaded | Refusal::DiskFull => {}
            }
            if !self.may_retry(&mut leadership, leader, deadline).await {
                return Err(match uncertain {
                    true => WriteError::Unknown,
                    false => WriteError::NotReady(STOPPING.to_owned()),
                });
            }
        }
    }

    /// Refuses a write if the cluster may have forgotten its session: it could not tell a retry from a new write.
    async fn check_session(&self, id: WriteId, deadline: Instant) -> Result<(), WriteError> {
        let is_known = || match self.state.session_idle(id.session) {
            Some(idle) => idle < LONGEST_IDLE,
            // Only a session's first writes may open it.
            None => id.settled_below == 1 && self.state.sessions() < MAX_SESSIONS,
        };
        if is_known() {
            return Ok(());
        }
        // This node may not have applied the session's other writes yet.
        self.linearize(deadline).await.map_err(|error| match error {
            ReadError::Overloaded => WriteError::Overloaded,
            error => WriteError::NoLeader(error.to_string()),
        })?;
        if is_known() { Ok(()) } else { Err(WriteError::UnknownSession) }
    }

    /// Reads a key, as it is or as it was at a revision. Waits up to `timeout` for the wanted freshness.
    pub async fn get(
        &self,
        key: &[u8],
        revision: Option<u64>,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<Reading<Option<Versioned>>, ReadError> {
        if revision.is_some() {
            let key = key.to_vec();
            return self.read(revision, freshness, timeout, move |reader| reader.get(&key, revision)).await;
        }
        let deadline = Instant::now() + timeout;
        self.refresh(freshness, deadline).await?;
        let fresh_at = self.reads.fresh_at();
        let (data, revision) = match self.state.cached(key)? {
            Some((found, revision)) => (Some(found), revision),
            None => self.disk.get(key, deadline).await?,
        };
        Ok(self.reading(data, revision, fresh_at))
    }

    /// Lists a page of keys, waiting like [`Self::get`].
    pub async fn list(
        &self,
        query: PageQuery,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<Reading<Page>, ReadError> {
        self.read(query.revision, freshness, timeout, move |reader| reader.page(&query)).await
    }

    /// Lists the changes of a key as [`Reader::versions`] does, waiting like [`Self::get`].
    pub async fn versions(
        &self,
        key: Bytes,
        (revision, limit): (Option<u64>, usize),
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<Reading<(Vec<Version>, bool)>, ReadError> {
        self.wait_for_history(Instant::now() + timeout).await?;
        self.read(revision, freshness, timeout, move |reader| reader.versions(&key, revision, limit)).await
    }

    /// Watches keys from a revision on, or else from now on. Waits like [`Self::get`].
    pub async fn watch(
        &self,
        keys: Keys,
        from: Option<u64>,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<Watcher, ReadError> {
        let deadline = Instant::now() + timeout;
        self.wait_for_history(deadline).await?;
        self.refresh(freshness, deadline).await?;
        let Progress { revision, history, .. } = *self.progress.borrow();
        let oldest = history.unwrap_or_default().oldest_event();
        match from.unwrap_or(revision + 1) {
            from if from < oldest => Err(Rejection::Compacted { oldest }.into()),
            from => Ok(self.watches.watch(keys, from)),
        }
    }

    /// Reads from one snapshot, which is fresh enough and has come to `revision` if the cluster has.
    pub async fn read<T: Send + 'static>(
        &self,
        revision: Option<u64>,
        freshness: Freshness,
        timeout: Duration,
        read: impl FnOnce(&Reader) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<Reading<T>, ReadError> {
        let deadline = Instant::now() + timeout;
        if let Some(revision) = revision {
            self.wait_for_history(deadline).await?;
            self.catch_up(revision, deadline).await?;
        }
        self.refresh(freshness, deadline).await?;
        let fresh_at = self.reads.fresh_at();
        let read = |state: &State| state.reader().and_then(|reader| Ok((read(&reader)?, reader.revision())));
        let (data, latest) = self.disk.run(deadline, read).await?;
        Ok(self.reading(data, latest, fresh_at))
    }

    /// Waits for a change of a key after a revision, or until a compaction hides whether there was one. False: `until`
    /// came first.
    pub async fn changed(&self, key: Bytes, after: u64, until: Instant, timeout: Duration) -> Result<bool, ReadError> {
        let watcher = self.watch(Keys::One(key), Some(after + 1), Freshness::default(), timeout);
        let change = async { timeout_at(until, watcher.await?.next()).await.ok().transpose() };
        match tokio::select! { change = change => change, stopping = self.stopped() => Err(stopping) } {
            Ok(change) => Ok(change.is_some()),
            Err(ReadError::Rejected(_)) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Waits until this node has applied `revision`, or knows that no node has.
    pub async fn catch_up(&self, revision: u64, deadline: Instant) -> Result<(), ReadError> {
        if self.revision() < revision { self.linearize(deadline).await } else { Ok(()) }
    }

    /// Waits until the history has begun, which is the sign that all nodes understand the commands of release 3.1.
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
        Err(ReadError::NotReady(match self.view.without_history() {
            old if old.is_empty() => format!("the history has not begun yet: {}", self.view.why_unanswered()),
            old => format!("this call needs release 3.1 on all nodes; upgrade, start or remove {}", old.join(", ")),
        }))
    }

    /// The extent of the history on this node; `None` before it has begun.
    pub fn history(&self) -> Option<History> {
        self.progress.borrow().history
    }

    /// The leader, if this node has heard it lately.
    pub fn leader(&self) -> Option<Uuid> {
        self.view.leader()
    }

    /// The number of open watches.
    pub fn watches(&self) -> usize {
        self.watches.count()
    }

    /// Refuses a read before this node has received the data once, since every key would seem to be absent. Later the
    /// node answers by itself, however long it was down.
    pub fn has_data(&self) -> Result<(), ReadError> {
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
        let is_stuck = self.view.cannot_apply();
        if !is_stuck && self.reads.is_in_touch(&self.view) {
            return true;
        }
        let is_full = is_stuck || self.view.leader().is_some_and(|leader| self.view.refuses_values(leader));
        is_full && !self.users().borrow().enabled
    }

    /// Catches up unless this node [is in touch](Self::is_in_touch).
    pub async fn get_in_touch(&self, timeout: Duration) -> Result<(), WriteError> {
        if self.is_in_touch() {
            return Ok(());
        }
        Box::pin(self.linearize(Instant::now() + timeout)).await.map_err(|error| match error {
            ReadError::NoLeader(_) => WriteError::NoLeader(self.view.why_unanswered()),
            ReadError::TooStale(why) | ReadError::NotReady(why) => WriteError::NotReady(why),
            error => error.into(),
        })
    }

    /// The last revision that this node has applied.
    pub fn revision(&self) -> u64 {
        self.progress.borrow().revision
    }

    fn reading<T>(&self, data: T, revision: u64, fresh_at: Option<Uptime>) -> Reading<T> {
        let staleness = fresh_at.map(Uptime::elapsed);
        Reading { data, revision, staleness, leader: self.view.leader() }
    }

    /// Waits until this node's state is as fresh as wanted.
    async fn refresh(&self, freshness: Freshness, deadline: Instant) -> Result<(), ReadError> {
        if let Some(revision) = freshness.min_revision {
            self.wait_revision(revision, deadline).await?;
        }
        let too_stale = |limit: Duration| self.reads.staleness().is_none_or(|staleness| staleness > limit);
        if freshness.linearizable {
            self.linearize(deadline).await?;
        } else if let Some(limit) = freshness.max_staleness.filter(|limit| too_stale(*limit)) {
            // A linearizable read meets every limit, because it is confirmed after the request has arrived.
            self.linearize(deadline).await.map_err(|error| match error {
                ReadError::NoLeader(reason) | ReadError::TooStale(reason) => ReadError::TooStale(format!(
                    "this node could not prove within the timeout that its data is at most {} ms old: {reason}; use \
                     another node or a larger `max_staleness`",
                    limit.as_millis()
                )),
                other => other,
            })?;
        }
        self.has_data()
    }

    async fn wait_revision(&self, revision: u64, deadline: Instant) -> Result<(), ReadError> {
        if self.revision() >= revision {
            return Ok(());
        }
        let reached = tokio::select! {
            reached = timeout_at(deadline, self.arrivals.reached(revision)) => reached.is_ok(),
            stopping = self.stopped() => return Err(stopping),
        };
        if reached {
            return Ok(());
        }
        Err(ReadError::TooStale(format!(
            "this node has applied revision {} and did not reach {revision} within the timeout",
            self.revision()
        )))
    }

    /// Has a majority confirm the commit index, and waits until this node has applied it. Each retry asks for a new
    /// index.
    pub async fn linearize(&self, deadline: Instant) -> Result<(), ReadError> {
        let point = self.ask_leader(deadline, || self.reads.confirm()).await?;
        tokio::select! {
            // Usually, the entry is applied already.
            biased;
            applied = self.wait_applied(point, deadline) => applied,
            stopping = self.stopped() => Err(stopping),
        }
    }

    /// Asks until a leader answers whom a majority confirms.
    async fn ask_leader<T, F: Future<Output = Result<T, Refusal>>>(
        &self,
        deadline: Instant,
        ask: impl Fn() -> F,
    ) -> Result<T, ReadError> {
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

    async fn wait_applied(&self, point: Point, deadline: Instant) -> Result<(), ReadError> {
        let mut progress = self.progress.clone();
        let reached = |progress: &Progress| progress.applied.is_some_and(|applied| applied.index >= point.index);
        match timeout_at(deadline, progress.wait_for(reached)).await {
            Ok(Ok(_)) => {
                self.reads.applied(point);
                Ok(())
            }
            _ => {
                let reason = "this node is behind the leader and did not catch up in time; use another one".to_owned();
                Err(ReadError::TooStale(reason))
            }
        }
    }
}

/// Ends a pause.
struct Retried<'a>(&'a AtomicU32);

impl Drop for Retried<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
