//! The clock of one node, or of every node, runs at half or double speed. Then it jumps back to the right time.
//! Evidence: a `Date` header that a correct clock cannot have produced.

use std::time::{Duration, Instant};

use rand::RngExt;

use super::{Injected, Injecting};
use crate::clock::{self, ReportedTime, Shift};
use crate::cluster::SOON;
use crate::torture::World;

/// 5 ms between two steps: short enough for the clock to appear to run evenly.
const STEP: Duration = Duration::from_millis(5);
/// 200 ms between two checks of the reported times.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// 1 s: an offset that a `Date` header always reveals.
const PLAIN: Duration = Duration::from_secs(1);

/// Affects one node.
pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        drift(world, hold, vec![victim]).await
    })
}

/// Affects all nodes.
pub(super) fn inject_all(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let all = world.all();
        drift(world, hold, all).await
    })
}

async fn drift(world: &mut World, hold: Duration, nodes: Vec<usize>) -> Result<Injected, String> {
    let fast: Vec<bool> = nodes.iter().map(|_| world.rng.random_bool(0.5)).collect();
    let since = Instant::now();
    let mut looked = Instant::now();
    let mut reported: Vec<Option<ReportedTime>> = vec![None; nodes.len()];
    let plain = |reported: &ReportedTime| reported.is_wrong() && reported.shift().size() > PLAIN;
    while since.elapsed() < hold || reported.iter().any(|reported| !reported.as_ref().is_some_and(plain)) {
        if since.elapsed() > hold + SOON {
            return Err(format!("{} reported: {reported:?}", world.names(&nodes)));
        }
        for (node, fast) in nodes.iter().zip(&fast) {
            let gone = since.elapsed();
            world.clock(*node)?.set(if *fast { Shift::Ahead(gone) } else { Shift::Behind(gone / 2) });
        }
        tokio::time::sleep(STEP).await;
        if looked.elapsed() > POLL_INTERVAL {
            for (node, reported) in nodes.iter().zip(&mut reported) {
                *reported = clock::ask(&world.http, &world.cluster.nodes[*node]).await;
            }
            looked = Instant::now();
        }
    }
    for node in &nodes {
        world.clock(*node)?.set(Shift::NONE);
    }
    let reported: Vec<String> = reported.iter().flatten().map(|reported| reported.shift().to_string()).collect();
    Ok(Injected { on: world.names(&nodes), evidence: reported.join(", ") })
}
