//! `muster lock`

use std::ffi::OsString;
use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use muster_client::Client;
use muster_client::api::quantity::Span;
use muster_client::api::{ErrorCode, Key};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::signal::unix::{SignalKind, signal};

use crate::failure::{Failure, Status};

/// A command that has lost its lock gets one second between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(1);

/// Run a command while holding a lock
///
/// Waits for the lock, runs the command, releases the lock, and exits with the command's status. If the lock is lost
/// meanwhile, the command is stopped and the exit status is 1.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster lock backup -- ./backup.sh
  muster lock migration --wait 0s -- ./migrate      exits with 4 if the lock is taken

The command gets the fencing token in MUSTER_LOCK_TOKEN. Each holder has a higher one than all before
it. A paused holder notices too late that it has lost the lock, so a resource should refuse old tokens.")]
pub(crate) struct Lock {
    /// The name of the lock
    #[arg(value_parser = crate::key())]
    name: Key,

    /// How long the lock outlives this process if it is killed or cut off
    #[arg(long, value_name = "DURATION", default_value = "10s")]
    ttl: Span,

    /// Exit with 4 if the lock is still taken after this time [default: no limit]
    #[arg(long, value_name = "DURATION")]
    wait: Option<Span>,

    /// The command to run
    #[arg(required = true, last = true)]
    command: Vec<OsString>,
}

impl Lock {
    pub(crate) async fn run(self, client: &Client) -> Result<(), Failure> {
        let wait = self.wait.map_or(Duration::MAX, |wait| wait.0);
        let lock = client.lock(&self.name).ttl(self.ttl.0).wait(wait).await.map_err(|error| match error.code() {
            Some(ErrorCode::Conflict) => {
                Failure::new(Status::ConditionNotMet, format!("another client holds the lock {}", self.name))
            }
            _ => error.into(),
        })?;
        let ran = self.supervise(&lock).await;
        if let Err(error) = lock.release().await {
            log::warn!("the lock was not released, and is free after {}: {error}", self.ttl);
        }
        ran
    }

    /// Runs the command, passes signals on to it, and stops it if the lock is lost.
    async fn supervise(&self, lock: &muster_client::http::Lock) -> Result<(), Failure> {
        let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        // `tied` ends the command if this process is killed.
        let mut command = tokio::process::Command::new(std::env::current_exe()?);
        command.args(["tied", "--"]).args(&self.command).env("MUSTER_LOCK_TOKEN", lock.token().to_string());
        // In a group of its own, its children get the signals too. But only the foreground group may read a terminal.
        let has_group = !std::io::stdin().is_terminal();
        if has_group {
            command.process_group(0);
        }
        let mut child = command.spawn()?;
        let pid = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
        // It may have just ended.
        let send = |signal| {
            _ = pid.map(|pid| if has_group { kill_process_group(pid, signal) } else { kill_process(pid, signal) })
        };
        let mut lost = std::pin::pin!(lock.lost());
        loop {
            tokio::select! {
                ended = child.wait() => {
                    let ended = ended?;
                    return if ended.success() { Ok(()) } else { Err(Failure::of_program(ended, "")) };
                }
                _ = terminate.recv() => send(Signal::TERM),
                // A terminal sends it to the whole foreground group.
                _ = interrupt.recv() => if has_group { send(Signal::INT) },
                () = &mut lost => break,
            }
        }
        send(Signal::TERM);
        if tokio::time::timeout(GRACE, child.wait()).await.is_err() || has_group {
            send(Signal::KILL);
        }
        child.wait().await?;
        Err(Failure::new(Status::Failed, format!("the lock {} was lost, so the command was stopped", self.name)))
    }
}
