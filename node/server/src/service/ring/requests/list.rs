//! Lists keys. For each slot, a quorum of owners returns its next keys, and the lists are merged:
//!
//! ```text
//! n1: a b d f, and more ─┬─> a and d, which both have
//! n2: a c d, and more   ─┘   b and c, if a read finds them; f is left for the next page
//! ```
//!
//! Every acknowledged write is on at least one of the queried owners, so a key that they agree on needs no read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use muster_common::tasks::join_all;
use muster_ring_core::quorum::{Consistency, majority};
use muster_ring_core::{HashRange, Layout, NodeNumber};
use muster_store::error::StateError;
use tokio::time::Instant;
use uuid::Uuid;

use super::coordinator::Coordinator;
use crate::service::ring::CALL_TIMEOUT;
use crate::service::ring::shared::RingShared;
use crate::service::ring::wire::{KeysQuery, RingCall, RingRequest, RingResponse};

/// The maximum number of query rounds. Each unresponsive owner and each step of a slot move can cost one round.
const MAX_ROUNDS: usize = 8;
/// The number of concurrent reads for keys on which the owners disagree.
const MAX_CONCURRENT_READS: usize = 16;
/// The time limit for the quorum reads of one page. When it is exceeded, a shorter page is returned.
const READ_TIME_LIMIT: Duration = Duration::from_secs(1);

/// A page of keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct KeyPage {
    /// The keys, in order.
    pub keys: Vec<Bytes>,
    /// The key after which the next page starts, or `None` on the last page. The key itself may have been deleted.
    pub next: Option<Bytes>,
    /// The slots without a quorum of responses. The page may omit their keys, or include deleted ones.
    pub slots_without_quorum: BTreeSet<usize>,
}

/// The keys that the owners have listed so far.
#[derive(Debug, Default)]
struct KeyListings {
    /// For each slot, the owners that have responded in its current epoch.
    responded_owners: Vec<BTreeSet<NodeNumber>>,
    /// For each key, the owners that listed it.
    owners_by_key: BTreeMap<Bytes, BTreeSet<NodeNumber>>,
    /// The last key up to which every owner's list is complete.
    end: Option<Bytes>,
}

/// Lists the next keys that start with `prefix` and have a value.
pub(crate) async fn list_keys(
    shared: &RingShared,
    coordinator: &Coordinator,
    prefix: Bytes,
    after: Option<Bytes>,
    limit: usize,
) -> KeyPage {
    let query = KeysQuery { version: 0, slot_count: 0, slots: Vec::new(), prefix, after, limit };
    let (mut listings, layout) = query_owners_until_quorum(shared, query).await;
    listings.truncate_to_page(limit);
    let missing: BTreeSet<usize> =
        (0..layout.slots.len()).filter(|at| listings.responses_needed_for_quorum(&layout, *at) > 0).collect();
    let mut page = KeyPage { keys: Vec::new(), next: listings.end, slots_without_quorum: missing.clone() };

    // A key that only some owners listed may be new or deleted. A quorum read determines whether the key exists.
    let checks = listings.owners_by_key.into_iter().map(|(key, owners)| {
        let at = layout.slot_index_for_hash(layout.hash_key(&key));
        let needs_read = !missing.contains(&at) && owners != listings.responded_owners[at];
        async move {
            let is_present = if needs_read { key_has_value(coordinator, key.clone()).await } else { Some(true) };
            (key, at, is_present)
        }
    });
    let mut checks = stream::iter(checks).buffered(MAX_CONCURRENT_READS);
    let began = Instant::now();
    while let Some((key, at, is_present)) = checks.next().await {
        if is_present.is_none() {
            page.slots_without_quorum.insert(at);
        }
        if is_present != Some(false) {
            page.keys.push(key.clone());
        }
        if began.elapsed() > READ_TIME_LIMIT {
            page.next = Some(key);
            break;
        }
    }
    page
}

/// Returns whether a key has a value, or `None` if no quorum responded.
async fn key_has_value(coordinator: &Coordinator, key: Bytes) -> Option<bool> {
    let request = RingRequest { key, change: None, consistency: Consistency::Quorum, timeout: CALL_TIMEOUT };
    coordinator.execute_request(request).await.ok().map(|found| found.record.has_live_value())
}

/// Queries owners until every slot has a quorum or no owners are left. Also returns the layout of the last round.
async fn query_owners_until_quorum(shared: &RingShared, query: KeysQuery) -> (KeyListings, Layout) {
    let mut layout = Layout::default();
    let mut listings = KeyListings::default();
    let mut failed = BTreeSet::new();
    for round in 0..MAX_ROUNDS {
        listings.update_layout(&mut layout, &shared.layout());

        // For each slot that lacks a quorum, pick as many new owners as it still needs, live ones first.
        let mut asked: BTreeMap<NodeNumber, Vec<usize>> = BTreeMap::new();
        for (at, slot) in layout.slots.iter().enumerate() {
            let mut owners = slot.read_group().to_vec();
            owners.retain(|owner| !failed.contains(owner) && !listings.responded_owners[at].contains(owner));
            owners.sort_by_key(|owner| !layout.node_id(*owner).is_some_and(|id| shared.is_node_responsive(id)));
            for owner in owners.into_iter().take(listings.responses_needed_for_quorum(&layout, at)) {
                asked.entry(owner).or_default().push(at);
            }
        }
        if asked.is_empty() {
            break;
        }

        // Send each chosen owner one query for all of its slots.
        let query = KeysQuery { version: layout.version, slot_count: layout.slots.len(), ..query.clone() };
        let responses = asked.iter().map(async |(owner, slots)| {
            let id = layout.node_id(*owner)?;
            let group = layout.slots[*slots.first()?].read_group();
            let owners: Vec<Uuid> = group.iter().filter_map(|node| layout.node_id(*node)).collect();
            let query = KeysQuery { slots: slots.clone(), ..query.clone() };
            tokio::select! {
                biased;
                response = query_keys_on_node(shared, id, query) => response,
                () = shared.silence.wait_until_silent(id, &owners, majority(group.len())), if round == 0 => None,
            }
        });
        let responses = join_all(responses).await;
        let mut is_behind = false;
        for ((owner, mut slots), response) in asked.into_iter().zip(responses) {
            let Some(RingResponse::Keys { keys, more, moved }) = response else {
                // The first round does not wait for a silent owner, so ask that owner again if a slot needs it.
                if round > 0 || !layout.node_id(owner).is_some_and(|id| shared.silence.is_silent(id)) {
                    failed.insert(owner);
                }
                continue;
            };
            is_behind |= !moved.is_empty();
            slots.retain(|at| !moved.contains(at));
            listings.add_response(owner, &slots, keys, more);
        }

        // An owner knows a newer layout. Wait for that layout before the next round.
        if is_behind && shared.layouts.wait_for_version(layout.version + 1).await.is_err() {
            break;
        }
    }
    (listings, layout)
}

