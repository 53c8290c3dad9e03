//! Decides which of the waiting writes the proposer sends next. It has no I/O and no clock.
//!
//! ```text
//! light clients, during a flood ──> express lane ──┐
//!                                                  ├──> batches in flight ──> the log
//! all other writes ───────────────> regular lane ──┘
//! ```
//!
//! Nothing overtakes an entry in the log, so the backlog of a flood has to wait here, in a fair queue. The cost in
//! flight is limited to a window. Like TCP's, the window grows with the latency of a commit, so that distant voters and
//! slow disks stay busy. As in FQ-CoDel, a light client does not wait for that window.
//!
//! A follower gets as many shares as it has waiting clients. The expiry of keys gets up to half of the regular lane,
//! however many clients there are.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use muster_common::fair::{ClientId, FairQueue, RecentUsage};
use muster_store::model::{Command, Operation, Step, Txn, Write};
use tokio::time::Instant;

/// How many requests may wait in a lane. Beyond that, the client with the most queued work loses its newest request.
const CAPACITY: usize = 16 * 1024;
/// The most writes and bytes in a batch, not counting its first request, which may be of any size. A batch is applied
/// in one step and should not delay the next batches. It must also fit into a frame
/// ([`crate::peers::frame::MAX_BODY`]), or it could never be replicated.
pub(super) const BATCH_WRITES: usize = 1024;
pub(super) const BATCH_BYTES: usize = 1024 * 1024;

/// Cost is measured in bytes. A write, and a step of a transaction, take about as long as this many more bytes.
const WRITE_COST: u64 = 1 << 10;
const STEP_COST: u64 = 512;
/// A guess for a write whose cost is known only when it is applied, such as the delete of a prefix.
const SLOW_WRITE_COST: u64 = 4 << 10;
/// The window for each millisecond of an unloaded commit, while light clients are writing.
const WINDOW_PER_MS: u64 = 256 << 10;
/// How much larger the window is while no light client is writing.
const WIDE_FACTOR: u64 = 8;
/// A follower's window grows with its waiting clients, up to this factor. Its batches also wait at the leader, so with the
/// leader's window, it could not use the shares of these clients.
const MAX_FORWARDING_FACTOR: usize = 4;
/// The express lane has this fraction of the window for its queue, and as much for its batches in flight.
const EXPRESS_DIVISOR: u64 = 4;
/// Up to this cost, the size of a batch adds little to its latency.
const SMALL_BATCH_COST: u64 = 16 << 10;

/// One of the two queues. Each has its own batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    Regular,
    Express,
}

/// The amount of work in a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Work {
    pub(super) writes: usize,
    bytes: usize,
    cost: u64,
    /// The part of `cost` that the client is charged.
    charge: u64,
    kind: WorkKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WorkKind {
    Ordinary,
    /// It only renews leases or manages the cluster. Even a heavy client may use the express lane for that.
    Urgent,
    KeyExpiry,
}

/// A batch in flight. Pass it to [`Backlog::finish`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Flight {
    pub(super) lane: Lane,
    cost: u64,
    began: Instant,
    /// Whether the batch is small and had no batch ahead of it.
    is_unloaded: bool,
}

/// The requests that wait for a batch, and the cost of the batches in flight.
#[derive(Debug)]
pub(super) struct Backlog<T> {
    queues: [FairQueue<(Work, T)>; 2],
    /// The expiries of keys, which take turns with the regular queue. Their proposer limits their number.
    expiries: VecDeque<(Work, T)>,
    /// How much more the expiries have cost than the other requests, while both were waiting.
    expiry_lead: i64,
    /// The cost of the waiting requests of each lane.
    queued: [u64; 2],
    in_flight: [u64; 2],
    usage: RecentUsage,
    /// The measured latency of a commit without load.
    unloaded_latency: Option<Duration>,
    /// A lower bound for that latency, which cannot be measured during a flood.
    pub(super) min_latency: Duration,
    /// The number of unfinished requests of each client in each lane, while this node is a follower.
    pub(super) forwarding: [BTreeMap<ClientId, usize>; 2],
    /// What the leader has last said. It cannot split a forwarded batch, so a large one would delay its light clients.
    pub(super) leader_has_light_client: bool,
}

