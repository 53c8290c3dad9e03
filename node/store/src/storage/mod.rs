//! An open data directory: both keyspaces, and the threads that maintain them.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use muster_api::users::KeyspaceKind;
use muster_cluster::world::spawn_blocking;
use muster_common::data_dir::LockedDir;
use muster_common::paths::shown;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Mutex as AsyncMutex, SetOnce, mpsc, watch};
use uuid::Uuid;

use crate::disk::{DiskSpace, DiskState};
use crate::files::{CorruptData, OpenError, create_dir_durably, path_exists, sync_dir};
use crate::integrity::offline::check_state_covers_purged_entries;
use crate::integrity::salvage;
use crate::options::{Reservation, StorageOptions};

mod canary;
mod deleted;
mod maintenance;
mod offline;
mod repairs;
mod requests;

#[cfg(test)]
mod tests;

pub use deleted::DELETED_FILES_ADVICE;

use self::canary::Canary;
use self::deleted::DeletedFiles;
use self::maintenance::Maintenance;
pub use self::offline::{StoppedReplica, lock_for_reading, verify_offline};
use crate::error::StateError;
use crate::files::layout::{FORMAT, LAST_COPY, LOG, QUARANTINE_PREFIX, RING, STATE};
use crate::format::{FIRST_FORMAT, Format, FormatFile, read_format, write_format};
use crate::log::{Log, LogOptions};
use crate::ring::{RingMember, RingSpace, RingStore, RingStoreFailure};
use crate::state::State;
use crate::values::RepairRequest;

/// The most reads that can wait for a repair, which is more than there are threads for reads.
const REPAIR_QUEUE_CAPACITY: usize = 64;

/// Everything in a data directory except the node's identity. The directory stays locked until this is dropped.
pub struct Storage {
    /// The background threads. This field is declared first, so that the threads stop before the other fields are
    /// dropped.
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
    deleted: DeletedFiles,
    ring_space: Arc<RingSpace>,
    /// Both ends of the queue in which reads ask for the repair of a value.
    repair_sender: mpsc::Sender<RepairRequest>,
    repair_requests: AsyncMutex<mpsc::Receiver<RepairRequest>>,
    lock: LockedDir,
    _reservation: Reservation,
}

/// Metrics of the data directory and its disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StorageStatus {
    /// The disk usage of the log, in bytes.
    pub log_bytes: u64,
    /// The disk usage of the state, in bytes.
    pub state_bytes: u64,
    /// The disk usage of the log and the records of the ring, in bytes.
    pub ring_bytes: u64,
    /// The disk usage of the history, in bytes.
    pub history_bytes: u64,
    /// Bytes that the log wrote since the start.
    pub log_written: u64,
    /// Bytes that the state wrote since the start.
    pub state_written: u64,
    /// Bytes of keys and values in the writes that were applied since the start.
    pub applied_bytes: u64,
    /// Median of the recent log fsyncs.
    pub sync_p50: Duration,
    /// 99th percentile of the recent log fsyncs.
    pub sync_p99: Duration,
    /// Why the log failed, or `None` if it is healthy. A failed log accepts no writes until the node restarts.
    pub failed: Option<String>,
    /// The free space, and whether the disk is responsive.
    pub disk: DiskState,
}

impl Storage {
    /// Opens or creates a directory, and locks it. A node's own data directory needs [`Self::open_locked`] instead.
    pub fn open(dir: &Path, options: &StorageOptions) -> Result<Self, OpenError> {
        Self::open_locked(&create_and_lock(dir, LockedDir::lock_without_anchor)?, options)
    }

