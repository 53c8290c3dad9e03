//! A child process of `muster up`. Each has its own process group, so that Ctrl-C reaches only `muster up`, which then
//! stops the children in order.

use std::fs::OpenOptions;
use std::future::Future;
use std::process::{ExitStatus, Stdio};

use futures_util::future::{join_all, select_all};
use rustix::process::Signal;

use super::layout::ProcessSpec;
use crate::child::Watchdog;
use crate::failure::{Failure, Status};

/// A running node or registry process.
#[derive(Debug)]
pub(super) struct Child<'a> {
    pub(super) spec: &'a ProcessSpec,
    pub(super) pid: u32,
    process: tokio::process::Child,
    watchdog: Watchdog,
    /// Whether the process's exit has already been reported.
    ended: bool,
}

/// A process that has exited, and how it exited.
#[derive(Debug)]
pub(super) struct ExitedProcess<'a> {
    pub(super) spec: &'a ProcessSpec,
    pub(super) how: String,
}

impl<'a> Child<'a> {
    pub(super) fn start(spec: &'a ProcessSpec) -> Result<Self, Failure> {
        let log = OpenOptions::new().create(true).append(true).open(&spec.log)?;
        let mut watchdog = Watchdog::start();
        let process = tokio::process::Command::new(&spec.program)
            .args(&spec.args)
            // `MUSTER_CONFIG` names a file with flags for `muster` only, and `MUSTER_JOIN` leads to another cluster. The
            // children inherit all other variables.
            .env_remove("MUSTER_CONFIG")
            .env_remove("MUSTER_JOIN")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .kill_on_drop(true)
            .spawn();
        let process = process.map_err(|error| {
            Failure::new(Status::Failed, format!("failed to start {}: {error}", spec.program.display()))
        })?;
        let pid =
            process.id().ok_or_else(|| Failure::new(Status::Failed, format!("{} has no process id", spec.name)))?;
        watchdog.guard(rustix::process::Pid::from_raw(pid.cast_signed()), std::time::Duration::from_secs(60));
        Ok(Self { spec, pid, process, watchdog, ended: false })
    }

    /// Sends SIGTERM.
    pub(super) fn terminate(&self) {
        let pid = self.process.id().and_then(|pid| rustix::process::Pid::from_raw(pid.cast_signed()));
        if let Some(pid) = pid {
            // Ignore errors, because the process may have just exited.
            let _ = rustix::process::kill_process(pid, Signal::TERM);
        }
    }

    async fn wait_for_exit(&mut self) -> ExitedProcess<'a> {
        let how = match self.process.wait().await {
            Ok(status) => describe_exit_status(status),
            Err(error) => error.to_string(),
        };
        self.watchdog.disarm();
        ExitedProcess { spec: self.spec, how }
    }
}

fn describe_exit_status(status: ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt;
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (None, Some(9)) => "killed".to_owned(),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "no status".to_owned(),
    }
}

/// Waits until one of `children` exits. Returns `None` if all have already exited.
pub(super) async fn wait_for_any_exit<'a>(children: &mut [Child<'a>]) -> Option<ExitedProcess<'a>> {
    let (indices, running): (Vec<_>, Vec<_>) = children
        .iter_mut()
        .enumerate()
        .filter(|(_, child)| !child.ended)
        .map(|(i, child)| (i, Box::pin(child.wait_for_exit())))
        .unzip();
    if running.is_empty() {
        return None;
    }
    let (ended, which, rest) = select_all(running).await;
    drop(rest);
    children[indices[which]].ended = true;
    Some(ended)
}

/// Waits for all processes to exit, and kills those that are still running when `deadline` completes.
pub(super) async fn wait_for_all_or_kill(mut children: Vec<Child<'_>>, deadline: impl Future<Output = ()>) {
    let all = join_all(children.iter_mut().map(Child::wait_for_exit));
    tokio::select! {
        _ = all => return,
        () = deadline => {}
    }
    for child in &mut children {
        // Killing a node is safe, because every acknowledged write is already on disk.
        let _ = child.process.kill().await;
        child.watchdog.disarm();
    }
}
