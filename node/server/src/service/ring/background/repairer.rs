//! Anti-entropy: compares this node's records with the other owners' records, and exchanges the differences.
//!
//! ```text
//! every 10 s, with each node that shares a slot with this node:
//! one digest of all common records ──> the same: done
//!                                  └─> the digest of each range ──> keys and digests of a range that differs ──>
//!   records
//! ```
//!
//! After a complete round, all owners have everything that this node had when the round began. Each node reports the
//! start time of its last complete round to the leader. Tombstones that are older than all these times can be removed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use muster_cluster::world;
use muster_common::tasks::join_all;
use muster_common::warnings;
use muster_ring_core::quorum::majority;
use muster_ring_core::record::timestamp_to_millis;
use muster_ring_core::{HashRange, Layout, Member, NodeNumber, Record, Slot};
use muster_store::error::StateError;
use muster_store::ring::{RingKey, RingStore};
use tokio::time::sleep;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::mover::Mover;
use crate::service::ring::CALL_TIMEOUT;
use crate::service::ring::hints::Hints;
use crate::service::ring::metrics::RingMetrics;
use crate::service::ring::shared::RingShared;
use crate::service::ring::shared::throttle::{MIN_RECORD_COST, record_cost_bytes};
use crate::service::ring::wire::{RingCall, RingResponse};

/// The interval between anti-entropy rounds, plus jitter so that the nodes do not all compare at the same time.
const ROUND_MS: u64 = 7_500;
const JITTER_MS: u64 = 5_000;
/// The number of records exchanged concurrently. A peer's queue holds only about 1,000 requests, including client
/// requests.
const MAX_CONCURRENT_RECORDS: usize = 128;
/// How long an anti-entropy round waits for in-flight writes to arrive.
const ARRIVAL_DELAY: Duration = Duration::from_secs(1);
/// How often this node checks whether an owner that has missed writes is back.
const HINT_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps this node's records in sync with the other owners.
pub(crate) struct Repairer {
    shared: Arc<RingShared>,
    /// Tells whether this node still has records to hand off, in which case a repair round does not count as complete.
    mover: Arc<Mover>,
    hints: Arc<Hints>,
    last_complete_round_start: AtomicU64,
    metrics: Arc<RingMetrics>,
}

impl Repairer {
    pub(crate) fn new(shared: Arc<RingShared>, mover: Arc<Mover>, metrics: Arc<RingMetrics>) -> Self {
        Self { shared, mover, hints: Arc::default(), last_complete_round_start: AtomicU64::new(0), metrics }
    }

    /// Returns the hinted-handoff table, in which the coordinator records the writes that other owners have missed.
    pub(crate) fn hints(&self) -> Arc<Hints> {
        self.hints.clone()
    }

    /// Returns the timestamp at which the last complete anti-entropy round began, or 0 if no round has completed yet.
    pub(crate) fn last_complete_round_start(&self) -> u64 {
        self.last_complete_round_start.load(Ordering::Relaxed)
    }

