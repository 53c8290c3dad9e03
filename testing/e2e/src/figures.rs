//! Prints measurements to standard error, one per line with a common prefix, so that they are easy to find in a long
//! log.

use std::time::Duration;

/// Prints a measurement: `FIGURE failover, next write: median 310 ms, worst 420 ms (n=10)`.
pub fn figure(what: &str, value: &str) {
    eprintln!("FIGURE {what}: {value}");
}

/// Median and maximum of some durations, in milliseconds.
///
/// # Panics
/// When `times` is empty.
pub fn summary(times: &[Duration]) -> (Duration, Duration, String) {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let median = sorted[sorted.len() / 2];
    let worst = sorted[sorted.len() - 1];
    let text = format!("median {} ms, worst {} ms (n={})", median.as_millis(), worst.as_millis(), sorted.len());
    (median, worst, text)
}

/// Like [`summary`], followed by every duration in the order of the rounds. A median hides that half of the rounds are
/// fast and half are slow.
///
/// # Panics
/// When `times` is empty.
pub fn distribution(times: &[Duration]) -> (Duration, Duration, String) {
    let (median, worst, text) = summary(times);
    let each: Vec<_> = times.iter().map(Duration::as_millis).collect();
    (median, worst, format!("{text} {each:?}"))
}

/// Number of repetitions: `MUSTER_E2E_ROUNDS`, or `default`.
pub fn rounds(default: usize) -> usize {
    let told = std::env::var("MUSTER_E2E_ROUNDS").ok().and_then(|text| text.parse().ok());
    told.unwrap_or(default).max(1)
}
