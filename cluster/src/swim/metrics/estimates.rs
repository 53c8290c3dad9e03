//! Estimates for a cluster of this size: the chance that a member is probed, and how long updates take to spread.

use std::time::Duration;

/// The number of probes after which the counts are halved, so that recent probes weigh more.
const DECAY_AT: u32 = 1_024;

/// An update counts as fully spread once the expected number of members that lack it falls below this value.
const SPREAD: f64 = 0.5;

/// An upper bound on the simulated rounds.
const ROUNDS: u32 = 1_000;

/// Estimates the datagram loss rate from the fraction of successful probes that were acked directly. A direct ack needs
/// two datagrams to get through.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Loss {
    answered: u32,
    directly: u32,
}

impl Loss {
    /// Counts a probe that was acked. `directly` is true if the target itself sent the ack by datagram.
    pub(crate) fn record_acked_probe(&mut self, directly: bool) {
        self.answered += 1;
        self.directly += u32::from(directly);
        if self.answered >= DECAY_AT {
            self.answered /= 2;
            self.directly /= 2;
        }
    }

    /// Returns the loss rate, from 0 to 1.
    pub(crate) fn loss_rate(self) -> f64 {
        if self.answered == 0 { 0.0 } else { 1.0 - (f64::from(self.directly) / f64::from(self.answered)).sqrt() }
    }
}

/// The chance that a member is probed within one period: `1 - (1 - 1 / (n - 1))^(n - 1)`, which approaches `1 - 1/e`
/// (SWIM, section 3.1).
pub(crate) fn ping_chance(members: usize) -> f64 {
    let others = members.saturating_sub(1) as f64;
    if others < 1.0 {
        return 0.0;
    }
    1.0 - (1.0 - 1.0 / others).powf(others)
}

/// How long an update takes to reach all members if each member that has it sends it to `fanout` random others in
/// each round. This is an upper bound, because probes carry updates as well.
pub(crate) fn dissemination_time(members: usize, fanout: usize, loss: f64, interval: Duration) -> Duration {
    let all = members as f64;
    let told = (fanout as f64 * (1.0 - loss) / (all - 1.0).max(1.0)).clamp(0.0, 1.0);
    let mut know = 1.0_f64.min(all);
    let mut rounds = 0;
    while all - know >= SPREAD && rounds < ROUNDS {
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
        assert_eq!(ping_chance(1), 0.0);
        assert_eq!(ping_chance(2), 1.0);
        assert!((ping_chance(3) - 0.75).abs() < 1e-9);
        assert!((ping_chance(10_000) - 0.632).abs() < 1e-3);
    }

    #[test]
    fn spreading_takes_logarithmic_time() {
        let tick = Duration::from_millis(200);
        let time = |members, loss| dissemination_time(members, 3, loss, tick);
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
        let mut loss = Loss::default();
        assert_eq!(loss.loss_rate(), 0.0);
        for number in 0..10_000 {
            // If 10 % of the datagrams are lost, 81 % of the probes are acked directly.
            loss.record_acked_probe(number % 100 < 81);
        }
        assert!((loss.loss_rate() - 0.1).abs() < 0.02, "{}", loss.loss_rate());
    }
}
