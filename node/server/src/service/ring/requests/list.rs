//! Lists keys. For each slot, a quorum of owners returns its next keys, and the lists are merged:
//!
//! ```text
//! n1: a b d f, and more ─┬─> a and d, which both have
//! n2: a c d, and more   ─┘   b and c, if a read finds them; f is left for the next page
//! ```
//!
//! Every acknowledged write is on at least one of the queried owners, so a key that they agree on needs no read.
//!
//! For a page with values, the owners also send their records. If a quorum has equal records, a read would return that
//! record too. Any other key is read, which also repairs it. That includes a key whose record an owner has left out,
//! because it is too large or because the owner runs release 5.0.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use muster_common::tasks::join_all;
use muster_ring_core::quorum::{Consistency, majority};
use muster_ring_core::{HashRange, Layout, NodeNumber, Record};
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
/// The same for a page with values, which must hold memory for each of these reads.
const MAX_CONCURRENT_VALUE_READS: usize = 4;
/// A page with values ends with the record that takes it to this size. The owners send about twice as much.
const PAGE_BYTES: usize = 2 << 20;
/// The time limit for the quorum reads of one page. When it is exceeded, a shorter page is returned.
const READ_TIME_LIMIT: Duration = Duration::from_secs(1);

/// A client's request for the next keys that start with `prefix` and have a value.
#[derive(Debug, Clone)]
pub struct PageRequest {
    /// The prefix of the keys.
    pub prefix: Bytes,
    /// The key after which the page starts.
    pub after: Option<Bytes>,
    /// The maximum number of keys.
    pub limit: usize,
    /// Whether the page has the records of its keys.
    pub with_values: bool,
}

/// A page of keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct KeyPage {
    /// The keys, in order. With values, each key has its record, unless its slot had no quorum.
    pub keys: Vec<(Bytes, Option<Record>)>,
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
    /// The slots for which a response was discarded. An owner's vote for a key may stem from that response.
    discarded_slots: BTreeSet<usize>,
    keys: BTreeMap<Bytes, ListedKey>,
    /// The last key up to which every owner's list is complete.
    end: Option<Bytes>,
}

#[derive(Debug)]
struct ListedKey {
    /// The owners that listed the key.
    owners: BTreeSet<NodeNumber>,
    /// The record, if all of these owners have sent the same one.
    record: Option<Record>,
}

/// What the owners' responses say about a key.
enum Verdict {
    /// A quorum has the key, and this record if one was requested.
    Agreed(Option<Record>),
    /// Only a quorum read can tell.
    NeedsRead,
    NoQuorum,
}

impl PageRequest {
    /// Returns the memory that the listing needs for values, if a single value has at most `max_value_bytes`.
    pub fn value_memory(&self, max_value_bytes: usize) -> usize {
        if self.with_values { 3 * PAGE_BYTES + MAX_CONCURRENT_VALUE_READS * max_value_bytes } else { 0 }
    }

    /// Returns the query for an owner that is asked for `slots`. Records are costly, so the owner sends only its share of
    /// a page of them. Hashing spreads the keys evenly, and a page that ends early is harmless.
    fn to_query(&self, layout: &Layout, slots: Vec<usize>) -> KeysQuery {
        let share = |total: usize| (total * slots.len()).div_ceil(layout.slots.len());
        let (limit, record_bytes) = if self.with_values {
            (self.limit.min(share(self.limit) * 5 / 4 + 8), share(PAGE_BYTES))
        } else {
            (self.limit, 0)
        };
        let (prefix, after) = (self.prefix.clone(), self.after.clone());
        KeysQuery { version: layout.version, slot_count: layout.slots.len(), slots, prefix, after, limit, record_bytes }
    }
}

