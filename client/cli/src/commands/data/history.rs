//! `muster history`, and the `--revision` and `--time` flags for reading an earlier state.

use std::collections::VecDeque;
use std::io;
use std::num::NonZeroUsize;
use std::time::Duration;

use clap::Args;
use futures_util::{StreamExt, TryStreamExt, stream};
use muster_client::api::kv::MAX_PAGE;
use muster_client::api::time::Time;
use muster_client::api::watch::Event;
use muster_client::api::{ErrorCode, Key};
use muster_client::{Client, Consistency, Error, Watch, WatchBuilder};
use muster_common::flags;
use tokio::time::timeout;

use crate::commands::backups::export::MAX_CONCURRENT;
use crate::commands::data::watch;
use crate::connect::ConsistencyArgs;
use crate::diff;
use crate::failure::{Failure, Status};
use crate::output::{self, Cell, Format};

/// How often the replay of a prefix checks whether it has reached the end of the history.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// List the changes of a key or a prefix, newest first
///
/// Exits with 3 if the history has none.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster history config/mode
  muster history --prefix config/           find the time of a mistake
  muster history --prefix config/ --diff    who changed which lines
  muster get config/mode --revision 41      an old value, unchanged")]
pub(crate) struct History {
    #[arg(value_parser = crate::key_parser(), required_unless_present = "prefix", conflicts_with = "prefix")]
    key: Option<Key>,

    /// List the changes of all keys that start with this prefix
    #[arg(long, value_name = "PREFIX", value_parser = crate::key_parser())]
    prefix: Option<Key>,

    /// With --prefix: list only the newest N changes
    #[arg(long, value_name = "N", default_value = "1000", conflicts_with = "key",
          value_parser = flags::parse_positive_count::<NonZeroUsize>)]
    limit: NonZeroUsize,

    /// Show each change as a diff. Other output formats get the previous value
    #[arg(long)]
    diff: bool,

    #[command(flatten)]
    pub(crate) consistency: ConsistencyArgs,
}

impl History {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        match self.key {
            Some(key) => print_key_history(client, &key, self.diff, format).await,
            None => {
                print_prefix_history(client, &self.prefix.unwrap_or_default(), self.limit.get(), self.diff, format)
                    .await
            }
        }
    }
}

async fn print_key_history(client: &Client, key: &Key, as_diff: bool, format: Format) -> Result<(), Failure> {
    let mut page = client.history_with_limit(key, None, MAX_PAGE).await?;
    if page.events.is_empty() {
        let key = output::escape_bytes(key.as_bytes());
        return Err(Failure::new(Status::NotFound, format!("no changes of key {key} found in the history")));
    }
    let mut is_first = true;
    loop {
        // Fetch the next page first, because it has the previous value of this page's last change.
        let next = match page.next {
            Some(revision) => Some(client.history_with_limit(key, Some(revision), MAX_PAGE).await?),
            None => None,
        };
        if as_diff {
            fill_in_previous_values(&mut page.events, next.as_ref().and_then(|next| next.events.first()));
        }
        if format == Format::Table && !as_diff {
            let without_key =
                |[revision, time, kind, author, _, value]: [Cell; 6]| [revision, time, kind, author, value];
            let rows: Vec<_> = page.events.iter().map(event_row).map(without_key).collect();
            output::print_table(["REVISION", "TIME", "CHANGE", "AUTHOR", "VALUE"], &rows, is_first)?;
        } else {
            page.events.iter().try_for_each(|event| print_change(event, format))?;
        }
        let Some(next) = next else { return Ok(()) };
        (page, is_first) = (next, false);
    }
}

/// `events` are the changes of one key, newest first, and `older` is the change before them.
fn fill_in_previous_values(events: &mut [Event], older: Option<&Event>) {
    let item_after = |event: &Event| event.value().map(|_| event.item.clone());
    let mut previous = older.and_then(item_after);
    for event in events.iter_mut().rev() {
        event.previous = std::mem::replace(&mut previous, item_after(event));
    }
}

async fn print_prefix_history(
    client: &Client,
    prefix: &Key,
    limit: usize,
    as_diff: bool,
    format: Format,
) -> Result<(), Failure> {
    // One more change tells whether any are left out.
    let wanted = limit.saturating_add(1);
    let mut events = match fetch_newest_events(client, prefix, wanted, as_diff).await {
        Err(error) if error.code() == Some(ErrorCode::NotFound) => {
            replay_newest_events(client, prefix, wanted, as_diff).await?
        }
        fetched => fetched?,
    };
    if events.is_empty() {
        return Err(Failure::new(Status::NotFound, "no changes of keys with this prefix found in the history"));
    }
    let has_more = events.len() > limit;
    events.truncate(limit);
    if format == Format::Table && !as_diff {
        output::print_table(
            ["REVISION", "TIME", "CHANGE", "AUTHOR", "KEY", "VALUE"],
            &events.iter().map(event_row).collect::<Vec<_>>(),
            true,
        )?;
    } else {
        events.iter().try_for_each(|event| print_change(event, format))?;
    }
    if has_more {
        output::print_to_stderr("older changes are left out; raise --limit to see them");
    }
    Ok(())
}

