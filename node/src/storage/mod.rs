//! The data dir: the log, the state that the log is applied to, and snapshots of that state. Knows nothing of
//! replication.
//!
//! ```text
//! DIR/lock        held by the process that uses the dir
//! DIR/canary      a few bytes, written again and again to find out whether the disk answers
//! DIR/format      format version, and the cluster that the data belongs to
//! DIR/log/        segments, and the control file with the vote
//! DIR/ring/       the log and the records of the ring keyspace, once it was used
//! DIR/state/      the engine in use, and one that receives a snapshot
//! ```
//!
//! `docs/internals/storage.md` has the formats, and describes how each kind of damage is handled.

use std::convert::Infallible;
use std::fmt;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::world::spawn_blocking;
use muster_listener::IoCause;
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Mutex as AsyncMutex, SetOnce, watch};
use uuid::Uuid;

mod canary;
mod corruption;
mod disk;
pub(crate) mod disk_reads;
mod format;
pub(crate) mod json_file;
pub mod log;
mod maintenance;
mod position;
pub mod ring;
pub mod snapshot;
pub mod state;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;

pub use corruption::{CorruptFile, KEEP_DATA_DIR};
pub use disk::{DiskSpace, DiskState};
pub use position::Position;

use self::canary::Canary;
use self::format::{FORMAT, FORMAT_FILE, Format, FormatFile, read_format, write_format};
use self::log::{Log, LogOptions};
use self::maintenance::Maintenance;
use self::ring::{Failure, RingMember, RingSpace, RingStore};
use self::state::{State, StateError};

/// 64 MiB stay free for the tables of the state engine, and for deletes.
const RESERVE: u64 = 64 << 20;

/// How often the files that are marked as corrupt are read again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The folder of the ring keyspace.
const RING: &str = "ring";

/// The content of a data dir, except the identity. The dir stays locked until this is dropped.
pub struct Storage {
    /// It comes first, so that its threads end before the other parts are closed.
    maintenance: Maintenance,
    dir: PathBuf,
    options: StorageOptions,
    log: Arc<Log>,
    state: Arc<State>,
    cluster_id: watch::Sender<Option<Uuid>>,
    format: Arc<Format>,
    /// Locked while the records of the ring keyspace are open.
    ring: Arc<AsyncMutex<()>>,
    canary: Canary,
    ring_space: Arc<RingSpace>,
    /// The data dir is locked while this file is open.
    _lock: File,
}

/// How to open a data dir.
#[derive(Debug, Clone)]
pub struct StorageOptions {
    /// Bytes of the cache for the state (`--cache-size`).
    pub cache_bytes: u64,
    /// Size of a log segment.
    pub segment_bytes: u64,
    /// With less than this free on the file system the disk counts as full.
    pub reserve_bytes: u64,
}

impl Default for StorageOptions {
    fn default() -> Self {
        Self {
            // The default of `--cache-size`. Memory is taken as the cache fills.
            cache_bytes: 64 << 20,
            // Under full load a segment lasts about two seconds, so the few milliseconds of a change do not count.
            segment_bytes: 16 << 20,
            reserve_bytes: RESERVE,
        }
    }
}

/// Why a data dir cannot be used. Each is one line that says what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// Another process uses it. Nothing was changed.
    #[error("{0}")]
    Locked(String),
    /// A newer release has written it. Nothing was changed.
    #[error("{0}")]
    Newer(String),
    /// It belongs to another cluster. Nothing was changed.
    #[error("{0}")]
    OtherCluster(String),
    /// A file is damaged. Nothing was repaired.
    #[error("{0}")]
    Corrupt(String),
    /// The system refused. The data is not affected.
    #[error("{0}")]
    Io(String),
}

/// Metrics of the data dir and its disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StorageStatus {
    /// Bytes that the log takes.
    pub log_bytes: u64,
    /// Bytes that the state takes.
    pub state_bytes: u64,
    /// Bytes that the log and the records of the ring take.
    pub ring_bytes: u64,
    /// Bytes that the history takes.
    pub history_bytes: u64,
    /// Bytes that the log wrote since the start.
    pub log_written: u64,
    /// Bytes that the state wrote since the start.
    pub state_written: u64,
    /// Bytes of keys and values in the writes that were applied since the start.
    pub applied_bytes: u64,
    /// Median of the last log syncs.
    pub sync_p50: Duration,
    /// 99th percentile of the last log syncs.
    pub sync_p99: Duration,
    /// Why the log failed. It takes nothing more until a restart.
    pub failed: Option<String>,
    /// Free space, and whether the disk answers.
    pub disk: DiskState,
}