/// Lists a page of keys.
pub(crate) async fn list_keys(shared: &RingShared, coordinator: &Coordinator, request: PageRequest) -> KeyPage {
    let (mut listings, layout) = query_owners_until_quorum(shared, coordinator, &request).await;
    listings.truncate_to_page(request.limit);
    let missing = (0..layout.slots.len()).filter(|at| listings.responses_needed_for_quorum(&layout, *at) > 0);
    let mut page = KeyPage { keys: Vec::new(), next: listings.end.clone(), slots_without_quorum: missing.collect() };
    let verdicts = listings.into_verdicts(&layout, request.with_values);

    let needs_read = verdicts.iter().filter(|(_, _, verdict)| matches!(verdict, Verdict::NeedsRead));
    let to_read = Vec::from_iter(needs_read.map(|(key, ..)| key.clone()));
    let concurrency = if request.with_values { MAX_CONCURRENT_VALUE_READS } else { MAX_CONCURRENT_READS };
    let mut reads = stream::iter(to_read).map(|key| read_from_quorum(coordinator, key)).buffered(concurrency);

    let (began, cutoff) = (Instant::now(), shared.expiry_cutoff());
    let mut bytes = 0;
    let mut verdicts = verdicts.into_iter();
    while let Some((key, at, mut verdict)) = verdicts.next() {
        let mut is_late = false;
        if matches!(verdict, Verdict::NeedsRead) {
            verdict = reads.next().await.flatten().map_or(Verdict::NoQuorum, |record| Verdict::Agreed(Some(record)));
            is_late = began.elapsed() > READ_TIME_LIMIT;
        }
        match verdict {
            Verdict::Agreed(Some(mut record)) => {
                record.expire_values(cutoff);
                if record.has_live_value() {
                    let record = request.with_values.then_some(record);
                    bytes += record.as_ref().map_or(0, record_size);
                    page.keys.push((key.clone(), record));
                }
            }
            Verdict::Agreed(None) => page.keys.push((key.clone(), None)),
            Verdict::NeedsRead | Verdict::NoQuorum => {
                page.slots_without_quorum.insert(at);
                page.keys.push((key.clone(), None));
            }
        }
        if (is_late || bytes >= PAGE_BYTES) && verdicts.len() > 0 {
            page.next = Some(key);
            break;
        }
    }
    page
}

impl KeyPage {
    /// Returns about how many bytes the keys and their records have.
    pub fn size(&self) -> usize {
        self.keys
            .iter()
            .map(|(key, record)| key.len() + record.as_ref().map_or(0, |it| key.len() + record_size(it)))
            .sum()
    }
}

fn record_size(record: &Record) -> usize {
    let content_types = record.versions().iter().filter_map(|version| version.metadata.content_type.as_ref());
    record.size() + content_types.map(String::len).sum::<usize>()
}

/// Returns a key's record, or `None` if no quorum responded.
async fn read_from_quorum(coordinator: &Coordinator, key: Bytes) -> Option<Record> {
    let request = RingRequest { key, change: None, consistency: Consistency::Quorum, timeout: CALL_TIMEOUT };
    coordinator.execute_request(request).await.ok().map(|found| found.record)
}

