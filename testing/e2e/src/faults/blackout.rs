//! All machines lose power at the same time, and their disks lose all unsynced data. An acknowledged write survives
//! only if it is on the disks. Evidence: each disk reports how much it lost.

use std::time::Duration;

use super::unsynced_lost::evidence;
use super::{Injected, Injecting};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let all = world.all();
        // Pause all nodes first. If they were only killed one after another, the last ones would continue for a moment.
        all.iter().for_each(|&node| world.cluster.nodes[node].process.pause());
        let mut lost = Vec::new();
        for &node in &all {
            lost.push(evidence(world.lose_power(node, false)?)?);
        }
        tokio::time::sleep(hold / 4).await;
        all.iter().for_each(|&node| world.cluster.nodes[node].spawn());
        for &node in &all {
            world.cluster.nodes[node].ready().await;
            world.found_at(node);
        }
        Ok(Injected { on: world.names(&all), evidence: lost.join("; ") })
    })
}
