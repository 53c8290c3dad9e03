//! Rebalances data: copies the slots that this node is about to own, and hands off the slots that it no longer owns.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use muster_common::tasks::join_all;
use muster_common::warnings;
use muster_ring_core::quorum::majority;
use muster_ring_core::{HashRange, Layout, Move, NodeNumber, Slot, Step};
use muster_store::error::StateError;
use muster_store::ring::{KeyDigests, RingStore, xor_key_digests};
use parking_lot::Mutex;
use tokio::time::timeout;
use uuid::Uuid;

use crate::service::ring::CALL_TIMEOUT;
use crate::service::ring::shared::RingShared;
use crate::service::ring::shared::throttle::{MIN_RECORD_COST, record_cost_bytes};
use crate::service::ring::wire::{RingCall, RingResponse};

/// The delay before retrying after a failure, for example while an owner is down.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The timeout for fetching one page of records. It is long because the sender is rate-limited, and may first have to
/// serve all other nodes that are copying slots from it.
const PAGE_TIMEOUT: Duration = Duration::from_secs(600);
/// The number of slots moved concurrently.
const MAX_CONCURRENT_SLOTS: usize = 16;
/// The number of records per slot sent to an owner concurrently. A peer's queue holds only about 1,000 requests.
const MAX_CONCURRENT_RECORDS: usize = 8;
/// The size of one page of records. It is small because client requests wait while a page is being merged.
const PAGE_BYTES: usize = 32 << 10;

/// Transfers ring records to and from this node when the layout assigns slots to new owners.
pub(crate) struct Mover {
    shared: Arc<RingShared>,
    copied_slots: Mutex<BTreeSet<(usize, u64)>>,
    handed_off_version: AtomicU64,
}

impl Mover {
    pub(crate) fn new(shared: Arc<RingShared>) -> Self {
        Self { shared, copied_slots: Mutex::default(), handed_off_version: AtomicU64::new(0) }
    }

    /// Returns the slots that this node has copied, each with the epoch in which the copy began.
    pub(crate) fn copied_slots(&self) -> BTreeSet<(usize, u64)> {
        self.copied_slots.lock().clone()
    }

    /// Returns the most recent layout version whose handoff is complete, meaning that this node has given away all
    /// records that the layout assigns only to other nodes.
    pub(crate) fn last_handed_off_layout_version(&self) -> u64 {
        self.handed_off_version.load(Ordering::Relaxed)
    }

