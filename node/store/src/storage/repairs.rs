//! The checks and repairs that apply to the files of both keyspaces.

use std::path::{Path, PathBuf};

use muster_api::users::KeyspaceKind;

use super::Storage;
use crate::corruption::{CorruptFile, Remedy};
use crate::engine::Engine;
use crate::error::StateError;
use crate::files::json_file;
use crate::files::layout::FORMAT;
use crate::integrity::scrub::Scrub;
use crate::log::Log;
use crate::model::Position;
use crate::state::Generation;
use crate::values::{CorruptValue, RepairQueue, RepairRequest};

pub(super) const KEYSPACES: [KeyspaceKind; 2] = [KeyspaceKind::Kv, KeyspaceKind::Ring];

impl Storage {
    /// Lists the files that were found corrupt, truncated or missing, including findings from before a restart. Does no
    /// disk I/O.
    pub fn corrupt_files(&self) -> Vec<CorruptFile> {
        let mut files = self.deleted.lost.lock().clone();
        for keyspace in KEYSPACES {
            let marked = self.with_keyspace(keyspace, |log, engine| {
                Ok([log.corruption_marks().corrupt_files(), engine.corruption_marks().corrupt_files()])
            });
            for (path, reason, remedy) in marked.unwrap_or_default().into_iter().flatten() {
                let in_ring = keyspace == KeyspaceKind::Ring;
                // The ring applies its entries from memory, but `/kv` may have to read an entry that is not applied yet.
                let remedy = match remedy {
                    Remedy::PurgeLog(index) if !in_ring && !self.has_applied(index) => Remedy::Rebuild,
                    remedy => remedy,
                };
                files.push(CorruptFile { path: self.relative_path(&path), in_ring, reason, remedy });
            }
        }
        files
    }

    fn has_applied(&self, index: u64) -> bool {
        self.state.applied().is_some_and(|applied| applied.index >= index)
    }

    /// Waits until the state has applied all entries that the log of `/kv` holds now.
    pub async fn wait_until_log_is_applied(&self) {
        let last = self.with_keyspace(KeyspaceKind::Kv, |log, _| Ok(log.bounds().last)).unwrap_or_default();
        let index = |position: Option<Position>| position.map(|position| position.index);
        let _: Result<_, _> = self.state.subscribe_progress().wait_for(|it| index(it.applied) >= index(last)).await;
    }

    /// Returns a path relative to the data directory.
    pub fn relative_path(&self, path: &Path) -> String {
        path.strip_prefix(&self.dir).unwrap_or(path).display().to_string()
    }

