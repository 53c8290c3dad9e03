//! Reads the monotonic clock and the wall clock on behalf of the SWIM state machine.

use std::time::Duration;

use tokio::time::Instant;

use crate::time::{Mono, Now, Wall};
use crate::world;

/// The clocks of one driver. The monotonic time begins when the driver starts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    origin: Instant,
}

impl Clock {
    pub(super) fn start() -> Self {
        Self { origin: Instant::now() }
    }

    pub(super) fn now(self) -> Now {
        let wall = Wall::from_millis(u64::try_from(world::wall_clock().as_millis()).unwrap_or(u64::MAX));
        Now { mono: Mono::new(self.origin.elapsed()), wall }
    }

    /// Converts a deadline to an `Instant`, capped at one day from now. The driver rechecks the deadline when it wakes
    /// up.
    pub(super) fn to_instant(self, at: Mono) -> Instant {
        let farthest = Instant::now() + Duration::from_secs(24 * 3600);
        self.origin.checked_add(at.since_origin()).map_or(farthest, |instant| instant.min(farthest))
    }
}
