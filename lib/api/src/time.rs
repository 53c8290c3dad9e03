//! Parses and formats the points in time that users give in flags and queries.

use std::str::FromStr;
use std::time::Duration;

use jiff::Timestamp;

use crate::quantity::Span;

/// A time in the past: `10m` ago, or `2026-12-29T09:30:00+01:00`. The resolution is one second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Time {
    /// This long before now.
    Ago(Span),
    /// This many seconds after the Unix epoch.
    At(u64),
}

/// Why a string is not a valid [`Time`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum TimeError {
    #[error("a time without a date and an offset is ambiguous; write it like 2026-12-29T09:30:00Z, or with +01:00")]
    Ambiguous,
    #[error("a time must be in whole seconds; leave out the fractional part")]
    Fraction,
    #[error("write an age such as 10m, or a time such as 2026-12-29T09:30:00Z")]
    Invalid,
}

impl Time {
    /// Returns this time in whole seconds since the Unix epoch. `now` is the current time since the epoch, from which a
    /// relative time is subtracted.
    pub fn second(self, now: Duration) -> u64 {
        match self {
            Self::Ago(Span(age)) => now.saturating_sub(age).as_secs(),
            Self::At(second) => second,
        }
    }
}

impl FromStr for Time {
    type Err = TimeError;

    fn from_str(text: &str) -> Result<Self, TimeError> {
        if let Ok(age) = text.parse() {
            return Ok(Self::Ago(age));
        }
        match text.parse::<Timestamp>() {
            Ok(time) if time.subsec_nanosecond() != 0 => Err(TimeError::Fraction),
            Ok(time) => time.as_second().try_into().map(Self::At).map_err(|_| TimeError::Invalid),
            Err(_) if text.contains(':') => Err(TimeError::Ambiguous),
            Err(_) => Err(TimeError::Invalid),
        }
    }
}

impl std::fmt::Display for Time {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match *self {
            Self::Ago(age) => age.fmt(f),
            Self::At(second) => {
                let time = second.try_into().ok().and_then(|second| Timestamp::from_second(second).ok());
                time.unwrap_or(Timestamp::MAX).fmt(f)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unambiguous_times_are_accepted() {
        let parsed = |text: &str| text.parse::<Time>().map(|time| time.to_string());
        assert_eq!(parsed("10m").unwrap(), "10m");
        assert_eq!(parsed("2026-12-29 09:30+01:00").unwrap(), "2026-12-29T08:30:00Z");
        assert_eq!(parsed("2026-12-29T09:30:00"), Err(TimeError::Ambiguous));
        assert_eq!(parsed("09:30"), Err(TimeError::Ambiguous));
        assert_eq!(parsed("2026-12-29T09:30:00.5Z"), Err(TimeError::Fraction));
        assert_eq!(parsed("1969-12-29T09:30:00Z"), Err(TimeError::Invalid));
        assert_eq!(parsed("10"), Err(TimeError::Invalid));
    }
}