/// Returns the last `limit` events of a prefix, newest first.
async fn fetch_newest_events(client: &Client, prefix: &Key, limit: usize, previous: bool) -> Result<Vec<Event>, Error> {
    let mut events = Vec::new();
    let mut before = None;
    loop {
        let page_limit = MAX_PAGE.min(limit - events.len());
        let page = match client.prefix_history(prefix, before.as_deref(), page_limit, previous).await {
            Err(Error::Compacted { oldest }) => {
                output::print_to_stderr(&format!("the changes before revision {oldest} were compacted meanwhile"));
                return Ok(events);
            }
            page => page?,
        };
        events.extend(page.events);
        before = page.next;
        if before.is_none() || events.len() >= limit {
            return Ok(events);
        }
    }
}

/// Like [`fetch_newest_events`], for nodes of release 5.0. They can only replay the whole history to a watch.
async fn replay_newest_events(
    client: &Client,
    prefix: &Key,
    limit: usize,
    previous: bool,
) -> Result<Vec<Event>, Error> {
    let watch = &if previous { client.watch_prefix(prefix).previous() } else { client.watch_prefix(prefix) };
    let latest = match client.consistency() {
        Consistency::Linearizable => client.revision_at(None).await?,
        Consistency::Local => watch.clone().await?.completed().unwrap_or(0),
    };
    let mut replay = watch_retained_history(watch, 1).await?;
    let mut events = VecDeque::new();
    while replay.completed().is_none_or(|completed| completed < latest) {
        // Progress notifications yield no event, so time out regularly to check `completed` again.
        match timeout(POLL_INTERVAL, replay.try_next()).await {
            Ok(Ok(Some(event))) => events.push_front(event),
            Ok(Ok(None)) => break,
            Ok(Err(Error::Compacted { oldest })) => replay = watch_retained_history(watch, oldest).await?,
            Ok(Err(error)) => return Err(error),
            Err(_) => {}
        }
        events.truncate(limit);
    }
    // Watch events carry no time and no author, so look these up for each revision in the history of one of its keys.
    let mut events = Vec::from(events);
    let revisions = events.chunk_by_mut(|one, other| one.revision() == other.revision());
    let dated = stream::iter(revisions).map(async |events| {
        let page = client.history_with_limit(&events[0].item.key, Some(events[0].revision()), 1).await;
        // Leave both empty on an error, because the revision may have been compacted meanwhile.
        if let Some(found) = page.ok().and_then(|page| page.events.into_iter().next()) {
            events.iter_mut().for_each(|event| (event.time, event.author) = (found.time.clone(), found.author.clone()));
        }
    });
    dated.buffer_unordered(MAX_CONCURRENT).collect::<()>().await;
    Ok(events)
}

/// Watches a prefix from the oldest revision that the history still has, but not before `from`.
async fn watch_retained_history(watch: &WatchBuilder, mut from: u64) -> Result<Watch, Error> {
    loop {
        match watch.clone().start_revision(from).await {
            Err(Error::Compacted { oldest }) => from = oldest,
            started => return started,
        }
    }
}

/// Prints a change as a diff, or else in a format for scripts.
fn print_change(event: &Event, format: Format) -> io::Result<()> {
    if format != Format::Table {
        return watch::print_event(event, format);
    }
    let [time, author] =
        [&event.time, &event.author].map(|it| output::escape_control_chars(it.as_deref().unwrap_or("-")));
    let (kind, key) = (watch::event_kind_name(event), output::escape_bytes(event.item.key.as_bytes()));
    diff::print_heading(&format!("revision {}  {time}  {author}  {kind} {key}", event.revision()))?;
    let previous = event.previous.as_ref().and_then(|previous| previous.value.as_ref());
    if previous.is_none() && event.item.version != 1 {
        output::print_line("  the previous value is no longer in the history")?;
    }
    diff::print_diff(previous.map_or(&[], |value| &value.0), event.value().unwrap_or_default())
}

fn event_row(event: &Event) -> [Cell; 6] {
    [
        event.revision().to_string().into(),
        event.time.as_deref().unwrap_or("-").into(),
        watch::event_kind_name(event).into(),
        output::escape_control_chars(event.author.as_deref().unwrap_or("-")).into(),
        output::escape_bytes(event.item.key.as_bytes()).into(),
        output::format_value_preview(event.value().unwrap_or_default()).into(),
    ]
}

#[derive(Debug, Args)]
pub(crate) struct ReadRevisionArgs {
    /// Read the state at this revision
    #[arg(long, value_name = "REVISION")]
    revision: Option<u64>,

    /// Read the state at this time: an age such as 10m, or a time such as 2026-12-29T09:30:00Z
    #[arg(long, conflicts_with = "revision")]
    time: Option<Time>,
}

impl ReadRevisionArgs {
    /// Returns the revision to read, or `None` for the latest. With `--time`, also prints the revision to standard
    /// error.
    pub(crate) async fn resolve_revision(&self, client: &Client) -> Result<Option<u64>, Failure> {
        if self.time.is_none() {
            return Ok(self.revision);
        }
        let revision = client.revision_at(self.time).await?;
        output::print_to_stderr(&format!("reading at revision {revision}"));
        Ok(Some(revision))
    }
}