    /// Runs an anti-entropy round about every 10 s, until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            sleep(Duration::from_millis(ROUND_MS + world::random() % JITTER_MS)).await;
            warnings::track_task("complete a round of anti-entropy", &self.run_repair_round().await);
        }
    }

    /// Runs one round of anti-entropy with every node that shares a slot with this node.
    async fn run_repair_round(&self) -> Result<(), StateError> {
        let layout = self.shared.layout();
        if self.shared.view.is_fenced() {
            return Ok(());
        }
        let Some(me) = layout.node_number(self.shared.me) else {
            return Ok(());
        };
        let shares_a_slot = |peer: &NodeNumber| {
            layout.slots.iter().any(|slot| slot.owners.contains(peer) && slot.owners.contains(&me)) && *peer != me
        };
        let peers = layout.members.iter().filter(|(peer, _)| shares_a_slot(peer)).collect::<Vec<_>>();
        if peers.is_empty() && !self.shared.replica.may_have_records() {
            return Ok(());
        }
        let store = self.shared.replica.get_or_open_store().await?;

        // Drop expired values and old tombstones first, so that they are not exchanged.
        if store.next_expiry().await?.is_some_and(|expiry| expiry < self.shared.now_timestamp())
            && let Some(now) =
                self.fetch_majority_clock_time(&Vec::from_iter(peers.iter().map(|(_, member)| member.id))).await
        {
            store.expire_values(now).await?;
        }
        store.purge_tombstones(layout.horizon).await?;
        #[cfg(simulated)]
        store
            .purge_tombstones(muster_store::model::BrokenRule::NoHorizon.pick_right_or_wrong(layout.horizon, u64::MAX))
            .await?;
        // Compute all digests, which also counts the records after a restart.
        store
            .range_digests(
                (0..layout.anti_entropy_range(0).count).map(|number| layout.anti_entropy_range(number)).collect(),
            )
            .await?;

        // The round covers every write with a timestamp below `began`, so wait for those writes to arrive.
        let began = self.shared.replica.actors.next_timestamp(&layout, self.shared.now_timestamp());
        self.shared.replica.actors.wait_for_running_writes().await;
        sleep(ARRIVAL_DELAY).await;

        // Compare with each peer in turn. Deliver the peer's hints first, because hinted handoff is cheaper than a
        // comparison.
        let mut is_complete = self.mover.last_handed_off_layout_version() == layout.version;
        for (peer, member) in peers {
            self.deliver_hints_to_owner(*peer).await;
            let compared = PeerComparison {
                shared: &self.shared,
                metrics: &self.metrics,
                store: &store,
                layout: &layout,
                me,
                peer: *peer,
                id: member.id,
                began,
            };
            is_complete &= self.shared.is_node_alive(member.id) && compared.run().await?;
        }

        // Record that the round is complete. The leader lets tombstones be removed only after every node has reported a
        // complete round.
        if is_complete && self.shared.layout().version == layout.version {
            self.last_complete_round_start.store(began, Ordering::Relaxed);
            let previous = store.member().succeeds.and_then(|previous| layout.members.get(&previous));
            // A member that is still running has its own files, of which these were only a copy.
            let is_running = |member: &Member| member.left.is_none() && self.shared.is_node_alive(member.id);
            if previous.is_some_and(|member| !member.has_data || is_running(member)) {
                store.update_member(|member| member.succeeds = None)?;
            }
        }
        Ok(())
    }

    /// Returns the time to use for expiring values: the latest time that a majority of the clocks (of this node and
    /// `peers`) has reached, capped at this node's own time. A single wrong clock thus cannot delete a value early or
    /// keep it forever. Returns `None` if no majority responded.
    ///
    /// The peers are queried directly, because the health monitor may not know their clock offsets.
    async fn fetch_majority_clock_time(&self, peers: &[Uuid]) -> Option<u64> {
        let reports =
            peers.iter().map(|id| self.shared.calls.call(*id, RingCall::Report { settled: false }, CALL_TIMEOUT));
        let mut clocks = Vec::new();
        for response in join_all(reports).await {
            if let Ok(RingResponse::Report(report)) = response {
                clocks.push(report.now);
            }
        }
        let own = self.shared.now_timestamp();
        clocks.push(own);
        time_reached_by_majority(clocks, peers.len() + 1).map(|agreed| agreed.min(own))
    }

    /// Sends missed writes to the owners that are back, until the node stops.
    pub(crate) async fn run_hinted_handoff(self: Arc<Self>) {
        loop {
            sleep(HINT_INTERVAL).await;
            let owners = self.hints.prune_and_list_owners_with_hints(&self.shared.layout());
            join_all(owners.into_iter().map(|owner| self.deliver_hints_to_owner(owner))).await;
        }
    }

    /// Delivers an owner's hints, until none are left or a delivery fails.
    async fn deliver_hints_to_owner(&self, owner: NodeNumber) {
        loop {
            if self.shared.node_id_if_alive(&self.shared.layout(), owner).is_none() {
                return;
            }
            let keys = self.hints.take_batch(owner);
            let sent = join_all(keys.into_iter().map(|key| self.deliver_hint(owner, key))).await;
            if sent.is_empty() || sent.contains(&false) {
                return;
            }
        }
    }

    /// Sends an owner the current record of one key. On failure, puts the hint back and returns false.
    async fn deliver_hint(&self, owner: NodeNumber, key: Bytes) -> bool {
        // The key may have moved to other owners since the hint was added.
        if self.shared.layouts.slot_epoch_if_held_by(&key, owner).is_none() {
            return true;
        }
        let is_delivered = self.shared.send_record_to_owner(owner, &self.shared.layouts.to_ring_key(&key)).await;
        if is_delivered {
            self.metrics.count_repaired_record();
        } else {
            self.hints.add(owner, &key);
        }
        is_delivered
    }

    /// Handles [`RingCall::Compare`]: returns the digests of the ranges that both nodes own, unless they all match.
    pub(crate) async fn handle_compare_request(
        &self,
        version: u64,
        node: NodeNumber,
        digest: u64,
    ) -> Result<RingResponse, StateError> {
        let layout = self.shared.layout();
        if layout.version != version {
            return Ok(RingResponse::Later);
        }
        let Some(me) = layout.node_number(self.shared.me) else { return Ok(RingResponse::Later) };
        let store = self.shared.replica.get_or_open_store().await?;
        let own = store.range_digests(ranges_owned_by_both(&layout, me, node)).await?;
        Ok(RingResponse::Digests((combine_digests(&own) != digest).then_some(own)))
    }

    /// Handles [`RingCall::Versions`]: returns a range's keys and record digests, unless the range's digest matches.
    pub(crate) async fn handle_versions_request(&self, range: usize, digest: u64) -> Result<RingResponse, StateError> {
        // The caller may divide the hash space into a different number of ranges, so that `range` means different keys
        // on the two nodes. That is harmless, and only causes a few unnecessary transfers.
        let store = self.shared.replica.get_or_open_store().await?;
        let range = self.shared.layout().anti_entropy_range(range);
        let versions = if store.range_digest(range).await? == digest {
            None
        } else {
            Some(
                store
                    .read_key_digests(range)
                    .await?
                    .into_iter()
                    .map(|(key, digest)| (key.key_bytes(), digest))
                    .collect(),
            )
        };
        // The caller may remove its own copies based on this response, so this node's copies must be durable first.
        store.wait_for_merges().await?;
        Ok(RingResponse::Versions(versions))
    }

    /// Handles [`RingCall::RepairStatus`]: returns this node's anti-entropy and hint counters.
    pub(crate) fn repair_status(&self, is_stopping: bool) -> RingResponse {
        let compared = self.last_complete_round_start();
        RingResponse::RepairStatus {
            keys: self.shared.replica.record_count(),
            repaired: self.metrics.repaired_record_count(),
            hints: self.hints.count(),
            compared_ms: (compared > 0)
                .then(|| timestamp_to_millis(self.shared.now_timestamp().saturating_sub(compared))),
            log_entries: match self.shared.replica.store_if_open() {
                Some(store) => Some(store.durable_progress().unwrap_or(store.progress_at_open()).entries),
                None => self.shared.replica.record_count().filter(|count| *count == 0),
            },
            is_stopping,
        }
    }
}

