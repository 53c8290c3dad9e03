//! `muster ring` and `muster status ring`: the ring keyspace and its layout.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::time::Duration;

use clap::{Args, Subcommand};
use muster_client::api::kv::{Value, text_or_base64};
use muster_client::api::quantity::Span;
use muster_client::api::ring::{KeyOwners, Ring as Layout, RingNode};
use muster_client::{Client, RingClient, RingConsistency, RingContext, RingEntry, RingWrite};
use muster_common::settings::{Text, context};
use muster_doctor::views;
use muster_doctor::words::describe_tombstones;
use serde::Serialize;

use crate::commands::data::put;
use crate::failure::{Failure, Status};
use crate::node;
use crate::output::{self, Cell, Format, TextStyle};
use crate::survey::query_all_nodes;

/// Read and write the ring keyspace
///
/// The ring is meant for large numbers of independent keys. Each key is stored on three nodes, without a leader.
/// `muster status ring` shows how much each node owns.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster ring put cart/7 apple
  muster ring get cart/7
  muster ring list cart/
  muster ring owners cart/7")]
pub(crate) struct Ring {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Get(Get),
    Put(Put),
    #[command(visible_alias = "delete")]
    Del(Del),
    List(List),
    /// Show which nodes own a key, and which of them lack its latest write
    Owners {
        key: String,
    },
}

/// Read a key of the ring
///
/// Prints only the value, unchanged. Exits with 3 if the key is absent. If clients have written the key at the same
/// time, this prints the latest value and says on standard error that there are others.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster ring get cart/7
  muster ring get cart/7 --siblings
  muster ring get cart/7 -o json | jq -r .context")]
struct Get {
    key: String,

    /// Show all concurrent writes, the latest first
    #[arg(long)]
    siblings: bool,

    /// Also show the time until the value expires, in a row as `muster ring list --with-values` prints it
    #[arg(long, conflicts_with = "siblings")]
    with_ttl: bool,

    /// How many owners of the key must respond: one, quorum (a majority), all, or a number. With less than a majority,
    /// recent writes may be missing
    #[arg(long, value_name = "OWNERS", default_value = "quorum", value_parser = parse_consistency)]
    consistency: RingConsistency,
}

/// Write a key of the ring
///
/// Returns once a majority of the key's owners has the value on disk. The other owners receive it a little later.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster ring put cart/7 apple
  muster ring put photo.jpg < photo.jpg
  muster ring put session/41 alice --ttl 30m

To change a value without losing what others write meanwhile:
  context=$(muster ring get cart/7 -o json | jq -r .context)
  muster ring put cart/7 'apple, pear' --context $context")]
struct Put {
    /// 1 to 1,024 bytes of UTF-8. Slashes have no special meaning
    key: String,

    /// The value. If it is absent, or `-` without `--` before it, the value is read from standard input
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,

    /// The value's media type, such as application/json. Readers receive it as the Content-Type
    #[arg(long, value_name = "TYPE")]
    content_type: Option<Text>,

    /// Let the value expire this long after the write, such as 30m
    #[arg(long, value_name = "DURATION")]
    ttl: Option<Span>,

    #[command(flatten)]
    options: WriteOptions,
}

/// Delete a key of the ring
///
/// Returns once a majority of the key's owners has the delete on disk. Succeeds also if the key is absent.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster ring del cart/7")]
struct Del {
    key: String,

    #[command(flatten)]
    options: WriteOptions,
}

/// List the keys of the ring, in byte order
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster ring list
  muster ring list cart/
  muster ring list cart/ --with-values -o json

Exits with 5 if the owners of some keys do not respond. Those keys may be missing from the list.")]
struct List {
    /// List only keys that start with this prefix
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,

    /// Also show each key's latest value, and the time until it expires. Plain output has that time in milliseconds
    #[arg(long)]
    with_values: bool,
}

#[derive(Debug, Args)]
struct WriteOptions {
    /// Replace only the values that were read with this context; `none` replaces nothing. Without it, all are replaced
    ///
    /// To use a context of `muster login` too, put its --context before `ring`.
    #[arg(long, value_parser = parse_context)]
    context: Option<RingContext>,

