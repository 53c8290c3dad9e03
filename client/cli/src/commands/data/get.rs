//! `muster get`

use std::time::Duration;

use clap::Args;
use muster_client::api::Key;
use muster_client::api::kv::Item;
use muster_client::api::quantity::Span;
use muster_client::{Client, Consistency, Entry, Error};
use serde::Serialize;
use tokio::time::timeout;
use uuid::Uuid;

use crate::commands::data::list::{Columns, print_page, to_item, warn_if_stale};
use crate::commands::data::past::{self, AsOf, ReadRevisionArgs};
use crate::connect::ConsistencyArgs;
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// How long to look for a missing key elsewhere. It is short, because a local read must not wait for a lost quorum.
const HINT_TIMEOUT: Duration = Duration::from_millis(500);

/// Read a key
///
/// Prints only the value, unchanged. Exits with 3 if the key is absent. --revision and --time also read kept versions.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster get greeting
  muster get backup.tar > backup.tar
  muster get config/mode --consistency local     works without a quorum
  muster get config/mode --revision 41
  muster get greeting -o json | jq .modify_revision")]
pub(crate) struct Get {
    #[arg(value_parser = crate::key_parser())]
    key: Key,

    #[command(flatten)]
    as_of: ReadRevisionArgs,

    /// Also show the time until the key expires, in a row as `muster list` prints it
    #[arg(long)]
    with_ttl: bool,

    /// `etcdctl get` has a --prefix flag. This command accepts it only to print an error that points to `muster list`.
    #[arg(long, hide = true)]
    prefix: bool,

    #[command(flatten)]
    pub(crate) consistency: ConsistencyArgs,

    /// Read a node's own copy if it is at most this stale, such as 500ms
    #[arg(long, value_name = "DURATION")]
    max_staleness: Option<Span>,
}

/// The result as JSON.
#[derive(Serialize)]
struct EntryJson {
    #[serde(flatten)]
    item: Item,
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
        let (revision, entry) = match (self.read(client).await, self.as_of.as_of()) {
            (Err(error), Some(as_of)) if as_of.may_be_beyond_history(&error) => {
                return self.print_kept_version(client, as_of, &error, format).await;
            }
            (read, _) => read?,
        };
        let Some(entry) = entry else {
            let key = output::escape_bytes(self.key.as_bytes());
            let hint = match revision {
                Some(revision) => format!(" at revision {revision}"),
                None => self.hint_for_missing_key(client).await,
            };
            return Err(Failure::new(Status::NotFound, format!("key {key} not found{hint}")));
        };
        warn_if_stale(client, entry.read);
        match format {
            Format::Json => output::print_json(&EntryJson {
                item: to_item(&entry),
                node: entry.read.node,
                revision: entry.read.revision,
                staleness_ms: entry.read.staleness.map(|behind| behind.as_millis()),
            })?,
            _ if self.with_ttl => print_page(&[entry], Columns { value: true, ttl: true }, format, true)?,
            Format::Table | Format::Plain => output::print_bytes(&entry.value)?,
        }
        Ok(())
    }

    /// Returns the revision that the flags ask for, and the key.
    async fn read(&self, client: &Client) -> Result<(Option<u64>, Option<Entry>), Error> {
        let mut get = client.get(self.key.clone());
        let revision = self.as_of.resolve_revision(client).await?;
        if let Some(revision) = revision {
            get = get.revision(revision);
        }
        if let Some(Span(age)) = self.max_staleness {
            get = get.max_staleness(age);
        }
        if self.with_ttl {
            get = get.with_ttl();
        }
        Ok((revision, get.await?))
    }

    async fn print_kept_version(
        &self,
        client: &Client,
        as_of: AsOf,
        cause: &Error,
        format: Format,
    ) -> Result<(), Failure> {
        if self.with_ttl {
            return Err(Failure::new(Status::Failed, format!("{cause}; to read a kept version, leave out --with-ttl")));
        }
        let (revision, item) = past::read_kept_version(client, &self.key, as_of, cause).await?;
        let Some(item) = item else {
            let key = output::escape_bytes(self.key.as_bytes());
            return Err(Failure::new(Status::NotFound, format!("key {key} not found at {as_of}")));
        };
        if let AsOf::Time(_) = as_of {
            output::print_to_stderr(&format!("reading at revision {revision}"));
        }
        Ok(match format {
            Format::Json => {
                output::print_json(&EntryJson { item, node: None, revision: client.revision(), staleness_ms: None })
            }
            Format::Table | Format::Plain => output::print_bytes(&item.value.unwrap_or_default().0),
        }?)
    }

    /// Returns the rest of the message "key KEY not found". It is empty if the key simply does not exist.
    async fn hint_for_missing_key(&self, client: &Client) -> String {
        if let Some(prefix) = super::quote_if_prefix(&self.key) {
            return format!("; to read all keys with a prefix, run `muster list {prefix}`");
        }
        let is_absent = async {
            (client.consistency() == Consistency::Linearizable && self.max_staleness.is_none())
                || matches!(client.get(&self.key).consistency(Consistency::Linearizable).await, Ok(None))
        };
        let is_in_ring = async {
            // A read would create the ring, so check first that it exists.
            let ring = client.ring();
            let Ok(key) = std::str::from_utf8(self.key.as_bytes()) else { return false };
            ring.layout().await.is_ok_and(|layout| layout.version > 0)
                && ring.get(key).await.is_ok_and(|entry| entry.value.is_some())
        };
        match tokio::join!(timeout(HINT_TIMEOUT, is_absent), timeout(HINT_TIMEOUT, is_in_ring)) {
            (_, Ok(true)) => {
                format!(" in /kv, but the ring has it; run `muster ring get {}`", output::shell_quote(&self.key))
            }
            (Ok(true), _) => String::new(),
            _ => " in this node's copy, which may be stale".to_owned(),
        }
    }
}