    /// Opens or creates the data in a directory from `lock_data_dir`.
    pub fn open_locked(lock: &LockedDir, options: &StorageOptions) -> Result<Self, OpenError> {
        let dir = lock.path();
        let reservation = lock.try_reserve().ok_or_else(|| OpenError::locked(dir))?;
        let options = &StorageOptions { reservation: Some(Arc::new(reservation)), ..options.clone() };
        let file = read_or_create_format(dir)?;
        let cluster_id = file.cluster_id;
        // A killed process may have left directory entries that are not durable yet. Fsync the directories, because the
        // node is about to rely on the new files and to delete the old files that they replaced.
        for names in [dir.to_owned(), dir.join(LOG), dir.join(STATE)].into_iter().filter(|names| names.is_dir()) {
            sync_dir(&names).map_err(|error| OpenError::io("fsync", &names, error))?;
        }
        // A cluster member must never start with a fresh log, even if its state is up to date: the log holds its vote
        // and the entries that it has acknowledged.
        let control = dir.join(LOG).join("control");
        if cluster_id.is_some() && !path_exists(&control)? {
            let missing = CorruptData::at(&control, 0, "the file is missing, but the data is part of a cluster");
            return Err(salvage::with_salvage_advice(missing));
        }

        // Open the log and the state, and check that there is no gap between them.
        let log_options = LogOptions { segment_bytes: options.segment_bytes, reserve_bytes: options.reserve_bytes };
        let mut log = salvage::open_log(dir, KeyspaceKind::Kv, |path| Log::open(path, &log_options))?;
        log.reservation.clone_from(&options.reservation);
        let format = Arc::new(Format { dir: dir.to_owned(), file: Mutex::new(file) });
        let mut state = State::open(&dir.join(STATE), options)?;
        state.format = Some(format.clone());
        check_state_covers_purged_entries(dir, log.bounds().purged, state.applied())?;
        let state = Arc::new(state);
        let log = Arc::new(log);
        let ring_space = Arc::new(RingSpace::default());

        // Start the background threads.
        let canary = Canary::start(dir, log.disk_monitor().clone());
        let canary = canary.map_err(|error| OpenError::io("start the disk check in", dir, error))?;
        let maintenance = Maintenance::start(state.clone(), ring_space.clone(), log.disk_monitor().clone());
        let (repair_sender, repair_requests) = mpsc::channel(REPAIR_QUEUE_CAPACITY);
        let this = Self {
            repair_sender,
            repair_requests: repair_requests.into(),
            dir: dir.to_owned(),
            options: options.clone(),
            ring: Arc::default(),
            log,
            maintenance: maintenance.map_err(|error| OpenError::io("start a thread for", dir, error))?,
            state,
            canary,
            deleted: DeletedFiles::new(dir),
            ring_space,
            cluster_id: watch::Sender::new(cluster_id),
            format,
            lock: lock.clone(),
            _reservation: options.reservation.clone(),
        };
        this.connect_repair_queue(KeyspaceKind::Kv)?;
        Ok(this)
    }

    /// Returns the data directory.
    pub fn dir(&self) -> &LockedDir {
        &self.lock
    }

    /// Returns the log.
    pub fn log(&self) -> &Arc<Log> {
        &self.log
    }

    /// Returns the state.
    pub fn state(&self) -> &Arc<State> {
        &self.state
    }

    /// Reads this node's identity in the ring, which is stored next to its ring data. Returns `None` if the node has no
    /// ring data.
    ///
    /// # Errors
    /// When the ring's `member.json` cannot be read.
    pub fn read_ring_member(&self) -> Result<Option<RingMember>, StateError> {
        RingMember::read(&self.dir.join(RING))
    }

    /// Checks that the ring's member file and control file exist, because without them the ring store would appear
    /// empty. Any other missing file is detected when the store is opened.
    ///
    /// # Errors
    /// When a file is missing.
    pub fn check_ring_files_exist(&self) -> Result<(), OpenError> {
        for name in ["member.json", "log/control"] {
            let path = self.dir.join(RING).join(name);
            if !path_exists(&path)? {
                return Err(OpenError::corrupt(&path, 0, "the file is missing, but this node has stored ring data"));
            }
        }
        Ok(())
    }

    /// Opens or creates the ring store for a member. First waits until any previous store is closed, even if the call
    /// that opened it was cancelled.
    ///
    /// # Errors
    /// When the files cannot be used.
    pub async fn open_ring(
        &self,
        member: RingMember,
        closed_since: tokio::time::Instant,
        failure: Arc<SetOnce<RingStoreFailure>>,
    ) -> Result<RingStore, StateError> {
        let dir = self.dir.join(RING);
        let options = self.options.clone();
        let disk = self.log.disk_monitor().clone();
        let runtime = Handle::current();
        let in_use = self.ring.clone().lock_owned().await;
        let open = move || {
            let _context = runtime.enter();
            RingStore::open(&dir, member, closed_since, &options, disk, in_use, failure)
        };
        let opened = spawn_blocking(open).await.map_err(|error| StateError::TaskFailed(error.to_string()))?;
        let store = opened.map_err(StateError::Open)?;
        self.ring_space.track_store(&store);
        self.connect_repair_queue(KeyspaceKind::Ring)?;
        Ok(store)
    }

