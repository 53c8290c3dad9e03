//! Backpressure for all protocols: limits how much work clients can cause at a time.
//!
//! A request over a limit is rejected immediately rather than put in a queue that the client cannot see. Only work in
//! progress counts toward the in-flight limit, so a client that announces a large body or sends slowly does not
//! displace other clients. Waiting requests and partly received bodies can last a long time, so they have separate
//! [`Budget`]s, which no single client can exhaust.
//!
//! Above the in-flight limit there is some headroom for the clients with few requests in flight, so the client with the
//! most is refused first. Each [`Priority`] has its own limit and headroom.
//!
//! The Raft queues for proposals and reads are longer than the limit on in-flight requests, so this node's own clients
//! cannot fill them. Those queues bound the requests that other nodes forward.

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicIsize, AtomicUsize, Ordering};

use muster_common::fair::ClientId;
use muster_listener::{Budget, BudgetExceeded, BudgetShare, Ceiling, Peer, RemoteAddr};
use muster_store::memory;
use muster_store::model::Keys;

/// The maximum number of requests in progress. This is several hundred milliseconds of work at full speed, so admitting
/// more would only add latency.
const MAX_IN_FLIGHT: usize = 4_096;
/// The same for the other priorities. They count separately, since writes behind a long entry can fill their limit.
const MAX_RESERVED: usize = 5_120;
const MAX_MONITORING: usize = 1_024;
/// How far light clients may exceed a limit.
const HEADROOM: usize = 512;
/// Clients are hashed to this many counters, which need no lock. Clients that share a counter are refused together.
const CLIENT_COUNTERS: usize = 1 << 14;
/// The limit on requests in a long wait, such as long polls and lock requests, with 1 GiB of memory or more. They may
/// wait for a minute, and each holds a few copies of its key.
const MAX_WAITING: usize = 4_096;
/// The memory of a waiting request.
const WAITING_BYTES: usize = 8 << 10;
/// A body is in memory twice while it is written: in its request, and in the log.
const COPIES_OF_BODIES: usize = 2;
/// A body up to this size is accepted even if the budget is full, so that renewals and health checks still work. The
/// limits on connections and calls bound their total.
const MAX_SMALL_BODY_BYTES: usize = 1 << 10;
/// The memory of a watch, apart from the few copies of its keys.
const WATCH_BYTES: usize = 2 << 10;
const COPIES_OF_WATCHED_KEYS: usize = 3;
/// The limit on watches on ranges that are not prefixes. Each event may have to be compared with all of them.
const MAX_RANGE_WATCHES: usize = 4_096;
/// The maximum number of requests from not yet authenticated clients that may wait for a leader at the same time.
const MAX_UNAUTHENTICATED_WAITING: usize = 1_024;

/// A limit was reached. The request was not started, and the client may retry shortly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Overloaded;

impl From<BudgetExceeded> for Overloaded {
    fn from(_: BudgetExceeded) -> Self {
        Self
    }
}

/// Decides which requests are still admitted under overload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    Ordinary,
    /// Lease renewals and cheap administrative calls.
    Reserved,
    /// Health checks and metrics.
    Monitoring,
}

impl Priority {
    /// The number of requests in flight up to which every client is admitted.
    fn limit(self) -> usize {
        match self {
            Self::Ordinary => MAX_IN_FLIGHT,
            Self::Reserved => MAX_RESERVED,
            Self::Monitoring => MAX_MONITORING,
        }
    }
}

/// Counts requests in progress and the bytes of their bodies.
#[derive(Debug)]
pub(crate) struct LoadLimits {
    /// The requests in flight of each [`Priority`].
    in_flight: [AtomicUsize; 3],
    /// The requests in flight of each client and priority.
    clients: Box<[AtomicIsize]>,
    hasher: RandomState,
    pub(super) waiting: Budget,
    pub(super) watches: Budget,
    pub(super) range_watches: Budget,
    unauthenticated: Budget,
    bodies: Budget,
}

