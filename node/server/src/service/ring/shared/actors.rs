//! Allocates the version-vector actor ids and the timestamps for the versions that this node writes.
//!
//! An [`Actor`] is the writer's identity in a version vector. Each new version from an actor supersedes that actor's
//! earlier versions of the key, so the actor must have seen all of them. An actor therefore handles one write per key
//! at a time, and the node switches to a new actor whenever it loses track of a write. Every additional actor adds 16
//! bytes to the records that it writes. To limit this growth, each hash range has its own actor, which is replaced
//! independently.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use muster_cluster::world;
use muster_ring_core::layout::MIN_RANGES;
use muster_ring_core::{Actor, HashRange, Layout, NodeNumber};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// This node's version-vector actor ids, one per hash range, and the last timestamp issued for any of them.
pub(crate) struct VersionVectorActors {
    ranges: Vec<RangeActor>,
    last_timestamp: AtomicU64,
}

/// The write lock and the current version-vector actor id of one hash range.
struct RangeActor {
    writing: Arc<Mutex<()>>,
    /// The part of the actor id that changes whenever the range's actor is replaced.
    incarnation: AtomicU32,
}

impl VersionVectorActors {
    pub(crate) fn new() -> Self {
        let start = world::random() as u32;
        let ranges =
            (0..MIN_RANGES).map(|_| RangeActor { writing: Arc::default(), incarnation: AtomicU32::new(start) });
        Self { ranges: ranges.collect(), last_timestamp: AtomicU64::new(0) }
    }

    /// Returns a timestamp greater than any that this node issued before. `now` is the cluster time as a timestamp.
    pub(crate) fn next_timestamp(&self, layout: &Layout, now: u64) -> u64 {
        let next = |last: u64| now.max(layout.horizon).max(last) + 1;
        let last = self.last_timestamp.try_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last)));
        last.map_or_else(next, next)
    }

    /// Ensures that all timestamps issued from now on are greater than `timestamp`.
    pub(crate) fn advance_timestamp_to(&self, timestamp: u64) {
        self.last_timestamp.fetch_max(timestamp, Ordering::Relaxed);
    }

    /// Locks the hash range that contains `hash`, which serializes the writes to its keys.
    pub(crate) async fn lock_range_for_write(&self, hash: u64) -> OwnedMutexGuard<()> {
        self.actor_for_hash(hash).writing.clone().lock_owned().await
    }

    /// Returns the version-vector actor id under which node `me` writes the keys with this `hash`.
    pub(crate) fn actor_id(&self, me: NodeNumber, hash: u64) -> Actor {
        Actor::new(me.0, self.actor_for_hash(hash).incarnation.load(Ordering::Relaxed))
    }

    /// Switches the range that contains `hash` to a new actor id. Call this when a write in that range may exist on
    /// other owners but not locally, because the old actor's next version would wrongly supersede that write.
    pub(crate) fn rotate_actor_id(&self, hash: u64) {
        self.actor_for_hash(hash).incarnation.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits for all writes that are already running.
    pub(crate) async fn wait_for_running_writes(&self) {
        for range in &self.ranges {
            if range.writing.try_lock().is_err() {
                drop(range.writing.lock().await);
            }
        }
    }

    fn actor_for_hash(&self, hash: u64) -> &RangeActor {
        &self.ranges[HashRange::containing(hash, MIN_RANGES).number]
    }
}
