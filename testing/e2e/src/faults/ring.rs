//! Every node reaches only its two neighbours. So each node reaches a majority, but each a different one. Evidence:
//! dropped packets.

use std::time::Duration;

use super::{Injecting, block_between, hold_partition};
use crate::firewall::Kind;
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let nodes = world.shuffled();
        for (at, &one) in nodes.iter().enumerate() {
            for (far, &other) in nodes.iter().enumerate().skip(at + 2) {
                if at != 0 || far != nodes.len() - 1 {
                    block_between(world, &[one], &[other], Kind::All)?;
                }
            }
        }
        hold_partition(world, world.names(&nodes), hold).await
    })
}
