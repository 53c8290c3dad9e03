//! Reads and writes keys for clients.
//!
//! The node that receives a request forwards it to an owner of the key, which may be the node itself. If that owner
//! fails or does not respond, the same request goes to the next owner. See [`RunningOperation`] for how an owner
//! executes it.
//!
//! A slow owner gets a quarter of the request's timeout. A [silent](crate::service::ring::shared::silence) owner is
//! given up after a few round trips, and its response still counts if it arrives later.
//!
//! Only the votes of a majority keep two attempts from both applying a write. So a write with a lower consistency goes to
//! no other owner once its outcome is in doubt. It prefers this node, where that cannot happen.

use std::sync::Arc;
use std::time::Duration;

use muster_cluster::world;
use muster_replication::peers::rpc::{PendingResponse, RpcError};
use muster_ring_core::recent::MAX_REQUEST;
use muster_ring_core::{Attempt, DedupToken, Layout, NodeNumber, Operation, Slot, Step, Write};
use muster_store::error::StateError;
use muster_store::memory;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use super::running::{PreparedOperation, RunningOperation};
use super::tokens::TokenCache;
use crate::service::ring::background::planner::Planner;
use crate::service::ring::hints::Hints;
use crate::service::ring::metrics::RingMetrics;
use crate::service::ring::shared::RingShared;
use crate::service::ring::wire::{AttemptInfo, KeyState, RingCall, RingError, RingRequest, RingResponse};

/// The pause before a request tries the owners again.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The minimum timeout for an attempt on one owner. Normally an attempt gets a quarter of the request's timeout, and
/// then the next owner is tried.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// The round trips of a retried write: to the owner, and from there to read, to vote and to store.
const ROUND_TRIPS_PER_ATTEMPT: u32 = 4;

/// How suitable an owner is for executing a request. Owners are tried in the order of these variants.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Preference {
    /// This node, which can start a request without a network round trip.
    Local,
    Alive,
    Down,
}

/// Whether the earlier attempts of a request may have taken effect.
#[derive(Clone, Copy)]
enum WriteEffect {
    /// No attempt has changed anything.
    NotApplied,
    /// An attempt may have applied the write. The first such attempt was sent `age` before `measured_at`.
    InDoubt { age: Duration, measured_at: Instant },
}

/// The retry state of one request, see [`Coordinator::try_owners_until_success`].
struct RetryState {
    effect: WriteEffect,
    /// The attempt number and the layout version to send to the next owner.
    next_attempt: AttemptInfo,
    /// Whether an attempt of this request may still take effect. Its tokens must then not be replaced.
    has_attempt_in_doubt: bool,
    /// The most informative error so far.
    best_error: Option<RingError>,
    /// How many more owners may report a full disk in this round before the request cannot succeed.
    tolerated_full_disks: usize,
    /// Takes the first forwarded attempt that is given up, whose response may still arrive.
    abandoned: Option<oneshot::Sender<PendingResponse<RingCall>>>,
}

/// What to do after a failed attempt.
enum NextStep {
    /// Try the next owner of this round.
    NextOwner,
    /// Look up the owners again immediately, because the slot has moved.
    NewRound,
    /// Return this error to the client.
    Fail(RingError),
}

/// Handles the requests of this node's clients, and those that other nodes forward.
pub(crate) struct Coordinator {
    shared: Arc<RingShared>,
    /// Creates the ring when the cluster receives its first ring request.
    planner: Arc<Planner>,
    tokens: Arc<TokenCache>,
    /// The writes that other owners have missed, which the repairer delivers later.
    hints: Arc<Hints>,
    metrics: Arc<RingMetrics>,
    /// One permit per byte of [`memory::RING_READS`]. Requests wait when the budget is exhausted.
    record_budget: Semaphore,
    /// The main runtime. The tasks that wait for late replies run there, so that those replies do not wake an HTTP
    /// thread.
    runtime: Handle,
    /// [`MIN_ATTEMPT_TIMEOUT`], or more if the heartbeat interval was raised for a slow network.
    min_attempt_timeout: Duration,
}

impl Coordinator {
    pub(crate) fn new(
        shared: Arc<RingShared>,
        planner: Arc<Planner>,
        tokens: Arc<TokenCache>,
        hints: Arc<Hints>,
        metrics: Arc<RingMetrics>,
        heartbeat: Duration,
    ) -> Self {
        Self {
            shared,
            planner,
            tokens,
            hints,
            metrics,
            record_budget: Semaphore::new(memory::RING_READS.bytes()),
            runtime: Handle::current(),
            min_attempt_timeout: MIN_ATTEMPT_TIMEOUT.max(heartbeat * ROUND_TRIPS_PER_ATTEMPT),
        }
    }

