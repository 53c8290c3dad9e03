//! Computes when to send the next request to a registry.

use std::time::Duration;

/// A node without a cluster renews its registration three times as often as required, about four times a second in a
/// small cluster, so that bootstrapping and joining are not delayed.
const NEWCOMER_SPEEDUP: u32 = 3;
/// The minimum interval, even if a registry asks for less, so that a node never polls in a tight loop.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// The delay before the first retry, which is about as long as a registry takes to restart.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The maximum delay between retries, including jitter. It is short because a registry that has lost its data waits
/// only two seconds before it lets a node bootstrap a new cluster. The members of the existing cluster must register
/// again within that time, even if they first have to wait for a failed request to time out.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(600);

/// The request schedule for one registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Schedule {
    failures: u32,
}

impl Schedule {
    /// Returns the delay after a response that asked for a renewal within `renewal`. `chance` is a random number in
    /// `0.0..1.0`.
    pub(super) fn delay_after_response(&mut self, renewal: Duration, has_cluster: bool, chance: f64) -> Duration {
        self.failures = 0;
        let wanted = if has_cluster { renewal } else { renewal / NEWCOMER_SPEEDUP };
        apply_jitter(wanted.max(MIN_INTERVAL), chance)
    }

    /// Returns the delay after a failed request, with exponential backoff.
    pub(super) fn delay_after_failure(&mut self, chance: f64) -> Duration {
        let doubled = FIRST_RETRY_DELAY.saturating_mul(1 << self.failures.min(8));
        self.failures = self.failures.saturating_add(1);
        apply_jitter(doubled.min(MAX_RETRY_DELAY), chance)
    }
}

/// Returns 75 % to 100 % of `full`. Jitter never lengthens the delay, so it cannot make a lease expire.
fn apply_jitter(full: Duration, chance: f64) -> Duration {
    full.mul_f64(0.75 + 0.25 * chance)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RENEWAL: Duration = Duration::from_millis(1_200);

    #[test]
    fn a_member_renews_when_it_is_told_and_a_newcomer_asks_faster() {
        let mut schedule = Schedule::default();
        assert_eq!(schedule.delay_after_response(RENEWAL, true, 1.0), RENEWAL);
        assert_eq!(schedule.delay_after_response(RENEWAL, true, 0.0), Duration::from_millis(900));
        assert_eq!(schedule.delay_after_response(RENEWAL, false, 1.0), Duration::from_millis(400));
        assert_eq!(schedule.delay_after_response(Duration::ZERO, true, 1.0), MIN_INTERVAL);
    }

    #[test]
    fn members_reach_a_wiped_registry_before_it_offers_a_bootstrap() {
        assert!(muster_client::Registry::TIMEOUT + MAX_RETRY_DELAY < muster_registry::registrations::QUIET_PERIOD);
    }

    #[test]
    fn failures_wait_longer_up_to_a_bound_and_an_answer_starts_over() {
        let mut schedule = Schedule::default();
        let waits: Vec<u128> = (0..5).map(|_| schedule.delay_after_failure(1.0).as_millis()).collect();
        assert_eq!(waits, [100, 200, 400, 600, 600]);
        for _ in 0..100 {
            assert!(schedule.delay_after_failure(1.0) <= MAX_RETRY_DELAY);
        }
        schedule.delay_after_response(RENEWAL, true, 1.0);
        assert_eq!(schedule.delay_after_failure(1.0), FIRST_RETRY_DELAY);
    }
}
