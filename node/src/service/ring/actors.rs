//! This node as the author of versions.
//!
//! An [`Actor`] must know all its own writes of a key, because its next version covers them. So it handles one write
//! of a key at a time. Another actor takes its place when the node forgets a write. Each actor adds 16 bytes to the
//! records that it writes, so the node replaces it only in the affected range of hashes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use muster_cluster::world;
use muster_ring_core::layout::MIN_RANGES;
use muster_ring_core::{Actor, HashRange, Layout, NodeNumber};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The actors of this node, and the clock that they share.
pub(super) struct Actors {
    ranges: Vec<RangeActor>,
    last_timestamp: AtomicU64,
}

/// The actor of one range of hashes.
struct RangeActor {
    writing: Arc<Mutex<()>>,
    /// Distinguishes this actor from the earlier actors of the range.
    generation: AtomicU32,
}

impl Actors {
    pub(super) fn new() -> Self {
        let start = world::random() as u32;
        let ranges = (0..MIN_RANGES).map(|_| RangeActor { writing: Arc::default(), generation: AtomicU32::new(start) });
        Self { ranges: ranges.collect(), last_timestamp: AtomicU64::new(0) }
    }

    /// A timestamp above all earlier ones of this node. `now` is the cluster's time, as a timestamp.
    pub(super) fn timestamp(&self, layout: &Layout, now: u64) -> u64 {
        let next = |last: u64| now.max(layout.horizon).max(last) + 1;
        let last = self.last_timestamp.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last)));
        last.map_or_else(next, next)
    }

    /// Makes all later timestamps higher than this timestamp.
    pub(super) fn advance_clock(&self, timestamp: u64) {
        self.last_timestamp.fetch_max(timestamp, Ordering::Relaxed);
    }

    /// Waits for other writes of the key with this hash, and of its neighbours.
    pub(super) async fn lock(&self, hash: u64) -> OwnedMutexGuard<()> {
        self.range(hash).writing.clone().lock_owned().await
    }

    /// The actor that writes the key with this hash.
    pub(super) fn of(&self, me: NodeNumber, hash: u64) -> Actor {
        Actor::new(me.0, self.range(hash).generation.load(Ordering::Relaxed))
    }

    /// Call this when the node has forgotten a write of the key with this hash, or of others in its range.
    pub(super) fn replace(&self, hash: u64) {
        self.range(hash).generation.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits for all writes that are already running.
    pub(super) async fn finish_writes(&self) {
        for range in &self.ranges {
            if range.writing.try_lock().is_err() {
                drop(range.writing.lock().await);
            }
        }
    }

    fn range(&self, hash: u64) -> &RangeActor {
        &self.ranges[HashRange::of(hash, MIN_RANGES).number]
    }
}