    /// Sets whether the simulated disk counts as full. A full disk is simulated by claiming all space for a table
    /// merge.
    #[cfg(simulated)]
    pub fn simulate_full_disk(&self, is_full: bool) {
        let merge = if is_full { u64::MAX } else { 0 };
        self.log.disk_monitor().update(|measured| measured.space_needed_mut(crate::disk::DiskUser::Kv).merge = merge);
    }

    /// Moves the ring's directory into quarantine, and returns its new path. The store must be closed.
    ///
    /// # Errors
    /// When the directory cannot be renamed.
    pub fn quarantine_ring(&self, may_be_last_copy: bool) -> Result<PathBuf, StateError> {
        self.ring_space.forget_store();
        let suffix = if may_be_last_copy { LAST_COPY } else { "" };
        let into = self.dir.join(format!("{QUARANTINE_PREFIX}{RING}-{}{suffix}", muster_cluster::world::uuid()));
        std::fs::rename(self.dir.join(RING), &into).map_err(StateError::io)?;
        Ok(into)
    }

    /// Returns the cluster that the data belongs to, or `None` until the node has bootstrapped or joined one.
    pub fn cluster_id(&self) -> Option<Uuid> {
        *self.cluster_id.borrow()
    }

    /// Subscribes to changes of [`Self::cluster_id`].
    pub fn subscribe_cluster_id(&self) -> watch::Receiver<Option<Uuid>> {
        self.cluster_id.subscribe()
    }

    /// Binds the data to a cluster. The binding is durable when this returns.
    ///
    /// # Errors
    /// When the data belongs to another cluster, or the disk fails.
    pub fn set_cluster_id(&self, id: Uuid) -> Result<(), OpenError> {
        self.rebind_cluster_id(None, id)
    }

    /// Durably changes the cluster id of the data directory from `from` to `to`, after a disaster recovery has replaced
    /// the cluster.
    ///
    /// # Errors
    /// When the data belongs to neither `from` nor `to`, or the disk fails.
    pub fn replace_cluster_id(&self, from: Uuid, to: Uuid) -> Result<(), OpenError> {
        self.rebind_cluster_id(Some(from), to)
    }

    fn rebind_cluster_id(&self, from: Option<Uuid>, to: Uuid) -> Result<(), OpenError> {
        let mut file = self.format.file.lock();
        match self.cluster_id() {
            Some(own) if own == to => Ok(()),
            own if own == from => {
                write_format(&self.dir, file.format, Some(to))?;
                file.cluster_id = Some(to);
                self.cluster_id.send_replace(Some(to));
                muster_common::logging::set_cluster_id(Some(to));
                log::info!(event = "cluster_joined"; "this data directory now belongs to cluster {to}");
                Ok(())
            }
            own => Err(OpenError::OtherCluster(format!(
                "{}: the data belongs to {}, not to cluster {to}; start the node with the flags of its own \
                 cluster, or choose another --data-dir and keep this one",
                shown(&self.dir),
                own.map_or_else(|| "no cluster".to_owned(), |own| format!("cluster {own}"))
            ))),
        }
    }

    /// Subscribes to the disk's free space and responsiveness.
    pub fn subscribe_disk_state(&self) -> watch::Receiver<DiskState> {
        self.log.subscribe_disk_state()
    }

    /// Measures the free disk space now. Returns `None` if the OS does not report it. Blocks.
    pub fn measure_free_bytes(&self) -> Option<u64> {
        // Some file systems free the space of deleted files only after an fsync of the directory. An error is ignored,
        // because it only makes the reported free space too low.
        let _: Result<_, _> = self.state.sync_directories();
        crate::log::free_bytes(&self.dir)
    }

    /// If disk space is low, flushes the state and purges all applied entries from the log. A node calls this before it
    /// starts replication. Once replication runs, the purge could be stuck behind appends that are waiting for disk
    /// space.
    pub fn purge_log_if_disk_full(&self) {
        if self.log.disk_monitor().state().space != DiskSpace::Low {
            return;
        }
        match self.state.persist() {
            Ok(Some(applied)) => self.log.purge(applied, Box::new(|_| ())),
            Ok(None) => {}
            Err(error) => log::warn!(error:%; "failed to purge the log: {error}"),
        }
    }

