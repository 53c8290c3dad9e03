//! A sync of the log fails once, and the kernel drops the pages that it could not write. The node must stop, because
//! another sync would succeed without these pages. Evidence: the disk reports a failed sync, and the process ends by
//! itself with status 1 and the reason.
//!
//! The sync can also be one of a new segment, which holds nothing yet. The node only creates that again, so the next
//! sync fails, too.

use std::time::Duration;

use super::{Injected, Injecting};
use crate::cluster::SOON;
use crate::torture::World;
use crate::until;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let before = world.disk(victim)?.fault_counts().failed_syncs;
        let ended = until(SOON, async || {
            world.disk(victim).ok()?.faults(|faults| faults.sync_fails_once = Some("log/"));
            world.cluster.nodes[victim].process.exited()
        })
        .await;
        let failed = world.disk(victim)?.fault_counts().failed_syncs - before;
        world.disk(victim)?.faults(|faults| faults.sync_fails_once = None);
        let said = world.cluster.nodes[victim].process.has_logged("the log failed");
        let status = ended.and_then(|status| status.code());
        if ended.is_none() {
            world.cluster.nodes[victim].kill();
        }
        tokio::time::sleep(hold / 4).await;
        world.start(victim).await;
        let evidence = format!("{failed} syncs failed, status {status:?}, reason in the log: {said}");
        let seen = failed > 0 && status == Some(1) && said;
        if seen { Ok(Injected { on: world.names(&[victim]), evidence }) } else { Err(evidence) }
    })
}