    /// Copies and hands off slots after each layout change, until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut layout = self.shared.layouts.subscribe();
        loop {
            let now = layout.borrow_and_update().clone();
            let Some(me) = now.node_number(self.shared.me) else {
                if layout.changed().await.is_err() {
                    return;
                }
                continue;
            };
            // Open the store now, so that the first client request does not have to wait for it.
            if now.slots.iter().any(|slot| slot.is_held_by(me)) {
                warnings::track_task(
                    "open the ring's storage",
                    &self.shared.replica.get_store_even_if_outdated().await,
                );
            }
            self.copied_slots.lock().retain(|(at, epoch)| now.slots.get(*at).is_some_and(|slot| slot.epoch == *epoch));
            // Don't hand off records if the cluster has declared this node's data lost (`--abandon-data`). The
            // records are outdated, and could resurrect deleted keys.
            let hands_off =
                now.members.get(&me).is_some_and(|member| member.has_data) && self.shared.replica.may_have_records();

            // Find the slots to copy from their owners, and the slots to hand off.
            let mut fills = Vec::new();
            let mut hand_offs = Vec::new();
            for (at, slot) in now.slots.iter().enumerate() {
                if matches!(slot.next, Some(Move { step: Step::Fill, .. }))
                    && slot.receiving_nodes().any(|node| node == me)
                {
                    fills.push(self.copy_slot_from_quorum(&now, at, slot));
                } else if hands_off && !slot.is_held_by(me) {
                    hand_offs.push(self.hand_off_slot(&now, at, slot));
                }
            }
            // Copy the incoming slots before handing off others, because a move cannot advance until the copy is
            // complete.
            let mut complete = run_slot_moves(fills).await;
            complete &= run_slot_moves(hand_offs).await;
            // The handoff is not complete while one of this node's slots is still moving.
            complete &= now.slots.iter().all(|slot| slot.next.is_none() || !slot.is_held_by(me));
            // Fsync the removal of the handed-off records before reporting the handoff as complete. Otherwise a crash
            // could bring those records back after the new owners have deleted the keys.
            if complete && let Err(error) = self.shared.replica.persist_removals().await {
                log::warn!(
                    keyspace = "ring", error:%;
                    "failed to persist the removal of handed-off ring records: {error}"
                );
                complete = false;
            }
            if complete {
                self.handed_off_version.store(now.version, Ordering::Relaxed);
            }

            // Retry soon after a failure. Otherwise there is nothing to do until the layout changes.
            let wait = if complete { Duration::from_secs(3600) } else { RETRY_DELAY };
            if matches!(timeout(wait, layout.changed()).await, Ok(Err(_))) {
                return;
            }
        }
    }

    /// Copies a slot from a quorum of its owners. Returns false if too few owners responded in the slot's current
    /// epoch.
    async fn copy_slot_from_quorum(&self, layout: &Layout, at: usize, slot: &Slot) -> Result<bool, StateError> {
        if self.copied_slots.lock().contains(&(at, slot.epoch)) {
            return Ok(true);
        }
        let mut owners: Vec<Uuid> = slot.owners.iter().filter_map(|owner| layout.node_id(*owner)).collect();
        // Usually only the first owner sends records, so rotate the order by slot to spread the load.
        let first = at % owners.len().max(1);
        owners.rotate_left(first);
        owners.sort_by_key(|owner| !self.shared.is_node_alive(*owner));
        let mut copied = 0;
        for owner in owners {
            if owner == self.shared.me || self.copy_slot_from_owner(layout, owner, at, slot.epoch).await? {
                copied += 1;
            }
            #[cfg(simulated)]
            let copied =
                muster_store::model::BrokenRule::FillsFromOne.pick_right_or_wrong(copied, copied * slot.owners.len());
            if copied >= majority(slot.owners.len()) {
                self.shared.replica.get_or_open_store().await?.wait_for_merges().await?;
                self.copied_slots.lock().insert((at, slot.epoch));
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn copy_slot_from_owner(
        &self,
        layout: &Layout,
        owner: Uuid,
        slot: usize,
        epoch: u64,
    ) -> Result<bool, StateError> {
        let store = self.shared.replica.get_or_open_store().await?;
        let mut after = None;
        loop {
            // Fetch the next page. The owner sends nothing if the digests show that the slot is already in sync.
            let call = RingCall::Page { epoch, slot, after, digest: compute_slot_digest(&store, layout, slot).await? };
            let Ok(RingResponse::Page { records, more }) = self.shared.calls.call(owner, call, PAGE_TIMEOUT).await
            else {
                return Ok(false);
            };
            self.shared
                .throttle
                .acquire_bytes(records.iter().map(|(key, record)| record_cost_bytes(key, record)).sum())
                .await;

            // Load the local records first, so that merging does not wait for the disk.
            let keys: Vec<_> = records.iter().map(|(key, _)| self.shared.layouts.to_ring_key(key)).collect();
            try_join_all(keys.iter().map(|key| store.load_into_cache(key))).await?;
            let merge = || {
                // Stop if the move was cancelled in the meantime, or if the disk is full and must keep its reserved
                // space for client requests.
                if !self.shared.layout().is_slot_in_epoch(layout.slot_hash_bounds(slot).0, epoch)
                    || !records.is_empty() && self.shared.replica.is_disk_full()
                {
                    return Ok(None);
                }
                let merges = keys.into_iter().zip(&records).map(|(key, (_, record))| store.merge(key, record));
                merges.collect::<Result<Vec<_>, _>>().map(Some)
            };
            let Some(mut merges) = self.shared.throttle.run_batch_and_pause(merge).await? else { return Ok(false) };
            // Merges complete in order, so it is enough to wait for the last merge.
            if let Some(last) = merges.pop() {
                last.await?;
            }
            match records.into_iter().next_back() {
                Some((last, _)) if more => after = Some(last),
                _ => return Ok(true),
            }
        }
    }

    /// Handles [`RingCall::Page`]: returns the next page of a slot's records to a node that is copying the slot.
    pub(crate) async fn handle_page_request(
        &self,
        epoch: u64,
        slot: usize,
        after: Option<Bytes>,
        digest: u64,
    ) -> Result<RingResponse, StateError> {
        self.shared.layouts.wait_for_version(epoch).await?;
        let store = self.shared.replica.get_or_open_store().await?;
        let layout = self.shared.layout();
        if layout.slots.get(slot).is_none_or(|known| known.epoch != epoch) {
            return Ok(RingResponse::Later);
        }
        if compute_slot_digest(&store, &layout, slot).await? == digest {
            return Ok(RingResponse::Page { records: Vec::new(), more: false });
        }
        if after.is_none() {
            // Flush pending writes before sending the first page, so that the new owner receives every write that this
            // node accepted before the move began.
            timeout(CALL_TIMEOUT, store.wait_for_merges()).await.map_err(|_| StateError::DiskTimeout)??;
        }
        let after = after.map(|key| self.shared.layouts.to_ring_key(&key));
        let (records, more) = store.read_page(layout.slot_hash_bounds(slot), after.as_ref(), PAGE_BYTES).await?;
        let records: Vec<_> = records.into_iter().map(|(key, record)| (key.key_bytes(), record)).collect();
        self.shared
            .throttle
            .acquire_bytes(records.iter().map(|(key, record)| record_cost_bytes(key, record)).sum())
            .await;
        Ok(RingResponse::Page { records, more })
    }

    /// Hands off a slot that this node no longer owns: removes the local records once every owner has them. Returns
    /// false if the handoff has to be retried.
    async fn hand_off_slot(&self, layout: &Layout, at: usize, slot: &Slot) -> Result<bool, StateError> {
        let store = self.shared.replica.get_or_open_store().await?;
        for range in layout.anti_entropy_ranges_of_slot(at) {
            // A digest of 0 means that the range is empty.
            while store.range_digest(range).await? != 0 {
                // Wait for the move to finish, or the new owners would receive the records twice.
                if slot.next.is_some() {
                    return Ok(false);
                }
                store.wait_for_merges().await?;
                let records = store.read_key_digests(range).await?;
                self.shared.throttle.acquire_bytes(records.len() * MIN_RECORD_COST).await;
                // Make sure that every owner has the records before removing them here.
                let given = slot.owners.iter().map(|owner| self.send_missing_records(layout, range, &records, *owner));
                if join_all(given).await.contains(&false) {
                    return Ok(false);
                }
                let remove = || {
                    // Remove nothing if the slot's epoch has changed. The slot may have moved back to this node, and if
                    // two nodes handed it off to each other, both would delete their copies.
                    if !self.shared.layout().is_slot_in_epoch(range.bounds().0, slot.epoch) {
                        return Ok(false);
                    }
                    // Switch to a new version-vector actor id, because the removed records may include this node's own
                    // writes. An actor that has lost some of its writes would overwrite them unseen with its next
                    // write.
                    self.shared.replica.actors.rotate_actor_id(range.bounds().0);
                    store.remove_handed_off(range, xor_key_digests(&records), records).map(|()| true)
                };
                if !self.shared.throttle.run_batch_and_pause(remove).await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Sends `owner` any of the range's `records` that it lacks. Usually none are missing. Returns whether the owner
    /// now has all the records.
    async fn send_missing_records(
        &self,
        layout: &Layout,
        range: HashRange,
        records: &KeyDigests,
        owner: NodeNumber,
    ) -> bool {
        let Some(id) = self.shared.node_id_if_alive(layout, owner) else { return false };
        let versions = RingCall::Versions { range: range.number, digest: xor_key_digests(records) };
        let theirs: BTreeSet<(Bytes, u64)> = match self.shared.calls.call(id, versions, CALL_TIMEOUT).await {
            Ok(RingResponse::Versions(Some(theirs))) => theirs.into_iter().collect(),
            Ok(RingResponse::Versions(None)) => return true,
            _ => return false,
        };
        let lacking = records.iter().filter(|(key, digest)| !theirs.contains(&(key.key_bytes(), **digest)));
        for some in lacking.collect::<Vec<_>>().chunks(MAX_CONCURRENT_RECORDS) {
            if join_all(some.iter().map(|(key, _)| self.shared.send_record_to_owner(owner, key))).await.contains(&false)
            {
                return false;
            }
        }
        true
    }
}

/// Runs the slot transfers in `moves`, [`MAX_CONCURRENT_SLOTS`] at a time. Returns whether all of them completed.
async fn run_slot_moves(moves: Vec<impl Future<Output = Result<bool, StateError>>>) -> bool {
    let results: Vec<_> = stream::iter(moves).buffer_unordered(MAX_CONCURRENT_SLOTS).collect().await;
    let result = results.into_iter().try_fold(true, |is_complete, result| result.map(|is_done| is_complete && is_done));
    // A node that must not use its ring files, such as a fenced one, has already said why.
    if !matches!(result, Err(StateError::RingOutdated)) {
        warnings::track_task("move a ring slot", &result);
    }
    result.unwrap_or(false)
}

/// Returns the digest of all records in a slot, which is 0 if the slot is empty.
async fn compute_slot_digest(store: &RingStore, layout: &Layout, slot: usize) -> Result<u64, StateError> {
    let digests = store.range_digests(layout.anti_entropy_ranges_of_slot(slot).collect()).await?;
    Ok(digests.into_iter().fold(0, |all, digest| all ^ digest))
}
