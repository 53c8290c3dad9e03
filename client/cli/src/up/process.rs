//! A child process. It has its own process group, so that ctrl-C reaches only this program, which then stops the
//! children in order.

use std::fs::OpenOptions;
use std::future::Future;
use std::process::{ExitStatus, Stdio};

use futures_util::future::{join_all, select_all};
use rustix::process::Signal;

use super::layout::ProcessSpec;
use crate::child::Watchdog;
use crate::failure::{Failure, Status};

/// A process that was started.
#[derive(Debug)]
pub(super) struct Child<'a> {
    pub(super) spec: &'a ProcessSpec,
    pub(super) pid: u32,
    process: tokio::process::Child,
    watchdog: Watchdog,
    /// Whether its end was reported.
    ended: bool,
}

/// The end of a process.
#[derive(Debug)]
pub(super) struct Ended<'a> {
    pub(super) spec: &'a ProcessSpec,
    pub(super) how: String,
}

impl<'a> Child<'a> {
    pub(super) fn start(spec: &'a ProcessSpec) -> Result<Self, Failure> {
        let log = OpenOptions::new().create(true).append(true).open(&spec.log)?;
        let mut watchdog = Watchdog::start();
        let process = tokio::process::Command::new(&spec.program)
            .args(&spec.args)
            // That file has the flags of this program. All other variables apply to the children too.
            .env_remove("MUSTER_CONFIG")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .kill_on_drop(true)
            .spawn();
        let process = process.map_err(|error| {
            Failure::new(Status::Failed, format!("{} cannot be started: {error}", spec.program.display()))
        })?;
        let pid =
            process.id().ok_or_else(|| Failure::new(Status::Failed, format!("{} has no process id", spec.name)))?;
        watchdog.guard(pid);
        Ok(Self { spec, pid, process, watchdog, ended: false })
    }

    /// Sends SIGTERM.
    pub(super) fn terminate(&self) {
        let pid = self.process.id().and_then(|pid| rustix::process::Pid::from_raw(pid.cast_signed()));
        if let Some(pid) = pid {
            // It may have just ended.
            let _ = rustix::process::kill_process(pid, Signal::TERM);
        }
    }

    async fn end(&mut self) -> Ended<'a> {
        let how = match self.process.wait().await {
            Ok(status) => describe(status),
            Err(error) => error.to_string(),
        };
        self.watchdog.dismiss();
        Ended { spec: self.spec, how }
    }
}

fn describe(status: ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt;
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (None, Some(9)) => "killed".to_owned(),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "no status".to_owned(),
    }
}

/// Waits until a process ends. Returns `None` if none is left.
pub(super) async fn any_ended<'a>(children: &mut [Child<'a>]) -> Option<Ended<'a>> {
    let (indices, running): (Vec<_>, Vec<_>) = children
        .iter_mut()
        .enumerate()
        .filter(|(_, child)| !child.ended)
        .map(|(i, child)| (i, Box::pin(child.end())))
        .unzip();
    if running.is_empty() {
        return None;
    }
    let (ended, which, rest) = select_all(running).await;
    drop(rest);
    children[indices[which]].ended = true;
    Some(ended)
}

/// Waits for all processes. When `impatient` is done, it kills the rest.
pub(super) async fn all_ended(mut children: Vec<Child<'_>>, impatient: impl Future<Output = ()>) {
    let all = join_all(children.iter_mut().map(Child::end));
    tokio::select! {
        _ = all => return,
        () = impatient => {}
    }
    for child in &mut children {
        // Every acknowledged write is on disk.
        let _ = child.process.kill().await;
        child.watchdog.dismiss();
    }
}
