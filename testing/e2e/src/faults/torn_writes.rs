//! A machine loses power while its disk reorders writes. Each unsynced write survives completely, not at all, or as a
//! number of whole sectors. Evidence: the disk reports lost and torn writes.

use std::time::Duration;

use super::{Injecting, unsynced_lost};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    unsynced_lost::lose(world, hold, true)
}
