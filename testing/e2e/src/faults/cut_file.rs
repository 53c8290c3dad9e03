//! A file of a stopped node is truncated, as after a file system repair. The node must heal itself. Evidence: the
//! length before and after, and the node's repairs.

use std::time::Duration;

use rand::RngExt;

use super::{Injecting, flipped_bit};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    flipped_bit::corrupt(world, hold, |bytes, rng| {
        let before = bytes.len();
        bytes.truncate(rng.random_range(0..before.max(1)));
        (bytes.len() < before).then(|| format!("truncated from {before} to {} bytes", bytes.len()))
    })
}
