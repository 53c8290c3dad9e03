//! Keys of which another owner has missed a write, for example because it was down. This node sends their records once
//! the owner answers again.
//!
//! The comparison of all records (`repair`) finds the same keys, but later, and it has to read whole ranges. So nothing
//! depends on hints: they are in memory only, and there is a limit. A hint contains no value, so no old value returns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use muster_ring_core::NodeNumber;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::service::Ring;

/// The most keys for one owner. The comparison finds the others.
const MAX_KEYS: usize = 100_000;
/// How often this node looks whether an owner is back.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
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

    fn take_some(&self, owner: NodeNumber) -> Vec<Bytes> {
        let mut hints = self.0.lock();
        let Some(keys) = hints.get_mut(&owner) else { return Vec::new() };
        std::iter::from_fn(|| keys.pop_first()).take(AT_ONCE).map(Bytes::from).collect()
    }
}

/// Runs until the node stops.
pub(super) async fn run(ring: Arc<Ring>) {
    loop {
        sleep(POLL_INTERVAL).await;
        let layout = ring.layout();
        let owners: Vec<NodeNumber> = {
            let mut hints = ring.hints.0.lock();
            let is_member = |owner: &NodeNumber| layout.members.get(owner).is_some_and(|member| member.left.is_none());
            hints.retain(|owner, keys| !keys.is_empty() && is_member(owner));
            hints.keys().copied().collect()
        };
        join_all(owners.into_iter().map(|owner| ring.send_missed(owner))).await;
    }
}

impl Ring {
    /// Sends an owner the present records of the keys of which it has missed a write, if it answers.
    pub(super) async fn send_missed(&self, owner: NodeNumber) {
        loop {
            if self.live_id(&self.layout(), owner).is_none() {
                return;
            }
            let send = async |key: Bytes| {
                // The owner may have given up the key meanwhile.
                if self.epoch_of(&key, owner).is_none() {
                    return true;
                }
                let is_done = self.send_record(owner, &self.ring_key(&key)).await;
                if is_done {
                    self.figures.exchanged()
                } else {
                    self.hints.note(owner, &key)
                }
                is_done
            };
            let sent = join_all(self.hints.take_some(owner).into_iter().map(send)).await;
            if sent.is_empty() || sent.contains(&false) {
                return;
            }
        }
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
