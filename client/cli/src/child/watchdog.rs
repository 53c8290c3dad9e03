//! Stops a child process and its descendants when this program ends, even after SIGKILL.
//!
//! ```text
//! muster ── pipe ──> /bin/sh ── once the pipe closes ──> muster --watchdog ── SIGTERM, SIGKILL ──> the child's tree
//! ```
//!
//! The kernel closes the pipe no matter how this program exits. The watchdog is a shell and not a second `muster`, so
//! that it survives `killall -9 muster`. If there is no shell, as in the Docker images, the second `muster` process reads
//! the pipe itself.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, getpid, kill_process};

use super::{POLL_INTERVAL, processes};

/// The watchdog's shell script. Each line of its input is a grace period in milliseconds and the ids of the processes to stop,
/// or empty. Once the input ends, it hands the last line to this program (`$0`). If that was deleted, it stops at least those processes.
const SCRIPT: &str = r#"while read line; do order=$line; done
[ -z "$order" ] || echo "$order" | "$0" --watchdog || kill ${order#* }"#;

/// The hidden flag that makes this program read the same input as [`SCRIPT`].
const FLAG: &str = "--watchdog";

/// Stops a child and its descendants when this value is dropped, or when this program ends.
#[derive(Debug)]
pub(crate) struct Watchdog {
    process: Option<Child>,
}

impl Watchdog {
    /// Starts the watchdog. Call this before starting the child, to minimize the time in which the child runs without a
    /// watchdog.
    pub(crate) fn start() -> Self {
        let program = std::env::current_exe().unwrap_or_default();
        let shell = spawn_detached(Command::new("/bin/sh").args(["-c", SCRIPT]).arg(&program));
        let process = shell.or_else(|_| spawn_detached(Command::new(program).arg(FLAG)));
        if let Err(error) = &process {
            log::warn!(
                "failed to start the watchdog, so the child process will keep running if muster is killed: {error}"
            );
        }
        Self { process: process.ok() }
    }

    /// Runs the watchdog and returns its exit status if this program was started with `--watchdog`. Otherwise returns
    /// `None`.
    pub(crate) fn run_if_watchdog_flag_given() -> Option<ExitCode> {
        if std::env::args_os().nth(1)? != FLAG {
            return None;
        }
        let order = io::stdin().lines().map_while(Result::ok).last().unwrap_or_default();
        if let Some((grace, ids)) = order.split_once(' ') {
            let roots = ids.split(' ').filter_map(|id| Pid::from_raw(id.parse().ok().filter(|id| *id > 1)?));
            stop_trees(&Vec::from_iter(roots), Duration::from_millis(grace.parse().unwrap_or(0)));
        }
        Some(ExitCode::SUCCESS)
    }

    /// Tells the watchdog which processes to stop instead of any earlier ones, and how long to wait between SIGTERM and SIGKILL.
    pub(crate) fn guard(&mut self, ids: impl IntoIterator<Item = Pid>, grace: Duration) {
        let ids = String::from_iter(ids.into_iter().map(|id| format!(" {}", id.as_raw_nonzero())));
        self.write_line(&format!("{}{ids}\n", grace.as_millis()));
    }

    /// Makes the watchdog exit without killing the child. Call this once the child is reaped, because its process id
    /// may then be reused.
    pub(crate) fn disarm(&mut self) {
        self.write_line("\n");
        self.close_and_wait();
    }

    fn write_line(&mut self, line: &str) {
        if let Some(pipe) = self.process.as_mut().and_then(|process| process.stdin.as_mut()) {
            // The write fails only if the watchdog was killed.
            let _: Result<_, _> = pipe.write_all(line.as_bytes());
        }
    }

    fn close_and_wait(&mut self) {
        if let Some(mut process) = self.process.take() {
            // `wait` first closes the pipe, so a dismissed watchdog ends at once.
            let _: Result<_, _> = process.wait();
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.close_and_wait();
    }
}

/// Sends SIGTERM to `roots` and their descendants, and SIGKILL to those that are left after `grace`.
fn stop_trees(roots: &[Pid], grace: Duration) {
    let mut tree = processes::list_all();
    tree.retain(|process| roots.contains(&process.id));
    let mut signal_tree = |signal: Option<Signal>| {
        tree = processes::select_descendants(getpid(), &tree, processes::list_all());
        if let Some(signal) = signal {
            // A process may have ended already.
            tree.iter().for_each(|process| _ = kill_process(process.id, signal));
        }
        !tree.is_empty()
    };
    let kill_at = Instant::now() + grace;
    let mut is_alive = signal_tree(Some(Signal::TERM));
    while is_alive && Instant::now() < kill_at {
        std::thread::sleep(POLL_INTERVAL);
        is_alive = signal_tree(None);
    }
    signal_tree(Some(Signal::KILL));
}

fn spawn_detached(command: &mut Command) -> io::Result<Child> {
    command
        // Clear the environment, because `TMOUT` would make the shell's `read` time out.
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // Use a separate process group, so that signals for this program's group, such as Ctrl-C, do not kill the
        // watchdog.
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
        watchdog.guard([Pid::from_child(&child)], Duration::ZERO);
        end(watchdog);
        child.wait().unwrap().signal()
    }

    #[test]
    fn a_closed_pipe_stops_the_child() {
        assert_eq!(signal_after(drop), Some(Signal::TERM.as_raw()));
    }

    #[test]
    fn a_dismissed_watchdog_sends_no_signal() {
        assert_eq!(signal_after(|mut watchdog| watchdog.disarm()), None);
    }
}
