//! Compares this node's records with those of the other owners, and exchanges what differs.
//!
//! ```text
//! every 10 s, with each node that owns something together with this one:
//! one digest of all common records ──> the same: done
//!                                  └─> the digest of each range ──> keys and digests of a range that differs ──> records
//! ```
//!
//! After a complete round, everything that this node had at its beginning is at all owners. The leader learns that, and
//! once it holds for all nodes, they can remove old tombstones.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use muster_cluster::world;
use muster_ring_core::quorum::majority;
use muster_ring_core::record::milliseconds;
use muster_ring_core::{HashRange, Layout, NodeNumber, Record, Slot};
use tokio::time::sleep;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::CALL_TIMEOUT;
use super::hints::Hints;
use super::metrics::RingMetrics;
use super::mover::Mover;
use super::shared::RingShared;
use super::throttle::{MIN_COST, cost};
use super::wire::{RingAnswer, RingCall};
use crate::storage::ring::{RingKey, RingStore};
use crate::storage::state::StateError;

/// The pause between two rounds, and a random part, so that the nodes do not all compare at once.
const ROUND_MS: u64 = 7_500;
const JITTER_MS: u64 = 5_000;
/// Records that are exchanged at once. Only a thousand requests may wait for a peer, those of clients included.
const RECORDS: usize = 128;
/// Writes that are under way when a round begins have this long to arrive.
const ARRIVAL_DELAY: Duration = Duration::from_secs(1);
/// How often this node checks whether an owner that has missed writes is back.
const HINT_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps this node's records and those of the other owners the same.
pub(super) struct Repairer {
    shared: Arc<RingShared>,
    /// A round is complete only if the mover has no records left to hand off.
    mover: Arc<Mover>,
    hints: Arc<Hints>,
    settled: AtomicU64,
    metrics: Arc<RingMetrics>,
}

impl Repairer {
    pub(super) fn new(shared: Arc<RingShared>, mover: Arc<Mover>, metrics: Arc<RingMetrics>) -> Self {
        Self { shared, mover, hints: Arc::default(), settled: AtomicU64::new(0), metrics }
    }

    /// The coordinator notes missed writes here.
    pub(super) fn hints(&self) -> Arc<Hints> {
        self.hints.clone()
    }

    /// When the last complete round of comparisons began, as a timestamp; 0: no round was complete yet.
    pub(super) fn settled(&self) -> u64 {
        self.settled.load(Ordering::Relaxed)
    }

