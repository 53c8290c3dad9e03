//! Supervises the command that `lock`, `register`, `render` or `watch` runs, along with all its descendants.
//!
//! | what happens | the command | its descendants |
//! |---|---|---|
//! | this program gets a signal | gets that signal | get nothing: a server stops or reloads its own workers |
//! | the command exits after SIGTERM, SIGINT or SIGQUIT, or dies of any signal | | get SIGTERM, and SIGKILL after the grace period |
//! | the command exits otherwise | | keep running |
//! | the lock is lost, or this program is killed | gets SIGTERM, and soon SIGKILL | get the same |
//!
//! The command stays in this program's process group, because only the foreground group may read a terminal. So signals
//! are sent to each descendant individually instead of to a process group. On Linux, this program is a subreaper, so it
//! still finds a descendant whose parent has exited. macOS has no subreapers, so on macOS this program can find an
//! orphan only if it remembers the process from an earlier signal.

mod check;
mod processes;
mod watchdog;

use std::convert::Infallible;
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus};
use std::task::Poll;
use std::time::Duration;
use std::{future, io};

pub(crate) use check::{CheckCommand, run_if_check_flag_given};
use clap::Args;
use muster_client::api::quantity::Span;
use processes::Process;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep};
pub(crate) use watchdog::Watchdog;

/// The time between SIGTERM and SIGKILL in an emergency.
pub(crate) const KILL_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// How often [`SupervisedCommand::stop`] checks whether any of the command's processes are still running.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Args)]
pub(crate) struct GracePeriod {
    /// How long the processes that outlive the command may take to stop, after a signal has stopped or killed it
    #[arg(long, value_name = "DURATION", default_value = "30s")]
    grace_period: Span,
}

/// The times between SIGTERM and SIGKILL.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grace {
    /// After a signal has asked this program to stop, or has killed the command.
    pub(crate) orderly: Duration,
    /// After this program was killed.
    pub(crate) if_killed: Duration,
}

impl GracePeriod {
    pub(crate) fn to_grace(&self) -> Grace {
        // A day is as good as forever, and cannot overflow an instant.
        let orderly = self.grace_period.0.min(Duration::from_secs(24 * 60 * 60));
        Grace { orderly, if_killed: orderly }
    }
}

/// Listens for SIGTERM, SIGINT, SIGHUP and SIGQUIT, or for the other signals that are passed on to a command.
pub(crate) struct TerminationSignals {
    streams: Vec<(Signal, unix::Signal)>,
    senders: SignalsInfo<WithRawSiginfo>,
    /// Whether a process is known to have sent the last signal, rather than a terminal.
    is_from_process: bool,
}

impl TerminationSignals {
    /// Installs the signal handlers. A signal that was ignored at startup stays ignored, as `nohup` expects.
    pub(crate) fn install_handlers() -> io::Result<Self> {
        Self::listen_for(&[Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT])
    }

    /// Listens for the signals that mean something only to a command. From then on, they no longer end this program.
    pub(crate) fn listen_for_commands() -> io::Result<Self> {
        Self::listen_for(&[Signal::USR1, Signal::USR2, Signal::WINCH])
    }

    fn listen_for(signals: &[Signal]) -> io::Result<Self> {
        let signals = signals.iter().copied().filter(|signal| !processes::is_signal_ignored(*signal));
        // Handlers run in the order of their registration. So for the first listener of a signal, the sender is known by
        // the time that its stream wakes up.
        let senders = SignalsInfo::new(signals.clone().map(Signal::as_raw))?;
        let caught = signals.map(|signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?)));
        Ok(Self { streams: caught.collect::<io::Result<_>>()?, senders, is_from_process: false })
    }

    /// Waits for the next signal. Cancel-safe.
    pub(crate) async fn recv(&mut self) -> Signal {
        let signal = future::poll_fn(|cx| {
            let mut caught = self.streams.iter_mut();
            let first = caught.find_map(|(signal, stream)| stream.poll_recv(cx).is_ready().then_some(*signal));
            first.map_or(Poll::Pending, Poll::Ready)
        })
        .await;
        // Only Linux gives the kernel's own signals a positive code.
        let from_processes =
            self.senders.pending().filter(|info| info.si_signo == signal.as_raw() && info.si_code <= 0);
        self.is_from_process = from_processes.count() > 0 && cfg!(target_os = "linux");
        signal
    }
}

