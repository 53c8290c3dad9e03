//! The progress of a long command, on standard error.
//!
//! On a terminal, one line is updated in place. Elsewhere, such as in `docker exec` or a job log, there is a new line
//! every five seconds.

use std::io::{self, IsTerminal, Read, Write};
use std::time::{Duration, Instant};

/// The terminal escape sequence that moves the cursor to the start of the line and erases the line.
const ERASE: &str = "\r\x1b[K";

/// Prints how many keys or bytes a command has processed. Prints nothing if the command finishes quickly.
#[derive(Debug)]
pub struct Progress {
    activity: &'static str,
    /// The name of the displayed unit, and how many counted items make one unit, such as 2^20 bytes per MiB.
    unit: (&'static str, u64),
    done: u64,
    total: Option<u64>,
    last_shown: Instant,
    is_terminal: bool,
}

/// A reader or a writer whose bytes count as progress.
#[derive(Debug)]
pub struct ProgressStream<T>(T, Progress);

impl Progress {
    /// Creates a progress indicator that counts keys. `activity` is a word such as "exporting".
    pub fn for_keys(activity: &'static str, total: Option<u64>) -> Self {
        Self::for_items(activity, "keys", total)
    }

    /// Creates a progress indicator that counts `items`, such as "log entries".
    pub fn for_items(activity: &'static str, items: &'static str, total: Option<u64>) -> Self {
        let is_terminal = io::stderr().is_terminal();
        Self { activity, unit: (items, 1), done: 0, total, last_shown: Instant::now(), is_terminal }
    }

    /// Creates a progress indicator that counts bytes.
    pub fn for_bytes(activity: &'static str, total: Option<u64>) -> Self {
        Self { unit: ("MiB", 1 << 20), ..Self::for_keys(activity, total) }
    }

    /// Wraps a reader or a writer in a progress indicator that counts the bytes passing through it.
    pub fn wrap_stream<T>(activity: &'static str, total: Option<u64>, stream: T) -> ProgressStream<T> {
        ProgressStream(stream, Self::for_bytes(activity, total))
    }

    /// Adds to the count, and prints it if an update is due.
    pub fn advance(&mut self, steps: usize) {
        self.done += steps as u64;
        if self.last_shown.elapsed() < Duration::from_millis(if self.is_terminal { 200 } else { 5_000 }) {
            return;
        }
        self.last_shown = Instant::now();
        let (unit, size) = self.unit;
        let total = self.total.map(|total| format!(" of {}", total / size)).unwrap_or_default();
        let end = if self.is_terminal { "" } else { "\n" };
        self.erase_line();
        let _: Result<_, _> = write!(io::stderr(), "{}: {}{total} {unit}{end}", self.activity, self.done / size);
    }

    /// Erases the progress line, so that other output can be printed.
    pub fn erase_line(&self) {
        if self.is_terminal {
            let _: Result<_, _> = io::stderr().write_all(ERASE.as_bytes());
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.erase_line();
    }
}

impl<T: Read> Read for ProgressStream<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|length| self.1.advance(*length))
    }
}

impl<T: Write> Write for ProgressStream<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).inspect(|length| self.1.advance(*length))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
