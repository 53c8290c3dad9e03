//! A child process that ends with its test.
//!
//! Standard output and error are collected, and printed when the test fails. The harness sends signals only to
//! processes that it started itself, by their ids.

use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::evidence;
use crate::ready::{self, Ready};
use crate::wait::until;

/// Log lines that a failing test prints per process. `MUSTER_E2E_LOG_LINES` overrides it.
const SHOWN: usize = 150;
/// Log lines kept per process; later lines are dropped. A server that logs more in one test is defective.
const KEPT: usize = 50_000;
/// 20 s for a server to become ready, which takes a fraction of a second unless the machine is overloaded.
pub const READY_WITHIN: Duration = Duration::from_secs(20);
/// Logged when a process had already ended before it was to be killed.
pub const ALREADY_EXITED: &str = "it had ended by itself";
/// 15 s for a process to end its own children: longer than the limit that it sets for them.
const CHILD_EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// 2 s for a killed process to end. If it waits for a simulated disk, it ends only when the test has dropped that disk.
const KILLED: Duration = Duration::from_secs(2);

/// A program that can be started repeatedly with the same arguments.
#[derive(Debug)]
pub struct Process {
    name: String,
    program: PathBuf,
    args: Vec<String>,
    env: Vec<(String, String)>,
    netns: Option<String>,
    has_children: bool,
    left_behind: Vec<String>,
    child: Option<Child>,
    log: Log,
    /// Index of the first log line of the current run.
    run_starts: usize,
}

#[derive(Debug, Clone)]
struct Log {
    lines: Arc<Mutex<Vec<String>>>,
    since: Instant,
}

impl Process {
    /// Creates a process without starting it. Messages refer to it as `name`.
    pub fn new(name: impl Into<String>, program: PathBuf, args: impl IntoIterator<Item = String>) -> Self {
        let log = Log { lines: Arc::default(), since: Instant::now() };
        let args = args.into_iter().collect();
        let name = name.into();
        let env = Vec::new();
        let left_behind = Vec::new();
        Self {
            name,
            program,
            args,
            env,
            netns: None,
            has_children: false,
            left_behind,
            child: None,
            log,
            run_starts: 0,
        }
    }

    /// Adds an environment variable.
    pub fn with_env(mut self, name: &str, value: impl Into<String>) -> Self {
        self.set_env(name, value);
        self
    }

    /// Sets an environment variable for the next start.
    pub fn set_env(&mut self, name: &str, value: impl Into<String>) {
        self.env.push((name.to_owned(), value.into()));
    }

    /// Runs the process in a network namespace.
    pub fn in_netns(mut self, namespace: impl Into<String>) -> Self {
        self.netns = Some(namespace.into());
        self
    }

    /// Marks a process that ends its own children on SIGTERM. If it were killed, they would keep running.
    pub fn with_children(mut self) -> Self {
        self.has_children = true;
        self
    }

    /// Names a file that the process leaves behind, so that it is removed afterwards. `{}` stands for the process id.
    pub fn leaving(mut self, path: &str) -> Self {
        self.left_behind.push(path.to_owned());
        self
    }

    /// Name of the process in messages.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Arguments for the next start.
    pub fn args_mut(&mut self) -> &mut Vec<String> {
        &mut self.args
    }

    /// Replaces the program from the next start.
    pub fn run_as(&mut self, program: PathBuf) {
        self.program = program;
    }

