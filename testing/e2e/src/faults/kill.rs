//! A node is killed with `kill -9` and stays down for a while. In half of the cases it is the leader. Evidence: the
//! signal ended the process, and the node became ready after its restart.

use std::time::Duration;

use super::{Injected, Injecting, hold_without};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let dead = world.cluster.nodes[victim].process.pid();
        world.cluster.nodes[victim].kill();
        let without = hold_without(world, victim, hold).await;
        world.start(victim).await;
        let alive = world.cluster.nodes[victim].process.pid();
        let evidence = format!("process {dead} killed, {alive} started{}", without?);
        (dead != alive)
            .then_some(Injected { on: world.names(&[victim]), evidence })
            .ok_or_else(|| "the same process".to_owned())
    })
}