/// Counts a request as in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct InFlight<'a>(&'a AtomicUsize);

/// Counts a watch toward its client until it is dropped.
#[derive(Debug)]
pub(crate) struct WatchPermit {
    _memory: BudgetShare,
    _range: Option<Box<BudgetShare>>,
}

/// Counts a request toward its client until it is dropped.
#[derive(Debug)]
pub(crate) struct ClientShare<'a>(&'a AtomicIsize);

/// While this guard exists, its request does not count as in flight. It is held while the request waits for its client
/// or for other clients' writes.
#[derive(Debug)]
pub(crate) struct WaitPermit<'a> {
    limits: &'a LoadLimits,
    priority: Priority,
    client: &'a AtomicIsize,
    waiting: Option<BudgetShare>,
}

impl LoadLimits {
    pub(crate) fn new(ceiling: &Ceiling, max_value_size: usize) -> Self {
        let body_bytes = memory::REQUEST_BODIES.bytes().max(max_value_size.saturating_mul(5));
        Self {
            in_flight: Default::default(),
            clients: (0..CLIENT_COUNTERS).map(|_| AtomicIsize::new(0)).collect(),
            hasher: RandomState::new(),
            waiting: Budget::with_ledger(ceiling, memory::scale_to_memory_limit(MAX_WAITING), WAITING_BYTES),
            watches: Budget::with_ledger(ceiling, memory::WATCHES.growing_bytes(), 1),
            range_watches: Budget::with_ledger(&Ceiling::default(), MAX_RANGE_WATCHES, 1),
            unauthenticated: Budget::new(MAX_UNAUTHENTICATED_WAITING),
            bodies: Budget::under(ceiling, body_bytes, COPIES_OF_BODIES),
        }
    }