    /// Has the id of the global `--context`, so that clap does not add a second flag of that name to these commands.
    #[arg(long, hide = true)]
    saved_context: Option<String>,

    /// How many owners of the key must have the write on disk: one, quorum (a majority), all, or a number
    #[arg(long, value_name = "OWNERS", default_value = "quorum", value_parser = parse_consistency)]
    consistency: RingConsistency,
}

fn parse_consistency(text: &str) -> Result<RingConsistency, String> {
    match text {
        "one" => Ok(RingConsistency::One),
        "quorum" => Ok(RingConsistency::Quorum),
        "all" => Ok(RingConsistency::All),
        _ => text.parse().map(RingConsistency::Count).map_err(|_| "expected one, quorum, all or a number".to_owned()),
    }
}

impl Ring {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let ring = client.ring();
        match self.action {
            Action::Owners { key } => print_owners(&ring, key, format).await,
            Action::Get(get) => get.run(&ring, format).await,
            Action::List(List { prefix, with_values: false }) => print_keys(&ring, &prefix, format).await,
            Action::List(List { prefix, with_values: true }) => print_keys_and_values(&ring, prefix, format).await,
            Action::Put(Put { key, value, content_type, ttl, options }) => {
                let mut write = ring.put(&key, put::read_value_from_arg_or_stdin(value, "muster ring put")?);
                if let Some(content_type) = content_type {
                    write = write.content_type(content_type.0);
                }
                if let Some(Span(ttl)) = ttl {
                    write = write.ttl(ttl);
                }
                options.send_and_print(write, "stored", &key, format).await
            }
            Action::Del(Del { key, options }) => {
                options.send_and_print(ring.delete(&key), "deleted", &key, format).await
            }
        }
    }
}

pub(crate) async fn print_layout(client: &Client, format: Format) -> Result<(), Failure> {
    let known = client.ring().layout_with_repair().await?;
    let mut layout = views::merge_ring_reports(&query_all_nodes(client, []).await).unwrap_or_else(|| known.clone());
    for node in &mut layout.nodes {
        node.repair = known.nodes.iter().find(|asked| asked.id == node.id).and_then(|asked| asked.repair);
    }
    match format {
        Format::Json => output::print_json(&layout)?,
        Format::Plain => {
            for node in layout.nodes {
                let id = node.id.to_string();
                let slots = node.slots.to_string();
                let target = node.target.to_string();
                output::print_tab_separated([
                    node.name,
                    id,
                    liveness_label(node.alive).to_owned(),
                    slots,
                    target,
                    node.zone,
                ])?;
            }
        }
        Format::Table if layout.version == 0 => output::print_line(NO_RING)?,
        Format::Table => {
            output::print_line(&format_ring_summary(&layout))?;
            let all: usize = layout.nodes.iter().map(|node| node.slots).sum();
            let rows: Vec<_> = layout.nodes.iter().map(|node| node_row(node, all)).collect();
            let heading = [
                "NAME",
                "ID",
                "ZONE",
                "STATE",
                "SLOTS",
                "SHARE",
                "STILL TO MOVE",
                "KEYS",
                "REPAIRED",
                "HINTS",
                "COMPARED",
            ];
            output::print_table(heading, &rows, true)?;
            if let Some(zones) = format_small_zones_warning(&layout) {
                output::print_line(&zones)?;
            }
            if let Some(kept) = &layout.kept_deletes {
                output::print_line(&output::escape_bytes(describe_tombstones(kept).as_bytes()))?;
            }
        }
    }
    Ok(())
}