/// Starts the command line `words` (a program and its arguments), as a shell would.
fn spawn_command(words: &[OsString], prepare: impl Fn(&mut Command)) -> io::Result<Child> {
    let (program, args) = words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let start = |command: &mut Command| {
        prepare(command);
        command.spawn()
    };
    let started = match start(Command::new(program).args(args)) {
        // `ENOEXEC` suggests a script without a `#!` line, which only a shell can run.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOEXEC) => {
            start(Command::new("/bin/sh").args(["-c", r#"exec "$0" "$@""#]).args(words))
        }
        started => started,
    };
    started.map_err(|error| io::Error::other(format!("failed to start {}: {error}", program.display())))
}

/// A running child command. A watchdog stops it and its descendants if this program is killed.
pub(crate) struct SupervisedCommand {
    pub(crate) child: Child,
    /// The last termination signal that this program received while the command was running.
    pub(crate) signal: Option<Signal>,
    /// Whether any of those signals has asked this program to stop, or the command has died of a signal. SIGHUP is no such
    /// request, because servers reload on it.
    is_stopping: bool,
    grace: Grace,
    /// The signals that mean something only to the command.
    other_signals: TerminationSignals,
    /// Whether signals spare the daemons that the command has started.
    pub(crate) spares_daemons: bool,
    /// The children of this program that existed before the command started.
    unrelated: Vec<Pid>,
    /// The processes that received the most recent signal. They are remembered so that they can still be found if their
    /// parent exits and init adopts them.
    signalled: Vec<Process>,
    exits: unix::Signal,
    watchdog: Watchdog,
}

impl SupervisedCommand {
    /// Starts a command. `prepare` sets its environment and its input.
    pub(crate) fn start(words: &[OsString], grace: Grace, prepare: impl Fn(&mut Command)) -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(getpid()))?;
        let mut watchdog = Watchdog::start();
        let children = processes::list_all().into_iter().filter(|process| process.parent == Some(getpid()));
        let unrelated = children.map(|process| process.id).collect();
        let exits = unix::signal(SignalKind::child())?;
        let other_signals = TerminationSignals::listen_for_commands()?;
        let child = spawn_command(words, prepare)?;
        watchdog.guard([Pid::from_child(&child)], grace.if_killed);
        Ok(Self {
            child,
            signal: None,
            is_stopping: false,
            grace,
            other_signals,
            spares_daemons: false,
            unrelated,
            signalled: Vec::new(),
            exits,
            watchdog,
        })
    }

    /// Waits for the command to exit, and forwards signals to it. Cancel-safe.
    pub(crate) async fn wait(&mut self, signals: &mut TerminationSignals) -> io::Result<ExitStatus> {
        self.wait_with(signals, async |_| {}).await
    }

    /// Like [`Self::wait`], but awaits `before_forwarding` with each termination signal first.
    pub(crate) async fn wait_with(
        &mut self,
        signals: &mut TerminationSignals,
        mut before_forwarding: impl AsyncFnMut(Signal),
    ) -> io::Result<ExitStatus> {
        loop {
            tokio::select! {
                biased;
                signal = signals.recv() => {
                    self.signal = Some(signal);
                    self.is_stopping |= signal != Signal::HUP;
                    before_forwarding(signal).await;
                    self.forward(signal, signals.is_from_process);
                }
                signal = self.other_signals.recv() => self.forward(signal, self.other_signals.is_from_process),
                // On SIGCHLD, reap all exited children, including adopted orphans.
                _ = self.exits.recv() => while let Some((pid, status)) = wait(WaitOptions::NOHANG)? {
                    if pid == Pid::from_child(&self.child) {
                        return Ok(self.record_exit(ExitStatus::from_raw(status.as_raw())));
                    }
                },
            }
        }
    }

    fn record_exit(&mut self, status: ExitStatus) -> ExitStatus {
        // A script that dies of a signal, as under the OOM killer, has not chosen to leave its children running. They
        // would go on working beside the lock's next holder. A shell around it exits with 128 plus the signal.
        self.is_stopping |= status.code().is_none_or(|code| (129..=192).contains(&code));
        if self.is_stopping {
            self.guard_descendants();
        } else {
            self.watchdog.disarm();
        }
        status
    }

    /// Tells the watchdog about the descendants, which it cannot find once their parents are gone. Returns whether there are any.
    fn guard_descendants(&mut self) -> bool {
        let descendants = self.list_descendants();
        self.watchdog.guard(descendants.iter().map(|process| process.id), self.grace.if_killed);
        !descendants.is_empty()
    }

    fn forward(&self, signal: Signal, is_from_process: bool) {
        let command = Pid::from_child(&self.child);
        // A terminal sends these signals to its whole foreground group, so the command already has it.
        let may_be_from_terminal = !is_from_process && [Signal::INT, Signal::QUIT, Signal::WINCH].contains(&signal);
        if !(may_be_from_terminal && processes::is_in_foreground(command)) {
            // The command is not reaped yet, so its id is still its own.
            let _: Result<_, _> = kill_process(command, signal);
        }
    }

    /// Once the command has exited, stops its descendants if a signal has ended it. Another signal ends the grace period.
    pub(crate) async fn finish(&mut self, signals: &mut TerminationSignals) {
        if !self.is_stopping {
            return;
        }
        let impatience = async { while signals.recv().await == Signal::HUP {} };
        tokio::select! {
            () = self.stop(self.grace.orderly) => {}
            () = impatience => self.stop(Duration::ZERO).await,
        }
    }

    /// Stops all remaining processes with SIGTERM, and with SIGKILL after `grace`.
    pub(crate) async fn stop(&mut self, grace: Duration) {
        let kill_at = Instant::now() + grace;
        self.signal_descendants(Signal::TERM);
        while self.guard_descendants() && Instant::now() < kill_at {
            sleep(POLL_INTERVAL).await;
        }
        if !self.list_descendants().is_empty() {
            log::warn!("killing the processes that did not stop within {} of SIGTERM", Span(grace));
        }
        // Stop waiting shortly after SIGKILL, because a descendant that runs as another user cannot be killed and might
        // never exit.
        while !self.list_descendants().is_empty() && Instant::now() < kill_at + KILL_GRACE_PERIOD {
            self.signal_descendants(Signal::KILL);
            sleep(POLL_INTERVAL).await;
        }
        self.watchdog.disarm();
    }

    fn signal_descendants(&mut self, signal: Signal) {
        let descendants = self.list_descendants();
        let earlier = std::mem::replace(&mut self.signalled, descendants);
        // Many servers take a second SIGTERM as an order to quit at once.
        let is_due = |process: &&Process| signal == Signal::KILL || earlier.iter().all(|it| it.id != process.id);
        for process in self.signalled.iter().filter(is_due) {
            // Ignore errors, because the process may have just exited.
            let _: Result<_, _> = kill_process(process.id, signal);
        }
    }

    /// Returns the command's live processes, parents first.
    fn list_descendants(&self) -> Vec<Process> {
        let mut candidates = processes::list_all();
        candidates.retain(|process| !self.unrelated.contains(&process.id));
        if self.spares_daemons {
            // A daemon has left our process group and lost its parent, and not because a signal of ours killed that.
            let own_group = candidates.iter().find(|process| process.id == getpid()).and_then(|process| process.group);
            let is_known = |id| id == Pid::from_child(&self.child) || self.signalled.iter().any(|it| it.id == id);
            candidates.retain(|it| it.group == own_group || it.parent != Some(getpid()) || is_known(it.id));
        }
        processes::select_descendants(getpid(), &self.signalled, candidates)
    }
}

/// Reaps adopted orphans as they exit, and returns only on an error. Poll it only while no command is running, because it
/// would take the command's exit status. Cancel-safe.
pub(crate) async fn reap_orphans() -> io::Result<Infallible> {
    let mut exits = unix::signal(SignalKind::child())?;
    loop {
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        exits.recv().await;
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
        let mut child = spawn_command(&[script.into(), "42".into()], |_| {}).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(42));
    }
}
