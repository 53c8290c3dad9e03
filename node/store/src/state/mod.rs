//! The replicated state on disk: keys and their history, leases, the replicated configuration, the outcomes kept for
//! retries, and the applied position in the Raft log.
//!
//! ```text
//! apply(entry 7: put a) ──> one batch: row of a, position 7 ──> memtable ──> tables, some time later
//! persist()             ──> writes the tables now and returns position 7: the log can be purged up to there
//! get(a)                ──> the cache, then the engine; does not take the applier's lock
//! ```
//!
//! - Each batch records its log position. A crash loses only whole batches from the end, and the log replays them.
//! - The log is only purged up to the position that [`State::persist`] returned.
//! - Readers see a write completely or not at all.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use muster_ring_core::Layout;
use parking_lot::MutexGuard;
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_64;

use self::snapshot::{SnapshotView, SnapshotWriter, StagedSnapshot};
use crate::disk::{DiskSpace, DiskState};
use crate::engine::cache::Cache;
use crate::files::{Access, OpenError};
use crate::format::Format;
use crate::model::auth::users::Users;
use crate::model::lessor::Lessor;
use crate::model::quota::Owner;
use crate::model::{
    ClusterOperation, ClusterVersion, Command, Landmarks, Outcome, Position, ReadError, Versioned, Write,
};
use crate::options::StorageOptions;
use crate::rows;
use crate::threads::{Mutex, RwLock};

mod apply;
mod backup;
mod digest;
mod disk_reads;
mod generation;
mod history;
mod key_count;
mod key_ttls;
mod offline;
mod read;
mod reader;
mod renewals;
pub mod snapshot;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
#[cfg(test)]
pub(crate) mod tests;

use apply::{ApplierState, SessionUsage, Sessions};
pub use digest::{Agreement, Checkpoint, StateDigest};
pub(crate) use generation::{Generation, open_engine_read_only};
pub(crate) use history::EventBatch;
pub use history::{HistoryGuard, HistoryPosition};
pub use key_ttls::{KeyDeadline, start_of_deadline};
pub use offline::StateSummary;
use read::ClusterRows;
pub(crate) use read::read_applied_state;
pub(crate) use reader::ScanBudget;
pub use reader::{
    Attribution, Change, ChangeCursor, ChangeList, ChangeQuery, KeyRow, MAX_RESULTS, Reader, RevisionView,
};

use crate::engine::{Engine, READ_CACHE_DIVISOR, TableAccess};
use crate::error::StateError;
use crate::rows::{APPLIED, AppliedState, History, LANDMARKS, MEMBERSHIP};

/// How long the index of a part of the history stays in memory without use.
const KEY_INDEX_LIFETIME: Duration = Duration::from_secs(60);

/// The state machine's data on disk. Share it in an [`Arc`].
#[derive(Debug)]
pub struct State {
    dir: PathBuf,
    /// The format marker of the data directory that contains this state, if any.
    pub(crate) format: Option<Arc<Format>>,
    options: StorageOptions,
    cache: Cache,
    /// Who may renew which lease, see [`renewals`].
    allowed_renewals: Cache,
    current: RwLock<Arc<Generation>>,
    applier: Mutex<ApplierState>,
    /// Held while a generation is created for a snapshot, so that each generation gets a unique number.
    staging: Mutex<()>,
    /// Set while the cache may contain only part of a write. Readers must then read from an engine snapshot instead.
    avoid_cache: AtomicBool,
    lessor: Mutex<Lessor>,
    progress: watch::Sender<ApplyProgress>,
    /// See [`Self::newest_revision`].
    newest_revision: AtomicU64,
    configuration: watch::Sender<Arc<BTreeMap<String, String>>>,
    layout: watch::Sender<Arc<Layout>>,
    users: watch::Sender<Arc<Users>>,
    /// A copy of [`Sessions::usage`], which can be read without the applier's lock.
    session_usage: Mutex<SessionUsage>,
    /// The size limit of the history in bytes.
    history_limit: AtomicU64,
    history_guards: history::HistoryGuardCounts,
    /// Bytes written to the event log, plus bytes written by the engines of earlier generations.
    other_bytes_written: AtomicU64,
    applied_bytes: AtomicU64,
    partial_commits: AtomicU64,
    /// The state at the last request to compare the replicas, until the healer takes it.
    checkpoint: Mutex<Option<Checkpoint>>,
    /// The log index of that request, or 0 if none was applied since the start.
    checkpoint_index: watch::Sender<u64>,
    stopped_by_corruption: AtomicBool,
}

