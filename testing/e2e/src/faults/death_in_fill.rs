//! A new node copies slots of the ring, and an old owner or the new node itself is killed. After a restart, the moves
//! must complete with all keys. Then the new node leaves. Evidence: the new node was copying before and after the kill.

use std::time::Duration;

use rand::RngExt;

use super::growth::{leaves, replicates};
use super::ring_keys::{Key, OLD, SETTLES, member};
use super::{Injected, Injecting, block_between, clear_firewalls};
use crate::firewall::Kind;
use crate::torture::World;

/// An eighth of the slots moves at a time, so about four of these keys are in the interrupted moves.
const KEYS: usize = 32;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let keys = Key::some(world, KEYS, |_| true).await?;
        let leader = world.leader().await?;
        let owner = world.victim().await?;
        let other = world.one_of(&world.others(&[owner]));
        let new = world.add().ok_or("no spare machine")?;
        let victim = if world.rng.random_bool(0.3) { new } else { owner };
        // The new node needs the copies of two owners and reaches only one. So no fill ends before the kill.
        block_between(world, &[new], &world.others(&[new, leader]), Kind::Streams)?;
        world.start(new).await;
        let id = world.cluster.nodes[new].id(&world.http).await;
        member(world, other, id, "copies slots", |node| node.filling > 0).await?;
        tokio::time::sleep(hold / 4).await;
        world.cluster.nodes[victim].kill();
        let filling = member(world, other, id, "still copies slots", |node| node.filling > 0).await?.filling;
        clear_firewalls(world);
        tokio::time::sleep(hold).await;
        for key in &keys {
            key.has(world, other, "quorum", &[OLD]).await?;
        }
        world.start(victim).await;
        world.wait_until_healthy(SETTLES).await?;
        for key in &keys {
            // The new node answers from its own copy if it owns the key.
            key.has(world, new, "one", &[OLD]).await?;
        }
        let on = world.names(&[victim]);
        let name = world.names(&[new]);
        leaves(world, other, id).await?;
        replicates(world, other, id, false).await?;
        world.remove_last();
        Ok(Injected { on, evidence: format!("killed while {name} copied {filling} slots") })
    })
}
