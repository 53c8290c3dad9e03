//! A node is stopped with SIGTERM, as for an upgrade, and started again. Evidence: it ended with status 0.

use std::time::Duration;

use super::{Injected, Injecting};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let status = world.cluster.nodes[victim].stop().await;
        tokio::time::sleep(hold / 4).await;
        world.start(victim).await;
        let on = world.names(&[victim]);
        let evidence = format!("{status}");
        status.success().then_some(Injected { on, evidence: evidence.clone() }).ok_or(evidence)
    })
}