/// How far this node has applied the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ApplyProgress {
    /// The last applied entry.
    pub applied: Option<Position>,
    /// The revision of the last write.
    pub revision: u64,
    /// The highest log time of any applied entry, in milliseconds, or 0 if no entry had a log time.
    pub log_time_ms: u64,
    /// The range of revisions that the history covers.
    pub history: History,
    /// The number of keys with a TTL.
    pub key_ttls: u64,
}

/// A Raft log entry, in the form in which the state applies it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateEntry {
    /// The entry's position in the log.
    pub position: Position,
    /// The change that the entry makes.
    pub change: StateChange,
}

/// The effect of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateChange {
    /// No change, as for the blank entry of a new leader.
    Nothing,
    /// A new Raft membership, already encoded.
    Membership(Bytes),
    /// A batch of writes.
    Writes {
        /// The log time that the proposing leader assigned, in milliseconds.
        log_time_ms: u64,
        /// The writes, in the order in which they are applied.
        writes: Arc<[Write]>,
    },
}

impl StateEntry {
    /// Passes this entry to [`Landmarks::record_entry`], and returns whether it is a landmark.
    pub fn record_in(&self, landmarks: &mut Landmarks) -> bool {
        let mut run_id = None;
        if let StateChange::Writes { writes, .. } = &self.change
            && let [Write { command: Command::Cluster(ClusterOperation::IdentifyLeader(id)), .. }, ..] = &writes[..]
        {
            run_id = Some(*id);
        }
        landmarks.record_entry(self.position, run_id, || match &self.change {
            StateChange::Nothing => 0,
            StateChange::Membership(membership) => xxh3_64(membership),
            StateChange::Writes { writes, .. } => xxh3_64(&postcard::to_vec(&writes[..]).unwrap_or_default()),
        })
    }
}

impl StateChange {
    /// Returns the total size of the keys, values and other variable-length data in the change.
    pub fn size(&self) -> usize {
        match self {
            Self::Nothing => 0,
            Self::Membership(bytes) => bytes.len(),
            Self::Writes { writes, .. } => writes.iter().map(|write| write.command.size()).sum(),
        }
    }
}

impl State {
    /// Opens the state in `dir`, or creates an empty one.
    pub fn open(dir: &Path, options: &StorageOptions) -> Result<Self, OpenError> {
        let generation = Generation::open_current(dir, options)?;
        #[cfg(simulated)]
        muster_cluster::world::disk::synced(dir).map_err(|error| OpenError::io("sync", dir, error))?;
        let applied = read_applied_state(&generation)?;
        generation.engine()?.event_log().open(applied.history, Access::ReadWrite)?;
        Ok(Self::from_generation(dir, generation, applied, options)?)
    }

    /// Returns a temporary copy of the state without its history, to which the caller can apply entries that this state
    /// must not apply. Its files are deleted once it and its readers are dropped, or else at the next start. Blocks.
    pub fn make_scratch_copy(&self) -> Result<Self, StateError> {
        let mut view = self.snapshot_view()?;
        view.omit_history()?;
        let (mut reader, mut writer) = (view.start_reading()?, self.receive_snapshot()?);
        while let Some(frame) = reader.next_frame()? {
            writer.write_frame(&frame)?;
        }
        let generation = writer.finish()?.generation;
        let applied = read_applied_state(&generation)?;
        Self::from_generation(&self.dir, generation, applied, &self.options)
    }

