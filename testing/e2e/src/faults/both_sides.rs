//! The network splits, and both sides write the same keys of the ring with `w=one`. Afterwards all owners must have
//! both values, until a write with their context replaces them. Evidence: dropped packets, and an owner that had only
//! the value of its own side.

use std::time::Duration;

use super::ring_keys::{Key, OLD, with_retries};
use super::{Injected, Injecting, block_between, hold_partition};
use crate::firewall::Kind;
use crate::torture::World;

const KEYS: usize = 4;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let nodes = world.shuffled();
        let (one, other) = nodes.split_at(nodes.len() / 2);
        let left = one[0];
        let right = other[0];
        let on_both = |owners: &[usize]| owners.contains(&left) && owners.iter().any(|owner| other.contains(owner));
        let keys = Key::some(world, KEYS, on_both).await?;
        block_between(world, one, other, Kind::All)?;
        for key in &keys {
            let old = key.has(world, left, "one", &[OLD]).await?;
            key.write(world, right, "one", Some("right"), Some(&old)).await?;
            key.write(world, left, "one", Some("left"), Some(&old)).await?;
        }
        for key in &keys {
            // Another owner of this side may have acknowledged the write.
            with_retries(async || key.has(world, left, "one", &["left"]).await).await?;
        }
        let on = format!("{} | {}", world.names(one), world.names(other));
        let Injected { on, evidence } = hold_partition(world, on, hold / 2).await?;
        for key in &keys {
            let both = key.settles(world, right, &["left", "right"]).await?;
            key.write(world, left, "quorum", Some("resolved"), Some(&both)).await?;
            key.has(world, right, "quorum", &["resolved"]).await?;
        }
        Ok(Injected { on, evidence: format!("{evidence}; {KEYS} keys had the values of both sides") })
    })
}