impl Work {
    pub(super) fn of(writes: &[Write]) -> Self {
        let overhead = |write: &Write| match &write.command {
            Command::Kv(Operation::Txn(txn)) => WRITE_COST + STEP_COST * count_steps(txn),
            Command::Kv(operation) if operation.may_be_slow_to_apply() => SLOW_WRITE_COST,
            Command::Kv(_) | Command::Cluster(_) => WRITE_COST,
        };
        let bytes: usize = writes.iter().map(|write| write.command.size()).sum();
        let cost = bytes as u64 + writes.iter().map(overhead).sum::<u64>();
        let is_urgent = writes.iter().all(|write| matches!(write.command, Command::Cluster(_)));
        let kind = if is_urgent { WorkKind::Urgent } else { WorkKind::Ordinary };
        Self { writes: writes.len(), bytes, cost, charge: cost, kind }
    }

    /// Returns the work of expiring this many keys.
    pub(super) fn of_key_expiry(keys: usize) -> Self {
        let cost = WRITE_COST * keys.max(1) as u64;
        Self { writes: keys, bytes: 0, cost, charge: cost, kind: WorkKind::KeyExpiry }
    }

    /// Charges a follower only what each of its waiting clients would be charged on average.
    pub(super) fn shared_by(self, clients: u32) -> Self {
        Self { charge: self.cost.div_ceil(clients.max(1).into()), ..self }
    }
}

/// Counts the conditions of a transaction, and the steps of its longer branch.
fn count_steps(txn: &Txn) -> u64 {
    let count = |step: &Step| if let Step::Txn(nested) = step { 1 + count_steps(nested) } else { 1 };
    txn.compares.len() as u64 + u64::max(txn.then.iter().map(count).sum(), txn.otherwise.iter().map(count).sum())
}

impl<T> Backlog<T> {
    pub(super) fn new() -> Self {
        Self {
            queues: Default::default(),
            expiries: VecDeque::new(),
            expiry_lead: 0,
            queued: [0; 2],
            in_flight: [0; 2],
            usage: RecentUsage::default(),
            unloaded_latency: None,
            min_latency: Duration::ZERO,
            forwarding: Default::default(),
            leader_has_light_client: false,
        }
    }

    /// Starts a request as a batch of its own, if nothing is queued and the window has room.
    pub(super) fn try_bypass(&mut self, client: ClientId, work: Work, now: Instant) -> Option<Flight> {
        if self.peek(Lane::Regular).or(self.peek(Lane::Express)).is_some() || self.room(Lane::Regular, now) == 0 {
            return None;
        }
        self.usage.record(client, work.charge, now.into_std());
        Some(self.start(Lane::Regular, work.cost, now))
    }

    /// Queues a request. Returns its lane, and the request that must be refused if that lane is full.
    pub(super) fn push(&mut self, client: ClientId, work: Work, request: T, now: Instant) -> (Lane, Option<T>) {
        let is_light = self.usage.record(client, work.charge, now.into_std());
        let [regular, express] = self.queued;
        // Without a flood, a second lane would only make the batches smaller.
        let is_flooded = regular + self.in_flight[Lane::Regular as usize] > self.narrow_window() / 2;
        let fits = express + work.cost <= self.narrow_window() / EXPRESS_DIVISOR;
        let may_overtake = match work.kind {
            WorkKind::Ordinary => is_light,
            WorkKind::Urgent => true,
            WorkKind::KeyExpiry => false,
        };
        let lane = if may_overtake && is_flooded && fits { Lane::Express } else { Lane::Regular };
        self.queued[lane as usize] += work.cost;
        if work.kind == WorkKind::KeyExpiry {
            self.expiries.push_back((work, request));
            return (lane, None);
        }
        let queue = &mut self.queues[lane as usize];
        queue.push(client, work.charge, (work, request));
        let evicted = if queue.len() > CAPACITY { queue.evict() } else { None };
        self.queued[lane as usize] -= evicted.as_ref().map_or(0, |(work, _)| work.cost);
        (lane, evicted.map(|(_, request)| request))
    }

