//! The state on disk: keys, their history, leases, the replicated configuration, outcomes for retries, and the position in the log.
//!
//! ```text
//! apply(entry 7: put a) ──> one batch: row of a, position 7 ──> engine's memory ──> tables, some time later
//! persist()             ──> writes the tables now and returns position 7: the log can be purged up to there
//! get(a)                ──> cache, else engine; beside the applier and without its lock
//! ```
//!
//! - A batch contains its position in the log, and a crash loses whole batches from the end. The log replays them.
//! - The log is only purged up to the position that [`State::persist`] returned.
//! - Readers see a write completely or not at all.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use muster_ring_core::Layout;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::watch;

use super::corruption::ASK_DOCTOR;
use super::snapshot::{SnapshotSize, SnapshotView, SnapshotWriter, StagedSnapshot};
use super::{DiskSpace, DiskState, Format, OpenError, Position};
use crate::model::backup::Item;
use crate::model::lessor::Lessor;
use crate::model::users::Users;
use crate::model::{ClusterVersion, Outcome, ReadError, Versioned, Write};

mod apply;
mod cache;
mod engine;
mod event_log;
mod garbage;
mod generation;
mod history;
mod intact;
mod key_count;
mod pace;
mod read;
mod reader;
mod record;
mod room;
mod rows;
mod sessions;
mod times;
mod values;
mod view;

#[cfg(test)]
mod flips;
#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzz;
#[cfg(test)]
mod tests;

use apply::{Applier, ApplierState};
pub(super) use cache::Cache;
pub(super) use engine::{Engine, RowIter, Snapshot};
pub(super) use event_log::{Contents, EventLog, Start};
pub(super) use garbage::Untidy;
pub(super) use generation::{Generation, check_old_tables};
pub use history::{Bookmark, Hold, Piece};
use read::ClusterRows;
pub(super) use read::applied;
pub use reader::{KeyRow, Moment, Reader, ScanBudget, Version};
pub(super) use record::records;
pub use rows::History;
use rows::MEMBERSHIP;
pub(super) use rows::{APPLIED, Applied};
use sessions::Sessions;
pub(super) use values::{LiveValues, Search, SequentialReader, Stub, ValueReceiver, whole_len};

/// The state. Share it in an [`Arc`].
#[derive(Debug)]
pub struct State {
    dir: PathBuf,
    /// The format of the data dir around the state, if there is one.
    pub(super) format: Option<Arc<Format>>,
    cache_bytes: u64,
    cache: Cache,
    current: RwLock<Arc<Generation>>,
    applier: Mutex<ApplierState>,
    /// Held while an engine for a snapshot is created, so that each gets its own number.
    staging: Mutex<()>,
    /// The applied position at the last call of [`Self::rest`].
    rested: Mutex<Option<Position>>,
    /// The cache may have only a part of a write, so readers need a snapshot.
    avoid_cache: AtomicBool,
    lessor: Mutex<Lessor>,
    progress: watch::Sender<Progress>,
    configuration: watch::Sender<Arc<BTreeMap<String, String>>>,
    layout: watch::Sender<Arc<Layout>>,
    users: watch::Sender<Arc<Users>>,
    /// The number of sessions. Unlike the sessions, it can be read while a batch is applied.
    session_count: AtomicUsize,
    /// The size limit of the history in bytes.
    history_limit: AtomicU64,
    holds: history::Holds,
    /// Bytes written to the event log, plus bytes written by engines that snapshots replaced.
    written_beside: AtomicU64,
    applied_bytes: AtomicU64,
}

/// How far this node has applied the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// The last applied entry.
    pub applied: Option<Position>,
    /// The revision of the last write.
    pub revision: u64,
    /// The highest stamp of an applied entry, in milliseconds; 0: none had one.
    pub log_time_ms: u64,
    /// The extent of the history; `None` before it has begun.
    pub history: Option<History>,
    /// The keys were dropped to make room for a snapshot, which has not been installed yet.
    pub is_dropped: bool,
}

/// The state cannot be read or written. One line that says what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct StateError(pub String);

impl StateError {
    pub(super) fn corrupt_history() -> Self {
        Self(format!("the history of this node is inconsistent; {ASK_DOCTOR}"))
    }
}

impl From<OpenError> for StateError {
    fn from(error: OpenError) -> Self {
        Self(error.to_string())
    }
}

impl From<StateError> for ReadError {
    fn from(error: StateError) -> Self {
        Self::Storage(error.to_string())
    }
}

