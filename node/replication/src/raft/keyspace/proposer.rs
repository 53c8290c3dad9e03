//! Batches client writes into Raft log entries and proposes them.
//!
//! Writes that arrive while a batch is in flight go into the next batch, and share one entry, one fsync and one message
//! to each follower. While nothing is queued, a caller on the leader proposes its write directly, without going through
//! another task. A follower forwards its batches to the leader.
//!
//! When the CPU is the bottleneck, each batch waits for the previous one, which makes batches large. When commits wait
//! for a distant voter or a slow disk, batches are pipelined instead. Batches may then overtake each other on their way
//! to the log. This is safe because all their writes are concurrent, and because log times and sessions tolerate any
//! order.
//!
//! The [backlog](super::backlog) shares the batches among the clients, and among the nodes that forward writes.
//!
//! A [costly write](super::costly_writes) is never batched, so that its refusal affects no other write.
//!
//! A write only returns its outcome after this node has applied it. Local reads therefore see every write that this
//! node has acknowledged, without having to wait.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use muster_common::fair::{self, ClientId};
use muster_common::{tasks, wakeups};
use muster_store::memory;
use muster_store::model::{ClusterOperation, Command, Outcome, Rejection, Write};
use muster_store::state::{ApplyProgress, State};
use muster_store::storage::Storage;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardToLeader, RaftError};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::backlog::{Backlog, Flight, Lane, Work};
use super::costly_writes::{Admission, CostlyWrites, is_costly_write};
use super::log_clock::LogClock;
use crate::peers::rpc::{RpcError, SendGate};
use crate::raft::types::Batch;
use crate::raft::view::ClusterView;
use crate::raft::wire::{Call, Commit, LeaderRefusal, RaftRpcClient, Response, WaitingClients};

/// The number of permits that limit concurrent proposals. A single write takes one permit, so that two writers don't
/// wait for each other. A batch of several writes takes all permits, so that such batches run one at a time. This is
/// faster, because most of the cost is per batch, and two concurrent batches would each be half as large.
const IN_FLIGHT_PERMITS: u32 = 2;
/// If a round trip plus an fsync take this long, commits are limited by latency rather than by the CPU.
const SLOW_COMMIT: Duration = Duration::from_millis(2);
/// How long a new batch waits for the batches in flight before it is proposed anyway. `SHORT_WAIT` applies when commits
/// are slow, so that batches are pipelined. `LONG_WAIT` applies when commits are fast, so that more writes accumulate
/// in each batch.
const SHORT_WAIT: Duration = Duration::from_micros(500);
const LONG_WAIT: Duration = Duration::from_millis(20);
/// Limits the total size of all batches in flight, in parts of [`memory::PROPOSALS`]. Unlike [`IN_FLIGHT_PERMITS`],
/// a batch cannot bypass this limit after a timeout. When the limit is reached, requests wait in the queue.
const MEMORY_UNITS: u32 = 256;
/// How long a follower waits for the leader's response to a forwarded batch before it reports an unknown outcome. This
/// is longer than the usual request timeout.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// The writes of one client request, queued for the batcher.
#[derive(Debug)]
struct Job {
    writes: Vec<Write>,
    /// Whether the writes must be proposed on this node, usually because another node has already forwarded them.
    forwarded: bool,
    /// Resolves the race between proposing and cancelling the job. The batcher sets the gate of the job's batch and the
    /// time before it proposes, and a caller sets `None` when it times out. The first task to set a value wins.
    claimed: Arc<OnceLock<Option<(SendGate, Instant)>>>,
    response: oneshot::Sender<Result<Vec<Outcome>, LeaderRefusal>>,
}

impl Job {
    fn size(&self) -> usize {
        self.writes.iter().map(|write| write.command.size()).sum()
    }
}

/// Proposes writes. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Proposer {
    context: Arc<Context>,
    /// The in-flight permits of the regular lane.
    in_flight: Arc<Semaphore>,
    _batchers: Arc<[AbortOnDropHandle<()>; 2]>,
}

/// Whatever limits a proposal. It is dropped when the proposal no longer counts as in flight.
trait Permit: Sized {
    /// Releases the permit of a proposal that was committed.
    fn release_committed(self) {}

    fn lane(&self) -> Lane {
        Lane::Regular
    }
}

impl Permit for OwnedSemaphorePermit {}
impl<P> Permit for Arc<P> {}

