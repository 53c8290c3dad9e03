//! `muster get`

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use muster_client::Client;
use muster_client::api::Key;
use muster_client::api::lease::LeaseId;
use muster_client::api::quantity::Span;
use serde::Serialize;
use tokio::time::timeout;
use uuid::Uuid;

use crate::commands::data::history::ReadRevisionArgs;
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// How long to look for a missing key elsewhere. It is short, because a local read must not wait for a lost quorum.
const HINT_TIMEOUT: Duration = Duration::from_millis(500);

/// Read a key
///
/// Prints only the value, unchanged. Exits with 3 if the key is absent.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster get greeting
  muster get backup.tar > backup.tar
  muster get config/mode --linearizable
  muster get config/mode --revision 41
  muster get greeting -o json | jq .modify_revision

By default, any node responds from its own copy, which may be slightly stale.")]
pub(crate) struct Get {
    #[arg(value_parser = crate::key_parser())]
    key: Key,

    #[command(flatten)]
    as_of: ReadRevisionArgs,

    /// `etcdctl get` has a --prefix flag. This command accepts it only to print an error that points to `muster list`.
    #[arg(long, hide = true)]
    prefix: bool,

    /// Confirm with a quorum that there is no newer value
    #[arg(long, conflicts_with = "max_staleness")]
    linearizable: bool,

    /// Limit how stale the value may be, such as 500ms
    #[arg(long, value_name = "DURATION")]
    max_staleness: Option<Span>,
}

/// The result as JSON. `value` is in base64; `text` is present if the value is UTF-8.
#[derive(Serialize)]
struct EntryJson<'a> {
    key: &'a Key,
    value: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
    create_revision: u64,
    modify_revision: u64,
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<LeaseId>,
    /// The responding node, the revision that it had applied, and how stale that may be (`null` if unknown).
    node: Option<Uuid>,
    revision: u64,
    staleness_ms: Option<u128>,
}

impl Get {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        if self.prefix {
            return Err(Failure::new(
                Status::Usage,
                "`get` reads one key; `muster list PREFIX` reads all keys with a prefix",
            ));
        }
        let mut get = client.get(self.key.clone());
        let revision = self.as_of.resolve_revision(client).await?;
        if let Some(revision) = revision {
            get = get.revision(revision);
        }
        if self.linearizable {
            get = get.linearizable();
        }
        if let Some(Span(age)) = self.max_staleness {
            get = get.max_staleness(age);
        }
        let Some(entry) = get.await? else {
            let key = output::escape_bytes(self.key.as_bytes());
            let hint = match revision {
                Some(revision) => format!(" at revision {revision}"),
                None => self.hint_for_missing_key(client).await,
            };
            return Err(Failure::new(Status::NotFound, format!("key {key} not found{hint}")));
        };
        match format {
            Format::Json => output::print_json(&EntryJson {
                key: &entry.key,
                value: STANDARD.encode(&entry.value),
                text: std::str::from_utf8(&entry.value).ok(),
                content_type: entry.content_type.as_deref(),
                create_revision: entry.create_revision,
                modify_revision: entry.modify_revision,
                version: entry.version,
                lease: entry.lease,
                node: entry.read.node,
                revision: entry.read.revision,
                staleness_ms: entry.read.staleness.map(|behind| behind.as_millis()),
            })?,
            Format::Table | Format::Plain => output::print_bytes(&entry.value)?,
        }
        Ok(())
    }

    /// Returns the rest of the message "key KEY not found". It is empty if the key simply does not exist.
    async fn hint_for_missing_key(&self, client: &Client) -> String {
        let name = output::escape_bytes(self.key.as_bytes());
        if name.ends_with(['/', '*']) {
            let prefix = output::shell_quote(name.trim_end_matches('*'));
            return format!("; to read all keys with a prefix, run `muster list {prefix}`");
        }
        let is_absent =
            async { self.linearizable || matches!(client.get(self.key.clone()).linearizable().await, Ok(None)) };
        let is_in_ring = async {
            // A read would create the ring, so check first that it exists.
            let ring = client.ring();
            let Ok(key) = std::str::from_utf8(self.key.as_bytes()) else { return false };
            ring.layout().await.is_ok_and(|layout| layout.version > 0)
                && ring.get(key).await.is_ok_and(|entry| entry.value.is_some())
        };
        match tokio::join!(timeout(HINT_TIMEOUT, is_absent), timeout(HINT_TIMEOUT, is_in_ring)) {
            (_, Ok(true)) => {
                format!(" in /kv, but the ring has it; run `muster ring get {}`", output::shell_quote(&name))
            }
            (Ok(true), _) => String::new(),
            _ => " in this node's copy; use --linearizable to check with a quorum".to_owned(),
        }
    }
}
