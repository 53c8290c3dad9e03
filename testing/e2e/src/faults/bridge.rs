//! Two groups of nodes cannot reach each other, but one node reaches both. Each group has a majority together with that
//! node. Evidence: dropped packets.

use std::time::Duration;

use super::{Injecting, block_between, hold_partition_around};
use crate::firewall::Kind;
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let nodes = world.shuffled();
        let (bridge, sides) = nodes.split_first().ok_or("there are no nodes")?;
        let (one, other) = sides.split_at(sides.len() / 2);
        block_between(world, one, other, Kind::All)?;
        let on = format!("{} | {} | {}", world.names(one), world.names(&[*bridge]), world.names(other));
        hold_partition_around(world, &[*bridge], on, hold).await
    })
}