    /// Frees the garbage of `/kv` now, and waits until that is done. Dropping the future does not cancel the work. A failure
    /// is reported like that of any other maintenance.
    pub async fn defragment(&self) {
        self.maintenance.defragment().await;
    }

    /// Returns whether the disk completes a write in time, and the directory is still in its place. Also measures the free
    /// space, looks for deleted files, and publishes the results in the [`DiskState`]. Does not return while the disk hangs.
    pub async fn check_disk(self: &Arc<Self>) -> bool {
        // A simulated disk never hangs, and a simulated power failure replaces files.
        if cfg!(simulated) {
            return true;
        }
        let storage = self.clone();
        let check_files = move || {
            storage.log.measure_disk();
            // A node whose directory is displaced is about to exit.
            storage.find_deleted_data_files().is_ok() && !storage.lock.is_displaced()
        };
        // The canary goes first, so that repeated checks of a hung disk occupy no further threads.
        self.canary.write_now().await && matches!(spawn_blocking(check_files).await, Ok(true))
    }

    /// Waits until the free space is back at [`DiskSpace::Ok`].
    pub async fn wait_for_space(&self) {
        // Measure now, because the published disk state may predate the write that just failed.
        self.log.measure_disk();
        // Waiting cannot fail, because the monitor that sends the updates lives as long as the log.
        let _: Result<_, _> = self.subscribe_disk_state().wait_for(|disk| disk.space == DiskSpace::Ok).await;
    }

    /// Returns the metrics, up to half a second old. Touches no disk, so it returns even while the disk hangs.
    pub fn status(&self) -> StorageStatus {
        let (sync_p50, sync_p99) = self.log.fsync_percentiles();
        StorageStatus {
            log_bytes: self.log.disk_usage_bytes(),
            state_bytes: self.state.disk_usage_bytes(),
            ring_bytes: self.maintenance.ring_bytes(),
            history_bytes: self.state.history_bytes(),
            log_written: self.log.bytes_written(),
            state_written: self.state.bytes_written(),
            applied_bytes: self.state.applied_bytes(),
            sync_p50,
            sync_p99,
            failed: self.log.failure(),
            disk: self.log.disk_monitor().state(),
        }
    }
}

impl fmt::Debug for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Storage({})", self.dir.display())
    }
}

/// Checks that this release supports the format of a data directory, if it has one yet. Changes nothing.
pub(crate) fn check_format(dir: &Path) -> Result<(), OpenError> {
    read_format(dir).map(drop)
}

/// Reads the `format` file of a locked data directory, or creates it if the directory is new.
fn read_or_create_format(dir: &Path) -> Result<FormatFile, OpenError> {
    if let Some(file) = read_format(dir)? {
        if file.lacks_checksum
            && let Err(why) = write_format(dir, file.format, file.cluster_id)
        {
            log::info!(error:% = why; "{why}; the file will get its checksum at the next start");
        }
        return Ok(file);
    }
    for part in [LOG, STATE] {
        if path_exists(&dir.join(part))? {
            return Err(OpenError::corrupt(&dir.join(FORMAT), 0, &format!("the file is missing, but {part}/ exists")));
        }
    }
    write_format(dir, FIRST_FORMAT, None)?;
    Ok(FormatFile { format: FIRST_FORMAT, cluster_id: None, lacks_checksum: false })
}

/// Reads which cluster a data directory belongs to, without opening it.
pub fn read_cluster_id(dir: &Path) -> Result<Option<Uuid>, OpenError> {
    Ok(read_format(dir)?.and_then(|format| format.cluster_id))
}

/// Creates a data directory if necessary, and locks it.
///
/// # Errors
/// When the directory is in use or cannot be opened, or if this release does not support its format.
pub fn lock_data_dir(dir: &Path) -> Result<LockedDir, OpenError> {
    create_and_lock(dir, LockedDir::lock)
}

fn create_and_lock(dir: &Path, lock: fn(&Path) -> std::io::Result<LockedDir>) -> Result<LockedDir, OpenError> {
    create_dir_durably(dir).map_err(|error| OpenError::io("create", dir, error))?;
    // Check the format before taking the lock, which may create a file. A corrupt directory needs the lock for its
    // rebuild, and fails when it is opened.
    match check_format(dir) {
        Ok(()) | Err(OpenError::Corrupt(_)) => {}
        Err(error) => return Err(error),
    }
    lock(dir).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => OpenError::locked(dir),
        _ => OpenError::io("lock", dir, error),
    })
}
