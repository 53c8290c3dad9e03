//! Hedged requests: if a node is slow to respond, the client also asks another node.
//!
//! The client cannot tell a dead host from a slow one. After a delay that few responses exceed, it sends the same
//! request to another node and takes the first success. This applies to reads, and to writes that the cluster
//! deduplicates. (J. Dean and L. A. Barroso, "The Tail at Scale", 2013.)
//!
//! Two limits bound the extra load. A request is in flight at no more than [`MAX_IN_FLIGHT`] nodes, and a token bucket
//! ([`HedgeBudget`]) allows one hedge for every ten unhedged responses. A busy cluster thus gets at most 10 % more
//! requests.
//!
//! The first attempt of a read stays open until the deadline, so that a slow response is not lost. After the attempt
//! timeout, its hedges take the place of retries, and need no tokens.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};

use super::retry::RetryDecision;
use super::routes::{Destination, Endpoint};
use crate::http::client::{AttemptError, Client, RetryState};
use crate::http::transport::{Request, Response};

/// The maximum number of concurrent attempts of one request. Three attempts are enough to reach a live node when two of
/// five nodes are down.
const MAX_IN_FLIGHT: usize = 3;
/// Prevents a busy loop if the hedge delay is zero.
const MIN_RECHECK_DELAY: Duration = Duration::from_millis(10);
/// How many tokens one hedged request takes from the budget. Each response that needed no hedging adds one token.
const HEDGE_COST: u32 = 10;
/// The initial and maximum number of tokens. It allows a burst of ten hedged requests, because losing the leader can
/// stall several calls at once.
const MAX_BUDGET: u32 = 10 * HEDGE_COST;

/// A token bucket that limits how many requests are hedged.
#[derive(Debug)]
pub(crate) struct HedgeBudget(AtomicU32);

impl Default for HedgeBudget {
    fn default() -> Self {
        Self(AtomicU32::new(MAX_BUDGET))
    }
}

impl HedgeBudget {
    /// Adds a token for a response that needed no hedge.
    fn add_token(&self) {
        // Check with a plain load first. The budget is usually full, so this avoids most atomic writes.
        if self.0.load(Ordering::Relaxed) < MAX_BUDGET {
            let more = |saved: u32| (saved < MAX_BUDGET).then_some(saved + 1);
            let _: Result<_, _> = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
        }
    }

    /// Takes the tokens for one hedge. Returns false if there are not enough.
    fn try_spend_on_hedge(&self) -> bool {
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |saved| saved.checked_sub(HEDGE_COST)).is_ok()
    }
}