/// An entry of the log, as the state applies it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateEntry {
    /// Its place in the log.
    pub position: Position,
    /// Its effect.
    pub change: StateChange,
}

/// The effect of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateChange {
    /// Nothing.
    Nothing,
    /// A new membership, as replication encodes it.
    Membership(Bytes),
    /// Writes, in order, stamped by the leader that proposed them.
    Writes {
        /// In milliseconds.
        log_time_ms: u64,
        /// In this order.
        writes: Arc<[Write]>,
    },
}

impl StateChange {
    /// Bytes of the texts and values in it.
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
    pub fn open(dir: &Path, cache_bytes: u64) -> Result<Self, OpenError> {
        let generation = Generation::open_current(dir, cache_bytes)?;
        #[cfg(simulated)]
        muster_cluster::world::disk::synced(dir).map_err(|error| OpenError::io("sync", dir, error))?;
        let corrupt = |error: StateError| OpenError::Corrupt(error.0);
        let applied = applied(&generation).map_err(corrupt)?;
        let engine = generation.engine().map_err(corrupt)?;
        engine.begin_at(applied.position);
        engine.events().open(applied.history.unwrap_or_default())?;
        let lessor = read::lessor(&generation).map_err(corrupt)?;
        let sessions = Sessions::load(&generation).map_err(corrupt)?;
        let ClusterRows { configuration, layout, users } = ClusterRows::latest(&generation).map_err(corrupt)?;
        engine.values().allow_formats_of(ClusterVersion::of(&configuration));
        let progress = publishable(&applied, generation.is_dropped);
        Ok(Self {
            dir: dir.to_owned(),
            format: None,
            cache_bytes,
            cache: Cache::new(Engine::row_cache_bytes(cache_bytes)),
            rested: Mutex::new(None),
            current: RwLock::new(Arc::new(generation)),
            avoid_cache: AtomicBool::new(applied.is_amid_a_write()),
            lessor: Mutex::new(lessor),
            staging: Mutex::new(()),
            session_count: AtomicUsize::new(sessions.count()),
            applier: Mutex::new(ApplierState::new(applied, sessions)),
            progress: watch::Sender::new(progress),
            configuration: watch::Sender::new(Arc::new(configuration)),
            layout: watch::Sender::new(Arc::new(layout)),
            users: watch::Sender::new(Arc::new(users)),
            history_limit: AtomicU64::new(u64::MAX),
            holds: Arc::default(),
            written_beside: AtomicU64::new(0),
            applied_bytes: AtomicU64::new(0),
        })
    }

    /// A key's value and a revision. The answer includes every write up to that revision. Blocks.
    pub fn get(&self, key: &[u8]) -> Result<(Option<Versioned>, u64), ReadError> {
        // The generation is taken after the cache was asked, so no row of a replaced one enters the cache.
        let read = || read::row(&self.generation(), &rows::row(rows::KEY, key));
        if let Some((found, revision)) = self.through_cache(key, read)? {
            return Ok((Some(found), revision));
        }
        // A missing key has no revision, so read it from a snapshot that does.
        let reader = self.reader()?;
        Ok((reader.get(key, None)?, reader.revision()))
    }

    /// Like [`Self::get`], but never touches the disk. `None`: the cache cannot tell.
    pub fn cached(&self, key: &[u8]) -> Result<Option<(Versioned, u64)>, StateError> {
        self.through_cache(key, || Ok(None))
    }

    fn through_cache(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, StateError>,
    ) -> Result<Option<(Versioned, u64)>, StateError> {
        // Taken before the read, so that the answer includes all writes up to it.
        let revision = self.progress.borrow().revision;
        let may_use_cache = || !self.avoid_cache.load(Ordering::SeqCst);
        if may_use_cache()
            && let Some(row) = self.cache.get_or_read(key, read)?
            && may_use_cache()
        {
            let found = rows::parse_row(&row).ok_or_else(|| self.generation().unreadable(key))?;
            let revision = revision.max(found.modify_revision);
            return Ok(Some((found, revision)));
        }
        Ok(None)
    }

    /// A snapshot for reads. Copies nothing. Blocks.
    pub fn reader(&self) -> Result<Reader, ReadError> {
        let oldest = self.progress.borrow().history.unwrap_or_default().oldest_revision();
        let hold = self.hold_history(oldest);
        Reader::new(self.generation(), hold)
    }

