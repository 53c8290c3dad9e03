//! The network: latencies, losses, duplicates, delays and cut links.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

/// A distribution of durations.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Latency {
    /// A constant duration.
    Fixed(Duration),
    /// A uniform distribution between a minimum and a maximum.
    Uniform(Duration, Duration),
    /// A log-normal distribution. The 99th percentile is three times the median if `sigma` is 0.5, and ten times the
    /// median if `sigma` is 1.
    LogNormal {
        /// The median.
        median: Duration,
        /// The standard deviation of the natural logarithm.
        sigma: f64,
    },
}

impl Latency {
    /// 0.2 to 2 ms, as in one data center.
    pub const LAN: Self = Self::Uniform(Duration::from_micros(200), Duration::from_micros(2_000));

    /// Returns a random duration from this distribution.
    pub fn sample(&self, rng: &mut Xoshiro256PlusPlus) -> Duration {
        match *self {
            Self::Fixed(duration) => duration,
            Self::Uniform(least, most) if least >= most => least,
            Self::Uniform(least, most) => {
                Duration::from_nanos(rng.random_range(duration_to_nanos(least)..duration_to_nanos(most)))
            }
            Self::LogNormal { median, sigma } => {
                // Use the Box-Muller transform. `a` is never 0, so its logarithm is finite.
                let a = 1.0 - rng.random::<f64>();
                let b: f64 = rng.random();
                let normal = (-2.0 * a.ln()).sqrt() * (std::f64::consts::TAU * b).cos();
                // Cap the factor, so that no packet takes forever.
                median.mul_f64((sigma * normal).exp().min(1_000.0))
            }
        }
    }
}

/// A duration in nanoseconds.
pub(super) fn duration_to_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// The network between all hosts. Most settings affect only packets that are sent after the change, but a cut link also
/// drops packets that are already in flight.
#[derive(Debug, Clone)]
pub struct Network {
    /// The latency of each packet and frame. Packets can overtake each other, but frames of one stream cannot.
    pub latency: Latency,
    /// The share of lost datagrams, from 0 to 1.
    pub loss: f64,
    /// The share of datagrams that arrive twice, from 0 to 1.
    pub duplicates: f64,
    /// The fraction of datagrams that get an extra delay, from 0 to 1, and the upper limit for that delay.
    pub late: (f64, Duration),
    /// The group of each host. Hosts in different groups cannot reach each other. The default is group 0.
    groups: Vec<u32>,
    /// The links that are cut in one direction, as (sender, receiver) pairs. A stream needs both directions to work.
    cuts: BTreeSet<(usize, usize)>,
    /// The (sender, receiver) pairs between which datagrams are dropped, while streams still work.
    blocked: BTreeSet<(usize, usize)>,
}

impl Default for Network {
    fn default() -> Self {
        Self {
            latency: Latency::LAN,
            loss: 0.0,
            duplicates: 0.0,
            late: (0.0, Duration::ZERO),
            groups: Vec::new(),
            cuts: BTreeSet::new(),
            blocked: BTreeSet::new(),
        }
    }
}

impl Network {
    /// Puts a host into a group. Hosts in different groups cannot reach each other.
    pub fn put_in_group(&mut self, host: usize, group: u32) {
        if self.groups.len() <= host {
            self.groups.resize(host + 1, 0);
        }
        self.groups[host] = group;
    }

    /// Cuts the link between two hosts in one direction.
    pub fn cut_one_way(&mut self, from: usize, to: usize) {
        self.cuts.insert((from, to));
    }

    /// Drops all datagrams between two hosts. Streams still work.
    pub fn block_datagrams(&mut self, a: usize, b: usize) {
        self.blocked.insert((a, b));
        self.blocked.insert((b, a));
    }

    /// Removes all cuts, blocks and groups. Loss, duplicates and delays remain.
    pub fn restore_links(&mut self) {
        self.groups.clear();
        self.cuts.clear();
        self.blocked.clear();
    }

    /// Removes all faults. The latency remains.
    pub fn clear_all_faults(&mut self) {
        *self = Self { latency: self.latency, ..Self::default() };
    }

