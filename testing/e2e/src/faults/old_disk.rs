//! A node's disk is replaced by a copy that is a few seconds old, as from a backup. So the node has forgotten
//! acknowledged writes and votes, and must not vote with this data. Evidence: the node logs that its data is an old
//! copy, and continues with a new identity.

use std::time::Duration;

use super::pause::is_stopped;
use super::{Injected, Injecting};
use crate::cluster::SOON;
use crate::directory::replace;
use crate::torture::World;
use crate::until;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.follower().await?;
        let directory = world.cluster.nodes[victim].dir().to_owned();
        let backup = world.cluster.directory("backup");
        let before = world.cluster.nodes[victim].id(&world.http).await;
        world.cluster.nodes[victim].process.pause();
        // The copy must be consistent. While the process runs, a change could be in one file but not yet in another.
        let stopped = until(SOON, async || is_stopped(world, victim).then_some(())).await;
        let copied = replace(&directory, &backup);
        world.cluster.nodes[victim].process.resume();
        stopped.ok_or("the process was not paused")?;
        copied.map_err(|error| error.to_string())?;
        tokio::time::sleep(hold).await;
        world.cluster.nodes[victim].kill();
        replace(&backup, &directory).map_err(|error| error.to_string())?;
        world.start(victim).await;
        let said = until(SOON, async || world.cluster.nodes[victim].process.has_logged("old copy").then_some(()));
        said.await.ok_or("the node did not detect the old copy")?;
        // The node restarts within the same process, with a new identity.
        let anew = until(SOON, async || {
            let now = world.cluster.nodes[victim].members(&world.http).await?.local;
            (now != before).then_some(now)
        });
        let now = anew.await.ok_or("the node detected the old copy but did not restart")?;
        Ok(Injected {
            on: world.names(&[victim]),
            evidence: format!("the node detected the old copy and changed its identity from {before} to {now}"),
        })
    })
}
