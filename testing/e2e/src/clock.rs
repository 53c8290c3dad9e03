//! Sets the wall-clock time for a single process. Debian's `libfaketime` is preloaded and reads the clock offset from a
//! file.
//!
//! ```text
//! Clock::set ──> file ──> libfaketime in the process ──> clock_gettime(CLOCK_REALTIME), and nothing else
//! ```
//!
//! The library can also make a clock run faster. The tests do not use that, because it also changes the length of every
//! sleep and socket timeout, monotonic or not. Instead, a test simulates clock drift by changing the offset many times
//! a second.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::Http;
use crate::node::Node;
use crate::process::Process;

/// The thread-safe variant, because nodes have many threads. Debian installs it in a directory named after the
/// architecture.
const LIBRARY: &str = "faketime/libfaketimeMT.so.1";

/// Offset of a clock from the true time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shift {
    /// The clock is ahead.
    Ahead(Duration),
    /// The clock is behind.
    Behind(Duration),
}

impl Shift {
    /// The clock is right.
    pub const NONE: Self = Self::Ahead(Duration::ZERO);

    /// The time that a clock with this offset shows at `at`. It never shows a time before 1970.
    fn shown_at(self, at: SystemTime) -> SystemTime {
        let shown = match self {
            Self::Ahead(by) => at.checked_add(by),
            Self::Behind(by) => at.checked_sub(by),
        };
        shown.unwrap_or(SystemTime::UNIX_EPOCH).max(SystemTime::UNIX_EPOCH)
    }

    /// The absolute offset.
    pub fn size(self) -> Duration {
        match self {
            Self::Ahead(by) | Self::Behind(by) => by,
        }
    }
}

impl fmt::Display for Shift {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seconds, way) = match self {
            Self::Ahead(by) => (by.as_secs_f64(), "ahead"),
            Self::Behind(by) => (by.as_secs_f64(), "behind"),
        };
        match seconds {
            ..120.0 => write!(f, "{seconds:.1} s {way}"),
            120.0..172_800.0 => write!(f, "{:.1} h {way}", seconds / 3_600.0),
            172_800.0..63_072_000.0 => write!(f, "{:.1} days {way}", seconds / 86_400.0),
            _ => write!(f, "{:.1} years {way}", seconds / (365.0 * 86_400.0)),
        }
    }
}

/// The clock of a process. It is right until [`Clock::set`] is called.
#[derive(Debug)]
pub struct Clock {
    library: PathBuf,
    file: PathBuf,
}

impl Clock {
    /// Path of the library.
    ///
    /// # Errors
    /// When the library is not installed.
    pub fn library() -> Result<PathBuf, String> {
        let directories = std::fs::read_dir("/usr/lib").into_iter().flatten().flatten();
        let mut found = directories.map(|directory| directory.path().join(LIBRARY)).filter(|path| path.is_file());
        found.next().ok_or_else(|| "libfaketime is not installed (Debian package: faketime)".to_owned())
    }

    /// A clock without an offset, controlled through this file.
    ///
    /// # Errors
    /// When the library is not installed.
    ///
    /// # Panics
    /// When the file cannot be written.
    pub fn new(file: &Path) -> Result<Self, String> {
        let clock = Self { library: Self::library()?, file: file.to_owned() };
        clock.set(Shift::NONE);
        Ok(clock)
    }

    /// Sets the offset. It applies from the next time that the process reads its clock.
    ///
    /// # Panics
    /// When the file cannot be written.
    pub fn set(&self, shift: Shift) {
        let text = match shift {
            Shift::Ahead(by) => format!("+{:.6}\n", by.as_secs_f64()),
            Shift::Behind(by) => format!("-{:.6}\n", by.as_secs_f64()),
        };
        // Rename the file into place, so that the process never reads half a number.
        let next = self.file.with_extension("next");
        std::fs::write(&next, text).and_then(|()| std::fs::rename(&next, &self.file)).expect("write a clock's file");
    }

