//! One call with all its attempts: retries, hedged requests, the deadline, and whether a write may have been applied. It
//! does no I/O, and takes time and randomness as arguments.
//!
//! ```text
//! loop {
//!     call.poll_attempt(..)?      // an attempt to start, if one is due
//!     ...                         // wait for an attempt to end, or until call.next_attempt_at()
//!     call.handle_success(..)     // the call ends
//!     call.handle_failure(..)?
//! }
//! ```
//!
//! Invariants:
//! - No attempt of a write starts after the cluster may have forgotten the earlier ones.
//! - The outcome of an error is unknown unless no attempt can have been applied.
//! - A call that has not failed has an attempt in flight, or a time for the next one.
//!
//! The Python client's `Call` has the same rules. Both run the scenarios in `testdata/failures.txt`.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::hedge::{HedgeBudget, MAX_IN_FLIGHT, RECHECK_DELAY};
use super::retry::{self, RetryDecision};
use super::routes::{Destination, Endpoint, Routes};
use crate::api::{ErrorCode, Outcome};
use crate::http::builder::DEDUP_WINDOW;
use crate::http::client::Settings;
use crate::http::clock::ClockReading;
use crate::http::error::{Error, FailedAttempt};
use crate::http::transport::{Request, time_reserved_for_response};

/// How far the limits of an attempt grow while no node responds.
const MAX_TIMEOUT_FACTOR: u32 = 5;

/// The state of one call.
pub(crate) struct Call<'a> {
    request: &'a Request,
    settings: &'a Settings,
    destination: Destination,
    timeout: Duration,
    deadline: Instant,
    next_attempt_at: Option<Instant>,
    /// In the order in which they started.
    in_flight: Vec<Attempt>,
    /// When the call last started an attempt while no other was in flight.
    waiting_since: Instant,
    started: u32,
    failed: u32,
    /// Whether an attempt of a write that has ended may have been applied. If so, the outcome is unknown until a node
    /// responds to a retry.
    is_outcome_unknown: bool,
    /// When the earliest attempt started that may have been applied or is still in flight.
    first_sent: Option<ClockReading>,
    /// How many attempts at each endpoint have failed with [`Cause::Slow`], since a server last responded.
    timed_out: BTreeMap<Endpoint, u32>,
    /// How many attempts at each endpoint have failed with [`Cause::Rejected`].
    rejected: BTreeMap<Endpoint, usize>,
    /// The last failure of each address that has not responded.
    silent: Vec<FailedAttempt>,
    /// The last error response. It says more than a later timeout.
    last_refusal: Option<Error>,
}

/// What one step of a call needs from outside.
pub(crate) struct Context<'a> {
    pub(crate) now: ClockReading,
    /// A random number from 0 to 1.
    pub(crate) jitter: f64,
    pub(crate) routes: &'a mut Routes,
    pub(crate) hedge_budget: &'a HedgeBudget,
    /// Returns how many IP addresses an endpoint has, which is 0 until its first lookup has succeeded.
    pub(crate) count_addresses: &'a dyn Fn(&str) -> usize,
    /// Whether the addresses are believed to be right, even if nothing listens there.
    pub(crate) expects_nodes: bool,
    /// Until when a body of this call is known or assumed to move.
    pub(crate) moves_until: Option<Instant>,
    /// Set by the step if the registries should be asked for nodes again.
    pub(crate) needs_discovery: bool,
}

/// A request to one node. [`Request`] explains the fields that it shares.
#[derive(Debug, Clone)]
pub(crate) struct Attempt {
    number: u32,
    pub(crate) node: Endpoint,
    pub(crate) timeout_factor: u32,
    pub(crate) is_open_ended: bool,
    pub(crate) first_sent: Option<ClockReading>,
}

/// An attempt that did not succeed.
pub(crate) struct AttemptError {
    /// Whether the request certainly reached no node.
    pub(crate) unsent: bool,
    pub(crate) cause: Cause,
    pub(crate) error: Error,
}