    /// The deadlines of the leases. It has a lease before [`Self::progress`] names the entry that granted it.
    pub fn lessor(&self) -> MutexGuard<'_, Lessor> {
        self.lessor.lock()
    }

    /// Follows the applied position. It changes after readers can see the entries.
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    /// The last applied entry.
    pub fn applied(&self) -> Option<Position> {
        self.progress.borrow().applied
    }

    /// The replicated configuration.
    pub fn configuration(&self) -> watch::Receiver<Arc<BTreeMap<String, String>>> {
        self.configuration.subscribe()
    }

    /// The cluster version.
    pub(super) fn version(&self) -> ClusterVersion {
        ClusterVersion::of(&self.configuration.borrow())
    }

    /// The layout of the ring. No other layout is published while a reader borrows this one.
    pub fn layout(&self) -> watch::Receiver<Arc<Layout>> {
        self.layout.subscribe()
    }

    /// The users and roles. They change before readers can see a later write.
    pub fn users(&self) -> watch::Receiver<Arc<Users>> {
        self.users.subscribe()
    }

    /// How many sessions are remembered.
    pub fn sessions(&self) -> usize {
        self.session_count.load(Ordering::Relaxed)
    }

    /// The membership that was applied last.
    pub fn membership(&self) -> Result<Option<Bytes>, StateError> {
        read::row(&self.generation(), MEMBERSHIP)
    }

    /// Applies entries in order. Returns the outcomes of the writes of each entry. Blocks shortly, or longer while the
    /// engine flushes.
    pub fn apply(&self, entries: &[StateEntry]) -> Result<Vec<Vec<Outcome>>, StateError> {
        let mut applier = self.applier()?;
        let generation = self.generation();
        applier.ahead = true;
        let history_end = |applied: &Applied| applied.history.map_or(0, |history| history.end);
        let before = history_end(&applier.applied);
        let mut batch = Applier::new(self, &generation, &mut applier);
        let outcomes = entries.iter().map(|entry| batch.apply(entry)).collect::<Result<Vec<_>, _>>()?;
        let configured = batch.commit()?;
        applier.ahead = false;
        if configured {
            self.publish(ClusterRows::latest(&generation)?);
        }
        let bytes: usize = entries.iter().map(|entry| entry.change.size()).sum();
        self.applied_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.written_beside.fetch_add(history_end(&applier.applied) - before, Ordering::Relaxed);
        self.progress.send_replace(publishable(&applier.applied, generation.is_dropped));
        Ok(outcomes)
    }

    /// Fills an empty state with the items of a backup, as if the entry at `position` had written them. The store is then
    /// at `revision`, and all leases start at `log_time_ms`. Blocks.
    pub fn load(
        &self,
        position: Position,
        revision: u64,
        log_time_ms: u64,
        items: impl FnOnce(&mut dyn FnMut(Item) -> Result<(), StateError>) -> Result<(), StateError>,
    ) -> Result<(), StateError> {
        let mut applier = self.applier()?;
        let generation = self.generation();
        applier.applied = Applied { revision, log_time_ms, ..Applied::at(position) };
        let mut batch = Applier::new(self, &generation, &mut applier);
        // The first leader raises the version further, unless the nodes hold it.
        batch.raise_version(ClusterVersion::PREVIOUS)?;
        items(&mut |item| batch.load(item))?;
        batch.commit()?;
        self.progress.send_replace(publishable(&applier.applied, generation.is_dropped));
        generation.engine()?.flush().map(drop)
    }

    /// Applies entries if the engine certainly does not block: a few microseconds for each write. `None`: it could
    /// block, and nothing was applied.
    pub fn apply_at_once(&self, entries: &[StateEntry]) -> Option<Result<Vec<Vec<Outcome>>, StateError>> {
        let generation = self.generation();
        let engine = generation.engine().ok()?;
        let has_large_write = entries.iter().any(|entry| match &entry.change {
            StateChange::Writes { writes, .. } => {
                writes.iter().any(|write| engine.values().takes(write.command.size() + rows::MAX_HEADER))
            }
            StateChange::Nothing | StateChange::Membership(_) => false,
        });
        (engine.is_calm() && !has_large_write && !self.applier.is_locked()).then(|| self.apply(entries))
    }

    /// Brings the applied entries to the disk. All entries up to the returned position are there then. Blocks.
    pub fn persist(&self) -> Result<Option<Position>, StateError> {
        let generation = {
            // An entry that was applied in part stays in the log.
            let _applier = self.applier()?;
            self.generation()
        };
        generation.engine()?.flush()
    }

    /// The last position that is certainly on disk.
    pub fn persisted_position(&self) -> Option<Position> {
        self.generation().engine().ok()?.flushed()
    }

    /// A consistent view of the whole state, to be sent to other nodes. Copies nothing. Blocks while a batch is
    /// applied.
    pub fn view(&self) -> Result<SnapshotView, StateError> {
        // No batch comes between the position and the view.
        let applier = self.applier()?;
        let generation = self.generation();
        let snapshot = generation.engine()?.snapshot();
        let membership = snapshot.get(MEMBERSHIP)?;
        let events = generation.engine()?.events().contents();
        let history = applier.applied.history.map(|history| (history.oldest_event(), events));
        let applied = applier.applied.clone();
        Ok(SnapshotView { generation, snapshot, history, applied, membership, version: self.version() })
    }

    /// Starts to receive a snapshot beside the state. Dropping the writer discards it. Blocks shortly.
    pub fn receive_snapshot(&self) -> Result<SnapshotWriter, StateError> {
        SnapshotWriter::new(self.stage()?, SnapshotSize::reserve(self.is_dropped()))
    }

    /// Creates an empty engine beside the current one.
    fn stage(&self) -> Result<Generation, StateError> {
        let _staging = self.staging.lock();
        let number = {
            let used = self.generation().number;
            let staged = std::fs::read_dir(&self.dir)
                .map(|entries| entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u64>().ok()).max());
            staged.ok().flatten().unwrap_or(used).max(used) + 1
        };
        Ok(Generation::stage(&self.dir, number, self.cache_bytes)?)
    }

    /// Replaces the state by a received one. Reads in progress finish on the old one. Blocks.
    pub fn install(&self, staged: StagedSnapshot) -> Result<(), StateError> {
        self.replace_generation(&mut *self.applier()?, staged.generation)
    }

    fn replace_generation(&self, applier: &mut ApplierState, generation: Generation) -> Result<(), StateError> {
        let applied = applied(&generation)?;
        let progress = publishable(&applied, generation.is_dropped);
        let sessions = Sessions::load(&generation)?;
        let cluster = ClusterRows::latest(&generation)?;
        let lessor = read::lessor(&generation)?;
        let version = ClusterVersion::of(&cluster.configuration);
        self.raise_format(version)?;
        generation.engine()?.values().allow_formats_of(version);
        // Without space for the new name, the engine in use is out of space as well.
        let current = self.generation();
        generation.make_current(&self.dir).map_err(|error| match current.engine() {
            Ok(engine) => engine.error(error),
            Err(closed) => closed,
        })?;
        generation.engine()?.begin_at(applied.position);
        // No request may read the new keys under the old permissions.
        self.users.send_replace(Arc::new(cluster.users.clone()));
        // Until the new engine is in place.
        self.avoid_cache.store(true, Ordering::SeqCst);
        let old = {
            let mut current = self.current.write();
            self.written_beside.fetch_add(current.engine().map_or(0, Engine::written), Ordering::Relaxed);
            std::mem::replace(&mut *current, Arc::new(generation))
        };
        // Readers of the old one have older tickets, and cannot fill the cache.
        self.cache.clear();
        self.avoid_cache.store(applied.is_amid_a_write(), Ordering::SeqCst);
        *self.lessor() = lessor;
        old.engine()?.end_merges();
        old.doom();
        drop(old);
        #[cfg(simulated)]
        muster_cluster::world::disk::synced(&self.dir).map_err(|error| StateError(error.to_string()))?;
        self.progress.send_replace(progress);
        self.session_count.store(sessions.count(), Ordering::Relaxed);
        *applier = ApplierState::new(applied, sessions);
        self.publish(cluster);
        Ok(())
    }

    /// Closes the data dir to releases that do not know a cluster version. Call it before the state has that version.
    fn raise_format(&self, version: ClusterVersion) -> Result<(), StateError> {
        if version > ClusterVersion::NEWEST {
            return Err(StateError(format!(
                "the cluster version {} needs a newer release; upgrade this node",
                version.0
            )));
        }
        let Some(format) = &self.format else { return Ok(()) };
        format.raise(version).map_err(|error| StateError(error.to_string()))
    }

    fn publish(&self, ClusterRows { configuration, layout, users }: ClusterRows) {
        self.users.send_replace(Arc::new(users));
        self.configuration.send_replace(Arc::new(configuration));
        if layout.version != self.layout.borrow().version {
            self.layout.send_replace(Arc::new(layout));
        }
    }

    /// Frees memory and disk space if nothing was applied since the last call. Flushes the engine's memory if that is
    /// worth a table, and merges tables that hold enough garbage. Call it every few seconds.
    pub fn rest(&self, disk: DiskState) -> Result<(), StateError> {
        let generation = self.generation();
        if disk.space != DiskSpace::Ok {
            generation.sync_names()?;
        }
        let untidy = {
            let applier = self.applier()?;
            let applied = applier.applied.position;
            if std::mem::replace(&mut *self.rested.lock(), applied) != applied {
                return Ok(());
            }
            Untidy { written: applier.unrested, replaced: applier.replaced }
        };
        // The applier is free meanwhile: the tree may be syncing tables.
        let done = generation.tidy(untidy, disk)?;
        let mut applier = self.applier()?;
        applier.unrested = applier.unrested.saturating_sub(done.written);
        applier.replaced = applier.replaced.saturating_sub(done.replaced);
        Ok(())
    }

    /// Converts some large values of older releases, and frees the space of dead values. Call it every few seconds.
    pub fn maintain_values(&self, disk: DiskState) -> Result<(), StateError> {
        let generation = self.generation();
        let summarize = |name: &[u8], row: &Bytes| rows::summary(row).ok_or_else(|| generation.unreadable(name));
        generation.engine()?.collect_values(disk)?;
        generation.convert_values(disk, rows::KEY, summarize, || self.applier())
    }

    /// Ends merges, so that the state can soon be closed.
    pub fn end_merges(&self) {
        if let Ok(engine) = self.generation().engine() {
            engine.end_merges();
        }
    }

    /// Whether a write found no space. The engine takes no writes after that, but can be read. After the next start the
    /// log replays what is missing.
    pub fn ran_out_of_space(&self) -> bool {
        self.generation().engine().is_ok_and(Engine::ran_out)
    }

    pub(super) fn corrupt_files(&self) -> Vec<(PathBuf, String)> {
        self.generation().engine().map(|engine| engine.marks().files()).unwrap_or_default()
    }

    pub(super) fn recheck_marks(&self) {
        if let Ok(engine) = self.generation().engine() {
            engine.recheck_marks();
        }
    }

    /// Bytes of the tables and the value log, without the values that count for the history.
    pub fn bytes(&self) -> u64 {
        self.generation().engine().map_or(0, |engine| engine.bytes().saturating_sub(engine.events().pinned_bytes()))
    }

    /// Bytes written to the disk since the start.
    pub fn written(&self) -> u64 {
        let current = self.current.read();
        self.written_beside.load(Ordering::Relaxed) + current.engine().map_or(0, Engine::written)
    }

    /// Bytes of keys and values in the writes that were applied since the start.
    pub fn applied_bytes(&self) -> u64 {
        self.applied_bytes.load(Ordering::Relaxed)
    }

    /// Bytes that must be free for the next merge of tables, since the old ones are deleted after it. 0 while the
    /// engine merges, and when it can merge no more.
    pub fn merge_bytes(&self) -> u64 {
        self.generation().engine().map_or(0, Engine::merge_bytes)
    }

    fn generation(&self) -> Arc<Generation> {
        // Held for the time of a clone; written only when a snapshot is installed.
        self.current.read().clone()
    }

    /// An error if entries were applied in part. The position in memory is wrong then, and must not be written, synced
    /// or sent.
    fn applier(&self) -> Result<MutexGuard<'_, ApplierState>, StateError> {
        let applier = self.applier.lock();
        match applier.ahead {
            false => Ok(applier),
            true => Err(StateError(format!(
                "{}: entries could not be applied, the lines before say why; restart the node, and it applies them \
                 again",
                self.dir.display()
            ))),
        }
    }
}

impl Drop for State {
    /// Syncs, so that the next start replays nothing.
    fn drop(&mut self) {
        if !self.ran_out_of_space()
            && let Err(error) = self.persist()
        {
            log::warn!("the state was not synced at the end; the log will replay what is missing: {error}");
        }
    }
}

fn publishable(applied: &Applied, is_dropped: bool) -> Progress {
    Progress {
        applied: applied.position,
        revision: applied.revision,
        log_time_ms: applied.log_time_ms,
        history: applied.history,
        is_dropped,
    }
}
