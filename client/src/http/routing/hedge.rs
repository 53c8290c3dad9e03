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
//! The first attempt stays open until the deadline, so that a slow response is not lost. After the attempt timeout, the
//! call retries next to it, which needs no tokens.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};

use super::retry::RetryDecision;
use super::routes::{Destination, Endpoint};
use crate::http::client::{AttemptError, Client, RetryState, Settings};
use crate::http::transport::{Request, Response};

/// The maximum number of concurrent attempts of one request. Three attempts are enough to reach a live node when two of
/// five nodes are down.
const MAX_IN_FLIGHT: usize = 3;
/// How often a call that could not hedge checks again.
const RECHECK_DELAY: Duration = Duration::from_millis(100);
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
            let _: Result<_, _> = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, more);
        }
    }

    /// Takes the tokens for one hedge. Returns false if there are not enough.
    fn try_spend_on_hedge(&self) -> bool {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |saved| saved.checked_sub(HEDGE_COST)).is_ok()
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
            (node, hedge.is_none(), response)
        };
        let Settings { hedge_after, attempt_timeout, dedup_window, .. } = self.shared.settings;
        // A node that responds to probes gets another second for each MiB.
        let hedge_delay = hedge_after.saturating_add(Duration::from_secs(request.body.len() as u64) / (1 << 20));
        let started = Instant::now();
        let mut asked = vec![node.clone()];
        let mut running = FuturesUnordered::from_iter([ask(node, None)]);
        let mut has_open_ended = request.is_open_ended;
        let mut hedge_at = if request.may_be_hedged() { started.checked_add(hedge_delay) } else { None };
        let mut stall = self.watch_upload(request);
        loop {
            tokio::select! {
                biased;
                // An attempt has finished. The first success wins, and returning drops the other attempts.
                Some((node, is_first, response)) = running.next() => {
                    has_open_ended &= !is_first;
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
                    let decision = attempts.decide_retry(request, &failed.error, request.is_write);
                    let is_replaced = request.cluster.is_some() && request.cluster != self.cluster_id();
                    if decision == RetryDecision::GiveUp || is_replaced {
                        // The outcome of a write is unknown, because it is still in flight at another node, which may
                        // apply it.
                        attempts.is_outcome_unknown |= request.is_write;
                        return Err((node, failed));
                    }
                    // Keep waiting for the other attempts, and schedule a replacement for the failed attempt.
                    let pause = self.handle_failed_attempt(&node, request, destination, &failed, attempts);
                    attempts.record_failure(&node, request, failed);
                    if let Some(at) = asked.iter().rposition(|asked| *asked == node) {
                        asked.remove(at);
                    }
                    hedge_at = pause.map(|pause| Instant::now() + pause);
                }
                // A large request has gone to a silent node, so the hedge need not wait for the upload.
                () = &mut stall => {
                    hedge_at = hedge_at.and(started.checked_add(hedge_after));
                    stall = self.watch_upload(request);
                }
                // The hedge delay has passed, so ask another node if the budget allows.
                () = sleep_until(hedge_at.unwrap_or(deadline)), if hedge_at.is_some() => {
                    // Another copy of a body that is moving would only take its bandwidth.
                    let moves_until = request.activity.moves_until();
                    hedge_at = moves_until.map(|until| until + hedge_delay).filter(|at| *at > Instant::now());
                    if hedge_at.is_some() {
                        continue;
                    }
                    let overdue_at = moves_until.unwrap_or(started) + attempt_timeout;
                    let is_overdue = has_open_ended && running.len() == 1 && Instant::now() >= overdue_at;
                    let another = if is_overdue {
                        self.pick_retry_endpoint(destination, &asked)
                    } else {
                        self.pick_hedge_endpoint(destination, &asked)
                    };
                    let is_resolving = asked.iter().any(|it| self.shared.transport.count_addresses(it) == 0);
                    if has_open_ended || (another.is_none() && is_resolving) {
                        // Another node may yet become available.
                        hedge_at = Some(Instant::now() + RECHECK_DELAY);
                    }
                    let is_in_time = attempts.may_send(request, dedup_window)
                        && Instant::now() < attempts.latest_attempt_start.unwrap_or(deadline);
                    if let Some(another) = another
                        && is_in_time
                        && (is_overdue || self.shared.hedge_budget.try_spend_on_hedge())
                    {
                        log::debug!("no response from {} in {hedge_delay:?}, also trying {another}", asked.join(", "));
                        asked.push(another.clone());
                        let timeout_factor = attempts.timeout_factor(&another);
                        let hedge = Request { timeout_factor, is_open_ended: false, ..request.clone() };
                        running.push(ask(another, Some(hedge)));
                        hedge_at = (running.len() < MAX_IN_FLIGHT).then(|| Instant::now() + hedge_delay);
                    }
                }
            }
        }
    }

    /// Returns a future that completes when a large upload has stalled.
    fn watch_upload<'a>(&'a self, request: &'a Request) -> BoxFuture<'a, ()> {
        if !request.is_large() {
            return Box::pin(std::future::pending());
        }
        let delay = self.shared.settings.hedge_after.min(self.shared.settings.attempt_timeout).max(RECHECK_DELAY);
        let endpoints = self.lock_routes().endpoints();
        Box::pin(async move { self.shared.transport.detect_stall(&request.activity, &endpoints, delay).await })
    }

    /// Treats the only attempt as if it had timed out. As a last resort, its node is asked again on a new connection.
    fn pick_retry_endpoint(&self, destination: Destination, asked: &[Endpoint]) -> Option<Endpoint> {
        self.rediscover_in_background();
        let mut routes = self.lock_routes();
        let now = Instant::now();
        if routes.is_usable(&asked[0], now) {
            routes.record_failure(&asked[0], now, rand::random());
        }
        routes.pick_hedge_endpoint(destination, now, asked).or_else(|| routes.pick_endpoint(destination, now))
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
