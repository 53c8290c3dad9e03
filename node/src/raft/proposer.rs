//! Has writes applied, many of them in one log entry.
//!
//! Writes that arrive while a batch is under way go into the next one: one entry, one sync, one message to each
//! follower. A single writer at the leader waits for no other task: while no write is queued, the caller proposes its
//! own. On a follower, the same batch is forwarded to the leader.
//!
//! While the processor is the limit, batches take turns, so that they are large. While a batch waits for a distant voter
//! or a slow disk, further batches follow without a turn. Batches may overtake each other on their way to the log. That
//! is safe, because all their writes are concurrent, and because stamps and sessions tolerate any order.
//!
//! A [costly write](super::costly_writes) is never batched, so that its refusal affects no other write.
//!
//! A write has an outcome only after this node has applied it. So every local read sees the writes that this node has
//! acknowledged, and no reader waits for that.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardToLeader, RaftError};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use uuid::Uuid;

use super::costly_writes::{Admission, CostlyWrites, is_costly};
use super::stamps::Stamps;
use super::types::Batch;
use super::view::ClusterView;
use super::wire::{Answer, Call, Calls, Commit, Refusal};
use crate::memory;
use crate::model::{ClusterOperation, ClusterVersion, Command, Envelope, Outcome, Rejection, Write};
use crate::peers::rpc::RpcError;
use crate::storage::Storage;
use crate::storage::state::Progress;

/// Requests that wait for a batch. Further ones are refused as overloaded.
const QUEUE: usize = 16 * 1024;
/// Single writes under way at once, so that two writers do not wait for each other. A batch takes all places: a second
/// one beside it would only halve both, and most of the cost is for each batch, not for each write.
const IN_FLIGHT: u32 = 2;
/// If a round trip and a sync take 2 ms, a batch mostly waits for them.
const SLOW_COMMIT: Duration = Duration::from_millis(2);
/// How long a batch waits for its turn, with slow commits and with fast ones.
const SHORT_WAIT: Duration = Duration::from_micros(500);
const LONG_WAIT: Duration = Duration::from_millis(20);
/// The window bounds the batches in flight, with or without a turn. Each takes one unit for every 64 KiB, so they have at
/// most 16 MiB. When the window is full, the queue grows.
const WINDOW: u32 = 256;
const WINDOW_UNIT: usize = 64 << 10;
/// The most writes and bytes that a batch takes in addition to its first request, which may be of any length. A batch
/// is applied in one go, and should not hold up those behind it. It must fit into a frame
/// ([`crate::peers::frame::MAX_BODY`]), or no follower ever gets it.
const BATCH_WRITES: usize = 1024;
const BATCH_BYTES: usize = 1024 * 1024;
/// A forwarded batch that has no answer by then has an unknown outcome. Longer than the usual time-out of a request.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// The writes of one request.
#[derive(Debug)]
struct Job {
    writes: Vec<Write>,
    /// Another node forwarded it. It is never forwarded again.
    forwarded: bool,
    /// Set by the batch that takes the job, or by a caller that gives up before that.
    settled: Arc<AtomicBool>,
    answer: oneshot::Sender<Result<Vec<Outcome>, Refusal>>,
}

impl Job {
    fn size(&self) -> usize {
        self.writes.iter().map(|write| write.command.size()).sum()
    }
}

/// Takes writes. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Proposer {
    queue: mpsc::Sender<Job>,
    context: Arc<Context>,
    in_flight: Arc<Semaphore>,
}

#[derive(Debug)]
struct Context {
    view: Arc<ClusterView>,
    calls: Calls,
    progress: watch::Receiver<Progress>,
    costly_writes: CostlyWrites,
    stamps: Mutex<Stamps>,
    /// The term and the second of the last time of day that this node has committed.
    noted_time: Mutex<(u64, u64)>,
}