/// One anti-entropy exchange between this node and another owner.
struct PeerComparison<'a> {
    shared: &'a RingShared,
    metrics: &'a RingMetrics,
    store: &'a Arc<RingStore>,
    layout: &'a Layout,
    me: NodeNumber,
    peer: NodeNumber,
    id: Uuid,
    /// The timestamp at which the current anti-entropy round began.
    began: u64,
}

/// The result of exchanging the copies of one key.
#[derive(Default)]
struct ExchangeOutcome {
    /// Whether both owners now have the merged record, and the key needs no further repair round.
    is_done: bool,
    /// Whether the merge changed this node's copy of the record.
    has_changed: bool,
}

impl PeerComparison<'_> {
    /// Exchanges the records that differ. Returns whether both nodes now have everything that either node had when the
    /// round began.
    async fn run(&self) -> Result<bool, StateError> {
        // Compare one digest of all shared ranges. Usually it matches, and there is nothing more to do.
        let ranges = ranges_owned_by_both(self.layout, self.me, self.peer);
        let own = self.store.range_digests(ranges.clone()).await?;
        let compare = RingCall::Compare { version: self.layout.version, node: self.me, digest: combine_digests(&own) };
        let theirs = match self.shared.calls.call(self.id, compare, CALL_TIMEOUT).await {
            Ok(RingResponse::Digests(Some(theirs))) => theirs,
            Ok(RingResponse::Digests(None)) => return Ok(true),
            _ => return Ok(false),
        };
        let mut is_complete = true;
        let mut received = 0;
        // For each range that differs, fetch the digests of the peer's records.
        let differing = ranges.iter().zip(own.iter().zip(theirs)).filter(|(_, (own, their))| **own != *their);
        for (range, _) in differing {
            let versions = RingCall::Versions { range: range.number, digest: self.store.range_digest(*range).await? };
            let theirs = match self.shared.calls.call(self.id, versions, CALL_TIMEOUT).await.ok() {
                Some(RingResponse::Versions(Some(theirs))) => theirs,
                Some(RingResponse::Versions(None)) => continue,
                _ => {
                    is_complete = false;
                    break;
                }
            };

            // Collect the keys whose records differ, or that only one side has.
            let mut own = self.store.read_key_digests(*range).await?;
            self.shared.throttle.acquire_bytes(own.len() * MIN_RECORD_COST).await;
            let mut keys = Vec::new();
            for (key, digest) in theirs {
                let key = self.shared.layouts.to_ring_key(&key);
                if own.remove(&key) != Some(digest) {
                    keys.push(key);
                }
            }
            keys.extend(own.into_keys());

            // Merge both copies of those keys.
            for some in keys.chunks(MAX_CONCURRENT_RECORDS) {
                for exchanged in join_all(some.iter().map(|key| self.exchange_record(key))).await {
                    let ExchangeOutcome { is_done, has_changed } = exchanged?;
                    is_complete &= is_done;
                    received += usize::from(has_changed);
                }
            }
        }
        if received > 0 {
            log::info!(
                keyspace = "ring", peer = self.layout.node_name(self.peer), count = received;
                "copied {received} ring records from {}",
                self.layout.node_name(self.peer)
            );
        }
        Ok(is_complete)
    }

    /// Merges the local and the peer's record of a key, and stores the result on both nodes.
    async fn exchange_record(&self, key: &RingKey) -> Result<ExchangeOutcome, StateError> {
        if self.shared.replica.is_disk_full() {
            return Ok(ExchangeOutcome::default());
        }
        let name = key.key_bytes();
        let Some(epoch) = self.shared.layouts.slot_epoch_if_held_by(&name, self.me) else {
            return Ok(ExchangeOutcome::default());
        };
        let read = RingCall::Read { epoch, key: name.clone(), attempt: None, votes: false, digest: None };
        let Ok(RingResponse::Copy(mut theirs, _)) = self.shared.calls.call(self.id, read, CALL_TIMEOUT).await else {
            return Ok(ExchangeOutcome::default());
        };
        self.shared.throttle.acquire_bytes(record_cost_bytes(&name, &theirs)).await;
        // Drop the peer's values that expired before the tombstone horizon (the timestamp below which tombstones are
        // purged). This node may already have purged the record, and merging those values would resurrect it.
        theirs.expire_values(self.layout.horizon.min(self.shared.now_timestamp()));
        self.store.load_into_cache(key).await?;
        let before = self.store.get_including_pending(key)?;
        let merging = {
            let layout = self.shared.layouts.borrow();
            if !layout.is_slot_in_epoch(key.hash(), epoch)
                || theirs.may_resurrect_deleted_value(self.layout.horizon, layout.horizon)
            {
                return Ok(ExchangeOutcome::default());
            }
            self.store.merge(key.clone(), &theirs)?
        };
        merging.await?;
        let merged = self.store.get_including_pending(key)?;
        // If the peer supplied a version that predates this round, other owners may lack that version too, so another
        // round is needed.
        let is_old = |record: &Record| {
            let new = record.versions().iter().filter(|version| !before.version_vector().covers(version.dot));
            new.map(|version| version.dot.timestamp).any(|timestamp| timestamp < self.began)
        };
        let is_done = theirs == merged || self.shared.send_record_to_owner(self.peer, key).await;
        if is_done {
            self.metrics.count_repaired_record();
        }
        Ok(ExchangeOutcome { is_done: is_done && !is_old(&merged), has_changed: merged != before })
    }
}