    fn group_of(&self, host: usize) -> u32 {
        self.groups.get(host).copied().unwrap_or(0)
    }

    /// Whether datagrams from one host can reach another.
    #[must_use]
    pub fn can_deliver_datagram(&self, from: usize, to: usize) -> bool {
        self.group_of(from) == self.group_of(to)
            && (self.cuts.is_empty() || !self.cuts.contains(&(from, to)))
            && (self.blocked.is_empty() || !self.blocked.contains(&(from, to)))
    }

    /// Whether streams between two hosts work.
    #[must_use]
    pub fn can_deliver_stream(&self, a: usize, b: usize) -> bool {
        self.group_of(a) == self.group_of(b)
            && (self.cuts.is_empty() || !(self.cuts.contains(&(a, b)) || self.cuts.contains(&(b, a))))
    }

    /// Decides at random whether a datagram is lost, delivered once or delivered twice, and returns the delay of each
    /// copy. Cut links are not taken into account.
    pub fn sample_delivery_delays(&self, rng: &mut Xoshiro256PlusPlus) -> [Option<Duration>; 2] {
        if rng.random_bool(self.loss) {
            return [None, None];
        }
        let twice = self.duplicates > 0.0 && rng.random_bool(self.duplicates);
        [Some(self.sample_delay(rng)), twice.then(|| self.sample_delay(rng))]
    }

    fn sample_delay(&self, rng: &mut Xoshiro256PlusPlus) -> Duration {
        let usual = self.latency.sample(rng);
        let (share, most) = self.late;
        if share > 0.0 && rng.random_bool(share) { usual + most.mul_f64(rng.random()) } else { usual }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn latencies_follow_their_distribution() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let ms = Duration::from_millis;
        let mut draws = |latency: Latency| -> Vec<Duration> {
            let mut all: Vec<_> = (0..10_001).map(|_| latency.sample(&mut rng)).collect();
            all.sort();
            all
        };
        let even = draws(Latency::Uniform(ms(10), ms(20)));
        assert!(even[0] >= ms(10) && even[10_000] < ms(20) && (ms(14)..ms(16)).contains(&even[5_000]));
        let tailed = draws(Latency::LogNormal { median: ms(10), sigma: 1.0 });
        assert!((ms(9)..ms(11)).contains(&tailed[5_000]), "{:?}", tailed[5_000]);
        assert!((ms(80)..ms(130)).contains(&tailed[9_900]), "{:?}", tailed[9_900]);
        assert_eq!(draws(Latency::Fixed(ms(7)))[0], ms(7));
    }

    #[test]
    fn losses_and_duplicates_have_the_right_frequency() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let network = Network { loss: 0.25, duplicates: 0.1, ..Network::default() };
        let fates: Vec<_> = (0..10_000).map(|_| network.sample_delivery_delays(&mut rng)).collect();
        let arrived = fates.iter().filter(|[first, _]| first.is_some()).count();
        let twice = fates.iter().filter(|[_, second]| second.is_some()).count();
        assert!((7_300..7_700).contains(&arrived) && (650..850).contains(&twice), "{arrived} {twice}");
    }

    #[test]
    fn links_are_cut_in_one_direction() {
        let mut network = Network::default();
        network.cut_one_way(0, 1);
        network.block_datagrams(2, 3);
        network.put_in_group(4, 1);
        assert!(!network.can_deliver_datagram(0, 1) && network.can_deliver_datagram(1, 0));
        assert!(!network.can_deliver_stream(0, 1) && !network.can_deliver_stream(1, 0));
        assert!(!network.can_deliver_datagram(3, 2) && network.can_deliver_stream(2, 3));
        assert!(!network.can_deliver_datagram(4, 0) && !network.can_deliver_stream(0, 4));
        network.restore_links();
        assert!(
            network.can_deliver_datagram(0, 1)
                && network.can_deliver_datagram(2, 3)
                && network.can_deliver_stream(4, 0)
        );
    }
}