impl Proposer {
    pub(super) fn start(view: Arc<ClusterView>, calls: Calls, storage: Arc<Storage>) -> Self {
        let (queue, jobs) = mpsc::channel(QUEUE);
        let context = Arc::new(Context {
            view,
            calls,
            progress: storage.state().progress(),
            costly_writes: CostlyWrites::new(storage),
            stamps: Mutex::default(),
            noted_time: Mutex::default(),
        });
        let in_flight = Arc::new(Semaphore::new(IN_FLIGHT as usize));
        tokio::spawn(run(context.clone(), in_flight.clone(), jobs));
        Self { queue, context, in_flight }
    }

    /// Has the writes applied, here or by the leader, and returns one outcome for each. Tries once. Only
    /// [`Refusal::Unknown`] means that they may have been applied: a write that still waits in the queue at the
    /// deadline is withdrawn.
    pub(crate) async fn propose(&self, writes: Vec<Write>, deadline: Instant) -> Result<Vec<Outcome>, Refusal> {
        self.try_until(writes, false, deadline).await
    }

    /// Like [`Self::propose`], but only if this node leads.
    pub(crate) async fn propose_here(&self, writes: Vec<Write>, deadline: Instant) -> Result<Vec<Outcome>, Refusal> {
        self.try_until(writes, true, deadline).await
    }

    /// Proposes writes from another node, which has its own time-out.
    pub(super) async fn propose_forwarded(&self, writes: Vec<Write>) -> Result<Vec<Outcome>, Refusal> {
        self.propose_here(writes, Instant::now() + FORWARD_TIMEOUT).await
    }

    async fn try_until(&self, writes: Vec<Write>, forwarded: bool, deadline: Instant) -> Result<Vec<Outcome>, Refusal> {
        if writes.iter().any(|write| is_costly(&write.command)) {
            // The box keeps the future of each request small.
            return Box::pin(self.try_separately(writes, forwarded, deadline)).await;
        }
        self.try_batched(writes, forwarded, deadline).await
    }

    /// Proposes the ordinary writes together, and then each costly write by itself. Only followers of release 3.8 forward
    /// a costly write together with others.
    async fn try_separately(
        &self,
        writes: Vec<Write>,
        forwarded: bool,
        deadline: Instant,
    ) -> Result<Vec<Outcome>, Refusal> {
        let mut ordinary = Vec::new();
        let mut costly = Vec::new();
        for (position, write) in writes.into_iter().enumerate() {
            if is_costly(&write.command) {
                costly.push((position, write));
            } else {
                ordinary.push(write);
            }
        }
        let mut outcomes = Vec::new();
        if !ordinary.is_empty() {
            outcomes = self.try_batched(ordinary, forwarded, deadline).await?;
        }
        for (position, write) in costly {
            match self.try_costly(write, forwarded, deadline).await {
                Ok(outcome) => outcomes.insert(position.min(outcomes.len()), outcome),
                Err(refusal) if outcomes.is_empty() => return Err(refusal),
                // Other refusals mean that nothing was applied. The follower's retries get the first outcomes.
                Err(_) => return Err(Refusal::Unknown),
            }
        }
        Ok(outcomes)
    }

    async fn try_costly(&self, write: Write, forwarded: bool, deadline: Instant) -> Result<Outcome, Refusal> {
        let leader = self.context.view.leadership.borrow().leader;
        let is_leader = leader == Some(self.context.view.me());
        if leader.is_none() || (forwarded && !is_leader) {
            return Err(Refusal::NotLeader(leader));
        }
        let admission = timeout_at(deadline, self.context.costly_writes.admit(&write.command, is_leader)).await;
        let permit = match admission {
            Ok(Ok(Admission::Granted(permit))) => permit,
            Ok(Ok(Admission::TooManyValues)) => return Ok(Outcome::Rejected(Rejection::TooManyKeys)),
            Ok(Ok(Admission::NoRoom)) => return Err(Refusal::DiskFull),
            Ok(Err(error)) => {
                log::warn!("a write was refused, because its cost could not be measured: {error}");
                return Err(Refusal::Overloaded);
            }
            Err(_) => return Err(Refusal::Overloaded),
        };
        // The task keeps the permit until the write is applied, even if the client disconnects.
        let context = self.context.clone();
        let submitted = tokio::spawn(async move { submit(&context, leader, vec![write], permit, None).await });
        match timeout_at(deadline, submitted).await {
            Ok(Ok(outcomes)) => outcomes?.pop().ok_or(Refusal::Unknown),
            Ok(Err(_)) | Err(_) => Err(Refusal::Unknown),
        }
    }