    /// Counts a request as in flight, or rejects it if there is no room for any client. Call [`Self::admit_client`] once
    /// the client is authenticated.
    pub(crate) fn admit_request(&self, priority: Priority) -> Result<InFlight<'_>, Overloaded> {
        // Relaxed, because the count guards no other data. Increment before checking, so that two requests cannot both
        // take the last permit.
        let request = InFlight(&self.in_flight[priority as usize]);
        let before = request.0.fetch_add(1, Ordering::Relaxed);
        if before < priority.limit() + HEADROOM { Ok(request) } else { Err(Overloaded) }
    }

    /// Counts a request in flight toward the current client, or rejects it if that client has more than its share.
    pub(crate) fn admit_client(&self, priority: Priority) -> Result<ClientShare<'_>, Overloaded> {
        let share = ClientShare(self.current_client_counter(priority));
        share.0.fetch_add(1, Ordering::Relaxed);
        self.check_share(share.0, priority)?;
        Ok(share)
    }

    /// Takes both steps of the admission for a client that is already authenticated.
    pub(crate) fn admit(&self, priority: Priority) -> Result<(InFlight<'_>, ClientShare<'_>), Overloaded> {
        Ok((self.admit_request(priority)?, self.admit_client(priority)?))
    }

    fn current_client_counter(&self, priority: Priority) -> &AtomicIsize {
        let hash = self.hasher.hash_one(ClientId::current()) as usize;
        &self.clients[hash.wrapping_add(priority as usize) % CLIENT_COUNTERS]
    }

    /// Above the limit, the less headroom is left, the fewer requests a client may have. A client with half of the
    /// limit gets none of it.
    fn check_share(&self, client: &AtomicIsize, priority: Priority) -> Result<(), Overloaded> {
        let excess = self.in_flight[priority as usize].load(Ordering::Relaxed).saturating_sub(priority.limit());
        let allowed = (HEADROOM + 1).saturating_sub(excess) * (priority.limit() / 2 / HEADROOM);
        if excess == 0 || client.load(Ordering::Relaxed) <= allowed as isize { Ok(()) } else { Err(Overloaded) }
    }

    /// Takes a permit for a request that must wait for a leader before its client is authenticated. A
    /// [trusted](Peer::mark_trusted) connection needs no permit.
    pub(crate) fn acquire_unauthenticated_wait_permit(
        &self,
        peer: Option<&Peer>,
    ) -> Result<Option<BudgetShare>, Overloaded> {
        match peer {
            Some(peer) if !peer.is_trusted() => Ok(Some(self.unauthenticated.try_acquire(peer.address, 1)?)),
            Some(_) | None => Ok(None),
        }
    }

    /// Checks that a body of `bytes` bytes would fit the memory budget now, and returns an empty reservation. The
    /// caller adds the bytes with [`grow_body_reservation`] as they arrive.
    pub(crate) fn start_body_memory_reservation(
        &self,
        client: RemoteAddr,
        bytes: usize,
    ) -> Result<BudgetShare, Overloaded> {
        let fits = bytes <= MAX_SMALL_BODY_BYTES || self.bodies.has_capacity(client, bytes);
        if fits { Ok(self.bodies.empty_share(client)) } else { Err(Overloaded) }
    }

    /// Stops counting a request as in flight while its client is sending the body. This needs no limit of its own,
    /// because the connection limit bounds such requests.
    pub(crate) fn stop_counting_as_in_flight(&self, priority: Priority) -> WaitPermit<'_> {
        self.in_flight[priority as usize].fetch_sub(1, Ordering::Relaxed);
        let client = self.current_client_counter(priority);
        client.fetch_sub(1, Ordering::Relaxed);
        WaitPermit { limits: self, priority, client, waiting: None }
    }

    /// Stops counting a request as in flight during a long wait, such as for a lock or a future revision. Fails if too
    /// many requests are already waiting.
    pub(crate) fn begin_long_wait(&self, client: RemoteAddr, priority: Priority) -> Result<WaitPermit<'_>, Overloaded> {
        let waiting = self.waiting.try_acquire(client, 1)?;
        let mut permit = self.stop_counting_as_in_flight(priority);
        permit.waiting = Some(waiting);
        Ok(permit)
    }

    /// Takes a permit for a watch of either API. The error is the message for the client.
    pub(crate) fn admit_watch(&self, client: RemoteAddr, keys: &Keys) -> Result<WatchPermit, &'static str> {
        let memory = self.watches.try_acquire(client, WATCH_BYTES + COPIES_OF_WATCHED_KEYS * keys.size());
        let range = keys.is_non_prefix_range().then(|| self.range_watches.try_acquire(client, 1).map(Box::new));
        Ok(WatchPermit {
            _memory: memory.map_err(|_| "too many watches for this node's memory; cancel some, or use another node")?,
            _range: range.transpose().map_err(|_| "too many watches on ranges that are not prefixes; cancel some")?,
        })
    }

    /// The number of requests in flight.
    pub(crate) fn in_flight_count(&self) -> usize {
        self.in_flight.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    /// The number of requests in a long wait, such as long polls and lock requests.
    pub(crate) fn waiting_request_count(&self) -> usize {
        self.waiting.used()
    }

    /// The total size of the request bodies that are currently in memory.
    pub(crate) fn body_bytes(&self) -> usize {
        self.bodies.used()
    }
}

/// Adds `bytes` that have arrived to the reservation of a body.
pub(crate) fn grow_body_reservation(share: &mut BudgetShare, bytes: usize) -> Result<(), Overloaded> {
    if share.amount() + bytes > MAX_SMALL_BODY_BYTES {
        return Ok(share.try_grow(bytes)?);
    }
    share.force_grow(bytes);
    Ok(())
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for ClientShare<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl WaitPermit<'_> {
    /// Counts the request as in flight again.
    ///
    /// # Errors
    /// If too many requests are in flight by now.
    pub(crate) fn count_as_in_flight_again(self) -> Result<(), Overloaded> {
        let Self { limits, priority, client, .. } = self;
        drop(self);
        limits.check_share(client, priority)
    }
}

