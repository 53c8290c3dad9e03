//! `muster register`

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::Args;
use futures_util::FutureExt;
use muster_client::api::quantity::Span;
use muster_client::{Client, RegistrationBuilder};
use rustix::process::Signal;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::checks::{Checks, Monitor};
use crate::child::{GracePeriod, KILL_GRACE_PERIOD, SupervisedCommand, TerminationSignals};
use crate::failure::{Failure, Status};

/// Keep keys registered while a command runs
///
/// Writes the keys under one lease, runs the command, removes the keys, and exits with the command's status. Keys that
/// are lost or deleted meanwhile are written again. The command starts and keeps running even if the cluster is down.
///
/// With checks, the keys appear once all checks have passed, and exist only while they pass. The command keeps running
/// whatever the checks and the drain file say. Each change is logged with its reason.
#[derive(Debug, Args)]
#[command(override_usage = "muster register [OPTIONS] <KEY> <VALUE> [<KEY> <VALUE>]... -- <COMMAND>...")]
#[command(after_help = "Examples:
  muster register services/web/1 10.0.0.7:80 -- ./server
  muster register web/1/host 10.0.0.7 web/1/port 80 -- ./server
  muster register --check http://10.0.0.7/up --drain-file /run/web.drain web/1 10.0.0.7 -- ./server

SIGTERM, SIGINT and SIGQUIT remove the keys first, and are then passed on to the command.
If several processes register the same key, the last one to start holds it. One that removes its
keys for a check or the drain file leaves them to the other.")]
pub(crate) struct Register {
    /// One or more keys, each followed by its value
    #[arg(required = true, value_name = "KEY VALUE", allow_negative_numbers = true)]
    pairs: Vec<OsString>,

    /// How long the keys outlive this process if it is killed or cut off
    #[arg(long, value_name = "DURATION", default_value = "10s")]
    ttl: Span,

    #[command(flatten)]
    grace: GracePeriod,

    /// The command to run
    #[arg(required = true, last = true)]
    command: Vec<OsString>,

    #[command(flatten)]
    checks: Checks,
}

impl Register {
    pub(crate) async fn run(self, client: &Client) -> Result<(), Failure> {
        let mut registering = self.build_registration(client)?;
        let monitor = Monitor::new(self.checks.clone())?;
        if monitor.initial_objections() > 0 {
            registering = registering.paused();
        }
        let mut signals = TerminationSignals::install_handlers()?;
        let registration = tokio::select! {
            registration = registering.into_future() => registration?,
            signal = signals.recv() => return Err(Failure::from_signal(signal, "")),
        };

        let ttl = self.ttl;
        let (stop, stopped) = oneshot::channel::<()>();
        let task = tokio::spawn(async move {
            tokio::select! {
                () = monitor.run(&registration) => {}
                _ = stopped => {}
            }
            if let Err(error) = registration.deregister().await {
                log::warn!("failed to deregister the keys, which will expire within {ttl}: {error}");
            }
        });
        let deregister = async move {
            drop(stop);
            let _: Result<_, _> = task.await;
        };
        let deregister = deregister.shared();
        let ran = self.run_command(&mut signals, deregister.clone()).await;
        tokio::select! {
            () = deregister => {}
            // After a further signal, don't make the user wait long for an unreachable cluster.
            Ok(()) = wait_for_signal_then_grace_period() => {
                log::warn!("exiting without deregistering; the keys will expire within {}", self.ttl);
            }
        }
        ran
    }

    fn build_registration(&self, client: &Client) -> Result<RegistrationBuilder, Failure> {
        let ([[key, value], more @ ..], []) = self.pairs.as_chunks() else {
            let last = self.pairs.last().cloned().unwrap_or_default();
            let message = format!("the key {} has no value; write KEY VALUE for each key", last.display());
            return Err(Failure::new(Status::Usage, message));
        };
        let mut builder = client.register(key.as_bytes(), value.as_bytes()).ttl(self.ttl.0);
        for [key, value] in more {
            builder = builder.and(key.as_bytes(), value.as_bytes());
        }
        Ok(builder)
    }

    /// Runs the command, and passes signals on to it. `deregister` removes the keys.
    async fn run_command(
        &self,
        signals: &mut TerminationSignals,
        deregister: impl Future<Output = ()> + Clone + Send + 'static,
    ) -> Result<(), Failure> {
        let started = SupervisedCommand::start(&self.command, self.grace.to_grace(), |_| {});
        let mut running = started.map_err(|error| Failure::new(Status::SpawnFailed, error.to_string()))?;
        // Remove the keys first, so that the command gets no new clients while it drains its requests. SIGHUP
        // does not count, because servers reload on it. An unreachable cluster delays the signal only briefly.
        let ended = running.wait_with(signals, async |signal| {
            if signal != Signal::HUP {
                let _: Result<_, _> = timeout(KILL_GRACE_PERIOD, tokio::spawn(deregister.clone())).await;
            }
        });
        let ended = ended.await?;
        tokio::spawn(deregister);
        running.finish(signals).await;
        if ended.success() { Ok(()) } else { Err(Failure::from_exit_status(ended, "")) }
    }
}

/// Waits for the next termination signal, and then for the grace period.
async fn wait_for_signal_then_grace_period() -> std::io::Result<()> {
    TerminationSignals::install_handlers()?.recv().await;
    sleep(KILL_GRACE_PERIOD).await;
    Ok(())
}