fn node_row(node: &RingNode, all: usize) -> [Cell; 11] {
    let name = output::escape_bytes(node.name.as_bytes());
    let share = format!("{:.1} %", 100.0 * node.slots as f64 / all.max(1) as f64);
    let moves = match node.target.checked_sub(node.slots) {
        Some(0) => "-".to_owned(),
        Some(more) => format!("receives {more}"),
        None => format!("gives away {}", node.slots - node.target),
    };
    let tone = if node.alive { TextStyle::Good } else { TextStyle::Bad };
    let state = Cell::new(liveness_label(node.alive), tone);
    let id = node::format_short_id(node.id);
    let slots = node.slots.to_string();
    let zone = if node.zone.is_empty() { "-".to_owned() } else { output::escape_bytes(node.zone.as_bytes()) };
    let [keys, repaired, hints, compared] = repair_columns(node).map(Cell::from);
    [
        name.into(),
        id.into(),
        zone.into(),
        state,
        slots.into(),
        share.into(),
        moves.into(),
        keys,
        repaired,
        hints,
        compared,
    ]
}

fn repair_columns(node: &RingNode) -> [String; 4] {
    let Some(repair) = node.repair else { return ["-"; 4].map(str::to_owned) };
    let compared = repair.compared_ms.map(|age| format!("{} ago", output::format_age(Duration::from_millis(age))));
    let compared = compared.unwrap_or_else(|| "not yet".to_owned());
    let keys = repair.keys.map_or_else(|| "counting".to_owned(), |keys| keys.to_string());
    [keys, repair.repaired.to_string(), repair.hints.to_string(), compared]
}

fn liveness_label(is_up: bool) -> &'static str {
    if is_up { "up" } else { "down" }
}

/// Summarizes the ring in one line. The ring must already exist.
pub(crate) fn format_ring_summary(ring: &Layout) -> String {
    let copies = output::format_count(
        ring.copies.min(ring.nodes.iter().filter(|node| node.target > 0).count()),
        "copy",
        "copies",
    );
    let moves = match ring.moving + ring.waiting {
        0 => String::new(),
        slots => format!("; {} still to move", output::format_count(slots, "slot is", "slots are")),
    };
    let failures = match (ring.unavailable, ring.failures_tolerated) {
        (0, failures) => format!("{} tolerated now", output::format_count(failures, "failure", "failures")),
        (slots, _) => format!("{} too few live owners", output::format_count(slots, "slot has", "slots have")),
    };
    format!("the ring has {} slots with {copies} each{moves}; {failures}", ring.slots)
}

/// Returns a warning that names the zones with too few nodes, or `None` if there are no such zones. A zone has too few
/// nodes if a node in it must own over 10 % more slots than the average node.
pub(crate) fn format_small_zones_warning(ring: &Layout) -> Option<String> {
    let owners: Vec<&RingNode> = ring.nodes.iter().filter(|node| node.target > 0).collect();
    let average = owners.iter().map(|node| node.target).sum::<usize>() / owners.len().max(1);
    // Tolerate at least two extra slots, which rounding alone can cause.
    let is_small = |node: &&&RingNode| node.target > average + (average / 10).max(2);
    // A node without a zone counts as a zone of its own.
    let zone = |node: &&RingNode| if node.zone.is_empty() { node.name.clone() } else { node.zone.clone() };
    let small: BTreeSet<String> = owners.iter().filter(is_small).map(zone).collect();
    let names = output::escape_bytes(Vec::from_iter(small).join(", ").as_bytes());
    (!names.is_empty()).then(|| {
        format!("zones with few nodes: {names}. These nodes own more, because each key is in as many zones as possible")
    })
}

const NO_RING: &str = "the ring has not been created yet; the first request for a ring key creates it";

async fn print_owners(ring: &RingClient, key: String, format: Format) -> Result<(), Failure> {
    // Fail early if the ring does not exist yet. Otherwise the client would wait for it until the timeout.
    if ring.layout().await?.version == 0 {
        return Err(Failure::new(Status::NotFound, NO_RING));
    }
    let found = ring.owners(key).await?;
    match format {
        Format::Json => output::print_json(&found)?,
        Format::Plain => {
            let names = |names: Vec<String>| if names.is_empty() { "-".to_owned() } else { names.join(",") };
            let KeyOwners { slot, owners, next, behind, silent, .. } = found;
            output::print_tab_separated([slot.to_string(), names(owners), names(next), names(behind), names(silent)])?;
        }
        Format::Table => {
            let names = |names: &[String]| output::escape_bytes(names.join(", ").as_bytes());
            let more = [
                ("moving to", &found.next),
                ("the latest write is still missing on", &found.behind),
                ("no response from", &found.silent),
            ];
            let more = more.iter().filter(|(_, nodes)| !nodes.is_empty());
            let more: String = more.map(|(what, nodes)| format!("; {what} {}", names(nodes))).collect();
            output::print_line(&format!("{}{more}", names(&found.owners)))?;
        }
    }
    Ok(())
}

