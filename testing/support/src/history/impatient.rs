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

use super::coordination::{Ask, Door, Reply, ask};

/// The time to live of the leases.
pub const LASTING: Duration = Duration::from_secs(30 * 24 * 3_600);
/// The pause between two rounds, and the time for the call that should succeed.
const PACE: Duration = Duration::from_secs(1);

pub(super) async fn work(door: &impl Door, client: usize, mut dice: StdRng, goes_on: impl Fn() -> bool) {
    let Some(holder) = grant(door, client, &goes_on).await else { return };
    let Some(waiter) = grant(door, client, &goes_on).await else { return };
    let mut release = None;
    for round in (0..).take_while(|_| goes_on()) {
        let name = format!("{client}-{round}");
        let lock = |lease, patience| Ask::LockWithin(name.clone(), lease, patience);
        ask(door, any_node(&mut dice), lock(holder, patience(&mut dice, 32))).await;
        if let Reply::Held(token) = ask(door, any_node(&mut dice), lock(holder, PACE)).await {
            ask(door, any_node(&mut dice), lock(holder, patience(&mut dice, 32))).await;
            ask(door, any_node(&mut dice), lock(waiter, patience(&mut dice, 1_000))).await;
            if let Some(previous) = release.replace(Ask::Release(name, token)) {
                ask(door, any_node(&mut dice), previous).await;
            }
        }
        sleep(PACE).await;
    }
}

async fn grant(door: &impl Door, node: usize, goes_on: &impl Fn() -> bool) -> Option<LeaseId> {
    while goes_on() {
        match ask(door, node, Ask::GrantLasting).await {
            Reply::Granted(id) => return Some(id),
            _ => sleep(PACE).await,
        }
    }
    None
}

fn any_node(dice: &mut StdRng) -> usize {
    dice.random_range(0..60)
}

/// A time of up to `max_ms`. Short times are more likely, so that calls end in each of their steps.
fn patience(dice: &mut StdRng, max_ms: u64) -> Duration {
    Duration::from_millis(dice.random_range(max_ms / 2..=max_ms) >> dice.random_range(0..max_ms.ilog2()))
}
