//! A machine loses power at an exact sync: either just before the data is durable, or just after, before the process
//! gets a response. Unsynced data is lost; in half of the cases some of it survives in part. Evidence: the disk reports
//! the sync and the file, and a new process becomes ready afterwards.

use std::time::Duration;

use rand::RngExt;

use super::unsynced_lost::describe_losses;
use super::{Injected, Injecting};
use crate::cluster::SOON;
use crate::disk::CrashPoint;
use crate::torture::World;
use crate::until;

/// 12: the number of syncs for a few writes, a vote or a rollback mark.
const SYNCS: u64 = 12;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let sync = world.rng.random_range(1..=SYNCS);
        let done = world.rng.random_bool(0.5);
        let crash_point = CrashPoint { sync, done, but: None };
        let torn = world.rng.random_bool(0.5);
        let before = world.cluster.nodes[victim].process.pid();
        world.disk(victim)?.faults(|faults| faults.dies = Some(crash_point));
        let died = until(SOON, async || world.disks[victim].died()).await;
        // Kill the process first, so that it cannot act on the disk's responses.
        world.net.power_off(victim);
        world.cluster.nodes[victim].process.send_kill();
        world.disk(victim)?.faults(|faults| faults.dies = None);
        let lost = world.lose_power(victim, torn)?;
        tokio::time::sleep(hold).await;
        world.net.power_on(victim);
        world.start(victim).await;
        let died = died.ok_or_else(|| format!("fewer than {} syncs", crash_point.sync))?;
        if world.cluster.nodes[victim].process.pid() == before {
            return Err("the same process".to_owned());
        }
        let side = if crash_point.done { "after" } else { "before" };
        let path = died.path.display();
        let evidence = format!("just {side} sync {} of {path}: {}", crash_point.sync, describe_losses(lost));
        Ok(Injected { on: world.names(&[victim]), evidence })
    })
}