    async fn try_batched(
        &self,
        writes: Vec<Write>,
        forwarded: bool,
        deadline: Instant,
    ) -> Result<Vec<Outcome>, Refusal> {
        let leader = self.context.view.leadership.borrow().leader;
        // A follower uses the queue. Its task runs beside the engine, which saves two changes of thread.
        let is_forwarding = !forwarded && leader.is_some_and(|leader| leader != self.context.view.me());
        if !is_forwarding && let Some(permit) = self.permit(&writes) {
            if forwarded && leader != Some(self.context.view.me()) {
                return Err(Refusal::NotLeader(leader));
            }
            return submit(&self.context, leader, writes, permit, Some(deadline)).await;
        }
        let (answer, answered) = oneshot::channel();
        let settled = Arc::new(AtomicBool::new(false));
        let job = Job { writes, forwarded, settled: settled.clone(), answer };
        self.queue.try_send(job).map_err(|_| Refusal::Overloaded)?;
        match timeout_at(deadline, answered).await {
            Ok(answer) => answer.unwrap_or(Err(Refusal::Unknown)),
            Err(_) if settled.swap(true, Ordering::AcqRel) => Err(Refusal::Unknown),
            Err(_) => Err(Refusal::Overloaded),
        }
    }

    /// Lets the caller propose by itself, while no write is queued. Going through another task would add a tenth to the
    /// latency of a single writer.
    fn permit(&self, writes: &[Write]) -> Option<SemaphorePermit<'_>> {
        if self.queue.capacity() < QUEUE {
            return None;
        }
        self.in_flight.try_acquire_many(if writes.len() > 1 { IN_FLIGHT } else { 1 }).ok()
    }
}

async fn run(context: Arc<Context>, in_flight: Arc<Semaphore>, mut jobs: mpsc::Receiver<Job>) {
    let window = Arc::new(Semaphore::new(WINDOW as usize));
    let mut next = None;
    loop {
        let waited = match next.take() {
            Some(job) => Some(job),
            None => jobs.recv().await,
        };
        let Some(first) = waited else { return };
        let is_slow = context.view.round_trips.longest() + context.view.sync_time() >= SLOW_COMMIT;
        let turn = wait_for_turn(&in_flight, || !jobs.is_empty() || first.writes.len() > 1);
        let turn = timeout(if is_slow { SHORT_WAIT } else { LONG_WAIT }, turn).await.unwrap_or(None);
        let (batch, behind) = gather(first, &mut jobs);
        next = behind;
        let bytes: usize = batch.iter().map(Job::size).sum();
        let units = WINDOW.min(1 + (bytes / memory::fit(WINDOW_UNIT)) as u32);
        let Ok(room) = window.clone().acquire_many_owned(units).await else { return };
        tokio::spawn(settle(context.clone(), batch, (turn, room)));
    }
}

/// Takes one place for a single write, and all places for several.
async fn wait_for_turn(in_flight: &Arc<Semaphore>, are_several: impl Fn() -> bool) -> Option<OwnedSemaphorePermit> {
    let mut permit = in_flight.clone().acquire_owned().await.ok()?;
    if are_several() {
        permit.merge(in_flight.clone().acquire_many_owned(IN_FLIGHT - 1).await.ok()?);
    }
    Some(permit)
}

