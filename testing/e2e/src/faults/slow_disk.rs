//! Every sync of one disk takes 20 to 200 ms longer. Or that happens to all disks, and then the leader is killed.
//! Evidence: the disks count the slow syncs.

use std::time::Duration;

use rand::RngExt;

use super::{Injected, Injecting, leader_dies};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let all = world.rng.random_bool(0.5);
        let victims = if all { world.all() } else { vec![world.victim().await?] };
        let slow = Duration::from_millis(world.rng.random_range(20..200));
        let slowed = |world: &World| world.disks.iter().map(|disk| disk.fault_counts().slowed).sum::<u64>();
        let before = slowed(world);
        for &victim in &victims {
            world.disk(victim)?.faults(|faults| faults.slow = slow);
        }
        let without = if all {
            leader_dies(world, hold).await
        } else {
            tokio::time::sleep(hold).await;
            Ok(String::new())
        };
        for &victim in &victims {
            world.disk(victim)?.faults(|faults| faults.slow = Duration::ZERO);
        }
        let slowed = slowed(world) - before;
        let evidence = format!("{slowed} syncs took {slow:?} longer");
        let on = world.names(&victims);
        let without = without.map_err(|why| format!("{why} ({evidence})"))?;
        let evidence = format!("{evidence}{without}");
        (slowed > 0).then_some(Injected { on, evidence }).ok_or_else(|| "nothing was synced".to_owned())
    })
}
