//! Publishes the state of the disk: how much space is left, and whether the disk is responsive.
//!
//! ```text
//! log          free bytes, next segment ──┐
//! maintenance  next merge of tables ──────┼──> Measured::space() ──> DiskState ──> subscribers
//! canary       its write in flight ───────┘
//!
//! free bytes   0 ─── half the reserve ─── reserve + next segment + next merge ───>
//!                Critical             Low                                      Ok
//! ```
//!
//! For example, a node with a 64 MiB reserve, a spare segment and 40 MiB of tables needs 104 MiB. With 90 MiB free, it
//! refuses new values and purges its log, but still accepts deletes. With 20 MiB free, it stops applying entries.
//!
//! - The node stops its own writes at `Low`. Only other programs, or entries from another leader, can cause `Critical`.
//! - Free inodes have the same three levels, with a reserve of their own.
//! - Both keyspaces share this budget, and each adds its own next segment and next merge.
//! - The level returns to `Ok` automatically once there is enough free space.
//! - Subscribers never touch the disk, so a hung disk cannot block them.
//! - Subscribers always see the latest state, but are woken only when the [`DiskSpace`] level changes.

pub mod reads;
pub mod reservation;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::Thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

/// The disk space reserved for the state engine's tables and for deletes.
pub const DISK_RESERVE_BYTES: u64 = 64 << 20;

/// The inodes reserved for the same purposes. A flush or a merge creates only a few files.
pub const RESERVED_INODES: u64 = 64;

/// A disk counts as stalled after this long without a response. Even on a busy disk, an fsync takes far less.
pub(crate) const STALL_THRESHOLD: Duration = Duration::from_secs(1);

/// How many bytes of the reserved disk space may be used by writes that are already in flight when the disk fills up.
/// This is a quarter of the default reserve, which leaves the half that deletes need.
pub(crate) const IN_FLIGHT_BYTES: u64 = 16 << 20;

/// A level of free space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    /// The node accepts all writes.
    #[default]
    Ok,
    /// The node refuses new values, but accepts deletes, votes and membership changes.
    Low,
    /// Less than half of the reserve is free. The node stops applying log entries, because the storage engine cannot be
    /// reopened once the disk has no space left at all.
    Critical,
}

/// The inodes of a file system, of which each file and directory needs one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Inodes {
    /// The number that this process may still use.
    pub free: u64,
    /// The number of used and free inodes.
    pub total: u64,
}

/// The free space and responsiveness of the disk, as last measured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskState {
    /// The level of free space.
    pub space: DiskSpace,
    /// Bytes that this process may still write, or `u64::MAX` if the OS does not report them.
    pub free_bytes: u64,
    /// Files that this process may still create, or `None` if there is no limit.
    pub free_inodes: Option<u64>,
    /// The free space, in bytes, below which the node refuses new values.
    pub needed_bytes: u64,
    /// When the canary's current test write began, or `None` if no such write is in progress.
    pub writing_since: Option<Instant>,
    /// The current fsync latency, capped at one second.
    pub sync_time: Duration,
    /// Whether files of `/kv` were deleted while in use, so that this node must not acknowledge new log entries.
    pub has_deleted_kv_files: bool,
    /// The same for the ring and its records.
    pub has_deleted_ring_files: bool,
}

impl DiskState {
    /// Returns whether the disk is too full to accept new values.
    pub fn is_full(&self) -> bool {
        self.space != DiskSpace::Ok
    }

    pub(crate) fn has_any_deleted_files(&self) -> bool {
        self.has_deleted_kv_files || self.has_deleted_ring_files
    }

    /// Bytes that can be written before the disk is full.
    pub fn bytes_until_full(&self) -> u64 {
        self.free_bytes.saturating_sub(self.needed_bytes)
    }

    /// Returns whether writing `bytes` of new values would leave enough of the disk reserve free for deletes.
    pub fn has_space_for(&self, bytes: u64) -> bool {
        !self.is_full() && bytes <= self.bytes_until_full().saturating_add(IN_FLIGHT_BYTES)
    }

    /// Returns the free bytes, or `None` if the OS does not report them.
    pub fn reported_free_bytes(&self) -> Option<u64> {
        Some(self.free_bytes).filter(|free| *free != u64::MAX)
    }

    /// Says how much space is free, or what a full disk lacks.
    pub fn describe_space(&self) -> String {
        let free = match self.reported_free_bytes() {
            Some(free) => format!("{} MiB are free", free >> 20),
            None => "the file system does not report its free space".to_owned(),
        };
        match self.free_inodes {
            _ if !self.is_full() => free,
            Some(inodes @ ..RESERVED_INODES) => {
                format!("the disk is out of inodes: {inodes} are free, {RESERVED_INODES} are needed (see `df -i`)")
            }
            _ if self.free_bytes < self.needed_bytes => {
                format!("the disk is full: {free}, {} MiB are needed", self.needed_bytes >> 20)
            }
            _ => format!("the disk is full, or a quota is used up: the write-ahead log cannot grow, and {free}"),
        }
    }

