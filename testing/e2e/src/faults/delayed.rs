//! A machine's cable delays every frame without changing the order. The minimum delay is 5 to 60 ms each way, with up
//! to 100 ms of variation. Or the cables of all machines do so, with up to 50 ms, and then the leader is killed.
//! Evidence: delayed frames.

use std::time::Duration;

use rand::RngExt;

use super::{Injected, Injecting, hold_wire, leader_dies};
use crate::torture::World;
use crate::wire::{Counts, Faults, Wire};

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let is_everywhere = world.rng.random_bool(0.5);
        // When all cables are slow, a response passes four of them. It must arrive within 200 ms for an election to
        // succeed with default settings.
        let (least, more) = if is_everywhere { (5..30, 5..20) } else { (5..60, 10..100) };
        let least = Duration::from_millis(world.rng.random_range(least));
        let delay = least..least + Duration::from_millis(world.rng.random_range(more));
        let faults = Faults { delay: delay.clone(), ..Faults::default() };
        let (subject, counts, without) = if is_everywhere {
            let (counts, without) = everywhere(world, &faults, hold).await?;
            ("all".to_owned(), counts, without)
        } else {
            let victim = world.victim().await?;
            (world.names(&[victim]), hold_wire(world, victim, &faults, hold).await?.all(), String::new())
        };
        let average = counts.delays.checked_div(u32::try_from(counts.delayed).unwrap_or(u32::MAX));
        let average = average.filter(|average| *average >= least).ok_or("no frame was delayed")?;
        let evidence = format!("{} frames delayed by {average:.0?} on average{without}", counts.delayed);
        Ok(Injected { on: format!("{subject}, {delay:?}"), evidence })
    })
}

/// Kills the leader while all machines have slow cables.
async fn everywhere(world: &mut World, faults: &Faults, hold: Duration) -> Result<(Counts, String), String> {
    let mut wires = Vec::new();
    for machine in world.all() {
        wires.push(Wire::lay(&world.net, machine, faults, world.rng.random())?);
    }
    let without = leader_dies(world, hold).await;
    let mut counts = Counts::default();
    for wire in wires {
        counts = counts + wire.heal()?.all();
    }
    Ok((counts, without?))
}
