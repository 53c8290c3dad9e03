//! Two faults at once. Every machine loses 5 to 20 % of the packets from its peers. Meanwhile, a node is killed, paused
//! or restarted, or the leadership is transferred repeatedly. Evidence: the second fault's evidence, and lost packets.

use std::time::Duration;

use rand::RngExt;

use super::{Injected, Injecting, clear_firewalls, clear_firewalls_on_error, kill, pause, restart, transfer};
use crate::firewall;
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let percent = world.rng.random_range(5..20);
        let lose = |machine| firewall::lose(&world.net, machine, &world.others(&[machine]), percent);
        clear_firewalls_on_error(world, world.all().into_iter().try_for_each(lose))?;
        let others = [
            ("kill", kill::inject as super::Inject),
            ("pause", pause::inject),
            ("restart", restart::inject),
            ("transfer", transfer::inject),
        ];
        let (name, other) = others[world.rng.random_range(0..others.len())];
        let injected = other(world, hold).await;
        let lost: u64 = world.all().into_iter().map(|machine| firewall::matched_packets(&world.net, machine)).sum();
        clear_firewalls(world);
        let Injected { on, evidence } = injected?;
        let evidence = format!("{name}: {evidence}; {lost} packets lost ({percent} %)");
        if lost > 0 { Ok(Injected { on, evidence }) } else { Err(evidence) }
    })
}