impl KeyListings {
    /// Returns how many more responses a slot needs for a quorum.
    fn responses_needed_for_quorum(&self, layout: &Layout, at: usize) -> usize {
        majority(layout.slots[at].read_group().len()).saturating_sub(self.responded_owners[at].len())
    }

    /// Updates `layout` to `latest`, but only for the slots that do not have a quorum of responses yet. If such a
    /// slot's epoch has changed, its responses are discarded, because a quorum must come from a single epoch.
    fn update_layout(&mut self, layout: &mut Layout, latest: &Layout) {
        let mut next = latest.clone();
        if next.slots.len() != layout.slots.len() {
            *self = Self { responded_owners: vec![BTreeSet::new(); next.slots.len()], ..Self::default() };
            *layout = next;
            return;
        }
        for (at, slot) in layout.slots.iter().enumerate() {
            if self.responses_needed_for_quorum(layout, at) == 0 {
                next.slots[at] = slot.clone();
            } else if next.slots[at].epoch != slot.epoch {
                self.responded_owners[at].clear();
            }
        }
        *layout = next;
    }

    fn add_response(&mut self, owner: NodeNumber, slots: &[usize], keys: Vec<Bytes>, more: bool) {
        for at in slots {
            self.responded_owners[*at].insert(owner);
        }
        if more {
            self.end = self.end.iter().chain(keys.last()).min().cloned();
        }
        for key in keys {
            self.owners_by_key.entry(key).or_default().insert(owner);
        }
    }

    /// Drops all keys beyond the first `limit`, and those after `end`, so that the remaining keys form one complete
    /// page.
    fn truncate_to_page(&mut self, limit: usize) {
        if self.owners_by_key.len() > limit {
            self.end = self.end.iter().chain(self.owners_by_key.keys().take(limit).next_back()).min().cloned();
        }
        self.owners_by_key.retain(|key, _| self.end.as_ref().is_none_or(|end| key <= end));
    }
}

/// Sends `query` to node `id`, which may be this node. Returns `None` if the node does not respond.
async fn query_keys_on_node(shared: &RingShared, id: Uuid, query: KeysQuery) -> Option<RingResponse> {
    if id == shared.me {
        return handle_keys_request(shared, query).await.ok();
    }
    shared.calls.call(id, RingCall::Keys(query), CALL_TIMEOUT).await.ok()
}

/// Handles [`RingCall::Keys`]: lists this node's keys in the requested slots.
pub(crate) async fn handle_keys_request(shared: &RingShared, query: KeysQuery) -> Result<RingResponse, StateError> {
    let KeysQuery { version, slot_count, slots, prefix, after, limit } = query;
    shared.layouts.wait_for_version(version).await?;
    let slots = slots.iter().copied().collect::<BTreeSet<_>>();
    let wanted = slots.clone();
    let owns = move |hash| wanted.contains(&HashRange::containing(hash, slot_count).number);
    let (keys, more) = shared
        .replica
        .get_or_open_store()
        .await?
        .list_keys(&prefix, after.as_deref(), limit, shared.expiry_cutoff(), owns)
        .await?;
    // Report the slots whose epoch changed during the scan, because this node may have handed off their records. If the
    // number of slots has changed, report all of them, because splitting slots renumbers them.
    let now = shared.layout();
    let is_unchanged =
        |at: &usize| now.slots.len() == slot_count && now.slots.get(*at).is_some_and(|slot| slot.epoch <= version);
    let moved = slots.iter().copied().filter(|at| !is_unchanged(at)).collect();
    Ok(RingResponse::Keys { keys, more, moved })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_is_left_out_between_two_pages() {
        let page = |responses: &[(&'static str, bool)], limit| {
            let mut listings = KeyListings::default();
            for (keys, more) in responses {
                listings.add_response(NodeNumber(0), &[], keys.split(' ').map(Bytes::from).collect(), *more);
            }
            listings.truncate_to_page(limit);
            (Bytes::from_iter(listings.owners_by_key.into_keys().flatten()), listings.end)
        };
        let responses = [("a c f", true), ("b d", false), ("e g h", true)];
        assert_eq!(page(&responses, 9), ("abcdef".into(), Some("f".into())));
        assert_eq!(page(&responses, 3), ("abc".into(), Some("c".into())));
        assert_eq!(page(&[("a", false), ("b", false)], 2), ("ab".into(), None));
    }
}