    /// Starts the process without waiting.
    ///
    /// # Panics
    /// When the process runs already or cannot be started.
    pub fn spawn(&mut self) {
        assert!(!self.is_running(), "{} runs already", self.name);
        self.tidy();
        let mut command = match &self.netns {
            // `ip netns exec` replaces itself with the program, so the program keeps the process id.
            Some(namespace) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace]).arg(&self.program);
                command
            }
            None => Command::new(&self.program),
        };
        // Variables of the calling shell must not influence the test.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("MUSTER_")) {
            command.env_remove(name);
        }
        command.args(&self.args).envs(self.env.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        self.run_starts = self.log.push(format!("--- {} {}", self.program.display(), self.args.join(" ")));
        let mut child = command.spawn().unwrap_or_else(|error| panic!("cannot start {}: {error}", self.name));
        self.log.collect(child.stdout.take().expect("piped"));
        self.log.collect(child.stderr.take().expect("piped"));
        self.child = Some(child);
    }

    /// Waits for the `ready` line.
    ///
    /// # Panics
    /// When the process ends first, or takes longer than [`READY_WITHIN`].
    pub async fn ready(&mut self) -> Ready {
        let found = until(READY_WITHIN, async || match self.ready_now() {
            Some(ready) => Some(Ok(ready)),
            None => self.exited().map(Err),
        });
        match found.await {
            Some(Ok(ready)) => ready,
            Some(Err(status)) => panic!("{} ended ({status}) instead of getting ready:\n{}", self.name, self.run_log()),
            None => panic!("{} was not ready within {READY_WITHIN:?}:\n{}", self.name, self.run_log()),
        }
    }

    /// The `ready` line of the current run, if there is one.
    pub fn ready_now(&self) -> Option<Ready> {
        // Use the last line: a node that quarantines its data restarts within the same process.
        self.log.lines()[self.run_starts..].iter().rev().find_map(|line| ready::parse(line.get(11..)?))
    }

    /// Id of the running process.
    ///
    /// # Panics
    /// When the process was never started or has been waited for.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().unwrap_or_else(|| panic!("{} does not run", self.name)).id()
    }

    /// Whether the process was started and has not ended.
    pub fn is_running(&mut self) -> bool {
        self.child.is_some() && self.exited().is_none()
    }

    /// Exit status, if the process has ended.
    pub fn exited(&mut self) -> Option<ExitStatus> {
        self.child.as_mut().and_then(|child| child.try_wait().expect("wait for a child"))
    }

    /// Waits for the process to end.
    ///
    /// # Panics
    /// When the process does not end in time.
    pub async fn wait(&mut self, within: Duration) -> ExitStatus {
        match until(within, async || self.exited()).await {
            Some(status) => {
                // The threads that read the output may lag behind. A surviving child can keep the pipes open.
                until(Duration::from_secs(1), async || self.log.is_complete().then_some(())).await;
                self.tidy();
                self.child = None;
                status
            }
            None => panic!("{} did not end within {within:?}:\n{}", self.name, self.run_log()),
        }
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.pid().cast_signed()).expect("an id of a process is positive");
        self.log.push(format!("--- {signal:?}"));
        // The kernel does not reuse the id of a child that has not been waited for, so the signal cannot hit another
        // process.
        kill_process(pid, signal).unwrap_or_else(|error| panic!("cannot signal {}: {error}", self.name));
    }

    /// Sends SIGKILL and waits for the end.
    pub fn kill(&mut self) {
        match self.exited() {
            None => self.signal(Signal::KILL),
            // [`Self::send_kill`] was called before.
            Some(status) if status.signal() == Some(Signal::KILL.as_raw()) => {}
            Some(status) => _ = self.log.push(format!("--- {ALREADY_EXITED} ({status})")),
        }
        self.child.as_mut().expect("it runs").wait().expect("wait for a child");
        self.tidy();
        self.child = None;
    }

    /// Sends SIGKILL without waiting. A process that waits for a disk ends only after the disk has answered.
    pub fn send_kill(&self) {
        self.signal(Signal::KILL);
    }

    /// Blocks until the process has ended, or until the time is up.
    fn wait_for_exit(&mut self, limit: Duration) {
        let deadline = Instant::now() + limit;
        while self.exited().is_none() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(2));
        }
    }

    /// Removes the file that the process left behind.
    fn tidy(&self) {
        let Some(child) = &self.child else { return };
        for path in &self.left_behind {
            // The process may have removed the file itself.
            let _ = std::fs::remove_file(path.replace("{}", &child.id().to_string()));
        }
    }

    /// Sends SIGTERM and waits for the end.
    pub async fn terminate(&mut self, within: Duration) -> ExitStatus {
        self.send_terminate();
        self.wait(within).await
    }

    /// Sends SIGTERM without waiting.
    pub fn send_terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends SIGSTOP and blocks until the process has stopped. It keeps its sockets and memory but does nothing.
    ///
    /// # Panics
    /// When the process does not stop in time.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        // The signal goes to the main thread. Until that thread gets a core, the others still answer requests.
        let deadline = Instant::now() + READY_WITHIN;
        while status(self.pid(), "State:").is_some_and(|state| ["R", "S", "D"].contains(&state.as_str())) {
            assert!(Instant::now() < deadline, "{} did not stop within {READY_WITHIN:?}", self.name);
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Log of the current run.
    pub fn run_log(&self) -> String {
        self.log.lines()[self.run_starts..].join("\n")
    }

    /// Log of all runs.
    pub fn whole_log(&self) -> String {
        self.log.lines().join("\n")
    }

    /// Whether the log of the current run contains `text`.
    pub fn has_logged(&self, text: &str) -> bool {
        self.log.lines()[self.run_starts..].iter().any(|line| line.contains(text))
    }

    /// Resident memory in bytes.
    ///
    /// # Panics
    /// When the process does not run.
    pub fn resident_bytes(&self) -> u64 {
        self.status_bytes("VmRSS:").expect("a running process has a size")
    }

    /// Resident anonymous memory in bytes, without the program and cached file pages. `None` when the process is just
    /// ending.
    ///
    /// # Panics
    /// When the process does not run.
    pub fn anonymous_bytes(&self) -> Option<u64> {
        self.status_bytes("RssAnon:")
    }

    fn status_bytes(&self, name: &str) -> Option<u64> {
        status_bytes(self.pid(), name)
    }
}

