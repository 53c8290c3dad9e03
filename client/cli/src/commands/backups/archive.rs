//! `muster archive`

use std::time::Duration;

use clap::{Args, Subcommand};
use muster_client::Client;
use muster_client::api::archive::ArchiveStatus;
use muster_common::archive::{AgeFlags, ArchiveCommand};
use tokio::time::{sleep, timeout};

use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status};
use crate::offline;
use crate::output::{self, Format};

/// The default of `--timeout` for a snapshot, which uploads all data and reads it back.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3_600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Inspect and manage the continuous backup that nodes write with --archive
///
/// `status`, `log` and `drop` need no cluster, only the store's AWS_* variables, and --secret if the cluster had one. They
/// keep retrying until the store has made no progress for --timeout, which is 5m by default. See
/// docs/operations/backup.md.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster archive status
  muster archive status s3://backups/muster --max-age 5m
  muster archive log s3://backups/muster --prefix config/ --since 2h
  muster archive snapshot")]
pub(crate) struct Archive {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Offline(ArchiveCommand),
    /// Take a snapshot of the running cluster now, and wait until it is in the archive
    ///
    /// The ring is not archived continuously, so run this before a planned shutdown. It waits for up to an hour, or for
    /// --timeout.
    Snapshot,
    /// Let a restored cluster write to the archive of the cluster that it replaces
    ///
    /// Run this only if that cluster is gone for good. If it still runs, the archive forks.
    Resume,
    /// End the warnings of a cluster that no longer runs with --archive
    Forget,
}

impl Archive {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        // An exported archive may belong to another cluster than the one that this command names.
        let exported = connect.settings().sources().first("url").filter(|url| !url.source.is_explicit());
        let rivals = exported.zip(connect.explicit_cluster());
        match self.command {
            Command::Offline(ArchiveCommand::Status { url, age }) if url.is_none() || rivals.is_some() => {
                print_leaders_summary(connect, age, format).await
            }
            Command::Offline(_) if let Some((archive, cluster)) = rivals => {
                let (archive, cluster) = (&archive.label, &cluster.label);
                let why =
                    format!("{archive} may belong to another cluster than {cluster}; give the archive as an argument");
                Err(Failure::new(Status::Usage, why))
            }
            Command::Offline(command) => {
                let json = (format == Format::Json).then_some("--json");
                let mut node = offline::node_command(connect)?;
                offline::exec(node.arg("archive").args(json).args(connect.timeout_arg()).args(command.to_args()))
            }
            Command::Snapshot => take_snapshot(connect, format).await,
            Command::Resume => {
                connect.build_client()?.admin().resume_archiving().await?;
                output::print_to_stderr("the cluster begins to archive; `muster doctor` shows when it has a snapshot");
                Ok(())
            }
            Command::Forget => {
                connect.build_client()?.admin().forget_archive().await?;
                output::print_to_stderr("the cluster has no archive any more");
                Ok(())
            }
        }
    }
}

/// Prints what the leader knows about its archive, which needs no access to the store.
async fn print_leaders_summary(connect: &ConnectOptions, age: AgeFlags, format: Format) -> Result<(), Failure> {
    let failed = |why: &str| Failure::new(Status::Failed, output::escape_control_chars(&format!("the leader {why}")));
    let client = connect.build_client()?;
    // Without a node or a leader, exit with the same status as other commands.
    client
        .admin()
        .leader()
        .await
        .map_err(|error| Failure::from(error).with_context("without a URL, this needs a running cluster"))?;
    let status = leaders_archive_status(&client).await;
    let status = status.map_err(|why| failed(&format!("{why}; to read an archive directly, pass its URL")))?;
    let lag = status.lag_ms.map(Duration::from_millis);
    if format == Format::Json {
        output::print_json(&status)?;
    } else if !status.location.is_empty() {
        let location = output::escape_control_chars(&status.location);
        let format_age = |age: Option<Duration>| age.map_or("-".to_owned(), output::format_age);
        output::print_line(&format!("archive       {location}"))?;
        output::print_line(&format!("behind by     {}", format_age(lag)))?;
        output::print_line(&format!(
            "snapshot age  {}",
            format_age(status.snapshot_age_ms.map(Duration::from_millis))
        ))?;
        if status.ring_interval_ms.is_some() {
            output::print_line(&format!(
                "ring age      {}",
                format_age(status.ring_age_ms.map(Duration::from_millis))
            ))?;
        }
        let url = output::shell_quote(&status.location);
        output::print_to_stderr(&format!("To list what can be restored, run `muster archive status {url}`."));
    }
    let is_too_old = age.max_age.is_some_and(|limit| lag.is_none_or(|lag| lag > limit.0));
    match &status.error {
        Some(error) => Err(failed(error)),
        None if status.snapshot_age_ms.is_none() => Err(failed("knows of no complete snapshot")),
        None if is_too_old => {
            let lag = lag.map_or("an unknown time".to_owned(), output::format_age);
            Err(failed(&format!("has an archive that is behind by {lag}, which --max-age does not allow")))
        }
        None if age.max_age.is_some_and(|limit| status.ring_overdue_by() > Some(limit.0)) => {
            Err(failed("has an archive whose copy of the ring is overdue by more than --max-age allows"))
        }
        None => Ok(()),
    }
}

async fn take_snapshot(connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
    let client = connect.build_client()?;
    let after_index = client.admin().request_archive_snapshot().await?.after_index;
    let mut problem = None;
    let waiting = async {
        loop {
            let status = leaders_archive_status(&client).await;
            let error = status.as_ref().map_or_else(|error| Some(error.clone()), |status| status.error.clone());
            if let Some(error) = error.as_ref().filter(|error| problem.as_ref() != Some(*error)) {
                log::warn!("the leader {error}");
            }
            problem = error;
            match status {
                Ok(status) if status.snapshot_index > Some(after_index) => return status,
                Ok(_) | Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    };
    let Ok(status) = timeout(connect.timeout_or(SNAPSHOT_TIMEOUT), waiting).await else {
        return Err(Failure::new(Status::ConditionNotMet, "the snapshot is not complete yet; the leader keeps trying"));
    };
    if status.is_ring_incomplete {
        let message = "the snapshot has /kv, but may lack writes to the ring, because some slots have no quorum; run `muster doctor`";
        return Err(Failure::new(Status::ConditionNotMet, message));
    }
    Ok(match format {
        Format::Json => output::print_json(&status),
        Format::Plain | Format::Table => {
            output::print_line(&format!("the archive {} has a new snapshot of all data", status.location))
        }
    }?)
}

/// Asks any node for the leader's status, because this command may be able to reach only one forwarded port.
async fn leaders_archive_status(client: &Client) -> Result<ArchiveStatus, String> {
    let statuses = client.admin().cluster_health().await.map_err(|error| format!("cannot be asked: {error}"))?.statuses;
    let leader = statuses.into_iter().filter(|status| status.leader == Some(status.id)).max_by_key(|it| it.term);
    leader.ok_or("is not known")?.archive.ok_or_else(|| "runs without --archive".to_owned())
}
