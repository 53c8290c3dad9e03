//! One published state of the disk: how much space is left, and whether the disk answers.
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
//! A node with a 64 MiB reserve, a segment of 16 MiB that is ready and 40 MiB of tables needs 104 MiB. With 90 MiB free
//! it refuses new values, shortens its log and still takes deletes. With 20 MiB free it applies nothing.
//!
//! - The node itself stops at `Low`. Only other programs, or what another leader sends, bring a disk to `Critical`.
//! - Both keyspaces share this account. Each adds its own segment and its own merge.
//! - Every level clears by itself.
//! - No subscriber touches the disk, so none hangs with it.
//! - Subscribers always see the latest state, but only a new level wakes them.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

/// A disk that has not answered for 1 s hangs: a sync on a busy disk takes far less.
pub(super) const STALLED: Duration = Duration::from_secs(1);

/// 16 MiB: writes that are in flight when the disk becomes full may use a quarter of the reserve. Deletes need half of it.
pub(crate) const IN_FLIGHT_BYTES: u64 = 16 << 20;

/// A level of free space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    /// The node takes all writes.
    #[default]
    Ok,
    /// The node refuses new values. It takes deletes, votes and changes of the membership.
    Low,
    /// No entry is applied: the state engine could not be opened again after a write that found no space.
    Critical,
}

/// The disk as it was last measured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskState {
    /// The level of free space.
    pub space: DiskSpace,
    /// Bytes that this process may still write.
    pub free_bytes: u64,
    /// Bytes that must be free for new values.
    pub needed_bytes: u64,
    /// When the write in flight began.
    pub(crate) writing_since: Option<Instant>,
    /// How long a sync takes at present, up to a second.
    pub(crate) sync_time: Duration,
}

impl DiskState {
    /// Whether new values are refused.
    pub fn is_full(&self) -> bool {
        self.space != DiskSpace::Ok
    }

    /// Bytes that can be written before the disk is full.
    pub fn spare_bytes(&self) -> u64 {
        self.free_bytes.saturating_sub(self.needed_bytes)
    }

    /// Whether new values of this many bytes leave enough of the reserve for deletes.
    pub(crate) fn has_room_for(&self, bytes: u64) -> bool {
        // A disk that is not full has 0 free bytes only if the system does not report them.
        !self.is_full() && (self.free_bytes == 0 || bytes <= self.spare_bytes().saturating_add(IN_FLIGHT_BYTES))
    }

    /// How long the disk has not answered, if it hangs.
    pub fn stalled(&self) -> Option<Duration> {
        self.stalled_at(Instant::now())
    }

    /// The disk cannot count as hanging before this time has passed.
    pub(crate) fn until_stalled(&self) -> Duration {
        self.writing_since.map_or(STALLED, |since| STALLED.saturating_sub(since.elapsed()))
    }

    fn stalled_at(&self, now: Instant) -> Option<Duration> {
        self.writing_since.map(|since| now.duration_since(since)).filter(|waited| *waited >= STALLED)
    }
}

/// Measurements by the parts of the storage.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Measured {
    /// Free bytes; `None`: the system does not say.
    pub(super) free: Option<u64>,
    /// Bytes that are kept free for the state engine and for deletes.
    pub(super) reserve: u64,
    /// The needs of each [`DiskUser`].
    needs: [Needs; 2],
    /// When the write in flight began.
    pub(super) writing_since: Option<Instant>,
    /// How long a sync takes at present.
    pub(super) sync_time: Duration,
}

/// A keyspace, which has a log and an engine on the disk.
#[derive(Debug, Clone, Copy)]
pub(super) enum DiskUser {
    Kv,
    Ring,
}

/// The free space that one keyspace needs.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Needs {
    /// Bytes of the segment that the log has yet to create; 0: one is ready.
    pub(super) segment: u64,
    /// Bytes that the engine writes before it removes the tables that it merges.
    pub(super) merge: u64,
    /// The last write that needed space found none.
    pub(super) write_failed: bool,
}

impl Measured {
    pub(super) fn needs(&mut self, user: DiskUser) -> &mut Needs {
        &mut self.needs[user as usize]
    }

    fn needed(&self) -> u64 {
        self.needs.iter().flat_map(|needs| [needs.segment, needs.merge]).fold(self.reserve, u64::saturating_add)
    }

    fn space(&self) -> DiskSpace {
        match self.free {
            Some(free) if free < self.reserve / 2 => DiskSpace::Critical,
            Some(free) if free < self.needed() => DiskSpace::Low,
            _ if self.needs.iter().any(|needs| needs.write_failed) => DiskSpace::Low,
            _ => DiskSpace::Ok,
        }
    }
}

/// Takes in measurements, and publishes what follows from them.
#[derive(Debug, Default)]
pub(super) struct DiskMonitor {
    measured: Mutex<Measured>,
    state: watch::Sender<DiskState>,
}

impl DiskMonitor {
    pub(super) fn new(reserve: u64) -> Self {
        Self { measured: Mutex::new(Measured { reserve, ..Measured::default() }), state: watch::Sender::default() }
    }

    /// Bytes that are kept free for the engines and for deletes.
    pub(super) fn reserve(&self) -> u64 {
        self.measured.lock().reserve
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<DiskState> {
        self.state.subscribe()
    }

    pub(super) fn state(&self) -> DiskState {
        *self.state.borrow()
    }

    /// Changes a measurement and publishes the new state.
    pub(super) fn update(&self, change: impl FnOnce(&mut Measured)) {
        let mut measured = self.measured.lock();
        change(&mut measured);
        let state = DiskState {
            space: measured.space(),
            free_bytes: measured.free.unwrap_or(0),
            needed_bytes: measured.needed(),
            writing_since: measured.writing_since,
            sync_time: measured.sync_time.min(STALLED),
        };
        // Published under the lock, so that an older state never replaces a newer one.
        if !self.state.send_if_modified(|published| std::mem::replace(published, state).space != state.space) {
            return;
        }
        drop(measured);
        let free = state.free_bytes >> 20;
        let needed = state.needed_bytes >> 20;
        match state.space {
            DiskSpace::Ok => log::info!("the disk has enough free space again: {free} MiB"),
            DiskSpace::Low if free >= needed => {
                log::error!("the log cannot grow, as the line before says; only deletes are taken");
            }
            DiskSpace::Low => {
                log::error!("the disk is full: {free} MiB are free, {needed} MiB are needed; only deletes are taken");
            }
            DiskSpace::Critical => {
                log::error!("the disk is full: {free} MiB are free, {needed} MiB are needed; nothing is applied");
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
            let half = Needs { segment: segment * MIB / 2, merge: merge * MIB / 2, write_failed: false };
            Measured { free, reserve: 64 * MIB, needs: [half; 2], ..Measured::default() }.space()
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
    fn a_failed_write_counts_whatever_the_system_says_is_free() {
        for free in [None, Some(1 << 40)] {
            let mut measured = Measured { free, ..Measured::default() };
            assert_eq!(measured.space(), DiskSpace::Ok);
            measured.needs(DiskUser::Ring).write_failed = true;
            assert_eq!(measured.space(), DiskSpace::Low);
        }
    }

    #[test]
    fn a_disk_hangs_after_a_second_without_an_answer() {
        let now = Instant::now();
        let since = |writing_since| DiskState { writing_since, ..DiskState::default() };
        assert_eq!(since(None).stalled_at(now), None);
        assert_eq!(since(Some(now)).stalled_at(now + STALLED - Duration::from_millis(1)), None);
        assert_eq!(since(Some(now)).stalled_at(now + STALLED), Some(STALLED));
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
