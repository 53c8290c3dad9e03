//! Stops a child process when this program ends, even after SIGKILL.
//!
//! ```text
//! muster ── pipe ──> /bin/sh ── SIGTERM, once the pipe closes ──> child
//! ```
//!
//! The kernel closes the pipe however this program ends. The watchdog is a shell and not a second `muster`, so that it
//! survives `killall -9 muster`.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// The first line of input is the id of the child. A second line dismisses the watchdog.
const SCRIPT: &str = r#"read child && ! read dismissed && kill "$child""#;

/// Sends SIGTERM to a child when this value is dropped, or when this program ends.
#[derive(Debug)]
pub(crate) struct Watchdog {
    shell: Option<Child>,
}

impl Watchdog {
    /// Starts the shell. Call this before the child starts, so that the child can be guarded at once.
    pub(crate) fn start() -> Self {
        let shell = Command::new("/bin/sh")
            .args(["-c", SCRIPT])
            // TMOUT would make `read` give up.
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // Signals for this program's group, such as ctrl-C, must not end the watchdog.
            .process_group(0)
            .spawn();
        if let Err(error) = &shell {
            log::warn!("if this program is killed, its child will keep running: /bin/sh cannot be started: {error}");
        }
        Self { shell: shell.ok() }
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
        if let Some(pipe) = self.shell.as_mut().and_then(|shell| shell.stdin.as_mut()) {
            // The write fails only if the shell was killed.
            let _: Result<_, _> = pipe.write_all(line.as_bytes());
        }
    }

    fn close(&mut self) {
        if let Some(mut shell) = self.shell.take() {
            // `wait` first closes the pipe, so the shell ends at once.
            let _: Result<_, _> = shell.wait();
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.close();
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use rustix::process::Signal;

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