    /// Reads or writes a key. The first request of a cluster creates the ring.
    pub(crate) async fn execute_request(&self, request: RingRequest) -> Result<KeyState, RingError> {
        let (abandoned, late_attempt) = oneshot::channel();
        let mut result = tokio::select! {
            biased;
            result = self.try_owners_until_success(request, abandoned) => result,
            Some(found) = wait_for_late_success(late_attempt) => Ok(found),
        };
        if let Ok(found) = &mut result {
            found.record.expire_values(self.shared.expiry_cutoff());
        }
        self.metrics.count_request(&result);
        result
    }

    /// Waits until the budget for records has room for `bytes`, and holds them until the result is dropped.
    pub(super) async fn reserve_record_memory(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        self.record_budget.acquire_many(bytes.min(memory::RING_READS.bytes()) as u32).await.ok()
    }

    /// Sends a request to the owners of its key, one at a time, until an owner succeeds or the request runs out of
    /// time. [`RetryState::handle_error`] decides which errors are worth a retry.
    async fn try_owners_until_success(
        &self,
        mut request: RingRequest,
        abandoned: oneshot::Sender<PendingResponse<RingCall>>,
    ) -> Result<KeyState, RingError> {
        let timeout = request.timeout.min(MAX_REQUEST);
        let began = Instant::now();
        let deadline = began + timeout;
        // Start no attempt in the last tenth of the timeout. It would probably time out, which would turn a definite
        // failure into an unknown outcome.
        let last_try = deadline - timeout / 10;

        // If the client is retrying a write, its earlier attempt may already have been applied.
        let effect = match request.change.as_ref().and_then(|change| change.sent_before) {
            Some(age) => WriteEffect::InDoubt { age, measured_at: began },
            None => WriteEffect::NotApplied,
        };

        self.planner.create_ring_if_missing(deadline).await.map_err(|error| effect.to_client_error(error))?;

        let mut retries = RetryState::new(effect, abandoned);
        let needs_tokens = request.change.is_some();
        'round: loop {
            // Look up the owners again in every round, because the slot may have moved.
            let layout = self.shared.layout();
            let slot = layout.slot_for_hash(layout.hash_key(&request.key));
            let readers = slot.map_or(&[][..], Slot::read_group);
            let quorum = request.consistency.required_responses(readers.len());
            if readers.iter().filter(|node| !layout.is_disk_awaited(**node)).count() < quorum {
                let why = "this key is unavailable since a recovery, until the disks that had it rejoin or are given up; \
                           see `muster doctor`";
                return Err(retries.effect.to_client_error(RingError::TooFew(why.to_owned())));
            }
            // Without a majority, both attempts of a write could get enough votes.
            let is_safe_to_repeat = request.change.is_none() || 2 * quorum > readers.len();
            let has_one_attempt = needs_tokens && !is_safe_to_repeat;
            let owners = self.owners_by_preference(&layout, readers, &request, has_one_attempt);
            let spare_owners = owners.len().saturating_sub(quorum);
            retries.start_round(layout.version, spare_owners);
            if let Some(slot) = slot
                && needs_tokens
                && !retries.has_attempt_in_doubt
            {
                let until = Instant::now() + timeout / 4;
                retries.next_attempt.tokens =
                    Some(self.tokens.collect(&layout, slot, request.consistency, until.min(last_try)).await);
            }

            for &owner in &owners {
                let now = Instant::now();
                if now >= last_try {
                    break;
                }
                // Give this owner only part of the time, so that the next owner can take over if it hangs. A write
                // with one attempt needs the rest only if this owner has certainly not applied it.
                let share = if has_one_attempt { timeout * 3 / 4 } else { timeout / 4 };
                request.timeout = (deadline - now).min(self.min_attempt_timeout.max(share));
                // Tell the owners how long ago a retried write was first sent. They remember writes only for a limited
                // time, so they need the age to know whether they can still detect a duplicate.
                if let Some(change) = &mut request.change {
                    change.sent_before = retries.effect.first_attempt_age_at(now);
                }
                let may_fail_over_early = is_safe_to_repeat && retries.may_fail_over_early();
                // Wait even if this attempt cannot fail over, so that later requests avoid a silent owner.
                let give_up = async {
                    self.shared.silence.wait_until_silent(owner, &owners, quorum).await;
                    may_fail_over_early && !needs_two_quorums(&self.shared.layout(), &request)
                };
                let error = match self.execute_on_owner(owner, request.clone(), &mut retries, give_up).await {
                    Ok(found) => return Ok(found),
                    Err(error) => error,
                };
                let lacked_quorum = matches!(error, RingError::TooFew(_));
                match retries.handle_error(error, now) {
                    NextStep::NextOwner if has_one_attempt && retries.has_attempt_in_doubt => {
                        return Err(retries.into_error());
                    }
                    NextStep::NextOwner => {}
                    NextStep::NewRound => continue 'round,
                    NextStep::Fail(error) => return Err(error),
                }
                // The attempt in doubt may have taken one owner's vote, so a retry needs a quorum of the other owners.
                if retries.has_attempt_in_doubt
                    && let (Some(slot), Some(tokens)) = (slot, &mut retries.next_attempt.tokens)
                {
                    // Wait only after a retry has failed, because a write that is already stored needs no votes.
                    if lacked_quorum {
                        let until = last_try.min(Instant::now() + timeout / 4);
                        self.tokens.fetch_missing(tokens, &layout, slot, until).await;
                    }
                    self.tokens.add_missing(tokens, &layout, slot);
                }
            }

            // No owner could execute the request. Back off and try them all again if there is time.
            if Instant::now() + RETRY_DELAY >= last_try {
                // An owner that gets no token refuses its vote, as if it had forgotten an earlier attempt.
                if let Some((slot, tokens)) = slot.zip(retries.next_attempt.tokens.as_ref())
                    && let Some(why) = self.tokens.describe_shortage(tokens, &layout, slot, request.consistency)
                {
                    retries.best_error = Some(RingError::TooFew(why));
                }
                return Err(retries.into_error());
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Executes the request locally if this node is `owner`, and forwards it otherwise. Stops waiting for another node
    /// as soon as `give_up` returns true.
    async fn execute_on_owner(
        &self,
        owner: Uuid,
        mut request: RingRequest,
        retries: &mut RetryState,
        give_up: impl Future<Output = bool>,
    ) -> Result<KeyState, RingError> {
        let this_try = retries.next_attempt.clone();
        if owner == self.shared.me {
            return self.execute_as_owner(request, this_try).await;
        }
        self.metrics.count_forwarded_request();
        let is_write = request.change.is_some();
        let timeout = request.timeout;
        // Reserve time for the response to travel back, so that a definite failure does not turn into a timeout with an
        // unknown outcome.
        request.timeout -= timeout / 10;
        let mut pending = self.shared.calls.start_call(owner, RingCall::Forward(request, this_try));
        let response = tokio::select! {
            biased;
            response = &mut pending => Some(response),
            () = sleep(timeout) => None,
            true = give_up => None,
        };
        let is_in_doubt = match response {
            Some(Ok(RingResponse::Done(result))) => return result,
            // The owner may have applied a write before the connection failed.
            Some(Err(RpcError::Lost(_))) => is_write,
            Some(Ok(_) | Err(_)) => false,
            None => {
                let was_sent = !pending.try_cancel();
                if let Some(abandoned) = retries.abandoned.take() {
                    let _: Result<_, _> = abandoned.send(pending);
                }
                is_write && was_sent
            }
        };
        let reason = format!("{} did not respond", self.shared.view.name(owner));
        Err(if is_in_doubt { RingError::Unknown(reason) } else { RingError::NotReady(reason) })
    }

    /// Returns the owners that can execute a request, best first. All writes to a key prefer the same owner, which
    /// serializes them and so avoids conflicts. Reads, and writes that get only one attempt, prefer this node.
    fn owners_by_preference(
        &self,
        layout: &Layout,
        readers: &[NodeNumber],
        request: &RingRequest,
        has_one_attempt: bool,
    ) -> Vec<Uuid> {
        let mut owners: Vec<Uuid> = readers.iter().filter_map(|node| layout.node_id(*node)).collect();
        // Try the owners in reverse order for a retried write. The usual first owner is probably down, and gossip takes
        // seconds to detect a failure.
        if request.change.as_ref().is_some_and(|change| change.sent_before.is_some()) {
            owners.reverse();
        }
        // The sort is stable, so owners with the same preference keep their order.
        owners.sort_by_key(|id| {
            if (request.change.is_none() || has_one_attempt) && *id == self.shared.me {
                Preference::Local
            } else if self.shared.is_node_responsive(*id) {
                Preference::Alive
            } else {
                Preference::Down
            }
        });
        owners
    }

    /// Executes a request as an owner of its key. [`RingError::NotOwner`] and [`RingError::Moved`] mean that nothing
    /// was changed.
    pub(crate) async fn execute_as_owner(
        &self,
        request: RingRequest,
        this_try: AttemptInfo,
    ) -> Result<KeyState, RingError> {
        let RingRequest { key, change, consistency, timeout } = request;
        let began = Instant::now();
        let deadline = began + timeout.min(MAX_REQUEST);

        if change.is_some() && self.shared.replica.has_deleted_files() {
            let name = self.shared.view.name(self.shared.me);
            return Err(RingError::NotReady(format!("{name}: {}", StateError::FilesDeleted)));
        }
        // A full disk refuses new values. It accepts deletes until other programs use up the space reserved for them.
        let view = &self.shared.view;
        if change.as_ref().is_some_and(|change| change.value.is_some() || view.is_disk_too_full_to_apply())
            && self.shared.replica.is_disk_full()
        {
            let why = format!("{}: {}", view.name(self.shared.me), view.disk_full_message());
            return Err(RingError::DiskFull(why));
        }
        if self.shared.layouts.borrow().node_number(self.shared.me).is_none() {
            return Err(RingError::NotOwner);
        }

        // Load the record into the cache now, so that the operation does not wait for the disk under a lock.
        let store = timeout_at(deadline, self.shared.replica.get_or_open_store())
            .await
            .map_err(|_| step_timeout_error("opening the ring's storage"))?;
        let store = store.map_err(|error| RingError::Storage(error.to_string()))?;
        let key = self.shared.layouts.to_ring_key(&key);
        let loaded = timeout_at(deadline, store.load_for_request(&key, change.is_some()))
            .await
            .map_err(|_| step_timeout_error("reading the key from disk"))?;
        let bytes = loaded
            .map_err(|error| RingError::NotReady(format!("{}: {error}", self.shared.view.name(self.shared.me))))?;

        // Bound the memory that concurrent requests for large records can use.
        let permit = self.reserve_record_memory(bytes);
        let _permit =
            timeout_at(deadline, permit).await.map_err(|_| step_timeout_error("waiting for memory for the record"))?;
        // Serialize writes to the key. Otherwise a write could supersede a concurrent write that it has not seen.
        let writing = match &change {
            Some(_) => Some(
                timeout_at(deadline, self.shared.replica.actors.lock_range_for_write(key.hash()))
                    .await
                    .map_err(|_| step_timeout_error("waiting for other writes to this key"))?,
            ),
            None => None,
        };

        // Check ownership only now, because the layout may have changed during the waits above.
        let layout = self.shared.layout();
        let me = store.number;
        let slot = layout.slot_for_hash(key.hash()).ok_or(RingError::NotOwner)?.clone();
        if !slot.read_group().contains(&me) {
            return Err(RingError::NotOwner);
        }
        // Reject a write whose sender used a layout from before the slot's last change of owners. The request may have
        // been delayed, and the previous owners may already have applied a retry of it.
        if change.is_some() && slot.epoch > this_try.version {
            return Err(RingError::Moved(layout.version));
        }

        // Build the quorum operation and run it.
        let attempt = change.as_ref().map(|change| Attempt {
            write: change.id,
            number: this_try.attempt,
            age: change.sent_before.unwrap_or_default(),
            token: DedupToken::default(),
        });
        let write = change.map(|change| Write {
            id: change.id,
            is_repeated: change.sent_before.is_some(),
            actor: self.shared.replica.actors.actor_id(me, key.hash()),
            now: self.shared.replica.actors.next_timestamp(&layout, self.shared.now_timestamp()),
            seen: change.seen,
            value: change.value,
            metadata: change.metadata,
        });
        let is_down = |node: &NodeNumber| self.shared.node_id_if_alive(&layout, *node).is_none();
        let away = slot.read_group().iter().copied().filter(is_down).collect();
        let coordinator = muster_ring_core::Coordinator { me, suspected_down: away };
        let operation = Operation::new(coordinator, slot, consistency, write);
        let prepared =
            PreparedOperation { store, layout, key, attempt, tokens: this_try.tokens, began, operation, writing };
        RunningOperation::new(self.shared.clone(), self.hints.clone(), self.runtime.clone(), prepared)
            .run_for_client(deadline)
            .await
    }
}

impl WriteEffect {
    /// Returns how long before `now` the write was first sent with an unknown outcome, or `None` if no attempt can have
    /// been applied.
    fn first_attempt_age_at(self, now: Instant) -> Option<Duration> {
        match self {
            Self::NotApplied => None,
            Self::InDoubt { age, measured_at } => Some(age.saturating_add(now - measured_at)),
        }
    }

    /// Turns an error into an unknown outcome if the write may have been applied.
    fn to_client_error(self, error: RingError) -> RingError {
        match self {
            Self::NotApplied => error,
            Self::InDoubt { .. } => RingError::Unknown(error.to_string()),
        }
    }
}

impl RetryState {
    fn new(effect: WriteEffect, abandoned: oneshot::Sender<PendingResponse<RingCall>>) -> Self {
        let attempt = match effect {
            WriteEffect::NotApplied => 0,
            WriteEffect::InDoubt { .. } => new_attempt_number(),
        };
        Self {
            effect,
            next_attempt: AttemptInfo { attempt, version: 0, tokens: None },
            has_attempt_in_doubt: false,
            best_error: None,
            tolerated_full_disks: 0,
            abandoned: Some(abandoned),
        }
    }

    /// Returns whether the next attempt may be given up before its timeout. Of two concurrent attempts, one gets the
    /// votes of a majority. Three attempts could get one vote each, which would leave the outcome unknown.
    fn may_fail_over_early(&self) -> bool {
        self.abandoned.is_some() && matches!(self.effect, WriteEffect::NotApplied)
    }

    /// Starts a pass over the owners. `spare_owners` is the number of owners that may fail without breaking the quorum.
    fn start_round(&mut self, layout_version: u64, spare_owners: usize) {
        self.next_attempt.version = self.next_attempt.version.max(layout_version);
        self.tolerated_full_disks = spare_owners;
    }

    /// Decides how to continue after the attempt that was sent at `sent_at` has failed.
    fn handle_error(&mut self, error: RingError, sent_at: Instant) -> NextStep {
        match error {
            // The owner knows a newer layout.
            RingError::Moved(version) if version > self.next_attempt.version => {
                self.next_attempt.version = version;
                return NextStep::NewRound;
            }
            // The owner did nothing, and its error would not help the client.
            RingError::NotOwner | RingError::Moved(_) => {}
            // The owner tried, but did not reach a quorum.
            RingError::TooFew(_) => self.best_error = Some(error),
            RingError::Fenced(_) => {
                self.best_error.get_or_insert(RingError::NotReady("an owner of the key is fenced".to_owned()));
            }
            // The owner failed before it ran the request. Prefer any earlier error, which may be more informative.
            RingError::NotReady(_) | RingError::Storage(_) => {
                self.best_error.get_or_insert(error);
            }
            // The remaining owners can still form a quorum.
            RingError::DiskFull(_) if self.tolerated_full_disks > 0 => {
                self.tolerated_full_disks -= 1;
                self.best_error.get_or_insert(error);
            }
            // Retrying cannot help. The outcome is still unknown if an earlier attempt may have been applied.
            RingError::TooManySiblings | RingError::DiskFull(_) => {
                return NextStep::Fail(self.effect.to_client_error(error));
            }
            // The write may have been applied, so the owners must treat every further attempt as a retry.
            RingError::Unknown(reason) => {
                if matches!(self.effect, WriteEffect::NotApplied) {
                    self.effect = WriteEffect::InDoubt { age: Duration::ZERO, measured_at: sent_at };
                }
                self.has_attempt_in_doubt = true;
                self.next_attempt.attempt = new_attempt_number();
                self.best_error = Some(RingError::TooFew(reason));
            }
        }
        NextStep::NextOwner
    }

    /// Returns the error for a request that has run out of time.
    fn into_error(self) -> RingError {
        let error =
            self.best_error.unwrap_or_else(|| RingError::TooFew("failed to reach any owner of the key".to_owned()));
        self.effect.to_client_error(error)
    }
}

/// Returns the result of an attempt that was given up, if that attempt succeeds after all.
async fn wait_for_late_success(attempt: oneshot::Receiver<PendingResponse<RingCall>>) -> Option<KeyState> {
    match attempt.await.ok()?.await {
        Ok(RingResponse::Done(result)) => result.ok(),
        Ok(_) | Err(_) => None,
    }
}

/// Returns whether a request needs the votes of both the old and the new owners of a moving slot. Two concurrent
/// attempts could then win one group each, and block each other.
fn needs_two_quorums(layout: &Layout, request: &RingRequest) -> bool {
    let next = layout.slot_for_hash(layout.hash_key(&request.key)).and_then(|slot| slot.next.as_ref());
    request.change.is_some() && next.is_some_and(|next| next.step == Step::Switch)
}

/// Returns a random number that identifies a retry. Number 0 is reserved for the first attempt.
fn new_attempt_number() -> u32 {
    (world::random() as u32).max(1)
}

fn step_timeout_error(step: &str) -> RingError {
    RingError::TooFew(format!("timed out {step}"))
}
