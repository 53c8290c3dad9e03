//! Recent round-trip times (RTTs), and the probe timeout derived from them: their 99th percentile plus 10 %.
//!
//! RTTs are rounded up to logarithmic classes, eight per power of two, so the history of one member fits into 16 bytes.
//! Nothing here allocates.

use std::time::Duration;

/// The number of RTT samples kept per member.
const SAMPLES_PER_MEMBER: usize = 11;

/// The number of samples needed before a member's probe timeout is derived from its own round trips. The timeout then
/// uses the largest sample, which stands in for the 99th percentile.
const MIN_SAMPLES: u8 = 8;

/// The number of samples needed before probe timeouts are derived from the round trips of all members.
const MIN_SAMPLES_OVERALL: u32 = 32;

/// The number of samples after which all counts in the round-trip time distribution are halved, so that recent round
/// trips weigh more.
const DECAY_AT: u32 = 2_048;

/// The upper bounds of the buckets in [`Histogram`](crate::swim::Histogram).
pub(crate) const HISTOGRAM_BOUNDS: [Duration; 14] = [
    Duration::from_micros(100),
    Duration::from_micros(250),
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_micros(2_500),
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(25),
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_millis(2_500),
];

/// Maps a round-trip time to its logarithmic size class, which is given by its highest set bit and the next three bits.
fn size_class_of(micros: u32) -> u8 {
    let micros = micros.max(1);
    let octave = micros.ilog2();
    let eighth = ((u64::from(micros) << 3) >> octave) & 7;
    // At most 32 * 8 = 256 classes.
    (octave * 8) as u8 + eighth as u8
}

/// Returns the longest round-trip time that falls into the size class `class`.
fn size_class_upper_bound(class: u8) -> Duration {
    let octave = u32::from(class / 8);
    let eighth = u64::from(class % 8);
    Duration::from_micros((((8 + eighth + 1) << octave) >> 3).max(1))
}

fn to_micros(round_trip: Duration) -> u32 {
    u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX).max(1)
}

fn add_ten_percent(longest: Duration) -> Duration {
    longest + longest / 10
}

/// The recent round-trip times to one member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RoundTrips {
    /// The latest round-trip time in microseconds, or 0 if there is none.
    last: u32,
    ring: [u8; SAMPLES_PER_MEMBER],
    /// Packs two values: the low four bits are the number of samples in `ring`, and the high four bits are the index at
    /// which the next sample is written.
    fill: u8,
}

impl RoundTrips {
    pub(crate) fn record(&mut self, round_trip: Duration) {
        self.last = to_micros(round_trip);
        let count = self.fill & 0xf;
        let next = self.fill >> 4;
        self.ring[usize::from(next) % SAMPLES_PER_MEMBER] = size_class_of(self.last);
        let count = (count + 1).min(SAMPLES_PER_MEMBER as u8);
        let next = (next + 1) % SAMPLES_PER_MEMBER as u8;
        self.fill = count | (next << 4);
    }

    /// Returns the exact duration of the most recent round trip.
    pub(crate) fn last(&self) -> Option<Duration> {
        (self.last > 0).then(|| Duration::from_micros(u64::from(self.last)))
    }

    /// Returns the probe timeout for this member, or `None` if there are too few samples.
    fn probe_timeout(&self) -> Option<Duration> {
        let count = self.fill & 0xf;
        if count < MIN_SAMPLES {
            return None;
        }
        let longest = self.ring.iter().take(usize::from(count)).max()?;
        Some(add_ten_percent(size_class_upper_bound(*longest)))
    }
}

/// The distribution of round-trip times across all members.
#[derive(Debug)]
pub(crate) struct OverallRoundTrips {
    counts: [u16; 256],
    total: u32,
    /// The histogram of all round trips since startup, with one count per bound and a final overflow bucket.
    buckets: [u64; HISTOGRAM_BOUNDS.len() + 1],
    sum: Duration,
}

impl OverallRoundTrips {
    pub(crate) const fn new() -> Self {
        Self { counts: [0; 256], total: 0, buckets: [0; HISTOGRAM_BOUNDS.len() + 1], sum: Duration::ZERO }
    }

    pub(crate) const fn buckets(&self) -> &[u64] {
        &self.buckets
    }

    pub(crate) const fn sum(&self) -> Duration {
        self.sum
    }

    pub(crate) fn record(&mut self, round_trip: Duration) {
        self.buckets[HISTOGRAM_BOUNDS.partition_point(|bound| *bound < round_trip)] += 1;
        self.sum = self.sum.saturating_add(round_trip);
        let count = &mut self.counts[usize::from(size_class_of(to_micros(round_trip)))];
        *count = count.saturating_add(1);
        self.total += 1;
        if self.total >= DECAY_AT {
            for count in &mut self.counts {
                *count /= 2;
            }
            self.total = self.counts.iter().map(|count| u32::from(*count)).sum();
        }
    }

