//! The command that `lock` or `watch` runs, together with the processes that it starts.
//!
//! The command stays in this program's process group, because only the foreground group may read a terminal. So signals
//! go to each descendant, not to a group. On Linux, this program adopts orphans, so a descendant cannot hide when its
//! parent exits. macOS does not allow that. There, this program finds only the orphans that it has signalled before.

mod processes;
mod watchdog;

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus};
use std::task::Poll;
use std::time::Duration;
use std::{future, io};

use processes::Process;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep};
pub(crate) use watchdog::Watchdog;

/// The usual time between SIGTERM and SIGKILL.
pub(crate) const GRACE: Duration = Duration::from_secs(1);
/// How often [`Running::stop`] looks for processes that are left.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The signals that ask this program to end.
pub(crate) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Catches them from now on. A signal that was ignored stays so, as `nohup` expects.
    pub(crate) fn catch() -> io::Result<Self> {
        let is_heeded = |signal: &Signal| !processes::is_ignored(*signal);
        let signals = [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT].into_iter().filter(is_heeded);
        let caught = signals.map(|signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?)));
        caught.collect::<io::Result<_>>().map(Self)
    }

    /// Waits for the next one. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Signal {
        future::poll_fn(|cx| {
            let mut caught = self.0.iter_mut();
            let first = caught.find_map(|(signal, stream)| stream.poll_recv(cx).is_ready().then_some(*signal));
            first.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Starts the program that `words` name, as a shell would.
fn spawn(words: &[OsString], prepare: impl Fn(&mut Command)) -> io::Result<Child> {
    let (program, args) = words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let start = |command: &mut Command| {
        prepare(command);
        command.spawn()
    };
    let started = match start(Command::new(program).args(args)) {
        // Only a shell can run a script without a `#!` line.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOEXEC) => {
            start(Command::new("/bin/sh").args(["-c", r#"exec "$0" "$@""#]).args(words))
        }
        started => started,
    };
    started.map_err(|error| io::Error::other(format!("{} cannot be started: {error}", program.display())))
}

/// A command that was started. It gets SIGTERM if this program is killed.
pub(crate) struct Running {
    pub(crate) child: Child,
    /// The last signal that this program got meanwhile.
    pub(crate) signal: Option<Signal>,
    /// The children that this program had before.
    unrelated: Vec<Pid>,
    /// The processes that got the last signal.
    signalled: Vec<Process>,
    exits: unix::Signal,
    watchdog: Watchdog,
}

impl Running {
    /// Starts a command. `prepare` sets its environment and its input.
    pub(crate) fn start(words: &[OsString], prepare: impl Fn(&mut Command)) -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(getpid()))?;
        let mut watchdog = Watchdog::start();
        let children = processes::all().into_iter().filter(|process| process.parent == Some(getpid()));
        let unrelated = children.map(|process| process.id).collect();
        let exits = unix::signal(SignalKind::child())?;
        let child = spawn(words, prepare)?;
        watchdog.guard(child.id());
        Ok(Self { child, signal: None, unrelated, signalled: Vec::new(), exits, watchdog })
    }

    /// Waits for the command, and passes signals on to it. Cancel-safe.
    pub(crate) async fn wait(&mut self, signals: &mut Signals) -> io::Result<ExitStatus> {
        loop {
            tokio::select! {
                biased;
                signal = signals.next() => {
                    self.signal = Some(signal);
                    // The terminal has sent these to the command too.
                    if !([Signal::INT, Signal::QUIT].contains(&signal) && processes::is_in_foreground()) {
                        self.send(signal);
                    }
                }
                // This also reaps the orphans.
                _ = self.exits.recv() => while let Some((pid, status)) = wait(WaitOptions::NOHANG)? {
                    if pid == Pid::from_child(&self.child) {
                        self.watchdog.dismiss();
                        return Ok(ExitStatus::from_raw(status.as_raw()));
                    }
                },
            }
        }
    }

    /// Ends all processes that are left: with SIGTERM, and after `grace` with SIGKILL.
    pub(crate) async fn stop(&mut self, grace: Duration) {
        let kill_at = Instant::now() + grace;
        if self.signal != Some(Signal::TERM) {
            self.send(Signal::TERM);
        }
        // A process of another user survives SIGKILL too.
        while !self.descendants().is_empty() && Instant::now() < kill_at + GRACE {
            if Instant::now() >= kill_at {
                self.send(Signal::KILL);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn send(&mut self, signal: Signal) {
        self.signalled = self.descendants();
        for process in &self.signalled {
            // It may have just ended.
            let _: Result<_, _> = kill_process(process.id, signal);
        }
    }

    /// The living processes of the command, parents first.
    fn descendants(&self) -> Vec<Process> {
        let mut candidates = processes::all();
        candidates.retain(|process| !self.unrelated.contains(&process.id));
        processes::descendants(getpid(), &self.signalled, candidates)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_needs_no_interpreter_line() {
        let dir = tempfile::tempdir().unwrap();
        let script = dir.path().join("script");
        // If this process wrote the file, a child of another test could inherit it. An open file cannot be executed.
        let write = r#"echo 'exit $1' >"$0" && chmod +x "$0""#;
        assert!(Command::new("sh").args(["-c", write]).arg(&script).status().unwrap().success());
        let mut child = spawn(&[script.into(), "42".into()], |_| {}).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(42));
    }
}
