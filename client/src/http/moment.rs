//! Moments whose age includes the time for which the machine was suspended.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

/// A moment by two clocks: the monotonic clock, which stands still during a suspension, and the wall clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Moment {
    steady: Instant,
    wall: SystemTime,
}

impl Moment {
    /// This moment.
    pub(super) fn now() -> Self {
        Self { steady: Instant::now(), wall: SystemTime::now() }
    }

    /// How long ago it was, by the clock that shows more. If the wall clock was set forward, the result is too large,
    /// which is safe for a deadline.
    pub(super) fn age(self) -> Duration {
        self.steady.elapsed().max(self.wall.elapsed().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspension_counts_and_a_clock_set_back_does_not() {
        let hour = Duration::from_secs(3600);
        let now = Moment::now();
        let wall = SystemTime::now();
        assert!(Moment { wall: wall - hour, ..now }.age() >= hour);
        assert!(Moment { wall: wall + hour, ..now }.age() < hour);
    }
}