/// A batch of the first job and those behind it that fit. Also the one that does not fit any more, which begins the
/// next batch.
fn gather(first: Job, jobs: &mut mpsc::Receiver<Job>) -> (Vec<Job>, Option<Job>) {
    let mut batch = vec![first];
    let mut writes = 0;
    let mut bytes = 0;
    while let Ok(job) = jobs.try_recv() {
        writes += job.writes.len();
        bytes += job.size();
        if writes > BATCH_WRITES || bytes > BATCH_BYTES {
            return (batch, Some(job));
        }
        batch.push(job);
    }
    (batch, None)
}

/// Proposes a batch and answers each of its jobs.
async fn settle<P>(context: Arc<Context>, mut batch: Vec<Job>, permit: P) {
    let leader = context.view.leadership.borrow().leader;
    if leader != Some(context.view.me()) {
        for job in batch.extract_if(.., |job| job.forwarded) {
            let _: Result<_, _> = job.answer.send(Err(Refusal::NotLeader(leader)));
        }
    }
    // A leader with a full disk refuses a batch as a whole if it has a new value. Deletes must not be refused with it.
    if leader.is_some_and(|leader| context.view.refuses_values(leader)) {
        let (values, others) = batch.into_iter().partition(|job| job.writes.iter().any(needs_space));
        let permit = Arc::new(permit);
        tokio::join!(
            settle_together(&context, leader, others, permit.clone()),
            settle_together(&context, leader, values, permit)
        );
        return;
    }
    settle_together(&context, leader, batch, permit).await;
}

/// Whether a write is refused on a full disk. Deletes free space, and settings are short.
fn needs_space(write: &Write) -> bool {
    matches!(&write.command, Command::Kv(operation) if operation.needs_space())
}

async fn settle_together<P>(context: &Context, leader: Option<Uuid>, mut batch: Vec<Job>, permit: P) {
    // A caller that gave up meanwhile was told that nothing was written.
    batch.retain(|job| !job.answer.is_closed() && !job.settled.swap(true, Ordering::AcqRel));
    if batch.is_empty() {
        return;
    }
    let counts: Vec<usize> = batch.iter().map(|job| job.writes.len()).collect();
    let writes: Vec<Write> = batch.iter_mut().flat_map(|job| std::mem::take(&mut job.writes)).collect();
    match submit(context, leader, writes, permit, None).await {
        Ok(outcomes) => {
            let mut outcomes = outcomes.into_iter();
            for (job, count) in batch.into_iter().zip(counts) {
                let own: Vec<Outcome> = outcomes.by_ref().take(count).collect();
                let complete = own.len() == count;
                let _: Result<_, _> = job.answer.send(if complete { Ok(own) } else { Err(Refusal::Unknown) });
            }
        }
        Err(refusal) => {
            for job in batch {
                let _: Result<_, _> = job.answer.send(Err(refusal.clone()));
            }
        }
    }
}

/// Tries once, here or at the leader. Gives the permit back early if the answer may never come.
async fn submit<P>(
    context: &Context,
    leader: Option<Uuid>,
    writes: Vec<Write>,
    permit: P,
    deadline: Option<Instant>,
) -> Result<Vec<Outcome>, Refusal> {
    match leader {
        Some(leader) if leader == context.view.me() => {
            let proposed = append(context, writes);
            tokio::pin!(proposed);
            let mut permit = Some(permit);
            loop {
                tokio::select! {
                    biased;
                    proposed = &mut proposed => return proposed,
                    () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                        return Err(Refusal::Unknown);
                    }
                    // Without a majority, the engine never answers. The writes behind this one take its place, and are
                    // refused.
                    () = sleep(context.view.patience), if permit.is_some() => {
                        permit = permit.filter(|_| context.view.has_majority());
                    }
                }
            }
        }
        Some(leader) => {
            let latest = Instant::now() + FORWARD_TIMEOUT;
            let deadline = deadline.map_or(latest, |deadline| deadline.min(latest));
            let (outcomes, commit) = forward(context, leader, writes, deadline).await?;
            drop(permit);
            timeout_at(deadline, wait_until_applied(context, commit)).await.map_err(|_| Refusal::Unknown)??;
            Ok(outcomes)
        }
        None => Err(Refusal::NotLeader(None)),
    }
}

