//! Every read of a disk fails with EIO, first while the node runs, which it may not notice, and then while it starts.
//! The node must stop and log the reason, and must continue when the disk works again. Evidence: failed reads, and the
//! process ended by itself with status 1.

use std::time::Duration;

use super::{Injected, Injecting};
use crate::cluster::SOON;
use crate::torture::World;
use crate::until;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let before = world.disk(victim)?.fault_counts().failed;
        world.disk(victim)?.faults(|faults| faults.reads_fail = true);
        tokio::time::sleep(hold).await;
        let process = &mut world.cluster.nodes[victim].process;
        let running = process.is_running();
        if running {
            process.kill();
            process.spawn();
        }
        let ended = until(SOON, async || world.cluster.nodes[victim].process.exited()).await;
        let failed = world.disk(victim)?.fault_counts().failed - before;
        world.disk(victim)?.faults(|faults| faults.reads_fail = false);
        let status = ended.and_then(|status| status.code());
        if ended.is_none() {
            world.cluster.nodes[victim].kill();
        }
        world.start(victim).await;
        let when = if running { "when it started" } else { "while it ran" };
        let evidence = format!("{failed} reads failed, status {status:?} {when}");
        let seen = failed > 0 && status == Some(1);
        if seen { Ok(Injected { on: world.names(&[victim]), evidence }) } else { Err(evidence) }
    })
}
