//! A node's TCP connections to its peers are blocked, but its gossip works. So the others consider it alive although it
//! does not replicate. Evidence: dropped packets.

use std::time::Duration;

use super::{Injecting, block_between, hold_partition};
use crate::firewall::Kind;
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        block_between(world, &[victim], &world.others(&[victim]), Kind::Streams)?;
        hold_partition(world, world.names(&[victim]), hold).await
    })
}
