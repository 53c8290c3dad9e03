//! `muster history`

use std::collections::VecDeque;
use std::io;
use std::num::NonZeroUsize;
use std::time::{Duration, SystemTime};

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
use crate::commands::data::message::{self, Written};
use crate::commands::data::past::AsOf;
use crate::commands::data::watch;
use crate::connect::ConsistencyArgs;
use crate::diff;
use crate::failure::{Failure, Status};
use crate::output::{self, Cell, Format};

/// How often the replay of a prefix checks whether it has reached the end of the history.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How far the leader's clock may be ahead of this machine's before a change counts as being from the future.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(10);

/// List the changes of a key or a prefix, newest first
///
/// Beyond the history, it lists the versions that `muster cluster keep-versions` keeps. It shows only the keys that you
/// may read, and exits with 3 if there are no changes.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster history config/mode
  muster history --prefix config/ --since 1h    what has changed, and who did it
  muster history --prefix config/ --diff        who changed which lines
  muster get config/mode --revision 41          an old value, unchanged")]
pub(crate) struct History {
    #[arg(value_parser = crate::key_parser(), required_unless_present_any = ["prefix", "since"], conflicts_with = "prefix")]
    key: Option<Key>,

    /// List the changes of all keys that start with this prefix
    #[arg(long, value_name = "PREFIX", value_parser = crate::key_parser())]
    prefix: Option<Key>,

    /// List only the changes since an age such as 1h, or a time such as 2026-12-29T09:30:00Z
    #[arg(long, value_name = "WHEN")]
    since: Option<Time>,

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

/// The newest changes of a prefix, and what they leave out.
#[derive(Default)]
struct PrefixChanges {
    events: Vec<Event>,
    /// Before this revision, only the keys with kept versions are covered.
    kept_only_before: Option<u64>,
    /// Whether the user may not read all keys.
    is_filtered: bool,
}

impl History {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        match &self.key {
            Some(key) => self.print_key_history(client, key, format).await,
            None => self.print_prefix_history(client, &self.prefix.clone().unwrap_or_default(), format).await,
        }
    }

    async fn print_key_history(&self, client: &Client, key: &Key, format: Format) -> Result<(), Failure> {
        let mut page = client.history_with_limit(key, None, MAX_PAGE).await?;
        let start = self.find_start(client).await;
        let mut first_in_period = self.find_first_in_period(&page.events);
        // Without a revision for the start, a clock that has stepped back can hide changes on any page.
        let mut older = if matches!(start, Some(AsOf::Time(_))) { page.next } else { None };
        while let Some(revision) = older {
            let page = client.history_with_limit(key, Some(revision), MAX_PAGE).await?;
            first_in_period = self.find_first_in_period(&page.events).or(first_in_period);
            older = page.next;
        }
        let mut printed = 0;
        let mut is_complete = true;
        loop {
            // Fetch the next page first, because it has the previous value of this page's last change.
            let next = match page.next {
                Some(revision) => Some(client.history_with_limit(key, Some(revision), MAX_PAGE).await?),
                None => None,
            };
            if self.diff {
                fill_in_previous_values(&mut page.events, next.as_ref().and_then(|next| next.events.first()));
            }
            let is_cut = drop_older_events(&mut page.events, start, first_in_period);
            let is_known_creation = |event: &Event| event.item.version == 1 && event.author.is_some();
            is_complete = is_cut || page.events.last().map_or(is_complete, is_known_creation);
            if format != Format::Table || self.diff {
                page.events.iter().try_for_each(|event| print_change(event, format))?;
            } else if !page.events.is_empty() {
                let without_key = |[revision, time, kind, author, _, value, message]: [Cell; 7]| {
                    [revision, time, kind, author, value, message]
                };
                let rows: Vec<_> = page.events.iter().map(event_row).map(without_key).collect();
                let heading = ["REVISION", "TIME", "CHANGE", "AUTHOR", "VALUE", message_heading(&page.events)];
                output::print_table(heading, &rows, printed == 0)?;
            }
            printed += page.events.len();
            let Some(next) = next.filter(|_| !is_cut) else { break };
            page = next;
        }
        if !is_complete {
            let note = match start {
                Some(AsOf::Time(_)) => {
                    "The history may not cover this period, and a change without a time may be older."
                }
                _ => "Nothing more is known about this key.",
            };
            print_limit_of_history(client, Written::Key(key), note).await;
        }
        if printed == 0 {
            return Err(self.no_changes(&format!("key {}", output::escape_bytes(key.as_bytes()))));
        }
        Ok(())
    }

