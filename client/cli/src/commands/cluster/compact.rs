//! `muster cluster compact`

use std::io::{self, IsTerminal};

use clap::Args;
use muster_client::Client;
use muster_client::api::kv::CompactResponse;

use crate::commands::data::message::fetch_rules;
use crate::confirm;
use crate::failure::Failure;
use crate::output::{self, Format};

/// Drop the history before a revision
///
/// Current keys are not affected. Old values are hidden, but not erased from the disks, so rotate a leaked secret.
/// Kept versions stay readable until `muster cluster purge-versions`. The cluster also compacts automatically: see
/// history-keep and history-size in `muster cluster config`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster cluster compact 4100
  muster cluster compact --all")]
pub(crate) struct Compact {
    /// The oldest revision to keep
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    revision: Option<u64>,

    /// Keep only the latest revision. On a terminal, this asks for confirmation
    #[arg(long)]
    all: bool,

    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

impl Compact {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let revision = match self.revision {
            Some(revision) => revision,
            None => client.txn().await?.revision,
        };
        // A script cannot answer a prompt, so its --all counts as consent.
        if self.all && !self.yes && io::stdin().is_terminal() {
            let question = "Drop the history of all keys? Only kept versions can then be read or reverted.";
            confirm::ask(client, question, "the history was not changed").await?;
        }
        let oldest_revision = client.admin().compact(revision).await?;
        let kept_prefixes = match fetch_rules(client).await {
            Ok(rules) => Vec::from_iter(rules.rules.into_iter().map(|rule| rule.prefix)),
            Err(error) => {
                output::print_to_stderr(&format!("cannot tell whether kept versions are still readable: {error}"));
                Vec::new()
            }
        };
        let prefixes = Vec::from_iter(kept_prefixes.iter().map(|prefix| format!("{prefix:?}"))).join(", ");
        match format {
            Format::Json => output::print_json(&CompactResponse { oldest_revision, kept_prefixes })?,
            Format::Plain => output::print_line(&oldest_revision.to_string())?,
            Format::Table => output::print_line(&format!("the history begins at revision {oldest_revision}"))?,
        }
        if !prefixes.is_empty() {
            output::print_to_stderr(&format!(
                "Old values under {prefixes} are still readable as kept versions. To forget those of a key, run \
                 `muster cluster purge-versions KEY`."
            ));
        }
        Ok(())
    }
}
