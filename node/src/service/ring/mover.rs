//! Moves data: a node copies the slots that it will own, and hands off those that it does not own any more.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt, stream};
use muster_ring_core::quorum::majority;
use muster_ring_core::{HashRange, Layout, Member, Move, NodeNumber, Slot, Step};
use parking_lot::Mutex;
use tokio::time::timeout;
use uuid::Uuid;

use super::CALL_TIMEOUT;
use super::shared::RingShared;
use super::throttle::{MIN_COST, cost};
use super::wire::{RingAnswer, RingCall};
use crate::storage::ring::{RingStore, Versions, range_digest};
use crate::storage::state::StateError;

/// The pause after a failure, for example while an owner is away.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a page may take. The sender's throttle may queue it behind the pages for all other new owners.
const PAGE_TIMEOUT: Duration = Duration::from_secs(600);
/// Slots that are moved at once.
const SLOTS: usize = 16;
/// Records of a slot that are sent to an owner at once. Only a thousand requests may wait for a peer.
const AT_ONCE: usize = 8;
/// 32 KiB: requests wait while a page is merged.
const PAGE_BYTES: usize = 32 << 10;

/// Carries out this node's part of each move.
pub(super) struct Mover {
    shared: Arc<RingShared>,
    filled: Mutex<BTreeSet<(usize, u64)>>,
    handed_off: AtomicU64,
}

impl Mover {
    pub(super) fn new(shared: Arc<RingShared>) -> Self {
        Self { shared, filled: Mutex::default(), handed_off: AtomicU64::new(0) }
    }

    /// The slots that this node has copied, each with the epoch in which the copy began.
    pub(super) fn filled(&self) -> BTreeSet<(usize, u64)> {
        self.filled.lock().clone()
    }

    /// The last version of the layout for which this node has handed off all records that it does not own.
    pub(super) fn handed_off(&self) -> u64 {
        self.handed_off.load(Ordering::Relaxed)
    }

    /// Runs until the node stops.
    pub(super) async fn run(self: Arc<Self>) {
        let mut layout = self.shared.layouts.subscribe();
        loop {
            let now = layout.borrow_and_update().clone();
            let Some(me) = now.number(self.shared.me) else {
                if layout.changed().await.is_err() {
                    return;
                }
                continue;
            };
            // The files should be open before the first request needs them.
            if now.slots.iter().any(|slot| slot.is_held_by(me))
                && let Err(error) = self.shared.replica.store().await
            {
                log::warn!("the records of the ring cannot be opened: {error}");
            }
            self.filled.lock().retain(|(at, epoch)| now.slots.get(*at).is_some_and(|slot| slot.epoch == *epoch));
            // Others may have deleted what a forgotten member still has.
            let hands_off = now.members.get(&me).is_some_and(Member::may_have_data) && self.shared.replica.has_store();
            let mut fills = Vec::new();
            let mut hand_offs = Vec::new();
            for (at, slot) in now.slots.iter().enumerate() {
                if matches!(slot.next, Some(Move { step: Step::Fill, .. })) && slot.newcomers().any(|node| node == me) {
                    fills.push(self.fill(&now, at, slot));
                } else if hands_off && !slot.is_held_by(me) {
                    hand_offs.push(self.hand_off(&now, at, slot));
                }
            }
            // The fills come first, because a move waits for them.
            let mut complete = move_all(fills).await;
            complete &= move_all(hand_offs).await;
            // While slots move, more removals follow.
            complete &= now.slots.iter().all(|slot| slot.next.is_none() || !slot.is_held_by(me));
            // A crash must not bring back what others may delete from now on.
            if complete && let Err(error) = self.shared.replica.keep_removals().await {
                log::warn!("the records that were handed off cannot be removed for good: {error}");
                complete = false;
            }
            if complete {
                self.handed_off.store(now.version, Ordering::Relaxed);
            }
            let wait = if complete { Duration::from_secs(3600) } else { RETRY_DELAY };
            if matches!(timeout(wait, layout.changed()).await, Ok(Err(_))) {
                return;
            }
        }
    }

