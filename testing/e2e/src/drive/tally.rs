//! Results of the lanes for one kind of request.

use std::ops::Range;
use std::time::Duration;

use hdrhistogram::Histogram;

/// 60 s. A longer latency counts as 60 s.
const MAX_NS: u64 = 60_000_000_000;
/// One hour. Later requests count for its last second, so that the memory is bounded.
const SECONDS: u64 = 3_600;

/// Latencies in nanoseconds.
pub type Latencies = Histogram<u32>;

/// Counters and latencies.
#[derive(Debug, Clone, Default)]
pub struct Tally {
    seconds: Vec<Latencies>,
    failures: u64,
    first_failure: Option<String>,
}

impl Tally {
    /// Adds a success. `sent` is the time from the start of the measurement to the request.
    pub(super) fn answered(&mut self, sent: Duration, latency: Duration) {
        let second = sent.as_secs().min(SECONDS - 1) as usize;
        self.extend_to(second + 1);
        self.seconds[second].saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(MAX_NS));
    }

    pub(super) fn failed(&mut self, what: String) {
        self.failures += 1;
        self.first_failure.get_or_insert(what);
    }

    pub(super) fn add(&mut self, other: Self) {
        self.extend_to(other.seconds.len());
        for (sum, more) in self.seconds.iter_mut().zip(&other.seconds) {
            // Both histograms have the same bounds, so adding cannot fail.
            let _ = sum.add(more);
        }
        self.failures += other.failures;
        self.first_failure = self.first_failure.take().or(other.first_failure);
    }

    fn extend_to(&mut self, seconds: usize) {
        if self.seconds.len() < seconds {
            self.seconds.resize_with(seconds, empty);
        }
    }

    /// Number of successful requests.
    pub fn answers(&self) -> u64 {
        self.seconds.iter().map(Latencies::len).sum()
    }

    /// Number of failed requests, including those during the warm-up.
    pub fn failures(&self) -> u64 {
        self.failures
    }

    /// Description of the first failure.
    pub fn first_failure(&self) -> Option<&str> {
        self.first_failure.as_deref()
    }

    /// Latencies of the requests that were sent in each second of the measurement.
    pub fn seconds(&self) -> &[Latencies] {
        &self.seconds
    }

    /// Latencies of all requests.
    pub fn latencies(&self) -> Latencies {
        self.latencies_in(0..self.seconds.len())
    }

    /// Latencies of the requests that were sent in these seconds of the measurement.
    pub fn latencies_in(&self, seconds: Range<usize>) -> Latencies {
        self.seconds.iter().skip(seconds.start).take(seconds.len()).fold(empty(), |mut sum, second| {
            let _ = sum.add(second);
            sum
        })
    }
}

/// From 1 µs with two significant digits: this takes 11 KB and has an error below 1 %.
fn empty() -> Latencies {
    let latencies = Histogram::new_with_bounds(1_000, MAX_NS, 2);
    latencies.expect("1,000 is at least 1 and half of the longest at most")
}
