//! This node as the author of versions.
//!
//! An [`Actor`] must know all its own writes of a key, because its next version covers them. So it handles one write
//! of a key at a time. Another actor takes its place when the node forgets a write. Each actor adds 16 bytes to the
//! records that it writes, so the node replaces it only in the affected range of hashes.

use std::sync::atomic::{AtomicU32, Ordering};

use muster_cluster::world;
use muster_ring_core::layout::MIN_RANGES;
use muster_ring_core::{Actor, HashRange, NodeNumber};
use tokio::sync::{Mutex, MutexGuard};

/// For each range of hashes, a lock for writes, and the number that distinguishes its actor from earlier ones.
pub(super) struct Actors(Vec<(Mutex<()>, AtomicU32)>);

impl Actors {
    pub(super) fn new() -> Self {
        let start = world::random() as u32;
        Self((0..MIN_RANGES).map(|_| (Mutex::new(()), AtomicU32::new(start))).collect())
    }

    /// Waits for other writes of the key with this hash, and of its neighbours.
    pub(super) async fn lock(&self, hash: u64) -> MutexGuard<'_, ()> {
        self.range(hash).0.lock().await
    }

    /// The actor that writes the key with this hash.
    pub(super) fn of(&self, me: NodeNumber, hash: u64) -> Actor {
        Actor::new(me.0, self.range(hash).1.load(Ordering::Relaxed))
    }

    /// Call this when the node has forgotten a write of the key with this hash, or of others in its range.
    pub(super) fn replace(&self, hash: u64) {
        self.range(hash).1.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits for all writes that are already running.
    pub(super) async fn finish_writes(&self) {
        for (lock, _) in &self.0 {
            if lock.try_lock().is_err() {
                drop(lock.lock().await);
            }
        }
    }

    fn range(&self, hash: u64) -> &(Mutex<()>, AtomicU32) {
        &self.0[HashRange::of(hash, MIN_RANGES).number]
    }
}