    async fn print_prefix_history(&self, client: &Client, prefix: &Key, format: Format) -> Result<(), Failure> {
        // One more change tells whether any are left out.
        let wanted = self.limit.get().saturating_add(1);
        let PrefixChanges { mut events, kept_only_before, is_filtered } =
            match self.fetch_newest_events(client, prefix, wanted).await {
                Err(error) if error.code() == Some(ErrorCode::NotFound) => {
                    let mut events = replay_newest_events(client, prefix, wanted, self.diff).await?;
                    let first_in_period = self.find_first_in_period(&events);
                    drop_older_events(&mut events, self.find_start(client).await, first_in_period);
                    PrefixChanges { events, ..PrefixChanges::default() }
                }
                fetched => fetched?,
            };
        let has_more = events.len() == wanted;
        events.truncate(self.limit.get());
        if format != Format::Table || self.diff {
            events.iter().try_for_each(|event| print_change(event, format))?;
        } else if !events.is_empty() {
            let heading = ["REVISION", "TIME", "CHANGE", "AUTHOR", "KEY", "VALUE", message_heading(&events)];
            output::print_table(heading, &Vec::from_iter(events.iter().map(event_row)), true)?;
        }
        if has_more {
            output::print_to_stderr("older changes are left out; raise --limit to see them");
        }
        // The limit may have ended the list within the history. An empty store is at revision 1.
        let reaches = |start: u64| !has_more || events.last().is_some_and(|oldest| oldest.revision() < start);
        if let Some(start) = kept_only_before.filter(|start| *start > 2 && reaches(*start)) {
            let note = format!(
                "Before revision {start}, this covers only the keys that have kept versions, and their last changes."
            );
            print_limit_of_history(client, Written::Prefix(prefix), &note).await;
        }
        if is_filtered {
            output::print_to_stderr("This covers only the keys that you may read.");
        }
        if events.is_empty() { Err(self.no_changes("keys with this prefix")) } else { Ok(()) }
    }

    /// Returns the last `limit` events of a prefix, newest first.
    async fn fetch_newest_events(&self, client: &Client, prefix: &Key, limit: usize) -> Result<PrefixChanges, Error> {
        let mut request = client.prefix_history(prefix);
        if let Some(since) = self.since {
            request = request.since(since);
        }
        if self.diff {
            request = request.previous();
        }
        let mut changes = PrefixChanges::default();
        loop {
            let page = match request.clone().limit(MAX_PAGE.min(limit - changes.events.len())).await {
                Err(Error::Compacted { oldest }) => {
                    output::print_to_stderr(&format!("the changes before revision {oldest} were compacted meanwhile"));
                    return Ok(changes);
                }
                page => page?,
            };
            changes.events.extend(page.events);
            changes.kept_only_before = changes.kept_only_before.max(page.kept_only_before);
            changes.is_filtered |= page.filtered;
            let Some(next) = page.next.filter(|_| changes.events.len() < limit) else { return Ok(changes) };
            request = request.before(next);
        }
    }

    /// Returns the last revision before `--since`. If the cluster cannot name it, times have to be compared instead.
    async fn find_start(&self, client: &Client) -> Option<AsOf> {
        let since = self.since?;
        // The lookup needs a quorum.
        let revision = match client.consistency() {
            Consistency::Linearizable => client.revision_at(Some(since)).await,
            Consistency::Local => return Some(AsOf::Time(since)),
        };
        if revision.as_ref().is_err_and(|error| error.to_string().contains("ambiguous")) {
            output::print_to_stderr(
                "The leader's clock has jumped, so a change with an older time may belong to this period too. Leave out \
                 --since to see all changes.",
            );
        }
        Some(revision.map_or(AsOf::Time(since), AsOf::Revision))
    }

