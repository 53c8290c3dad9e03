//! The clock of one node jumps by two seconds to a year, forward or back, and is corrected later. Or the clocks of all
//! nodes do, each by a different amount. In half of the cases, a node is killed and restarted with the wrong clock.
//! Evidence: a `Date` header that a correct clock cannot have produced.

use std::time::Duration;

use rand::RngExt;

use super::{Injected, Injecting};
use crate::clock::{self, Shift};
use crate::cluster::SOON;
use crate::torture::World;
use crate::until;

/// 2 s: a `Date` has a resolution of whole seconds and would hide a smaller jump.
const MIN_JUMP: f64 = 2.0;
const YEAR: f64 = 365.0 * 86_400.0;

/// Affects one node.
pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let shifts = vec![(victim, any(world))];
        let restarted = world.rng.random_bool(0.5).then_some(victim);
        jump(world, hold, shifts, restarted).await
    })
}

/// Affects all nodes.
pub(super) fn inject_all(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let shifts: Vec<(usize, Shift)> = world.all().into_iter().map(|node| (node, any(world))).collect();
        let restarted = if world.rng.random_bool(0.5) { Some(world.victim().await?) } else { None };
        jump(world, hold, shifts, restarted).await
    })
}

/// A random offset. Hours are as likely as seconds and months.
pub(super) fn any(world: &mut World) -> Shift {
    let by = Duration::from_secs_f64(world.rng.random_range(MIN_JUMP.ln()..YEAR.ln()).exp());
    if world.rng.random_bool(0.5) { Shift::Ahead(by) } else { Shift::Behind(by) }
}

/// Sets clocks, holds the offsets, checks the times that the nodes report, and corrects the clocks.
pub(super) async fn jump(
    world: &mut World,
    hold: Duration,
    shifts: Vec<(usize, Shift)>,
    restarted: Option<usize>,
) -> Result<Injected, String> {
    for (node, shift) in &shifts {
        world.clock(*node)?.set(*shift);
    }
    tokio::time::sleep(hold / 2).await;
    if let Some(node) = restarted {
        world.cluster.nodes[node].kill();
        world.start(node).await;
    }
    tokio::time::sleep(hold / 2).await;
    let mut evidence = Vec::new();
    for (node, shift) in &shifts {
        let reported = until(SOON, async || {
            let reported = clock::ask(&world.http, &world.cluster.nodes[*node]).await?;
            (reported.is_wrong() && reported.may_be(*shift)).then_some(reported)
        });
        let reported =
            reported.await.ok_or_else(|| format!("{} does not report a time {shift}", world.names(&[*node])))?;
        evidence.push(reported.shift().to_string());
    }
    for (node, _) in &shifts {
        world.clock(*node)?.set(Shift::NONE);
    }
    if let Some(node) = restarted {
        evidence.push(format!("{} started with it", world.names(&[node])));
    }
    let nodes: Vec<usize> = shifts.iter().map(|(node, _)| *node).collect();
    Ok(Injected { on: world.names(&nodes), evidence: evidence.join(", ") })
}
