//! One node is disconnected from its peers. Another one loses its disk, and a new node replaces it. So the remaining
//! voters are a bare majority. Evidence: the new node becomes a voter before the partition ends, and dropped packets.

use std::time::Duration;

use super::growth::WITHIN;
use super::{Injecting, block_between, hold_partition};
use crate::firewall::Kind;
use crate::torture::World;
use crate::until;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let nodes = world.shuffled();
        let alone = nodes[0];
        let others = world.others(&[nodes[0]]);
        block_between(world, &[alone], &others, Kind::All)?;
        tokio::time::sleep(hold / 2).await;
        let lost = world.one_of(&others);
        world.cluster.nodes[lost].kill();
        world.wipe(lost);
        world.start(lost).await;
        let id = world.cluster.nodes[lost].id(&world.http).await;
        let votes = until(WITHIN, async || {
            let status = world.cluster.nodes[lost].status(&world.http).await?;
            status.voters.iter().any(|voter| voter.id == id).then_some(())
        });
        let votes = votes.await;
        let on = format!("{}, and {} with its disk", world.names(&[alone]), world.names(&[lost]));
        let mut injected = hold_partition(world, on, hold / 2).await?;
        injected.evidence.push_str("; the new node had become a voter");
        votes
            .map(|()| injected)
            .ok_or_else(|| "the new node did not become a voter while another node was disconnected".to_owned())
    })
}
