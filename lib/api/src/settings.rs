//! The table of replicated settings, which the node, its OpenAPI description and `muster cluster config` share.
//!
//! A cluster stores each value as its [`Display`] text. Other releases read these texts, so they must not change.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::str::FromStr;
use std::time::Duration;

use crate::quantity::{QuantityError, Size, Span};

macro_rules! settings {
    ($($(#[doc = $help:literal])+ $id:ident: $type:ty = $name:literal, default $default:expr, min $min:expr;)+) => {
        $(
            $(#[doc = $help])+
            pub const $id: Setting<$type> = Setting { name: $name, default: $default, min: $min };
        )+

        /// All settings.
        pub const ALL: &[AnySetting] = &[$(AnySetting {
            name: $name,
            help: || format!("{} [default: {}]", concat!($($help),+).trim(), $id.default),
            normalize: |text| $id.parse(text).map(|value| value.to_string()),
        }),+];
    };
}

settings! {
    /// The number of voting members. Five voters tolerate two failures, and more would slow down every write
    VOTERS: u32 = "voters", default 5, min 1;
    /// A voter that is down is not demoted if fewer voters would remain. With 5, every write is on at least three disks
    MIN_VOTERS: u32 = "min_voters", default 3, min 1;
    /// How long a node must be down before its ring data moves to other nodes. It should outlast a reboot
    REPLACE_AFTER: Span = "replace_after", default seconds(300), min seconds(1);
    /// How long the history keeps a revision. `auto` keeps an hour, and up to 30 days within 64MiB
    HISTORY_KEEP: Retention = "history_keep", default Retention::Auto, min Retention::For(seconds(1));
    /// The size limit of the history. Above it, the oldest revisions are dropped before history-keep has passed
    HISTORY_SIZE: Size = "history_size", default Size(8 << 30), min Size(1 << 20);
    /// How often each node scrubs its disk and compares its data with the other replicas
    CHECK_INTERVAL: Span = "check_interval", default seconds(24 * 3_600), min seconds(1);
    /// How much a scrub reads per second. `muster cluster check` reads eight times as fast
    SCRUB_RATE: Size = "scrub_rate", default Size(8 << 20), min Size(1 << 20);
    /// Whether a node that cannot repair its data quarantines it and rejoins as a new node: on or off
    AUTO_REBUILD: Switch = "auto_rebuild", default Switch(true), min Switch(false);
}

const HOUR: Span = seconds(3_600);

const fn seconds(count: u64) -> Span {
    Span(Duration::from_secs(count))
}

/// A setting with values of type `T`.
#[derive(Debug)]
pub struct Setting<T> {
    /// The name in the HTTP API and in storage.
    pub name: &'static str,
    /// The value while none is stored.
    pub default: T,
    /// The lowest valid value.
    pub min: T,
}

impl<T: FromStr<Err: Display> + Display + Ord + Copy> Setting<T> {
    /// Returns the value in a stored configuration. A value below the minimum, as a backup may have, is raised to it.
    pub fn get(&self, configuration: &BTreeMap<String, String>) -> T {
        configuration.get(self.name).and_then(|text| text.parse().ok()).unwrap_or(self.default).max(self.min)
    }

    /// Parses a new value.
    ///
    /// # Errors
    /// Returns a message for the user if the text is malformed or the value is too low.
    pub fn parse(&self, text: &str) -> Result<T, String> {
        let value = text.parse::<T>().map_err(|error| error.to_string())?;
        if value < self.min { Err(format!("must be at least {}", self.min)) } else { Ok(value) }
    }
}

/// A setting of any type.
#[derive(Debug)]
pub struct AnySetting {
    /// The name in the HTTP API and in storage.
    pub name: &'static str,
    /// Returns the description, with the default.
    pub help: fn() -> String,
    /// Checks a new value like [`Setting::parse`], and returns the text to store.
    pub normalize: fn(&str) -> Result<String, String>,
}

/// The value of [`HISTORY_KEEP`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Retention {
    /// A fixed period.
    For(Span),
    /// An hour, or longer while the history is small.
    Auto,
}

impl Retention {
    /// Returns how long a revision is kept at least, unless the history exceeds its size limit.
    pub fn period(self) -> Duration {
        if let Self::For(span) = self { span.0 } else { HOUR.0 }
    }
}

impl FromStr for Retention {
    type Err = QuantityError;

    fn from_str(text: &str) -> Result<Self, QuantityError> {
        if text == "auto" { Ok(Self::Auto) } else { text.parse().map(Self::For) }
    }
}

impl Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::For(span) = self { span.fmt(f) } else { f.write_str("auto") }
    }
}

/// A value that is formatted as `on` or `off`. It is also parsed from `true`, `yes`, `1` and their opposites.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Switch(pub bool);

impl FromStr for Switch {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.to_ascii_lowercase().as_str() {
            "on" | "true" | "yes" | "1" | "t" | "y" => Ok(Self(true)),
            "off" | "false" | "no" | "0" | "f" | "n" => Ok(Self(false)),
            _ => Err("write on or off, true or false, yes or no, or 1 or 0"),
        }
    }
}

impl Display for Switch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0 { "on" } else { "off" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_keep_their_encoding() {
        for (name, input, stored, invalid) in [
            ("voters", "07", "7", "0"),
            ("min_voters", "1", "1", "-1"),
            ("replace_after", "120s", "2m", "999ms"),
            ("history_keep", "2d", "48h", "0s"),
            ("history_keep", "auto", "auto", "never"),
            ("history_size", "1024MiB", "1GiB", "1023KiB"),
            ("check_interval", "1000ms", "1s", "auto"),
            ("scrub_rate", "1048576", "1MiB", "0"),
            ("auto_rebuild", "false", "off", "maybe"),
            ("auto_rebuild", "on", "on", ""),
        ] {
            let normalize = ALL.iter().find(|setting| setting.name == name).unwrap().normalize;
            assert_eq!(normalize(input).as_deref(), Ok(stored), "{name}");
            assert!(normalize(invalid).is_err(), "{name}");
        }
    }

    #[test]
    fn a_stored_value_is_at_least_the_minimum() {
        let stored = BTreeMap::from([("replace_after".to_owned(), "0s".to_owned())]);
        assert_eq!(REPLACE_AFTER.get(&stored), seconds(1));
        assert_eq!(HISTORY_KEEP.get(&stored), Retention::Auto);
    }
}
