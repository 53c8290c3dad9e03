//! Reads and writes keys for clients.
//!
//! The node that receives a request passes it to an owner of the key, which may be the node itself. If that owner is
//! silent or fails, the next owner gets the same request. The owner carries the request out, see [`Running`].

use std::sync::Arc;
use std::time::Duration;

use muster_cluster::world;
use muster_ring_core::recent::MAX_REQUEST;
use muster_ring_core::{Attempt, Layout, NodeNumber, Operation, Seen, Write};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use super::hints::Hints;
use super::metrics::RingMetrics;
use super::planner::Planner;
use super::running::{Prepared, Running};
use super::shared::RingShared;
use super::wire::{Found, RingAnswer, RingCall, RingChange, RingError, RingRequest, Try};
use crate::memory;
use crate::model::ClusterVersion;
use crate::peers::rpc::RpcError;

/// The pause before a request tries the owners again.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long an owner has for a request before another one is asked: a quarter of the time-out, but at least this.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// 64 MiB of records that running requests have read from the disk. Each has its own copy of a record that is too large
/// for the cache.
const RECORD_BUDGET: usize = 64 << 20;

/// Handles the requests of this node's clients, and those that other nodes forward.
pub(super) struct Coordinator {
    shared: Arc<RingShared>,
    /// Creates the ring for the first request.
    planner: Arc<Planner>,
    /// Tells the repairer about writes that an owner has missed.
    hints: Arc<Hints>,
    metrics: Arc<RingMetrics>,
    /// The bytes of [`RECORD_BUDGET`]. A request without room waits.
    records: Semaphore,
    /// Runs the tasks that wait for late replies, so that these wake no HTTP thread.
    runtime: Handle,
}

impl Coordinator {
    pub(super) fn new(
        shared: Arc<RingShared>,
        planner: Arc<Planner>,
        hints: Arc<Hints>,
        metrics: Arc<RingMetrics>,
    ) -> Self {
        Self {
            shared,
            planner,
            hints,
            metrics,
            records: Semaphore::new(memory::fit(RECORD_BUDGET)),
            runtime: Handle::current(),
        }
    }

    /// Reads or writes a key. The first request of a cluster creates the ring.
    pub(super) async fn request(&self, request: RingRequest) -> Result<Found, RingError> {
        let mut result = self.ask_owners(request).await;
        if let Ok(found) = &mut result {
            found.record.expire(self.shared.expiry_cutoff());
        }
        self.metrics.answered(&result);
        result
    }

