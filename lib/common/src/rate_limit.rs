//! Rate limiting for warnings that clients can trigger.

use std::fmt::Display;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_secs(10);
const LINES: u64 = 10;

/// One kind of warning. It is logged at most ten times in ten seconds.
#[derive(Debug)]
pub struct RateLimitedWarning {
    target: &'static str,
    /// When the current period began, and how many warnings have occurred in it.
    period: Mutex<Option<(Instant, u64)>>,
}

impl RateLimitedWarning {
    /// Creates a rate-limited warning. `target` is the module name shown in the log.
    pub const fn new(target: &'static str) -> Self {
        Self { target, period: Mutex::new(None) }
    }

    /// Logs `message` as a warning, unless the rate limit is reached. Suppressed warnings are counted.
    pub fn log(&self, message: impl Display) {
        match self.check_rate_limit(Instant::now()) {
            None => {}
            Some(0) => log::warn!(target: self.target, "{message}"),
            Some(omitted) => log::warn!(target: self.target, "{message} ({omitted} similar warnings were suppressed)"),
        }
    }

    /// Counts a warning. Returns `None` if it must be suppressed, and otherwise the number of suppressed warnings to
    /// report with it.
    fn check_rate_limit(&self, now: Instant) -> Option<u64> {
        let mut period = self.period.lock().unwrap_or_else(PoisonError::into_inner);
        let ended = period.take_if(|(began, _)| now - *began >= PERIOD);
        let (_, count) = period.get_or_insert((now, 0));
        *count += 1;
        if *count > LINES {
            return None;
        }
        Some(ended.map_or(0, |(_, count)| count.saturating_sub(LINES)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_line_counts_the_omitted_ones() {
        let warning = RateLimitedWarning::new("");
        let now = Instant::now();
        assert_eq!((0..25).filter_map(|_| warning.check_rate_limit(now)).count(), 10);
        assert_eq!(warning.check_rate_limit(now + PERIOD), Some(15));
    }
}
