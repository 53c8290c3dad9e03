//! `muster del`

use std::time::Duration;

use clap::Args;
use futures_util::TryStreamExt;
use muster_client::api::Key;
use muster_client::api::kv::MAX_PAGE;
use muster_client::api::txn::Operation;
use muster_client::{Client, Consistency, Error};
use uuid::Uuid;

use super::list::WILDCARD_HINT;
use super::message::{MessageArg, Written};
use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status};
use crate::output::{self, Format};
use crate::{all_keys, batch};

/// The default timeout for deleting a prefix, which takes a few seconds per million keys.
const PREFIX_TIMEOUT: Duration = Duration::from_secs(60);

/// Delete a key, or all keys with a prefix
///
/// Exits with 3 if the key does not exist. A prefix is deleted atomically: readers see all of its keys or none.
/// `muster revert` brings them back, except for keys with a TTL.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster del greeting
  muster del config/mode --if-revision 41
  muster del --prefix sessions/
  muster del --prefix '' --all          every key in the cluster")]
pub(crate) struct Del {
    #[arg(required_unless_present_any = ["prefix", "all"], conflicts_with_all = ["prefix", "all"])]
    #[arg(value_parser = crate::key_parser())]
    key: Option<Key>,

    /// Delete only if the key was last modified at this revision; otherwise exit with 4
    #[arg(long, value_name = "REVISION", conflicts_with = "prefix")]
    if_revision: Option<u64>,

    /// Delete all keys that start with this prefix. The default of --timeout is then 1m
    #[arg(long, value_name = "PREFIX", value_parser = crate::key_parser())]
    prefix: Option<Key>,

    /// Confirm that you want to delete every key. Required with an empty prefix
    #[arg(long)]
    all: bool,

    /// Only list the keys that --prefix would delete, and fail if the delete would be refused
    #[arg(long, conflicts_with = "key")]
    dry_run: bool,

    #[command(flatten)]
    message: MessageArg,
}

impl Del {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let Some(key) = self.key else { return delete_prefix(connect, self, format).await };
        let client = connect.build_client()?;
        let message = self.message.check(&client, &[Written::Key(&key)]).await?;
        // An idempotency key is cheaper than opening a session for a single write.
        let mut delete = client.delete(key).message(message).idempotency_key(Uuid::new_v4());
        if let Some(revision) = self.if_revision {
            delete = delete.if_revision(revision);
        }
        let done = delete.await?;
        let key = output::escape_bytes(done.key.as_bytes());
        match format {
            Format::Json => output::print_json(&done)?,
            Format::Plain if done.existed => output::print_line(&done.revision.to_string())?,
            Format::Table if done.existed => {
                output::print_line(&format!("deleted {key} at revision {}", done.revision))?
            }
            Format::Table | Format::Plain => {}
        }
        if done.existed { Ok(()) } else { Err(Failure::new(Status::NotFound, format!("key {key} not found"))) }
    }
}

async fn delete_prefix(connect: &ConnectOptions, flags: Del, format: Format) -> Result<(), Failure> {
    let Del { prefix, all, dry_run, message, .. } = flags;
    let Some(prefix) = prefix else {
        return Err(Failure::new(
            Status::Usage,
            "--all needs an empty prefix; nothing was deleted\n\
             To delete every key, write `muster del --prefix '' --all`.",
        ));
    };
    all_keys::check_confirmed(prefix.as_bytes().is_empty(), all, "delete")?;
    let (client, is_pattern) = (connect.build_client()?, prefix.as_bytes().contains(&b'*'));
    let message = message.check(&client, &[Written::Prefix(&prefix)]).await?;
    if dry_run {
        print_keys_to_delete(&client, prefix.clone(), format).await?;
        let rehearsal = batch::rehearse_operation(&client, Operation::DeletePrefix { prefix, all }).await;
        return rehearsal.map_err(|error| batch::rehearsal_failure(error.into()));
    }
    let delete = if all { client.delete_all() } else { client.delete_prefix(prefix) };
    // Report a wrong endpoint after the usual timeout, not after the long one.
    if let Err(error @ Error::NoResponse { .. }) = client.admin().members().await {
        return Err(error.into());
    }
    let done =
        delete.message(message).timeout(connect.timeout_or(PREFIX_TIMEOUT)).idempotency_key(Uuid::new_v4()).await?;
    if is_pattern && done.deleted == 0 {
        output::print_to_stderr(WILDCARD_HINT);
    }
    match format {
        Format::Json => output::print_json(&done)?,
        Format::Plain => output::print_line(&done.deleted.to_string())?,
        Format::Table => {
            let keys = usize::try_from(done.deleted).unwrap_or(usize::MAX);
            output::print_line(&format!(
                "deleted {} at revision {}",
                output::format_count(keys, "key", "keys"),
                done.revision
            ))?;
        }
    }
    Ok(())
}

async fn print_keys_to_delete(client: &Client, prefix: Key, format: Format) -> Result<(), Failure> {
    let is_pattern = prefix.as_bytes().contains(&b'*');
    let mut keys = client.list(prefix).keys_only().consistency(Consistency::Linearizable).page_size(MAX_PAGE).await?;
    let mut count = 0;
    while let Some(entry) = keys.try_next().await? {
        count += 1;
        match format {
            Format::Json => output::print_json(&serde_json::json!({ "key": entry.key }))?,
            Format::Table | Format::Plain => output::print_line(&output::escape_bytes(entry.key.as_bytes()))?,
        }
    }
    if is_pattern && count == 0 {
        output::print_to_stderr(WILDCARD_HINT);
    }
    if format == Format::Table {
        output::print_line(&format!(
            "would delete {}; nothing was changed",
            output::format_count(count, "key", "keys")
        ))?;
    }
    Ok(())
}