/// A batch's part of the backlog's window, and its other permits.
struct BatchPermit {
    context: Arc<Context>,
    flight: Flight,
    committed_at: Option<Instant>,
    _in_flight: Option<OwnedSemaphorePermit>,
    _memory: Option<OwnedSemaphorePermit>,
}

impl Permit for BatchPermit {
    fn release_committed(mut self) {
        self.committed_at.replace(Instant::now());
    }

    fn lane(&self) -> Lane {
        self.flight.lane
    }
}

impl Drop for BatchPermit {
    fn drop(&mut self) {
        let mut backlog = self.context.backlog.lock();
        backlog.finish(self.flight, self.committed_at);
        let is_ready = backlog.is_ready(self.flight.lane, Instant::now());
        drop(backlog);
        if is_ready {
            self.context.wake_batcher[self.flight.lane as usize].notify_one();
        }
    }
}

#[derive(Debug)]
struct Context {
    view: Arc<ClusterView>,
    calls: RaftRpcClient,
    state: Arc<State>,
    progress: watch::Receiver<ApplyProgress>,
    costly_writes: CostlyWrites,
    backlog: Mutex<Backlog<Job>>,
    /// Wakes the batcher of each lane.
    wake_batcher: [Notify; 2],
    log_clock: Mutex<LogClock>,
    /// The term and the Unix time in seconds at which this node last recorded the wall-clock time in the log, with a
    /// `NoteTime` command.
    noted_time: Mutex<(u64, u64)>,
    /// The last term in which this node has committed its run id.
    identified_term: AtomicU64,
}

impl Context {
    fn log_time_ms(&self, term: u64) -> u64 {
        let applied = self.progress.borrow().log_time_ms;
        let now = self.state.lock_lessor().unpaused(Instant::now());
        self.log_clock.lock().next_log_time_ms(now, term, applied, self.view.clock.now())
    }
}

/// Counts a request in [`Backlog::forwarding`] until it is dropped.
struct WaitingClient<'a>(&'a Context, Lane, ClientId);

impl<'a> WaitingClient<'a> {
    fn new(context: &'a Context, lane: Lane, client: ClientId) -> Self {
        *context.backlog.lock().forwarding[lane as usize].entry(client).or_default() += 1;
        Self(context, lane, client)
    }
}

impl Drop for WaitingClient<'_> {
    fn drop(&mut self) {
        let Self(context, lane, client) = *self;
        let clients = &mut context.backlog.lock().forwarding[lane as usize];
        if let Some(count @ 2..) = clients.remove(&client) {
            clients.insert(client, count - 1);
        }
    }
}

impl Proposer {
    pub(in crate::raft) fn start(view: Arc<ClusterView>, calls: RaftRpcClient, storage: Arc<Storage>) -> Self {
        let context = Arc::new(Context {
            view,
            calls,
            state: storage.state().clone(),
            progress: storage.state().subscribe_progress(),
            costly_writes: CostlyWrites::new(storage),
            backlog: Mutex::new(Backlog::new()),
            wake_batcher: Default::default(),
            log_clock: Mutex::default(),
            noted_time: Mutex::default(),
            identified_term: AtomicU64::new(0),
        });
        let [in_flight, express] = [(); 2].map(|()| Arc::new(Semaphore::new(IN_FLIGHT_PERMITS as usize)));
        let memory_budget = Arc::new(Semaphore::new(MEMORY_UNITS as usize));
        let batchers = [(Lane::Regular, in_flight.clone()), (Lane::Express, express)].map(|(lane, in_flight)| {
            AbortOnDropHandle::new(tasks::spawn(run_batcher(context.clone(), lane, in_flight, memory_budget.clone())))
        });
        Self { context, in_flight, _batchers: Arc::new(batchers) }
    }

    /// Proposes writes, forwarding them to the leader if necessary, and returns one outcome for each. Does not retry.
    /// After [`LeaderRefusal::Unknown`], the writes may have been applied. After any other error they were not, because
    /// writes that are still queued at the deadline are withdrawn.
    pub async fn propose(&self, writes: Vec<Write>, deadline: Instant) -> Result<Vec<Outcome>, LeaderRefusal> {
        self.propose_without_retry(ClientId::current(), writes, false, deadline).await
    }

    /// Like [`Self::propose`], but fails unless this node is the leader.
    pub async fn propose_as_leader(
        &self,
        writes: Vec<Write>,
        deadline: Instant,
    ) -> Result<Vec<Outcome>, LeaderRefusal> {
        self.propose_without_retry(ClientId::current(), writes, true, deadline).await
    }

