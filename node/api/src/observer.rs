//! Observes a request to either API. When the request ends, it is counted, and logged if it was slow
//! or denied.

use std::cell::RefCell;
use std::fmt::Display;
use std::rc::Rc;
use std::time::{Duration, Instant};

use muster_common::fair::{Account, ClientId};
use muster_common::rate_limit::LogRateLimit;
use muster_listener::RemoteAddr;
use muster_store::trace;
use muster_store::trace::Trace;

use super::AppState;
use super::audit::{self, LoggedKeys};

static SLOW_REQUESTS: LogRateLimit = LogRateLimit::new();

/// Tracks one request, and records its statistics when dropped. Recording on drop also covers requests that are
/// cancelled because the client disconnected.
pub(super) struct RequestObserver<'a, C: Display> {
    app: &'a AppState,
    call: C,
    client: RemoteAddr,
    began: Instant,
    is_timed: bool,
    trace: Rc<RefCell<Trace>>,
    account: Rc<Account>,
}

impl<'a, C: Display> RequestObserver<'a, C> {
    /// `is_timed` is false for requests that are expected to take long, such as watches and backups.
    pub(super) fn new(app: &'a AppState, call: C, client: RemoteAddr, is_timed: bool) -> Self {
        let began = Instant::now();
        let account = Account::new(ClientId::of_address(client));
        Self { app, call, client, began, is_timed, account, trace: Rc::new(RefCell::new(Trace::new(began))) }
    }

    pub(super) fn run_with_trace<F: Future>(&self, request: F) -> impl Future<Output = F::Output> {
        self.account.clone().scope(trace::run_with_trace(self.trace.clone(), request))
    }

    /// Like [`trace::record_denial`], once the request has returned.
    pub(super) fn record_denial(&self, reason: &str) {
        self.trace.borrow_mut().denial = Some(reason.to_owned());
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    fn log_slow_request(&self, trace: &mut Trace, took: Duration) {
        let Some(suppressed) = SLOW_REQUESTS.try_acquire() else { return };
        let (phase, phase_time) = trace.longest_phase();
        let (duration_ms, phase_ms) = (took.as_millis(), phase_time.as_millis());

        let LoggedKeys { keyspace, key, suffix } = LoggedKeys::new(trace.target.as_ref());
        let mut request = format!("{}{suffix}", self.call);
        if let Some(user) = &trace.user {
            request += &format!(", user {user:?}");
        }
        if let Some(client) = self.client {
            request += &format!(", client {client}");
        }
        log::warn!(
            event = "slow_request", method:% = self.call, keyspace, key, user = trace.user, client = self.client,
            duration_ms, phase = phase.name(), phase_ms, suppressed;
            "slow request: {request}: {duration_ms} ms, of which {phase_ms} ms {}{suppressed}",
            phase.description()
        );
    }
}

impl<C: Display> Drop for RequestObserver<'_, C> {
    fn drop(&mut self) {
        let mut trace = self.trace.borrow_mut();
        let took = self.is_timed.then(|| self.elapsed());
        if let Some(took) = took.filter(|took| *took >= self.app.slow_request) {
            self.log_slow_request(&mut trace, took);
        }
        if let Some(reason) = &trace.denial {
            audit::log_denial(trace.user.as_deref(), self.client, &self.call, trace.target.as_ref(), reason);
        }
        self.app.activity.record_request(&trace, self.client, took, self.account.take_queued_time());
    }
}
