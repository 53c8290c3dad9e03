//! Hedged requests: while one node is silent, the client also asks another.
//!
//! The client cannot tell a dead host from a slow one. So after a wait that answers seldom need, it sends the same
//! request to another node as well and takes the first successful answer. This applies to reads, and to writes, which
//! the cluster recognises and applies once. (J. Dean and L. A. Barroso, "The Tail at Scale", 2013.)
//!
//! Two limits bound the additional load. At most [`IN_FLIGHT`] nodes have the same request. And each hedge must be
//! earned by ten answers that came without one ([`Budget`]), so a busy cluster gets at most a tenth more requests.

use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};

use super::client::{Attempts, Client, Failed};
use super::retry::Next;
use super::routes::{Aim, Endpoint};
use super::transport::{Answer, Request};

/// 3 nodes at most: two of five may be silent.
const IN_FLIGHT: usize = 3;
/// The price of one hedge, in answers that came without one.
const PRICE: u32 = 10;
/// The largest budget, and the first one: ten hedges. A lost leader may leave several calls without an answer.
const SAVINGS: u32 = 10 * PRICE;

/// The budget for hedges.
#[derive(Debug)]
pub(super) struct Budget(AtomicU32);

impl Default for Budget {
    fn default() -> Self {
        Self(AtomicU32::new(SAVINGS))
    }
}

impl Budget {
    /// Adds an answer that came without a hedge.
    fn earn(&self) {
        // Usually the budget is full, and needs no write.
        if self.0.load(Ordering::Relaxed) < SAVINGS {
            let more = |saved: u32| (saved < SAVINGS).then_some(saved + 1);
            let _: Result<_, _> = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
        }
    }

    /// Pays for a hedge. Returns false if the budget is too small.
    fn pay(&self) -> bool {
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |saved| saved.checked_sub(PRICE)).is_ok()
    }
}

impl Client {
    /// Sends a request to `node`, and to others while it is silent. Returns the first success or the last error;
    /// `attempts` holds the other errors.
    pub(super) async fn race(
        &self,
        node: Endpoint,
        request: &Request,
        aim: Aim,
        deadline: Instant,
        attempts: &mut Attempts,
    ) -> Result<Answer, (Endpoint, Failed)> {
        let ask = |node: Endpoint| async move {
            let answer = self.attempt(&node, request, aim, deadline).await;
            (node, answer)
        };
        let patience = self.shared.settings.hedge_after.saturating_add(request.upload());
        let mut asked = vec![node.clone()];
        let mut running = FuturesUnordered::from_iter([ask(node)]);
        let may_hedge = request.repeatable && !request.slow && !request.says_age;
        let mut hedge_at = if may_hedge { Instant::now().checked_add(patience) } else { None };
        loop {
            tokio::select! {
                biased;
                Some((node, answer)) = running.next() => {
                    let failed = match answer {
                        Ok(answer) => {
                            match &asked[..] {
                                [_] => self.shared.hedges.earn(),
                                _ => self.leave_the_silent(&asked, &node),
                            }
                            return Ok(answer);
                        }
                        Err(failed) => failed,
                    };
                    if running.is_empty() {
                        return Err((node, failed));
                    }
                    if attempts.next(request, &failed.error, request.writes) == Next::GiveUp {
                        // A silent node may still apply the write.
                        attempts.unknown |= request.writes;
                        return Err((node, failed));
                    }
                    let pause = self.after(&node, request, aim, &failed, attempts);
                    attempts.add(&node, request, failed);
                    asked.retain(|asked| *asked != node);
                    hedge_at = pause.map(|pause| Instant::now() + pause);
                }
                () = sleep_until(hedge_at.unwrap_or(deadline)), if hedge_at.is_some() => {
                    let another = self.routes().pick_another(aim, Instant::now(), &asked);
                    hedge_at = None;
                    let may = attempts.may_send(request, self.shared.settings.remembered)
                        && attempts.latest.is_none_or(|latest| Instant::now() < latest);
                    if let Some(another) = another && may && self.shared.hedges.pay() {
                        log::debug!("no answer from {} for {patience:?}: asking {another} as well", asked.join(", "));
                        asked.push(another.clone());
                        running.push(ask(another));
                        hedge_at = (running.len() < IN_FLIGHT).then(|| Instant::now() + patience);
                    }
                }
            }
        }
    }

    /// Pauses the nodes that were asked before the one that has answered.
    fn leave_the_silent(&self, asked: &[Endpoint], answered: &Endpoint) {
        let mut routes = self.routes();
        let now = Instant::now();
        // Nodes that were asked later had less time.
        for silent in asked.iter().take_while(|node| *node != answered) {
            routes.failed(silent, now, rand::random());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_pay_for_hedges() {
        let budget = Budget::default();
        assert_eq!((0..100).filter(|_| budget.pay()).count(), 10, "the first budget");
        for _ in 0..PRICE - 1 {
            budget.earn();
        }
        assert!(!budget.pay());
        budget.earn();
        assert!(budget.pay());
        for _ in 0..10 * SAVINGS {
            budget.earn();
        }
        assert_eq!((0..100).filter(|_| budget.pay()).count(), 10, "the budget is limited");
    }
}
