//! Provides the cluster's wall-clock time. A node uses its own clock, and corrects it only if it is far from the clocks
//! of a majority of the nodes.
//!
//! ```text
//! health monitor ── offset from the majority ──┐
//! wall clock against monotonic clock ── jumps ─┴──> near: the local time
//!                                                   far:  the local time minus the offset
//! ```
//!
//! - A jump of the local clock takes effect immediately, before any probe has seen it.
//! - While the monitor cannot reach a majority, the last offset stays in effect.
//! - A node that has never measured its offset uses the local time.
//!   This clock alone must therefore never decide that stored data is deleted.
//! - A running node takes its wall-clock time from here. Only gossip and the health probes read the raw clock.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_api::quantity::Span;
use muster_cluster::world;
use parking_lot::RwLock;
use tokio::time::{Instant, sleep};

/// The largest tolerated offset between the local clock and the majority's. Beyond it, the local time is corrected by
/// the measured offset.
pub(crate) const MAX_CLOCK_SKEW: Duration = Duration::from_secs(5);
/// The wall clock has jumped if it gains or loses this many milliseconds between two measurements.
const JUMP_THRESHOLD_MS: u64 = 500;
/// How long after startup callers may wait for the first measurement of the clock offset.
const FIRST_MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// This node's estimate of the cluster's wall-clock time.
#[derive(Debug)]
pub struct ClusterClock {
    started: Instant,
    estimate: RwLock<OffsetEstimate>,
    is_disputed: AtomicBool,
}

/// How many milliseconds this machine's clock is ahead of the majority's. It is negative for a clock that is behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockSkew(i64);

/// A simultaneous reading of this machine's wall clock and monotonic clock.
#[derive(Debug, Clone, Copy)]
struct ClockReading {
    wall_ms: i64,
    monotonic: Instant,
}

/// The local clock's offset from the majority's at the time of the reading `at`. `offset_ms` is `None` if the offset
/// was never measured.
#[derive(Debug, Clone, Copy)]
struct OffsetEstimate {
    at: ClockReading,
    offset_ms: Option<i64>,
}

impl Default for ClusterClock {
    fn default() -> Self {
        let at = ClockReading::now();
        Self {
            started: at.monotonic,
            estimate: RwLock::new(OffsetEstimate { at, offset_ms: None }),
            is_disputed: AtomicBool::new(false),
        }
    }
}

impl ClusterClock {
    /// Records how many milliseconds this machine's clock is ahead of the majority's. Call this after every round of
    /// health probes. Pass `None` if no majority of the clocks is known to agree. With a measured offset in that case,
    /// two nodes whose clocks disagree would each adopt the other's time.
    pub(crate) fn record_offset(&self, offset_ms: Option<i64>) {
        self.estimate.write().apply_measurement(ClockReading::now(), offset_ms);
    }

    /// Records whether a majority of nodes reported their clocks but those clocks disagree, in which case any of them
    /// may be wrong.
    pub(crate) fn set_clocks_disagree(&self, is_disputed: bool) {
        self.is_disputed.store(is_disputed, Ordering::Relaxed);
    }

    /// Whether the nodes' clocks disagree so much that no wall-clock time can be trusted.
    pub fn clocks_disagree(&self) -> bool {
        self.is_disputed.load(Ordering::Relaxed)
    }

    /// Returns the cluster's wall-clock time as a duration since the Unix epoch.
    pub fn now(&self) -> Duration {
        let estimate = *self.estimate.read();
        Duration::from_millis(estimate.corrected_time_ms(ClockReading::now()))
    }

    /// Returns the offset of this machine's clock from the majority's, if the offset exceeds `MAX_CLOCK_SKEW`.
    pub fn skew(&self) -> Option<ClockSkew> {
        let estimate = *self.estimate.read();
        estimate.skew(ClockReading::now())
    }

    /// Whether the node has just started, and has not yet compared its clock with the others.
    pub fn is_awaiting_first_measurement(&self) -> bool {
        self.estimate.read().offset_ms.is_none() && self.started.elapsed() < FIRST_MEASUREMENT_TIMEOUT
    }