/// The first word of a field in `/proc/<pid>/status`; `None` when there is none.
fn status(pid: u32, name: &str) -> Option<String> {
    let status = std::fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("status")).ok()?;
    let field = status.lines().find_map(|line| line.strip_prefix(name))?;
    field.split_whitespace().next().map(str::to_owned)
}

/// A size from `/proc/<pid>/status`, in bytes; `None` when there is none.
pub fn status_bytes(pid: u32, name: &str) -> Option<u64> {
    let kib: u64 = status(pid, name)?.parse().ok()?;
    Some(kib * 1024)
}

impl Drop for Process {
    fn drop(&mut self) {
        // An instrumented program writes its profile only on a clean exit, not after SIGKILL.
        if (self.has_children || std::env::var_os("LLVM_PROFILE_FILE").is_some()) && self.is_running() {
            self.send_terminate();
            self.wait_for_exit(CHILD_EXIT_TIMEOUT);
        }
        if let Some(child) = &mut self.child {
            // SIGKILL also ends a stopped process.
            let _ = child.kill();
            self.wait_for_exit(KILLED);
        }
        self.tidy();
        if thread::panicking() {
            let shown = std::env::var("MUSTER_E2E_LOG_LINES").ok().and_then(|n| n.parse().ok()).unwrap_or(SHOWN);
            let lines = self.log.lines();
            let mut text = String::new();
            for line in &lines[lines.len().saturating_sub(shown)..] {
                let _ = writeln!(text, "{:>10} | {line}", self.name);
            }
            eprint!("=== log of {} ({} of {} lines)\n{text}", self.name, shown.min(lines.len()), lines.len());
            match evidence::save(format!("{}.log", self.name.replace('/', "-")).as_ref(), lines.join("\n").as_bytes()) {
                Ok(path) => eprintln!("=== kept {}", path.display()),
                Err(error) => eprintln!("=== failed to keep the log of {}: {error}", self.name),
            }
        }
    }
}

impl Log {
    fn lines(&self) -> MutexGuard<'_, Vec<String>> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether all threads of [`Self::collect`] have ended.
    fn is_complete(&self) -> bool {
        Arc::strong_count(&self.lines) == 1
    }

    /// Appends a line with the time since the start of the test. Returns its index.
    fn push(&self, line: String) -> usize {
        let mut lines = self.lines();
        if lines.len() < KEPT {
            lines.push(format!("{:>9.3}s {line}", self.since.elapsed().as_secs_f64()));
        }
        lines.len() - 1
    }

    fn collect(&self, pipe: impl Read + Send + 'static) {
        let log = self.clone();
        thread::spawn(move || {
            for line in BufReader::new(pipe).split(b'\n').map_while(Result::ok) {
                log.push(String::from_utf8_lossy(&line).into_owned());
            }
        });
    }
}