impl Client {
    /// Sends a request to `node`, and hedges it to other nodes while no response arrives. Returns the first success or
    /// the last error, and records the other errors in `attempts`.
    pub(crate) async fn send_hedged(
        &self,
        node: Endpoint,
        request: &Request,
        destination: Destination,
        deadline: Instant,
        attempts: &mut RetryState,
    ) -> Result<Response, (Endpoint, AttemptError)> {
        let ask = |node: Endpoint, hedge: Option<Request>| async move {
            let response = self.send_attempt(&node, hedge.as_ref().unwrap_or(request), destination, deadline).await;
            (node, response)
        };
        let started = Instant::now();
        let hedge_delay = request.activity.hedge_delay;
        let mut asked = vec![node.clone()];
        let mut running = FuturesUnordered::from_iter([ask(node, None)]);
        let mut hedge_at = if request.may_be_hedged() { started.checked_add(hedge_delay) } else { None };
        loop {
            tokio::select! {
                biased;
                // An attempt has finished. The first success wins, and returning drops the other attempts.
                Some((node, response)) = running.next() => {
                    let failed = match response {
                        Ok(response) => {
                            match &asked[..] {
                                [_] => self.shared.hedge_budget.add_token(),
                                _ => self.back_off_from_slow_nodes(&asked, &node),
                            }
                            return Ok(response);
                        }
                        Err(failed) => failed,
                    };
                    // No other attempt is in flight, so return the failure to the retry loop.
                    if running.is_empty() {
                        return Err((node, failed));
                    }
                    if attempts.decide_retry(request, &failed.error, request.is_write) == RetryDecision::GiveUp {
                        // The outcome of a write is unknown, because it is still in flight at another node, which may
                        // apply it.
                        attempts.is_outcome_unknown |= request.is_write;
                        return Err((node, failed));
                    }
                    // Keep waiting for the other attempts, and schedule a replacement for the failed attempt.
                    let pause = self.handle_failed_attempt(&node, request, destination, &failed, attempts);
                    attempts.record_failure(&node, request, failed);
                    if let Some(at) = asked.iter().position(|asked| *asked == node) {
                        asked.remove(at);
                    }
                    hedge_at = pause.map(|pause| Instant::now() + pause);
                }
                // The hedge delay has passed, so ask another node if the budget allows.
                () = sleep_until(hedge_at.unwrap_or(deadline)), if hedge_at.is_some() => {
                    // Another copy of a body that is moving would only take its bandwidth.
                    hedge_at = request.activity.busy_until();
                    if hedge_at.is_some() {
                        continue;
                    }
                    let another = self.pick_hedge_endpoint(destination, &asked);
                    let is_overdue =
                        request.outlasts_hedges && started.elapsed() >= self.shared.settings.attempt_timeout;
                    if is_overdue {
                        self.rediscover_in_background();
                    }
                    let is_resolving = asked.iter().any(|it| self.shared.transport.count_addresses(it) == 0);
                    if request.outlasts_hedges || (another.is_none() && is_resolving) {
                        // Another node may yet become available.
                        hedge_at = Some(Instant::now() + hedge_delay.max(MIN_RECHECK_DELAY));
                    }
                    let is_in_time = attempts.may_send(request, self.shared.settings.dedup_window)
                        && Instant::now() < attempts.latest_attempt_start.unwrap_or(deadline);
                    if let Some(another) = another
                        && is_in_time
                        && (is_overdue || self.shared.hedge_budget.try_spend_on_hedge())
                    {
                        log::debug!("no response from {} in {hedge_delay:?}, also trying {another}", asked.join(", "));
                        asked.push(another.clone());
                        let timeout_factor = attempts.timeout_factor(&another);
                        let hedge = Request { timeout_factor, outlasts_hedges: false, ..request.clone() };
                        running.push(ask(another, Some(hedge)));
                        hedge_at = (running.len() < MAX_IN_FLIGHT).then(|| Instant::now() + hedge_delay);
                    }
                }
            }
        }
    }

    fn pick_hedge_endpoint(&self, destination: Destination, asked: &[Endpoint]) -> Option<Endpoint> {
        let routes = self.lock_routes();
        // Each address of a name is a node. The only address may be a load balancer's, with several nodes behind it.
        let may_be_balancer = routes.may_be_balancer() && !self.shared.settings.inspects_one_node;
        let has_another_node = |endpoint: &&Endpoint| {
            let attempts = asked.iter().filter(|other| other == endpoint).count();
            match self.shared.transport.count_addresses(endpoint) {
                1 if may_be_balancer => attempts < 2,
                addresses => attempts < addresses,
            }
        };
        let unasked = routes.pick_hedge_endpoint(destination, Instant::now(), asked);
        unasked.or_else(|| asked.iter().find(has_another_node).cloned())
    }

    /// Backs off from the nodes that were asked earlier than the node that responded.
    fn back_off_from_slow_nodes(&self, asked: &[Endpoint], answered: &Endpoint) {
        let mut routes = self.lock_routes();
        let now = Instant::now();
        // Penalize only the nodes that were asked earlier, because the nodes asked later had less time to respond.
        for silent in asked.iter().take_while(|node| *node != answered) {
            routes.record_failure(silent, now, rand::random());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_pay_for_hedges() {
        let budget = HedgeBudget::default();
        assert_eq!((0..100).filter(|_| budget.try_spend_on_hedge()).count(), 10, "the first budget");
        for _ in 0..HEDGE_COST - 1 {
            budget.add_token();
        }
        assert!(!budget.try_spend_on_hedge());
        budget.add_token();
        assert!(budget.try_spend_on_hedge());
        for _ in 0..10 * MAX_BUDGET {
            budget.add_token();
        }
        assert_eq!((0..100).filter(|_| budget.try_spend_on_hedge()).count(), 10, "the budget is limited");
    }
}
