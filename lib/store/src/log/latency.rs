//! Tracks the latency of recent fsyncs.

use std::time::Duration;

/// The number of latency samples to keep. With 1,024 samples, ten lie above the 99th percentile.
const MAX_SAMPLES: usize = 1024;

/// The most recent fsync durations, in microseconds.
#[derive(Debug, Default)]
pub(super) struct FsyncLatency {
    last: Vec<u32>,
    next: usize,
}

impl FsyncLatency {
    pub(super) fn record(&mut self, took: Duration) {
        let micros = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
        if self.last.len() < MAX_SAMPLES {
            self.last.push(micros);
        } else {
            self.last[self.next] = micros;
        }
        self.next = (self.next + 1) % MAX_SAMPLES;
    }

    /// Returns the median and the 99th percentile of the fsync latency. Both are zero before the first fsync.
    pub(super) fn p50_and_p99(&self) -> (Duration, Duration) {
        let mut sorted = self.last.clone();
        sorted.sort_unstable();
        let at = |percent: usize| {
            let micros = sorted.get(sorted.len() * percent / 100).or(sorted.last()).copied().unwrap_or(0);
            Duration::from_micros(u64::from(micros))
        };
        (at(50), at(99))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_of_the_last_syncs_only() {
        let mut latency = FsyncLatency::default();
        assert_eq!(latency.p50_and_p99(), (Duration::ZERO, Duration::ZERO));
        for _ in 0..MAX_SAMPLES {
            latency.record(Duration::from_secs(9));
        }
        for micros in 1..=MAX_SAMPLES as u64 {
            latency.record(Duration::from_micros(micros));
        }
        assert_eq!(latency.p50_and_p99(), (Duration::from_micros(513), Duration::from_micros(1014)));
    }
}