    /// Returns whether a lane has a request, and room for a batch.
    pub(super) fn is_ready(&self, lane: Lane, now: Instant) -> bool {
        self.peek(lane).is_some() && self.room(lane, now) > 0
    }

    pub(super) fn has_several_writes(&self, lane: Lane) -> bool {
        self.queues[lane as usize].len() > 1 || self.peek(lane).is_some_and(|work| work.writes > 1)
    }

    /// Returns whether several clients have queued more than a batch for the leader. Waiting would not make it larger.
    pub(super) fn has_full_batch_to_forward(&self, lane: Lane) -> bool {
        self.forwarding[lane as usize].len() > 1 && self.queued[lane as usize] >= BATCH_BYTES as u64
    }

    /// Returns whether a light client is writing through this node, or through the leader to which it forwards.
    pub(super) fn has_light_client(&self, now: Instant) -> bool {
        let is_forwarding = self.forwarding.iter().any(|clients| !clients.is_empty());
        self.usage.has_light_client(now.into_std()) || (is_forwarding && self.leader_has_light_client)
    }

    fn is_expiry_next(&self, lane: Lane) -> bool {
        lane == Lane::Regular
            && !self.expiries.is_empty()
            && (self.expiry_lead <= 0 || self.queues[lane as usize].is_empty())
    }

    fn peek(&self, lane: Lane) -> Option<Work> {
        let next = if self.is_expiry_next(lane) { self.expiries.front() } else { self.queues[lane as usize].peek() };
        next.map(|(work, _)| *work)
    }

    fn pop(&mut self, lane: Lane) -> Option<(Work, T)> {
        let (work, request) =
            if self.is_expiry_next(lane) { self.expiries.pop_front() } else { self.queues[lane as usize].pop() }?;
        self.queued[lane as usize] -= work.cost;
        if self.expiries.is_empty() || self.queues[Lane::Regular as usize].is_empty() {
            self.expiry_lead = 0;
        } else if work.kind == WorkKind::KeyExpiry {
            self.expiry_lead += work.cost as i64;
        } else {
            self.expiry_lead -= work.cost as i64;
        }
        Some((work, request))
    }

    /// Takes the next request of a lane, and the following requests that fit.
    pub(super) fn take_batch(&mut self, lane: Lane, now: Instant) -> Option<(Vec<T>, Flight)> {
        let room = self.room(lane, now);
        if room == 0 {
            return None;
        }
        let (Work { mut cost, .. }, first) = self.pop(lane)?;
        let mut batch = vec![first];
        let mut writes = 0;
        let mut bytes = 0;
        while let Some(next) = self.peek(lane) {
            writes += next.writes;
            bytes += next.bytes;
            if writes > BATCH_WRITES || bytes > BATCH_BYTES || cost + next.cost > room {
                break;
            }
            cost += next.cost;
            batch.extend(self.pop(lane).map(|(_, request)| request));
        }
        Some((batch, self.start(lane, cost, now)))
    }

    /// Frees a batch's part of the window. `committed_at` is `None` if the batch has failed.
    pub(super) fn finish(&mut self, flight: Flight, committed_at: Option<Instant>) {
        self.in_flight[flight.lane as usize] -= flight.cost;
        let Some(took) = committed_at.map(|now| now - flight.began) else { return };
        self.unloaded_latency = match (self.unloaded_latency, flight.is_unloaded) {
            // Rise slowly, so that one late commit does not open the window.
            (Some(latency), true) => Some(took.min(latency.max(Duration::from_millis(1)) * 9 / 8)),
            (Some(latency), false) => Some(took.min(latency)),
            (None, _) => Some(took),
        };
    }

    fn start(&mut self, lane: Lane, cost: u64, now: Instant) -> Flight {
        let is_unloaded = self.in_flight == [0; 2] && cost <= SMALL_BATCH_COST;
        self.in_flight[lane as usize] += cost;
        Flight { lane, cost, began: now, is_unloaded }
    }

