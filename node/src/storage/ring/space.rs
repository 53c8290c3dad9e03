//! The disk space of the ring: how much it takes and needs, which writes a full disk refuses, and how space is freed.

use std::path::PathBuf;
use std::sync::{Arc, Weak};

use muster_ring_core::Record;
use parking_lot::Mutex;

use super::rows::KEY;
use super::{RingStore, StoreShared, Waiting};
use crate::model::ClusterVersion;
use crate::storage::disk::DiskUser;
use crate::storage::state::{Engine, StateError};
use crate::storage::{DiskSpace, DiskState};

/// 1 MiB: on a full disk, a longer log is shortened.
const LONG_IF_FULL: u64 = 1 << 20;

/// The open store, if there is one, for the thread that maintains the storage.
#[derive(Default)]
pub(in crate::storage) struct RingSpace {
    store: Mutex<Weak<StoreShared>>,
    /// The end of the log at the last call of [`Self::rest`].
    rested: Mutex<u64>,
}

impl RingSpace {
    pub(in crate::storage) fn follow(&self, store: &RingStore) {
        *self.store.lock() = Arc::downgrade(&store.shared);
    }

    /// Publishes the space that the next merge needs, and returns the bytes of all files.
    pub(in crate::storage) fn measure(&self) -> u64 {
        let Some(store) = self.store() else { return 0 };
        store.reserve_merge();
        store.log.bytes() + store.generation.engine().map_or(0, Engine::bytes)
    }

    /// Frees memory and disk space if nothing was written since the last call, or if the disk is full. Blocks.
    pub(in crate::storage) fn rest(&self, disk: DiskState) -> Result<(), StateError> {
        let Some(store) = self.store().filter(|store| store.failure.get().is_none()) else { return Ok(()) };
        let end = store.waiting.lock().next;
        let is_idle = std::mem::replace(&mut *self.rested.lock(), end) == end;
        if disk.is_full() {
            store.generation.sync_names()?;
            if store.log.live_bytes() > LONG_IF_FULL {
                store.purge_log()?;
            }
        } else if !is_idle {
            return Ok(());
        }
        let untidy = store.waiting.lock().untidy;
        let done = store.generation.tidy(untidy, disk)?;
        let untidy = &mut store.waiting.lock().untidy;
        untidy.written -= done.written;
        untidy.replaced -= done.replaced;
        Ok(())
    }

    /// Lets the engine use the formats of a cluster version.
    pub(in crate::storage) fn allow_formats_of(&self, version: ClusterVersion) {
        if let Some(store) = self.store()
            && let Ok(engine) = store.generation.engine()
        {
            engine.values().allow_formats_of(version);
        }
    }

    /// Converts some large records of older releases, and frees the space of dead ones. Blocks.
    pub(in crate::storage) fn maintain_values(&self, disk: DiskState) -> Result<(), StateError> {
        let Some(store) = self.store().filter(|store| store.failure.get().is_none()) else { return Ok(()) };
        store.generation.engine()?.collect_values(disk)?;
        store.generation.convert_values(
            disk,
            KEY,
            |name, row| store.summarize(name, row),
            || Ok(store.committing.lock()),
        )
    }

    /// Lists the corrupt files. Only a start reads the ring's log, so they all belong to the engine.
    pub(in crate::storage) fn corrupt_files(&self) -> Vec<(PathBuf, String)> {
        let Some(store) = self.store() else { return Vec::new() };
        store.generation.engine().map(|engine| engine.marks().files()).unwrap_or_default()
    }

    pub(in crate::storage) fn recheck_marks(&self) {
        if let Some(store) = self.store()
            && let Ok(engine) = store.generation.engine()
        {
            engine.recheck_marks();
        }
    }

    /// Ends merges, so that the store can soon be closed.
    pub(in crate::storage) fn end_merges(&self) {
        if let Some(store) = self.store()
            && let Ok(engine) = store.generation.engine()
        {
            engine.end_merges();
        }
    }

    fn store(&self) -> Option<Arc<StoreShared>> {
        self.store.lock().upgrade()
    }
}

impl StoreShared {
    /// Refuses new values on a full disk, and all news once the engine's reserve is in danger.
    ///
    /// A short write stores the whole record again, with all its siblings. So the record must fit beside the records that
    /// are waiting for the disk, each once in the log and once in the engine.
    pub(super) fn check_space(&self, waiting: &Waiting, own: &Record, record: &Record) -> Result<(), StateError> {
        let mut new = record.versions().iter().filter(|version| !own.vector().covers(version.dot));
        let disk = self.log.monitor().state();
        let bytes = 2 * (waiting.writing_bytes + waiting.batch.bytes + own.size().max(record.size()));
        let is_refused = match disk.space {
            DiskSpace::Ok if disk.has_room_for(bytes as u64) => false,
            DiskSpace::Ok | DiskSpace::Low => new.any(|version| version.value.is_some()),
            DiskSpace::Critical => new.next().is_some(),
        };
        if is_refused { Err(StateError("its disk is full".to_owned())) } else { Ok(()) }
    }

    /// Whether three quarters of the reserve stay free after this record. Deletes need half of it.
    pub(super) fn has_reserve(&self, record: &Record) -> bool {
        let pending_bytes = {
            let waiting = self.waiting.lock();
            waiting.writing_bytes + waiting.batch.bytes
        };
        let disk = self.log.monitor();
        disk.state().free_bytes >= disk.reserve() / 4 * 3 + (pending_bytes + record.size()) as u64
    }

    pub(super) fn reserve_merge(&self) {
        let merge = self.generation.engine().map_or(0, Engine::merge_bytes);
        self.log.monitor().update(|measured| measured.needs(DiskUser::Ring).merge = merge);
    }

    /// Brings the engine to the disk, and purges the log up to there. Blocks.
    pub(super) fn purge_log(&self) -> Result<(), StateError> {
        if let Some(position) = self.generation.engine()?.flush()? {
            self.log.purge(position, Box::new(|_| ()));
        }
        Ok(())
    }
}
