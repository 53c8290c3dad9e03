//! The registry loses its data, and all nodes register again. This must not create a second cluster. Evidence: the
//! registry logs that it started without data and learned of the cluster from a node, and the cluster is the same as
//! before.

use std::time::Duration;

use uuid::Uuid;

use super::{Injected, Injecting};
use crate::cluster::SOON;
use crate::torture::World;
use crate::until;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let leader = world.leader().await?;
        let victim = world.follower().await?;
        let before = cluster_id(world, leader).await.ok_or("the leader is in no cluster")?;
        world.cluster.registry.process.kill();
        world.cluster.registry.wipe();
        world.cluster.nodes[victim].kill();
        world.cluster.registry.start().await;
        world.start(victim).await;
        tokio::time::sleep(hold).await;
        // The node may have started with an empty disk and may still be joining.
        let after = until(SOON, async || cluster_id(world, victim).await).await;
        if after != Some(before) {
            return Err(format!("{before}, then {after:?}"));
        }
        let registry = &world.cluster.registry.process;
        if registry.has_logged(" bootstrap records from ") {
            return Err("the registry still had its data".to_owned());
        }
        let evidence = format!("learned cluster {before}");
        let learned = until(SOON, async || registry.has_logged(&evidence).then_some(())).await;
        let on = format!("the registry, {}", world.names(&[victim]));
        learned
            .map(|()| Injected { on, evidence })
            .ok_or_else(|| "the registry did not learn of the cluster".to_owned())
    })
}

async fn cluster_id(world: &World, node: usize) -> Option<Uuid> {
    world.cluster.nodes[node].members(&world.http).await?.cluster_id
}