    /// Returns the cost that the next batch may have. It is 0 until half the window is free, which keeps batches large.
    fn room(&self, lane: Lane, now: Instant) -> u64 {
        let regular =
            self.narrow_window() * self.forwarding[lane as usize].len().clamp(1, MAX_FORWARDING_FACTOR) as u64;
        let window = match lane {
            Lane::Express => self.narrow_window() / EXPRESS_DIVISOR,
            Lane::Regular if self.has_light_client(now) => regular,
            Lane::Regular => regular * WIDE_FACTOR,
        };
        let in_flight = self.in_flight[lane as usize];
        if in_flight > window / 2 { 0 } else { window - in_flight }
    }

    fn narrow_window(&self) -> u64 {
        let latency = self.unloaded_latency.unwrap_or_default().max(self.min_latency);
        WINDOW_PER_MS * (latency.as_micros() as u64).max(1_000) / 1_000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLOOD: ClientId = ClientId::User(1);
    const QUIET: ClientId = ClientId::User(2);

    fn work(cost: u64) -> Work {
        Work { writes: 1, bytes: 0, cost, charge: cost, kind: WorkKind::Ordinary }
    }

    /// Returns a full backlog, in which each request takes a quarter of the narrow window.
    fn flooded(now: Instant) -> Backlog<ClientId> {
        let mut backlog = Backlog::new();
        for _ in 0..CAPACITY {
            assert_eq!(backlog.push(FLOOD, work(WINDOW_PER_MS / 4), FLOOD, now), (Lane::Regular, None));
        }
        backlog
    }

    #[test]
    fn a_light_client_passes_a_full_window_and_narrows_it() {
        let now = Instant::now();
        let mut backlog = flooded(now);
        let (batch, flight) = backlog.take_batch(Lane::Regular, now).unwrap();
        assert_eq!(batch.len() as u64, 4 * WIDE_FACTOR);
        assert!(!backlog.is_ready(Lane::Regular, now));

        backlog.push(QUIET, work(WRITE_COST), QUIET, now);
        backlog.push(FLOOD, Work { kind: WorkKind::Urgent, ..work(WRITE_COST) }, FLOOD, now);
        assert_eq!(backlog.take_batch(Lane::Express, now).unwrap().0, [FLOOD, QUIET]);
        backlog.finish(flight, None);
        assert_eq!(backlog.take_batch(Lane::Regular, now).unwrap().0.len(), 4);
    }

    #[test]
    fn a_full_queue_refuses_the_flood_and_distance_widens_the_window() {
        let now = Instant::now();
        let mut backlog = flooded(now);
        assert_eq!(backlog.push(QUIET, work(WINDOW_PER_MS / 2), QUIET, now), (Lane::Regular, Some(FLOOD)));
        let (batch, flight) = backlog.take_batch(Lane::Regular, now).unwrap();
        assert_eq!(batch, [FLOOD, QUIET, FLOOD]);
        backlog.finish(flight, Some(now + Duration::from_millis(30)));
        assert_eq!(backlog.take_batch(Lane::Regular, now).unwrap().0.len(), 4 * 30);
    }

    /// Commits `count` batches, and returns their requests.
    fn commit<T>(backlog: &mut Backlog<T>, count: usize, now: Instant) -> Vec<T> {
        let mut requests = Vec::new();
        for _ in 0..count {
            let (batch, flight) = backlog.take_batch(Lane::Regular, now).unwrap();
            backlog.finish(flight, None);
            requests.extend(batch);
        }
        requests
    }

    #[test]
    fn a_follower_and_the_expiry_of_keys_get_their_shares() {
        let now = Instant::now();
        let mut backlog = Backlog::new();
        // Each request is a tuple of its source and its number of writes.
        for _ in 0..100 {
            for user in 0..50 {
                backlog.push(ClientId::User(user), work(100 * WRITE_COST), (0, 100), now);
                backlog.push(ClientId::Internal, Work::of_key_expiry(100), (2, 100), now);
            }
            backlog.push(ClientId::Node(1), work(1_000 * WRITE_COST).shared_by(50), (1, 1_000), now);
        }
        let mut writes = [0.0_f64; 3];
        commit(&mut backlog, 600, now).into_iter().for_each(|(source, count)| writes[source] += f64::from(count));
        let [local, forwarded, expired] = writes;
        assert!((0.8..1.25).contains(&(forwarded / local)), "{writes:?}");
        assert!((0.9..1.1).contains(&(expired / (local + forwarded))), "{writes:?}");
    }
}
