//! The local health score: it rises when this member appears to be slow, and a higher score lengthens its probe
//! interval and timeouts (the Local Health Multiplier of Lifeguard, section IV-A).
//!
//! | event | score |
//! |---|---|
//! | a probe was acked | -1 |
//! | a probe failed, and no relay was available | +1 |
//! | a relay of a failed probe sent neither an ack nor a nack | +1 for each |
//! | this member had to refute a suspicion | +1 |
//! | the timer of the protocol period fired late (not in the paper) | +1 |
//!
//! A failed probe does not raise the score if all relays sent nacks: this member can reach the relays, so the target is
//! the problem. The implementation behind the paper's figures does the same.

use std::time::Duration;

/// The local health score. 0 is healthy, and higher values mean that this member appears to be slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HealthScore {
    score: u32,
    max: u32,
}

impl HealthScore {
    /// Creates a score that starts at 0 and never exceeds `max`.
    pub(crate) const fn new(max: u32) -> Self {
        Self { score: 0, max }
    }

    pub(crate) const fn score(self) -> u32 {
        self.score
    }

    pub(crate) fn increase(&mut self, by: u32) {
        self.score = self.score.saturating_add(by).min(self.max);
    }

    pub(crate) fn decrease(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Multiplies an interval or timeout by `score + 1`.
    pub(crate) fn scale_duration(self, duration: Duration) -> Duration {
        duration.saturating_mul(self.score.saturating_add(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_score_is_bounded_and_stretches_durations() {
        let mut health = HealthScore::new(3);
        health.decrease();
        assert_eq!(health.scale_duration(Duration::from_secs(1)), Duration::from_secs(1));
        health.increase(2);
        assert_eq!(health.scale_duration(Duration::from_secs(1)), Duration::from_secs(3));
        health.increase(u32::MAX);
        assert_eq!(health.score(), 3);
        for _ in 0..4 {
            health.decrease();
        }
        assert_eq!(health.score(), 0);
    }
}
