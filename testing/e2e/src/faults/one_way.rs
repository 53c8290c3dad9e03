//! A node can send to its peers but not receive from them, or the reverse. Clients reach it. Evidence: dropped packets.

use std::time::Duration;

use rand::RngExt;

use super::{Injecting, hold_partition_around};
use crate::firewall::{self, Kind};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let others = world.others(&[victim]);
        let deaf = world.rng.random_bool(0.5);
        let block = if deaf { firewall::block_incoming } else { firewall::block_outgoing };
        block(&world.net, victim, &others, Kind::All)?;
        let way = if deaf { "deaf" } else { "mute" };
        hold_partition_around(world, &others, format!("{}, {way}", world.names(&[victim])), hold).await
    })
}
