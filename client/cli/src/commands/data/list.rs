//! `muster list`

use std::num::NonZeroUsize;

use clap::Args;
use muster_client::api::Key;
use muster_client::api::kv::{Item, MAX_PAGE, Value};
use muster_client::{Client, Consistency, Entry, ReadInfo};
use muster_common::flags::parse_positive_count;
use serde::Serialize;

use crate::commands::data::past::ReadRevisionArgs;
use crate::connect::ConsistencyArgs;
use crate::failure::Failure;
use crate::output::{self, Cell, Format};

pub(super) const WILDCARD_HINT: &str = "No keys found. `*` is not a wildcard: pass only the prefix before it.";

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
for each key, with the exact value as `text`, or as `base64` if it is binary. The line of a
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

    /// Also show the time until each key expires. Plain output has it in the last column, in milliseconds
    #[arg(long)]
    with_ttl: bool,

    /// Stop after N keys
    #[arg(long, value_name = "N", value_parser = parse_positive_count::<NonZeroUsize>)]
    limit: Option<NonZeroUsize>,

    #[command(flatten)]
    pub(crate) consistency: ConsistencyArgs,
}

/// The optional columns of a listing.
#[derive(Clone, Copy)]
pub(super) struct Columns {
    pub(super) value: bool,
    pub(super) ttl: bool,
}

#[derive(Serialize)]
#[serde(untagged)]
enum JsonLine<'a> {
    Prefix { prefix: &'a Key },
    Key(Item),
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
        if self.with_ttl {
            list = list.with_ttl();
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
            if first && let Some(entry) = page.first() {
                warn_if_stale(client, entry.read);
            }
            print_page(&page, Columns { value: !self.keys, ttl: self.with_ttl }, format, first)?;
            first = false;
            is_unmatched_pattern &= page.is_empty();
        }
        if is_unmatched_pattern {
            output::print_to_stderr(WILDCARD_HINT);
        }
        Ok(())
    }
}

/// Converts an entry to the JSON of the HTTP API.
pub(super) fn to_item(entry: &Entry) -> Item {
    let Entry { key, value, content_type, create_revision, modify_revision, version, lease, ttl, .. } = entry.clone();
    let ttl_ms = ttl.map(|ttl| ttl.as_millis() as u64);
    Item { key, value: Some(Value(value)), content_type, create_revision, modify_revision, version, lease, ttl_ms }
}

/// Tells people about the result of a local read on a node that has lost its leader.
pub(super) fn warn_if_stale(client: &Client, read: ReadInfo) {
    if client.consistency() == Consistency::Local && read.leader.is_none() {
        let age =
            read.staleness.map_or("an unknown time".to_owned(), |age| format!("up to {}", output::format_age(age)));
        log::warn!("this node has no leader, so its copy may be stale by {age}");
    }
}

pub(super) fn print_page(page: &[Entry], columns: Columns, format: Format, first: bool) -> std::io::Result<()> {
    let key = |entry: &Entry| output::escape_bytes(entry.key.as_bytes());
    let revision = |entry: &Entry| if entry.is_prefix { "-".to_owned() } else { entry.modify_revision.to_string() };
    let preview = |entry: &Entry| {
        if entry.is_prefix { "(prefix)".to_owned() } else { output::format_value_preview(&entry.value) }
    };
    let ttl = |entry: &Entry| output::format_ttl(entry.ttl, format);
    match format {
        Format::Json => output::print_json_lines(page.iter().map(|entry| match entry.is_prefix {
            true => JsonLine::Prefix { prefix: &entry.key },
            false if columns.value => JsonLine::Key(to_item(entry)),
            false => JsonLine::Key(Item { value: None, ..to_item(entry) }),
        })),
        Format::Plain => output::print_lines(page.iter().map(|entry| {
            let value = columns.value.then(|| output::escape_bytes(&entry.value));
            Vec::from_iter([Some(key(entry)), value, columns.ttl.then(|| ttl(entry))].into_iter().flatten()).join("\t")
        })),
        Format::Table if page.is_empty() => Ok(()),
        Format::Table => match (columns.ttl, columns.value) {
            (false, false) => print_table(["KEY", "REVISION"], page, first, |it| [key(it), revision(it)]),
            (true, false) => {
                print_table(["KEY", "REVISION", "TTL"], page, first, |it| [key(it), revision(it), ttl(it)])
            }
            (false, true) => {
                print_table(["KEY", "REVISION", "VALUE"], page, first, |it| [key(it), revision(it), preview(it)])
            }
            (true, true) => print_table(["KEY", "REVISION", "TTL", "VALUE"], page, first, |it| {
                [key(it), revision(it), ttl(it), preview(it)]
            }),
        },
    }
}

fn print_table<const N: usize>(
    heading: [&str; N],
    page: &[Entry],
    first: bool,
    row: impl Fn(&Entry) -> [String; N],
) -> std::io::Result<()> {
    output::print_table(heading, &Vec::from_iter(page.iter().map(|entry| row(entry).map(Cell::from))), first)
}