    /// Proposes writes that another node has forwarded. That node enforces the client's timeout.
    pub(in crate::raft) async fn propose_forwarded(
        &self,
        from: Uuid,
        writes: Vec<Write>,
        clients: WaitingClients,
    ) -> Result<Vec<Outcome>, LeaderRefusal> {
        let work = Work::of(&writes).shared_by(clients.count);
        // The light clients count as another node, so that they do not queue behind their follower's flood.
        let client = ClientId::Node(from.as_u128() ^ u128::from(clients.are_light));
        self.propose_work(client, writes, work, true, Instant::now() + FORWARD_TIMEOUT).await
    }

    pub(in crate::raft) fn has_light_client(&self) -> bool {
        self.context.backlog.lock().has_light_client(Instant::now())
    }

    /// Proposes the expiry of this many keys with a TTL. Fails unless this node is the leader.
    pub(super) async fn propose_key_expiry(&self, expiry: ClusterOperation, keys: usize) -> Result<(), LeaderRefusal> {
        let (work, deadline) = (Work::of_key_expiry(keys), Instant::now() + FORWARD_TIMEOUT);
        self.propose_batched(ClientId::Internal, vec![expiry.into()], work, true, deadline).await.map(drop)
    }

    /// Returns the log time, in milliseconds, that this node would give to an entry as the leader of `term`.
    pub(super) fn log_time_ms(&self, term: u64) -> u64 {
        self.context.log_time_ms(term)
    }

