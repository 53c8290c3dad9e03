//! A new node joins under load while a follower is unreachable for its peers or has a stalled disk. It must become a
//! voter now, because beside a voter that seems dead no other node gets a vote. Then the fault ends, and the new node
//! leaves, either at once or after a while. Evidence: the new node became a voter while packets were dropped, or while
//! calls waited for the disk and the follower still answered a read. Later it is no replica.

use std::time::Duration;

use muster_test_support::checkers::live::RESUMES_WITHIN;
use rand::RngExt;

use super::growth::{leaves, replicates, votes};
use super::{Injected, Injecting, block_between, hold_partition};
use crate::firewall::Kind;
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let cut = world.follower().await?;
        let others = world.others(&[cut]);
        let witness = world.one_of(&others);
        let node = world.add().ok_or("no spare machine")?;
        let hangs = !world.disks.is_empty() && world.rng.random_bool(0.5);
        if hangs {
            // Write a key through this node, so that it can answer a read from memory.
            if !world.writes_through(&[cut], RESUMES_WITHIN).await {
                return Err(format!("no writes through {}", world.names(&[cut])));
            }
            world.disk(cut)?.faults(|faults| faults.stalled = true);
        } else {
            // The new node cannot reach the follower either.
            block_between(world, &[cut], &world.others(&[cut]), Kind::All)?;
        }
        world.start(node).await;
        let id = world.cluster.nodes[node].id(&world.http).await;
        let voted = votes(world, witness, id).await;
        let on = format!("{}, and {} joined", world.names(&[cut]), world.names(&[node]));
        // End the fault in any case.
        let injected =
            if hangs { hold_disk(world, on, cut, hold / 2).await } else { hold_partition(world, on, hold / 2).await };
        voted?;
        let Injected { on, evidence } = injected?;
        if world.rng.random_bool(0.5) {
            tokio::time::sleep(hold / 2).await;
        }
        leaves(world, witness, id).await?;
        replicates(world, witness, id, false).await?;
        world.remove_last();
        Ok(Injected { on, evidence: format!("{evidence}; {id} had become a voter, and left") })
    })
}

/// Keeps the disk stalled, checks that its node still answers a read, and ends the fault.
async fn hold_disk(world: &World, on: String, node: usize, hold: Duration) -> Result<Injected, String> {
    tokio::time::sleep(hold).await;
    let known = world.cluster.nodes[node].url(&format!("/kv/probe/{node}"));
    let read = world.http.get(known).within(Duration::from_secs(5)).send().await;
    let waited = world.disk(node)?.fault_counts().stalled;
    world.disk(node)?.faults(|faults| faults.stalled = false);
    match read {
        Ok(response) if response.is_ok() => {
            Ok(Injected { on, evidence: format!("{waited} calls waited for the disk") })
        }
        Ok(response) => {
            Err(format!("a node with a stalled disk answered a read with {} {}", response.status, response.text()))
        }
        Err(lost) => Err(format!("a node with a stalled disk did not answer a read: {}", lost.reason)),
    }
}
