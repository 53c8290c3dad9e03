//! A node loses its disk and starts with an empty one. The cluster sees a new node with the same name, which receives
//! all data and takes the vote of the lost one. Evidence: a new identity.

use std::time::Duration;

use super::{Injected, Injecting};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let before = world.cluster.nodes[victim].id(&world.http).await;
        world.cluster.nodes[victim].kill();
        world.wipe(victim);
        tokio::time::sleep(hold / 4).await;
        world.start(victim).await;
        let after = world.cluster.nodes[victim].id(&world.http).await;
        let on = world.names(&[victim]);
        let evidence = format!("identity changed from {before} to {after}");
        (before != after).then_some(Injected { on, evidence }).ok_or_else(|| "the same identity".to_owned())
    })
}
