//! Points in time whose age includes any time that the machine spent suspended.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

/// A reading of both the monotonic clock, which stops while the machine is suspended, and the wall clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClockReading {
    monotonic: Instant,
    wall: SystemTime,
}

impl ClockReading {
    /// Reads both clocks.
    pub(crate) fn now() -> Self {
        Self { monotonic: Instant::now(), wall: SystemTime::now() }
    }

    /// Returns the time elapsed since this reading, according to whichever clock has advanced more. If the wall clock
    /// has jumped forward, the result is too high, which is safe for a deadline.
    pub(crate) fn elapsed(self) -> Duration {
        Self::now().duration_since(self)
    }

    /// Like [`Self::elapsed`], but from `earlier` until this reading.
    pub(crate) fn duration_since(self, earlier: Self) -> Duration {
        (self.monotonic - earlier.monotonic).max(self.wall.duration_since(earlier.wall).unwrap_or_default())
    }

    pub(crate) fn instant(self) -> Instant {
        self.monotonic
    }

    #[cfg(test)]
    pub(crate) fn after(self, time: Duration) -> Self {
        Self { monotonic: self.monotonic + time, wall: self.wall + time }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspension_counts_and_a_clock_set_back_does_not() {
        let hour = Duration::from_secs(3600);
        let now = ClockReading::now();
        let wall = SystemTime::now();
        assert!(ClockReading { wall: wall - hour, ..now }.elapsed() >= hour);
        assert!(ClockReading { wall: wall + hour, ..now }.elapsed() < hour);
    }
}
