//! A bit flips on the disk of a running node. The node must reject the damaged data when it reads it. After a restart,
//! it must refuse the file by name, repair it, or work without it. Evidence: the byte before and after, and the node's
//! reaction.

use std::time::Duration;

use super::flipped_bit::{damage_one, flip, start_corrupt};
use super::{Injected, Injecting};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let (file, what) = damage_one(world, victim, |bytes, chance| flip(bytes, chance))?;
        tokio::time::sleep(hold).await;
        let process = &mut world.cluster.nodes[victim].process;
        let by_itself = process.exited().map(|status| format!("the node ended by itself ({:?}); ", status.code()));
        if by_itself.is_none() {
            process.kill();
        }
        let found = start_corrupt(world, victim, &file).await?;
        let evidence = format!("{}: {what}; {}{found}", file.display(), by_itself.unwrap_or_default());
        Ok(Injected { on: world.names(&[victim]), evidence })
    })
}
