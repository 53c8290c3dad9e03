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
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use muster_cluster::world::{self, spawn_blocking};
use muster_ring_core::{HashRange, Layout, Member, NodeNumber, Record, Slot};
use tokio::time::sleep;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::ANSWER;
use super::service::Ring;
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
const ARRIVE: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub(super) async fn run(ring: Arc<Ring>) {
    loop {
        sleep(Duration::from_millis(ROUND_MS + world::random() % JITTER_MS)).await;
        if let Err(error) = round(&ring).await {
            log::warn!("the ring's records cannot be compared: {error}");
        }
    }
}

async fn round(ring: &Ring) -> Result<(), StateError> {
    let layout = ring.layout();
    let Some(me) = layout.number(ring.me) else { return Ok(()) };
    let shares_a_slot = |peer: &NodeNumber| {
        layout.slots.iter().any(|slot| slot.owners.contains(peer) && slot.owners.contains(&me)) && *peer != me
    };
    let peers = layout.members.iter().filter(|(peer, _)| shares_a_slot(peer)).collect::<Vec<_>>();
    if peers.is_empty() && !ring.has_store() {
        return Ok(());
    }
    let store = ring.store().await?;
    store.forget_deletes(layout.horizon).await?;
    #[cfg(simulated)]
    store.forget_deletes(super::BrokenRule::NoHorizon.replace(layout.horizon, u64::MAX)).await?;
    // After a start, this counts the records.
    digests(&store, (0..layout.range(0).count).map(|number| layout.range(number)).collect()).await?;
    let began = ring.timestamp(&layout);
    ring.actors.finish_writes().await;
    sleep(ARRIVE).await;
    let mut is_complete = ring.handed_off.load(Ordering::Relaxed) == layout.version;
    for (peer, member) in peers {
        ring.send_missed(*peer).await;
        let compared = Comparison { ring, store: &store, layout: &layout, me, peer: *peer, id: member.id, began };
        is_complete &= ring.is_alive(member.id) && compared.run().await?;
    }
    if is_complete && ring.layout().version == layout.version {
        ring.settled.store(began, Ordering::Relaxed);
        let previous = store.member().succeeds.and_then(|previous| layout.members.get(&previous));
        if previous.is_some_and(|member| !member.may_have_data()) {
            store.note(|member| member.succeeds = None)?;
        }
    }
    Ok(())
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

/// The digest of each range. After a start, this reads all their records, which can take seconds.
async fn digests(store: &Arc<RingStore>, ranges: Vec<HashRange>) -> Result<Vec<u64>, StateError> {
    let store = store.clone();
    let read = move || ranges.into_iter().map(|range| store.digest(range)).collect::<Result<Vec<u64>, StateError>>();
    spawn_blocking(read).await.map_err(|error| StateError(error.to_string()))?
}

/// A comparison with one other owner.
struct Comparison<'a> {
    ring: &'a Ring,
    store: &'a Arc<RingStore>,
    layout: &'a Layout,
    me: NodeNumber,
    peer: NodeNumber,
    id: Uuid,
    /// When the round began.
    began: u64,
}

