//! Reads all records, for example for a backup. Many slots are scanned concurrently, and each owner of a slot sends a
//! page:
//!
//! ```text
//! n1: a b d f, and more ─┬─> a b c d, merged; the next pages begin after d
//! n2: a c d, and more   ─┘
//! ```
//!
//! - Each record is merged from a quorum in one epoch, so it includes every quorum write acknowledged before the scan.
//! - The scan asks the other live owners too, because a write with `w=one` may exist on only one owner.
//! - The scan's position is a hash and a key, so the scan can continue after a slot moves or splits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_common::tasks::join_all;
use muster_ring_core::quorum::majority;
use muster_ring_core::{Layout, NodeNumber, Record};
use muster_store::error::StateError;
use muster_store::ring::{HashBounds, RingKey};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::service::ring::shared::RingShared;
use crate::service::ring::wire::{RingCall, RingError, RingResponse};

/// The size of a page that one owner sends.
const PAGE_BYTES: usize = 256 << 10;
/// The target total size of the pages in flight. It is small, so that the owners spend most of their time on client
/// requests.
const WINDOW_BYTES: usize = 1 << 20;
/// The maximum number of pages in flight. At this limit, scanning 1,024 small slots takes about 20 round trips.
const MAX_IN_FLIGHT: usize = 64;
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the scan waits for a slot's quorum, for example while a node restarts.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Keys with their records.
type Records = Vec<(Bytes, Record)>;

/// A scan of the whole ring.
pub(crate) struct RingScan {
    reader: Arc<PageReader>,
    /// The parts of the ring for which no page has been requested yet.
    cursors: VecDeque<Cursor>,
    /// Each page is read by its own task, so that calls do not time out while the consumer is paused.
    in_flight: JoinSet<Result<Page, RingError>>,
    /// How many pages may be in flight.
    window: usize,
    is_stale: bool,
    missing_slots: u64,
}

/// The scan's position within one hash range. Each range was a single slot when the scan began.
#[derive(Clone)]
struct Cursor {
    /// A hash that identifies the slot from which the next page is read.
    hash: u64,
    /// The last key of that slot that the scan has returned.
    after: Option<Bytes>,
    /// The first hash after the range; `None` for the last range.
    end: Option<u64>,
}

struct Page {
    records: Records,
    /// The position of the next page, or `None` if the hash range has been read completely.
    next_cursor: Option<Cursor>,
    /// The number of owners that responded.
    copies: usize,
    has_majority: bool,
}

struct PageReader {
    shared: Arc<RingShared>,
    allow_stale: bool,
    /// The owners that have failed. The scan skips them unless a slot lacks a quorum without them.
    failed_owners: Mutex<BTreeSet<NodeNumber>>,
}

impl RingScan {
    /// Starts a scan. With `allow_stale`, slots without a quorum are read from whichever owners respond.
    pub(in crate::service::ring) fn new(shared: Arc<RingShared>, allow_stale: bool) -> Self {
        let layout = shared.layout();
        let ranges = (0..layout.slots.len()).map(|at| layout.slot_hash_bounds(at));
        Self {
            reader: Arc::new(PageReader { shared, allow_stale, failed_owners: Mutex::default() }),
            cursors: ranges.map(|(hash, end)| Cursor { hash, after: None, end }).collect(),
            in_flight: JoinSet::new(),
            window: WINDOW_BYTES / PAGE_BYTES,
            is_stale: false,
            missing_slots: 0,
        }
    }

    /// Returns the next records, including tombstones, in no particular order, or `None` at the end. A page may be
    /// empty.
    pub(crate) async fn next_page(&mut self) -> Result<Option<Records>, RingError> {
        while self.in_flight.len() < self.window
            && let Some(cursor) = self.cursors.pop_front()
        {
            let reader = self.reader.clone();
            self.in_flight.spawn(async move { reader.read_page(cursor).await });
        }
        let Some(page) = self.in_flight.join_next().await else { return Ok(None) };
        let page = page.map_err(|error| RingError::NotReady(error.to_string()))??;
        if let Some(rest) = page.next_cursor {
            self.cursors.push_front(rest);
        }
        self.is_stale |= !page.has_majority;
        self.missing_slots += u64::from(page.copies == 0);
        // Adjust the number of pages in flight to this page's size. Hashing spreads the keys evenly, so the next pages
        // will be about as large.
        let bytes: usize = page.records.iter().map(|(key, record)| key.len() + record.size()).sum();
        self.window = (WINDOW_BYTES / bytes.max(1)).clamp(1, MAX_IN_FLIGHT).min(self.window + 1);
        Ok(Some(page.records))
    }

    /// Returns whether any page so far was read without a quorum.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale
    }

    /// Returns the number of slots that the scan has skipped so far, because none of their owners responded.
    pub(crate) fn skipped_slot_count(&self) -> u64 {
        self.missing_slots
    }
}

