//! A firewall in front of a node restarts and forgets its connections. Their packets are dropped silently, while new
//! connections work. Evidence: the number of connections, and dropped packets.

use std::time::Duration;

use super::{Injected, Injecting, clear_firewalls_on_error, hold_partition};
use crate::firewall;
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let streams = clear_firewalls_on_error(world, firewall::forget(&world.net, victim))?;
        if streams == 0 {
            return Err(format!("{} had no connections", world.names(&[victim])));
        }
        let Injected { on, evidence } = hold_partition(world, world.names(&[victim]), hold).await?;
        Ok(Injected { on, evidence: format!("{streams} connections forgotten, {evidence}") })
    })
}