impl Comparison<'_> {
    /// Returns whether both nodes now have everything that either of them had when the round began.
    async fn run(&self) -> Result<bool, StateError> {
        let ranges = common(self.layout, self.me, self.peer);
        let own = digests(self.store, ranges.clone()).await?;
        let compare = RingCall::Compare { version: self.layout.version, node: self.me, digest: digest_of(&own) };
        let theirs = match self.ring.calls.call(self.id, compare, ANSWER).await {
            Ok(RingAnswer::Digests(Some(theirs))) => theirs,
            Ok(RingAnswer::Digests(None)) => return Ok(true),
            _ => return Ok(false),
        };
        let mut is_complete = true;
        let mut received = 0;
        let differing = ranges.iter().zip(own.iter().zip(theirs)).filter(|(_, (own, their))| **own != *their);
        for (range, _) in differing {
            let versions = RingCall::Versions { range: range.number, digest: self.store.digest(*range)? };
            let theirs = match self.ring.calls.call(self.id, versions, ANSWER).await.ok() {
                Some(RingAnswer::Versions(Some(theirs))) => theirs,
                Some(RingAnswer::Versions(None)) => continue,
                _ => {
                    is_complete = false;
                    break;
                }
            };
            let mut own = self.store.versions(*range).await?;
            self.ring.throttle.spend(own.len() * MIN_COST).await;
            let mut keys = Vec::new();
            for (key, digest) in theirs {
                let key = self.ring.ring_key(&key);
                if own.remove(&key) != Some(digest) {
                    keys.push(key);
                }
            }
            keys.extend(own.into_keys());
            for some in keys.chunks(RECORDS) {
                for exchanged in join_all(some.iter().map(|key| self.exchange(key))).await {
                    let (is_done, is_news) = exchanged?;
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

    /// Merges both copies of a key, on both nodes. Returns whether that is done, and whether this node has learned anything.
    async fn exchange(&self, key: &RingKey) -> Result<(bool, bool), StateError> {
        if self.ring.is_full() {
            return Ok((false, false));
        }
        let name = key.name();
        let Some(epoch) = self.ring.epoch_of(&name, self.me) else { return Ok((false, false)) };
        let read = RingCall::Read { epoch, key: name.clone(), attempt: None, votes: false, digest: None };
        let Ok(RingAnswer::Copy(theirs, _)) = self.ring.calls.call(self.id, read, ANSWER).await else {
            return Ok((false, false));
        };
        self.ring.throttle.spend(cost(&name, &theirs)).await;
        self.store.load(key).await?;
        let before = self.store.latest(key)?;
        let merging = {
            let layout = self.ring.layout.borrow();
            if !layout.is_in_epoch(key.hash(), epoch) || theirs.may_be_deleted(self.layout.horizon, layout.horizon) {
                return Ok((false, false));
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
        let is_done = theirs == merged || self.ring.send_record(self.peer, key).await;
        if is_done {
            self.ring.figures.exchanged();
        }
        Ok((is_done && !is_old(&merged), merged != before))
    }
}

impl Ring {
    /// Answers [`RingCall::Compare`].
    pub(super) async fn compare(&self, version: u64, node: NodeNumber, digest: u64) -> Result<RingAnswer, StateError> {
        let layout = self.layout();
        let Some(me) = layout.number(self.me).filter(|_| layout.version == version) else {
            return Ok(RingAnswer::Later);
        };
        let store = self.store().await?;
        let own = digests(&store, common(&layout, me, node)).await?;
        Ok(RingAnswer::Digests((digest_of(&own) != digest).then_some(own)))
    }

    /// Answers [`RingCall::Versions`].
    pub(super) async fn versions(&self, range: usize, digest: u64) -> Result<RingAnswer, StateError> {
        // If the caller has another number of ranges, the two nodes compare different keys and send a few needless records.
        let store = self.store().await?;
        let range = self.layout().range(range);
        let named = |(key, digest): (RingKey, u64)| (key.name(), digest);
        let versions = match store.digest(range)? == digest {
            true => None,
            false => Some(store.versions(range).await?.into_iter().map(named).collect()),
        };
        // The other node may remove its own copies. So these have to be on the disk.
        store.settle().await?;
        Ok(RingAnswer::Versions(versions))
    }

    /// The epoch of the key's slot, if a node holds it. A slot may move while it is compared.
    pub(super) fn epoch_of(&self, key: &[u8], node: NodeNumber) -> Option<u64> {
        let layout = self.layout();
        layout.slot(layout.hash(key)).filter(|slot| slot.is_held_by(node)).map(|slot| slot.epoch)
    }

    /// Sends this node's record of a key to an owner, at the rate of background work. Returns whether the owner has it now.
    pub(super) async fn send_record(&self, owner: NodeNumber, key: &RingKey) -> bool {
        let Some(store) = self.opened() else { return false };
        if store.load(key).await.is_err() {
            return false;
        }
        let layout = self.layout();
        // Others may have deleted what a forgotten member still has.
        let is_member = layout.members.get(&store.number).is_some_and(Member::may_have_data);
        let (true, Some(member), Ok(record)) = (is_member, layout.members.get(&owner), store.latest(key)) else {
            return false;
        };
        self.throttle.spend(cost(key.key(), &record)).await;
        let Some(epoch) = self.epoch_of(key.key(), owner) else { return false };
        let call = RingCall::Store { horizon: layout.horizon, epoch, key: key.name(), record, offered: None };
        matches!(self.calls.call(member.id, call, ANSWER).await, Ok(RingAnswer::Stored))
    }
}
