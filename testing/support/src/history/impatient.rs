//! A client that gives up its calls for locks. Each round has a new lock, and each call goes to a random node:
//!
//! ```text
//! holder   gives up ── asks again, and holds ── repeats its call, and gives up ────────────── releases next round
//! waiter                                                                       └─ gives up
//! ```
//!
//! Both leases outlast the run. So no expiry removes a key that was left behind, or explains a lost lock.

use std::time::Duration;

use muster_api::lease::LeaseId;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use super::coordination::{Invocation, Reply, Transport, ask};

/// The time to live of the leases.
pub const LASTING: Duration = Duration::from_secs(30 * 24 * 3_600);
/// The pause between two rounds, and the time for the call that should succeed.
const PACE: Duration = Duration::from_secs(1);

pub(super) async fn work(transport: &impl Transport, client: usize, mut rng: StdRng, goes_on: impl Fn() -> bool) {
    let Some(holder) = grant(transport, client, &goes_on).await else { return };
    let Some(waiter) = grant(transport, client, &goes_on).await else { return };
    let mut release = None;
    for round in (0..).take_while(|_| goes_on()) {
        let name = format!("{client}-{round}");
        let lock = |lease, time_limit| Invocation::LockWithin(name.clone(), lease, time_limit);
        ask(transport, any_node(&mut rng), lock(holder, time_limit(&mut rng, 32))).await;
        if let Reply::Held(token) = ask(transport, any_node(&mut rng), lock(holder, PACE)).await {
            ask(transport, any_node(&mut rng), lock(holder, time_limit(&mut rng, 32))).await;
            ask(transport, any_node(&mut rng), lock(waiter, time_limit(&mut rng, 1_000))).await;
            if let Some(previous) = release.replace(Invocation::Release(name, token)) {
                ask(transport, any_node(&mut rng), previous).await;
            }
        }
        sleep(PACE).await;
    }
}

async fn grant(transport: &impl Transport, node: usize, goes_on: &impl Fn() -> bool) -> Option<LeaseId> {
    while goes_on() {
        match ask(transport, node, Invocation::GrantLasting).await {
            Reply::Granted(id) => return Some(id),
            _ => sleep(PACE).await,
        }
    }
    None
}

fn any_node(rng: &mut StdRng) -> usize {
    rng.random_range(0..60)
}

/// A time of up to `max_ms`. Short times are more likely, so that calls end in each of their steps.
fn time_limit(rng: &mut StdRng, max_ms: u64) -> Duration {
    Duration::from_millis(rng.random_range(max_ms / 2..=max_ms) >> rng.random_range(0..max_ms.ilog2()))
}
