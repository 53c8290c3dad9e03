//! The command that `lock` or `watch` runs, together with the processes that it starts.
//!
//! On a terminal, the command must stay in this program's process group to read input. So signals go to each descendant,
//! not to a group.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::process::ExitStatus;
use std::task::Poll;
use std::time::Duration;
use std::{fs, future};

use rustix::process::{Pid, Signal, getpid, kill_process};
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep};

/// The usual time between SIGTERM and SIGKILL.
pub(crate) const GRACE: Duration = Duration::from_secs(1);
/// How often [`Running::stop`] looks for processes that are left.
const LOOK: Duration = Duration::from_millis(10);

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
    if !io::stdin().is_terminal() {
        command.process_group(0);
    }
    command
}

/// A command that was started.
pub(crate) struct Running {
    pub(crate) child: Child,
    /// The last signal that this program got meanwhile.
    pub(crate) signal: Option<Signal>,
    /// The processes that were alive at that signal. The end of a parent does not hide them.
    known: Vec<Pid>,
}

impl Running {
    pub(crate) fn start(command: &mut Command) -> io::Result<Self> {
        Ok(Self { child: command.spawn()?, signal: None, known: Vec::new() })
    }

    /// Waits for the command, and passes signals on to it. Cancel-safe.
    pub(crate) async fn wait(&mut self, signals: &mut Signals) -> io::Result<ExitStatus> {
        loop {
            let signal = tokio::select! {
                biased;
                signal = signals.next() => signal,
                ended = self.child.wait() => return ended,
            };
            self.signal = Some(signal);
            // A terminal has sent these to the command too.
            let has_it = io::stdin().is_terminal() && [Signal::INT, Signal::QUIT].contains(&signal);
            self.send((!has_it).then_some(signal));
        }
    }

    /// Ends all processes that are left: with SIGTERM, and after `grace` with SIGKILL.
    pub(crate) async fn stop(&mut self, grace: Duration) {
        let until = Instant::now() + grace;
        self.send((self.signal != Some(Signal::TERM)).then_some(Signal::TERM));
        while !self.known.is_empty() && Instant::now() < until {
            sleep(LOOK).await;
            self.send(None);
        }
        self.send(Some(Signal::KILL));
    }

    /// Finds the living processes of the command, and sends each of them the signal, parents first.
    fn send(&mut self, signal: Option<Signal>) {
        let leader = self.child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
        let (mut others, mut found) = (processes(), Vec::new());
        loop {
            let count = found.len();
            others.retain(|&(pid, parent, group)| {
                let is_ours =
                    parent == getpid() || self.known.contains(&pid) || found.contains(&parent) || leader == Some(group);
                found.extend(is_ours.then_some(pid));
                !is_ours
            });
            if found.len() == count {
                break;
            }
        }
        // A process may have just ended.
        signal.into_iter().for_each(|signal| found.iter().for_each(|pid| _ = kill_process(*pid, signal)));
        self.known = found;
    }
}

/// All living processes, each with its parent and its group.
fn processes() -> Vec<(Pid, Pid, Pid)> {
    let pid = |text: &str| Pid::from_raw(text.parse().ok()?);
    let process = |entry: fs::DirEntry| {
        let (id, stat) = (pid(entry.file_name().to_str()?)?, fs::read(entry.path().join("stat")).ok()?);
        let stat = String::from_utf8_lossy(&stat);
        // The name before it may contain any character.
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        fields.next().filter(|state| *state != "Z")?;
        Some((id, pid(fields.next()?)?, pid(fields.next()?)?))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(process).collect()
}
