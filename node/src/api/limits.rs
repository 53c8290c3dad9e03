//! Backpressure for all protocols: limits how much work clients can cause at a time.
//!
//! A request over a limit is rejected immediately rather than put in a queue that the client cannot see. Only work in
//! progress counts toward the in-flight limit, so a client that announces a large body or sends slowly does not
//! displace other clients. Waiting requests and partly received bodies can last a long time, so they have separate
//! [`Budget`]s, which no single client can exhaust.
//!
//! The Raft queues for proposals and reads are longer than the limit on in-flight requests, so this node's own clients
//! cannot fill them. Those queues bound the requests that other nodes forward.

use std::sync::atomic::{AtomicUsize, Ordering};

use muster_listener::{Budget, BudgetExceeded, BudgetShare, Peer, RemoteAddr};
use muster_store::memory;

/// The maximum number of requests in progress. This is several hundred milliseconds of work at full speed, so admitting
/// more would only add latency.
const MAX_IN_FLIGHT: usize = 4_096;
/// How far lease renewals may exceed [`MAX_IN_FLIGHT`], which the writes that wait behind a long entry can use up.
const RENEWAL_RESERVE: usize = 1_024;
/// The limit on requests in a long wait, such as long polls and lock requests. They are cheap, but may wait for a
/// minute.
const MAX_WAITING: usize = 4_096;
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

/// Counts requests in progress and the bytes of their bodies.
#[derive(Debug)]
pub(crate) struct LoadLimits {
    in_flight: AtomicUsize,
    waiting: Budget,
    unauthenticated: Budget,
    bodies: Budget,
}

/// Counts a request as in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct InFlight<'a>(&'a AtomicUsize);

/// While this guard exists, its request does not count as in flight. It is held while the request waits for its client
/// or for other clients' writes.
#[derive(Debug)]
pub(crate) struct WaitPermit<'a> {
    in_flight: &'a AtomicUsize,
    waiting: Option<BudgetShare>,
}

impl LoadLimits {
    pub(crate) fn new(max_value_size: usize) -> Self {
        let bodies = Budget::new(memory::REQUEST_BODIES.bytes().max(max_value_size.saturating_mul(5)));
        Self {
            in_flight: AtomicUsize::new(0),
            waiting: Budget::new(MAX_WAITING),
            unauthenticated: Budget::new(MAX_UNAUTHENTICATED_WAITING),
            bodies,
        }
    }

    /// Counts a request as in flight, or rejects it if there are too many. If `always` is set, as for health checks and
    /// metrics, the request is never rejected.
    pub(crate) fn admit_request(&self, always: bool) -> Result<InFlight<'_>, Overloaded> {
        self.admit_below(if always { usize::MAX } else { MAX_IN_FLIGHT })
    }

    /// Like [`Self::admit_request`], with the higher limit for lease renewals.
    pub(crate) fn admit_renewal(&self) -> Result<InFlight<'_>, Overloaded> {
        self.admit_below(MAX_IN_FLIGHT + RENEWAL_RESERVE)
    }

    fn admit_below(&self, limit: usize) -> Result<InFlight<'_>, Overloaded> {
        // Relaxed, because the count guards no other data. Increment before checking, so that two requests cannot both
        // take the last permit.
        let before = self.in_flight.fetch_add(1, Ordering::Relaxed);
        let request = InFlight(&self.in_flight);
        if before < limit { Ok(request) } else { Err(Overloaded) }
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
    /// caller adds the bytes with [`BudgetShare::try_grow`] as they arrive.
    pub(crate) fn start_body_memory_reservation(
        &self,
        client: RemoteAddr,
        bytes: usize,
    ) -> Result<BudgetShare, Overloaded> {
        let fits = bytes == 0 || self.bodies.has_capacity(client, bytes);
        if fits { Ok(self.bodies.empty_share(client)) } else { Err(Overloaded) }
    }

    /// Stops counting a request as in flight while its client is sending the body. This needs no limit of its own,
    /// because the connection limit bounds such requests.
    pub(crate) fn stop_counting_as_in_flight(&self) -> WaitPermit<'_> {
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
        WaitPermit { in_flight: &self.in_flight, waiting: None }
    }

    /// Stops counting a request as in flight during a long wait, such as for a lock or a future revision. Fails if too
    /// many requests are already waiting.
    pub(crate) fn begin_long_wait(&self, client: RemoteAddr) -> Result<WaitPermit<'_>, Overloaded> {
        let waiting = self.waiting.try_acquire(client, 1)?;
        let mut permit = self.stop_counting_as_in_flight();
        permit.waiting = Some(waiting);
        Ok(permit)
    }

    /// The number of requests in flight.
    pub(crate) fn in_flight_count(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed)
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

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl WaitPermit<'_> {
    /// Counts the request as in flight again.
    ///
    /// # Errors
    /// If too many requests are in flight by now.
    pub(crate) fn count_as_in_flight_again(mut self) -> Result<(), Overloaded> {
        let in_flight = self.in_flight;
        self.waiting = None;
        drop(self);
        if in_flight.load(Ordering::Relaxed) > MAX_IN_FLIGHT { Err(Overloaded) } else { Ok(()) }
    }
}