/// Queries owners until every slot has a quorum or no owners are left. Also returns the layout of the last round.
async fn query_owners_until_quorum(
    shared: &RingShared,
    coordinator: &Coordinator,
    request: &PageRequest,
) -> (KeyListings, Layout) {
    let mut layout = Layout::default();
    let mut listings = KeyListings::default();
    let mut failed = BTreeSet::new();
    for round in 0..MAX_ROUNDS {
        listings.update_layout(&mut layout, &shared.layout());

        // For each slot that lacks a quorum, pick as many new owners as it still needs, live ones first. Each queried
        // owner scans the whole range of keys, so prefer this node, and then the owners that are queried anyway.
        let me = layout.node_number(shared.me);
        let is_responsive = |node: &NodeNumber| layout.node_id(*node).is_some_and(|id| shared.is_node_responsive(id));
        let responsive = BTreeSet::from_iter(layout.members.keys().copied().filter(is_responsive));
        let mut asked: BTreeMap<NodeNumber, Vec<usize>> = BTreeMap::new();
        for (at, slot) in layout.slots.iter().enumerate() {
            let mut owners = slot.read_group().to_vec();
            owners.retain(|owner| !failed.contains(owner) && !listings.responded_owners[at].contains(owner));
            owners.sort_by_key(|owner| (!responsive.contains(owner), Some(*owner) != me, !asked.contains_key(owner)));
            for owner in owners.into_iter().take(listings.responses_needed_for_quorum(&layout, at)) {
                asked.entry(owner).or_default().push(at);
            }
        }
        if asked.is_empty() {
            break;
        }

        // Send each chosen owner one query for all of its slots.
        let responses = asked.iter().map(async |(owner, slots)| {
            let id = layout.node_id(*owner)?;
            let group = layout.slots[*slots.first()?].read_group();
            let owners: Vec<Uuid> = group.iter().filter_map(|node| layout.node_id(*node)).collect();
            let query = request.to_query(&layout, slots.clone());
            tokio::select! {
                biased;
                response = query_keys_on_node(shared, coordinator, id, query) => response,
                () = shared.silence.wait_until_silent(id, &owners, majority(group.len())), if round == 0 => None,
            }
        });
        let responses = join_all(responses).await;
        let mut is_behind = false;
        for ((owner, mut slots), response) in asked.into_iter().zip(responses) {
            let Some(RingResponse::Keys { keys, more, moved, records }) = response else {
                // The first round does not wait for a silent owner, so ask that owner again if a slot needs it.
                if round > 0 || !layout.node_id(owner).is_some_and(|id| shared.silence.is_silent(id)) {
                    failed.insert(owner);
                }
                continue;
            };
            is_behind |= !moved.is_empty();
            slots.retain(|at| !moved.contains(at));
            listings.discarded_slots.extend(moved);
            listings.add_response(owner, &slots, keys, records, more);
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
                self.discarded_slots.insert(at);
            }
        }
        *layout = next;
    }

    fn add_response(&mut self, owner: NodeNumber, slots: &[usize], keys: Vec<Bytes>, records: Vec<Record>, more: bool) {
        for at in slots {
            self.responded_owners[*at].insert(owner);
        }
        if more {
            self.end = self.end.iter().chain(keys.last()).min().cloned();
        }
        let mut records = records.into_iter();
        for key in keys {
            let record = records.next();
            match self.keys.entry(key) {
                Entry::Vacant(new) => {
                    new.insert(ListedKey { owners: [owner].into(), record });
                }
                Entry::Occupied(known) => {
                    let known = known.into_mut();
                    known.owners.insert(owner);
                    if known.record != record {
                        known.record = None;
                    }
                }
            }
        }
    }

    /// Returns each key with its slot and its verdict. A key that only some owners listed may be new or deleted.
    fn into_verdicts(mut self, layout: &Layout, with_values: bool) -> Vec<(Bytes, usize, Verdict)> {
        let keys = std::mem::take(&mut self.keys);
        let judge = |(key, ListedKey { owners, record }): (Bytes, ListedKey)| {
            let at = layout.slot_index_for_hash(layout.hash_key(&key));
            let is_unanimous = owners == self.responded_owners[at] && !self.discarded_slots.contains(&at);
            let verdict = if self.responses_needed_for_quorum(layout, at) > 0 {
                Verdict::NoQuorum
            } else if is_unanimous && (record.is_some() || !with_values) {
                Verdict::Agreed(record)
            } else {
                Verdict::NeedsRead
            };
            (key, at, verdict)
        };
        keys.into_iter().map(judge).collect()
    }

    /// Drops all keys beyond the first `limit`, and those after `end`, so that the remaining keys form one complete
    /// page.
    fn truncate_to_page(&mut self, limit: usize) {
        if self.keys.len() > limit {
            self.end = self.end.iter().chain(self.keys.keys().take(limit).next_back()).min().cloned();
        }
        self.keys.retain(|key, _| self.end.as_ref().is_none_or(|end| key <= end));
    }
}

/// Sends `query` to node `id`, which may be this node. Returns `None` if the node does not respond.
async fn query_keys_on_node(
    shared: &RingShared,
    coordinator: &Coordinator,
    id: Uuid,
    query: KeysQuery,
) -> Option<RingResponse> {
    if id == shared.me {
        return handle_keys_request(shared, coordinator, query).await.ok();
    }
    shared.calls.call(id, RingCall::Keys(query), CALL_TIMEOUT).await.ok()
}