    fn from_generation(
        dir: &Path,
        generation: Generation,
        applied: AppliedState,
        options: &StorageOptions,
    ) -> Result<Self, StateError> {
        generation.engine()?.set_initial_position(applied.position);
        let lessor = read::load_lessor(&generation)?;
        let sessions = Sessions::load(&generation)?;
        let ClusterRows { configuration, layout, users } = ClusterRows::read_latest(&generation)?;
        let progress = to_apply_progress(&applied);
        let cache_bytes = Engine::row_cache_bytes(options.cache_bytes) - options.cache_bytes / READ_CACHE_DIVISOR;
        let renewal_bytes = cache_bytes / renewals::CACHE_DIVISOR;
        Ok(Self {
            dir: dir.to_owned(),
            format: None,
            options: options.clone(),
            cache: Cache::new(cache_bytes - renewal_bytes, options.thresholds.medium_row_bytes),
            allowed_renewals: Cache::new(renewal_bytes, usize::MAX),
            current: RwLock::new(Arc::new(generation)),
            avoid_cache: AtomicBool::new(applied.is_write_partially_applied()),
            lessor: Mutex::new(lessor),
            staging: Mutex::new(()),
            session_usage: Mutex::new(sessions.usage()),
            applier: Mutex::new(ApplierState::new(applied, sessions)),
            newest_revision: AtomicU64::new(progress.revision),
            progress: watch::Sender::new(progress),
            configuration: watch::Sender::new(Arc::new(configuration)),
            layout: watch::Sender::new(Arc::new(layout)),
            users: watch::Sender::new(Arc::new(users)),
            history_limit: AtomicU64::new(u64::MAX),
            history_guards: Arc::default(),
            other_bytes_written: AtomicU64::new(0),
            applied_bytes: AtomicU64::new(0),
            partial_commits: AtomicU64::new(0),
            checkpoint: Mutex::default(),
            stopped_by_corruption: AtomicBool::new(false),
            checkpoint_index: watch::Sender::new(0),
        })
    }

    /// Returns a key's value and a revision. The result reflects every write up to that revision. Blocks.
    pub fn get(&self, key: &[u8]) -> Result<(Option<Versioned>, u64), ReadError> {
        // Call `current_generation` inside the closure, which runs after the cache miss. If it were called earlier, a
        // snapshot could be installed in between, and a row of the old state would enter the cache.
        let read = || read::read_row(&self.current_generation(), &rows::row_name(rows::KEY, key));
        if let Some((found, revision)) = self.get_through_cache(key, read)? {
            return Ok((Some(found), revision));
        }
        // A missing key has no revision of its own, so read the key again from a snapshot, and return the snapshot's
        // revision.
        let reader = self.reader_with(TableAccess::Caching)?;
        Ok((reader.get(key, None)?, reader.revision()))
    }

    /// Like [`Self::get`], but never touches the disk. Unlike [`Self::get_if_cached`], it also knows keys that were
    /// recently found to be absent.
    pub fn get_if_in_memory(&self, key: &[u8]) -> Result<Option<(Option<Versioned>, u64)>, StateError> {
        if let Some((found, revision)) = self.get_if_cached(key)? {
            return Ok(Some((Some(found), revision)));
        }
        Ok(self.read_if_in_memory(|reader| Ok((reader.get(key, None)?, reader.revision()))))
    }

    /// Like [`Self::get`], but never touches the disk. Returns `None` on a cache miss.
    pub fn get_if_cached(&self, key: &[u8]) -> Result<Option<(Versioned, u64)>, StateError> {
        self.get_through_cache(key, || Ok(None))
    }

    fn get_through_cache(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, StateError>,
    ) -> Result<Option<(Versioned, u64)>, StateError> {
        // Note the current revision before reading the key, so that the result reflects all writes up to that revision.
        let revision = self.progress.borrow().revision;
        // Call `may_use_cache` again after the lookup, because the applier may have begun a multi-key update in the
        // meantime.
        if self.may_use_cache()
            && let Some(row) = self.cache.get_or_read(key, read)?
            && self.may_use_cache()
        {
            let found = rows::parse_key_row(&row).ok_or_else(|| self.current_generation().corrupt_row_error(key))?;
            let revision = revision.max(found.modify_revision);
            return Ok(Some((found, revision)));
        }
        Ok(None)
    }

    fn may_use_cache(&self) -> bool {
        !self.avoid_cache.load(Ordering::SeqCst)
    }