impl Drop for WaitPermit<'_> {
    fn drop(&mut self) {
        // Count the request as in flight again. Its `InFlight` guard decrements the count when the request ends.
        self.limits.in_flight[self.priority as usize].fetch_add(1, Ordering::Relaxed);
        self.client.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use muster_common::fair::Account;

    use super::*;

    #[test]
    fn the_client_with_the_most_requests_is_refused_first() {
        let admission = LoadLimits::new(&Ceiling::default(), 1 << 20);
        let fill = |priority| Vec::from_iter(std::iter::from_fn(|| admission.admit(priority).ok()));
        let mut taken = Vec::new();
        // The flood's calls of one priority take nothing from the others.
        for priority in [Priority::Monitoring, Priority::Reserved, Priority::Ordinary] {
            let flood = fill(priority);
            assert_eq!(flood.len(), priority.limit());
            taken.extend(flood);
            // Try two users, because one of them may share the counter of the flood.
            let admitted = [1, 2]
                .map(|user| Account::new(ClientId::User(user)).scope(async { fill(priority).len() }).now_or_never());
            assert!(admitted.iter().any(|count| *count >= Some(HEADROOM / 2)), "{admitted:?}");
        }
        drop(taken);
        assert_eq!(admission.in_flight_count(), 0);
    }

    #[test]
    fn four_of_the_largest_bodies_fit_the_budget() {
        let admission = LoadLimits::new(&Ceiling::default(), 32 << 20);
        let four = [(); 4].map(|()| {
            let mut share = admission.start_body_memory_reservation(None, 32 << 20).unwrap();
            share.try_grow(32 << 20).unwrap();
            share
        });
        assert!(admission.start_body_memory_reservation(None, 32 << 20).is_err());
        let mut rest = admission.start_body_memory_reservation(None, 0).unwrap();
        rest.force_grow(64 << 20);
        let mut renewal = admission.start_body_memory_reservation(None, 20).unwrap();
        assert!(grow_body_reservation(&mut renewal, 20).is_ok() && grow_body_reservation(&mut renewal, 2_000).is_err());
        drop((rest, renewal));
        drop(four);
        assert_eq!(admission.body_bytes(), 0);
    }

    #[test]
    fn announced_bodies_take_no_room_before_they_arrive() {
        let admission = LoadLimits::new(&Ceiling::default(), 32 << 20);
        let announced = [(); 100].map(|()| admission.start_body_memory_reservation(None, 32 << 20).unwrap());
        assert_eq!(admission.body_bytes(), 0);
        let mut one = admission.start_body_memory_reservation(None, 1).unwrap();
        one.try_grow(1).unwrap();
        drop((announced, one));
        assert_eq!(admission.body_bytes(), 0);
    }

    #[test]
    fn a_waiting_request_takes_no_place_and_returns_to_the_limit() {
        let admission = LoadLimits::new(&Ceiling::default(), 1 << 20);
        let first = admission.admit(Priority::Ordinary).unwrap();
        let permit = admission.stop_counting_as_in_flight(Priority::Ordinary);
        let mut others: Vec<_> = (0..MAX_IN_FLIGHT).map(|_| admission.admit(Priority::Ordinary).unwrap()).collect();
        assert!(permit.count_as_in_flight_again().is_err());
        others.truncate(MAX_IN_FLIGHT / 2);
        let permit = admission.begin_long_wait(None, Priority::Ordinary).unwrap();
        assert_eq!((admission.in_flight_count(), admission.waiting_request_count()), (MAX_IN_FLIGHT / 2, 1));
        permit.count_as_in_flight_again().unwrap();
        // The client gave up while the request waited.
        drop(admission.begin_long_wait(None, Priority::Ordinary).unwrap());
        drop((first, others));
        assert_eq!((admission.in_flight_count(), admission.waiting_request_count()), (0, 0));
    }
}
