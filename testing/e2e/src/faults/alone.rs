//! The leader loses contact with all peers, but clients still reach it. So they ask it to acknowledge writes that it
//! must not acknowledge. Evidence: dropped packets and, if the fault lasts, writes through each of the other nodes.

use std::time::Duration;

use super::{Injecting, block_between, hold_partition_around};
use crate::firewall::Kind;
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let leader = world.leader().await?;
        let others = world.others(&[leader]);
        block_between(world, &[leader], &others, Kind::All)?;
        hold_partition_around(world, &others, world.names(&[leader]), hold).await
    })
}