    /// Proposes writes that are charged to `client`. If they are `forwarded`, fails unless this node is the leader.
    pub(super) fn propose_without_retry(
        &self,
        client: ClientId,
        writes: Vec<Write>,
        forwarded: bool,
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<Outcome>, LeaderRefusal>> {
        let work = Work::of(&writes);
        self.propose_work(client, writes, work, forwarded, deadline)
    }

    async fn propose_work(
        &self,
        client: ClientId,
        mut writes: Vec<Write>,
        work: Work,
        forwarded: bool,
        deadline: Instant,
    ) -> Result<Vec<Outcome>, LeaderRefusal> {
        // A costly write is always proposed and forwarded by itself.
        if matches!(&writes[..], [write] if is_costly_write(&write.command)) {
            // Box this rare path, so that it doesn't enlarge the future of every request.
            let proposing =
                Box::pin(self.admit_and_propose_costly_write(client, writes.remove(0), forwarded, deadline));
            return Ok(vec![proposing.await?]);
        }
        self.propose_batched(client, writes, work, forwarded, deadline).await
    }

    async fn admit_and_propose_costly_write(
        &self,
        client: ClientId,
        write: Write,
        forwarded: bool,
        deadline: Instant,
    ) -> Result<Outcome, LeaderRefusal> {
        let leader = self.context.view.leadership.borrow().leader;
        let is_leader = leader == Some(self.context.view.me());
        if leader.is_none() || (forwarded && !is_leader) {
            return Err(LeaderRefusal::NotLeader(leader));
        }
        let admission =
            timeout_at(deadline, self.context.costly_writes.wait_for_admission(client, &write.command, is_leader))
                .await;
        let permit = match admission {
            Ok(Ok(Admission::Granted(permit))) => permit,
            Ok(Ok(Admission::ReadsTooMuchData)) => return Ok(Outcome::Rejected(Rejection::TooManyKeys)),
            Ok(Ok(Admission::DiskFull)) => return Err(LeaderRefusal::DiskFull),
            Ok(Err(error)) => {
                log::warn!(error:%; "failed to estimate the cost of a write, refusing it: {error}");
                return Err(LeaderRefusal::Overloaded);
            }
            Err(_) => return Err(LeaderRefusal::Overloaded),
        };
        // The task keeps the permit until the write is applied, even if the client disconnects.
        let context = self.context.clone();
        let gate = SendGate::default();
        let task_gate = gate.clone();
        let submitted =
            tasks::spawn(
                async move { append_or_forward(&context, leader, vec![write], permit, &task_gate, None).await },
            );
        match timeout_at(deadline, submitted).await {
            Ok(Ok(outcomes)) => outcomes?.pop().ok_or(LeaderRefusal::Unknown),
            Ok(Err(_)) | Err(_) => Err(withdraw(&gate)),
        }
    }

    async fn propose_batched(
        &self,
        client: ClientId,
        writes: Vec<Write>,
        work: Work,
        forwarded: bool,
        deadline: Instant,
    ) -> Result<Vec<Outcome>, LeaderRefusal> {
        let leader = self.context.view.leadership.borrow().leader;
        // Fast path: if nothing is queued, propose from this task instead of through the batcher. A follower always
        // uses the batcher, which is faster for forwarding: it runs on the same runtime as Raft, which saves two thread
        // switches.
        let is_forwarding = !forwarded && leader.is_some_and(|leader| leader != self.context.view.me());
        if !is_forwarding && let Some(permit) = self.try_acquire_permit_to_bypass_queue(client, work) {
            if forwarded && leader != Some(self.context.view.me()) {
                return Err(LeaderRefusal::NotLeader(leader));
            }
            return append_or_forward(&self.context, leader, writes, permit, &SendGate::default(), Some(deadline))
                .await;
        }

        // Queue the job. On a timeout, `claimed` tells whether a batch has already taken it.
        let (response, receiver) = oneshot::channel();
        let claimed = Arc::new(OnceLock::new());
        let job = Job { writes, forwarded, claimed: claimed.clone(), response };
        let queued_at = Instant::now();
        let lane = self.enqueue(client, work, job, queued_at);
        let _waiting = is_forwarding.then(|| WaitingClient::new(&self.context, lane, client));
        let result = match timeout_at(deadline, receiver).await {
            Ok(response) => response.unwrap_or(Err(LeaderRefusal::Unknown)),
            Err(_) => {
                Err(claimed.get_or_init(|| None).as_ref().map_or(LeaderRefusal::Overloaded, |(gate, _)| withdraw(gate)))
            }
        };
        let left_queue_at = claimed.get().and_then(Option::as_ref).map_or_else(Instant::now, |(_, at)| *at);
        fair::record_queued_time(left_queue_at - queued_at);
        result
    }

    fn enqueue(&self, client: ClientId, work: Work, job: Job, now: Instant) -> Lane {
        let mut backlog = self.context.backlog.lock();
        let (lane, evicted) = backlog.push(client, work, job, now);
        let is_ready = backlog.is_ready(lane, now);
        drop(backlog);
        if is_ready {
            self.context.wake_batcher[lane as usize].notify_one();
        }
        if let Some(job) = evicted {
            let _: Result<_, _> = job.response.send(Err(LeaderRefusal::Overloaded));
        }
        lane
    }

    /// Returns a permit to propose directly if nothing is queued. Going through the queue's task would add 10 % to the
    /// latency of a single writer.
    fn try_acquire_permit_to_bypass_queue(&self, client: ClientId, work: Work) -> Option<BatchPermit> {
        let permits = if work.writes > 1 { IN_FLIGHT_PERMITS } else { 1 };
        let permit = self.in_flight.clone().try_acquire_many_owned(permits).ok()?;
        let flight = self.context.backlog.lock().try_bypass(client, work, Instant::now())?;
        let context = self.context.clone();
        Some(BatchPermit { context, flight, committed_at: None, _in_flight: Some(permit), _memory: None })
    }
}

/// Turns the jobs of a lane into batches, and spawns a task to propose each batch.
async fn run_batcher(context: Arc<Context>, lane: Lane, in_flight: Arc<Semaphore>, memory_budget: Arc<Semaphore>) {
    loop {
        while !context.backlog.lock().is_ready(lane, Instant::now()) {
            context.wake_batcher[lane as usize].notified().await;
        }
        let round_trip = context.view.round_trips.longest();
        let fsync = context.view.fsync_latency();
        // A flood makes fsyncs several times slower, and must not widen its own window that way.
        context.backlog.lock().min_latency = round_trip + fsync / 4;

        // Wait briefly for the batches in flight. More jobs arrive in the meantime, which makes this batch larger.
        let is_pipelined = round_trip + fsync >= SLOW_COMMIT || context.backlog.lock().has_full_batch_to_forward(lane);
        let permit = acquire_in_flight_permits(&in_flight, || context.backlog.lock().has_several_writes(lane));
        let permit = timeout(if is_pipelined { SHORT_WAIT } else { LONG_WAIT }, permit).await.unwrap_or(None);
        let Some((batch, flight)) = context.backlog.lock().take_batch(lane, Instant::now()) else { continue };

        // Apply backpressure: wait until the batch fits within the limit on the total bytes in flight.
        let bytes: usize = batch.iter().map(Job::size).sum();
        let units = MEMORY_UNITS.min(1 + (bytes / (memory::PROPOSALS.bytes() / MEMORY_UNITS as usize)) as u32);
        let memory = memory_budget.clone().acquire_many_owned(units).await.ok();
        let permit =
            BatchPermit { context: context.clone(), flight, committed_at: None, _in_flight: permit, _memory: memory };
        tasks::spawn(propose_batch(context.clone(), batch, permit));
    }
}

/// Acquires one in-flight permit for a single write, or all permits for several writes.
async fn acquire_in_flight_permits(
    in_flight: &Arc<Semaphore>,
    has_several_writes: impl Fn() -> bool,
) -> Option<OwnedSemaphorePermit> {
    let mut permit = in_flight.clone().acquire_owned().await.ok()?;
    if has_several_writes() {
        permit.merge(in_flight.clone().acquire_many_owned(IN_FLIGHT_PERMITS - 1).await.ok()?);
    }
    Some(permit)
}

/// Proposes a batch, and sends each job its result.
async fn propose_batch<P: Permit>(context: Arc<Context>, mut batch: Vec<Job>, permit: P) {
    let leader = context.view.leadership.borrow().leader;
    if leader != Some(context.view.me()) {
        for job in batch.extract_if(.., |job| job.forwarded) {
            let _: Result<_, _> = job.response.send(Err(LeaderRefusal::NotLeader(leader)));
        }
    }
    // A leader with a full disk refuses a whole batch if any write in it needs space. Propose the other jobs
    // separately, so that deletes still succeed.
    if leader.is_some_and(|leader| context.view.is_leader_out_of_space(leader)) {
        let (values, others) = batch.into_iter().partition(|job| job.writes.iter().any(needs_disk_space));
        let permit = Arc::new(permit);
        tokio::join!(
            propose_jobs_as_one_entry(&context, leader, others, permit.clone()),
            propose_jobs_as_one_entry(&context, leader, values, permit)
        );
        return;
    }
    propose_jobs_as_one_entry(&context, leader, batch, permit).await;
}

/// Returns whether a write is refused on a full disk. Deletes are allowed because they free space, and cluster settings
/// because they are small.
fn needs_disk_space(write: &Write) -> bool {
    matches!(&write.command, Command::Kv(operation) if operation.needs_disk_space())
}

/// Proposes the writes of several jobs as one entry, and distributes the outcomes.
async fn propose_jobs_as_one_entry<P: Permit>(context: &Context, leader: Option<Uuid>, mut batch: Vec<Job>, permit: P) {
    let gate = SendGate::default();
    let now = Instant::now();
    // Skip the jobs whose callers have given up. They were told that nothing was written.
    batch.retain(|job| !job.response.is_closed() && job.claimed.set(Some((gate.clone(), now))).is_ok());
    if batch.is_empty() {
        return;
    }
    let counts: Vec<usize> = batch.iter().map(|job| job.writes.len()).collect();
    let writes: Vec<Write> = batch.iter_mut().flat_map(|job| std::mem::take(&mut job.writes)).collect();
    let result = append_or_forward(context, leader, writes, permit, &gate, None).await;
    wakeups::batch(|| match result {
        Ok(outcomes) => {
            let mut outcomes = outcomes.into_iter();
            for (job, count) in batch.into_iter().zip(counts) {
                let own: Vec<Outcome> = outcomes.by_ref().take(count).collect();
                let complete = own.len() == count;
                let _: Result<_, _> = job.response.send(if complete { Ok(own) } else { Err(LeaderRefusal::Unknown) });
            }
        }
        Err(refusal) => {
            for job in batch {
                let _: Result<_, _> = job.response.send(Err(refusal.clone()));
            }
        }
    });
}

/// Gives up on a batch, and returns the refusal for its writes. A batch that has not left this node yet is cancelled, so
/// its writes are known not to be applied.
fn withdraw(gate: &SendGate) -> LeaderRefusal {
    if gate.try_cancel() { LeaderRefusal::NotLeader(None) } else { LeaderRefusal::Unknown }
}

/// Appends the writes if this node is the leader, and otherwise forwards them. Does not retry. Releases `permit` early
/// if the leader loses its quorum, because openraft may then never respond.
async fn append_or_forward<P: Permit>(
    context: &Context,
    leader: Option<Uuid>,
    writes: Vec<Write>,
    permit: P,
    gate: &SendGate,
    deadline: Option<Instant>,
) -> Result<Vec<Outcome>, LeaderRefusal> {
    match leader {
        Some(leader) if leader == context.view.me() => {
            if !gate.try_send() {
                return Err(LeaderRefusal::NotLeader(Some(leader)));
            }
            let proposed = append_as_leader(context, writes);
            tokio::pin!(proposed);
            let mut permit = Some(permit);
            loop {
                tokio::select! {
                    biased;
                    proposed = &mut proposed => {
                        if let (Ok(_), Some(permit)) = (&proposed, permit.take()) {
                            permit.release_committed();
                        }
                        return proposed;
                    }
                    () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                        return Err(LeaderRefusal::Unknown);
                    }
                    // Without a quorum, openraft never responds. Release the permit, so that the next writes are
                    // refused instead of waiting in the queue.
                    () = sleep(context.view.timeouts.quorum()), if permit.is_some() => {
                        if !context.view.has_quorum() {
                            drop(permit.take());
                        }
                    }
                }
            }
        }
        Some(leader) => {
            let latest = Instant::now() + FORWARD_TIMEOUT;
            let deadline = deadline.map_or(latest, |deadline| deadline.min(latest));
            let (outcomes, commit) = forward_to_leader(context, leader, writes, permit.lane(), gate, deadline).await?;
            permit.release_committed();
            timeout_at(deadline, wait_until_applied(context, commit)).await.map_err(|_| LeaderRefusal::Unknown)??;
            Ok(outcomes)
        }
        None => Err(LeaderRefusal::NotLeader(None)),
    }
}

