//! A node is cut off and is replaced or removed, so all its slots of the ring move away. It takes writes with `w=one`,
//! while the others delete keys that it has. When it returns, its writes must reach the owners, and the deleted keys
//! must stay deleted. Evidence: it owned no slot, and each side still returned the values that the other one had
//! replaced.

use std::time::Duration;

use super::growth::{leaves, replicates, retire};
use super::ring_keys::{Key, OLD, SETTLES, member};
use super::{Injected, Injecting, block_between, hold_partition};
use crate::firewall::Kind;
use crate::torture::World;
use crate::until;

/// The node writes this many keys, and the others delete as many.
const KEYS: usize = 6;
/// The value that only the former owner has.
const STRANDED: &str = "stranded";

/// A new node takes its place. The former owner becomes a member again, and the new node leaves.
pub(super) fn inject_replaced(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(inject(world, hold, true))
}

/// The operator removes it. It must leave after its return, and then starts with an empty disk.
pub(super) fn inject_removed(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(inject(world, hold, false))
}

async fn inject(world: &mut World, hold: Duration, is_replaced: bool) -> Result<Injected, String> {
    let victim = world.victim().await?;
    let id = world.cluster.nodes[victim].id(&world.http).await;
    let other = world.one_of(&world.others(&[victim]));
    let keys = Key::some(world, 2 * KEYS, |owners| owners.contains(&victim)).await?;
    let (written, deleted) = keys.split_at(KEYS);
    let new = if is_replaced { Some(world.add().ok_or("no spare machine")?) } else { None };
    block_between(world, &[victim], &world.others(&[victim]), Kind::All)?;
    for key in deleted {
        key.write(world, other, "quorum", None, None).await?;
    }
    match new {
        Some(new) => world.start(new).await,
        None => retire(world, other, id, "remove").await?,
    }
    member(world, other, id, "owns no slot", |node| node.slots == 0).await?;
    for (written, deleted) in written.iter().zip(deleted) {
        written.write(world, victim, "one", Some(STRANDED), None).await?;
        written.has(world, other, "all", &[OLD]).await?;
        deleted.has(world, victim, "one", &[OLD]).await?;
    }
    let Injected { on, evidence } = hold_partition(world, world.names(&[victim]), hold / 2).await?;
    if let Some(new) = new {
        member(world, other, id, "is a member again", |node| node.target > 0).await?;
        let new = world.cluster.nodes[new].id(&world.http).await;
        leaves(world, other, new).await?;
        replicates(world, other, new, false).await?;
        world.remove_last();
    } else {
        let process = &world.cluster.nodes[victim].process;
        let has_left = until(SETTLES, async || process.has_logged("was removed from its cluster").then_some(())).await;
        has_left.ok_or_else(|| format!("{on} was removed, but does not leave"))?;
        for key in written {
            key.has(world, other, "quorum", &[STRANDED]).await?;
        }
        world.cluster.nodes[victim].kill();
        world.wipe(victim);
        world.start(victim).await;
    }
    world.wait_until_healthy(SETTLES).await?;
    for (written, deleted) in written.iter().zip(deleted) {
        written.settles(world, other, &[STRANDED]).await?;
        deleted.settles(world, other, &[]).await?;
    }
    Ok(Injected { on, evidence: format!("{evidence}; it owned no slot, and returned {KEYS} values that only it had") })
}
