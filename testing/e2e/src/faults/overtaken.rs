//! A machine's cable delays each frame by a random time of up to 5 to 60 ms, so that frames overtake each other.
//! Evidence: overtaken frames.

use std::time::Duration;

use rand::RngExt;

use super::{Injected, Injecting, hold_wire};
use crate::torture::World;
use crate::wire::Faults;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let delay = Duration::ZERO..Duration::from_millis(world.rng.random_range(5..60));
        let on = format!("{}, {delay:?}", world.names(&[victim]));
        let faults = Faults { delay, overtaking: true, flips: None };
        let counts = hold_wire(world, victim, &faults, hold).await?.all();
        let evidence = format!("{} of {} frames overtaken", counts.overtaken, counts.left);
        (counts.overtaken > 0).then_some(Injected { on, evidence }).ok_or_else(|| "nothing was overtaken".to_owned())
    })
}