    /// Returns how long the disk has been unresponsive, if it is stalled.
    pub fn stall_duration(&self) -> Option<Duration> {
        self.stall_duration_at(Instant::now())
    }

    /// Returns the minimum time until the disk could count as stalled.
    pub fn time_until_stalled(&self) -> Duration {
        self.writing_since.map_or(STALL_THRESHOLD, |since| STALL_THRESHOLD.saturating_sub(since.elapsed()))
    }

    fn stall_duration_at(&self, now: Instant) -> Option<Duration> {
        self.writing_since.map(|since| now.duration_since(since)).filter(|waited| *waited >= STALL_THRESHOLD)
    }
}

/// The raw measurements that the storage components report.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DiskMeasurements {
    /// The number of free bytes, or `None` if the OS does not report it.
    pub(crate) free: Option<u64>,
    /// The number of free inodes, or `None` if there is no limit.
    pub(crate) free_inodes: Option<u64>,
    /// Bytes that are kept free for the state engine and for deletes.
    pub(crate) reserve: u64,
    /// The free space that each keyspace needs, indexed by [`DiskUser`].
    needs: [SpaceNeeded; 2],
    /// When the canary's current test write began, or `None` if no such write is in progress.
    pub(crate) writing_since: Option<Instant>,
    /// The current fsync latency.
    pub(crate) sync_time: Duration,
    pub(crate) has_deleted_kv_files: bool,
    pub(crate) has_deleted_ring_files: bool,
}

/// Identifies a keyspace in the accounting of disk space. Each keyspace has its own log and storage engine.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DiskUser {
    Kv,
    Ring,
}

/// The free space that one keyspace needs.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SpaceNeeded {
    /// The size of the next segment that the log must create, or 0 if a preallocated segment is ready.
    pub(crate) segment: u64,
    /// The temporary space that the engine's next table merge needs, because it writes the new tables before deleting
    /// the old ones.
    pub(crate) merge: u64,
    /// Whether the last write that needed new disk space failed.
    pub(crate) write_failed: bool,
}

impl DiskMeasurements {
    pub(crate) fn space_needed_mut(&mut self, user: DiskUser) -> &mut SpaceNeeded {
        &mut self.needs[user as usize]
    }

    fn needed_bytes(&self) -> u64 {
        self.needs.iter().flat_map(|needs| [needs.segment, needs.merge]).fold(self.reserve, u64::saturating_add)
    }

    fn space_level(&self) -> DiskSpace {
        match (self.free.unwrap_or(u64::MAX), self.free_inodes.unwrap_or(u64::MAX)) {
            (bytes, inodes) if bytes < self.reserve / 2 || inodes < RESERVED_INODES / 2 => DiskSpace::Critical,
            (bytes, inodes) if bytes < self.needed_bytes() || inodes < RESERVED_INODES => DiskSpace::Low,
            // Writes to a deleted directory fail however much space there is.
            _ if self.has_deleted_kv_files || self.has_deleted_ring_files => DiskSpace::Ok,
            _ if self.needs.iter().any(|needs| needs.write_failed) => DiskSpace::Low,
            _ => DiskSpace::Ok,
        }
    }
}

/// Collects measurements, and publishes the resulting [`DiskState`].
#[derive(Debug, Default)]
pub(crate) struct DiskMonitor {
    measured: Mutex<DiskMeasurements>,
    state: watch::Sender<DiskState>,
    /// Whether a request or a log entry has arrived since the canary's last write began.
    is_in_use: AtomicBool,
    canary: OnceLock<Thread>,
}

impl DiskMonitor {
    pub(crate) fn new(reserve: u64) -> Self {
        Self { measured: Mutex::new(DiskMeasurements { reserve, ..DiskMeasurements::default() }), ..Self::default() }
    }

    /// Bytes that are kept free for the engines and for deletes.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.measured.lock().reserve
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<DiskState> {
        self.state.subscribe()
    }

    pub(crate) fn state(&self) -> DiskState {
        *self.state.borrow()
    }

    /// Records that a request or a log entry has arrived, so that the canary checks the disk soon.
    pub(crate) fn record_use(&self) {
        // Load first, so that the threads of a busy node do not contend for this cache line.
        if !self.is_in_use() {
            self.is_in_use.store(true, Ordering::Relaxed);
            if let Some(canary) = self.canary.get() {
                canary.unpark();
            }
        }
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.is_in_use.load(Ordering::Relaxed)
    }

    /// Like [`Self::is_in_use`], but also resets the flag.
    pub(crate) fn take_use(&self) -> bool {
        self.is_in_use.swap(false, Ordering::Relaxed)
    }

    /// Names the thread that [`Self::record_use`] wakes.
    pub(crate) fn unpark_on_use(&self, canary: Thread) {
        self.canary.get_or_init(|| canary);
    }

