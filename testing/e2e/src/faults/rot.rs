//! A bit flips on the disk of a running node. The node must reject the corrupt data when it reads it. It must heal
//! itself, and then start again. Evidence: the byte before and after, and the node's repairs.

use std::time::Duration;

use super::flipped_bit::{corrupt_one_file, flip, wait_until_healed};
use super::{Injected, Injecting};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let (file, what) = corrupt_one_file(world, victim, |bytes, rng| flip(bytes, rng))?;
        tokio::time::sleep(hold).await;
        wait_until_healed(world, victim).await?;
        world.cluster.nodes[victim].kill();
        world.cluster.nodes[victim].spawn();
        let found = wait_until_healed(world, victim).await?;
        let evidence = format!("{}: {what}; {found}", file.display());
        Ok(Injected { on: world.names(&[victim]), evidence })
    })
}