/// Prepends the commands that the state still needs before any write of this release. Returns their number.
/// If this node's state is behind, it repeats a command, which has no effect.
fn prepend_upgrades(context: &Context, writes: &mut Vec<Write>) -> Result<usize, Refusal> {
    if context.view.why_writes_are_blocked().is_some() {
        // An outdated replica has appeared while the writes waited. Their next attempt reports it to the client.
        let needs_upgrade = writes.iter().any(|write| matches!(write.envelope, Envelope::Authored(_)));
        return if needs_upgrade { Err(Refusal::NotLeader(None)) } else { Ok(0) };
    }
    let mut upgrades = Vec::new();
    if context.progress.borrow().history.is_none() {
        upgrades.push(ClusterOperation::BeginHistory);
    }
    if context.view.version() < ClusterVersion::OLDEST {
        upgrades.push(ClusterOperation::RaiseVersion(ClusterVersion::OLDEST));
    }
    let count = upgrades.len();
    writes.splice(..0, upgrades.into_iter().map(Write::from));
    Ok(count)
}

async fn append(context: &Context, mut writes: Vec<Write>) -> Result<Vec<Outcome>, Refusal> {
    let view = &context.view;
    if view.cannot_apply() || (context.view.refuses_values(view.me()) && writes.iter().any(needs_space)) {
        return Err(Refusal::DiskFull);
    }
    let term = view.leadership.borrow().term;
    if !view.has_majority() {
        return Err(Refusal::NoMajority);
    }
    let applied = context.progress.borrow().log_time_ms;
    let upgrades = prepend_upgrades(context, &mut writes)?;
    let time = view.clock.now();
    let notes_time = *context.noted_time.lock() != (term, time.as_secs()) && view.version() >= ClusterVersion::V3_8;
    if notes_time {
        writes.insert(upgrades, ClusterOperation::NoteTime(time.as_secs()).into());
    }
    let log_time_ms = context.stamps.lock().next(Instant::now(), term, applied, time);
    match view.raft.client_write(Batch::new(log_time_ms, writes)).await {
        Ok(response) => {
            if notes_time {
                *context.noted_time.lock() = (term, time.as_secs());
            }
            Ok(response.data.outcomes.into_iter().skip(upgrades + usize::from(notes_time)).collect())
        }
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(ForwardToLeader { leader_id, .. }))) => {
            Err(Refusal::NotLeader(leader_id.map(Uuid::from)))
        }
        // The entry is in the log, and another leader may commit it.
        Err(error) => {
            log::warn!("a batch of writes has an unknown outcome: {error}");
            Err(Refusal::Unknown)
        }
    }
}

async fn forward(
    context: &Context,
    leader: Uuid,
    mut writes: Vec<Write>,
    deadline: Instant,
) -> Result<(Vec<Outcome>, Commit), Refusal> {
    // A leader of release 3.4 adds no upgrades while it has no card of some replica.
    let upgrades = prepend_upgrades(context, &mut writes)?;
    let left = deadline.saturating_duration_since(Instant::now());
    let answer = tokio::select! {
        answer = context.calls.call(leader, Call::Write(writes), left) => answer,
        // A leader that was deposed while it was paused or cut off may never answer. Its batches must not hold up those
        // for the new leader.
        _ = context.view.other_leader(leader) => Err(RpcError::Lost("another node leads now".to_owned())),
    };
    match answer {
        Ok(Answer::Write(outcomes, commit)) => {
            let outcomes = outcomes?.into_iter().skip(upgrades).collect();
            Ok((outcomes, commit.ok_or(Refusal::Unknown)?))
        }
        Ok(other) => {
            log::warn!("{leader} answered a batch of writes with {other:?}");
            Err(Refusal::Unknown)
        }
        Err(RpcError::Unsent(_)) => Err(Refusal::NotLeader(None)),
        Err(RpcError::Overloaded) => Err(Refusal::Overloaded),
        Err(RpcError::Lost(_)) => Err(Refusal::Unknown),
    }
}

