//! All nodes are paused at the same time and resumed one after another, so that each has an outdated view of the
//! others. Evidence: the kernel reports that they are stopped.

use std::time::Duration;

use rand::RngExt;

use super::pause::is_stopped;
use super::{Injected, Injecting};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        world.cluster.nodes.iter().for_each(|node| node.process.pause());
        tokio::time::sleep(hold).await;
        let stopped = world.all().into_iter().filter(|&node| is_stopped(world, node)).count();
        for node in world.shuffled() {
            world.cluster.nodes[node].process.resume();
            tokio::time::sleep(Duration::from_millis(world.rng.random_range(0..300))).await;
        }
        let evidence = format!("{stopped} in state T");
        (stopped == world.all().len())
            .then_some(Injected { on: "all".to_owned(), evidence })
            .ok_or_else(|| "some went on".to_owned())
    })
}
