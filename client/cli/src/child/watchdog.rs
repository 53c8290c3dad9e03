//! Stops a child process when this program ends, even after SIGKILL.
//!
//! ```text
//! muster ── pipe ──> /bin/sh ── SIGTERM, once the pipe closes ──> child
//! ```
//!
//! The kernel closes the pipe however this program ends. The watchdog is a shell and not a second `muster`, so that it
//! survives `killall -9 muster`. Only where no shell exists, as in the images, a second `muster` takes its place.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitCode, Stdio};

use rustix::process::{Pid, Signal, kill_process};

/// The first line of input is the id of the child. A second line dismisses the watchdog.
const SCRIPT: &str = r#"read child && ! read dismissed && kill "$child""#;

/// The hidden flag that makes this program do what [`SCRIPT`] does.
const FLAG: &str = "--watchdog";

/// Sends SIGTERM to a child when this value is dropped, or when this program ends.
#[derive(Debug)]
pub(crate) struct Watchdog {
    process: Option<Child>,
}

impl Watchdog {
    /// Starts the watchdog. Call this before the child starts, so that the child can be guarded at once.
    pub(crate) fn start() -> Self {
        let shell = spawn(Command::new("/bin/sh").args(["-c", SCRIPT]));
        let process = shell.or_else(|_| spawn(Command::new(std::env::current_exe()?).arg(FLAG)));
        if let Err(error) = &process {
            log::warn!("if this program is killed, its child will keep running: no watchdog can be started: {error}");
        }
        Self { process: process.ok() }
    }

    /// Acts as the watchdog if this program was started as one, and then returns its exit status.
    pub(crate) fn run_if_asked() -> Option<ExitCode> {
        if std::env::args_os().nth(1)? != FLAG {
            return None;
        }
        let mut lines = io::stdin().lines().map_while(Result::ok);
        let id = lines.next().and_then(|line| line.parse::<i32>().ok());
        let is_dismissed = lines.next().is_some();
        if !is_dismissed && let Some(child) = id.filter(|id| *id > 0).and_then(Pid::from_raw) {
            // The child may have ended already.
            let _: Result<_, _> = kill_process(child, Signal::TERM);
        }
        Some(ExitCode::SUCCESS)
    }

    /// Names the child.
    pub(crate) fn guard(&mut self, pid: u32) {
        self.send(&format!("{pid}\n"));
    }

    /// Ends the watchdog without a signal. Call this once the child is reaped, because its id may then be reused.
    pub(crate) fn dismiss(&mut self) {
        self.send("\n");
        self.close();
    }

    fn send(&mut self, line: &str) {
        if let Some(pipe) = self.process.as_mut().and_then(|process| process.stdin.as_mut()) {
            // The write fails only if the watchdog was killed.
            let _: Result<_, _> = pipe.write_all(line.as_bytes());
        }
    }

    fn close(&mut self) {
        if let Some(mut process) = self.process.take() {
            // `wait` first closes the pipe, so the watchdog ends at once.
            let _: Result<_, _> = process.wait();
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.close();
    }
}

fn spawn(command: &mut Command) -> io::Result<Child> {
    command
        // TMOUT would make `read` give up.
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // Signals for this program's group, such as ctrl-C, must not end the watchdog.
        .process_group(0)
        .spawn()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    /// Guards a child, calls `end`, and returns the signal that the child got.
    fn signal_after(end: impl FnOnce(Watchdog)) -> Option<i32> {
        let mut watchdog = Watchdog::start();
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        watchdog.guard(child.id());
        end(watchdog);
        child.wait().unwrap().signal()
    }

    #[test]
    fn a_closed_pipe_stops_the_child() {
        assert_eq!(signal_after(drop), Some(Signal::TERM.as_raw()));
    }

    #[test]
    fn a_dismissed_watchdog_sends_no_signal() {
        assert_eq!(signal_after(|mut watchdog| watchdog.dismiss()), None);
    }
}