    /// Returns a consistent snapshot for reads, without copying any data. Blocks.
    pub fn reader(&self) -> Result<Reader, ReadError> {
        self.reader_with(TableAccess::Direct)
    }

    fn reader_with(&self, access: TableAccess) -> Result<Reader, ReadError> {
        let oldest = self.progress.borrow().history.oldest_readable_revision();
        let hold = self.hold_history(oldest);
        Reader::new(self.current_generation(), hold, access)
    }

    /// Blocks the applier until the result is dropped. Tests use it in place of a long entry.
    pub fn pause_applier(&self) -> impl Sized {
        self.applier.lock()
    }

    /// Locks the lessor, which tracks granted leases. A lease is added to the lessor before
    /// [`Self::subscribe_progress`] reports the entry that granted it.
    pub fn lock_lessor(&self) -> MutexGuard<'_, Lessor> {
        self.lessor.lock()
    }

    /// Subscribes to the applied position, which advances only after the entries are visible to readers.
    pub fn subscribe_progress(&self) -> watch::Receiver<ApplyProgress> {
        self.progress.subscribe()
    }

    /// Returns a revision that includes all that any reader has seen so far. Unlike the applied position, it advances
    /// just before the entries become visible, so it may not be readable yet.
    pub fn newest_revision(&self) -> u64 {
        self.newest_revision.load(Ordering::SeqCst)
    }

    /// Returns a number that changes whenever a snapshot replaces the state's files.
    pub fn generation_number(&self) -> u64 {
        self.current_generation().number
    }

    /// Returns the last applied entry.
    pub fn applied(&self) -> Option<Position> {
        self.progress.borrow().applied
    }

    /// Subscribes to the replicated configuration.
    pub fn subscribe_configuration(&self) -> watch::Receiver<Arc<BTreeMap<String, String>>> {
        self.configuration.subscribe()
    }

    /// Returns the cluster version.
    fn cluster_version(&self) -> ClusterVersion {
        ClusterVersion::from_configuration(&self.configuration.borrow())
    }

    /// Subscribes to the layout of the ring. A new layout cannot be published while a receiver borrows the current one.
    pub fn subscribe_layout(&self) -> watch::Receiver<Arc<Layout>> {
        self.layout.subscribe()
    }

    /// Subscribes to the users and roles. A change is published before any later write becomes visible to readers.
    pub fn subscribe_users(&self) -> watch::Receiver<Arc<Users>> {
        self.users.subscribe()
    }

    /// Returns the number of sessions.
    pub fn session_count(&self) -> usize {
        self.session_usage.lock().count
    }

    /// Returns the memory of the sessions in bytes, and their largest owner if they use half of their limit.
    pub fn session_usage(&self) -> (usize, Option<Owner>) {
        let usage = self.session_usage.lock();
        (usage.bytes, usage.largest_owner.clone())
    }

    /// Returns the membership that was applied last.
    pub fn read_membership(&self) -> Result<Option<Bytes>, StateError> {
        read::read_row(&self.current_generation(), MEMBERSHIP)
    }

    /// Returns the last applied entry, and the landmarks up to it. Blocks.
    pub fn read_landmarks(&self) -> Result<(Option<Position>, Landmarks), StateError> {
        let generation = self.current_generation();
        let snapshot = generation.engine()?.snapshot();
        let applied = read::parse_applied_or_default(&generation, snapshot.get(APPLIED)?)?;
        Ok((applied.position, read::decode_row_or_default(&generation, &snapshot, LANDMARKS)?))
    }

    /// Applies entries only if doing so cannot block, and then takes a few microseconds per write. If applying might
    /// block, applies nothing and returns `None`.
    pub fn try_apply_nonblocking(&self, entries: &[StateEntry]) -> Option<Result<Vec<Vec<Outcome>>, StateError>> {
        let generation = self.current_generation();
        let engine = generation.engine().ok()?;
        let has_large_write = entries.iter().any(|entry| match &entry.change {
            StateChange::Writes { writes, .. } => writes
                .iter()
                .any(|write| engine.value_log().should_store_row_of_len(write.command.size() + rows::HEADER_BYTES)),
            StateChange::Nothing | StateChange::Membership(_) => false,
        });
        if !engine.can_commit_without_blocking() || has_large_write || self.applier.is_locked() {
            return None;
        }
        Some(self.apply(entries))
    }

    /// Flushes the applied entries to disk, and returns the position up to which they are durable. Blocks.
    pub fn persist(&self) -> Result<Option<Position>, StateError> {
        self.healthy_generation()?.engine()?.flush()
    }

    /// Returns the current generation for a flush. Fails if the applier is poisoned, so that a partially applied entry is
    /// not purged from the log.
    fn healthy_generation(&self) -> Result<Arc<Generation>, StateError> {
        let _applier = self.lock_applier()?;
        Ok(self.current_generation())
    }

    /// Returns the last position that is known to be durable.
    pub fn persisted_position(&self) -> Option<Position> {
        self.current_generation().engine().ok()?.flushed_position()
    }

    /// Returns a consistent view of the whole state for sending to other nodes, without copying any data. Blocks while
    /// a batch is being applied.
    pub fn snapshot_view(&self) -> Result<SnapshotView, StateError> {
        // Hold the applier's lock, so that the view matches the applied position.
        let applier = self.lock_applier()?;
        let generation = self.current_generation();
        let snapshot = generation.engine()?.snapshot();
        let membership = snapshot.get(MEMBERSHIP)?;
        let events = generation.engine()?.event_log().view();
        let history = (applier.applied.history.oldest_watchable_revision(), events);
        let applied = applier.applied.clone();
        Ok(SnapshotView { generation, snapshot, history, applied, membership, version: self.cluster_version() })
    }

    /// Starts receiving a snapshot into a new generation. Dropping the writer discards the generation. Blocks briefly.
    pub fn receive_snapshot(&self) -> Result<SnapshotWriter, StateError> {
        SnapshotWriter::new(self.create_staging_generation()?)
    }

    /// Creates an empty generation next to the current generation.
    fn create_staging_generation(&self) -> Result<Generation, StateError> {
        let _staging = self.staging.lock();
        // Pick a number above the current generation and every generation that is still on disk.
        let mut highest = self.current_generation().number;
        if let Ok(entries) = std::fs::read_dir(&self.dir) {
            for entry in entries.flatten() {
                if let Some(Ok(number)) = entry.file_name().to_str().map(str::parse::<u64>) {
                    highest = highest.max(number);
                }
            }
        }
        Ok(Generation::create_staged(&self.dir, highest + 1, &self.options)?)
    }

    /// Replaces the state with a received snapshot. Reads in progress finish on the old generation. Blocks.
    pub fn install_snapshot(&self, staged: StagedSnapshot) -> Result<(), StateError> {
        self.replace_generation(&mut *self.lock_applier()?, staged.generation)
    }

    fn replace_generation(&self, applier: &mut ApplierState, generation: Generation) -> Result<(), StateError> {
        // Read the new generation's sessions, leases and settings first, so that a read error leaves the old generation
        // in use.
        let applied = read_applied_state(&generation)?;
        let progress = to_apply_progress(&applied);
        let sessions = Sessions::load(&generation)?;
        let cluster = ClusterRows::read_latest(&generation)?;
        let lessor = read::load_lessor(&generation)?;
        self.upgrade_data_format(ClusterVersion::from_configuration(&cluster.configuration))?;
        // Make the new generation current on disk. On an error the old engine stays in use, so let that engine convert
        // the error and record whether the disk is full.
        let current = self.current_generation();
        if let Some(queue) = current.engine()?.value_log().view().repair_queue.get() {
            generation.engine()?.value_log().view().repair_queue.get_or_init(|| queue.clone());
        }
        generation.make_current(&self.dir).map_err(|error| match current.engine() {
            Ok(engine) => engine.convert_error(error),
            Err(closed) => closed,
        })?;
        generation.engine()?.set_initial_position(applied.position);
        // Publish the users first, so that no request reads the new keys with the old permissions.
        self.users.send_replace(Arc::new(cluster.users.clone()));
        self.newest_revision.store(applied.revision, Ordering::SeqCst);
        // Make the new generation current in memory. Readers bypass the cache until it has been cleared.
        self.avoid_cache.store(true, Ordering::SeqCst);
        let old = {
            let mut current = self.current.write();
            self.other_bytes_written.fetch_add(current.engine().map_or(0, Engine::bytes_written), Ordering::Relaxed);
            std::mem::replace(&mut *current, Arc::new(generation))
        };
        // Clearing the cache also keeps reads that are in progress on the old generation from inserting their rows
        // afterwards.
        self.cache.clear();
        self.allowed_renewals.clear();
        self.avoid_cache.store(applied.is_write_partially_applied(), Ordering::SeqCst);
        *self.lock_lessor() = lessor;
        // The old generation is deleted once its last reader has finished.
        old.engine()?.stop_table_merges();
        old.delete_on_drop();
        drop(old);
        #[cfg(simulated)]
        muster_cluster::world::disk::synced(&self.dir).map_err(StateError::io)?;
        // Announce the new position only now that readers can see its data.
        self.progress.send_replace(progress);
        *self.session_usage.lock() = sessions.usage();
        *applier = ApplierState::new(applied, sessions);
        self.publish_cluster_rows(cluster);
        Ok(())
    }

    /// Raises the format of the data directory, so that releases that do not support `version` refuse to open it. Call
    /// this before the state is changed to that cluster version.
    fn upgrade_data_format(&self, version: ClusterVersion) -> Result<(), StateError> {
        if version > ClusterVersion::newest() {
            return Err(StateError::UnsupportedVersion(version));
        }
        let Some(format) = &self.format else { return Ok(()) };
        format.upgrade_to_version(version).map_err(StateError::Open)
    }

    fn publish_cluster_rows(&self, ClusterRows { configuration, layout, users }: ClusterRows) {
        // Keep the current copy if it is equal, because its roles have built their indexes.
        if **self.users.borrow() != users {
            self.users.send_replace(Arc::new(users));
        }
        self.configuration.send_replace(Arc::new(configuration));
        if layout.version != self.layout.borrow().version {
            self.layout.send_replace(Arc::new(layout));
        }
    }

    /// Frees memory and disk space: flushes the memtable if nothing was applied since the last call, and merges tables that
    /// contain enough garbage. Call it every few seconds. Blocks.
    pub(crate) fn reclaim_space(&self, disk: DiskState) -> Result<(), StateError> {
        let generation = self.healthy_generation()?;
        generation.engine()?.event_log().drop_key_indexes_unused_for(KEY_INDEX_LIFETIME);
        if disk.space != DiskSpace::Ok {
            generation.sync_directories()?;
        }
        generation.engine()?.reclaim_space(disk)
    }

    /// Deletes this node's history, except for its last segment, and collects the garbage of the value log. This makes
    /// room for a snapshot. Blocks.
    pub fn drop_history(&self, disk: DiskState) -> Result<(), StateError> {
        let applier = self.lock_applier()?;
        let generation = self.current_generation();
        let next_revision = applier.applied.revision + 1;
        self.truncate_history(applier, Some(next_revision), None)?;
        generation.engine()?.collect_all_value_garbage(disk)
    }

    pub(crate) fn sync_directories(&self) -> Result<(), StateError> {
        self.current_generation().sync_directories()
    }

    /// Frees all garbage now, including the history that was already compacted in `earlier`. Blocks.
    pub(crate) fn defragment(&self, earlier: &ApplyProgress, disk: DiskState) -> Result<(), StateError> {
        self.delete_old_history(earlier)?;
        self.healthy_generation()?.engine()?.defragment(disk)
    }

    /// Estimates how much of [`Self::disk_usage_bytes`] is garbage. Does no disk I/O.
    pub fn garbage_bytes(&self) -> u64 {
        self.current_generation().engine().map_or(0, Engine::garbage_bytes)
    }

    /// Frees the space of values in the value log that are no longer referenced. Call it every few seconds.
    pub fn collect_value_garbage(&self, disk: DiskState) -> Result<(), StateError> {
        self.current_generation().engine()?.collect_value_garbage(disk)
    }

    /// Aborts any running merge and prevents new ones, so that the state can be closed quickly.
    pub(crate) fn stop_table_merges(&self) {
        if let Ok(engine) = self.current_generation().engine() {
            engine.stop_table_merges();
        }
    }

    /// Returns whether a write failed because the disk was full. The engine is then read-only. When the engine is
    /// reopened, the log replays the missing entries.
    pub fn ran_out_of_space(&self) -> bool {
        self.current_generation().engine().is_ok_and(Engine::ran_out_of_space)
    }

    /// Returns whether an entry could not be applied because it needs corrupt data.
    pub fn is_stopped_by_corruption(&self) -> bool {
        self.stopped_by_corruption.load(Ordering::Relaxed)
    }

    /// Returns the value that `revision` wrote to `key`, or `None` if this node has no intact copy of it. The cache may
    /// have one even if the disk does not. Blocks.
    pub fn read_intact_copy(&self, key: &[u8], revision: u64) -> Result<Option<Bytes>, ReadError> {
        match self.get_if_cached(key)? {
            Some((found, _)) if found.modify_revision == revision => Ok(Some(found.value)),
            Some(_) | None => self.reader()?.get_if_intact(key, revision),
        }
    }

    /// Rewrites the file `current` if it is corrupt or missing, and returns its path in that case. Blocks.
    pub(crate) fn repair_current_file(&self) -> Result<Option<PathBuf>, OpenError> {
        // Installing a snapshot writes the same file under this lock.
        let _applier = self.lock_applier()?;
        self.current_generation().repair_current_file()
    }

    /// Returns the size of the tables and the value log in bytes, excluding values that only the history needs.
    pub fn disk_usage_bytes(&self) -> u64 {
        self.current_generation()
            .engine()
            .map_or(0, |engine| engine.disk_usage_bytes().saturating_sub(engine.event_log().pinned_bytes()))
    }

    /// Returns the size in bytes from which new rows go into the value log.
    pub fn value_log_threshold(&self) -> usize {
        self.current_generation().engine().map_or(0, |engine| engine.value_log().min_row_bytes())
    }

    /// Returns the number of bytes written to disk since the state was opened.
    pub(crate) fn bytes_written(&self) -> u64 {
        let current = self.current.read();
        self.other_bytes_written.load(Ordering::Relaxed) + current.engine().map_or(0, Engine::bytes_written)
    }

    /// Returns the total size of the keys and values applied since the state was opened.
    pub(crate) fn applied_bytes(&self) -> u64 {
        self.applied_bytes.load(Ordering::Relaxed)
    }

    /// Returns how many batches were committed in the middle of an entry. It rises while a large delete is applied.
    pub fn partial_commits(&self) -> u64 {
        self.partial_commits.load(Ordering::Relaxed)
    }

    /// Returns the free space that the next merge needs, since the old tables are deleted only afterwards. Returns 0
    /// while a merge is running or if the engine has run out of space.
    pub(crate) fn space_needed_for_merge(&self) -> u64 {
        self.current_generation().engine().map_or(0, Engine::space_needed_for_merge)
    }

    pub(crate) fn current_generation(&self) -> Arc<Generation> {
        // The lock is held only for the clone, and is write-locked only to replace the generation.
        self.current.read().clone()
    }

    /// Locks the applier. Fails if an earlier batch was only partially applied, because the in-memory position is then
    /// wrong and must not be persisted or sent.
    fn lock_applier(&self) -> Result<MutexGuard<'_, ApplierState>, StateError> {
        let applier = self.applier.lock();
        if applier.poisoned {
            return Err(StateError::Poisoned(self.dir.clone()));
        }
        Ok(applier)
    }
}

impl Drop for State {
    /// Flushes the state, so that the next start has nothing to replay.
    fn drop(&mut self) {
        if !self.ran_out_of_space()
            && let Err(error) = self.persist()
        {
            log::warn!(
                error:%;
                "failed to flush the state on close; the missing entries will be replayed from the log: {error}"
            );
        }
    }
}

fn to_apply_progress(applied: &AppliedState) -> ApplyProgress {
    ApplyProgress {
        applied: applied.position,
        revision: applied.revision,
        log_time_ms: applied.log_time_ms,
        history: applied.history,
        key_ttls: applied.key_ttls,
    }
}