async fn print_keys(ring: &RingClient, prefix: &str, format: Format) -> Result<(), Failure> {
    let mut after = None::<String>;
    let mut is_complete = true;
    loop {
        let page = ring.partial_keys(prefix, after.as_deref()).await?;
        is_complete &= page.complete;
        match format {
            Format::Json => output::print_json_lines(page.keys.iter().map(|key| serde_json::json!({ "key": key })))?,
            Format::Plain | Format::Table => {
                output::print_lines(page.keys.iter().map(|key| output::escape_bytes(key.as_bytes())))?;
            }
        }
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    if !is_complete {
        return Err(Failure::new(
            Status::Unavailable,
            "the list may be incomplete, because some key owners did not respond",
        ));
    }
    Ok(())
}

async fn print_keys_and_values(ring: &RingClient, prefix: String, format: Format) -> Result<(), Failure> {
    let mut next = Some(ring.list(prefix));
    let mut first = true;
    while let Some(request) = next {
        let page = request.await.map_err(|error| Failure::from(error).with_context("the listing is incomplete"))?;
        print_entries(&page.entries, format, first)?;
        first &= page.entries.is_empty();
        next = page.next;
    }
    Ok(())
}

/// Prints keys with their values and TTLs. A table gets its heading only if `first` is set.
fn print_entries(entries: &[RingEntry], format: Format, first: bool) -> io::Result<()> {
    let key = |entry: &RingEntry| output::escape_bytes(entry.key.as_bytes());
    let value = |entry: &RingEntry| entry.value.clone().unwrap_or_default();
    let ttl = |entry: &RingEntry| output::format_ttl(entry.ttl, format);
    match format {
        Format::Json => output::print_json_lines(entries.iter().map(RingEntryJson::from)),
        Format::Plain => output::print_lines(
            entries.iter().map(|entry| [key(entry), output::escape_bytes(&value(entry)), ttl(entry)].join("\t")),
        ),
        Format::Table => {
            let row = |entry| [key(entry), ttl(entry), output::format_value_preview(&value(entry))].map(Cell::from);
            let rows = Vec::from_iter(entries.iter().map(row));
            output::print_table(["KEY", "TTL", "VALUE"], &rows, first && !rows.is_empty())
        }
    }
}

/// A value as JSON.
#[derive(Serialize)]
struct RingEntryJson<'a> {
    key: &'a str,
    #[serde(flatten, with = "text_or_base64")]
    value: Option<Value>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    deleted: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u128>,
    siblings: usize,
    context: &'a str,
}

impl<'a> From<&'a RingEntry> for RingEntryJson<'a> {
    fn from(entry: &'a RingEntry) -> Self {
        Self {
            key: &entry.key,
            value: entry.value.clone().map(Value),
            deleted: entry.value.is_none(),
            content_type: entry.content_type.as_deref(),
            ttl_ms: entry.ttl.map(|ttl| ttl.as_millis()),
            siblings: entry.siblings,
            context: entry.context.as_str(),
        }
    }
}