/// Appends the writes to the leader's log as one entry, and waits until it is applied.
async fn append_as_leader(context: &Context, mut writes: Vec<Write>) -> Result<Vec<Outcome>, LeaderRefusal> {
    let view = &context.view;
    // The caller retries, and this node hands over the leadership if it can.
    if view.has_deleted_files() {
        return Err(LeaderRefusal::NoMajority);
    }
    if view.is_disk_too_full_to_apply()
        || (context.view.is_leader_out_of_space(view.me()) && writes.iter().any(needs_disk_space))
    {
        return Err(LeaderRefusal::DiskFull);
    }
    let term = view.leadership.borrow().term;
    if !view.has_quorum() {
        return Err(LeaderRefusal::NoMajority);
    }

    // Prepend internal commands: once per second a `NoteTime` that records the wall-clock time, and the run id.
    let mut prepended = 0;
    let time = view.clock.now();
    let notes_time = *context.noted_time.lock() != (term, time.as_secs());
    if notes_time {
        writes.insert(0, ClusterOperation::NoteTime(time.as_secs()).into());
        prepended += 1;
    }
    // Batches can overtake each other, so each of them has the run id until one is committed.
    let identifies = context.identified_term.load(Ordering::Relaxed) != term;
    if identifies {
        writes.insert(0, ClusterOperation::IdentifyLeader(view.run_id).into());
        prepended += 1;
    }
    let now = Instant::now();
    let log_time_ms = context.log_time_ms(term);

    // Propose the entry, and return only the outcomes of the caller's writes.
    match view.raft.client_write(Batch::new(log_time_ms, writes)).await {
        Ok(response) => {
            view.slow_commits.record_commit(now);
            if notes_time {
                *context.noted_time.lock() = (term, time.as_secs());
            }
            if identifies {
                context.identified_term.store(term, Ordering::Relaxed);
            }
            Ok(response.data.outcomes.into_iter().skip(prepended).collect())
        }
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(ForwardToLeader { leader_id, .. }))) => {
            Err(LeaderRefusal::NotLeader(leader_id.map(Uuid::from)))
        }
        // The outcome is unknown, because the entry may be in the log, and a later leader may still commit it.
        Err(error) => {
            log::warn!(term = context.view.term(), error:%; "the outcome of a batch of writes is unknown: {error}");
            Err(LeaderRefusal::Unknown)
        }
    }
}

