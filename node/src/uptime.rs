//! Points in time on a clock that also counts while the machine is suspended.
//!
//! An [`Instant`](std::time::Instant) does not. After a night of suspension, old data would count as fresh.

use std::time::Duration;

/// A point in time, as the time since the machine was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Uptime(Duration);

impl Uptime {
    /// This time after the start.
    pub(crate) const fn new(since_start: Duration) -> Self {
        Self(since_start)
    }

    /// The present.
    pub(crate) fn now() -> Self {
        Self(clock())
    }

    /// The time since the start.
    pub(crate) const fn since_start(self) -> Duration {
        self.0
    }

    /// How long ago this was.
    pub(crate) fn elapsed(self) -> Duration {
        clock().saturating_sub(self.0)
    }
}

#[cfg(not(simulated))]
fn clock() -> Duration {
    #[cfg(target_os = "linux")]
    let id = rustix::time::ClockId::Boottime;
    // On macOS, this clock counts during sleep. `Instant` uses another clock there.
    #[cfg(target_os = "macos")]
    let id = rustix::time::ClockId::Monotonic;
    let time = rustix::time::clock_gettime(id);
    // The clock never shows a time before the start.
    Duration::try_from(time).unwrap_or_default()
}

#[cfg(simulated)]
fn clock() -> Duration {
    Duration::from_millis(muster_cluster::world::now())
}