    /// Changes a measurement and publishes the new state.
    pub(crate) fn update(&self, change: impl FnOnce(&mut DiskMeasurements)) {
        let mut measured = self.measured.lock();
        change(&mut measured);
        let state = DiskState {
            space: measured.space_level(),
            free_bytes: measured.free.unwrap_or(u64::MAX),
            free_inodes: measured.free_inodes,
            needed_bytes: measured.needed_bytes(),
            writing_since: measured.writing_since,
            sync_time: measured.sync_time.min(STALL_THRESHOLD),
            has_deleted_kv_files: measured.has_deleted_kv_files,
            has_deleted_ring_files: measured.has_deleted_ring_files,
        };
        // Published under the lock, so that an older state never replaces a newer one.
        if !self.state.send_if_modified(|published| std::mem::replace(published, state).space != state.space) {
            return;
        }
        drop(measured);
        let (free_bytes, needed_bytes) = (state.reported_free_bytes(), state.needed_bytes);
        let space = state.describe_space();
        match state.space {
            DiskSpace::Ok => {
                log::info!(event = "disk_recovered", free_bytes; "the disk has enough free space again: {space}");
            }
            DiskSpace::Low => {
                log::error!(event = "disk_full", free_bytes, needed_bytes; "{space}; accepting only deletes");
            }
            DiskSpace::Critical => {
                log::error!(event = "disk_full", free_bytes, needed_bytes; "{space}; nothing is applied until there is space");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_level_follows_from_what_is_free_and_what_is_needed() {
        let with = |free: u64, segment: u64, merge: u64| {
            let free = Some(free * MIB);
            let half = SpaceNeeded { segment: segment * MIB / 2, merge: merge * MIB / 2, write_failed: false };
            DiskMeasurements { free, reserve: 64 * MIB, needs: [half; 2], ..DiskMeasurements::default() }.space_level()
        };
        let table = [
            (with(64, 0, 0), DiskSpace::Ok),
            (with(63, 0, 0), DiskSpace::Low),
            (with(79, 16, 0), DiskSpace::Low),
            (with(80, 16, 0), DiskSpace::Ok),
            (with(119, 16, 40), DiskSpace::Low),
            (with(120, 16, 40), DiskSpace::Ok),
            (with(32, 16, 40), DiskSpace::Low),
            (with(31, 0, 0), DiskSpace::Critical),
            (with(0, 0, 0), DiskSpace::Critical),
        ];
        for (case, (found, expected)) in table.into_iter().enumerate() {
            assert_eq!(found, expected, "case {case}");
        }
    }

    #[test]
    fn a_disk_without_inodes_is_full_and_says_why() {
        let monitor = DiskMonitor::new(64 * MIB);
        for (inodes, level, text) in [
            (Some(31), DiskSpace::Critical, "the disk is out of inodes: 31 are free, 64 are needed (see `df -i`)"),
            (Some(63), DiskSpace::Low, "the disk is out of inodes: 63 are free, 64 are needed (see `df -i`)"),
            (Some(64), DiskSpace::Ok, "2000 MiB are free"),
            (None, DiskSpace::Ok, "2000 MiB are free"),
        ] {
            monitor.update(|measured| (measured.free, measured.free_inodes) = (Some(2_000 * MIB), inodes));
            assert_eq!((monitor.state().space, monitor.state().describe_space().as_str()), (level, text));
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_file_system_that_reports_zeros_is_not_full() {
        let dir = std::path::Path::new("/proc");
        assert_eq!(crate::log::count_inodes(dir), None);
        let monitor = DiskMonitor::new(64 * MIB);
        monitor.update(|measured| measured.free = crate::log::free_bytes(dir));
        let state = monitor.state();
        assert!(state.has_space_for(1 << 40) && state.bytes_until_full() > 1 << 40);
        assert_eq!(state.reported_free_bytes(), None);
    }

    #[test]
    fn a_failed_write_counts_whatever_the_system_says_is_free() {
        for free in [None, Some(1 << 40)] {
            let mut measured = DiskMeasurements { free, ..DiskMeasurements::default() };
            assert_eq!(measured.space_level(), DiskSpace::Ok);
            measured.space_needed_mut(DiskUser::Ring).write_failed = true;
            assert_eq!(measured.space_level(), DiskSpace::Low);
        }
    }

    #[test]
    fn a_disk_hangs_after_a_second_without_an_answer() {
        let now = Instant::now();
        let since = |writing_since| DiskState { writing_since, ..DiskState::default() };
        assert_eq!(since(None).stall_duration_at(now), None);
        assert_eq!(since(Some(now)).stall_duration_at(now + STALL_THRESHOLD - Duration::from_millis(1)), None);
        assert_eq!(since(Some(now)).stall_duration_at(now + STALL_THRESHOLD), Some(STALL_THRESHOLD));
    }

    #[test]
    fn subscribers_see_the_level_change_and_clear() {
        let monitor = DiskMonitor::new(64 * MIB);
        let state = monitor.subscribe();
        for (free, expected) in [(10, DiskSpace::Critical), (50, DiskSpace::Low), (90, DiskSpace::Ok)] {
            monitor.update(|measured| measured.free = Some(free * MIB));
            assert_eq!((state.borrow().space, state.borrow().free_bytes), (expected, free * MIB));
        }
    }
}
