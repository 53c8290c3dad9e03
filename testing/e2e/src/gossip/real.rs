//! Members as real processes, each in its own network namespace.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tempfile::TempDir;

use super::{Detection, EventKind, FalsePositives, Seen, Settings, detection, false_positives, joined};
use crate::netns::Net;

/// The port of every agent.
const PORT: u16 = 7_000;

/// Interval at which the output of the agents is read.
const PAUSE: Duration = Duration::from_millis(50);

/// Much longer than any step takes.
const DEADLINE: Duration = Duration::from_secs(90);

/// Running agents. Dropping this kills them.
#[derive(Debug)]
pub struct Agents {
    net: Net,
    program: PathBuf,
    args: &'static [&'static str],
    settings: Settings,
    directory: TempDir,
    running: Vec<Option<Child>>,
}

/// The current time of the clock that the agents use. All processes of a machine share it.
fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn end(child: &mut Child) {
    // The process may have ended already.
    let _ = child.kill();
    let _ = child.wait();
}

impl Agents {
    /// Starts this many agents at once. Each knows the address of the first.
    ///
    /// # Errors
    /// When network namespaces cannot be created, or the program cannot be started.
    pub fn start(program: PathBuf, count: usize, settings: Settings) -> Result<Self, String> {
        Self::start_with(program, &[], count, settings)
    }

