//! Runs the command of a health check, and leaves none of its processes behind.
//!
//! ```text
//! muster register ── pipe ──> muster --run-check ──> /bin/sh -c COMMAND ──> ...
//! ```
//!
//! The process in the middle is a subreaper, so it can tell the check's orphans from those of the supervised command. It
//! kills all its descendants once the command exits or the pipe closes. The pipe closes when the check times out, and
//! when `muster register` ends, even by SIGKILL.
//!
//! The verdict comes through standard output, because [`SupervisedCommand`](super::SupervisedCommand) reaps every child
//! and discards its exit status.

use std::ffi::{OsStr, OsString};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, wait};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::Mutex;

use super::{KILL_GRACE_PERIOD, POLL_INTERVAL, Watchdog, processes};
use crate::output;

/// The hidden flag that makes this program the process in the middle.
const FLAG: &str = "--run-check";
/// The verdict of a command that has exited with 0. Any other verdict describes a failure.
const PASSED: &str = "passed";
/// The reason for a failure quotes this much of the command's output.
const MAX_QUOTED_BYTES: u64 = 200;

/// The shell command of a health check.
#[derive(Debug, Clone)]
pub(crate) struct CheckCommand {
    script: OsString,
    /// Locked until the processes of a run are gone. Runs that cannot be killed, as on a hung mount, must not pile up.
    running: Arc<Mutex<()>>,
}

impl CheckCommand {
    /// Refuses an empty command, which would always pass, and usually comes from an unset variable.
    pub(crate) fn new(script: OsString) -> Result<Self, &'static str> {
        let is_blank = script.as_bytes().trim_ascii().is_empty();
        if is_blank { Err("the command is empty") } else { Ok(Self { script, running: Arc::default() }) }
    }

    /// Runs the command, and returns the reason if it fails. Dropping the future kills the command.
    pub(crate) async fn run(&self) -> Result<(), String> {
        let running = self.running.clone().lock_owned().await;
        let mut command = tokio::process::Command::new(own_program());
        command.arg0("muster").arg(FLAG).arg(&self.script);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // In a group of its own, it survives Ctrl-C and can clean up.
        let mut runner = command.process_group(0).spawn().map_err(|error| format!("failed to start it: {error}"))?;
        let _closed_on_drop = runner.stdin.take();
        let outputs = tokio::spawn(async move {
            let _running = running;
            tokio::join!(read_beginning(runner.stdout.take()), read_beginning(runner.stderr.take()))
        });
        let (verdict, printed) = outputs.await.unwrap_or_default();
        match (verdict.as_str(), printed.as_str()) {
            (PASSED, _) => Ok(()),
            ("", _) => Err("it was killed".to_owned()),
            (_, "") => Err(verdict),
            _ => Err(format!("{verdict}, after printing: {printed}")),
        }
    }
}

/// Returns a path of this program. On Linux, it stays valid when an upgrade replaces or deletes the file.
fn own_program() -> PathBuf {
    if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { std::env::current_exe().unwrap_or_default() }
}

/// Reads a pipe to its end, and returns its beginning as one line that is safe to log.
async fn read_beginning(pipe: Option<impl AsyncRead + Unpin>) -> String {
    let mut beginning = Vec::new();
    if let Some(mut pipe) = pipe {
        let _: Result<_, _> = (&mut pipe).take(MAX_QUOTED_BYTES).read_to_end(&mut beginning).await;
        let _: Result<_, _> = tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await;
    }
    output::escape_bytes(beginning.trim_ascii())
}

/// Runs a check and returns the exit status if this program was started with `--run-check`. Otherwise returns `None`.
pub(crate) fn run_if_check_flag_given() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    let script = args.next().filter(|flag| flag == FLAG).and_then(|_| args.next())?;
    let verdict = match run_until_pipe_closes(&script) {
        Ok(status) if status.success() => PASSED.to_owned(),
        Ok(status) => status.to_string(),
        Err(error) => format!("failed to run /bin/sh: {error}"),
    };
    kill_descendants();
    // After a timeout, nobody reads the verdict.
    let _: Result<_, _> = writeln!(io::stdout(), "{verdict}");
    Some(ExitCode::SUCCESS)
}

fn run_until_pipe_closes(script: &OsStr) -> io::Result<ExitStatus> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(getpid()))?;
    // The watchdog stops the command if this process is killed too.
    let mut watchdog = Watchdog::start();
    let mut shell = Command::new("/bin/sh")
        .arg("-c")
        .arg(script)
        .stdin(Stdio::null())
        .stdout(io::stderr())
        .process_group(0)
        .spawn()?;
    let group = Pid::from_child(&shell);
    watchdog.guard([group], Duration::ZERO);
    thread::spawn(move || {
        let _: Result<_, _> = io::stdin().read(&mut [0]);
        let _: Result<_, _> = kill_process_group(group, Signal::KILL);
    });
    let status = shell.wait();
    // macOS has no subreapers, so only the group leads to the command's orphans there.
    let _: Result<_, _> = kill_process_group(group, Signal::KILL);
    watchdog.disarm();
    status
}

/// Kills and reaps the descendants that have left the command's process group. Gives up on those that run as another
/// user.
fn kill_descendants() {
    let deadline = Instant::now() + KILL_GRACE_PERIOD;
    // `wait` fails once there are no children, which spares most checks the listing of all processes.
    while let Ok(reaped) = wait(WaitOptions::NOHANG)
        && Instant::now() < deadline
    {
        if reaped.is_none() {
            for process in processes::select_descendants(getpid(), &[], processes::list_all()) {
                let _: Result<_, _> = kill_process(process.id, Signal::KILL);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}
