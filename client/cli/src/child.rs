//! The command that `lock` or `watch` runs, together with the processes that it starts.
//!
//! The command stays in this program's process group, because only the foreground group may read a terminal. So signals go
//! to each descendant, not to a group. This program adopts orphans, so a descendant cannot hide when its parent exits.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus};
use std::task::Poll;
use std::time::Duration;
use std::{fs, future, io};

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep};

/// The usual time between SIGTERM and SIGKILL.
pub(crate) const GRACE: Duration = Duration::from_secs(1);
/// How often [`Running::stop`] looks for processes that are left.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The signals that ask this program to end.
pub(crate) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Catches them from now on. A signal that was ignored stays so, as `nohup` expects.
    pub(crate) fn catch() -> io::Result<Self> {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored =
            status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
        let is_heeded = |signal: &Signal| ignored.unwrap_or(0) & 1 << (signal.as_raw() - 1) == 0;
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

/// Prepares a command. It gets SIGTERM if this program is killed.
pub(crate) fn command(words: &[OsString]) -> Command {
    // This path also works after an upgrade has replaced the program's file.
    let mut command = Command::new("/proc/self/exe");
    command.args(["tied", "--"]).args(words);
    command
}

/// A command that was started.
pub(crate) struct Running {
    pub(crate) child: Child,
    /// The last signal that this program got meanwhile.
    pub(crate) signal: Option<Signal>,
    /// The children that this program had before.
    unrelated: Vec<Pid>,
    exits: unix::Signal,
}

impl Running {
    pub(crate) fn start(command: &mut Command) -> io::Result<Self> {
        set_child_subreaper(Some(getpid()))?;
        let unrelated =
            processes().filter(|process| process.parent == Some(getpid())).map(|process| process.id).collect();
        let exits = unix::signal(SignalKind::child())?;
        Ok(Self { child: command.spawn()?, signal: None, unrelated, exits })
    }

    /// Waits for the command, and passes signals on to it. Cancel-safe.
    pub(crate) async fn wait(&mut self, signals: &mut Signals) -> io::Result<ExitStatus> {
        loop {
            tokio::select! {
                biased;
                signal = signals.next() => {
                    self.signal = Some(signal);
                    // The terminal has sent these to the command too.
                    let in_foreground = || processes().any(|process| process.id == getpid() && process.in_foreground);
                    if !([Signal::INT, Signal::QUIT].contains(&signal) && in_foreground()) {
                        self.send(signal);
                    }
                }
                // This also reaps the orphans.
                _ = self.exits.recv() => while let Some((pid, status)) = wait(WaitOptions::NOHANG)? {
                    if pid == Pid::from_child(&self.child) {
                        return Ok(ExitStatus::from_raw(status.as_raw()));
                    }
                },
            }
        }
    }

    /// Ends all processes that are left: with SIGTERM, and after `grace` with SIGKILL.
    pub(crate) async fn stop(&self, grace: Duration) {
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

    fn send(&self, signal: Signal) {
        for pid in self.descendants() {
            // It may have just ended.
            let _: Result<_, _> = kill_process(pid, signal);
        }
    }

    /// The living processes of the command, parents first.
    fn descendants(&self) -> Vec<Pid> {
        let mut others = Vec::from_iter(processes().filter(|process| !self.unrelated.contains(&process.id)));
        let mut found = vec![getpid()];
        let mut searched = 0;
        while let Some(&parent) = found.get(searched) {
            found.extend(others.extract_if(.., |process| process.parent == Some(parent)).map(|process| process.id));
            searched += 1;
        }
        found.split_off(1)
    }
}

struct Process {
    id: Pid,
    /// `None` if it is outside this container.
    parent: Option<Pid>,
    /// Whether its group gets the signals of a terminal.
    in_foreground: bool,
}

/// All living processes.
fn processes() -> impl Iterator<Item = Process> {
    let pid = |text: &str| Pid::from_raw(text.parse().ok()?);
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(move |entry| {
        let id = pid(entry.file_name().to_str()?)?;
        let stat = fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // The program's name comes before these fields, and may contain any character.
        let fields = Vec::from_iter(stat.rsplit_once(") ")?.1.split(' '));
        let [state, parent, group, _session, _terminal, foreground, ..] = fields[..] else { return None };
        (state != "Z").then_some(Process { id, parent: pid(parent), in_foreground: group == foreground })
    })
}
