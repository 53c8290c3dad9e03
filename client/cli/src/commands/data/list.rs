//! `muster list`

use std::num::NonZeroUsize;

use clap::Args;
use muster_client::Client;
use muster_client::api::Key;
use muster_client::api::kv::{Item, MAX_PAGE, Value};
use muster_client::http::Entry;
use muster_common::flags::parse_positive_count;

use crate::commands::data::history::ReadRevisionArgs;
use crate::failure::Failure;
use crate::output::{self, Format};

/// List keys and values, in byte order of the keys
///
/// The client fetches pages of up to 1,000 keys. Together they are one consistent snapshot.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster list
  muster list config/ --keys
  muster list config/ --delimiter /       one level, like a directory
  muster list -o json | jq -r .key

Tables shorten long values. Tables and plain text escape control characters. JSON has one line
for each key, with the exact value in base64, and with `text` if it is UTF-8. The line of a
common prefix has only the field `prefix`.")]
pub(crate) struct List {
    /// List only keys that start with this prefix
    #[arg(default_value = "", hide_default_value = true, value_parser = crate::key_parser())]
    prefix: Key,

    /// An alternative to the PREFIX argument, for consistency with `del` and `watch`
    #[arg(long = "prefix", value_name = "PREFIX", conflicts_with = "prefix", value_parser = crate::key_parser())]
    prefix_flag: Option<Key>,

    #[command(flatten)]
    as_of: ReadRevisionArgs,

    /// List one level: replace the keys that contain TEXT after the prefix with their common prefix
    #[arg(long, value_name = "TEXT", value_parser = crate::key_parser())]
    delimiter: Option<Key>,

    /// Omit the values
    #[arg(long)]
    keys: bool,

    /// Stop after N keys
    #[arg(long, value_name = "N", value_parser = parse_positive_count::<NonZeroUsize>)]
    limit: Option<NonZeroUsize>,

    /// Confirm with a quorum that the listing is up to date
    #[arg(long)]
    linearizable: bool,
}

impl List {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let mut is_unmatched_pattern = self.prefix_flag.as_ref().unwrap_or(&self.prefix).as_bytes().contains(&b'*');
        let mut left = self.limit.map_or(usize::MAX, NonZeroUsize::get);
        let mut list = client.list(self.prefix_flag.unwrap_or(self.prefix)).page_size(left.clamp(1, MAX_PAGE));
        let revision = self.as_of.resolve_revision(client).await?;
        if let Some(revision) = revision {
            list = list.revision(revision);
        }
        if let Some(delimiter) = self.delimiter {
            list = list.delimiter(delimiter);
        }
        if self.keys {
            list = list.keys_only();
        }
        if self.linearizable {
            list = list.linearizable();
        }
        let mut pages = list.await?;
        let mut first = true;
        while left > 0 {
            let mut page = match pages.next_page().await {
                Ok(Some(page)) => page,
                Ok(None) => break,
                Err(error) => return Err(Failure::from(error).with_context("the listing is incomplete")),
            };
            page.truncate(left);
            left -= page.len();
            print_page(&page, self.keys, format, first)?;
            first = false;
            is_unmatched_pattern &= page.is_empty();
        }
        if is_unmatched_pattern {
            output::print_to_stderr("No keys found. `*` is not a wildcard: pass only the prefix before it.");
        }
        Ok(())
    }
}

fn print_page(page: &[Entry], keys: bool, format: Format, first: bool) -> std::io::Result<()> {
    let key = |entry: &Entry| output::escape_bytes(entry.key.as_bytes());
    let revision = |entry: &Entry| if entry.is_prefix { "-".to_owned() } else { entry.modify_revision.to_string() };
    let preview = |entry: &Entry| {
        if entry.is_prefix { "(prefix)".to_owned() } else { output::format_value_preview(&entry.value) }
    };
    match format {
        Format::Json => page.iter().try_for_each(|entry| {
            if entry.is_prefix {
                return output::print_json(&serde_json::json!({ "prefix": entry.key }));
            }
            let item = Item {
                key: entry.key.clone(),
                value: (!keys).then(|| Value(entry.value.clone())),
                text: entry.text().ok().filter(|_| !keys).map(str::to_owned),
                content_type: entry.content_type.clone(),
                version: entry.version,
                lease: entry.lease,
                create_revision: entry.create_revision,
                modify_revision: entry.modify_revision,
            };
            output::print_json(&item)
        }),
        Format::Plain if keys => page.iter().try_for_each(|entry| output::print_line(&key(entry))),
        Format::Plain => page.iter().try_for_each(|entry| {
            output::print_line(&format!("{}\t{}", key(entry), output::escape_bytes(&entry.value)))
        }),
        Format::Table if page.is_empty() => Ok(()),
        Format::Table if keys => {
            let row = |entry: &Entry| [key(entry).into(), revision(entry).into()];
            output::print_table(["KEY", "REVISION"], &page.iter().map(row).collect::<Vec<_>>(), first)
        }
        Format::Table => {
            let row = |entry: &Entry| [key(entry).into(), revision(entry).into(), preview(entry).into()];
            output::print_table(["KEY", "REVISION", "VALUE"], &page.iter().map(row).collect::<Vec<_>>(), first)
        }
    }
}
