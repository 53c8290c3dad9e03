//! What the concurrent attempts of a call are doing.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;

use super::failure::Step;
use super::pool::Pool;

/// The unfinished exchanges of a call. A hedged request avoids their addresses, and waits while they move data.
#[derive(Debug, Default)]
pub(crate) struct Activity(Mutex<Vec<Arc<Exchange>>>);

/// A request to one address, and its response.
#[derive(Debug)]
pub(super) struct Exchange {
    pub(super) pool: Arc<Pool>,
    pub(super) address: SocketAddr,
    progress: Mutex<Progress>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Progress {
    /// `None` once the request is cancelled. No server receives the rest of its body then.
    pub(super) step: Option<Step>,
    /// When the exchange began, or the connection last took a part of the request.
    pub(super) at: Instant,
    /// Until when a large request or a response is known or assumed to move.
    pub(super) moves_until: Option<Instant>,
}

impl Activity {
    pub(crate) fn moves_until(&self) -> Option<Instant> {
        self.lock().iter().filter_map(|exchange| exchange.progress().moves_until).max()
    }

    pub(super) fn find_moving(&self) -> Option<Arc<Exchange>> {
        self.lock().iter().rfind(|exchange| exchange.progress().moves_until.is_some()).cloned()
    }

    pub(super) fn is_awaiting(&self, address: SocketAddr) -> bool {
        self.lock().iter().any(|exchange| exchange.address == address)
    }

    pub(super) fn begin(&self, pool: Arc<Pool>, address: SocketAddr) -> Arc<Exchange> {
        let progress = Mutex::new(Progress { step: Some(Step::Connect), at: Instant::now(), moves_until: None });
        let exchange = Arc::new(Exchange { pool, address, progress });
        self.lock().push(exchange.clone());
        exchange
    }

    pub(super) fn end(&self, exchange: &Arc<Exchange>) {
        self.lock().retain(|other| !Arc::ptr_eq(other, exchange));
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Arc<Exchange>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Exchange {
    pub(super) fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