    /// Waits up to `timeout` while [`Self::is_awaiting_first_measurement`] is true.
    pub async fn wait_for_first_measurement(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        while self.is_awaiting_first_measurement() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl ClockReading {
    fn now() -> Self {
        Self { wall_ms: world::wall_clock().as_millis() as i64, monotonic: Instant::now() }
    }
}

impl OffsetEstimate {
    /// Returns how many more milliseconds the wall clock has advanced than the monotonic clock since this estimate was
    /// made. A large value means that the wall clock has jumped.
    fn wall_clock_drift_ms(&self, now: ClockReading) -> i64 {
        now.wall_ms - self.at.wall_ms - now.monotonic.duration_since(self.at.monotonic).as_millis() as i64
    }

    fn apply_measurement(&mut self, now: ClockReading, measured_ms: Option<i64>) {
        let gained_ms = self.wall_clock_drift_ms(now);
        self.at = now;
        if gained_ms.unsigned_abs() >= JUMP_THRESHOLD_MS {
            // The wall clock has jumped. The measurement may predate the jump, so ignore it and add the jump to the
            // previous offset.
            self.offset_ms = self.offset_ms.map(|offset| offset.saturating_add(gained_ms));
        } else if measured_ms.is_some() {
            self.offset_ms = measured_ms;
        }
    }

    fn skew(&self, now: ClockReading) -> Option<ClockSkew> {
        ClockSkew::if_beyond_tolerance(self.offset_ms.unwrap_or(0).saturating_add(self.wall_clock_drift_ms(now)))
    }

    fn corrected_time_ms(&self, now: ClockReading) -> u64 {
        let ClockSkew(offset_ms) = self.skew(now).unwrap_or(ClockSkew(0));
        now.wall_ms.saturating_sub(offset_ms).max(0).unsigned_abs()
    }
}

impl ClockSkew {
    /// Returns `offset_ms` as a `ClockSkew` if its magnitude exceeds [`MAX_CLOCK_SKEW`], and `None` otherwise.
    pub(crate) fn if_beyond_tolerance(offset_ms: i64) -> Option<Self> {
        (Duration::from_millis(offset_ms.unsigned_abs()) > MAX_CLOCK_SKEW).then_some(Self(offset_ms))
    }
}

impl fmt::Display for ClockSkew {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = Span(Duration::from_secs((self.0.unsigned_abs() + 500) / 1_000));
        write!(f, "{size} {}", if self.0 > 0 { "ahead of" } else { "behind" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;
    const START: i64 = 1_800_000_000_000;

    /// The readings of a machine some seconds after the start, when its wall clock has this error.
    fn machine() -> impl Fn(u64, i64) -> ClockReading {
        let origin = Instant::now();
        move |seconds, error_ms| ClockReading {
            wall_ms: true_time(seconds) as i64 + error_ms,
            monotonic: origin + Duration::from_secs(seconds),
        }
    }

    fn true_time(seconds: u64) -> u64 {
        START as u64 + seconds * 1_000
    }

    #[test]
    fn only_a_far_clock_is_corrected() {
        let at = machine();
        for (error, used_error) in [(0, 0), (900, 900), (HOUR, 0), (-HOUR, 0)] {
            let mut estimate = OffsetEstimate { at: at(0, error), offset_ms: None };
            estimate.apply_measurement(at(1, error), Some(error));
            assert_eq!(estimate.corrected_time_ms(at(2, error)), true_time(2) + used_error, "{error}");
        }
    }

    #[test]
    fn a_jump_counts_before_a_probe_has_seen_it() {
        let at = machine();
        let mut estimate = OffsetEstimate { at: at(0, 0), offset_ms: Some(0) };
        assert_eq!(
            (estimate.skew(at(1, HOUR)), estimate.corrected_time_ms(at(1, HOUR))),
            (Some(ClockSkew(HOUR)), true_time(1))
        );
        // This measurement predates the jump, and the next round reaches no majority.
        estimate.apply_measurement(at(1, HOUR), Some(0));
        estimate.apply_measurement(at(2, HOUR), None);
        assert_eq!(estimate.corrected_time_ms(at(3, HOUR)), true_time(3));
        assert_eq!(estimate.skew(at(4, 0)), None, "the clock was corrected");
    }

    #[test]
    fn a_jump_is_accepted_if_the_majority_agrees_or_was_never_known() {
        let at = machine();
        for measured in [Some(0), None] {
            let mut estimate = OffsetEstimate { at: at(0, -HOUR), offset_ms: measured };
            estimate.apply_measurement(at(1, 0), measured);
            estimate.apply_measurement(at(2, 0), measured);
            assert_eq!((estimate.skew(at(3, 0)), estimate.corrected_time_ms(at(3, 0))), (None, true_time(3)));
        }
    }
}