impl OpenError {
    pub(crate) fn io(what: &str, path: &Path, error: std::io::Error) -> Self {
        Self::Io(format!("{}: cannot {what} it: {error}; {}", path.display(), IoCause::of(&error)))
    }

    fn locked(path: &Path) -> Self {
        Self::Locked(format!(
            "{}: another process uses this data dir; stop it, or name another with --data-dir",
            path.display()
        ))
    }

    /// For a file of a newer release.
    pub(crate) fn newer(path: &Path, version: u16) -> Self {
        Self::Newer(format!(
            "{}: written by a newer release (format {version}); start that release, or a newer one, on this data dir",
            path.display()
        ))
    }

    fn corrupt(path: &Path, offset: u64, what: &str) -> Self {
        Self::Corrupt(format!(
            "{}: damaged at byte {offset}: {what}; check the disk, and {KEEP_DATA_DIR}",
            path.display()
        ))
    }
}

impl Storage {
    /// Opens or creates what is in `dir`, and locks it.
    pub fn open(dir: &Path, options: &StorageOptions) -> Result<Self, OpenError> {
        log::create_dir(dir).map_err(|error| OpenError::io("create", dir, error))?;
        let lock = lock(dir)?;
        let format = read_format(dir)?;
        let cluster_id = format.as_ref().and_then(|format| format.cluster_id);
        if format.is_none() {
            for part in ["log", "state"] {
                let path = dir.join(part);
                if exists(&path)? {
                    return Err(OpenError::corrupt(
                        &dir.join(FORMAT_FILE),
                        0,
                        &format!("it is missing, but {part}/ is there"),
                    ));
                }
            }
            write_format(dir, FORMAT, None)?;
        }
        // A killed process may have left names in the system's memory only. From here on the node relies on them, and
        // removes the files that they replaced.
        for names in [dir.to_owned(), dir.join("log"), dir.join("state")].into_iter().filter(|names| names.is_dir()) {
            log::sync_dir(&names).map_err(|error| OpenError::io("sync", &names, error))?;
        }
        // Acknowledged entries and the vote are in the log, however much the state has applied.
        let control = dir.join("log").join("control");
        if cluster_id.is_some() && !exists(&control)? {
            return Err(OpenError::corrupt(&control, 0, "it is missing, although the data is part of a cluster"));
        }
        let log_options = LogOptions { segment_bytes: options.segment_bytes, reserve_bytes: options.reserve_bytes };
        let log = Log::open(&dir.join("log"), &log_options)?;
        if format.as_ref().is_some_and(|format| format.format < FORMAT) {
            state::check_old_tables(&dir.join("state"), log.bounds().purged)?;
            // Now, so that no older release opens what this one changes.
            write_format(dir, FORMAT, cluster_id)?;
        }
        let file = FormatFile { format: format.map_or(FORMAT, |found| found.format.max(FORMAT)), cluster_id };
        let format = Arc::new(Format { dir: dir.to_owned(), file: Mutex::new(file) });
        let mut state = State::open(&dir.join("state"), options.cache_bytes)?;
        state.format = Some(format.clone());
        check_state_reaches_log(dir, &log, &state)?;
        let state = Arc::new(state);
        let log = Arc::new(log);
        let ring_space = Arc::new(RingSpace::default());
        let canary = Canary::start(dir, FORMAT_FILE, log.monitor().clone());
        let canary = canary.map_err(|error| OpenError::io("watch", dir, error))?;
        let maintenance = Maintenance::start(state.clone(), ring_space.clone(), log.monitor().clone());
        Ok(Self {
            dir: dir.to_owned(),
            options: options.clone(),
            ring: Arc::default(),
            log,
            maintenance: maintenance.map_err(|error| OpenError::io("start a thread for", dir, error))?,
            state,
            canary,
            ring_space,
            cluster_id: watch::Sender::new(cluster_id),
            format,
            _lock: lock,
        })
    }

    /// The log.
    pub fn log(&self) -> &Arc<Log> {
        &self.log
    }

    /// The state.
    pub fn state(&self) -> &Arc<State> {
        &self.state
    }

