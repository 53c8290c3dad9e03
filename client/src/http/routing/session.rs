//! The session in which a client numbers its writes, so that the cluster recognises retries.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

use crate::api::session::{Session, Ticket};
use crate::http::builder::DEDUP_WINDOW;
use crate::http::clock::ClockReading;

/// How long the client uses idempotency keys instead of a session after a node has rejected its session.
const SESSION_BACKOFF: Duration = Duration::from_secs(60);

/// The current session of a client.
#[derive(Debug)]
pub(crate) struct WriteSession(Mutex<State>);

#[derive(Debug)]
struct State {
    session: Arc<Session>,
    last_use: ClockReading,
    disabled_until: Option<Instant>,
}

impl Default for WriteSession {
    fn default() -> Self {
        Self(Mutex::new(State { session: new_random_session(), last_use: ClockReading::now(), disabled_until: None }))
    }
}

impl WriteSession {
    /// Assigns the next sequence number. Returns `None` while nodes reject sessions, in which case the write needs an
    /// idempotency key.
    pub(crate) fn begin_write(&self) -> Option<Ticket> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if state.disabled_until.is_some_and(|until| Instant::now() < until) {
            return None;
        }
        if state.last_use.elapsed() > DEDUP_WINDOW {
            // Start a new session, because the cluster may have expired the idle session.
            state.session = new_random_session();
        }
        state.last_use = ClockReading::now();
        Some(state.session.begin())
    }

    /// Begins a new session.
    pub(crate) fn reset(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).session = new_random_session();
    }

    /// Records that a node rejected the session, and stops using sessions for a while.
    pub(crate) fn record_rejection(&self) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.session = new_random_session();
        state.disabled_until = Some(Instant::now() + SESSION_BACKOFF);
    }
}

fn new_random_session() -> Arc<Session> {
    Session::new(Uuid::new_v4().as_u128())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_refused_session_is_replaced_after_a_minute() {
        let session = WriteSession::default();
        let first = session.begin_write().unwrap().id();
        let second = session.begin_write().unwrap().id();
        assert_eq!((first.session, first.number, second.number), (second.session, 1, 2));
        session.record_rejection();
        assert!(session.begin_write().is_none());
        tokio::time::advance(SESSION_BACKOFF).await;
        let next = session.begin_write().unwrap().id();
        assert!(next.session != first.session && next.number == 1);
        tokio::time::advance(2 * DEDUP_WINDOW).await;
        assert_ne!(session.begin_write().unwrap().id().session, next.session, "it may be forgotten");
    }
}