    /// Removes the files that are intact again, or were deleted or replaced, from [`Self::corrupt_files`]. Blocks.
    pub fn recheck_corrupt_files(&self) -> Result<(), StateError> {
        for keyspace in KEYSPACES {
            self.with_keyspace(keyspace, |log, engine| {
                log.recheck_corrupt_files();
                engine.recheck_corrupt_files();
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Runs one step of the scrub of a keyspace. Blocks.
    pub fn scrub_step(&self, keyspace: KeyspaceKind, scrub: &mut Scrub) -> Result<Option<u64>, StateError> {
        match self.with_keyspace(keyspace, |log, engine| scrub.step(Some(log), engine))? {
            None if keyspace == KeyspaceKind::Kv => scrub.check_next_key_counter(&self.state().current_generation()),
            bytes => Ok(bytes),
        }
    }

    /// Like [`Self::scrub_step`], but verifies only the files of the state. Blocks.
    pub fn scrub_state_step(&self, keyspace: KeyspaceKind, scrub: &mut Scrub) -> Result<Option<u64>, StateError> {
        self.with_keyspace(keyspace, |_, engine| scrub.step(None, engine))
    }

    /// Flushes the state of a keyspace, and returns the index of the last entry that it contains. Blocks.
    pub fn flush_state(&self, keyspace: KeyspaceKind) -> Result<Option<u64>, StateError> {
        let flushed = match keyspace {
            KeyspaceKind::Kv => self.state.persist()?,
            KeyspaceKind::Ring => self.with_keyspace(keyspace, |_, engine| engine.flush())?,
        };
        Ok(flushed.map(|position| position.index))
    }

    /// Returns the index up to which the log of a keyspace has been purged.
    pub fn last_purged_index(&self, keyspace: KeyspaceKind) -> Result<Option<u64>, StateError> {
        self.with_keyspace(keyspace, |log, _| Ok(log.bounds().purged.map(|purged| purged.index)))
    }

    /// Starts purging the ring's log up to `index`, but not beyond the flushed records.
    pub fn purge_ring_log(&self, index: u64) -> Result<(), StateError> {
        self.with_keyspace(KeyspaceKind::Ring, |log, engine| {
            if let Some(flushed) = engine.flushed_position() {
                log.purge(Position { index: index.min(flushed.index), ..flushed }, Box::new(drop));
            }
            Ok(())
        })
    }

    /// See `Log::replace_corrupt_segment`.
    pub async fn replace_corrupt_log_segment(&self, keyspace: KeyspaceKind) -> Result<(), StateError> {
        let (done, replaced) = tokio::sync::oneshot::channel();
        self.with_keyspace(keyspace, |log, _| {
            log.replace_corrupt_segment(Box::new(move |result| drop(done.send(result))));
            Ok(())
        })?;
        replaced.await.map_err(|_| StateError::Closed)?.map_err(StateError::io)
    }

    /// Waits until a read asks for the repair of a value. Cancel-safe.
    pub async fn next_repair_request(&self) -> Option<RepairRequest> {
        self.repair_requests.lock().await.recv().await
    }

    /// See `Engine::find_corrupt_values`.
    pub fn find_corrupt_values(&self, keyspace: KeyspaceKind) -> Result<Vec<CorruptValue>, StateError> {
        self.with_keyspace(keyspace, |_, engine| engine.find_corrupt_values())
    }

    /// See `Engine::describe_unreadable_ranges`. The ring is sorted by hash, so it has no ranges to name.
    pub fn describe_unreadable_ranges(&self) -> Result<Vec<String>, StateError> {
        self.with_keyspace(KeyspaceKind::Kv, |_, engine| Ok(engine.describe_unreadable_ranges()))
    }

    /// See `crate::values::ValueLog::rewrite_value`.
    pub fn rewrite_value(&self, keyspace: KeyspaceKind, value: &CorruptValue, row: &[u8]) -> Result<bool, StateError> {
        self.with_keyspace(keyspace, |_, engine| engine.value_log().rewrite_value(value, row))
    }

    /// Rewrites the corrupt or missing metadata that this node also has in memory, and returns the paths of those
    /// files. Blocks.
    pub fn repair_metadata(&self) -> Result<Vec<PathBuf>, StateError> {
        let mut repaired = Vec::new();
        repaired.extend(json_file::rewrite_if_corrupt(&self.dir.join(FORMAT), &*self.format.file.lock())?);
        repaired.extend(self.state.repair_current_file()?);
        for keyspace in KEYSPACES {
            repaired.extend(self.with_keyspace(keyspace, |log, _| Ok(log.repair_control_file()))?);
        }
        repaired.extend(self.ring_space.with_files(|_, ring| ring.repair_current_file()).transpose()?.flatten());
        Ok(repaired)
    }

    /// Restores the length and the index of the value files that have lost them, and returns their paths. Blocks.
    pub fn restore_value_file_layouts(&self) -> Result<Vec<PathBuf>, StateError> {
        let mut repaired = Vec::new();
        for keyspace in KEYSPACES {
            repaired.extend(self.with_keyspace(keyspace, |_, engine| Ok(engine.value_log().restore_layouts()?))?);
        }
        Ok(repaired)
    }

    pub(super) fn connect_repair_queue(&self, keyspace: KeyspaceKind) -> Result<(), StateError> {
        self.with_keyspace(keyspace, |_, engine| {
            let requests = self.repair_sender.clone();
            engine.value_log().view().repair_queue.get_or_init(|| RepairQueue { keyspace, requests });
            Ok(())
        })
    }

    /// Calls `visit` with a keyspace's log and engine. Returns the default value if the ring's store is not open.
    pub(super) fn with_keyspace<T: Default>(
        &self,
        keyspace: KeyspaceKind,
        visit: impl FnOnce(&Log, &Engine) -> Result<T, StateError>,
    ) -> Result<T, StateError> {
        let visit = |log: &Log, generation: &Generation| visit(log, generation.engine()?);
        match keyspace {
            KeyspaceKind::Kv => visit(&self.log, &self.state.current_generation()),
            KeyspaceKind::Ring => self.ring_space.with_files(visit).unwrap_or_else(|| Ok(T::default())),
        }
    }
}