    /// Returns the revision of the oldest of `events` whose time is after `--since`, and is not in the future.
    fn find_first_in_period(&self, events: &[Event]) -> Option<u64> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let period = self.since?.second(now)..=(now + MAX_CLOCK_SKEW).as_secs();
        events
            .iter()
            .rfind(|event| second_of(event).is_some_and(|second| period.contains(&second)))
            .map(Event::revision)
    }

    fn no_changes(&self, keys: &str) -> Failure {
        let period = self.since.map(|since| format!(" since {}", AsOf::Time(since))).unwrap_or_default();
        Failure::new(Status::NotFound, format!("no changes of {keys} found in the history{period}"))
    }
}

/// Cuts `events`, which are newest first, at the first one that is known to precede `start`. Returns whether there was one.
///
/// Everything from the revision `first_in_period` on stays. If it has an older time, the clock had stepped back.
fn drop_older_events(events: &mut Vec<Event>, start: Option<AsOf>, first_in_period: Option<u64>) -> bool {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let first_older = events.iter().position(|event| match start {
        None => false,
        Some(_) if first_in_period.is_some_and(|first| event.revision() >= first) => false,
        Some(AsOf::Revision(revision)) => event.revision() <= revision,
        Some(AsOf::Time(since)) => second_of(event).is_some_and(|second| second < since.second(now)),
    });
    first_older.inspect(|index| events.truncate(*index)).is_some()
}

/// Returns the time of a change, in seconds since 1970.
fn second_of(event: &Event) -> Option<u64> {
    match event.time.as_ref()?.parse().ok()? {
        Time::At(second) => Some(second),
        Time::Ago(_) => None,
    }
}

/// Prints `note`, with the command that adds a rule if these keys have none.
async fn print_limit_of_history(client: &Client, keys: Written<'_>, note: &str) {
    match message::fetch_rules(client).await {
        Ok(rules) if !rules.upgrade_pending && !keys.is_kept(&rules) => {
            output::print_to_stderr(&format!("{note} {}", keys.suggest_rule()));
        }
        _ => output::print_to_stderr(note),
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

/// Returns the last `limit` events of a prefix, newest first, for nodes of release 5.0. They can only replay the whole history to a watch.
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
        return watch::print_event(event, false, format);
    }
    let [time, author] =
        [&event.time, &event.author].map(|it| output::escape_control_chars(it.as_deref().unwrap_or("-")));
    let (kind, key) = (watch::event_kind_name(event), output::escape_bytes(event.item.key.as_bytes()));
    diff::print_heading(&format!("revision {}  {time}  {author}  {kind} {key}", event.revision()))?;
    if let Some(message) = &event.message {
        diff::print_heading(&format!("message: {}", output::escape_control_chars(message)))?;
    }
    let previous = event.previous.as_ref().and_then(|previous| previous.value.as_ref());
    if previous.is_none() && event.item.version != 1 {
        output::print_line("  the previous value is no longer in the history")?;
    }
    diff::print_diff(previous.map_or(&[], |value| &value.0), event.value().unwrap_or_default())
}

fn event_row(event: &Event) -> [Cell; 7] {
    [
        event.revision().to_string().into(),
        event.time.as_deref().unwrap_or("-").into(),
        watch::event_kind_name(event).into(),
        output::escape_control_chars(event.author.as_deref().unwrap_or("-")).into(),
        output::escape_bytes(event.item.key.as_bytes()).into(),
        output::format_value_preview(event.value().unwrap_or_default()).into(),
        event.message.as_deref().unwrap_or_default().into(),
    ]
}

/// Most keys have no messages, and then their column has no heading either.
fn message_heading(events: &[Event]) -> &'static str {
    if events.iter().any(|event| event.message.is_some()) { "MESSAGE" } else { "" }
}
