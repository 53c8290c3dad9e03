//! `muster lock`

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt;
use muster_client::Client;
use muster_client::api::lease::MAX_LOCK_LIMIT;
use muster_client::api::quantity::Span;
use muster_client::api::{ErrorCode, Key};

use crate::child::{Grace, GracePeriod, KILL_GRACE_PERIOD, SupervisedCommand, TerminationSignals};
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// Run a command while holding a lock
///
/// Waits for the lock, runs the command, releases the lock, and exits with the command's status. If the lock is lost
/// meanwhile, the command is stopped and the exit status is 1. If the command dies of a signal, or exits with 128 plus
/// a signal, its descendants are stopped before the lock is released.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster lock backup -- ./backup.sh
  muster lock migration --wait 0s -- ./migrate      exits with 4 if the lock is taken
  muster lock encoders --limit 3 -- ./encode        at most three run at once
  muster lock backup --release 42                   free a stuck lock; `muster status locks` shows the token

The command gets the fencing token in MUSTER_LOCK_TOKEN. Each holder has a higher one than all
before it. A paused holder notices too late that it has lost the lock, so a resource should refuse
old tokens. MUSTER_LOCK_KEY names the holder's key, whose create revision is the token.

With --limit N, tokens still grow in the order of arrival, but N are valid at once. A resource that
refuses tokens below the highest would refuse rightful holders. Check instead that MUSTER_LOCK_KEY
still has the token as its create revision.")]
pub(crate) struct Lock {
    /// The name of the lock
    #[arg(value_parser = crate::key_parser())]
    name: Key,

    /// How long the lock outlives this process if it is killed or cut off
    #[arg(long, value_name = "DURATION", default_value = "10s")]
    ttl: Span,

    /// Give up if the lock is still taken after this time [default: no limit]
    #[arg(long, value_name = "DURATION")]
    wait: Option<Span>,

    /// How many may hold the lock at once, up to 100
    ///
    /// Clients get the lock in the order of arrival. If they disagree, the smallest limit among this client and those ahead
    /// of it applies, so a client without --limit still holds the lock alone.
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_LOCK_LIMIT)))]
    limit: u32,

    /// The exit status if the lock is taken, to tell that from the command's own status
    #[arg(long, value_name = "STATUS", default_value_t = Status::ConditionNotMet as u8)]
    lock_held_status: u8,

    /// Instead of running a command, release the lock for the client that has this token
    ///
    /// The next client gets the lock at once, even if the old holder is still working. This needs the permission for
    /// the lock, or the role operator.
    #[arg(long, value_name = "TOKEN", conflicts_with_all = ["command", "wait", "limit"])]
    release: Option<u64>,

    #[command(flatten)]
    grace: GracePeriod,

    /// The command to run
    #[arg(required_unless_present = "release", last = true)]
    command: Vec<OsString>,
}

impl Lock {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        if let Some(token) = self.release {
            let released = client.release_lock(&self.name, token).await.map_err(|error| match error.code() {
                Some(ErrorCode::NotFound) => Failure::new(
                    Status::NotFound,
                    format!(
                        "{error}\n`muster status locks` shows the names and tokens. A lock of etcd's API needs \
                         `muster lease revoke`."
                    ),
                ),
                _ => error.into(),
            })?;
            let name = output::escape_bytes(self.name.as_bytes());
            return Ok(match format {
                Format::Json => output::print_json(&released),
                Format::Plain => Ok(()),
                Format::Table => output::print_line(&format!("released the lock {name} with the token {token}")),
            }?);
        }
        let wait = self.wait.map_or(Duration::MAX, |wait| wait.0);
        let mut flags = std::env::args_os().take_while(|arg| arg != "--");
        if self.wait.is_none() && flags.any(|arg| arg.as_bytes().starts_with(b"--timeout")) {
            log::warn!("--timeout limits each request, but not the wait for the lock; use --wait for that");
        }
        // A slow name lookup or registry must not use up a short `--wait`.
        client.resolve(None).await?;
        let mut signals = TerminationSignals::install_handlers()?;
        let holder =
            format!("process {} on {}", std::process::id(), rustix::system::uname().nodename().to_string_lossy());
        let request = client.lock(&self.name).value(holder).ttl(self.ttl.0).limit(self.limit).wait(wait);
        let locked = request.unless(signals.recv()).await;
        let locked = locked.map_err(|error| match error.code() {
            Some(ErrorCode::LockHeld) if self.limit > 1 => {
                let why = "it has all the holders that its clients' limits allow, or others wait ahead";
                Failure::with_status(self.lock_held_status, format!("the lock {} is taken: {why}", self.name))
            }
            Some(ErrorCode::LockHeld) => {
                Failure::with_status(self.lock_held_status, format!("another client holds the lock {}", self.name))
            }
            _ => error.into(),
        })?;
        let lock = locked.map_err(|signal| Failure::from_signal(signal, ""))?;
        let ran = self.run_command_under_lock(&lock, &mut signals).await;
        // After a signal, don't make the user wait long for an unreachable cluster.
        let interrupted = signals.recv().then(|_| tokio::time::sleep(KILL_GRACE_PERIOD));
        let released = tokio::select! {
            released = lock.release() => released.map_err(|error| error.to_string()),
            () = interrupted => Err("interrupted by a signal".to_owned()),
        };
        if let Err(error) = released {
            log::warn!("failed to release the lock, which will expire within {}: {error}", self.ttl);
        }
        ran
    }

    /// Runs the command, passes signals on to it, and stops it if the lock is lost.
    async fn run_command_under_lock(
        &self,
        lock: &muster_client::Lock,
        signals: &mut TerminationSignals,
    ) -> Result<(), Failure> {
        // Without the lock, the command must be gone before the next holder starts.
        let grace = KILL_GRACE_PERIOD.min(self.ttl.0 / 4);
        let started =
            SupervisedCommand::start(&self.command, Grace { if_killed: grace, ..self.grace.to_grace() }, |command| {
                command.env("MUSTER_LOCK_TOKEN", lock.token().to_string());
                command.env("MUSTER_LOCK_KEY", OsStr::from_bytes(lock.key().as_bytes()));
            });
        let mut running = started.map_err(|error| Failure::new(Status::SpawnFailed, error.to_string()))?;
        let supervise = async {
            let ended = running.wait(signals).await;
            running.finish(signals).await;
            ended
        };
        let ended = tokio::select! {
            ended = supervise => Some(ended?),
            () = lock.lost() => None,
            // Stop the command shortly before the lease can expire, so that it has exited before the next holder
            // starts.
            () = lock.lease().ends_within(grace + grace / 4) => None,
        };
        if ended.is_none() {
            running.stop(grace).await;
        }
        match ended {
            Some(ended) if ended.success() => Ok(()),
            Some(ended) => Err(Failure::from_exit_status(ended, "")),
            None => {
                let message = format!("the lock {} was lost, so the command was stopped", self.name);
                Err(Failure::new(Status::Failed, message))
            }
        }
    }
}