    /// The member of the ring that the records on this disk belong to; `None`: there are none.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub(crate) fn ring_member(&self) -> Result<Option<RingMember>, StateError> {
        RingMember::read(&self.dir.join(RING))
    }

    /// Checks that the files are there without which the ring would seem empty. Opening it finds all other losses.
    ///
    /// # Errors
    /// When a file is missing.
    pub(crate) fn require_ring(&self) -> Result<(), OpenError> {
        for name in ["member.json", "log/control"] {
            let path = self.dir.join(RING).join(name);
            if !exists(&path)? {
                return Err(OpenError::corrupt(&path, 0, "it is missing, although this node had data of the ring"));
            }
        }
        Ok(())
    }

    /// Opens the records of the ring keyspace for a member, or creates them. Waits until those that were opened before are
    /// closed, also if their caller was cancelled.
    ///
    /// # Errors
    /// When the files cannot be used.
    pub(crate) async fn open_ring(
        &self,
        member: RingMember,
        closed_since: tokio::time::Instant,
        failure: Arc<SetOnce<Failure>>,
    ) -> Result<RingStore, StateError> {
        let dir = self.dir.join(RING);
        let options = self.options.clone();
        let disk = self.log.monitor().clone();
        let runtime = Handle::current();
        let in_use = self.ring.clone().lock_owned().await;
        let open = move || {
            let _context = runtime.enter();
            RingStore::open(&dir, member, closed_since, &options, disk, in_use, failure)
        };
        let opened = spawn_blocking(open).await.map_err(|error| StateError(error.to_string()))?;
        let store = opened.map_err(|error| StateError(error.to_string()))?;
        self.ring_space.follow(&store);
        self.ring_space.allow_formats_of(self.state.version());
        Ok(store)
    }

    /// Lists the files that reads have found corrupt, truncated or missing, also before a restart. Touches no disk.
    pub fn corrupt_files(&self) -> Vec<CorruptFile> {
        let marked = [self.log.marks().files(), self.state.corrupt_files(), self.ring_space.corrupt_files()];
        let mut files = Vec::new();
        for (path, reason) in marked.into_iter().flatten() {
            let path = path.strip_prefix(&self.dir).unwrap_or(&path);
            files.push(CorruptFile { path: path.display().to_string(), in_ring: path.starts_with(RING), reason });
        }
        files
    }

    /// Keeps [`Self::corrupt_files`] current: removes the files that verify again, or were deleted or replaced.
    pub(crate) async fn run_corruption_rechecks(self: &Arc<Self>) -> Infallible {
        loop {
            if !self.corrupt_files().is_empty() {
                let storage = self.clone();
                if let Err(error) = spawn_blocking(move || storage.recheck_corrupt_files()).await {
                    ::log::error!("cannot recheck the corrupt files: {error}");
                }
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    fn recheck_corrupt_files(&self) {
        self.log.recheck_marks();
        self.state.recheck_marks();
        self.ring_space.recheck_marks();
    }

    /// Makes a simulated disk count as full, or not, by claiming all its space for a merge.
    #[cfg(simulated)]
    pub(crate) fn simulate_full_disk(&self, is_full: bool) {
        let merge = if is_full { u64::MAX } else { 0 };
        self.log.monitor().update(|measured| measured.needs(disk::DiskUser::Kv).merge = merge);
    }

    /// Renames the folder with the records, and returns its new path. It must be closed.
    ///
    /// # Errors
    /// When the system refuses.
    pub(crate) fn quarantine_ring(&self) -> Result<PathBuf, StateError> {
        let aside = self.dir.join(format!("set-aside-{RING}-{}", muster_cluster::world::uuid()));
        std::fs::rename(self.dir.join(RING), &aside).map_err(|error| StateError(error.to_string()))?;
        Ok(aside)
    }

    /// The cluster that the data belongs to; `None` before the node has founded or joined one.
    pub fn cluster_id(&self) -> Option<Uuid> {
        *self.cluster_id.borrow()
    }

    /// Follows [`Self::cluster_id`].
    pub(crate) fn follow_cluster_id(&self) -> watch::Receiver<Option<Uuid>> {
        self.cluster_id.subscribe()
    }

    /// Binds the data to a cluster. That is on the disk when this returns.
    ///
    /// # Errors
    /// When the data belongs to another cluster, or the disk fails.
    pub fn set_cluster_id(&self, id: Uuid) -> Result<(), OpenError> {
        self.bind(None, id)
    }

    /// Binds the data to the cluster that replaces its own after a recovery, in the same way.
    ///
    /// # Errors
    /// When the data belongs to neither, or the disk fails.
    pub fn replace_cluster_id(&self, from: Uuid, to: Uuid) -> Result<(), OpenError> {
        self.bind(Some(from), to)
    }

    fn bind(&self, from: Option<Uuid>, to: Uuid) -> Result<(), OpenError> {
        let mut file = self.format.file.lock();
        match self.cluster_id() {
            Some(own) if own == to => Ok(()),
            own if own == from => {
                write_format(&self.dir, file.format, Some(to))?;
                file.cluster_id = Some(to);
                self.cluster_id.send_replace(Some(to));
                ::log::info!("the data belongs to cluster {to} now");
                Ok(())
            }
            own => Err(OpenError::OtherCluster(format!(
                "{}: the data is of {}, not of cluster {to}; start the node with the flags of its own \
                 cluster, or name another --data-dir and keep this one",
                self.dir.display(),
                own.map_or_else(|| "no cluster".to_owned(), |own| format!("cluster {own}"))
            ))),
        }
    }

    /// Follows how much space the disk has, and whether it answers.
    pub fn disk(&self) -> watch::Receiver<DiskState> {
        self.log.disk()
    }

    /// Measures the free space now; `None` if the system does not report it. Blocks.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        // Some file systems free the space of deleted files only with this. After an error, the result is merely too low.
        let _: Result<_, _> = self.state.sync_directories();
        log::free_bytes(&self.dir)
    }

    /// Purges all entries that the state has on disk, if the disk is full. A node calls this before it starts
    /// replication: later, the purge could wait behind entries that wait for space.
    pub fn purge_if_full(&self) {
        if self.log.monitor().state().space != DiskSpace::Low {
            return;
        }
        match self.state.persist() {
            Ok(Some(applied)) => self.log.purge(applied, Box::new(|_| ())),
            Ok(None) => {}
            Err(error) => ::log::warn!("the log cannot be shortened: {error}"),
        }
    }

    /// Waits until the disk has space for everything again.
    pub async fn has_space(&self) {
        // After a failed write, the published state may still be the one from before it.
        self.log.measure_disk();
        // The monitor lives as long as the log.
        let _: Result<_, _> = self.disk().wait_for(|disk| disk.space == DiskSpace::Ok).await;
    }

    /// Waits until the data dir is deleted or renamed, and returns its path. Later writes are lost when the process
    /// ends. Returns once only.
    pub async fn gone(&self) -> &Path {
        self.canary.gone().await;
        &self.dir
    }

    /// The metrics, up to half a second old. Touches no disk, so it returns even while the disk hangs.
    pub fn status(&self) -> StorageStatus {
        let (sync_p50, sync_p99) = self.log.sync_times();
        StorageStatus {
            log_bytes: self.log.bytes(),
            state_bytes: self.state.bytes(),
            ring_bytes: self.maintenance.ring_bytes(),
            history_bytes: self.state.history_bytes(),
            log_written: self.log.written(),
            state_written: self.state.written(),
            applied_bytes: self.state.applied_bytes(),
            sync_p50,
            sync_p99,
            failed: self.log.failure(),
            disk: self.log.monitor().state(),
        }
    }
}

impl fmt::Debug for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Storage({})", self.dir.display())
    }
}

