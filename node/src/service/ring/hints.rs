//! Keys of which another owner has missed a write, for example because it was down. This node sends their records once
//! the owner answers again.
//!
//! The comparison of all records (`repairer`) finds the same keys, but later, and it has to read whole ranges. So nothing
//! depends on hints: they are in memory only, and there is a limit. A hint contains no value, so no old value returns.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use muster_ring_core::{Layout, NodeNumber};
use parking_lot::Mutex;

/// The most keys for one owner. The comparison finds the others.
const MAX_KEYS: usize = 100_000;
/// Records that are sent at once. Only a thousand requests may wait for a peer, those of clients included.
const AT_ONCE: usize = 128;

/// By owner, the keys of which it has missed a write.
#[derive(Debug, Default)]
pub(super) struct Hints(Mutex<BTreeMap<NodeNumber, BTreeSet<Vec<u8>>>>);

impl Hints {
    /// Notes that an owner has not taken a write of a key.
    pub(super) fn note(&self, owner: NodeNumber, key: &[u8]) {
        let mut hints = self.0.lock();
        let keys = hints.entry(owner).or_default();
        if keys.len() < MAX_KEYS {
            keys.insert(key.to_vec());
        }
    }

    /// The number of hints for all owners.
    pub(super) fn count(&self) -> u64 {
        self.0.lock().values().map(|keys| keys.len() as u64).sum()
    }

    /// Removes and returns as many keys as can be sent to the owner at once.
    pub(super) fn take_some(&self, owner: NodeNumber) -> Vec<Bytes> {
        let mut hints = self.0.lock();
        let Some(keys) = hints.get_mut(&owner) else { return Vec::new() };
        std::iter::from_fn(|| keys.pop_first()).take(AT_ONCE).map(Bytes::from).collect()
    }

    /// Drops the hints for members that have left. Returns the owners for which hints remain.
    pub(super) fn prune(&self, layout: &Layout) -> Vec<NodeNumber> {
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
        (0..=MAX_KEYS).for_each(|key| hints.note(owner, &key.to_be_bytes()));
        let mut taken = 0;
        while let some @ 1.. = hints.take_some(owner).len() {
            taken += some;
        }
        assert_eq!((taken, hints.take_some(NodeNumber(2)).len()), (MAX_KEYS, 0));
    }
}