    async fn ask_owners(&self, mut request: RingRequest) -> Result<Found, RingError> {
        let timeout = request.timeout.min(MAX_REQUEST);
        let mut now = Instant::now();
        let deadline = now + timeout;
        // A later try would time out, and turn a refusal into an unknown outcome.
        let last_try = deadline - timeout / 10;
        // Set once an attempt may have applied the write: that attempt's age, and when it was measured.
        let mut doubt = request.change.as_ref().and_then(|change| change.sent_before).map(|age| (age, now));
        self.planner
            .create(deadline)
            .await
            .map_err(|why| if doubt.is_some() { RingError::Unknown(why.to_string()) } else { why })?;
        // Older owners could not decode such a write.
        let is_new = |change: &RingChange| change.metadata.expires.is_some() || matches!(change.seen, Seen::Only(_));
        if request.change.as_ref().is_some_and(is_new)
            && !self.shared.view.reaches(ClusterVersion::V3_6, deadline).await
        {
            return Err(RingError::NotReady(
                "this write needs release 3.6 on all nodes; finish the upgrade".to_owned(),
            ));
        }
        let another_attempt = || (world::random() as u32).max(1);
        let mut this_try = Try { attempt: doubt.map_or(0, |_| another_attempt()), version: 0 };
        let mut why = None;
        'again: loop {
            let layout = self.shared.layout();
            this_try.version = this_try.version.max(layout.version);
            let owners = self.owners(&layout, &request);
            // Further tries would not help once too many owners are full.
            let mut may_be_full = owners.len().saturating_sub(request.consistency.needed(owners.len()));
            for owner in owners {
                now = Instant::now();
                if now >= last_try {
                    break;
                }
                request.timeout = (deadline - now).min(MIN_ATTEMPT_TIMEOUT.max(timeout / 4));
                if let Some(change) = &mut request.change {
                    change.sent_before = doubt.map(|(age, then)| age.saturating_add(now - then));
                }
                match self.ask_owner(owner, request.clone(), this_try).await {
                    Err(RingError::Moved(version)) if version > this_try.version => {
                        this_try.version = version;
                        continue 'again;
                    }
                    Err(RingError::NotOwner | RingError::Moved(_)) => {}
                    Err(error @ RingError::TooFew(_)) => why = Some(error),
                    Err(error @ RingError::DiskFull(_)) if may_be_full > 0 => {
                        may_be_full -= 1;
                        why = why.or(Some(error));
                    }
                    // An owner that has tried knows more than one that could not begin.
                    Err(error @ (RingError::NotReady(_) | RingError::Storage(_))) => why = why.or(Some(error)),
                    // An earlier attempt may still add its value.
                    Err(error @ (RingError::TooManySiblings { .. } | RingError::DiskFull(_))) if doubt.is_some() => {
                        return Err(RingError::Unknown(error.to_string()));
                    }
                    Err(RingError::Unknown(reason)) => {
                        doubt.get_or_insert((Duration::ZERO, now));
                        this_try.attempt = another_attempt();
                        why = Some(RingError::TooFew(reason));
                    }
                    result => return result,
                }
            }
            if Instant::now() + RETRY_DELAY >= last_try {
                let why = why.unwrap_or_else(|| RingError::TooFew("no owner of the key was reached".to_owned()));
                return Err(if doubt.is_some() { RingError::Unknown(why.to_string()) } else { why });
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn ask_owner(&self, owner: Uuid, mut request: RingRequest, this_try: Try) -> Result<Found, RingError> {
        if owner == self.shared.me {
            return self.coordinate(request, this_try).await;
        }
        self.metrics.forwarded();
        let is_write = request.change.is_some();
        let timeout = request.timeout;
        // The rest of the time is for the answer, so that a refusal does not become an unknown outcome.
        request.timeout -= timeout / 10;
        let silent = || format!("{} did not answer", self.shared.view.name(owner));
        match self.shared.calls.call(owner, RingCall::Forward(request, this_try), timeout).await {
            Ok(RingAnswer::Done(result)) => result,
            Err(RpcError::Lost(_)) if is_write => Err(RingError::Unknown(silent())),
            Ok(_) | Err(_) => Err(RingError::NotReady(silent())),
        }
    }

    /// The owners that can carry a request out, the best one first. Writes of a key go to the same owner, where they do not
    /// disturb each other. A read may begin here.
    fn owners(&self, layout: &Layout, request: &RingRequest) -> Vec<Uuid> {
        let Some(slot) = layout.slot(layout.hash(&request.key)) else { return Vec::new() };
        let mut owners: Vec<Uuid> = slot.readers().iter().filter_map(|node| layout.id(*node)).collect();
        // The first owner has probably left the earlier attempt unanswered. Gossip takes seconds to notice.
        if request.change.as_ref().is_some_and(|change| change.sent_before.is_some()) {
            owners.reverse();
        }
        owners.sort_by_key(|id| (request.change.is_some() || *id != self.shared.me, !self.shared.is_alive(*id)));
        owners
    }

    /// Reads or writes a key. [`RingError::NotOwner`] and [`RingError::Moved`]: this node has done nothing.
    pub(super) async fn coordinate(&self, request: RingRequest, this_try: Try) -> Result<Found, RingError> {
        let RingRequest { key, change, consistency, timeout } = request;
        let began = Instant::now();
        let deadline = began + timeout.min(MAX_REQUEST);
        if change.as_ref().is_some_and(|change| change.value.is_some()) && self.shared.replica.is_full() {
            let view = &self.shared.view;
            let why = format!("{}: {}", view.name(self.shared.me), view.why_disk_full());
            let is_known = view.version() >= ClusterVersion::V3_6;
            return Err(if is_known { RingError::DiskFull(why) } else { RingError::NotReady(why) });
        }
        if self.shared.layouts.borrow().number(self.shared.me).is_none() {
            return Err(RingError::NotOwner);
        }
        let late = |why: &str| RingError::TooFew(format!("{why} took too long"));
        let store = timeout_at(deadline, self.shared.replica.store())
            .await
            .map_err(|_| late("opening the files of the ring"))?;
        let store = store.map_err(|error| RingError::Storage(error.0))?;
        let key = self.shared.layouts.ring_key(&key);
        let loaded = timeout_at(deadline, store.load(&key)).await.map_err(|_| late("reading the key from the disk"))?;
        let bytes = loaded
            .map_err(|error| RingError::NotReady(format!("{}: {error}", self.shared.view.name(self.shared.me))))?;
        let room = self.records.acquire_many(bytes.min(memory::fit(RECORD_BUDGET)) as u32);
        let _room = timeout_at(deadline, room).await.map_err(|_| late("other requests for large records"))?;
        // One write of a key at a time. Otherwise the second could cover the first, which it does not know.
        let writing = match &change {
            Some(_) => Some(
                timeout_at(deadline, self.shared.replica.actors.lock(key.hash()))
                    .await
                    .map_err(|_| late("other writes to this key"))?,
            ),
            None => None,
        };
        let layout = self.shared.layout();
        let me = store.number;
        let slot = layout.slot(key.hash()).ok_or(RingError::NotOwner)?.clone();
        if !slot.readers().contains(&me) {
            return Err(RingError::NotOwner);
        }
        // The request may have been delayed, and earlier owners may already have applied the write.
        if change.is_some() && slot.epoch > this_try.version {
            return Err(RingError::Moved(layout.version));
        }
        let attempt = change.as_ref().map(|change| Attempt {
            write: change.id,
            number: this_try.attempt,
            age: change.sent_before.unwrap_or_default(),
        });
        let write = change.map(|change| Write {
            id: change.id,
            is_repeated: change.sent_before.is_some(),
            actor: self.shared.replica.actors.of(me, key.hash()),
            now: self.shared.replica.actors.timestamp(&layout, self.shared.now()),
            seen: change.seen,
            value: change.value,
            metadata: change.metadata,
        });
        let is_away = |node: &NodeNumber| self.shared.live_id(&layout, *node).is_none();
        let away = slot.readers().iter().copied().filter(is_away).collect();
        let coordinator = muster_ring_core::Coordinator { me, away };
        let operation = Operation::new(coordinator, slot, consistency, write);
        let prepared = Prepared { store, layout, key, attempt, began, operation, writing };
        Running::new(self.shared.clone(), self.hints.clone(), self.runtime.clone(), prepared).answer(deadline).await
    }
}