/// Returns the hash ranges that both nodes own and that are not moving.
fn ranges_owned_by_both(layout: &Layout, one: NodeNumber, other: NodeNumber) -> Vec<HashRange> {
    let is_common = |slot: &Slot| slot.next.is_none() && [one, other].iter().all(|node| slot.owners.contains(node));
    let common = layout.slots.iter().enumerate().filter(|(_, slot)| is_common(slot));
    common.flat_map(|(at, _)| layout.anti_entropy_ranges_of_slot(at)).collect()
}

fn combine_digests(digests: &[u64]) -> u64 {
    xxh3_64(&digests.iter().flat_map(|digest| digest.to_le_bytes()).collect::<Vec<u8>>())
}

/// Returns the latest time that a majority of `nodes` has reached, given the `clocks` of the nodes that responded.
fn time_reached_by_majority(mut clocks: Vec<u64>, nodes: usize) -> Option<u64> {
    clocks.sort_unstable();
    clocks.into_iter().nth_back(majority(nodes) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minority_of_clocks_neither_advances_nor_delays_expiry() {
        assert_eq!(time_reached_by_majority(vec![50, 900, 51], 3), Some(51));
        assert_eq!(time_reached_by_majority(vec![50, 1, 51], 3), Some(50));
        assert_eq!(time_reached_by_majority(vec![900, 50], 3), Some(50));
        assert_eq!(time_reached_by_majority(vec![900, 900], 5), None);
        assert_eq!(time_reached_by_majority(vec![50], 1), Some(50));
    }
}
