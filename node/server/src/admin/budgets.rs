//! Warns when clients have used three quarters of a budget. From there on, its largest user may be refused.

use muster_api::health::{Code, Condition, Level};
use muster_common::fair::ClientId;
use muster_listener::Budget;
use muster_store::model::quota::{MAX_LEASES, MAX_SESSION_BYTES, Owner};

use super::Reporter;

impl Reporter {
    /// Names the budgets of the client port. Only the first call has an effect.
    pub fn set_client_budgets(&self, budgets: Vec<(&'static str, Budget)>) {
        self.client_budgets.get_or_init(|| budgets);
    }

    pub(super) fn budget_warnings(&self) -> Vec<Condition> {
        let mut all = Vec::new();
        for (name, budget) in self.client_budgets.get().into_iter().flatten() {
            let advice = "Check whether a client leaks them. Otherwise spread the clients over more nodes, or see \
                \"Budgets\" in docs/reference/limits.md.";
            let owner = || self.find_owner(budget.largest_client()?);
            all.extend(warn_if_nearly_full(name, budget.used(), budget.current_limit().max(1), owner, advice));
        }

        let state = self.storage.state();
        let lessor = state.lock_lessor();
        let advice = "Revoke the leases that are not needed. A key with a TTL needs no lease from this budget.";
        let owner = || lessor.quota.largest_owner();
        all.extend(warn_if_nearly_full("leases", lessor.quota.total(), MAX_LEASES, owner, advice));
        drop(lessor);

        let advice = "Once it is full, Muster's clients use idempotency keys, which are a little slower.";
        let (bytes, owner) = state.session_usage();
        let sessions = warn_if_nearly_full("retry sessions", bytes, MAX_SESSION_BYTES, || owner, advice);
        all.extend(sessions.map(|warning| Condition { level: Level::Note, ..warning }));
        all
    }

    fn find_owner(&self, client: ClientId) -> Option<Owner> {
        if let ClientId::Address(address) = client {
            return Some(Owner::Address(address));
        }
        let users = self.keyspace.subscribe_users().borrow().clone();
        users.users.keys().find(|name| ClientId::of_user(name) == client).cloned().map(Owner::User)
    }
}

fn warn_if_nearly_full(
    name: &str,
    used: usize,
    limit: usize,
    largest_owner: impl FnOnce() -> Option<Owner>,
    advice: &str,
) -> Option<Condition> {
    if used <= limit / 4 * 3 {
        return None;
    }
    let what = format!("the budget for {name} is {} % full", (100 * used / limit).min(100));
    let client = largest_owner().filter(|owner| *owner != Owner::Unknown).map(|owner| owner.to_string());
    Some(Condition { client, ..Code::BUDGET_LOW.warning(what, advice) })
}