/// Runs a call that may block for a while, but seldom does. So it stays on this thread.
pub(crate) fn in_place<T>(run: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(run),
        // In a runtime with one thread, no other thread could take its tasks.
        Ok(_) | Err(_) => run(),
    }
}

/// Lowers the priority of the calling thread, so that requests run first. If that fails, the priority stays as it is.
fn low_priority() {
    // On other systems, this call would slow down the whole process.
    #[cfg(target_os = "linux")]
    let _: Result<_, _> = rustix::process::nice(10);
}

/// Reads which cluster a data directory belongs to, without opening it.
pub(crate) fn cluster_id_in(dir: &Path) -> Result<Option<Uuid>, OpenError> {
    Ok(read_format(dir)?.and_then(|format| format.cluster_id))
}

/// Locks a data dir until the file is dropped.
pub(crate) fn lock(dir: &Path) -> Result<File, OpenError> {
    let path = dir.join("lock");
    let file = File::options().create(true).truncate(false).read(true).write(true).open(&path);
    let file = file.map_err(|error| OpenError::io("open", &path, error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(OpenError::locked(dir)),
        Err(TryLockError::Error(error)) => Err(OpenError::io("lock", &path, error)),
    }
}

/// Unlike [`Path::exists`], does not take an error for a missing file.
fn exists(path: &Path) -> Result<bool, OpenError> {
    path.try_exists().map_err(|error| OpenError::io("look for", path, error))
}

/// Checks that the state contains all purged entries.
fn check_state_reaches_log(dir: &Path, log: &Log, state: &State) -> Result<(), OpenError> {
    let applied = state.applied().map(|applied| applied.index);
    let purged = log.bounds().purged.map(|purged| purged.index);
    if applied >= purged {
        return Ok(());
    }
    let number = |index: Option<u64>| index.map_or_else(|| "nothing".to_owned(), |index| format!("entry {index}"));
    let what = format!("it holds the log up to {}, but the log begins behind {}", number(applied), number(purged));
    Err(OpenError::corrupt(&dir.join("state"), 0, &what))
}
