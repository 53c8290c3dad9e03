//! Estimates derived from the cluster size and the loss rate: the chance that a member is probed, and how long updates
//! take to spread.

use std::time::Duration;

/// The number of probes after which the counters of the loss estimate are halved, so that recent probes weigh more.
const DECAY_AT: u32 = 1_024;

/// An update counts as fully spread once the expected number of members that lack it falls below this value.
const SPREAD: f64 = 0.5;

/// The maximum number of gossip rounds that the estimate of the dissemination time iterates over.
const MAX_ROUNDS: u32 = 1_000;

/// Estimates the datagram loss rate from the fraction of successful probes that were acked directly. A direct ack needs
/// two datagrams to get through.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LossEstimator {
    acked: u32,
    acked_directly: u32,
}

impl LossEstimator {
    /// Counts a probe that was acked. `directly` is true if the target itself sent the ack by datagram.
    pub(crate) fn record_acked_probe(&mut self, directly: bool) {
        self.acked += 1;
        self.acked_directly += u32::from(directly);
        if self.acked >= DECAY_AT {
            self.acked /= 2;
            self.acked_directly /= 2;
        }
    }

    /// Returns the loss rate, from 0 to 1.
    pub(crate) fn loss_rate(self) -> f64 {
        if self.acked == 0 { 0.0 } else { 1.0 - (f64::from(self.acked_directly) / f64::from(self.acked)).sqrt() }
    }
}

/// The chance that a member is probed within one period: `1 - (1 - 1 / (n - 1))^(n - 1)`, which approaches `1 - 1/e`
/// (SWIM, section 3.1).
pub(crate) fn probe_probability_per_period(members: usize) -> f64 {
    let others = members.saturating_sub(1) as f64;
    if others < 1.0 {
        return 0.0;
    }
    1.0 - (1.0 - 1.0 / others).powf(others)
}

/// Estimates how long an update takes to reach all members, if every informed member forwards it to `fanout` random
/// members per round. This is an upper bound, because probes carry updates as well.
pub(crate) fn estimate_dissemination_time(members: usize, fanout: usize, loss: f64, interval: Duration) -> Duration {
    let all = members as f64;
    let told = (fanout as f64 * (1.0 - loss) / (all - 1.0).max(1.0)).clamp(0.0, 1.0);
    let mut know = 1.0_f64.min(all);
    let mut rounds = 0;
    while all - know >= SPREAD && rounds < MAX_ROUNDS {
        know = all - (all - know) * (1.0 - told).powf(know);
        rounds += 1;
    }
    interval.saturating_mul(rounds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ping_chance_is_that_of_the_paper() {
        assert_eq!(probe_probability_per_period(1), 0.0);
        assert_eq!(probe_probability_per_period(2), 1.0);
        assert!((probe_probability_per_period(3) - 0.75).abs() < 1e-9);
        assert!((probe_probability_per_period(10_000) - 0.632).abs() < 1e-3);
    }

    #[test]
    fn spreading_takes_logarithmic_time() {
        let tick = Duration::from_millis(200);
        let time = |members, loss| estimate_dissemination_time(members, 3, loss, tick);
        assert_eq!(time(1, 0.0), Duration::ZERO);
        assert_eq!(time(2, 0.0), tick);
        // Serf's formula gives 1.4 s for 100 members and 2.0 s for 10,000, until 99 % have the update.
        assert!((Duration::from_millis(1_000)..=Duration::from_millis(1_800)).contains(&time(100, 0.0)));
        assert!((Duration::from_millis(1_800)..=Duration::from_millis(3_000)).contains(&time(10_000, 0.0)));
        assert!(time(1_000, 0.25) > time(1_000, 0.0));
        assert!(time(100, 1.0) > Duration::from_secs(60), "no packet arrives");
    }

    #[test]
    fn loss_is_estimated_per_datagram() {
        let mut loss = LossEstimator::default();
        assert_eq!(loss.loss_rate(), 0.0);
        for number in 0..10_000 {
            // If 10 % of the datagrams are lost, 81 % of the probes are acked directly.
            loss.record_acked_probe(number % 100 < 81);
        }
        assert!((loss.loss_rate() - 0.1).abs() < 0.02, "{}", loss.loss_rate());
    }
}
