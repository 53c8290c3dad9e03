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
    /// Whether it only renews leases or manages the cluster. Even a heavy client may use the express lane for that.
    is_urgent: bool,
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
    in_flight: [u64; 2],
    usage: RecentUsage,
    /// The measured latency of a commit without load.
    unloaded_latency: Option<Duration>,
    /// A lower bound for that latency, which cannot be measured during a flood.
    pub(super) min_latency: Duration,
}

impl Work {
    pub(super) fn of(writes: &[Write]) -> Self {
        let overhead = |write: &Write| match &write.command {
            Command::Kv(Operation::Txn(txn)) => WRITE_COST + STEP_COST * count_steps(txn),
            Command::Kv(operation) if operation.may_be_slow_to_apply() => SLOW_WRITE_COST,
            Command::Kv(_) | Command::Cluster(_) => WRITE_COST,
        };
        let bytes: usize = writes.iter().map(|write| write.command.size()).sum();
        Self {
            writes: writes.len(),
            bytes,
            cost: bytes as u64 + writes.iter().map(overhead).sum::<u64>(),
            is_urgent: writes.iter().all(|write| matches!(write.command, Command::Cluster(_))),
        }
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
            in_flight: [0; 2],
            usage: RecentUsage::default(),
            unloaded_latency: None,
            min_latency: Duration::ZERO,
        }
    }

    /// Starts a request as a batch of its own, if nothing is queued and the window has room.
    pub(super) fn try_bypass(&mut self, client: ClientId, work: Work, now: Instant) -> Option<Flight> {
        if !self.queues.iter().all(FairQueue::is_empty) || self.room(Lane::Regular, now) == 0 {
            return None;
        }
        self.usage.record(client, work.cost, now.into_std());
        Some(self.start(Lane::Regular, work.cost, now))
    }

    /// Queues a request. Returns its lane, and the request that must be refused if that lane is full.
    pub(super) fn push(&mut self, client: ClientId, work: Work, request: T, now: Instant) -> (Lane, Option<T>) {
        let is_light = self.usage.record(client, work.cost, now.into_std());
        let [regular, express] = &self.queues;
        // Without a flood, a second lane would only make the batches smaller.
        let is_flooded = regular.cost() + self.in_flight[Lane::Regular as usize] > self.narrow_window() / 2;
        let fits = express.cost() + work.cost <= self.narrow_window() / EXPRESS_DIVISOR;
        let lane = if (is_light || work.is_urgent) && is_flooded && fits { Lane::Express } else { Lane::Regular };
        let queue = &mut self.queues[lane as usize];
        queue.push(client, work.cost, (work, request));
        let evicted = if queue.len() > CAPACITY { queue.evict() } else { None };
        (lane, evicted.map(|(_, request)| request))
    }

    /// Returns whether a lane has a request, and room for a batch.
    pub(super) fn is_ready(&self, lane: Lane, now: Instant) -> bool {
        !self.queues[lane as usize].is_empty() && self.room(lane, now) > 0
    }

    pub(super) fn has_several_writes(&self, lane: Lane) -> bool {
        let queue = &self.queues[lane as usize];
        queue.len() > 1 || queue.peek().is_some_and(|(work, _)| work.writes > 1)
    }

    /// Takes the next request of a lane, and the following requests that fit.
    pub(super) fn take_batch(&mut self, lane: Lane, now: Instant) -> Option<(Vec<T>, Flight)> {
        let room = self.room(lane, now);
        if room == 0 {
            return None;
        }
        let queue = &mut self.queues[lane as usize];
        let (Work { mut cost, .. }, first) = queue.pop()?;
        let mut batch = vec![first];
        let mut writes = 0;
        let mut bytes = 0;
        while let Some((next, _)) = queue.peek() {
            writes += next.writes;
            bytes += next.bytes;
            if writes > BATCH_WRITES || bytes > BATCH_BYTES || cost + next.cost > room {
                break;
            }
            cost += next.cost;
            batch.extend(queue.pop().map(|(_, request)| request));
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
        let window = match lane {
            Lane::Express => self.narrow_window() / EXPRESS_DIVISOR,
            Lane::Regular if self.usage.has_light_client(now.into_std()) => self.narrow_window(),
            Lane::Regular => self.narrow_window() * WIDE_FACTOR,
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
        Work { writes: 1, bytes: 0, cost, is_urgent: false }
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
        backlog.push(FLOOD, Work { is_urgent: true, ..work(WRITE_COST) }, FLOOD, now);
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
}