impl Get {
    async fn run(self, ring: &RingClient, format: Format) -> Result<(), Failure> {
        let mut get = ring.get(&self.key).consistency(self.consistency);
        if self.with_ttl {
            get = get.with_ttl();
        }
        let entries = if self.siblings { get.siblings().await? } else { vec![get.await?] };
        let present = entries.iter().find_map(|entry| entry.value.as_ref());
        match present {
            // JSON output includes an absent key too, because its context is needed for the next write.
            _ if format == Format::Json => print_siblings(&entries, format)?,
            Some(_) if self.siblings => print_siblings(&entries, format)?,
            Some(_) if self.with_ttl => print_entries(&entries, format, true)?,
            Some(value) => output::print_bytes(value)?,
            None => {}
        }
        if !self.siblings
            && let [entry] = &entries[..]
        {
            warn_about_siblings(&entry.key, entry.siblings);
        }
        if present.is_none() {
            let key = output::escape_bytes(self.key.as_bytes());
            return Err(Failure::new(Status::NotFound, format!("key {key} not found")));
        }
        Ok(())
    }
}

/// Shows a key's concurrent writes.
fn print_siblings(entries: &[RingEntry], format: Format) -> io::Result<()> {
    let write = |entry: &RingEntry| if entry.value.is_some() { "put" } else { "delete" };
    let content_type =
        |entry: &RingEntry| output::escape_bytes(entry.content_type.as_deref().unwrap_or("-").as_bytes());
    let value = |entry: &RingEntry| entry.value.clone().unwrap_or_default();
    match format {
        Format::Json => entries.iter().try_for_each(|entry| output::print_json(&RingEntryJson::from(entry))),
        Format::Plain => entries.iter().try_for_each(|entry| {
            output::print_tab_separated([
                write(entry).to_owned(),
                content_type(entry),
                output::escape_bytes(&value(entry)),
            ])
        }),
        Format::Table => {
            let row = |entry: &RingEntry| {
                [write(entry).into(), content_type(entry).into(), output::format_value_preview(&value(entry)).into()]
            };
            output::print_table(
                ["WRITE", "CONTENT TYPE", "VALUE"],
                &entries.iter().map(row).collect::<Vec<_>>(),
                true,
            )?;
            match entries {
                [first, _, ..] => {
                    let key = output::shell_quote(&first.key);
                    let context = &first.context;
                    output::print_line(&format!(
                        "To replace all of them: muster ring put {key} VALUE --context {context}"
                    ))
                }
                _ => Ok(()),
            }
        }
    }
}

/// Refuses the name of a saved context, because the write would go to whichever cluster the environment names.
fn parse_context(text: &str) -> Result<RingContext, String> {
    let directory = context::find_directory(&|name| std::env::var_os(name));
    let parsed: RingContext = text.parse().map_err(|error| format!("{error}"))?;
    if parsed != RingContext::empty() && context::find_file(directory.as_deref(), text).is_ok_and(|file| file.exists())
    {
        return Err(format!("here, this flag takes the context of a read; write `muster --context {text} ring ...`"));
    }
    Ok(parsed)
}

impl WriteOptions {
    async fn send_and_print(self, write: RingWrite, verb: &str, key: &str, format: Format) -> Result<(), Failure> {
        let mut write = write.consistency(self.consistency);
        if let Some(context) = &self.context {
            write = write.context(context);
        }
        let done = write.await?;
        warn_about_siblings(key, done.siblings);
        let copies = done.copies;
        let owners = done.owners;
        match format {
            Format::Json => output::print_json(&serde_json::json!({
                "key": key, "siblings": done.siblings, "context": done.context.as_str(),
                "copies": copies, "owners": owners,
            }))?,
            Format::Plain => output::print_line(done.context.as_str())?,
            Format::Table => {
                let key = output::escape_bytes(key.as_bytes());
                output::print_line(&format!("{verb} {key} on {copies} of {owners} owners"))?;
            }
        }
        Ok(())
    }
}

/// Prints a note to standard error if a key has concurrent values, since standard output shows at most one of them.
fn warn_about_siblings(key: &str, siblings: usize) {
    if siblings > 1 {
        let name = output::escape_bytes(key.as_bytes());
        let key = output::shell_quote(key);
        let message = format!("{name} has {siblings} concurrent writes; to see all: muster ring get {key} --siblings");
        output::print_to_stderr(&format!("muster: {message}"));
    }
}
