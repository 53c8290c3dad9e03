//! A semaphore whose waiters are in a [`FairQueue`]. A client is charged for the time that it holds its permits.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{ClientId, FairQueue, record_queued_time};

/// The nanoseconds that are charged in advance, so that permits which become free together go to different clients.
const ADVANCE_CHARGE: u64 = 1_000;

/// Shares permits among clients. Clones share the permits. The caller limits the number of waiters.
#[derive(Debug, Clone)]
pub struct FairSemaphore(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    /// The free permits. A large request may overdraw them, so that none stay idle while it waits.
    free: isize,
    waiters: FairQueue<Waiter>,
    /// The length at which cancelled waiters are removed. They would otherwise pile up while no permit is released.
    purge_at: usize,
}

#[derive(Debug)]
struct Waiter {
    client: ClientId,
    count: isize,
    grant: oneshot::Sender<FairPermit>,
}

/// Returns its permits when dropped.
#[derive(Debug)]
pub struct FairPermit {
    semaphore: FairSemaphore,
    client: ClientId,
    count: isize,
    /// When the holder received the permits.
    since: Option<Instant>,
}

impl FairSemaphore {
    /// Creates a semaphore with this many permits.
    pub fn new(permits: usize) -> Self {
        Self(Arc::new(Mutex::new(State { free: permits as isize, waiters: FairQueue::default(), purge_at: 0 })))
    }

    /// Returns whether all permits are taken.
    pub fn is_exhausted(&self) -> bool {
        self.0.lock().free <= 0
    }

    /// Returns the number of waiters, which may include cancelled ones.
    pub fn waiter_count(&self) -> usize {
        self.0.lock().waiters.len()
    }

    /// Waits for a permit for the [current client](ClientId::current). Cancel-safe.
    pub async fn acquire(&self) -> FairPermit {
        self.acquire_for(ClientId::current(), 1).await
    }

    /// Waits until a permit is free, and takes `count` permits for `client`. Cancel-safe.
    pub async fn acquire_for(&self, client: ClientId, count: usize) -> FairPermit {
        let count = count as isize;
        let began = Instant::now();
        let granted = {
            let mut state = self.0.lock();
            if state.free > 0 && state.waiters.is_empty() {
                state.free -= count;
                return FairPermit { semaphore: self.clone(), client, count, since: Some(began) };
            }
            if state.waiters.len() > state.purge_at {
                state.waiters.retain(|waiter| !waiter.grant.is_closed());
                state.purge_at = 2 * state.waiters.len();
            }
            let (grant, granted) = oneshot::channel();
            state.waiters.push(client, ADVANCE_CHARGE, Waiter { client, count, grant });
            granted
        };
        let Ok(mut permit) = granted.await else { unreachable!("only cancelled waiters are dropped") };
        let now = Instant::now();
        permit.since = Some(now);
        record_queued_time(now - began);
        permit
    }
}

impl FairPermit {
    /// Returns how long the permit has been held.
    pub fn held_time(&self) -> Duration {
        self.since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        if self.count == 0 {
            return;
        }
        let mut state = self.semaphore.0.lock();
        state.free += self.count;
        if state.waiters.is_empty() {
            return;
        }
        state.waiters.charge(self.client, self.held_time().as_nanos() as u64 * self.count as u64);
        while state.free > 0
            && let Some(Waiter { client, count, grant }) = state.waiters.pop()
        {
            state.free -= count;
            // Send without the lock, because the channel drops the permit if the waiter is cancelled just now.
            drop(state);
            let sent = grant.send(Self { semaphore: self.semaphore.clone(), client, count, since: None });
            state = self.semaphore.0.lock();
            if let Err(mut unused) = sent {
                state.free += std::mem::take(&mut unused.count);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll<F: Future>(future: &mut Pin<Box<F>>) -> Poll<F::Output> {
        future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn a_quiet_client_overtakes_and_cancelled_waiters_leave_nothing_behind() {
        let semaphore = FairSemaphore::new(1);
        let acquire = |user| Box::pin(semaphore.acquire_for(ClientId::User(user), 1));
        let held = poll(&mut acquire(2));
        for _ in 0..1_000 {
            assert!(poll(&mut acquire(2)).is_pending());
        }
        assert_eq!(semaphore.waiter_count(), 1);

        let mut waiters = [2, 2, 2, 1].map(acquire);
        assert!(waiters.iter_mut().all(|waiter| poll(waiter).is_pending()));
        drop(held);
        assert_eq!(waiters.each_mut().map(|waiter| poll(waiter).is_ready()), [false, false, false, true]);
        drop(waiters);
        assert!(!semaphore.is_exhausted());
    }
}
