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

/// The maximum number of concurrent attempts of one request. Three attempts are enough to reach a live node when two of
/// five nodes are down.
pub(crate) const MAX_IN_FLIGHT: usize = 3;
/// How often a call that could not hedge checks again.
pub(crate) const RECHECK_DELAY: Duration = Duration::from_millis(100);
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
    pub(crate) fn add_token(&self) {
        // Check with a plain load first. The budget is usually full, so this avoids most atomic writes.
        if self.0.load(Ordering::Relaxed) < MAX_BUDGET {
            let more = |saved: u32| (saved < MAX_BUDGET).then_some(saved + 1);
            let _: Result<_, _> = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, more);
        }
    }

    /// Takes the tokens for one hedge. Returns false if there are not enough.
    pub(crate) fn try_spend_on_hedge(&self) -> bool {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |saved| saved.checked_sub(HEDGE_COST)).is_ok()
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
