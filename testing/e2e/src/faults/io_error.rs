//! Every write to a disk fails with EIO. The node must stop and log the reason, and must continue when the disk works
//! again. Evidence: failed writes, and the process ended by itself with status 1.

use std::time::Duration;

use super::{Injected, Injecting};
use crate::cluster::SOON;
use crate::torture::World;
use crate::until;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let before = world.disk(victim)?.fault_counts().failed;
        world.disk(victim)?.faults(|faults| faults.writes_fail = true);
        let ended = until(SOON, async || world.cluster.nodes[victim].process.exited()).await;
        let failed = world.disk(victim)?.fault_counts().failed - before;
        world.disk(victim)?.faults(|faults| faults.writes_fail = false);
        let status = ended.and_then(|status| status.code());
        if ended.is_none() {
            world.cluster.nodes[victim].kill();
        }
        tokio::time::sleep(hold / 4).await;
        world.start(victim).await;
        let evidence = format!("{failed} writes failed, status {status:?}");
        let seen = failed > 0 && status == Some(1);
        if seen { Ok(Injected { on: world.names(&[victim]), evidence }) } else { Err(evidence) }
    })
}