    /// Compares the records in rounds, until the node stops.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            sleep(Duration::from_millis(ROUND_MS + world::random() % JITTER_MS)).await;
            if let Err(error) = self.round().await {
                log::warn!("the ring's records cannot be compared: {error}");
            }
        }
    }

    async fn round(&self) -> Result<(), StateError> {
        let layout = self.shared.layout();
        let Some(me) = layout.number(self.shared.me) else { return Ok(()) };
        let shares_a_slot = |peer: &NodeNumber| {
            layout.slots.iter().any(|slot| slot.owners.contains(peer) && slot.owners.contains(&me)) && *peer != me
        };
        let peers = layout.members.iter().filter(|(peer, _)| shares_a_slot(peer)).collect::<Vec<_>>();
        if peers.is_empty() && !self.shared.replica.has_store() {
            return Ok(());
        }
        let store = self.shared.replica.store().await?;
        if store.next_expiry().await?.is_some_and(|expiry| expiry < self.shared.now())
            && let Some(now) = self.agreed_time(&Vec::from_iter(peers.iter().map(|(_, member)| member.id))).await
        {
            store.expire(now).await?;
        }
        store.forget_deletes(layout.horizon).await?;
        #[cfg(simulated)]
        store.forget_deletes(super::BrokenRule::NoHorizon.replace(layout.horizon, u64::MAX)).await?;
        // After a start, this counts the records.
        store.digests((0..layout.range(0).count).map(|number| layout.range(number)).collect()).await?;
        let began = self.shared.replica.actors.timestamp(&layout, self.shared.now());
        self.shared.replica.actors.finish_writes().await;
        sleep(ARRIVAL_DELAY).await;
        let mut is_complete = self.mover.handed_off() == layout.version;
        for (peer, member) in peers {
            self.send_missed(*peer).await;
            let compared = Comparison {
                shared: &self.shared,
                metrics: &self.metrics,
                store: &store,
                layout: &layout,
                me,
                peer: *peer,
                id: member.id,
                began,
            };
            is_complete &= self.shared.is_alive(member.id) && compared.run().await?;
        }
        if is_complete && self.shared.layout().version == layout.version {
            self.settled.store(began, Ordering::Relaxed);
            let previous = store.member().succeeds.and_then(|previous| layout.members.get(&previous));
            if previous.is_some_and(|member| !member.may_have_data()) {
                store.note(|member| member.succeeds = None)?;
            }
        }
        Ok(())
    }

    /// The latest time that this node and a majority of all these nodes have reached. So a wrong clock neither destroys a
    /// value nor keeps the other nodes from freeing it. `None`: no majority has answered.
    ///
    /// This asks the peers, because the health monitor may not know the offset, for example beside nodes of release 3.8.
    async fn agreed_time(&self, peers: &[Uuid]) -> Option<u64> {
        let reports =
            peers.iter().map(|id| self.shared.calls.call(*id, RingCall::Report { settled: false }, CALL_TIMEOUT));
        let mut clocks = Vec::new();
        for response in join_all(reports).await {
            if let Ok(RingAnswer::Report(report)) = response {
                clocks.push(report.now);
            }
        }
        let own = self.shared.now();
        clocks.push(own);
        reached_by_majority(clocks, peers.len() + 1).map(|agreed| agreed.min(own))
    }

    /// Sends missed writes to the owners that are back, until the node stops.
    pub(super) async fn deliver_hints(self: Arc<Self>) {
        loop {
            sleep(HINT_INTERVAL).await;
            let owners = self.hints.prune(&self.shared.layout());
            join_all(owners.into_iter().map(|owner| self.send_missed(owner))).await;
        }
    }

    /// Sends an owner the present records of the keys of which it has missed a write, if it answers.
    async fn send_missed(&self, owner: NodeNumber) {
        loop {
            if self.shared.live_id(&self.shared.layout(), owner).is_none() {
                return;
            }
            let send = async |key: Bytes| {
                // The owner may have given up the key meanwhile.
                if self.shared.layouts.epoch_of(&key, owner).is_none() {
                    return true;
                }
                let is_done = self.shared.send_record(owner, &self.shared.layouts.ring_key(&key)).await;
                if is_done {
                    self.metrics.exchanged()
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

    /// Answers [`RingCall::Compare`].
    pub(super) async fn compare(&self, version: u64, node: NodeNumber, digest: u64) -> Result<RingAnswer, StateError> {
        let layout = self.shared.layout();
        let Some(me) = layout.number(self.shared.me).filter(|_| layout.version == version) else {
            return Ok(RingAnswer::Later);
        };
        let store = self.shared.replica.store().await?;
        let own = store.digests(common(&layout, me, node)).await?;
        Ok(RingAnswer::Digests((digest_of(&own) != digest).then_some(own)))
    }

    /// Answers [`RingCall::Versions`].
    pub(super) async fn versions(&self, range: usize, digest: u64) -> Result<RingAnswer, StateError> {
        // If the caller has another number of ranges, the two nodes compare different keys and send a few needless records.
        let store = self.shared.replica.store().await?;
        let range = self.shared.layout().range(range);
        let named = |(key, digest): (RingKey, u64)| (key.name(), digest);
        let versions = match store.digest(range).await? == digest {
            true => None,
            false => Some(store.versions(range).await?.into_iter().map(named).collect()),
        };
        // The other node may remove its own copies. So these have to be on the disk.
        store.settle().await?;
        Ok(RingAnswer::Versions(versions))
    }

    /// Answers [`RingCall::RepairStatus`].
    pub(super) fn status(&self) -> RingAnswer {
        let compared = self.settled();
        RingAnswer::RepairStatus {
            keys: self.shared.replica.records(),
            repaired: self.metrics.repaired(),
            hints: self.hints.count(),
            compared_ms: (compared > 0).then(|| milliseconds(self.shared.now().saturating_sub(compared))),
        }
    }
}

/// A comparison with one other owner.
struct Comparison<'a> {
    shared: &'a RingShared,
    metrics: &'a RingMetrics,
    store: &'a Arc<RingStore>,
    layout: &'a Layout,
    me: NodeNumber,
    peer: NodeNumber,
    id: Uuid,
    /// When the round began.
    began: u64,
}

/// The result of exchanging the copies of one key.
#[derive(Default)]
struct Exchanged {
    /// The key needs no further round.
    is_done: bool,
    /// This node's copy has changed.
    is_news: bool,
}

impl Comparison<'_> {
    /// Returns whether both nodes now have everything that either of them had when the round began.
    async fn run(&self) -> Result<bool, StateError> {
        let ranges = common(self.layout, self.me, self.peer);
        let own = self.store.digests(ranges.clone()).await?;
        let compare = RingCall::Compare { version: self.layout.version, node: self.me, digest: digest_of(&own) };
        let theirs = match self.shared.calls.call(self.id, compare, CALL_TIMEOUT).await {
            Ok(RingAnswer::Digests(Some(theirs))) => theirs,
            Ok(RingAnswer::Digests(None)) => return Ok(true),
            _ => return Ok(false),
        };
        let mut is_complete = true;
        let mut received = 0;
        let differing = ranges.iter().zip(own.iter().zip(theirs)).filter(|(_, (own, their))| **own != *their);
        for (range, _) in differing {
            let versions = RingCall::Versions { range: range.number, digest: self.store.digest(*range).await? };
            let theirs = match self.shared.calls.call(self.id, versions, CALL_TIMEOUT).await.ok() {
                Some(RingAnswer::Versions(Some(theirs))) => theirs,
                Some(RingAnswer::Versions(None)) => continue,
                _ => {
                    is_complete = false;
                    break;
                }
            };
            let mut own = self.store.versions(*range).await?;
            self.shared.throttle.spend(own.len() * MIN_COST).await;
            let mut keys = Vec::new();
            for (key, digest) in theirs {
                let key = self.shared.layouts.ring_key(&key);
                if own.remove(&key) != Some(digest) {
                    keys.push(key);
                }
            }
            keys.extend(own.into_keys());
            for some in keys.chunks(RECORDS) {
                for exchanged in join_all(some.iter().map(|key| self.exchange(key))).await {
                    let Exchanged { is_done, is_news } = exchanged?;
                    is_complete &= is_done;
                    received += usize::from(is_news);
                }
            }
        }
        if received > 0 {
            log::info!("copied {received} records of the ring from {}", self.layout.name(self.peer));
        }
        Ok(is_complete)
    }

    /// Merges both copies of a key, on both nodes.
    async fn exchange(&self, key: &RingKey) -> Result<Exchanged, StateError> {
        if self.shared.replica.is_full() {
            return Ok(Exchanged::default());
        }
        let name = key.name();
        let Some(epoch) = self.shared.layouts.epoch_of(&name, self.me) else { return Ok(Exchanged::default()) };
        let read = RingCall::Read { epoch, key: name.clone(), attempt: None, votes: false, digest: None };
        let Ok(RingAnswer::Copy(mut theirs, _)) = self.shared.calls.call(self.id, read, CALL_TIMEOUT).await else {
            return Ok(Exchanged::default());
        };
        self.shared.throttle.spend(cost(&name, &theirs)).await;
        // This node may have forgotten the record already.
        theirs.expire(self.layout.horizon.min(self.shared.now()));
        self.store.load(key).await?;
        let before = self.store.latest(key)?;
        let merging = {
            let layout = self.shared.layouts.borrow();
            if !layout.is_in_epoch(key.hash(), epoch) || theirs.may_be_deleted(self.layout.horizon, layout.horizon) {
                return Ok(Exchanged::default());
            }
            self.store.merge(key.clone(), &theirs)?
        };
        merging.await?;
        let merged = self.store.latest(key)?;
        // An old version that comes only now may be missing at other owners, too.
        let is_old = |record: &Record| {
            let new = record.versions().iter().filter(|version| !before.vector().covers(version.dot));
            new.map(|version| version.dot.timestamp).any(|timestamp| timestamp < self.began)
        };
        let is_done = theirs == merged || self.shared.send_record(self.peer, key).await;
        if is_done {
            self.metrics.exchanged();
        }
        Ok(Exchanged { is_done: is_done && !is_old(&merged), is_news: merged != before })
    }
}

/// The ranges of hashes that two nodes own, and that do not move.
fn common(layout: &Layout, one: NodeNumber, other: NodeNumber) -> Vec<HashRange> {
    let is_common = |slot: &Slot| slot.next.is_none() && [one, other].iter().all(|node| slot.owners.contains(node));
    let common = layout.slots.iter().enumerate().filter(|(_, slot)| is_common(slot));
    common.flat_map(|(at, _)| layout.ranges(at)).collect()
}

fn digest_of(digests: &[u64]) -> u64 {
    xxh3_64(&digests.iter().flat_map(|digest| digest.to_le_bytes()).collect::<Vec<u8>>())
}

/// The latest time that a majority of so many `nodes` has reached, by the `clocks` of those that answered.
fn reached_by_majority(mut clocks: Vec<u64>, nodes: usize) -> Option<u64> {
    clocks.sort_unstable();
    clocks.into_iter().nth_back(majority(nodes) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minority_of_clocks_neither_advances_nor_delays_expiry() {
        assert_eq!(reached_by_majority(vec![50, 900, 51], 3), Some(51));
        assert_eq!(reached_by_majority(vec![50, 1, 51], 3), Some(50));
        assert_eq!(reached_by_majority(vec![900, 50], 3), Some(50));
        assert_eq!(reached_by_majority(vec![900, 900], 5), None);
        assert_eq!(reached_by_majority(vec![50], 1), Some(50));
    }
}
