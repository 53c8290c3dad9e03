//! Points in time on a clock that also counts while the machine is suspended.
//!
//! An [`Instant`](std::time::Instant) stops during a suspension, so after a night of sleep old data would still appear
//! fresh.

use std::time::Duration;

/// A point in time, as the time since the machine was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Uptime(Duration);

impl Uptime {
    /// Creates a point in time from the time since boot.
    pub(crate) const fn new(since_start: Duration) -> Self {
        Self(since_start)
    }

    /// Returns the current time.
    pub(crate) fn now() -> Self {
        Self(time_since_boot())
    }

    /// The time since boot.
    pub(crate) const fn since_boot(self) -> Duration {
        self.0
    }

    /// Returns the time that has passed since `self`.
    pub fn elapsed(self) -> Duration {
        time_since_boot().saturating_sub(self.0)
    }
}

#[cfg(not(simulated))]
fn time_since_boot() -> Duration {
    #[cfg(target_os = "linux")]
    let id = rustix::time::ClockId::Boottime;
    // On macOS, this clock counts during sleep. `Instant` uses another clock there.
    #[cfg(target_os = "macos")]
    let id = rustix::time::ClockId::Monotonic;
    let time = rustix::time::clock_gettime(id);
    // The conversion fails only for a negative time, which this clock never returns.
    Duration::try_from(time).unwrap_or_default()
}

#[cfg(simulated)]
fn time_since_boot() -> Duration {
    Duration::from_millis(muster_cluster::world::now())
}
