//! What the concurrent attempts of a call are doing.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Keeps a hedged request away from the addresses that are silent, and from a link that is busy with a large body.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    /// How long a transfer may pause before it counts as stalled.
    pub(crate) hedge_delay: Duration,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    busy_until: Option<Instant>,
    /// The addresses that have not yet responded.
    awaited: Vec<SocketAddr>,
}

impl Activity {
    pub(crate) fn new(hedge_delay: Duration) -> Self {
        Self { hedge_delay, state: Mutex::default() }
    }

    /// Returns until when a large body counts as moving, if that is in the future.
    pub(crate) fn busy_until(&self) -> Option<Instant> {
        self.lock().busy_until.filter(|until| *until > Instant::now())
    }

    pub(super) fn record_progress(&self, at: Instant) {
        let mut state = self.lock();
        state.busy_until = state.busy_until.max(at.checked_add(self.hedge_delay));
    }

    pub(super) fn is_awaiting(&self, address: SocketAddr) -> bool {
        self.lock().awaited.contains(&address)
    }

    pub(super) fn set_awaiting(&self, address: SocketAddr, is_awaiting: bool) {
        let awaited = &mut self.lock().awaited;
        if is_awaiting {
            awaited.push(address);
        } else if let Some(index) = awaited.iter().position(|other| *other == address) {
            awaited.remove(index);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
