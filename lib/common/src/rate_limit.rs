//! Rate limiting for warnings that clients can trigger.
//!
//! ```
//! use muster_common::rate_limit::LogRateLimit;
//!
//! static FAILED_LOGINS: LogRateLimit = LogRateLimit::new();
//!
//! if let Some(suppressed) = FAILED_LOGINS.try_acquire() {
//!     log::warn!(suppressed; "a login failed{suppressed}");
//! }
//! ```

use std::fmt::{self, Display};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use log::kv::{ToValue, Value};

const PERIOD: Duration = Duration::from_secs(10);
const MAX_LINES_PER_PERIOD: u64 = 10;

/// Limits one kind of warning to ten lines in ten seconds.
#[derive(Debug, Default)]
pub struct LogRateLimit {
    /// When the current period began, and how many warnings have occurred in it.
    period: Mutex<Option<(Instant, u64)>>,
}

/// The number of warnings that were suppressed since the previous line. It is displayed as a suffix for the message.
/// If it is zero, both the suffix and the log field are omitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Suppressed(u64);

impl LogRateLimit {
    /// Creates a rate limit.
    pub const fn new() -> Self {
        Self { period: Mutex::new(None) }
    }

    /// Asks for permission to log a warning. Returns `None` if the warning must be suppressed, and otherwise the number
    /// of earlier warnings that were suppressed.
    pub fn try_acquire(&self) -> Option<Suppressed> {
        self.try_acquire_at(Instant::now())
    }

    fn try_acquire_at(&self, now: Instant) -> Option<Suppressed> {
        let mut period = self.period.lock().unwrap_or_else(PoisonError::into_inner);
        let ended = period.take_if(|(began, _)| now - *began >= PERIOD);
        let (_, count) = period.get_or_insert((now, 0));
        *count += 1;
        if *count > MAX_LINES_PER_PERIOD {
            return None;
        }
        Some(Suppressed(ended.map_or(0, |(_, count)| count.saturating_sub(MAX_LINES_PER_PERIOD))))
    }
}

impl Display for Suppressed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            0 => Ok(()),
            count => write!(f, " ({count} similar warnings were suppressed)"),
        }
    }
}

impl ToValue for Suppressed {
    fn to_value(&self) -> Value<'_> {
        match self.0 {
            0 => Value::null(),
            count => Value::from(count),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_line_counts_the_suppressed_warnings() {
        let limit = LogRateLimit::new();
        let now = Instant::now();
        assert_eq!(Vec::from_iter((0..25).filter_map(|_| limit.try_acquire_at(now))), [Suppressed(0); 10]);
        assert_eq!(limit.try_acquire_at(now + PERIOD), Some(Suppressed(15)));
    }
}
