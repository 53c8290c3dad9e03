//! Reads all records in the order of their hashes, for a backup. The owners of a slot send a page each:
//!
//! ```text
//! n1: a b d f, and more ─┬─> a b c d, merged; the next pages begin after d
//! n2: a c d, and more   ─┘
//! ```
//!
//! - Each record comes from a majority in one epoch, so it has every write that a majority acknowledged before the scan.
//! - The scan asks the other live owners too, because a write with `w=one` may be only there.
//! - Its position is a hash and a key, so it continues after a move or a split.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use muster_ring_core::quorum::majority;
use muster_ring_core::{Layout, NodeNumber, Record};
use tokio::time::{Instant, sleep, timeout};

use super::shared::RingShared;
use super::wire::{RingAnswer, RingCall, RingError};
use crate::storage::ring::{Hashes, RingKey};
use crate::storage::state::StateError;

/// 256 KiB. A scan has one page of each owner in flight, which leaves most of their time to requests.
const PAGE_BYTES: usize = 256 << 10;
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// A slot may lack its majority for this long, for example while a node restarts.
const PATIENCE: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Keys with their records.
type Records = Vec<(Bytes, Record)>;

/// A scan of the whole ring.
pub(crate) struct RingScan {
    shared: Arc<RingShared>,
    /// A hash in the slot of the next page; `None`: the scan is complete.
    hash: Option<u64>,
    /// The last key of that slot that the scan has returned.
    after: Option<Bytes>,
    /// The owners that have failed. The scan asks them again only when it needs them.
    silent: BTreeSet<NodeNumber>,
}

impl RingScan {
    pub(super) fn new(shared: Arc<RingShared>) -> Self {
        let hash = (!shared.layout().slots.is_empty()).then_some(0);
        Self { shared, hash, after: None, silent: BTreeSet::new() }
    }

    /// The next records, including deletes. A page may be empty. `None`: there are no more.
    pub(crate) async fn next_page(&mut self) -> Result<Option<Records>, RingError> {
        let Some(hash) = self.hash else { return Ok(None) };
        let deadline = Instant::now() + PATIENCE;
        loop {
            let layout = self.shared.layout();
            let at = layout.slot_of(hash);
            let pages = self.ask_owners(&layout, at).await;
            if pages.len() >= majority(layout.slots[at].readers().len()) {
                let (records, end) = merge(&layout, pages);
                self.hash = end.as_ref().map(RingKey::hash).or(layout.hashes(at).1);
                self.after = end.as_ref().map(RingKey::name);
                return Ok(Some(records));
            }
            if Instant::now() >= deadline {
                return Err(RingError::TooFew(format!("no majority of the owners of slot {at} has answered")));
            }
            self.silent.clear();
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the page of each owner that has answered, and whether that owner has more.
    async fn ask_owners(&mut self, layout: &Layout, at: usize) -> Vec<(Records, bool)> {
        let mut owners = layout.slots[at].readers().to_vec();
        owners.retain(|owner| !self.silent.contains(owner));
        let answers = join_all(owners.iter().map(|owner| self.ask(layout, at, *owner))).await;
        let mut pages = Vec::new();
        for (owner, answer) in owners.into_iter().zip(answers) {
            match answer {
                Some(RingAnswer::Page { records, more }) => pages.push((records, more)),
                Some(RingAnswer::Later) => {}
                _ => self.silent.extend([owner]),
            }
        }
        pages
    }

    async fn ask(&self, layout: &Layout, at: usize, owner: NodeNumber) -> Option<RingAnswer> {
        let id = self.shared.live_id(layout, owner)?;
        let epoch = layout.slots[at].epoch;
        let hashes = layout.hashes(at);
        let after = self.after.clone();
        if id == self.shared.me {
            return timeout(PAGE_TIMEOUT, page(&self.shared, epoch, hashes, after)).await.ok()?.ok();
        }
        self.shared.calls.call(id, RingCall::Scan { epoch, hashes, after }, PAGE_TIMEOUT).await.ok()
    }
}

/// Merges the pages as far as all of them reach. Also returns that key, unless the slot is complete.
fn merge(layout: &Layout, pages: Vec<(Records, bool)>) -> (Records, Option<RingKey>) {
    let position = |key: &Bytes| RingKey::new(layout.hash(key), key);
    let unfinished = pages.iter().filter(|(_, more)| *more);
    let end = unfinished.filter_map(|(records, _)| records.last()).map(|(key, _)| position(key)).min();
    let mut merged: BTreeMap<RingKey, Record> = BTreeMap::new();
    for (key, mut record) in pages.into_iter().flat_map(|(records, _)| records) {
        record.forget_deletes(layout.horizon);
        merged.entry(position(&key)).or_default().merge(&record);
    }
    merged.retain(|key, _| end.as_ref().is_none_or(|end| key <= end));
    (merged.into_iter().map(|(key, record)| (key.name(), record)).collect(), end)
}

/// Answers [`RingCall::Scan`].
pub(super) async fn page(
    shared: &RingShared,
    epoch: u64,
    hashes: Hashes,
    after: Option<Bytes>,
) -> Result<RingAnswer, StateError> {
    shared.layouts.catch_up(epoch).await?;
    let after = after.map(|key| shared.layouts.ring_key(&key));
    let (records, more) = shared.replica.store().await?.page(hashes, after.as_ref(), PAGE_BYTES).await?;
    // In a later epoch, this node may have handed off some of the records.
    let layout = shared.layout();
    let last_hash = hashes.1.map_or(u64::MAX, |end| end.saturating_sub(1));
    let slots = layout.slots.get(layout.slot_of(hashes.0)..=layout.slot_of(last_hash));
    if !slots.is_some_and(|slots| slots.iter().all(|slot| slot.epoch == epoch)) {
        return Ok(RingAnswer::Later);
    }
    Ok(RingAnswer::Page { records: records.into_iter().map(|(key, record)| (key.name(), record)).collect(), more })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merged_page_ends_with_the_shortest_unfinished_one() {
        let layout = Layout::default();
        let mut keys = ["a", "b", "c", "d"].map(Bytes::from);
        keys.sort_by_key(|key| layout.hash(key));
        let page = |numbers: &[usize]| Vec::from_iter(numbers.iter().map(|at| (keys[*at].clone(), Record::default())));
        let (records, end) = merge(&layout, vec![(page(&[1, 3]), true), (page(&[2]), true), (page(&[0]), false)]);
        assert_eq!(records, page(&[0, 1, 2]));
        assert_eq!(end.unwrap().name(), keys[2]);
    }
}
