//! Parses and formats the points in time that users give in flags and queries.

use std::str::FromStr;
use std::time::Duration;

use jiff::Timestamp;

use crate::quantity::Span;

/// What `date` prints in the C and US locales, and what `date -R`, `git log` and `journalctl` print.
const FORMATS: [&str; 6] = [
    "%a %b %d %H:%M:%S%z %Y",
    "%a %b %d %I:%M:%S %p%z %Y",
    "%a %d %b %Y %I:%M:%S %p%z",
    "%a, %d %b %Y %H:%M:%S%z",
    "%a %b %d %H:%M:%S %Y%z",
    "%a %Y-%m-%d %H:%M:%S%z",
];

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
    #[error("a time needs a date, and UTC or a numeric offset; write it like 2026-12-29T09:30:00Z, or with +01:00")]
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
        if let Ok(age) = text.strip_suffix(" ago").unwrap_or(text).parse() {
            return Ok(Self::Ago(age));
        }
        match parse_timestamp(text) {
            Some(time) if time.subsec_nanosecond() != 0 => Err(TimeError::Fraction),
            Some(time) => time.as_second().try_into().map(Self::At).map_err(|_| TimeError::Invalid),
            None if text.contains(':') => Err(TimeError::Ambiguous),
            None => Err(TimeError::Invalid),
        }
    }
}

/// Refuses all names of time zones but UTC and GMT. Others are ambiguous, and jiff's parser for `date -R` would take
/// those that it does not know for UTC.
fn parse_timestamp(text: &str) -> Option<Timestamp> {
    if let Some(second) = text.strip_prefix('@') {
        return Timestamp::from_second(second.parse().ok()?).ok();
    }
    let text = text.replace(" UTC", "+0000").replace(" GMT", "+0000").replace(" +", "+").replace(" -", "-");
    text.parse().ok().or_else(|| FORMATS.iter().find_map(|format| Timestamp::strptime(format, &text).ok()))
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

    #[test]
    fn times_are_read_as_other_programs_print_them() {
        for text in [
            "2027-01-05 14:51:54 UTC",
            "2027-01-05 15:51:54 +0100",
            "2027-01-05 09:51:54 -05:00",
            "Tue Jan  5 14:51:54 UTC 2027",
            "Tue Jan  5 02:51:54 PM UTC 2027",
            "Tue 05 Jan 2027 02:51:54 PM UTC",
            "Tue, 05 Jan 2027 15:51:54 +0100",
            "Tue, 05 Jan 2027 14:51:54 GMT",
            "Tue Jan 5 15:51:54 2027 +0100",
            "Tue 2027-01-05 14:51:54 UTC",
            "@1799160714",
        ] {
            assert_eq!(
                text.parse().map(|time: Time| time.to_string()).as_deref(),
                Ok("2027-01-05T14:51:54Z"),
                "{text}"
            );
        }
        for text in ["Tue Jan  5 14:51:54 CST 2027", "Tue, 05 Jan 2027 14:51:54 CET", "2027-01-05 14:51:54 UTC+1"] {
            assert_eq!(text.parse::<Time>(), Err(TimeError::Ambiguous), "{text}");
        }
        assert_eq!("1h30m ago".parse::<Time>().unwrap().to_string(), "90m");
    }
}
