//! Two faults at once. Every machine loses 5 to 20 % of the packets from its peers. Meanwhile, a node is killed, paused
//! or restarted, or the leadership is transferred repeatedly. Evidence: that of the second fault, and lost packets.

use std::time::Duration;

use rand::RngExt;

use super::{Injected, Injecting, if_built, kill, open_walls, pause, restart, transfer};
use crate::firewall;
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let percent = world.chance.random_range(5..20);
        let lose = |machine| firewall::lose(&world.net, machine, &world.others(&[machine]), percent);
        if_built(world, world.all().into_iter().try_for_each(lose))?;
        let others = [
            ("kill", kill::inject as super::Inject),
            ("pause", pause::inject),
            ("restart", restart::inject),
            ("transfer", transfer::inject),
        ];
        let (name, other) = others[world.chance.random_range(0..others.len())];
        let injected = other(world, hold).await;
        let lost: u64 = world.all().into_iter().map(|machine| firewall::caught(&world.net, machine)).sum();
        open_walls(world);
        let Injected { on, evidence } = injected?;
        let evidence = format!("{name}: {evidence}; {lost} packets lost ({percent} %)");
        if lost > 0 { Ok(Injected { on, evidence }) } else { Err(evidence) }
    })
}
