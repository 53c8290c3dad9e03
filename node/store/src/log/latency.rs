//! Tracks the latency of recent fsyncs.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The number of latency samples to keep. With 1,024 samples, ten lie above the 99th percentile.
const MAX_SAMPLES: usize = 1024;
/// Older samples are ignored, so that one slow fsync does not describe a quiet node for days.
const MAX_AGE: Duration = Duration::from_secs(30);

/// When each of the most recent fsyncs ended, and how long it took.
#[derive(Debug, Default)]
pub(super) struct FsyncLatency {
    samples: VecDeque<(Instant, Duration)>,
}

impl FsyncLatency {
    pub(super) fn record(&mut self, now: Instant, took: Duration) {
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back((now, took));
    }

    /// Returns the median and the 99th percentile of the fsync latency, or `None` if there was no recent fsync.
    pub(super) fn p50_and_p99(&self, now: Instant) -> Option<(Duration, Duration)> {
        let recent = self.samples.iter().filter(|(ended, _)| now.duration_since(*ended) < MAX_AGE);
        let mut sorted = Vec::from_iter(recent.map(|(_, took)| *took));
        sorted.sort_unstable();
        let at = |percent: usize| sorted.get(sorted.len() * percent / 100).copied();
        at(50).zip(at(99))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_of_the_last_syncs_only() {
        let mut latency = FsyncLatency::default();
        let now = Instant::now();
        for _ in 0..MAX_SAMPLES {
            latency.record(now, Duration::from_secs(9));
        }
        for micros in 1..=MAX_SAMPLES as u64 {
            latency.record(now, Duration::from_micros(micros));
        }
        assert_eq!(latency.p50_and_p99(now), Some((Duration::from_micros(513), Duration::from_micros(1014))));
        assert_eq!(latency.p50_and_p99(now + MAX_AGE), None);
    }
}
