//! Two groups of nodes cannot reach each other, and one of them is a majority. Clients reach both. Evidence: dropped
//! packets and, if the fault lasts, writes through each node of the majority.

use std::time::Duration;

use super::growth::MAX_VOTERS;
use super::{Injecting, block_between, hold_partition_around};
use crate::firewall::Kind;
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let nodes = world.shuffled();
        let (one, other) = nodes.split_at(nodes.len() / 2);
        block_between(world, one, other, Kind::All)?;
        // The larger group, if there is one. If some nodes are not voters, the smaller group may have the majority of
        // the votes, so expect nothing.
        let majority = if one.len() < other.len() && nodes.len() <= MAX_VOTERS { other } else { &[] };
        hold_partition_around(world, majority, format!("{} | {}", world.names(one), world.names(other)), hold).await
    })
}
