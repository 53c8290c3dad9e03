//! Assigns the log time of entries, by which idempotency records and keys with a TTL expire. Log time
//! follows the monotonic clock, not the wall clock.
//!
//! A new leader starts from the last log time that it has applied, and adds the time that passes on its own monotonic
//! clock. As a result:
//!
//! - A jump of the wall clock has no effect.
//! - The caller stops that clock during outages, because a later leader counts log time against the TTLs of long leases.
//!   As for the timers of leases, an outage includes any time in which the leader is too far behind with applying entries.
//! - Time may be lost when all nodes restart, or when the leader changes while there are no writes. Records and keys then
//!   live longer. [`super::key_expiry`] keeps that loss small.
//! - A leader discards the time that it counted in an earlier term. The leaders in between may have lost time, and
//!   resuming the old count could expire their records immediately.
//!
//! The wall clock is read only once in the life of a cluster, for the first log time.

use std::time::Duration;

use tokio::time::Instant;

/// Generates the timestamps (log time) that this node puts into log entries while it is the leader. They never decrease
/// within a term.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogClock {
    last: Option<ReferencePoint>,
}

/// The reference point of the clock: the log time that was assigned at instant `at` in `term`.
#[derive(Debug, Clone, Copy)]
struct ReferencePoint {
    term: u64,
    at: Instant,
    log_time: u64,
}

impl LogClock {
    /// Returns the log time, in milliseconds, for an entry that the leader of `term` proposes now. `applied` is the
    /// highest log time that this node has applied, or 0. `wall` is the time since the Unix epoch.
    pub(crate) fn next_log_time_ms(&mut self, now: Instant, term: u64, applied: u64, wall: Duration) -> u64 {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let counted = self.last.filter(|last| last.term == term);
        let counted = counted.map(|last| last.log_time.saturating_add(millis(now.saturating_duration_since(last.at))));
        let log_time = match counted {
            // Keep the reference point `self.last`. Moving it on every call would round away a fraction of a
            // millisecond each time, and the clock would run slow.
            Some(counted) if counted >= applied => return counted,
            None if applied == 0 => millis(wall),
            Some(_) | None => applied,
        };
        self.last = Some(ReferencePoint { term, at: now, log_time });
        log_time
    }
}

#[cfg(test)]
mod tests {
    use muster_store::model::retry::idempotency::RETRY_WINDOW_MS;

    use super::*;

    const WALL: Duration = Duration::from_millis(1_700_000_000_000);
    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn a_wall_clock_that_jumps_moves_no_stamp() {
        let start = Instant::now();
        let mut log_clock = LogClock::default();
        let first = log_clock.next_log_time_ms(start, 1, 0, WALL);
        assert_eq!(first, 1_700_000_000_000);
        for (passed, wall) in [(10, WALL + DAY), (20, WALL - DAY), (30, Duration::ZERO), (40, Duration::MAX)] {
            assert_eq!(
                log_clock.next_log_time_ms(start + Duration::from_millis(passed), 1, first, wall),
                first + passed
            );
        }
    }

    #[test]
    fn a_new_leader_goes_on_from_what_was_applied() {
        let start = Instant::now();
        let applied = 5_000;
        let mut log_clock = LogClock::default();
        // Its wall clock is a day ahead of that of the leader before.
        assert_eq!(log_clock.next_log_time_ms(start, 1, applied, WALL + DAY), applied);
        // Deposed for a minute; the other one's stamps go on, a little faster.
        let later = start + Duration::from_secs(60);
        assert_eq!(log_clock.next_log_time_ms(later, 3, applied + 60_100, WALL + DAY), applied + 60_100);
        assert_eq!(
            log_clock.next_log_time_ms(later + Duration::from_secs(1), 3, applied + 60_100, WALL),
            applied + 61_100
        );
    }

    #[test]
    fn a_returning_leader_counts_from_the_last_applied_stamp() {
        let start = Instant::now();
        let mut one = LogClock::default();
        let mut other = LogClock::default();
        let first = one.next_log_time_ms(start, 1, 0, WALL);
        // There are no writes for an hour, and then another node leads. For that one, no time has passed since the last
        // write.
        let hour = start + Duration::from_secs(3_600);
        let recorded = other.next_log_time_ms(hour, 2, first, WALL);
        assert_eq!(recorded, first);
        // The first node is the leader again a second later, and a client that lost its response retries.
        let retried = one.next_log_time_ms(hour + Duration::from_secs(1), 3, recorded, WALL);
        assert!(retried - recorded < RETRY_WINDOW_MS, "forgotten after a second: {recorded} {retried}");
    }

    #[test]
    fn a_record_lives_for_ten_minutes_of_monotonic_time() {
        let start = Instant::now();
        let mut log_clock = LogClock::default();
        let first = log_clock.next_log_time_ms(start, 1, 0, WALL);
        let forgotten = |log_time: u64| log_time - first >= RETRY_WINDOW_MS;
        let mut applied = first;
        for minute in 1..=11 {
            applied =
                log_clock.next_log_time_ms(start + Duration::from_secs(60 * minute), 1, applied, WALL + DAY * 400);
            assert_eq!(forgotten(applied), minute >= 10, "minute {minute}");
        }
    }

    #[test]
    fn fractions_of_a_millisecond_add_up() {
        let start = Instant::now();
        let mut log_clock = LogClock::default();
        let first = log_clock.next_log_time_ms(start, 1, 0, WALL);
        let mut applied = first;
        for step in 1..=10_000u32 {
            applied = log_clock.next_log_time_ms(start + Duration::from_micros(100) * step, 1, applied, WALL);
        }
        assert_eq!(applied, first + 1_000);
    }
}
