//! A limit on the memory of several budgets together.
//!
//! ```text
//!              reserve   counts toward the ceiling
//! connections  ├──┼──────────┤
//! responses    ├──┼────────────────────┤
//! events       ├──┼─┤ . . . . . ┤          may grow by what the others leave
//! ```
//!
//! The ceiling lowers the [current limit](Budget::current_limit) of a budget, so a full ceiling looks like a full budget:
//! claims wait or fail in the same way, and the last quarter is still kept for other clients. A budget never shrinks
//! below its reserve, so no kind of load shuts out another.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;

#[cfg(doc)]
use crate::Budget;

/// This fraction of each budget does not count toward the ceiling.
const RESERVE_DIVISOR: usize = 16;

/// The memory that budgets share. Clones share the same ceiling.
#[derive(Debug, Clone)]
pub struct Ceiling {
    bytes: usize,
    members: Arc<RwLock<Vec<Arc<Usage>>>>,
}

/// How much of a budget is in use.
#[derive(Debug)]
pub(crate) struct Usage {
    pub(crate) used: AtomicUsize,
    pub(crate) limit: usize,
    /// The memory that one unit of the budget stands for.
    pub(crate) unit_bytes: usize,
}

impl Usage {
    pub(crate) fn reserve(&self) -> usize {
        self.limit / RESERVE_DIVISOR
    }

    fn bytes_beyond_reserve(&self) -> usize {
        self.used.load(Ordering::Relaxed).saturating_sub(self.reserve()) * self.unit_bytes
    }
}

impl Ceiling {
    /// Creates a ceiling of `bytes`.
    pub fn new(bytes: usize) -> Self {
        Self { bytes, members: Arc::default() }
    }

    pub(crate) fn add_member(&self, usage: Arc<Usage>) {
        self.members.write().push(usage);
    }

    /// Returns how many units `member` may use, given what the other members use now.
    pub(crate) fn current_limit(&self, member: &Arc<Usage>) -> usize {
        let members = self.members.read();
        let others = members.iter().filter(|other| !Arc::ptr_eq(other, member));
        let left = self.bytes.saturating_sub(others.map(|other| other.bytes_beyond_reserve()).sum());
        member.limit.min(member.reserve().saturating_add(left / member.unit_bytes))
    }
}

impl Default for Ceiling {
    /// Returns a ceiling that limits nothing.
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::{Budget, BudgetShare};

    fn take_all(budget: &Budget, host: u8) -> Vec<BudgetShare> {
        let clients = (0..100).map(|port| Some(SocketAddr::from(([10, 0, 0, host], port))));
        clients.flat_map(|client| std::iter::from_fn(move || budget.try_acquire(client, 1).ok())).collect()
    }

    #[test]
    fn budgets_share_the_ceiling_and_keep_their_reserves() {
        let ceiling = Ceiling::new(1_900);
        let [first, second, third] = [1, 2, 1].map(|unit_bytes| Budget::under(&ceiling, 1_600, unit_bytes));
        let held = [&first, &second, &third].map(|budget| take_all(budget, 1));
        // The first takes 1,500 bytes beyond its reserve of 100. The other 400 bytes are 200 units of the second.
        assert_eq!(held.each_ref().map(Vec::len), [1_600, 300, 100]);
        assert!(third.is_nearly_exhausted());
        for budget in [&first, &second, &third] {
            assert!(!take_all(budget, 2).is_empty(), "another client is still served");
        }
        drop(held);
        assert_eq!(take_all(&third, 1).len(), 1_600);
    }
}