/// Sends the writes to the leader. Returns their outcomes, and a committed log entry. Once this node has applied the
/// log up to that entry, it has applied the writes.
async fn forward_to_leader(
    context: &Context,
    leader: Uuid,
    writes: Vec<Write>,
    lane: Lane,
    gate: &SendGate,
    deadline: Instant,
) -> Result<(Vec<Outcome>, Commit), LeaderRefusal> {
    let left = deadline.saturating_duration_since(Instant::now());
    let clients = WaitingClients {
        count: context.backlog.lock().forwarding[lane as usize].len() as u32,
        are_light: lane == Lane::Express,
    };
    let pending = context.calls.start_gated_call(leader, Call::Write(writes, clients), gate.clone());
    let response = tokio::select! {
        response = pending.wait_with_timeout(left) => response,
        // A leader that was deposed while it was paused or partitioned may never respond. Don't let its batches delay
        // the batches for the new leader.
        _ = context.view.wait_for_other_leader(leader) => return Err(withdraw(gate)),
    };
    match response {
        Ok(Response::Write(outcomes, commit, has_light_client)) => {
            context.backlog.lock().leader_has_light_client = has_light_client;
            Ok((outcomes?, commit.ok_or(LeaderRefusal::Unknown)?))
        }
        // Don't log the response, because it may contain stored data.
        Ok(_) => {
            log::warn!(leader_id:% = leader; "leader {leader} sent the wrong type of response to a batch of writes");
            Err(LeaderRefusal::Unknown)
        }
        Err(RpcError::Unsent(_)) => Err(LeaderRefusal::NotLeader(None)),
        Err(RpcError::Overloaded) => Err(LeaderRefusal::Overloaded),
        Err(RpcError::Lost(_)) => Err(LeaderRefusal::Unknown),
    }
}