    /// Makes the process use this clock from its next start.
    pub fn given_to(&self, process: Process) -> Process {
        let path = |path: &Path| path.display().to_string();
        process
            .with_env("LD_PRELOAD", path(&self.library))
            .with_env("FAKETIME_TIMESTAMP_FILE", path(&self.file))
            .with_env("FAKETIME_NO_CACHE", "1")
            .with_env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
            .with_env("NO_FAKE_STAT", "1")
            // libfaketime shares this semaphore with child processes. A killed process leaves it behind.
            .leaving("/dev/shm/sem.faketime_sem_{}")
            .leaving("/dev/shm/faketime_shm_{}")
    }

    /// Whether the running process has loaded the library. A statically linked program cannot.
    pub fn is_in(&self, process: &Process) -> bool {
        let maps = std::fs::read_to_string(format!("/proc/{}/maps", process.pid()));
        maps.is_ok_and(|maps| maps.contains(LIBRARY))
    }
}

/// The wall-clock time that a node reports in the `Date` header. It is truncated to whole seconds and up to half a
/// second old.
#[derive(Debug, Clone, Copy)]
pub struct ReportedTime {
    date: SystemTime,
    asked: SystemTime,
    answered: SystemTime,
}

/// 1.5 s: a `Date` is truncated to whole seconds and cached for half a second.
const DATE_RESOLUTION: Duration = Duration::from_millis(1_500);

/// Asks a node for its wall-clock time; `None` when the node does not answer.
pub async fn ask(http: &Http, node: &Node) -> Option<ReportedTime> {
    let asked = SystemTime::now();
    let response = http.get(node.url("/livez")).within(Duration::from_secs(1)).send().await.ok()?;
    let date = httpdate::parse_http_date(response.header("date")?).ok()?;
    Some(ReportedTime { date, asked, answered: SystemTime::now() })
}

impl ReportedTime {
    /// Whether a clock with this offset could have reported this time.
    pub fn may_be(&self, shift: Shift) -> bool {
        let earliest = shift.shown_at(self.asked).checked_sub(DATE_RESOLUTION).unwrap_or(SystemTime::UNIX_EPOCH);
        (earliest..=shift.shown_at(self.answered)).contains(&self.date)
    }

    /// Whether a correct clock cannot have reported this time.
    pub fn is_wrong(&self) -> bool {
        !self.may_be(Shift::NONE)
    }

    /// The measured offset, for messages.
    pub fn shift(&self) -> Shift {
        match self.date.duration_since(self.answered) {
            Ok(ahead) => Shift::Ahead(ahead),
            Err(behind) => Shift::Behind(behind.duration()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_confirms_or_rules_out_a_clock_offset() {
        let second = Duration::from_secs(1);
        let now = SystemTime::UNIX_EPOCH + second * 1_800_000_000;
        let shown = |date| ReportedTime { date, asked: now, answered: now + second / 10 };
        assert!(!shown(now - second).is_wrong(), "truncated and cached");
        assert!(shown(now + second).is_wrong() && shown(now - second * 2).is_wrong());
        assert!(shown(now + second * 5).may_be(Shift::Ahead(second * 6)));
        assert!(!shown(now + second * 5).may_be(Shift::Ahead(second * 4)), "a date is never ahead of its clock");
        assert!(shown(now - second * 7).may_be(Shift::Behind(second * 6)));
        assert!(shown(SystemTime::UNIX_EPOCH).may_be(Shift::Behind(second * 2_000_000_000)), "clocks stop at 1970");
    }

    #[test]
    fn shifts_are_shown_in_words() {
        let days = |days: u64| Duration::from_secs(days * 86_400);
        let short = Shift::Ahead(Duration::from_millis(2_500));
        let long = Shift::Behind(days(365 * 7));
        let shown = [short, long, Shift::Behind(days(400)), Shift::Ahead(days(1))].map(|shift| shift.to_string());
        assert_eq!(shown, ["2.5 s ahead", "7.0 years behind", "400.0 days behind", "24.0 h ahead"]);
    }
}
