//! All nodes are killed at the same time with `kill -9` and restarted together. So they know only what is on their
//! disks. Evidence: all processes are new.

use std::time::Duration;

use super::{Injected, Injecting};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let before: Vec<u32> = world.cluster.nodes.iter().map(|node| node.process.pid()).collect();
        world.cluster.nodes.iter_mut().for_each(crate::Node::kill);
        tokio::time::sleep(hold / 4).await;
        world.cluster.spawn_all();
        world.cluster.ready_all().await;
        let after = world.cluster.nodes.iter().map(|node| node.process.pid());
        let same = after.filter(|pid| before.contains(pid)).count();
        let evidence = format!("{} processes killed and started", before.len());
        (same == 0)
            .then_some(Injected { on: "all".to_owned(), evidence })
            .ok_or_else(|| "a process survived".to_owned())
    })
}
