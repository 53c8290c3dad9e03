//! Current faults of a simulated disk, and counters of their effects.

use std::path::PathBuf;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fuser::Errno;

/// The current faults; none by default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Faults {
    /// All calls that touch the disk wait until this is reset.
    pub stalled: bool,
    /// Additional duration of every sync.
    pub slow: Duration,
    /// The next sync of a file whose path contains this text fails, and the unsynced data is lost.
    pub sync_fails_once: Option<&'static str>,
    /// Reads fail with EIO.
    pub reads_fail: bool,
    /// Reads of files whose path contains this text fail with EIO.
    pub unreadable: Option<&'static str>,
    /// Writes fail with EIO.
    pub writes_fail: bool,
    /// Syncs report success without doing anything. Used only as a control: the checkers must find the lost writes.
    pub lies: bool,
    /// A power failure at a sync. Resetting this to `None` cancels all waiting calls with EIO. So the process, which
    /// must have been killed, can end.
    pub dies: Option<CrashPoint>,
}

/// The time of a power failure. From that sync on, no call is performed or answered. This lasts until the unsynced
/// changes are lost ([`power_off`](super::Disk::power_off)) or kept ([`go_on`](super::Disk::go_on)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CrashPoint {
    /// Number of the sync, counted from now; 1 is the next one.
    pub sync: u64,
    /// Whether the sync becomes durable. The process gets no response in either case.
    pub done: bool,
    /// Ignore syncs of files whose path contains this text.
    pub but: Option<&'static str>,
}

/// The sync at which the power failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Crashed {
    /// The configured power failure.
    pub crash_point: CrashPoint,
    /// The file or directory that was being synced.
    pub path: PathBuf,
}

/// How often each fault has taken effect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FaultCounts {
    /// Calls that had to wait during a stall.
    pub stalled: u64,
    /// Delayed syncs.
    pub slowed: u64,
    /// Failed syncs.
    pub failed_syncs: u64,
    /// Failed reads and writes.
    pub failed: u64,
    /// Writes that failed because the disk was full.
    pub full: u64,
    /// Syncs that reported success without doing anything.
    pub lies: u64,
}

/// Kind of a call, as far as the faults distinguish it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Read,
    Write,
    Sync,
    Name,
}

/// Result of a sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sync {
    Done,
    Failed,
    Lied,
    /// The power failed before or after the data became durable. The process gets no response.
    Died {
        done: bool,
    },
}

/// The current faults. Tests change them, and blocked calls wait for changes.
#[derive(Debug, Default)]
pub(super) struct Switch {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    faults: Faults,
    counts: FaultCounts,
    /// Number of syncs since a power failure was configured.
    syncs: u64,
    died: Option<Crashed>,
}

impl Switch {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set(&self, change: impl FnOnce(&mut Faults)) {
        let mut state = self.lock();
        let before = state.faults.dies;
        change(&mut state.faults);
        if state.faults.dies != before {
            state.syncs = 0;
        }
        self.changed.notify_all();
    }

    pub(super) fn fault_counts(&self) -> FaultCounts {
        self.lock().counts
    }

    pub(super) fn died(&self) -> Option<Crashed> {
        self.lock().died.clone()
    }

    /// Ends a power failure.
    pub(super) fn revive(&self) {
        let mut state = self.lock();
        state.died = None;
        state.faults.dies = None;
    }

    pub(super) fn note_full(&self) {
        self.lock().counts.full += 1;
    }

    /// Whether a call of this kind may have to wait now.
    pub(super) fn may_block(&self, kind: Kind) -> bool {
        let State { faults, died, .. } = &*self.lock();
        let sync = !faults.slow.is_zero() || faults.dies.is_some();
        faults.stalled || died.is_some() || (kind == Kind::Sync && sync)
    }

    /// Waits as long as the faults require. Returns whether the call is to be performed afterwards.
    pub(super) fn wait(&self, kind: Kind) -> bool {
        let mut state = self.lock();
        if state.faults.stalled {
            state.counts.stalled += 1;
        }
        while state.faults.stalled || (state.died.is_some() && state.faults.dies.is_some()) {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        if state.died.is_some() {
            return false;
        }
        let slow = state.faults.slow;
        if kind == Kind::Sync && !slow.is_zero() {
            state.counts.slowed += 1;
            drop(state);
            std::thread::sleep(slow);
        }
        true
    }

    /// Fails a read or a write if the current faults require it. `has` is as for [`Self::sync`].
    pub(super) fn check(&self, kind: Kind, has: impl Fn(&str) -> bool) -> Result<(), Errno> {
        let State { faults, counts, .. } = &mut *self.lock();
        let fails = match kind {
            Kind::Read => faults.reads_fail || faults.unreadable.is_some_and(has),
            Kind::Write => faults.writes_fail,
            Kind::Sync | Kind::Name => false,
        };
        counts.failed += u64::from(fails);
        if fails { Err(Errno::EIO) } else { Ok(()) }
    }

    /// Decides the result of a sync. `has` tells whether the path of the file contains a text.
    pub(super) fn sync(&self, path: impl FnOnce() -> PathBuf, has: impl Fn(&str) -> bool) -> Sync {
        let State { faults, counts, syncs, died } = &mut *self.lock();
        if died.is_some() {
            return Sync::Died { done: false };
        }
        if let Some(crash_point) = faults.dies
            && !crash_point.but.is_some_and(&has)
        {
            *syncs += 1;
            if *syncs == crash_point.sync {
                *died = Some(Crashed { crash_point, path: path() });
                return Sync::Died { done: crash_point.done };
            }
        }
        if faults.sync_fails_once.is_some_and(has) {
            faults.sync_fails_once = None;
            counts.failed_syncs += 1;
            Sync::Failed
        } else if faults.lies {
            counts.lies += 1;
            Sync::Lied
        } else {
            Sync::Done
        }
    }
}