/// What a failed attempt says about the next attempt at the same address.
pub(crate) enum Cause {
    /// It may succeed with more time.
    Slow,
    /// A proxy, the TLS handshake or the check of the cluster's name would reject it again.
    Rejected,
    Other,
}

impl AttemptError {
    /// Returns the failure of an attempt that the same address would fail again.
    pub(crate) fn rejected(error: Error) -> Self {
        Self { unsent: false, cause: Cause::Rejected, error }
    }

    /// Returns the failure of an attempt that may succeed later.
    pub(crate) fn temporary(error: Error) -> Self {
        Self { unsent: false, cause: Cause::Other, error }
    }
}

impl<'a> Call<'a> {
    pub(crate) fn new(
        request: &'a Request,
        settings: &'a Settings,
        destination: Destination,
        timeout: Duration,
        now: Instant,
    ) -> Self {
        Self {
            request,
            settings,
            destination,
            timeout,
            deadline: now + timeout,
            next_attempt_at: Some(now),
            in_flight: Vec::new(),
            waiting_since: now,
            started: 0,
            failed: 0,
            is_outcome_unknown: false,
            first_sent: None,
            timed_out: BTreeMap::new(),
            rejected: BTreeMap::new(),
            silent: Vec::new(),
            last_refusal: None,
        }
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns when [`Self::poll_attempt`] is due, or `None` while the call only waits for responses.
    pub(crate) fn next_attempt_at(&self) -> Option<Instant> {
        self.next_attempt_at
    }

    /// Returns the attempt to start now, if there is one, or the error of the call.
    pub(crate) fn poll_attempt(&mut self, cx: &mut Context<'_>) -> Result<Option<Attempt>, Error> {
        let now = cx.now.instant();
        if self.next_attempt_at.is_none_or(|due| now < due) {
            return Ok(None);
        }
        let is_alone = self.in_flight.is_empty();
        let node = if is_alone {
            if !self.is_deduplicated(cx.now) {
                return Err(self.final_error(None));
            }
            self.waiting_since = now;
            cx.routes.pick_endpoint(self.destination, now).ok_or_else(|| self.final_error(None))?
        } else {
            let Some(node) = self.pick_another_node(cx) else { return Ok(None) };
            node
        };

        let first_sent = *self.first_sent.get_or_insert(cx.now);
        let Settings { hedge_after, attempt_timeout, .. } = *self.settings;
        let attempt = Attempt {
            number: self.started,
            // While no node responds, the network may just be slow, and the same limits would fail again.
            timeout_factor: self.timed_out.get(&node).map_or(1, |timeouts| (timeouts + 1).min(MAX_TIMEOUT_FACTOR)),
            is_open_ended: is_alone && self.request.may_be_hedged() && hedge_after < attempt_timeout,
            first_sent: (self.request.sends_age_on_retry && self.is_outcome_unknown).then_some(first_sent),
            node,
        };
        self.started = self.started.wrapping_add(1);
        self.in_flight.push(attempt.clone());
        let may_hedge = self.request.may_be_hedged() && self.in_flight.len() < MAX_IN_FLIGHT;
        self.next_attempt_at = if may_hedge { now.checked_add(self.hedge_delay()) } else { None };
        Ok(Some(attempt))
    }

    /// Brings the next hedge forward, because a large request has gone to a silent node.
    pub(crate) fn handle_stall(&mut self) {
        self.next_attempt_at = self.next_attempt_at.and(self.waiting_since.checked_add(self.settings.hedge_after));
    }

    /// Ends the call with the response to `attempt`.
    pub(crate) fn handle_success(&self, attempt: &Attempt, cx: &mut Context<'_>) {
        if self.in_flight.len() == 1 {
            cx.hedge_budget.add_token();
        }
        // Avoid the nodes that were asked earlier. Those asked later had less time to respond.
        for slower in self.in_flight.iter().take_while(|other| other.node != attempt.node) {
            cx.routes.record_failure(&slower.node, cx.now.instant(), cx.jitter);
        }
    }

    /// Schedules the next attempt, or returns the error of the call.
    pub(crate) fn handle_failure(
        &mut self,
        attempt: &Attempt,
        failure: AttemptError,
        cx: &mut Context<'_>,
    ) -> Result<(), Error> {
        let now = cx.now.instant();
        self.in_flight.retain(|other| other.number != attempt.number);
        self.is_outcome_unknown |= self.request.is_write && failure.error.outcome() == Outcome::Unknown;

        let decision = self.decide_retry(&failure.error);
        let lacks_quorum = matches!(failure.error.code(), Some(ErrorCode::NoLeader | ErrorCode::TooFewCopies));
        let pause = if decision == RetryDecision::GiveUp || (lacks_quorum && !self.request.waits_for_quorum) {
            None
        } else {
            Some(self.avoid_node(&attempt.node, decision, &failure.error, cx))
        };
        let is_unreachable = failure.unsent && !cx.routes.has_usable_endpoint(now);
        let refusal = self.record_failure(&attempt.node, failure);
        self.next_attempt_at = pause.map(|pause| now + pause);
        if !self.in_flight.is_empty() && decision != RetryDecision::GiveUp {
            return Ok(());
        }

        let Some(pause) = pause else { return Err(self.final_error(refusal)) };
        let may_reach_node = cx.expects_nodes || self.is_outcome_unknown || !self.timed_out.is_empty();
        let is_wrong_address = (is_unreachable && !may_reach_node) || self.is_rejected_everywhere(cx);
        // A node behind NAT corrects its registration soon after its start, so discovery helps even the next call.
        cx.needs_discovery = is_wrong_address || !pause.is_zero();
        // With less time than this, the next attempt would time out, and the timeout would hide the real error.
        let least_time = (self.timeout / 10).min(Duration::from_millis(500));
        if is_wrong_address || now + pause + least_time >= self.latest_start() {
            return Err(self.final_error(refusal));
        }
        if !self.is_outcome_unknown {
            self.first_sent = None;
        }
        Ok(())
    }

    /// Records that the caller has cancelled all attempts but `kept`.
    pub(crate) fn handle_cancellation(&mut self, kept: &Attempt) {
        self.is_outcome_unknown |= self.request.is_write && self.in_flight.len() > 1;
        self.in_flight.retain(|other| other.number == kept.number);
    }

    /// Returns the error of the whole call, which `last` has ended.
    pub(crate) fn final_error(&self, last: Option<Error>) -> Error {
        let error = last
            .or_else(|| self.last_refusal.clone())
            // That error promises that nothing was sent.
            .filter(|error| !(matches!(error, Error::Invalid(_)) && self.may_be_applied()))
            .unwrap_or_else(|| Error::NoResponse { outcome: Outcome::NotApplied, tried: self.silent.clone() });
        if self.may_be_applied() { error.with_unknown_outcome() } else { error }
    }

    /// Returns the node to ask while other attempts are in flight, and sets when to check again if there is none.
    fn pick_another_node(&mut self, cx: &mut Context<'_>) -> Option<Endpoint> {
        let now = cx.now.instant();
        // Another copy of a body that is moving would only take its bandwidth.
        self.next_attempt_at = cx.moves_until.map(|until| until + self.hedge_delay()).filter(|at| *at > now);
        if self.next_attempt_at.is_some() {
            return None;
        }
        let asked: Vec<_> = self.in_flight.iter().map(|attempt| attempt.node.clone()).collect();
        let has_open_ended = self.in_flight.iter().any(|attempt| attempt.is_open_ended);
        let overdue_at = cx.moves_until.unwrap_or(self.waiting_since) + self.settings.attempt_timeout;
        let is_overdue = has_open_ended && asked.len() == 1 && now >= overdue_at;
        let node = if is_overdue { self.pick_retry_node(&asked, cx) } else { self.pick_hedge_node(&asked, cx) };

        let is_resolving = asked.iter().any(|endpoint| (cx.count_addresses)(endpoint) == 0);
        if has_open_ended || (node.is_none() && is_resolving) {
            // Another node may yet become available.
            self.next_attempt_at = Some(now + RECHECK_DELAY);
        }
        let node = node?;
        let is_in_time = self.is_deduplicated(cx.now) && now < self.latest_start();
        let may_start = is_in_time && (is_overdue || cx.hedge_budget.try_spend_on_hedge());
        if !may_start {
            return None;
        }
        log::debug!("no response from {} in {:?}, also trying {node}", asked.join(", "), self.hedge_delay());
        Some(node)
    }

    /// Treats the only attempt as if it had timed out. As a last resort, its node is asked again on a new connection.
    fn pick_retry_node(&self, asked: &[Endpoint], cx: &mut Context<'_>) -> Option<Endpoint> {
        let now = cx.now.instant();
        cx.needs_discovery = true;
        if cx.routes.is_usable(&asked[0], now) {
            cx.routes.record_failure(&asked[0], now, cx.jitter);
        }
        let unasked = cx.routes.pick_hedge_endpoint(self.destination, now, asked);
        unasked.or_else(|| cx.routes.pick_endpoint(self.destination, now))
    }

    fn pick_hedge_node(&self, asked: &[Endpoint], cx: &Context<'_>) -> Option<Endpoint> {
        // Each address of a name is a node. The only address may be a load balancer's, with several nodes behind it.
        let may_be_balancer = cx.routes.may_be_balancer() && !self.settings.inspects_one_node;
        let has_another_node = |endpoint: &&Endpoint| {
            let attempts = asked.iter().filter(|other| other == endpoint).count();
            match (cx.count_addresses)(endpoint) {
                1 if may_be_balancer => attempts < 2,
                addresses => attempts < addresses,
            }
        };
        let unasked = cx.routes.pick_hedge_endpoint(self.destination, cx.now.instant(), asked);
        unasked.or_else(|| asked.iter().find(has_another_node).cloned())
    }

    fn decide_retry(&self, error: &Error) -> RetryDecision {
        if matches!(error, Error::Refused { was_applied: true, .. }) {
            return RetryDecision::GiveUp;
        }
        // A rejected session does not reveal the outcome of the other attempts, but another node may know it.
        if self.request.has_session && retry::is_session_rejection(error) && self.may_be_applied() {
            return RetryDecision::TryAnotherNode;
        }
        retry::decide_retry(error, self.request.is_idempotent, self.failed)
    }

    /// Steers the next attempt away from `node`, and returns the pause before that attempt.
    fn avoid_node(&mut self, node: &str, decision: RetryDecision, error: &Error, cx: &mut Context<'_>) -> Duration {
        let now = cx.now.instant();
        if decision == RetryDecision::TryAnotherNode {
            cx.routes.record_failure(node, now, cx.jitter);
        } else {
            // The node may be on the minority side of a partition.
            cx.routes.deprioritize_endpoint(node, self.destination);
        }
        self.destination = cx.routes.exclude_owner(self.destination, node);
        if decision == RetryDecision::TryAnotherNode && cx.routes.has_usable_endpoint(now) {
            return Duration::ZERO;
        }
        // `Retry-After` counts whole seconds, which is too long to wait for an election.
        let asked = match error {
            Error::Refused { code: ErrorCode::Overloaded, retry_after, .. } => *retry_after,
            _ => None,
        };
        retry::backoff_delay(self.failed, cx.jitter, asked, self.settings.attempt_timeout)
    }

    /// Returns the attempt's error if a server has responded.
    fn record_failure(&mut self, node: &Endpoint, failure: AttemptError) -> Option<Error> {
        self.failed = self.failed.saturating_add(1);
        match failure.cause {
            Cause::Slow => *self.timed_out.entry(node.clone()).or_default() += 1,
            Cause::Rejected => *self.rejected.entry(node.clone()).or_default() += 1,
            Cause::Other => {}
        }
        if let Error::NoResponse { tried, .. } = failure.error {
            self.silent.retain(|old| *old.endpoint != **node);
            self.silent.extend(tried);
            return None;
        }
        self.timed_out.clear();
        self.last_refusal = Some(failure.error);
        self.last_refusal.clone()
    }

    fn is_rejected_everywhere(&self, cx: &Context<'_>) -> bool {
        let is_rejected = |endpoint: &Endpoint| {
            self.rejected.get(endpoint).is_some_and(|count| *count >= (cx.count_addresses)(endpoint))
        };
        !cx.routes.has_no_endpoints() && cx.routes.endpoints().iter().all(is_rejected)
    }

    /// Returns whether the write may be applied if the call ends now.
    fn may_be_applied(&self) -> bool {
        self.is_outcome_unknown || (self.request.is_write && !self.in_flight.is_empty())
    }

    /// Returns whether the cluster would still recognize a retry. Otherwise it could apply the write a second time.
    fn is_deduplicated(&self, now: ClockReading) -> bool {
        !self.request.is_write || self.first_sent.is_none_or(|sent| now.duration_since(sent) < DEDUP_WINDOW)
    }

    /// Returns when the last attempt may start. A later write would turn a clean failure into an unknown outcome.
    fn latest_start(&self) -> Instant {
        if self.request.is_write && !self.is_outcome_unknown {
            return self.deadline - time_reserved_for_response(self.timeout);
        }
        self.deadline
    }

    /// A node that responds to probes gets another second for each MiB.
    fn hedge_delay(&self) -> Duration {
        self.settings.hedge_after.saturating_add(Duration::from_secs(self.request.body.len() as u64) / (1 << 20))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::client::Client;

    /// Returns whether a call that lasts an hour sends its request again after `pause`.
    fn is_sent_again(is_write: bool, has_failed: bool, pause: Duration) -> Result<bool, Outcome> {
        let client = Client::builder().endpoints(["a:1", "b:1"]).build().unwrap();
        let request = Request { is_write, ..Request::get("/kv/k".to_owned()) };
        let mut cx = Context {
            now: ClockReading::now(),
            jitter: 0.0,
            routes: &mut client.lock_routes(),
            hedge_budget: &HedgeBudget::default(),
            count_addresses: &|_| 1,
            expects_nodes: true,
            moves_until: None,
            needs_discovery: false,
        };
        let hour = Duration::from_secs(3600);
        let mut call = Call::new(&request, &client.shared.settings, Destination::Any, hour, cx.now.instant());
        let first = call.poll_attempt(&mut cx).unwrap().unwrap();
        if has_failed {
            let lost = Error::NoResponse { outcome: Outcome::Unknown, tried: Vec::new() };
            call.handle_failure(&first, AttemptError::temporary(lost), &mut cx).unwrap();
        }
        cx.now = cx.now.after(pause);
        call.poll_attempt(&mut cx).map(|attempt| attempt.is_some()).map_err(|error| error.outcome())
    }

    #[test]
    fn a_write_is_not_sent_again_once_the_cluster_may_have_forgotten_it() {
        assert_eq!(is_sent_again(true, true, DEDUP_WINDOW), Err(Outcome::Unknown));
        assert_eq!(is_sent_again(true, false, DEDUP_WINDOW), Ok(false), "nor beside the first attempt");
        for has_failed in [false, true] {
            assert_eq!(is_sent_again(true, has_failed, DEDUP_WINDOW / 2), Ok(true));
            assert_eq!(is_sent_again(false, has_failed, DEDUP_WINDOW), Ok(true), "a read may be");
        }
    }
}
