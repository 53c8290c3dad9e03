//! The clock of one node, or of every node, jumps away and back several times per second. Evidence: `Date` headers with
//! right and wrong times.

use std::time::{Duration, Instant};

use rand::RngExt;

use super::clock_jump::any;
use super::{Injected, Injecting};
use crate::clock::{self, Shift};
use crate::cluster::SOON;
use crate::torture::World;

/// Affects one node.
pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        strobe(world, hold, vec![victim]).await
    })
}

/// Affects all nodes.
pub(super) fn inject_all(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let all = world.all();
        strobe(world, hold, all).await
    })
}

async fn strobe(world: &mut World, hold: Duration, nodes: Vec<usize>) -> Result<Injected, String> {
    let shifts: Vec<Shift> = nodes.iter().map(|_| any(world)).collect();
    let mut seen = vec![(false, false); nodes.len()];
    let since = Instant::now();
    let mut jumps = 0;
    while since.elapsed() < hold || seen.iter().any(|seen| *seen != (true, true)) {
        if since.elapsed() > hold + SOON {
            return Err(format!(
                "{} did not report both right and wrong times: {seen:?}, {shifts:?}",
                world.names(&nodes)
            ));
        }
        for (node, shift) in nodes.iter().zip(&shifts) {
            let away = world.rng.random_bool(0.5);
            world.clock(*node)?.set(if away { *shift } else { Shift::NONE });
            jumps += 1;
        }
        tokio::time::sleep(Duration::from_millis(world.rng.random_range(20..150))).await;
        for ((node, shift), seen) in nodes.iter().zip(&shifts).zip(&mut seen) {
            if let Some(reported) = clock::ask(&world.http, &world.cluster.nodes[*node]).await {
                seen.0 |= !reported.is_wrong();
                seen.1 |= reported.is_wrong() && reported.may_be(*shift);
            }
        }
    }
    for node in &nodes {
        world.clock(*node)?.set(Shift::NONE);
    }
    let away = shifts.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    Ok(Injected { on: world.names(&nodes), evidence: format!("{away}, set {jumps} times") })
}
