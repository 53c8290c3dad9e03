//! Every packet of every machine is sent twice. Evidence: duplicated packets.

use std::time::Duration;

use super::{Injecting, hold_partition};
use crate::firewall;
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        for machine in world.all() {
            firewall::double(&world.net, machine)?;
        }
        hold_partition(world, "all".to_owned(), hold).await
    })
}