    /// Like [`Self::start`], for a program that needs these arguments before the agent's flags.
    pub fn start_with(
        program: PathBuf,
        args: &'static [&'static str],
        count: usize,
        settings: Settings,
    ) -> Result<Self, String> {
        let net = Net::new(count)?;
        net.introduce()?;
        let directory = TempDir::new().map_err(|error| error.to_string())?;
        let mut agents = Self { net, program, args, settings, directory, running: (0..count).map(|_| None).collect() };
        (0..count).try_for_each(|agent| agents.spawn(agent)).map_err(|error| error.to_string())?;
        Ok(agents)
    }

    fn journal(&self, agent: usize) -> PathBuf {
        self.directory.path().join(format!("{agent}.txt"))
    }

    fn spawn(&mut self, agent: usize) -> io::Result<()> {
        let journal: File = OpenOptions::new().create(true).append(true).open(self.journal(agent))?;
        let mut command = Command::new("ip");
        // `ip netns exec` replaces itself with the program, so the program keeps the process id.
        command.args(["netns", "exec", &self.net.namespace(agent)]).arg(&self.program).args(self.args);
        command.args(["--number", &agent.to_string(), "--bind", &format!("{}:{PORT}", self.net.address(agent))]);
        command.args(["--join", &format!("{}:{PORT}", self.net.address(0))]);
        if self.settings == Settings::Plain {
            command.arg("--plain");
        }
        command.arg("--stamp").arg(self.directory.path().join(format!("{agent}.stamp")));
        self.running[agent] = Some(command.stdin(Stdio::null()).stdout(journal).spawn()?);
        Ok(())
    }

    /// Number of agents, including killed ones.
    pub fn count(&self) -> usize {
        self.running.len()
    }

    /// All events so far.
    pub fn seen(&self) -> Vec<Seen> {
        (0..self.count()).flat_map(|by| self.lines(by)).collect()
    }

    fn lines(&self, by: usize) -> Vec<Seen> {
        let text = std::fs::read_to_string(self.journal(by)).unwrap_or_default();
        let line = |line: &str| {
            let mut words = line.split(' ');
            let at = Duration::from_micros(words.next()?.parse().ok()?);
            let what = match words.next()? {
                "joined" => EventKind::Joined,
                "suspected" => EventKind::Suspected,
                "refuted" => EventKind::Refuted,
                "failed" => EventKind::Failed,
                _ => return None,
            };
            Some(Seen { at, by, what, subject: words.next()?.parse().ok()?, life: words.next()?.parse().ok()? })
        };
        // The last line may be incomplete.
        text.split_inclusive('\n')
            .filter(|line| line.ends_with('\n'))
            .filter_map(|text| line(text.trim_end()))
            .collect()
    }

    /// When the last running agent became ready.
    fn ready(&self) -> Option<Duration> {
        let ready = |agent| {
            let text = std::fs::read_to_string(self.journal(agent)).ok()?;
            let line = text.lines().rfind(|line| line.contains(" ready "))?;
            Some(Duration::from_micros(line.split(' ').next()?.parse().ok()?))
        };
        (0..self.count()).map(ready).collect::<Option<Vec<_>>>()?.into_iter().max()
    }

    fn wait<T>(&self, what: &str, mut check: impl FnMut(&Self) -> Option<T>) -> Result<T, String> {
        let began = now();
        loop {
            if let Some(found) = check(self) {
                return Ok(found);
            }
            if now() > began + DEADLINE {
                return Err(format!("timed out after {DEADLINE:?} waiting for: {what}\n{}", self.last_log_lines()));
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// The last lines of each agent, for error messages.
    fn last_log_lines(&self) -> String {
        let words = |agent| {
            let text = std::fs::read_to_string(self.journal(agent)).unwrap_or_default();
            let last: Vec<&str> = text.lines().rev().take(8).collect();
            format!("{agent}: {}", last.into_iter().rev().collect::<Vec<_>>().join("; "))
        };
        (0..self.count()).map(words).collect::<Vec<_>>().join("\n")
    }

    /// Time from the moment when the last agent was ready until all agents had seen each other.
    ///
    /// # Errors
    /// On a timeout.
    pub fn joined(&self) -> Result<Duration, String> {
        let ready = self.wait("every agent is ready", Self::ready)?;
        let last = |agents: &Self| joined(&agents.seen(), agents.count(), Duration::ZERO);
        Ok(self.wait("all agents see each other", last)?.saturating_sub(ready))
    }

    /// Kills the last `victims` agents at the same time (SIGKILL), and returns how each death was detected.
    /// [`Self::revive`] restarts them.
    ///
    /// # Errors
    /// On a timeout.
    pub fn kill(&mut self, victims: usize) -> Result<Vec<Detection>, String> {
        let left = self.count() - victims;
        let since = now();
        for child in self.running[left..].iter_mut().flatten() {
            child.kill().map_err(|error| error.to_string())?;
        }
        self.running[left..].iter_mut().flatten().for_each(end);
        let survivors: BTreeSet<usize> = (0..left).collect();
        self.wait("detection of the deaths by all agents", |agents| {
            let seen = agents.seen();
            (left..agents.count()).map(|victim| detection(&seen, victim, since, &survivors)).collect()
        })
    }

    /// Restarts the last `victims` agents. Returns the time from the moment when they were ready until all others had
    /// seen them.
    ///
    /// # Errors
    /// On a timeout.
    pub fn revive(&mut self, victims: usize) -> Result<Duration, String> {
        let left = self.count() - victims;
        let again = now();
        (left..self.count()).try_for_each(|agent| self.spawn(agent)).map_err(|error| error.to_string())?;
        let ready =
            self.wait("the restarted agents are ready", |agents| agents.ready().filter(|ready| *ready > again))?;
        let back = self.wait("all agents see the restarted ones", |agents| {
            let seen = agents.seen();
            let back = |by, subject| {
                let hit = |s: &&Seen| s.what == EventKind::Joined && (s.by, s.subject) == (by, subject) && s.at > again;
                seen.iter().find(hit).map(|seen| seen.at)
            };
            let all: Option<Vec<Duration>> = (left..agents.count())
                .flat_map(|subject| (0..left).map(move |by| (by, subject)))
                .map(|(by, subject)| back(by, subject))
                .collect();
            all?.into_iter().max()
        })?;
        Ok(back.saturating_sub(ready))
    }

    /// Drops this percentage of the packets that reach each machine, both UDP and TCP, for `time`. Returns the false
    /// accusations and the number of dropped packets.
    ///
    /// # Errors
    /// When the kernel cannot drop packets, or has dropped none although it should.
    pub fn lose(&self, percent: u32, time: Duration) -> Result<(FalsePositives, u64), String> {
        if percent > 0 {
            (0..self.count()).try_for_each(|machine| self.net.lose(machine, percent))?;
        }
        let since = now();
        std::thread::sleep(time);
        let false_positives = false_positives(&self.seen(), since);
        let mut dropped = 0;
        if percent > 0 {
            for machine in 0..self.count() {
                dropped += self.net.stop_packet_loss(machine)?;
            }
            if dropped == 0 {
                return Err("no packet was dropped".to_owned());
            }
        }
        Ok((false_positives, dropped))
    }
}

impl Drop for Agents {
    fn drop(&mut self) {
        self.running.iter_mut().flatten().for_each(end);
    }
}
