//! Manages the ring's disk space: measures it, refuses writes when the disk is full, and reclaims space.

use std::sync::{Arc, Weak};

use muster_ring_core::Record;

use super::{MergeQueue, RingStore, StoreShared};
use crate::disk::{DiskSpace, DiskState, DiskUser};
use crate::engine::Engine;
use crate::error::StateError;
use crate::log::Log;
use crate::state::Generation;
use crate::threads::Mutex;

/// On a full disk, the log is purged once it exceeds this size.
const MAX_LOG_BYTES_IF_FULL: u64 = 1 << 20;

/// Gives the maintenance threads access to the ring store while one is open.
#[derive(Default)]
pub(crate) struct RingSpace {
    store: Mutex<Weak<StoreShared>>,
}

impl RingSpace {
    pub(crate) fn track_store(&self, store: &RingStore) {
        *self.store.lock() = Arc::downgrade(&store.shared);
    }

    pub(crate) fn forget_store(&self) {
        *self.store.lock() = Weak::new();
    }

    /// Reports the space that the next table merge needs to the disk monitor, and returns the total size of the ring's
    /// files.
    pub(crate) fn measure_disk_usage(&self) -> u64 {
        let Some(store) = self.current_store() else { return 0 };
        store.publish_merge_space_needed();
        store.log.disk_usage_bytes() + store.generation.engine().map_or(0, Engine::disk_usage_bytes)
    }

    /// See [`Engine::reclaim_space`]. On a full disk, also purges the log. Blocks.
    pub(crate) fn reclaim_space(&self, disk: DiskState) -> Result<(), StateError> {
        let Some(store) = self.current_store().filter(|store| store.failure.get().is_none()) else { return Ok(()) };
        if disk.is_full() {
            store.generation.sync_directories()?;
            if store.log.live_bytes() > MAX_LOG_BYTES_IF_FULL {
                store.purge_log()?;
            }
        }
        store.generation.engine()?.reclaim_space(disk)
    }

    /// Frees the space of values in the value log that are no longer referenced. Blocks.
    pub(crate) fn collect_value_garbage(&self, disk: DiskState) -> Result<(), StateError> {
        let Some(store) = self.current_store().filter(|store| store.failure.get().is_none()) else { return Ok(()) };
        store.generation.engine()?.collect_value_garbage(disk)
    }

    /// Calls `visit` with the ring's log and generation. Returns `None` if the store is not open.
    pub(crate) fn with_files<T>(&self, visit: impl FnOnce(&Log, &Generation) -> T) -> Option<T> {
        self.current_store().map(|store| visit(&store.log, &store.generation))
    }

    /// Cancels the engine's merges, so that the store can be closed promptly.
    pub(crate) fn stop_table_merges(&self) {
        if let Some(store) = self.current_store()
            && let Ok(engine) = store.generation.engine()
        {
            engine.stop_table_merges();
        }
    }

    fn current_store(&self) -> Option<Arc<StoreShared>> {
        self.store.lock().upgrade()
    }
}

impl StoreShared {
    /// Fails if the disk is full and `record` adds a new value. If the disk is critically full, also fails for deletes,
    /// to protect the space that is reserved for the engine.
    ///
    /// The check counts the whole record with all its siblings, because even a small write rewrites all of it. It
    /// counts that record and all pending records twice, because they are written to both the log and the engine.
    pub(super) fn check_disk_space(
        &self,
        waiting: &MergeQueue,
        own: &Record,
        record: &Record,
    ) -> Result<(), StateError> {
        let mut new = record.versions().iter().filter(|version| !own.version_vector().covers(version.dot));
        let disk = self.log.disk_monitor().state();
        let bytes = 2 * (waiting.writing_bytes + waiting.batch.bytes + own.size().max(record.size()));
        let is_refused = match disk.space {
            DiskSpace::Ok if disk.has_space_for(bytes as u64) => false,
            DiskSpace::Ok | DiskSpace::Low => new.any(|version| version.value.is_some()),
            DiskSpace::Critical => new.next().is_some(),
        };
        if is_refused { Err(StateError::DiskFull) } else { Ok(()) }
    }

    /// Returns whether three quarters of the disk reserve would stay free after writing `record`. Deletes need half of
    /// the reserve, so this leaves a safety margin.
    pub(super) fn fits_in_disk_reserve(&self, record: &Record) -> bool {
        let pending_bytes = {
            let waiting = self.waiting.lock();
            waiting.writing_bytes + waiting.batch.bytes
        };
        let disk = self.log.disk_monitor();
        disk.state().free_bytes >= disk.reserve_bytes() / 4 * 3 + (pending_bytes + record.size()) as u64
    }

    pub(super) fn publish_merge_space_needed(&self) {
        let merge = self.generation.engine().map_or(0, Engine::space_needed_for_merge);
        self.log.disk_monitor().update(|measured| measured.space_needed_mut(DiskUser::Ring).merge = merge);
    }

    /// Flushes the engine, and purges the log up to the flushed position. Blocks.
    pub(super) fn purge_log(&self) -> Result<(), StateError> {
        if let Some(position) = self.generation.engine()?.flush()? {
            self.log.purge(position, Box::new(|_| ()));
        }
        Ok(())
    }
}
