//! Every machine loses 5 to 40 % of the packets from its peers. Evidence: lost packets.

use std::time::Duration;

use rand::RngExt;

use super::{Injecting, clear_firewalls_on_error, hold_partition};
use crate::firewall;
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let percent = world.rng.random_range(5..40);
        let lose = |machine| firewall::lose(&world.net, machine, &world.others(&[machine]), percent);
        clear_firewalls_on_error(world, world.all().into_iter().try_for_each(lose))?;
        hold_partition(world, format!("all, {percent} %"), hold).await
    })
}
