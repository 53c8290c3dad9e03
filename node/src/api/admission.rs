//! The limit on the work that clients may cause at a time, for every protocol.
//!
//! A request over a limit is refused at once. That is kinder to the client than a queue that it cannot see. Only real
//! work counts: a client that announces a large body, or that sends slowly, takes no other client's place.
//!
//! The queues behind this limit (`raft/proposer.rs`, `raft/rounds.rs`) are longer than it. They bound what other nodes
//! forward, and clients of this node cannot fill them.

use std::sync::atomic::{AtomicUsize, Ordering};

/// 4,096 requests: several hundred milliseconds of work at full speed. More requests would only wait longer.
const MAX_IN_FLIGHT: usize = 4_096;
/// 4,096 reads that wait for a revision: they cost little, but may wait for a minute.
const MAX_WAITING: usize = 4_096;
/// 65,536 open calls of gRPC, including watches. A connection may have any number, so connections do not bound them.
const MAX_CALLS: usize = 1 << 16;
/// 64 MiB of bodies that are being received or are not written yet. Four of the largest kind always fit.
const BODY_BUDGET: usize = 64 << 20;

/// A limit is reached. The request was not begun, and the client may send it again a little later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Overloaded;

/// Counts requests in progress and the bytes of their bodies.
#[derive(Debug)]
pub(crate) struct Admission {
    in_flight: AtomicUsize,
    waiting: AtomicUsize,
    calls: AtomicUsize,
    body_bytes: AtomicUsize,
    body_budget: usize,
}

/// A part of a count. Dropping it gives it back.
#[derive(Debug)]
pub(crate) struct Share<'a> {
    count: &'a AtomicUsize,
    amount: usize,
    limit: usize,
}

/// A request that does not count as one in flight while it waits for its client or for other writes.
#[derive(Debug)]
pub(crate) struct Aside<'a> {
    in_flight: &'a AtomicUsize,
    waiting: Option<Share<'a>>,
}

impl Admission {
    pub(crate) fn new(max_value_size: usize) -> Self {
        let count = || AtomicUsize::new(0);
        let body_budget = BODY_BUDGET.max(max_value_size.saturating_mul(4));
        Self { in_flight: count(), waiting: count(), calls: count(), body_bytes: count(), body_budget }
    }

    /// Admits a request. Health checks and metrics are `always` admitted.
    pub(crate) fn request(&self, always: bool) -> Result<Share<'_>, Overloaded> {
        take(&self.in_flight, 1, if always { usize::MAX } else { MAX_IN_FLIGHT })
    }

    /// Admits a call of gRPC, from its head to the end of its responses.
    pub(crate) fn call(&self) -> Result<Share<'_>, Overloaded> {
        take(&self.calls, 1, MAX_CALLS)
    }

    /// Admits a body of up to `bytes` bytes if they would fit now. [`Share::grow`] counts them as they arrive.
    pub(crate) fn body(&self, bytes: usize) -> Result<Share<'_>, Overloaded> {
        take(&self.body_bytes, bytes, self.body_budget)?;
        take(&self.body_bytes, 0, self.body_budget)
    }

    /// Sets a request aside while its client sends. The number of connections bounds these.
    pub(crate) fn await_client(&self) -> Aside<'_> {
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
        Aside { in_flight: &self.in_flight, waiting: None }
    }

    /// Sets a request aside while it waits for writes of other clients.
    pub(crate) fn await_others(&self) -> Result<Aside<'_>, Overloaded> {
        let waiting = take(&self.waiting, 1, MAX_WAITING)?;
        let mut aside = self.await_client();
        aside.waiting = Some(waiting);
        Ok(aside)
    }

    /// The number of requests in flight.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed)
    }

    /// The number of reads that wait for a revision.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Bytes of bodies in memory.
    pub(crate) fn body_bytes(&self) -> usize {
        self.body_bytes.load(Ordering::Relaxed)
    }
}

/// Adds `amount` to a count, unless that exceeds `limit`.
pub(super) fn take(count: &AtomicUsize, amount: usize, limit: usize) -> Result<Share<'_>, Overloaded> {
    let mut share = Share { count, amount: 0, limit };
    share.grow(amount)?;
    Ok(share)
}

impl Share<'_> {
    /// Takes more.
    ///
    /// # Errors
    /// When this exceeds the limit. The share must then be dropped.
    pub(crate) fn grow(&mut self, amount: usize) -> Result<(), Overloaded> {
        // Relaxed, because the count publishes nothing else. Added before the check, so that two requests cannot both
        // take the last place.
        let before = self.count.fetch_add(amount, Ordering::Relaxed);
        self.amount += amount;
        if before.saturating_add(amount) > self.limit { Err(Overloaded) } else { Ok(()) }
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.count.fetch_sub(self.amount, Ordering::Relaxed);
    }
}

impl Aside<'_> {
    /// Counts the request as one in flight again.
    ///
    /// # Errors
    /// When too many are in flight by now.
    pub(crate) fn back(mut self) -> Result<(), Overloaded> {
        let in_flight = self.in_flight;
        self.waiting = None;
        drop(self);
        if in_flight.load(Ordering::Relaxed) > MAX_IN_FLIGHT { Err(Overloaded) } else { Ok(()) }
    }
}

impl Drop for Aside<'_> {
    fn drop(&mut self) {
        // The share of the request subtracts it again.
        self.in_flight.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_over_the_limit_are_refused_until_one_ends() {
        let admission = Admission::new(1 << 20);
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
        let admission = Admission::new(32 << 20);
        let four = [(); 4].map(|()| {
            let mut share = admission.body(32 << 20).unwrap();
            share.grow(32 << 20).unwrap();
            share
        });
        assert!(admission.body(1).is_err());
        drop(four);
        assert_eq!(admission.body_bytes(), 0);
    }

    #[test]
    fn announced_bodies_take_no_room_before_they_arrive() {
        let admission = Admission::new(32 << 20);
        let announced = [(); 100].map(|()| admission.body(32 << 20).unwrap());
        assert_eq!(admission.body_bytes(), 0);
        let mut one = admission.body(1).unwrap();
        one.grow(1).unwrap();
        drop((announced, one));
        assert_eq!(admission.body_bytes(), 0);
    }

    #[test]
    fn a_waiting_request_takes_no_place_and_returns_to_the_limit() {
        let admission = Admission::new(1 << 20);
        let first = admission.request(false).unwrap();
        let aside = admission.await_client();
        let mut others: Vec<_> = (0..MAX_IN_FLIGHT).map(|_| admission.request(false).unwrap()).collect();
        assert!(aside.back().is_err());
        others.truncate(MAX_IN_FLIGHT / 2);
        let aside = admission.await_others().unwrap();
        assert_eq!((admission.in_flight(), admission.waiting()), (MAX_IN_FLIGHT / 2, 1));
        aside.back().unwrap();
        // The client gave up while the request waited.
        drop(admission.await_others().unwrap());
        drop((first, others));
        assert_eq!((admission.in_flight(), admission.waiting()), (0, 0));
    }
}