impl PageReader {
    async fn read_page(&self, cursor: Cursor) -> Result<Page, RingError> {
        let deadline = Instant::now() + QUORUM_TIMEOUT;
        loop {
            let layout = self.shared.layout();
            let at = layout.slot_index_for_hash(cursor.hash);
            let (pages, is_moving) = self.fetch_pages_from_owners(&layout, at, &cursor).await;
            let copies = pages.len();
            let has_majority = copies >= majority(layout.slots[at].read_group().len());
            let is_late = Instant::now() >= deadline;
            if has_majority || self.allow_stale && (!is_moving || is_late) {
                let (records, last) = merge_owner_pages(&layout, pages);
                // Compute where the next page starts. If the slot was split during the scan, the hash range continues
                // in the next slot.
                let hash = last.as_ref().map(RingKey::hash).or(layout.slot_hash_bounds(at).1);
                let hash = hash.filter(|hash| cursor.end.is_none_or(|end| *hash < end));
                let rest =
                    hash.map(|hash| Cursor { hash, after: last.as_ref().map(RingKey::key_bytes), end: cursor.end });
                return Ok(Page { records, next_cursor: rest, copies, has_majority });
            }
            if is_late {
                return Err(RingError::TooFew(format!("too few owners of slot {at} responded to form a quorum")));
            }
            self.failed_owners.lock().clear();
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns each responding owner's page and whether that owner has more records. Also returns whether any owner
    /// knows a later epoch of the slot.
    async fn fetch_pages_from_owners(
        &self,
        layout: &Layout,
        at: usize,
        cursor: &Cursor,
    ) -> (Vec<(Records, bool)>, bool) {
        let mut owners = layout.slots[at].read_group().to_vec();
        owners.retain(|owner| !self.failed_owners.lock().contains(owner));
        let responses =
            join_all(owners.iter().map(|owner| self.fetch_page_from_owner(layout, at, *owner, cursor.after.clone())))
                .await;
        let mut pages = Vec::new();
        let mut is_moving = false;
        for (owner, response) in owners.into_iter().zip(responses) {
            match response {
                Some(RingResponse::Page { records, more }) => pages.push((records, more)),
                Some(RingResponse::Later) => is_moving = true,
                _ => self.failed_owners.lock().extend([owner]),
            }
        }
        (pages, is_moving)
    }

    async fn fetch_page_from_owner(
        &self,
        layout: &Layout,
        at: usize,
        owner: NodeNumber,
        after: Option<Bytes>,
    ) -> Option<RingResponse> {
        let id = self.shared.node_id_if_alive(layout, owner)?;
        let epoch = layout.slots[at].epoch;
        let hashes = layout.slot_hash_bounds(at);
        if id == self.shared.me {
            let page = handle_scan_request(&self.shared, epoch, hashes, after, self.allow_stale);
            return timeout(PAGE_TIMEOUT, page).await.ok()?.ok();
        }
        self.shared.calls.call(id, RingCall::Scan { epoch, hashes, after }, PAGE_TIMEOUT).await.ok()
    }
}

/// Merges the owners' pages up to the last key that all pages cover. Also returns that key, or `None` if the slot has
/// no more records.
fn merge_owner_pages(layout: &Layout, pages: Vec<(Records, bool)>) -> (Records, Option<RingKey>) {
    let position = |key: &Bytes| RingKey::new(layout.hash_key(key), key);
    let unfinished = pages.iter().filter(|(_, more)| *more);
    let end = unfinished.filter_map(|(records, _)| records.last()).map(|(key, _)| position(key)).min();
    let mut merged: BTreeMap<RingKey, Record> = BTreeMap::new();
    for (key, mut record) in pages.into_iter().flat_map(|(records, _)| records) {
        record.remove_old_tombstones(layout.horizon);
        merged.entry(position(&key)).or_default().merge(&record);
    }
    merged.retain(|key, _| end.as_ref().is_none_or(|end| key <= end));
    (merged.into_iter().map(|(key, record)| (key.key_bytes(), record)).collect(), end)
}

/// Handles [`RingCall::Scan`]: returns the next page of this node's records in a hash range.
pub(crate) async fn handle_scan_request(
    shared: &RingShared,
    epoch: u64,
    hashes: HashBounds,
    after: Option<Bytes>,
    allow_outdated: bool,
) -> Result<RingResponse, StateError> {
    shared.layouts.wait_for_version(epoch).await?;
    let after = after.map(|key| shared.layouts.to_ring_key(&key));
    let store = if allow_outdated {
        shared.replica.get_store_even_if_outdated().await?
    } else {
        shared.replica.get_or_open_store().await?
    };
    let (records, more) = store.read_page(hashes, after.as_ref(), PAGE_BYTES).await?;
    // In a later epoch, this node may have handed off some of the records.
    let layout = shared.layout();
    let last_hash = hashes.1.map_or(u64::MAX, |end| end.saturating_sub(1));
    let slots = layout.slots.get(layout.slot_index_for_hash(hashes.0)..=layout.slot_index_for_hash(last_hash));
    if !slots.is_some_and(|slots| slots.iter().all(|slot| slot.epoch == epoch)) {
        return Ok(RingResponse::Later);
    }
    Ok(RingResponse::Page {
        records: records.into_iter().map(|(key, record)| (key.key_bytes(), record)).collect(),
        more,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merged_page_ends_with_the_shortest_unfinished_one() {
        let layout = Layout::default();
        let mut keys = ["a", "b", "c", "d"].map(Bytes::from);
        keys.sort_by_key(|key| layout.hash_key(key));
        let page = |numbers: &[usize]| Vec::from_iter(numbers.iter().map(|at| (keys[*at].clone(), Record::default())));
        let (records, end) =
            merge_owner_pages(&layout, vec![(page(&[1, 3]), true), (page(&[2]), true), (page(&[0]), false)]);
        assert_eq!(records, page(&[0, 1, 2]));
        assert_eq!(end.unwrap().key_bytes(), keys[2]);
    }
}