/// Waits until this node has applied the writes that the leader has just answered.
async fn wait_until_applied(context: &Context, commit: Commit) -> Result<(), Refusal> {
    announce(&context.view, commit);
    let index = commit.entry.index;
    let mut progress = context.progress.clone();
    let applied = progress.wait_for(|now| now.applied.is_some_and(|applied| applied.index >= index)).await;
    applied.map(drop).map_err(|_| Refusal::Unknown)
}

/// Passes the leader's commit to the engine, as a heartbeat. The replication stream brings the same commit later (see
/// `held.rs`), so this only saves a millisecond for each write through a follower (`testing/sim/tests/distance.rs`).
fn announce(view: &ClusterView, Commit { entry, vote }: Commit) {
    let own_vote = view.raft.server_metrics().borrow_watched().vote;
    let follows = vote == own_vote && vote.committed && vote.leader_id.voted_for.0 != view.me();
    if follows && view.may_vote() {
        let heartbeat =
            AppendEntriesRequest { vote, prev_log_id: None, leader_commit: Some(entry), entries: Vec::new() };
        // The first poll puts the heartbeat into the engine's queue.
        let _: Option<_> = view.raft.append_entries(heartbeat).now_or_never();
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use muster_api::header::MAX_IDEMPOTENCY_KEY;
    use muster_api::key::MAX_KEY;
    use muster_cluster::swim::MemberState;

    use super::super::testing::{DEADLINE, found, id};
    use super::*;
    use crate::flags::MAX_VALUE;
    use crate::model::{Command, Condition, Envelope, Idempotency, Operation, Put, Step, Txn};
    use crate::peers::frame;

    /// The longest write that a client may send with a value of this length.
    fn write(value: usize) -> Write {
        let put = Put { content_type: Some("t".repeat(256).into()), ..Put::new("k".repeat(MAX_KEY), vec![0; value]) };
        let operation = Operation::Put(put, Condition::ModifiedAt(vec![u64::MAX; 64]));
        Write {
            command: Command::Kv(operation),
            envelope: Envelope::keyed(Idempotency { key: "i".repeat(MAX_IDEMPOTENCY_KEY), digest: u64::MAX }),
        }
    }

    fn job(writes: Vec<Write>) -> Job {
        Job { writes, forwarded: false, settled: Arc::default(), answer: oneshot::channel().0 }
    }

    /// The number of jobs in each batch that is made of these.
    fn batches(waiting: impl IntoIterator<Item = Vec<Write>>) -> Vec<usize> {
        let (queue, mut jobs) = mpsc::channel(QUEUE);
        waiting.into_iter().for_each(|writes| queue.try_send(job(writes)).unwrap());
        let mut next = jobs.try_recv().ok();
        let mut lengths = Vec::new();
        while let Some(first) = next {
            let (batch, behind) = gather(first, &mut jobs);
            lengths.push(batch.len());
            next = behind.or_else(|| jobs.try_recv().ok());
        }
        lengths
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
        let node = found(others, Duration::from_millis(500)).await;
        let _changing = node.let_vote(others).await;
        for id in others {
            node.view.full_disks.note(id, true);
        }
        node.view.full_disks.count(node.view.me(), false, &node.view.voters());
        assert!(node.proposer.context.view.refuses_values(node.view.me()));
        // From now on the engine answers nothing, as if it waited for the majority.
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
        let (answer, _answered) = oneshot::channel();
        let delete = Operation::DeletePrefix("k".into()).into();
        let batch = vec![Job { answer, ..job(vec![delete]) }];
        let settling = tokio::spawn(settle(node.proposer.context.clone(), batch, permit));
        drop(timeout(DEADLINE, places.acquire()).await.expect("later writes have no place").unwrap());
        drop(resume);
        settling.abort();
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_write_raises_the_version_once_no_old_replica_lives() {
        let node = found([id(2)], Duration::from_millis(500)).await;
        let admitted = async {
            while !node.view.is_replica(id(2)) {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(DEADLINE, admitted).await.unwrap();
        let put = || node.proposer.propose(vec![Operation::from(Put::new("k", "v")).into()], Instant::now() + DEADLINE);

        node.change_member(id(2), |member| member.metadata.version = ClusterVersion(0));
        put().await.unwrap();
        assert_eq!(node.view.version(), ClusterVersion(0));
        assert!(node.view.why_writes_are_blocked().unwrap().ends_with("upgrade it to 3.4 first"));

        node.change_member(id(2), |member| member.state = MemberState::Left);
        assert_eq!(put().await.unwrap(), [Outcome::Put { revision: 2, created: false }]);
        assert_eq!(node.view.version(), ClusterVersion::OLDEST);
        assert!(node.proposer.context.progress.borrow().history.is_some());
        node.shutdown().await;
    }

    #[test]
    fn the_longest_entry_fits_into_a_frame() {
        // A log of release 2.3.0 may have two of the largest values in one entry.
        let small = || write(BATCH_BYTES / BATCH_WRITES - MAX_KEY);
        let mut forwarded = vec![write(MAX_VALUE as usize), write(MAX_VALUE as usize)];
        forwarded.extend((0..BATCH_WRITES).map(|_| small()));
        let (queue, mut jobs) = mpsc::channel(QUEUE);
        (0..=BATCH_WRITES).for_each(|_| queue.try_send(job(vec![small()])).unwrap());
        let (batch, behind) = gather(job(forwarded), &mut jobs);
        assert!(batch.len() == BATCH_WRITES + 1 && behind.is_some(), "this is the longest batch");
        let writes = batch.into_iter().flat_map(|job| job.writes).collect();
        frame::put(&mut BytesMut::new(), 1, &Batch::new(u64::MAX, writes)).unwrap();
    }

    /// A transaction that keeps the values of these keys.
    fn keep(keys: std::ops::Range<u8>) -> Write {
        let then = keys.map(|key| Step::Put(Put { value: None, ..Put::new(vec![key], "") })).collect();
        Operation::Txn(Txn { then, ..Txn::default() }.into()).into()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_forwarded_batch_loses_only_the_write_that_copies_too_much() {
        let node = found([], Duration::from_millis(500)).await;
        for key in 0..17 {
            let put = Operation::from(Put::new(vec![key], vec![key; 1 << 20])).into();
            node.proposer.propose(vec![put], Instant::now() + DEADLINE).await.unwrap();
        }
        let applied = || node.proposer.context.progress.borrow().applied;
        let before = applied();
        let rejected = node.proposer.propose_forwarded(vec![keep(0..17)]).await.unwrap();
        assert_eq!(rejected, [Outcome::Rejected(Rejection::TooManyKeys)]);
        assert_eq!(applied(), before, "the write has reached the log");

        let delete = Operation::Delete("absent".into(), Condition::Always).into();
        let outcomes = node.proposer.propose_forwarded(vec![keep(0..17), delete, keep(0..16)]).await.unwrap();
        assert!(
            matches!(outcomes[..], [Outcome::Rejected(_), Outcome::Deleted { .. }, Outcome::Txn { .. }]),
            "{outcomes:?}"
        );
        node.shutdown().await;
    }
}
