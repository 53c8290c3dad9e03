//! Durations (`200ms`, `5s`, `1m`) and sizes (`64KiB`, `1MiB`) in flags and queries.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The units of durations, in milliseconds.
const SPAN_UNITS: [(&[&str], u64); 6] = [
    (&["ms"], 1),
    (&["s", "sec", "second", "seconds"], 1_000),
    (&["m", "min", "minute", "minutes"], 60_000),
    (&["h", "hour", "hours"], 3_600_000),
    (&["d", "day", "days"], 86_400_000),
    (&["w", "week", "weeks"], 604_800_000),
];
/// The units of sizes, in lower case. `1G` and `1GB` are missing, because people disagree about their meaning.
const SIZE_UNITS: [(&[&str], u64); 5] = [
    (&["", "b"], 1),
    (&["ki", "kib"], 1 << 10),
    (&["mi", "mib"], 1 << 20),
    (&["gi", "gib"], 1 << 30),
    (&["ti", "tib"], 1 << 40),
];

/// A duration, written as a whole number and `ms`, `s`, `m`, `h` or `d`. Days are formatted as hours, which every
/// release reads.
// Its pattern is the form that all releases read. `from_str` takes more, such as `1h30m` and `1.5s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = String, pattern = "^[0-9]+(ms|s|m|h|d)$"))]
pub struct Span(pub Duration);

/// A number of bytes, such as `512`, `64KiB`, `1Gi` or `1.5 GiB`. It is formatted as a whole number and `B`, `KiB`, `MiB`
/// or `GiB`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size(pub u64);

/// Why a string is not a valid [`Span`] or [`Size`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum QuantityError {
    /// Not a duration.
    #[error("invalid duration `{0:.64}`: write a number and ms, s, m, h or d, such as 200ms, 5s or 1h30m")]
    Span(String),
    /// Not a size.
    #[error("invalid size `{0:.64}`: write a number and B, KiB, MiB, GiB or TiB, such as 64KiB or 1MiB")]
    Size(String),
}

/// A number with a unit, converted to the smallest unit.
struct Term {
    /// Rounded down.
    value: u64,
    is_exact: bool,
    unit: u64,
}

/// Parses a term such as `1.5 GiB` at the start of `text`, and returns it with the rest. Returns `None` if the text is
/// invalid or the value overflows.
fn split_term<'a>(text: &'a str, units: &[(&[&str], u64)]) -> Option<(Term, &'a str)> {
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let number = text.strip_suffix(rest)?;
    let unit_and_rest = skip_separator(rest);
    let rest = unit_and_rest.trim_start_matches(|c: char| c.is_ascii_alphabetic());
    let name = unit_and_rest.strip_suffix(rest)?;
    let &(_, unit) = units.iter().find(|(names, _)| names.contains(&name))?;

    // Integers keep `0.7s` exact, which a float would not.
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let divisor = 10u128.checked_pow(fraction.len().try_into().ok()?)?;
    let scaled_fraction = u128::from(fraction.parse::<u64>().ok()?) * u128::from(unit);
    let value = u128::from(whole.parse::<u64>().ok()?) * u128::from(unit) + scaled_fraction / divisor;
    Some((Term { value: value.try_into().ok()?, is_exact: scaled_fraction.is_multiple_of(divisor), unit }, rest))
}

/// Skips one space, unless it ends the text.
fn skip_separator(text: &str) -> &str {
    text.strip_prefix(' ').filter(|rest| !rest.is_empty()).unwrap_or(text)
}

impl FromStr for Span {
    type Err = QuantityError;

    // jiff's parser would refuse the longest durations that a cluster may have stored, which would reset those settings.
    fn from_str(text: &str) -> Result<Self, QuantityError> {
        let invalid = || QuantityError::Span(text.to_owned());
        let (mut rest, mut ms) = (text, 0u64);
        loop {
            let (term, after) = split_term(rest, &SPAN_UNITS).filter(|(term, _)| term.is_exact).ok_or_else(invalid)?;
            ms = ms.checked_add(term.value).ok_or_else(invalid)?;
            if after.is_empty() {
                return Ok(Self(Duration::from_millis(ms)));
            }
            rest = skip_separator(after);
        }
    }
}

impl FromStr for Size {
    type Err = QuantityError;

    fn from_str(text: &str) -> Result<Self, QuantityError> {
        match split_term(&text.to_ascii_lowercase(), &SIZE_UNITS) {
            // In `1.000`, the dot probably separates thousands.
            Some((term, "")) if term.unit > 1 || !text.contains('.') => Ok(Self(term.value)),
            _ => Err(QuantityError::Size(text.to_owned())),
        }
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.0.as_millis();
        match ms {
            0 => f.write_str("0s"),
            _ if ms.is_multiple_of(3_600_000) => write!(f, "{}h", ms / 3_600_000),
            _ if ms.is_multiple_of(60_000) => write!(f, "{}m", ms / 60_000),
            _ if ms.is_multiple_of(1_000) => write!(f, "{}s", ms / 1_000),
            _ => write!(f, "{ms}ms"),
        }
    }
}

impl Serialize for Span {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Span {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [("GiB", 1u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
        match units.iter().find(|(_, worth)| self.0 > 0 && self.0.is_multiple_of(*worth)) {
            Some((unit, worth)) => write!(f, "{}{unit}", self.0 / worth),
            None => write!(f, "{}B", self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_read_as_they_are_written() {
        for text in ["0s", "200ms", "5s", "1m", "90s", "2h", "1500ms"] {
            assert_eq!(text.parse::<Span>().unwrap().to_string(), text);
        }
        assert_eq!("2d".parse::<Span>().unwrap().to_string(), "48h");
        for text in ["0B", "17B", "64KiB", "1MiB", "3GiB"] {
            assert_eq!(text.parse::<Size>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_quantities_are_refused() {
        for text in [
            "",
            "5",
            "s",
            "-5s",
            ".5s",
            "1.s",
            "1.+5s",
            "1..5s",
            "5  s",
            "5S",
            "99999999999999999999s",
            "18446744073709551615h",
        ] {
            assert!(text.parse::<Span>().is_err(), "{text}");
        }
        for text in ["", "KiB", "1kb", "1MB", "-1", "1.5", "1 ", "1Gi1", "18446744073709551615GiB"] {
            assert!(text.parse::<Size>().is_err(), "{text}");
        }
    }
}
