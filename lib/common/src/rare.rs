//! Warnings that clients can cause, at a limited rate.

use std::fmt::Display;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_secs(10);
const LINES: u64 = 10;

/// One kind of warning. It is logged at most ten times in ten seconds.
#[derive(Debug)]
pub struct RareWarning {
    target: &'static str,
    /// When the present period began, and its number of warnings.
    period: Mutex<Option<(Instant, u64)>>,
}

impl RareWarning {
    /// `target` names the module in the log.
    pub const fn new(target: &'static str) -> Self {
        Self { target, period: Mutex::new(None) }
    }

    /// Logs a warning, or only counts it.
    pub fn log(&self, message: impl Display) {
        match self.admit(Instant::now()) {
            None => {}
            Some(0) => log::warn!(target: self.target, "{message}"),
            Some(omitted) => log::warn!(target: self.target, "{message} ({omitted} similar warnings were left out)"),
        }
    }

    /// If a warning may be logged, returns how many were left out before it.
    fn admit(&self, now: Instant) -> Option<u64> {
        let mut period = self.period.lock().unwrap_or_else(PoisonError::into_inner);
        let ended = period.take_if(|(began, _)| now - *began >= PERIOD);
        let (_, count) = period.get_or_insert((now, 0));
        *count += 1;
        (*count <= LINES).then(|| ended.map_or(0, |(_, count)| count.saturating_sub(LINES)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_line_counts_the_omitted_ones() {
        let warning = RareWarning::new("");
        let now = Instant::now();
        assert_eq!((0..25).filter_map(|_| warning.admit(now)).count(), 10);
        assert_eq!(warning.admit(now + PERIOD), Some(15));
    }
}
