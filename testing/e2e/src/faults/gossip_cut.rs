//! A node's gossip datagrams are lost, but its TCP connections work. Gossip also probes over TCP, so the other nodes
//! still consider it alive. Evidence: dropped datagrams.

use std::time::Duration;

use super::{Injecting, block_between, hold_partition};
use crate::firewall::Kind;
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        block_between(world, &[victim], &world.others(&[victim]), Kind::Datagrams)?;
        hold_partition(world, world.names(&[victim]), hold).await
    })
}
