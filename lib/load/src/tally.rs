//! The results of requests.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;

/// Latencies in microseconds.
pub type Latencies = Histogram<u64>;

/// The result of one request.
#[derive(Debug)]
pub enum Outcome {
    /// A write succeeded with this latency.
    Written(Duration),
    /// A read succeeded with this latency.
    Read(Duration),
    /// The request failed with this kind of error.
    Failed(String),
}

/// The results of the requests that completed during one measurement period.
#[derive(Debug, Clone)]
pub struct Tally {
    /// The latencies of the successful writes.
    pub writes: Latencies,
    /// The latencies of the successful reads.
    pub reads: Latencies,
    /// The number of failures of each kind.
    pub errors: BTreeMap<String, u64>,
    /// The length of the period.
    pub elapsed: Duration,
}

impl Default for Tally {
    fn default() -> Self {
        // Track latencies from 1 µs to 60 s, with three significant digits.
        #[expect(clippy::unwrap_used, reason = "the bounds are constants that hdrhistogram accepts")]
        let empty = Histogram::new_with_bounds(1, 60_000_000, 3).unwrap();
        Self { writes: empty.clone(), reads: empty, errors: BTreeMap::new(), elapsed: Duration::ZERO }
    }
}

impl Tally {
    /// Records the outcome of one request.
    pub fn record(&mut self, outcome: Outcome) {
        let micros = |latency: Duration| u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        match outcome {
            Outcome::Written(latency) => self.writes.saturating_record(micros(latency)),
            Outcome::Read(latency) => self.reads.saturating_record(micros(latency)),
            Outcome::Failed(kind) => *self.errors.entry(kind).or_default() += 1,
        }
    }

    /// The number of successful requests.
    pub fn success_count(&self) -> u64 {
        self.writes.len() + self.reads.len()
    }

    /// The number of failed requests.
    pub fn failure_count(&self) -> u64 {
        self.errors.values().sum()
    }

    /// Successful requests per second.
    pub fn successes_per_second(&self) -> f64 {
        self.success_count() as f64 / self.elapsed.as_secs_f64()
    }

    /// A quantile of the latencies of writes and reads together, in milliseconds. The result is NaN if no request
    /// succeeded.
    pub fn latency_quantile_ms(&self, quantile: f64) -> f64 {
        let all = self.writes.clone() + &self.reads;
        if all.is_empty() { f64::NAN } else { all.value_at_quantile(quantile) as f64 / 1e3 }
    }
}