/// Handles [`RingCall::Keys`]: lists this node's keys in the requested slots.
pub(crate) async fn handle_keys_request(
    shared: &RingShared,
    coordinator: &Coordinator,
    query: KeysQuery,
) -> Result<RingResponse, StateError> {
    let KeysQuery { version, slot_count, slots, prefix, after, limit, record_bytes } = query;
    shared.layouts.wait_for_version(version).await?;
    let slots = slots.iter().copied().collect::<BTreeSet<_>>();
    let wanted = slots.clone();
    let owns = move |hash| wanted.contains(&HashRange::containing(hash, slot_count).number);
    let store = shared.replica.get_or_open_store().await?;
    let (mut keys, mut more) = store.list_keys(&prefix, after.as_deref(), limit, shared.expiry_cutoff(), owns).await?;
    let mut records = Vec::new();
    if record_bytes > 0 && !keys.is_empty() {
        let record_bytes = record_bytes.min(PAGE_BYTES);
        let _memory = coordinator.reserve_record_memory(record_bytes).await;
        let stored_keys = keys.iter().map(|key| shared.layouts.to_ring_key(key)).collect();
        records = store.read_records(stored_keys, record_bytes).await?;
        // If not even the first record fits, send its key alone, so that the listing advances.
        let sent = records.len().max(1);
        more |= sent < keys.len();
        keys.truncate(sent);
    }
    // Report the slots whose epoch changed during the scan, because this node may have handed off their records. If the
    // number of slots has changed, report all of them, because splitting slots renumbers them.
    let now = shared.layout();
    let is_unchanged =
        |at: &usize| now.slots.len() == slot_count && now.slots.get(*at).is_some_and(|slot| slot.epoch <= version);
    let moved = slots.iter().copied().filter(|at| !is_unchanged(at)).collect();
    Ok(RingResponse::Keys { keys, more, moved, records })
}

#[cfg(test)]
mod tests {
    use muster_ring_core::{Actor, CausalContext, Metadata, Write};

    use super::*;

    #[test]
    fn no_key_is_left_out_between_two_pages() {
        let page = |responses: &[(&'static str, bool)], limit| {
            let mut listings = KeyListings::default();
            for (keys, more) in responses {
                listings.add_response(
                    NodeNumber(0),
                    &[],
                    keys.split(' ').map(Bytes::from).collect(),
                    Vec::new(),
                    *more,
                );
            }
            listings.truncate_to_page(limit);
            (Bytes::from_iter(listings.keys.into_keys().flatten()), listings.end)
        };
        let responses = [("a c f", true), ("b d", false), ("e g h", true)];
        assert_eq!(page(&responses, 9), ("abcdef".into(), Some("f".into())));
        assert_eq!(page(&responses, 3), ("abc".into(), Some("c".into())));
        assert_eq!(page(&[("a", false), ("b", false)], 2), ("ab".into(), None));
    }

    #[test]
    fn a_record_counts_only_if_every_owner_sent_the_same() {
        let record = |now| {
            let mut record = Record::default();
            let (seen, value, metadata) = (CausalContext::All, Some("value".into()), Metadata::default());
            let write = Write { id: now, is_repeated: false, actor: Actor(1), now, seen, value, metadata };
            record.apply_write(write).unwrap();
            record
        };
        let (old, new) = (Some(record(1)), Some(record(2)));
        for (sent, agreed) in [
            ([&new, &new], &new),
            ([&old, &new], &None),
            ([&new, &old], &None),
            ([&None, &new], &None),
            ([&new, &None], &None),
        ] {
            let mut listings = KeyListings::default();
            for (owner, record) in (0..).zip(sent) {
                listings.add_response(
                    NodeNumber(owner),
                    &[],
                    vec!["key".into()],
                    Vec::from_iter(record.clone()),
                    false,
                );
            }
            assert_eq!(&listings.keys[&b"key"[..]].record, agreed, "{sent:?}");
        }
    }
}
