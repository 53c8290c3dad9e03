//! Hinted handoff: remembers the keys for which another owner missed a write, for example because it was down. This
//! node sends the records of those keys once the owner is back.
//!
//! Anti-entropy (`repairer`) finds the same keys, but later, and only by reading whole ranges. Hints are therefore just
//! an optimization, and are kept in bounded memory. A hint holds no value, so it cannot resurrect old data.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use muster_ring_core::{Layout, NodeNumber};
use parking_lot::Mutex;

/// The maximum number of hints per owner. Anti-entropy repairs any further keys.
const MAX_KEYS: usize = 100_000;
/// The number of records sent concurrently. A peer's queue holds only about 1,000 requests, including client requests.
const BATCH_SIZE: usize = 128;

/// The keys with missed writes, by owner.
#[derive(Debug, Default)]
pub(super) struct Hints(Mutex<BTreeMap<NodeNumber, BTreeSet<Vec<u8>>>>);

impl Hints {
    /// Records that an owner missed a write to a key.
    pub(super) fn add(&self, owner: NodeNumber, key: &[u8]) {
        let mut hints = self.0.lock();
        let keys = hints.entry(owner).or_default();
        if keys.len() < MAX_KEYS {
            keys.insert(key.to_vec());
        }
    }

    /// Returns the number of hints for all owners.
    pub(super) fn count(&self) -> u64 {
        self.0.lock().values().map(|keys| keys.len() as u64).sum()
    }

    /// Removes and returns up to [`BATCH_SIZE`] of the keys for which `owner` missed a write.
    pub(super) fn take_batch(&self, owner: NodeNumber) -> Vec<Bytes> {
        let mut hints = self.0.lock();
        let Some(keys) = hints.get_mut(&owner) else { return Vec::new() };
        std::iter::from_fn(|| keys.pop_first()).take(BATCH_SIZE).map(Bytes::from).collect()
    }

    /// Drops the hints for members that have left. Returns the owners for which hints remain.
    pub(super) fn prune_and_list_owners_with_hints(&self, layout: &Layout) -> Vec<NodeNumber> {
        let mut hints = self.0.lock();
        let is_member = |owner: &NodeNumber| layout.members.get(owner).is_some_and(|member| member.left.is_none());
        hints.retain(|owner, keys| !keys.is_empty() && is_member(owner));
        hints.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_have_a_limit() {
        let hints = Hints::default();
        let owner = NodeNumber(1);
        (0..=MAX_KEYS).for_each(|key| hints.add(owner, &key.to_be_bytes()));
        let mut taken = 0;
        while let some @ 1.. = hints.take_batch(owner).len() {
            taken += some;
        }
        assert_eq!((taken, hints.take_batch(NodeNumber(2)).len()), (MAX_KEYS, 0));
    }
}
