//! A node is killed with `kill -9` and stays down for a while. Evidence: the signal ended the process, and the node
//! became ready after its restart.

use std::time::Duration;

use super::{Injected, Injecting, hold_without};
use crate::torture::World;

/// Kills the leader in half of the cases, and otherwise a follower.
pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        kill_and_restart(world, victim, hold).await
    })
}

pub(super) fn inject_on_leader(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let leader = world.leader().await?;
        kill_and_restart(world, leader, hold).await
    })
}

async fn kill_and_restart(world: &mut World, victim: usize, hold: Duration) -> Result<Injected, String> {
    let dead = world.cluster.nodes[victim].process.pid();
    world.cluster.nodes[victim].kill();
    let without = hold_without(world, victim, hold).await;
    world.start(victim).await;
    let alive = world.cluster.nodes[victim].process.pid();
    let evidence = format!("process {dead} killed, {alive} started{}", without?);
    (dead != alive)
        .then_some(Injected { on: world.names(&[victim]), evidence })
        .ok_or_else(|| "the same process".to_owned())
}
