//! The limit on the work that clients may cause at a time, for every protocol.
//!
//! A request over a limit is refused at once. That is kinder to the client than a queue that it cannot see. Only real
//! work counts: a client that announces a large body, or that sends slowly, takes no other client's place.
//! A client can hold a waiting request or a partial body for long. So these have a [`Budget`], which it cannot use up.
//!
//! The queues behind this limit (`raft/proposer.rs`, `raft/rounds.rs`) are longer than it. They bound what other nodes
//! forward, and clients of this node cannot fill them.

use std::sync::atomic::{AtomicUsize, Ordering};

use muster_listener::{Budget, NoRoom, Peer, Remote, Share};

use crate::memory;

/// 4,096 requests: several hundred milliseconds of work at full speed. More requests would only wait longer.
const MAX_IN_FLIGHT: usize = 4_096;
/// 4,096 reads that wait for a revision: they cost little, but may wait for a minute.
const MAX_WAITING: usize = 4_096;
/// 1,024 of the requests in flight may wait for a leader before their clients are identified.
const MAX_UNIDENTIFIED: usize = 1_024;
/// 64 MiB of bodies that are being received or are not written yet. Four of the largest bodies always fit.
const BODY_BUDGET: usize = 64 << 20;

/// A limit is reached. The request was not begun, and the client may send it again a little later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Overloaded;

impl From<NoRoom> for Overloaded {
    fn from(_: NoRoom) -> Self {
        Self
    }
}

/// Counts requests in progress and the bytes of their bodies.
#[derive(Debug)]
pub(crate) struct LoadLimits {
    in_flight: AtomicUsize,
    waiting: Budget,
    unidentified: Budget,
    bodies: Budget,
}

/// A request that counts as one in flight until this is dropped.
#[derive(Debug)]
pub(crate) struct InFlight<'a>(&'a AtomicUsize);

/// A request that does not count as one in flight while it waits for its client or for other writes.
#[derive(Debug)]
pub(crate) struct WaitPermit<'a> {
    in_flight: &'a AtomicUsize,
    waiting: Option<Share>,
}

impl LoadLimits {
    pub(crate) fn new(max_value_size: usize) -> Self {
        let bodies = Budget::new(memory::fit(BODY_BUDGET).max(max_value_size.saturating_mul(5)));
        Self {
            in_flight: AtomicUsize::new(0),
            waiting: Budget::new(MAX_WAITING),
            unidentified: Budget::new(MAX_UNIDENTIFIED),
            bodies,
        }
    }

    /// Admits a request. Health checks and metrics are `always` admitted.
    pub(crate) fn request(&self, always: bool) -> Result<InFlight<'_>, Overloaded> {
        // Relaxed, because the count publishes nothing else. Added before the check, so that two requests cannot both
        // take the last place.
        let before = self.in_flight.fetch_add(1, Ordering::Relaxed);
        let request = InFlight(&self.in_flight);
        if always || before < MAX_IN_FLIGHT { Ok(request) } else { Err(Overloaded) }
    }

    /// Admits a wait that comes before the check of credentials. A [trusted](Peer::trust) connection needs no place.
    pub(crate) fn unidentified(&self, peer: Option<&Peer>) -> Result<Option<Share>, Overloaded> {
        let untrusted = peer.filter(|peer| !peer.is_trusted());
        Ok(untrusted.map(|peer| self.unidentified.take(peer.address, 1)).transpose()?)
    }

    /// Admits a body of up to `bytes` bytes if they would fit now. [`Share::grow`] counts them as they arrive.
    pub(crate) fn body(&self, client: Remote, bytes: usize) -> Result<Share, Overloaded> {
        let fits = bytes == 0 || self.bodies.has_room(client, bytes);
        if fits { Ok(self.bodies.share(client)) } else { Err(Overloaded) }
    }

    /// Sets a request aside while its client sends. The number of connections bounds such requests.
    pub(crate) fn await_client(&self) -> WaitPermit<'_> {
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
        WaitPermit { in_flight: &self.in_flight, waiting: None }
    }

    /// Sets a request aside while it waits for writes of other clients.
    pub(crate) fn await_others(&self, client: Remote) -> Result<WaitPermit<'_>, Overloaded> {
        let waiting = self.waiting.take(client, 1)?;
        let mut permit = self.await_client();
        permit.waiting = Some(waiting);
        Ok(permit)
    }

    /// The number of requests in flight.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed)
    }

    /// The number of reads that wait for a revision.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.used()
    }

    /// Bytes of bodies in memory.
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
    /// Counts the request as one in flight again.
    ///
    /// # Errors
    /// When too many are in flight by now.
    pub(crate) fn resume(mut self) -> Result<(), Overloaded> {
        let in_flight = self.in_flight;
        self.waiting = None;
        drop(self);
        if in_flight.load(Ordering::Relaxed) > MAX_IN_FLIGHT { Err(Overloaded) } else { Ok(()) }
    }
}

impl Drop for WaitPermit<'_> {
    fn drop(&mut self) {
        // The request's `InFlight` subtracts it again.
        self.in_flight.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_over_the_limit_are_refused_until_one_ends() {
        let admission = LoadLimits::new(1 << 20);
        let mut taken: Vec<_> = (0..MAX_IN_FLIGHT).map(|_| admission.request(false).unwrap()).collect();
        assert!(admission.request(false).is_err());
        assert!(admission.request(true).is_ok());
        taken.pop();
        assert!(admission.request(false).is_ok());
        drop(taken);
        assert_eq!(admission.in_flight(), 0);
    }

    #[test]
    fn four_of_the_largest_bodies_fit_the_budget() {
        let admission = LoadLimits::new(32 << 20);
        let four = [(); 4].map(|()| {
            let mut share = admission.body(None, 32 << 20).unwrap();
            share.grow(32 << 20).unwrap();
            share
        });
        assert!(admission.body(None, 32 << 20).is_err());
        drop(four);
        assert_eq!(admission.body_bytes(), 0);
    }

    #[test]
    fn announced_bodies_take_no_room_before_they_arrive() {
        let admission = LoadLimits::new(32 << 20);
        let announced = [(); 100].map(|()| admission.body(None, 32 << 20).unwrap());
        assert_eq!(admission.body_bytes(), 0);
        let mut one = admission.body(None, 1).unwrap();
        one.grow(1).unwrap();
        drop((announced, one));
        assert_eq!(admission.body_bytes(), 0);
    }

    #[test]
    fn a_waiting_request_takes_no_place_and_returns_to_the_limit() {
        let admission = LoadLimits::new(1 << 20);
        let first = admission.request(false).unwrap();
        let permit = admission.await_client();
        let mut others: Vec<_> = (0..MAX_IN_FLIGHT).map(|_| admission.request(false).unwrap()).collect();
        assert!(permit.resume().is_err());
        others.truncate(MAX_IN_FLIGHT / 2);
        let permit = admission.await_others(None).unwrap();
        assert_eq!((admission.in_flight(), admission.waiting()), (MAX_IN_FLIGHT / 2, 1));
        permit.resume().unwrap();
        // The client gave up while the request waited.
        drop(admission.await_others(None).unwrap());
        drop((first, others));
        assert_eq!((admission.in_flight(), admission.waiting()), (0, 0));
    }
}