    /// Copies a slot from a majority of its owners. Returns false if too few of them have answered in this epoch.
    async fn fill(&self, layout: &Layout, at: usize, slot: &Slot) -> Result<bool, StateError> {
        if self.filled.lock().contains(&(at, slot.epoch)) {
            return Ok(true);
        }
        let mut owners: Vec<Uuid> = slot.owners.iter().filter_map(|owner| layout.id(*owner)).collect();
        // Usually only the first owner sends records, so the order rotates to spread the load.
        let first = at % owners.len().max(1);
        owners.rotate_left(first);
        owners.sort_by_key(|owner| !self.shared.is_alive(*owner));
        let mut copied = 0;
        for owner in owners {
            if owner == self.shared.me || self.copy_from(layout, owner, at, slot.epoch).await? {
                copied += 1;
            }
            #[cfg(simulated)]
            let copied = super::BrokenRule::FillsFromOne.replace(copied, copied * slot.owners.len());
            if copied >= majority(slot.owners.len()) {
                self.shared.replica.store().await?.settle().await?;
                self.filled.lock().insert((at, slot.epoch));
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn copy_from(&self, layout: &Layout, owner: Uuid, slot: usize, epoch: u64) -> Result<bool, StateError> {
        let store = self.shared.replica.store().await?;
        let mut after = None;
        loop {
            let call = RingCall::Page { epoch, slot, after, digest: slot_digest(&store, layout, slot).await? };
            let Ok(RingAnswer::Page { records, more }) = self.shared.calls.call(owner, call, PAGE_TIMEOUT).await else {
                return Ok(false);
            };
            self.shared.throttle.spend(records.iter().map(|(key, record)| cost(key, record)).sum()).await;
            let keys: Vec<_> = records.iter().map(|(key, _)| self.shared.layouts.ring_key(key)).collect();
            try_join_all(keys.iter().map(|key| store.load(key))).await?;
            let merge = || {
                // The move may have been called off meanwhile. A full disk must leave room for requests.
                if !self.shared.layout().is_in_epoch(layout.hashes(slot).0, epoch)
                    || !records.is_empty() && self.shared.replica.is_full()
                {
                    return Ok(None);
                }
                let merges = keys.into_iter().zip(&records).map(|(key, (_, record))| store.merge(key, record));
                merges.collect::<Result<Vec<_>, _>>().map(Some)
            };
            let Some(mut merges) = self.shared.throttle.run(merge).await? else { return Ok(false) };
            if let Some(last) = merges.pop() {
                last.await?;
            }
            match records.into_iter().next_back() {
                Some((last, _)) if more => after = Some(last),
                _ => return Ok(true),
            }
        }
    }

    /// Answers [`RingCall::Page`].
    pub(super) async fn page(
        &self,
        epoch: u64,
        slot: usize,
        after: Option<Bytes>,
        digest: u64,
    ) -> Result<RingAnswer, StateError> {
        self.shared.layouts.catch_up(epoch).await?;
        let store = self.shared.replica.store().await?;
        let layout = self.shared.layout();
        if layout.slots.get(slot).is_none_or(|known| known.epoch != epoch) {
            return Ok(RingAnswer::Later);
        }
        if slot_digest(&store, &layout, slot).await? == digest {
            return Ok(RingAnswer::Page { records: Vec::new(), more: false });
        }
        if after.is_none() {
            // Writes of the epochs before.
            timeout(CALL_TIMEOUT, store.settle())
                .await
                .map_err(|_| StateError("its disk does not answer".to_owned()))??;
        }
        let after = after.map(|key| self.shared.layouts.ring_key(&key));
        let (records, more) = store.page(layout.hashes(slot), after.as_ref(), PAGE_BYTES).await?;
        let records: Vec<_> = records.into_iter().map(|(key, record)| (key.name(), record)).collect();
        self.shared.throttle.spend(records.iter().map(|(key, record)| cost(key, record)).sum()).await;
        Ok(RingAnswer::Page { records, more })
    }

    /// Removes the records of a slot once every owner has them. Returns false if an owner lacks some, and does not take
    /// them.
    async fn hand_off(&self, layout: &Layout, at: usize, slot: &Slot) -> Result<bool, StateError> {
        let store = self.shared.replica.store().await?;
        for range in layout.ranges(at) {
            // 0: there are no records.
            while store.digest(range).await? != 0 {
                // The next owners would get the records twice.
                if slot.next.is_some() {
                    return Ok(false);
                }
                store.settle().await?;
                let records = store.versions(range).await?;
                self.shared.throttle.spend(records.len() * MIN_COST).await;
                let given = slot.owners.iter().map(|owner| self.give(layout, range, &records, *owner));
                if join_all(given).await.contains(&false) {
                    return Ok(false);
                }
                let remove = || {
                    // An owner that has since lost the slot may be handing off its own copy to this node.
                    if !self.shared.layout().is_in_epoch(range.bounds().0, slot.epoch) {
                        return Ok(false);
                    }
                    // The records include this node's own writes, so it must continue as a new actor.
                    self.shared.replica.actors.replace(range.bounds().0);
                    store.remove(range, range_digest(&records), records).map(|()| true)
                };
                if !self.shared.throttle.run(remove).await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Sends an owner those records of a range that it lacks. Usually it has copied all of them. Returns whether it has
    /// them now.
    async fn give(&self, layout: &Layout, range: HashRange, records: &Versions, owner: NodeNumber) -> bool {
        let Some(id) = self.shared.live_id(layout, owner) else { return false };
        let versions = RingCall::Versions { range: range.number, digest: range_digest(records) };
        let theirs: BTreeSet<(Bytes, u64)> = match self.shared.calls.call(id, versions, CALL_TIMEOUT).await {
            Ok(RingAnswer::Versions(Some(theirs))) => theirs.into_iter().collect(),
            Ok(RingAnswer::Versions(None)) => return true,
            _ => return false,
        };
        let lacking = records.iter().filter(|(key, digest)| !theirs.contains(&(key.name(), **digest)));
        for some in lacking.collect::<Vec<_>>().chunks(AT_ONCE) {
            if join_all(some.iter().map(|(key, _)| self.shared.send_record(owner, key))).await.contains(&false) {
                return false;
            }
        }
        true
    }
}

/// Moves a few slots at a time. Returns whether all have moved.
async fn move_all(moves: Vec<impl Future<Output = Result<bool, StateError>>>) -> bool {
    let mut moved = stream::iter(moves).buffer_unordered(SLOTS);
    let mut complete = true;
    while let Some(done) = moved.next().await {
        complete &= done.unwrap_or_else(|error| {
            log::warn!("a part of the ring cannot be moved: {error}");
            false
        });
    }
    complete
}

/// The digest of all records of a slot; 0: there are none.
async fn slot_digest(store: &RingStore, layout: &Layout, slot: usize) -> Result<u64, StateError> {
    let digests = store.digests(layout.ranges(slot).collect()).await?;
    Ok(digests.into_iter().fold(0, |all, digest| all ^ digest))
}