impl Drop for WaitPermit<'_> {
    fn drop(&mut self) {
        // Count the request as in flight again. Its `InFlight` guard decrements the count when the request ends.
        self.in_flight.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_over_the_limit_are_refused_until_one_ends() {
        let admission = LoadLimits::new(1 << 20);
        let mut taken: Vec<_> = (0..MAX_IN_FLIGHT).map(|_| admission.admit_request(false).unwrap()).collect();
        assert!(admission.admit_request(false).is_err());
        assert!(admission.admit_request(true).is_ok());
        let renewals: Vec<_> = (0..RENEWAL_RESERVE).map(|_| admission.admit_renewal().unwrap()).collect();
        assert!(admission.admit_renewal().is_err());
        drop(renewals);
        taken.pop();
        assert!(admission.admit_request(false).is_ok());
        drop(taken);
        assert_eq!(admission.in_flight_count(), 0);
    }

    #[test]
    fn four_of_the_largest_bodies_fit_the_budget() {
        let admission = LoadLimits::new(32 << 20);
        let four = [(); 4].map(|()| {
            let mut share = admission.start_body_memory_reservation(None, 32 << 20).unwrap();
            share.try_grow(32 << 20).unwrap();
            share
        });
        assert!(admission.start_body_memory_reservation(None, 32 << 20).is_err());
        drop(four);
        assert_eq!(admission.body_bytes(), 0);
    }

    #[test]
    fn announced_bodies_take_no_room_before_they_arrive() {
        let admission = LoadLimits::new(32 << 20);
        let announced = [(); 100].map(|()| admission.start_body_memory_reservation(None, 32 << 20).unwrap());
        assert_eq!(admission.body_bytes(), 0);
        let mut one = admission.start_body_memory_reservation(None, 1).unwrap();
        one.try_grow(1).unwrap();
        drop((announced, one));
        assert_eq!(admission.body_bytes(), 0);
    }

    #[test]
    fn a_waiting_request_takes_no_place_and_returns_to_the_limit() {
        let admission = LoadLimits::new(1 << 20);
        let first = admission.admit_request(false).unwrap();
        let permit = admission.stop_counting_as_in_flight();
        let mut others: Vec<_> = (0..MAX_IN_FLIGHT).map(|_| admission.admit_request(false).unwrap()).collect();
        assert!(permit.count_as_in_flight_again().is_err());
        others.truncate(MAX_IN_FLIGHT / 2);
        let permit = admission.begin_long_wait(None).unwrap();
        assert_eq!((admission.in_flight_count(), admission.waiting_request_count()), (MAX_IN_FLIGHT / 2, 1));
        permit.count_as_in_flight_again().unwrap();
        // The client gave up while the request waited.
        drop(admission.begin_long_wait(None).unwrap());
        drop((first, others));
        assert_eq!((admission.in_flight_count(), admission.waiting_request_count()), (0, 0));
    }
}
