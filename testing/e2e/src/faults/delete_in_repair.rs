//! An owner is cut off, and each side deletes keys of the ring whose values the other side keeps. The owner also misses
//! writes of further keys, which a client deletes while the repair runs. In the end, no owner may have any value.
//! Evidence: dropped packets, and each side still returned the values that the other one had deleted.

use std::time::Duration;

use super::ring_keys::{Key, OLD, member};
use super::{Injected, Injecting, block_between, hold_partition};
use crate::firewall::Kind;
use crate::torture::World;

/// Keys that each side deletes during the partition.
const EARLY: usize = 2;
/// Keys that are deleted after it.
const LATE: usize = 12;
/// The late deletes spread over more than a second, because the owners send missed writes once a second.
const PACE: Duration = Duration::from_millis(100);

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let id = world.cluster.nodes[victim].id(&world.http).await;
        let others = world.others(&[victim]);
        let other = world.one_of(&others);
        let keys = Key::some(world, 2 * EARLY + LATE, |owners| owners.contains(&victim)).await?;
        let (late, early) = keys.split_at(LATE);
        block_between(world, &[victim], &others, Kind::All)?;
        for key in late {
            key.write(world, other, "quorum", Some("missed"), None).await?;
        }
        for pair in early.chunks(2) {
            pair[0].write(world, other, "quorum", None, None).await?;
            pair[0].has(world, victim, "one", &[OLD]).await?;
            pair[1].write(world, victim, "one", None, None).await?;
            pair[1].has(world, other, "quorum", &[OLD]).await?;
        }
        let Injected { on, evidence } = hold_partition(world, world.names(&[victim]), hold / 2).await?;
        member(world, other, id, "is back", |node| node.alive).await?;
        let mut unrepaired = 0;
        for key in late {
            unrepaired += usize::from(key.owners(world, other).await.is_ok_and(|owners| !owners.behind.is_empty()));
            key.write(world, other, "quorum", None, None).await?;
            key.has(world, victim, "quorum", &[]).await?;
            tokio::time::sleep(PACE).await;
        }
        for key in &keys {
            key.settles(world, other, &[]).await?;
        }
        let met = format!("{} deletes met old values, and {unrepaired} overtook a repair", early.len());
        Ok(Injected { on, evidence: format!("{evidence}; {met}") })
    })
}
