//! `muster revert`
//!
//! [`selection`] finds the old state, [`differences`] compares it with the current one, [`preview`] shows the result, and
//! [`writes`] sends it in batches. `--change` writes one transaction instead.

mod differences;
mod preview;
mod selection;
mod writes;

use std::time::Instant;

use clap::{ArgGroup, Args};
use futures_util::{StreamExt, stream};
use muster_client::Client;
use muster_client::api::Key;
use serde_json::json;
use uuid::Uuid;

use self::differences::{Difference, Differences, MAX_BUFFERED_BYTES};
use self::preview::{Counts, Preview, SHOWN_KEYS, print_line_or_json};
use self::selection::Selection;
use self::writes::Writer;
use super::message::{MessageArg, Written};
use super::past::AsOf;
use crate::batch::KeyWrite;
use crate::commands::backups::export::MAX_CONCURRENT;
use crate::diff::{self, Action};
use crate::failure::{Failure, Status};
use crate::output::{self, Format};
use crate::{all_keys, batch, confirm};

/// Revert a key, or the keys with a prefix, to an earlier state
///
/// Shows a preview, asks for confirmation, and writes the old state as new revisions. It skips a key that has changed
/// since the preview, whose lease has ended, or that belongs to a lock. If it skips any keys, it lists them and exits
/// with 4. With --change, it reverts all keys of that revision or none.
///
/// Beyond the history, --key and --change use kept versions, and refuse if the old state of a key is unknown. There,
/// --change needs a rule that covers the whole prefix.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("keys").required(true))]
#[command(after_help = "Examples:
  muster revert config/ --to 10m
  muster revert --key config/mode --to 10m
  muster revert config/ --to 2026-12-29T09:30:00Z --dry-run
  muster revert config/ --to 4711 --only-missing --yes
  muster revert config/ --change 4712 -m 'broke the checkout'")]
pub(crate) struct Revert {
    /// A key of /kv, or a prefix. If it is both a key and the beginning of other keys, use --key or --prefix
    #[arg(value_name = "KEY_OR_PREFIX", value_parser = crate::key_parser(), group = "keys")]
    key_or_prefix: Option<Key>,

    /// Revert only this key
    #[arg(long, value_parser = crate::key_parser(), group = "keys")]
    key: Option<Key>,

    /// Revert the keys that start with this prefix, except for locks
    #[arg(long, value_parser = crate::key_parser(), group = "keys")]
    prefix: Option<Key>,

    /// Confirm that you want to revert every key. Required with an empty prefix
    #[arg(long)]
    all: bool,

    /// An age such as 10m, a time such as 2026-12-29T09:30:00Z, or a revision
    #[arg(long, value_name = "WHEN", required_unless_present = "change")]
    to: Option<AsOf>,

    /// Undo only this revision, in one transaction. If one of its keys has changed since, write nothing and exit with 4
    #[arg(long, value_name = "REVISION", conflicts_with_all = ["to", "only_missing"])]
    #[arg(value_parser = clap::value_parser!(u64).range(2..))]
    change: Option<u64>,

    /// Fail unless the cluster has this id. A revision means something else in another cluster
    #[arg(long, value_name = "ID")]
    cluster_id: Option<Uuid>,

    /// Only bring back keys that are missing now. Never change or delete a key
    #[arg(long)]
    only_missing: bool,

    #[command(flatten)]
    message: MessageArg,

    /// Print the values, which may be secrets, as diffs. By default, only a terminal gets them
    #[arg(long)]
    diff: bool,

    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,

    /// List all planned changes without applying them, and fail if the revert would be refused or skip keys
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
}

