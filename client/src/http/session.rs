//! The session in which a client numbers its writes, so that the cluster recognises retries.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

use super::builder::REMEMBERED;
use super::moment::Moment;
use crate::api::session::{Session, Ticket};

/// 1 min: while the cluster has no room for another session, a client asks again this often.
const REFUSED: Duration = Duration::from_secs(60);

/// The present session of a client.
#[derive(Debug)]
pub(super) struct Numbering(Mutex<State>);

#[derive(Debug)]
struct State {
    session: Arc<Session>,
    last_use: Moment,
    refused_until: Option<Instant>,
}

impl Default for Numbering {
    fn default() -> Self {
        Self(Mutex::new(State { session: random(), last_use: Moment::now(), refused_until: None }))
    }
}

impl Numbering {
    /// Numbers a write. `None` while nodes refuse sessions: the write then needs an idempotency key.
    pub(super) fn begin(&self) -> Option<Ticket> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if state.refused_until.is_some_and(|until| Instant::now() < until) {
            return None;
        }
        if state.last_use.age() > REMEMBERED {
            // The cluster may have forgotten the old one.
            state.session = random();
        }
        state.last_use = Moment::now();
        Some(state.session.begin())
    }

    /// Begins a new session.
    pub(super) fn reset(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).session = random();
    }

    /// A node has refused a write because of its session.
    pub(super) fn refused(&self) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.session = random();
        state.refused_until = Some(Instant::now() + REFUSED);
    }
}

fn random() -> Arc<Session> {
    Session::new(Uuid::new_v4().as_u128())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_refused_session_is_replaced_after_a_minute() {
        let numbering = Numbering::default();
        let first = numbering.begin().unwrap().id();
        let second = numbering.begin().unwrap().id();
        assert_eq!((first.session, first.number, second.number), (second.session, 1, 2));
        numbering.refused();
        assert!(numbering.begin().is_none());
        tokio::time::advance(REFUSED).await;
        let next = numbering.begin().unwrap().id();
        assert!(next.session != first.session && next.number == 1);
        tokio::time::advance(2 * REMEMBERED).await;
        assert_ne!(numbering.begin().unwrap().id().session, next.session, "it may be forgotten");
    }
}
