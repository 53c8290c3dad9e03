//! The network: latencies, losses, duplicates, delays and cut links.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

/// A distribution of durations.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Latency {
    /// Always the same.
    Fixed(Duration),
    /// Uniform between the two.
    Uniform(Duration, Duration),
    /// Log-normal. With a `sigma` of 0.5 the 99th percentile is three times the median, with 1 ten times.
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

    /// Draws a duration.
    pub fn draw(&self, rng: &mut Xoshiro256PlusPlus) -> Duration {
        match *self {
            Self::Fixed(duration) => duration,
            Self::Uniform(least, most) if least >= most => least,
            Self::Uniform(least, most) => Duration::from_nanos(rng.random_range(nanos(least)..nanos(most))),
            Self::LogNormal { median, sigma } => {
                // The Box-Muller transform. The first number is never 0.
                let a = 1.0 - rng.random::<f64>();
                let b: f64 = rng.random();
                let normal = (-2.0 * a.ln()).sqrt() * (std::f64::consts::TAU * b).cos();
                // Bounded, so that no packet takes forever.
                median.mul_f64((sigma * normal).exp().min(1_000.0))
            }
        }
    }
}

/// A duration in nanoseconds.
pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// The network between all hosts. Changes affect packets that are sent later. Changes of cut links also affect
/// packets that arrive later.
#[derive(Debug, Clone)]
pub struct Network {
    /// The latency of each packet and frame. Packets can overtake each other, but frames of one stream cannot.
    pub latency: Latency,
    /// The share of lost datagrams, from 0 to 1.
    pub loss: f64,
    /// The share of datagrams that arrive twice, from 0 to 1.
    pub duplicates: f64,
    /// The share of delayed datagrams, from 0 to 1, and their longest delay.
    pub late: (f64, Duration),
    /// The group of each host. Hosts in different groups cannot reach each other. The default is group 0.
    groups: Vec<u32>,
    /// Cut directions, as pairs of sender and receiver. A stream needs both directions.
    cuts: BTreeSet<(usize, usize)>,
    /// Pairs without datagrams.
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
    pub fn heal(&mut self) {
        self.groups.clear();
        self.cuts.clear();
        self.blocked.clear();
    }

    /// Removes all faults. The latency remains.
    pub fn repair(&mut self) {
        *self = Self { latency: self.latency, ..Self::default() };
    }

    fn group(&self, host: usize) -> u32 {
        self.groups.get(host).copied().unwrap_or(0)
    }

    /// Whether datagrams from one host can reach another.
    #[must_use]
    pub fn carries_datagram(&self, from: usize, to: usize) -> bool {
        self.group(from) == self.group(to)
            && (self.cuts.is_empty() || !self.cuts.contains(&(from, to)))
            && (self.blocked.is_empty() || !self.blocked.contains(&(from, to)))
    }

    /// Whether streams between two hosts work.
    #[must_use]
    pub fn carries_stream(&self, a: usize, b: usize) -> bool {
        self.group(a) == self.group(b)
            && (self.cuts.is_empty() || !(self.cuts.contains(&(a, b)) || self.cuts.contains(&(b, a))))
    }

    /// The delays after which copies of a datagram arrive, if any. It ignores cut links.
    pub fn fate(&self, rng: &mut Xoshiro256PlusPlus) -> [Option<Duration>; 2] {
        if rng.random_bool(self.loss) {
            return [None, None];
        }
        let twice = self.duplicates > 0.0 && rng.random_bool(self.duplicates);
        [Some(self.delay(rng)), twice.then(|| self.delay(rng))]
    }

    fn delay(&self, rng: &mut Xoshiro256PlusPlus) -> Duration {
        let usual = self.latency.draw(rng);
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
            let mut all: Vec<_> = (0..10_001).map(|_| latency.draw(&mut rng)).collect();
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
        let fates: Vec<_> = (0..10_000).map(|_| network.fate(&mut rng)).collect();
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
        assert!(!network.carries_datagram(0, 1) && network.carries_datagram(1, 0));
        assert!(!network.carries_stream(0, 1) && !network.carries_stream(1, 0));
        assert!(!network.carries_datagram(3, 2) && network.carries_stream(2, 3));
        assert!(!network.carries_datagram(4, 0) && !network.carries_stream(0, 4));
        network.heal();
        assert!(network.carries_datagram(0, 1) && network.carries_datagram(2, 3) && network.carries_stream(4, 0));
    }
}