impl Revert {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let selection = self.selection()?;
        // Resolve the revision up front, so that the preview and the writes see the same differences.
        let current = client.revision_at(None).await?;
        if let Some(expected) = self.cluster_id.filter(|id| Some(*id) != client.cluster_id()) {
            let message = format!("this is not cluster {expected}, or it has been restored since; nothing was changed");
            return Err(Failure::new(Status::Failed, message));
        }
        let written = match &selection {
            Selection::Key(key) => Written::Key(key),
            Selection::Prefix(prefix) => Written::Prefix(prefix),
        };
        let message = self.message.check(client, &[written]).await?;
        match (self.change, self.to) {
            (Some(change), _) => self.undo_change(client, &selection, change, message, format).await,
            (None, Some(to)) => self.go_back(client, &selection, (to, current), message, format).await,
            (None, None) => Err(Failure::new(Status::Usage, "add --to or --change")),
        }
    }

    fn selection(&self) -> Result<Selection, Failure> {
        let prefix = self.prefix.as_ref().or(self.key_or_prefix.as_ref());
        all_keys::check_confirmed(prefix.is_some_and(|prefix| prefix.as_bytes().is_empty()), self.all, "revert")?;
        Ok(match prefix {
            Some(prefix) => Selection::Prefix(prefix.clone()),
            None => Selection::Key(self.key.clone().unwrap_or_default()),
        })
    }

    /// Reverts everything that has changed between `to` and the revision `current`.
    async fn go_back(
        &self,
        client: &Client,
        selection: &Selection,
        (to, current): (AsOf, u64),
        message: &str,
        format: Format,
    ) -> Result<(), Failure> {
        let (target, mut differences) = selection.differences_since(client, to, current, self.only_missing).await?;
        self.check_unambiguous(client, [target, current], &differences).await?;

        // Keep the target revision from being compacted while the user reads the preview.
        let paused_at = Instant::now();
        if !self.dry_run {
            selection.pause_retention(client).await?;
        }
        let heading = format!("from revision {current} back to revision {target}:");
        print_line_or_json(format, &heading, json!({ "from": current, "to": target }))?;
        let counts = self.print_preview(&mut differences, format).await?;
        let (total, skip) = (counts.total(), counts.of(Action::Skip));
        if self.dry_run {
            selection.check_permission(client).await.map_err(|error| batch::rehearsal_failure(error.into()))?;
            let skipped = format!("{} would be skipped", output::format_count(skip, "key", "keys"));
            return if skip == 0 { Ok(()) } else { Err(Failure::new(Status::ConditionNotMet, skipped)) };
        }
        // If every key has to be skipped, there is nothing to write, so stop here. But continue if the preview was too
        // short to list all skipped keys, because the writer prints each of them.
        if skip == total && skip <= SHOWN_KEYS {
            return fail_if_skipped(skip);
        }
        if !self.yes && skip < total {
            ask_for_confirmation(client).await?;
        }

        let skipped = Writer { client, selection, message, format, paused_at }.write_all(differences, total).await;
        let skipped = skipped.map_err(|failure| {
            failure.with_context(&format!("the revert is incomplete: repeat it with --to {target}"))
        })?;
        let reverted = total - skipped;
        let mut done =
            format!("reverted {}; --to {current} undoes that", output::format_count(reverted, "key", "keys"));
        if counts.leased > 0 {
            done += ", except for keys whose TTL or lease has ended";
        }
        print_line_or_json(format, &done, json!({ "reverted": reverted, "skipped": skipped }))?;
        fail_if_skipped(skipped)
    }

    /// Reverts the differences that one revision has made, in one transaction.
    async fn undo_change(
        &self,
        client: &Client,
        selection: &Selection,
        change: u64,
        message: &str,
        format: Format,
    ) -> Result<(), Failure> {
        let refuse = |status, why| Err(Failure::new(status, format!("{why}; nothing was changed")));
        let (mut differences, is_only_kept) = selection.differences_of(client, change).await?;
        if is_only_kept {
            output::print_to_stderr(&format!(
                "Revision {change} is older than the history, so this covers only the keys that have kept versions. Keys \
                 that always had a lease have none, and neither have keys that were deleted more than 30 days ago."
            ));
        }
        self.check_unambiguous(client, [change - 1, change], &differences).await?;
        let counts = self.print_preview(&mut differences, format).await?;
        if counts.total() == 0 && is_only_kept {
            return refuse(Status::Failed, "it is unknown what that revision changed, because no kept version has it");
        }
        if counts.total() == 0 {
            return refuse(Status::NotFound, "that revision changed none of these keys");
        }
        if counts.of(Action::Skip) > 0 {
            return refuse(Status::ConditionNotMet, "some keys of that revision cannot be reverted");
        }
        let (mut writes, mut bytes) = (Vec::new(), 0);
        while let Some(page) = differences.next_page().await? {
            bytes += page.iter().map(Difference::size_in_memory).sum::<usize>();
            if bytes > MAX_BUFFERED_BYTES {
                return Err(selection::too_large(change));
            }
            writes.extend(page.iter().map(Difference::to_write));
        }
        if !self.yes {
            // Find out now what the transaction would refuse, and not after the confirmation.
            batch::rehearse_transaction(client, writes.clone()).await.map_err(batch::transaction_failure)?;
            let conditions = writes.iter().filter_map(|write| write.condition.clone()).collect();
            if !batch::build_transaction(client, &[], conditions).await?.succeeded {
                return Err(explain_conflict(client, &writes, change).await);
            }
            if self.dry_run {
                return Ok(());
            }
            ask_for_confirmation(client).await?;
        }
        let transaction = batch::build_transaction(client, &writes, Vec::new()).message(message);
        let response = transaction.await.map_err(batch::transaction_failure)?;
        if !response.succeeded {
            return Err(explain_conflict(client, &writes, change).await);
        }
        let (reverted, revision) = (writes.len(), response.revision);
        let done =
            format!("reverted {}; --change {revision} undoes that", output::format_count(reverted, "key", "keys"));
        let mut json = json!({ "reverted": reverted, "skipped": 0, "revision": revision });
        if is_only_kept {
            json["kept_only"] = true.into();
        }
        print_line_or_json(format, &done, json)
    }

    /// Fails if the bare argument could mean either a key or a prefix.
    async fn check_unambiguous(
        &self,
        client: &Client,
        revisions: [u64; 2],
        differences: &Differences,
    ) -> Result<(), Failure> {
        let Some(name) = self.key_or_prefix.as_ref().filter(|name| !name.as_bytes().is_empty()) else { return Ok(()) };
        selection::check_unambiguous(client, name, revisions, differences).await
    }

    async fn print_preview(&self, differences: &mut Differences, format: Format) -> Result<Counts, Failure> {
        differences.fill_buffer().await?;
        let preview = Preview {
            format,
            lists_all: self.dry_run,
            shows_values: diff::shows_values(self.diff, format),
            suggests_only_missing: self.change.is_none(),
        };
        preview.print(differences).await
    }
}

/// Names the first of the keys that has been written since `change`.
async fn explain_conflict(client: &Client, writes: &[KeyWrite], change: u64) -> Failure {
    let mut which = String::new();
    let lookups = writes.iter().map(|write| client.history_with_limit(write.key.clone(), None, 1));
    let mut histories = std::pin::pin!(stream::iter(lookups).buffered(MAX_CONCURRENT));
    while let Some(Ok(history)) = histories.next().await {
        if let Some(event) = history.events.first().filter(|event| event.revision() > change) {
            let author = event.author.as_deref().unwrap_or("an unknown author");
            which = format!(": {:?} by {author}, at revision {}", event.item.key, event.revision());
            break;
        }
    }
    let message = format!("one of these keys has been written again since that revision{which}; nothing was changed");
    Failure::new(Status::ConditionNotMet, message)
}

fn fail_if_skipped(skipped: usize) -> Result<(), Failure> {
    match skipped {
        0 => Ok(()),
        _ => Err(Failure::new(
            Status::ConditionNotMet,
            output::format_count(skipped, "key was skipped", "keys were skipped"),
        )),
    }
}

async fn ask_for_confirmation(client: &Client) -> Result<(), Failure> {
    confirm::ask(client, "Revert these keys?", "no key was changed").await
}