/// Waits until this node has applied the writes that the leader has just acknowledged.
async fn wait_until_applied(context: &Context, commit: Commit) -> Result<(), LeaderRefusal> {
    advance_local_commit_index(&context.view, commit);
    let index = commit.entry.index;
    let mut progress = context.progress.clone();
    let applied = progress.wait_for(|now| now.applied.is_some_and(|applied| applied.index >= index)).await;
    applied.map(drop).map_err(|_| LeaderRefusal::Unknown)
}

/// Passes the leader's commit index to openraft as a synthetic heartbeat. The replication stream delivers the same
/// index later (see `transport/commit_delay.rs`), so this only saves a millisecond per forwarded write
/// (`testing/sim/tests/distance.rs`).
fn advance_local_commit_index(view: &ClusterView, Commit { entry, vote, run_id }: Commit) {
    let own_vote = view.raft.server_metrics().borrow_watched().vote;
    let follows = vote == own_vote && vote.committed && vote.leader_id.voted_for.0 != view.me();
    let is_checked = view.contact.checked_leader().is_some_and(|leader| leader.run_id == run_id);
    if follows && is_checked && view.may_vote() {
        let heartbeat =
            AppendEntriesRequest { vote, prev_log_id: None, leader_commit: Some(entry), entries: Vec::new() };
        // The first poll enqueues the heartbeat, and we don't need the response.
        let _: Option<_> = view.raft.append_entries(heartbeat).now_or_never();
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use muster_api::header::MAX_IDEMPOTENCY_KEY;
    use muster_api::key::MAX_KEY;
    use muster_api::versions::MAX_MESSAGE;
    use muster_store::model::{
        Command, Condition, Envelope, Idempotency, MAX_VALUE, Operation, Origin, Put, RetryId, Step, Txn,
    };

    use super::*;
    use crate::peers::frame;
    use crate::raft::keyspace::backlog::{BATCH_BYTES, BATCH_WRITES};
    use crate::raft::testing::{DEADLINE, bootstrap, id};

    /// The longest write that a client may send with a value of this length.
    fn write(value: usize) -> Write {
        let put = Put { content_type: Some("t".repeat(256).into()), ..Put::new("k".repeat(MAX_KEY), vec![0; value]) };
        let operation = Operation::Put(put, Condition::ModifiedAt(vec![u64::MAX; 64]));
        let mark = Some(RetryId::Key(Idempotency { key: "i".repeat(MAX_IDEMPOTENCY_KEY), digest: u64::MAX }));
        let origin = Origin { mark, message: Some("m".repeat(MAX_MESSAGE).into()), ..Origin::NODE };
        Write { command: Command::Kv(operation), envelope: Envelope::Authored(origin) }
    }

    fn job(writes: Vec<Write>) -> Job {
        Job { writes, forwarded: false, claimed: Arc::default(), response: oneshot::channel().0 }
    }

    /// The number of jobs in each batch that is made of these.
    fn batches(waiting: impl IntoIterator<Item = Vec<Write>>) -> Vec<usize> {
        let now = Instant::now();
        let mut backlog = Backlog::new();
        backlog.min_latency = Duration::from_secs(1);
        for writes in waiting {
            backlog.push(ClientId::Internal, Work::of(&writes), (), now);
        }
        std::iter::from_fn(|| backlog.take_batch(Lane::Regular, now)).map(|(batch, _)| batch.len()).collect()
    }

    #[test]
    fn a_job_that_does_not_fit_begins_the_next_batch() {
        let largest = MAX_VALUE as usize;
        assert_eq!(batches([vec![write(largest)], vec![write(largest)], vec![write(1)], vec![write(1)]]), [1, 3]);
        assert_eq!(batches([vec![write(1)], vec![write(1)], vec![write(BATCH_BYTES)], vec![write(1)]]), [2, 2]);
        assert_eq!(batches((0..BATCH_WRITES + 3).map(|_| vec![write(0)])), [BATCH_WRITES + 1, 2]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn a_batch_that_lost_its_majority_makes_room_on_full_disks_too() {
        let others = [2, 3].map(id);
        let node = bootstrap(others, Duration::from_millis(500)).await;
        let _changing = node.let_vote(others).await;
        for id in others {
            node.view.full_disks.record_report(id, true);
        }
        node.view.full_disks.recount_full_voters(node.view.me(), false, &node.view.voters());
        assert!(node.proposer.context.view.is_leader_out_of_space(node.view.me()));
        // From now on openraft never responds, as if it were waiting for a quorum.
        let (pausing, paused) = oneshot::channel();
        let (resume, resumed) = std::sync::mpsc::channel::<()>();
        let raft = node.view.raft.clone();
        let pause = move |_: &_| {
            let _: Result<_, _> = pausing.send(());
            let _: Result<_, _> = resumed.recv();
        };
        tokio::spawn(async move { raft.with_raft_state(pause).await.is_ok() });
        paused.await.unwrap();
        let places = Arc::new(Semaphore::new(1));
        let permit = places.clone().acquire_owned().await.unwrap();
        let (response, _answered) = oneshot::channel();
        let delete = Operation::DeletePrefix("k".into()).into();
        let batch = vec![Job { response, ..job(vec![delete]) }];
        let settling = tokio::spawn(propose_batch(node.proposer.context.clone(), batch, permit));
        drop(timeout(DEADLINE, places.acquire()).await.expect("later writes have no place").unwrap());
        drop(resume);
        settling.abort();
        node.shutdown().await;
    }

    #[test]
    fn the_longest_entry_fits_into_a_frame() {
        // Leave room for a second value of the largest size.
        let small = || write(BATCH_BYTES / BATCH_WRITES - MAX_KEY);
        let mut forwarded = vec![write(MAX_VALUE as usize), write(MAX_VALUE as usize)];
        forwarded.extend((0..BATCH_WRITES).map(|_| small()));
        let mut waiting = vec![forwarded];
        waiting.extend((0..=BATCH_WRITES).map(|_| vec![small()]));
        assert_eq!(batches(waiting.clone()), [BATCH_WRITES + 1, 1], "this is the longest batch");
        let writes = waiting[..=BATCH_WRITES].concat();
        frame::encode_frame(&mut BytesMut::new(), 1, &Batch::new(u64::MAX, writes)).unwrap();
    }

    /// A transaction that keeps the values of these keys.
    fn keep(keys: std::ops::Range<u8>) -> Write {
        let then = keys.map(|key| Step::Put(Put { value: None, ..Put::new(vec![key], "") })).collect();
        Operation::Txn(Txn { then, ..Txn::default() }.into()).into()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_forwarded_batch_loses_only_the_write_that_copies_too_much() {
        let node = bootstrap([], Duration::from_millis(500)).await;
        for key in 0..17 {
            let put = Operation::from(Put::new(vec![key], vec![key; 1 << 20])).into();
            node.proposer.propose(vec![put], Instant::now() + DEADLINE).await.unwrap();
        }
        let applied = || node.proposer.context.progress.borrow().applied;
        let before = applied();
        let rejected =
            node.proposer.propose_forwarded(id(2), vec![keep(0..17)], WaitingClients::default()).await.unwrap();
        assert_eq!(rejected, [Outcome::Rejected(Rejection::TooManyKeys)]);
        assert_eq!(applied(), before, "the write has reached the log");
        let accepted =
            node.proposer.propose_forwarded(id(2), vec![keep(0..16)], WaitingClients::default()).await.unwrap();
        assert!(matches!(accepted[..], [Outcome::Txn { .. }]), "{accepted:?}");
        node.shutdown().await;
    }
}
