//! Observes a request to either API. When the request ends, it is counted, and logged if it was slow.

use std::cell::RefCell;
use std::fmt::Display;
use std::rc::Rc;
use std::time::{Duration, Instant};

use muster_api::Key;
use muster_common::rate_limit::RateLimitedWarning;
use muster_listener::Remote;

use super::AppState;
use crate::model::Keys;
use crate::trace::{self, Trace};

static SLOW_REQUEST: RateLimitedWarning = RateLimitedWarning::new(module_path!());

/// Tracks one request, and records its statistics when dropped. Recording on drop also covers requests that are
/// cancelled because the client disconnected.
pub(super) struct Observer<'a, C: Display> {
    app: &'a AppState,
    call: C,
    client: Remote,
    began: Instant,
    is_timed: bool,
    trace: Rc<RefCell<Trace>>,
}

impl<'a, C: Display> Observer<'a, C> {
    /// `is_timed` is false for requests that are expected to take long, such as watches and backups.
    pub(super) fn new(app: &'a AppState, call: C, client: Remote, is_timed: bool) -> Self {
        let began = Instant::now();
        Self { app, call, client, began, is_timed, trace: Rc::new(RefCell::new(Trace::new(began))) }
    }

    pub(super) fn run<F: Future>(&self, request: F) -> impl Future<Output = F::Output> {
        trace::scope(self.trace.clone(), request)
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    fn log_slow_request(&self, trace: &mut Trace, took: Duration) {
        let (longest, phase) = trace.longest_phase();
        let keys = trace.target.as_ref().map(|(.., keys)| {
            let kind = if matches!(keys, Keys::One(_)) { "key" } else { "keys from" };
            format!(", {kind} {:.200}", format!("{:?}", Key::from(keys.start().clone())))
        });
        let user = trace.user.as_ref().map(|user| format!(", user {user:?}"));
        let client = self.client.map(|address| format!(", client {address}"));
        let facts: String = [keys, user, client].into_iter().flatten().collect();
        let call = &self.call;
        SLOW_REQUEST.log(format_args!(
            "slow request: {call}{facts}: {} ms, of which {} ms {phase}",
            took.as_millis(),
            longest.as_millis()
        ));
    }
}

impl<C: Display> Drop for Observer<'_, C> {
    fn drop(&mut self) {
        let mut trace = self.trace.borrow_mut();
        let took = self.is_timed.then(|| self.elapsed());
        if let Some(took) = took.filter(|took| *took >= self.app.slow_request) {
            self.log_slow_request(&mut trace, took);
        }
        self.app.activity.record_request(&trace, self.client, took);
    }
}
