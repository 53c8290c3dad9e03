//! The checks and repairs that apply to the files of both keyspaces.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use muster_api::users::KeyspaceKind;

use super::corruption::MISORDERED_TABLES;
use super::layout::{FORMAT, LOCK, LOG, RING, STATE};
use super::log::Log;
use super::ring::{RingKey, RingMember};
use super::scrub::{Scrub, ScrubCursor};
use super::state::{
    CorruptValue, DROPPED, Engine, Generation, RepairQueue, RepairRequest, StateError, open_engine_read_only,
};
use super::{
    CorruptFile, OpenError, Position, Remedy, Storage, check_state_covers_purged_entries, json_file, read_format,
};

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

    /// Lists the keyspaces whose tables an earlier release has misordered. Does no disk I/O.
    ///
    /// They are not among [`Self::corrupt_files`], because all their data can be read and their log is intact. So the node
    /// still counts toward quorums, which matters because its peers are often affected too.
    pub(crate) fn misordered_tables(&self) -> Vec<CorruptFile> {
        let mut found = Vec::new();
        for (keyspace, path) in KEYSPACES.into_iter().zip([STATE, RING]) {
            if self.with_keyspace(keyspace, |_, engine| Ok(engine.has_misordered_tables())) == Ok(true) {
                found.push(CorruptFile {
                    path: path.to_owned(),
                    in_ring: keyspace == KeyspaceKind::Ring,
                    reason: MISORDERED_TABLES.to_owned(),
                    remedy: Remedy::Rebuild,
                });
            }
        }
        found
    }

    fn has_applied(&self, index: u64) -> bool {
        self.state.applied().is_some_and(|applied| applied.index >= index)
    }

    /// Waits until the state has applied all entries that the log of `/kv` holds now.
    pub(crate) async fn wait_until_log_is_applied(&self) {
        let last = self.with_keyspace(KeyspaceKind::Kv, |log, _| Ok(log.bounds().last)).unwrap_or_default();
        let index = |position: Option<Position>| position.map(|position| position.index);
        let _: Result<_, _> = self.state.subscribe_progress().wait_for(|it| index(it.applied) >= index(last)).await;
    }

    /// Returns a path relative to the data directory.
    pub(crate) fn relative_path(&self, path: &Path) -> String {
        path.strip_prefix(&self.dir).unwrap_or(path).display().to_string()
    }

    /// Removes the files that are intact again, or were deleted or replaced, from [`Self::corrupt_files`]. Blocks.
    pub(crate) fn recheck_corrupt_files(&self) -> Result<(), StateError> {
        for keyspace in KEYSPACES {
            self.with_keyspace(keyspace, |log, engine| {
                log.recheck_corrupt_files();
                engine.recheck_corrupt_files();
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Runs one [step](Scrub::step) of the scrub of a keyspace. Blocks.
    pub(crate) fn scrub_step(&self, keyspace: KeyspaceKind, scrub: &mut Scrub) -> Result<Option<u64>, StateError> {
        match self.with_keyspace(keyspace, |log, engine| scrub.step(Some(log), engine))? {
            None if keyspace == KeyspaceKind::Kv => scrub.check_next_key_counter(&self.state().current_generation()),
            bytes => Ok(bytes),
        }
    }

    /// Like [`Self::scrub_step`], but verifies only the files of the state. Blocks.
    pub(crate) fn scrub_state_step(
        &self,
        keyspace: KeyspaceKind,
        scrub: &mut Scrub,
    ) -> Result<Option<u64>, StateError> {
        self.with_keyspace(keyspace, |_, engine| scrub.step(None, engine))
    }

    /// Flushes the state of a keyspace, and returns the index of the last entry that it contains. Blocks.
    pub(crate) fn flush_state(&self, keyspace: KeyspaceKind) -> Result<Option<u64>, StateError> {
        let flushed = match keyspace {
            KeyspaceKind::Kv => self.state.persist()?,
            KeyspaceKind::Ring => self.with_keyspace(keyspace, |_, engine| engine.flush())?,
        };
        Ok(flushed.map(|position| position.index))
    }

    /// Returns the index up to which the log of a keyspace has been purged.
    pub(crate) fn last_purged_index(&self, keyspace: KeyspaceKind) -> Result<Option<u64>, StateError> {
        self.with_keyspace(keyspace, |log, _| Ok(log.bounds().purged.map(|purged| purged.index)))
    }

    /// Starts purging the ring's log up to `index`, but not beyond the flushed records.
    pub(crate) fn purge_ring_log(&self, index: u64) -> Result<(), StateError> {
        self.with_keyspace(KeyspaceKind::Ring, |log, engine| {
            if let Some(flushed) = engine.flushed_position() {
                log.purge(Position { index: index.min(flushed.index), ..flushed }, Box::new(drop));
            }
            Ok(())
        })
    }

    /// See [`Log::replace_corrupt_segment`].
    pub(crate) async fn replace_corrupt_log_segment(&self, keyspace: KeyspaceKind) -> Result<(), StateError> {
        let (done, replaced) = tokio::sync::oneshot::channel();
        self.with_keyspace(keyspace, |log, _| {
            log.replace_corrupt_segment(Box::new(move |result| drop(done.send(result))));
            Ok(())
        })?;
        replaced.await.map_err(|_| StateError::Closed)?.map_err(StateError::io)
    }

    /// Waits until a read asks for the repair of a value. Cancel-safe.
    pub(crate) async fn next_repair_request(&self) -> Option<RepairRequest> {
        self.repair_requests.lock().await.recv().await
    }

    /// See [`Engine::find_corrupt_values`].
    pub(crate) fn find_corrupt_values(&self, keyspace: KeyspaceKind) -> Result<Vec<CorruptValue>, StateError> {
        self.with_keyspace(keyspace, |_, engine| engine.find_corrupt_values())
    }

    /// See [`Engine::describe_unreadable_ranges`]. The ring is sorted by hash, so it has no ranges to name.
    pub(crate) fn describe_unreadable_ranges(&self) -> Result<Vec<String>, StateError> {
        self.with_keyspace(KeyspaceKind::Kv, |_, engine| Ok(engine.describe_unreadable_ranges()))
    }

    /// See [`Engine::rewrite_value`].
    pub(crate) fn rewrite_value(
        &self,
        keyspace: KeyspaceKind,
        value: &CorruptValue,
        row: &[u8],
    ) -> Result<bool, StateError> {
        self.with_keyspace(keyspace, |_, engine| engine.rewrite_value(value, row))
    }

    /// Rewrites the corrupt or missing metadata that this node also has in memory, and returns the paths of those
    /// files. Blocks.
    pub(crate) fn repair_metadata(&self) -> Result<Vec<PathBuf>, StateError> {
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
    pub(crate) fn restore_value_file_layouts(&self) -> Result<Vec<PathBuf>, StateError> {
        let mut repaired = Vec::new();
        for keyspace in KEYSPACES {
            repaired.extend(self.with_keyspace(keyspace, |_, engine| Ok(engine.value_log().restore_layouts()?))?);
        }
        Ok(repaired)
    }

    pub(super) fn connect_repair_queue(&self, keyspace: KeyspaceKind) -> Result<(), StateError> {
        self.with_keyspace(keyspace, |_, engine| {
            let requests = self.repair_sender.clone();
            engine.corruption_marks().repair_queue.get_or_init(|| RepairQueue { keyspace, requests });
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

/// Verifies the data directory of a stopped node without changing it, and returns a description of each problem.
/// `has_ring` says whether the node must have ring data. Blocks.
///
/// # Errors
/// When the directory cannot be checked at all, for example because a node is using it.
pub(crate) fn verify_offline(dir: &Path, has_ring: bool) -> Result<Vec<String>, OpenError> {
    // A copy of a data directory may lack the lock file.
    let lock = File::open(dir.join(LOCK));
    if let Ok(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock_shared) {
        return Err(OpenError::locked(dir));
    }
    let mut problems = Vec::new();
    match read_format(dir) {
        Ok(Some(_)) => {}
        Ok(None) => problems.push(format!("{}: the file is missing", dir.join(FORMAT).display())),
        Err(OpenError::Corrupt(problem)) => problems.push(problem),
        Err(error) => return Err(error),
    }
    verify_keyspace_offline(dir, KeyspaceKind::Kv, &mut problems);
    let ring = dir.join(RING);
    if has_ring || ring.join(LOG).exists() {
        match RingMember::read(&ring) {
            Ok(Some(_)) => {}
            Ok(None) => problems.push(format!("{}: member.json is missing", ring.display())),
            Err(error) => problems.push(error.to_string()),
        }
        verify_keyspace_offline(&ring, KeyspaceKind::Ring, &mut problems);
    }
    Ok(problems)
}

fn verify_keyspace_offline(dir: &Path, keyspace: KeyspaceKind, problems: &mut Vec<String>) {
    let purged = Log::verify_offline(&dir.join(LOG)).unwrap_or_else(|error| {
        problems.push(error.to_string());
        None
    });
    match verify_state_offline(dir, keyspace) {
        Ok(state) => {
            problems
                .extend(check_state_covers_purged_entries(dir, purged, state.applied).err().map(|it| it.to_string()));
            problems.extend(state.problems);
            if state.has_misordered_tables {
                problems.push(format!("{}: {MISORDERED_TABLES}", dir.join(STATE).display()));
            }
        }
        Err(error) => problems.push(error.to_string()),
    }
}

/// The result of [`verify_state_offline`].
pub(super) struct VerifiedState {
    pub(super) applied: Option<Position>,
    pub(super) is_dropped: bool,
    has_misordered_tables: bool,
    pub(super) problems: Vec<String>,
    /// The errors that left some data unchecked. They are among the problems too.
    pub(super) errors: Vec<StateError>,
}

/// Verifies the state of the keyspace in `dir` without changing it. Blocks.
pub(super) fn verify_state_offline(dir: &Path, keyspace: KeyspaceKind) -> Result<VerifiedState, OpenError> {
    // In Muster's image, the temporary directory is on the data volume, which may be mounted read-only.
    let scratch = tempfile::tempdir().or_else(|_| tempfile::tempdir_in("/dev/shm"));
    let scratch = scratch.map_err(|error| OpenError::io("create a directory in", &std::env::temp_dir(), error))?;
    let (engine, applied) = open_engine_read_only(&dir.join(STATE), scratch.path())?;
    let is_dropped = engine.get(DROPPED)?.is_some();

    let (mut problems, mut errors) = (Vec::new(), Vec::new());
    let mut scrub = Scrub::resume(ScrubCursor::default());
    while let Some(step) = scrub.step(None, &engine).transpose() {
        if let Err(error) = step {
            problems.push(format!("some data could not be checked: {error}"));
            errors.push(error);
        }
    }
    for (path, reason, _) in engine.corruption_marks().corrupt_files() {
        problems.push(format!("{} is corrupt: {reason}", path.display()));
    }
    if keyspace == KeyspaceKind::Kv {
        problems.extend(engine.describe_unreadable_ranges().iter().map(|range| format!("{range} cannot be read")));
    }
    // If the keys cannot be listed, the scrub has already reported the reason.
    for value in engine.find_corrupt_values().unwrap_or_default() {
        let which = if value.replaced_at.is_some() { "an old value" } else { "the value" };
        problems.push(format!("{which} of {} is corrupt", value.describe_key(keyspace)));
    }
    let has_misordered_tables = engine.has_misordered_tables();
    Ok(VerifiedState { applied: applied.position, is_dropped, has_misordered_tables, problems, errors })
}

impl CorruptValue {
    /// Returns the key as it appears in a URL, such as `/kv/greeting`.
    pub(crate) fn describe_key(&self, keyspace: KeyspaceKind) -> String {
        match keyspace {
            KeyspaceKind::Kv => format!("/kv/{}", self.key.escape_ascii()),
            KeyspaceKind::Ring => format!("/d/{}", RingKey::from(self).key().escape_ascii()),
        }
    }
}