    /// Returns a percentile of the recent round-trip times, rounded up to its size class.
    pub(crate) fn percentile(&self, percent: u32) -> Option<Duration> {
        let mut beyond = self.total * (100 - percent.min(100)) / 100;
        for (class, count) in (0..=u8::MAX).zip(&self.counts).rev() {
            let count = u32::from(*count);
            if count > beyond {
                return Some(size_class_upper_bound(class));
            }
            beyond -= count;
        }
        None
    }

    fn probe_timeout(&self) -> Option<Duration> {
        if self.total < MIN_SAMPLES_OVERALL {
            return None;
        }
        self.percentile(99).map(add_ten_percent)
    }
}

/// Returns the probe timeout for a member, clamped to `min..=max`. It is derived from that member's round trips if
/// there are enough, and otherwise from those of all members. With too few samples overall, the timeout is `max`.
pub(crate) fn adaptive_probe_timeout(
    own: &RoundTrips,
    all: &OverallRoundTrips,
    min: Duration,
    max: Duration,
) -> Duration {
    own.probe_timeout().or_else(|| all.probe_timeout()).unwrap_or(max).clamp(min.min(max), max)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIN: Duration = Duration::from_millis(1);
    const MAX: Duration = Duration::from_millis(500);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn near(given: Duration, wanted: Duration) -> bool {
        given >= wanted && given <= wanted.mul_f64(1.13)
    }

    #[test]
    fn the_timeout_follows_the_best_history() {
        let mut own = RoundTrips::default();
        let mut all = OverallRoundTrips::new();
        assert_eq!(adaptive_probe_timeout(&own, &all, MIN, MAX), MAX);
        (0..MIN_SAMPLES_OVERALL).for_each(|_| all.record(ms(100)));
        assert!(near(adaptive_probe_timeout(&own, &all, MIN, MAX), ms(110)));
        (0..MIN_SAMPLES - 1).for_each(|_| own.record(ms(10)));
        assert!(near(adaptive_probe_timeout(&own, &all, MIN, MAX), ms(110)));
        own.record(ms(20));
        assert!(near(adaptive_probe_timeout(&own, &all, MIN, MAX), ms(22)));
        assert_eq!(own.last(), Some(ms(20)));
        // The slow round trip is replaced.
        (0..SAMPLES_PER_MEMBER).for_each(|_| own.record(ms(5)));
        assert!(near(adaptive_probe_timeout(&own, &all, MIN, MAX), ms(5) + ms(5) / 10));
        // The result stays within the bounds.
        assert_eq!(adaptive_probe_timeout(&own, &all, ms(50), MAX), ms(50));
        assert_eq!(adaptive_probe_timeout(&own, &all, MIN, ms(2)), ms(2));
    }

    #[test]
    fn the_percentile_ignores_one_outlier_in_a_hundred() {
        let mut all = OverallRoundTrips::new();
        (0..99).for_each(|_| all.record(ms(10)));
        all.record(ms(400));
        assert!(near(all.percentile(99).expect("a hundred"), ms(10)));
        (0..98).for_each(|_| all.record(ms(10)));
        all.record(ms(400));
        all.record(ms(400));
        assert!(near(all.percentile(99).expect("two hundred"), ms(400)));
    }

    #[test]
    fn recent_round_trips_weigh_more() {
        let mut all = OverallRoundTrips::new();
        (0..1_000).for_each(|_| all.record(ms(300)));
        (0..20_000).for_each(|_| all.record(ms(1)));
        assert!(near(all.percentile(99).expect("many"), ms(1)));
        assert!(all.total < DECAY_AT);
    }

    #[test]
    fn the_histogram_counts_each_round_trip_once() {
        let mut all = OverallRoundTrips::new();
        for micros in [1, 100, 101, 2_500_000, 2_500_001] {
            all.record(Duration::from_micros(micros));
        }
        assert_eq!((all.buckets()[0], all.buckets()[1], all.buckets()[13], all.buckets()[14]), (2, 1, 1, 1));
        assert_eq!(all.sum(), Duration::from_micros(5_000_203));
    }

    #[test]
    fn a_history_takes_16_bytes() {
        assert_eq!(size_of::<RoundTrips>(), 16);
    }

    proptest! {
        #[test]
        fn classes_round_up_by_an_eighth_at_most(micros in 1..u32::MAX) {
            let given = size_class_upper_bound(size_class_of(micros)).as_micros();
            let micros = u128::from(micros);
            prop_assert!(given >= micros && given <= micros + micros / 8 + 1, "{micros} became {given}");
        }

        #[test]
        fn classes_keep_the_order(a in 1..u32::MAX, b in 1..u32::MAX) {
            prop_assert!(a > b || size_class_of(a) <= size_class_of(b));
        }
    }
}
