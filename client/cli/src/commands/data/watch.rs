//! `muster watch`

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;

use clap::Args;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use muster_client::api::Key;
use muster_client::api::kv::MAX_PAGE;
use muster_client::api::watch::{Event, EventKind};
use muster_client::{Client, Entry, Error};
use tokio::io::AsyncWriteExt;

use crate::child::{GracePeriod, SupervisedCommand, TerminationSignals};
use crate::commands::data::list::{to_item, warn_if_stale};
use crate::connect::ConsistencyArgs;
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

type Events = BoxStream<'static, Result<Event, Error>>;

/// Print changes of a key or prefix, or run a command for each
///
/// Each change arrives once and in order, also if nodes fail meanwhile. If a restored cluster replaces this one, the
/// command fails, because changes may have been lost without an event. Without a key, all keys are watched.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster watch config/mode
  muster watch --prefix jobs/ --start-revision 41 -o json
  muster watch --prefix config/ -- systemctl reload app

The command runs for one change at a time. It gets the new value on standard input, and the
variables MUSTER_WATCH_TYPE (put or delete), MUSTER_WATCH_KEY, MUSTER_WATCH_REVISION and
MUSTER_WATCH_EXPIRED (true if the key's lease or TTL expired, or false). If it fails, the watch
ends with its exit status. A zero byte in a key is written as \\0. With --authors, it also gets
MUSTER_WATCH_AUTHOR, MUSTER_WATCH_TIME and MUSTER_WATCH_MESSAGE, which are empty if unknown.")]
pub(crate) struct Watch {
    #[arg(value_parser = crate::key_parser(), conflicts_with_all = ["prefix", "start", "end"])]
    key: Option<Key>,

    /// Watch the keys that start with this prefix
    #[arg(long, value_name = "PREFIX", value_parser = crate::key_parser(), conflicts_with_all = ["start", "end"])]
    prefix: Option<Key>,

    /// Watch the range that starts at this key (inclusive)
    #[arg(long, value_name = "KEY", value_parser = crate::key_parser())]
    start: Option<Key>,

    /// Watch the range that ends at this key (exclusive)
    #[arg(long, value_name = "KEY", value_parser = crate::key_parser())]
    end: Option<Key>,

    /// Start with the changes of this past revision, not with the next write
    #[arg(long, value_name = "REVISION")]
    start_revision: Option<u64>,

    /// Begin with a put for each key that exists now
    #[arg(long, conflicts_with_all = ["start_revision", "start", "end"])]
    initial: bool,

    /// Also print the value before each change (not with a command)
    #[arg(long, conflicts_with = "command")]
    previous: bool,

    /// Also print the time, the author and the kept message of each change, except for the keys of --initial
    #[arg(long)]
    authors: bool,

    #[command(flatten)]
    pub(crate) consistency: ConsistencyArgs,

    #[command(flatten)]
    grace: GracePeriod,

    /// The command to run for each change
    #[arg(last = true)]
    command: Vec<OsString>,
}

impl Watch {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        if let Some(prefix) = self.key.as_ref().and_then(super::quote_if_prefix) {
            output::print_to_stderr(&format!("Watching one key. For all keys with a prefix, use --prefix {prefix}."));
        }
        if self.prefix.as_ref().is_some_and(|prefix| prefix.as_bytes().ends_with(b"*")) {
            output::print_to_stderr("`*` is not a wildcard. To watch all keys with a prefix, leave it out.");
        }
        let mut events = self.start_watch(client).await?;
        if self.command.is_empty() {
            let print = async {
                while let Some(event) = next_event(&mut events).await? {
                    print_event(&event, self.authors, format)?;
                }
                Ok(())
            };
            return tokio::select! { printed = print => printed, () = output::wait_until_stdout_is_closed() => Ok(()) };
        }
        let mut signals = TerminationSignals::install_handlers()?;
        let _ignored_between_commands = TerminationSignals::listen_for_commands()?;
        loop {
            let event = tokio::select! {
                biased;
                signal = signals.recv() => return Err(Failure::from_signal(signal, "")),
                event = next_event(&mut events) => event?,
            };
            let Some(event) = event else { return Ok(()) };
            self.run_command_for_event(&event, &mut signals).await?;
        }
    }

    async fn start_watch(&self, client: &Client) -> Result<Events, Error> {
        let mut start_revision = self.start_revision;
        let mut current = stream::empty().boxed();
        if self.initial {
            let revision;
            (current, revision) = self.read_current_keys(client).await?;
            start_revision = Some(revision + 1);
        }
        let mut watch = match (&self.key, &self.prefix) {
            (Some(key), _) => client.watch_key(key),
            (None, Some(prefix)) => client.watch_prefix(prefix),
            (None, None) => client.watch_range(self.start.clone().unwrap_or_default(), self.end.clone()),
        };
        if self.previous {
            watch = watch.previous();
        }
        if self.authors {
            watch = watch.authors();
        }
        if let Some(revision) = start_revision {
            watch = watch.start_revision(revision);
        }
        let changes = watch.await?;
        let to_event = |entry| Event {
            kind: EventKind::Put,
            item: to_item(&entry),
            expired: false,
            previous: None,
            time: None,
            author: None,
            message: None,
        };
        Ok(current.map_ok(to_event).chain(changes).boxed())
    }

    /// Returns the watched keys, and the revision at which they were read.
    async fn read_current_keys(
        &self,
        client: &Client,
    ) -> Result<(BoxStream<'static, Result<Entry, Error>>, u64), Error> {
        if let Some(key) = &self.key {
            let entry = client.get(key).await?.inspect(|entry| warn_if_stale(client, entry.read));
            let revision = entry.as_ref().map_or(client.revision(), |entry| entry.read.revision);
            return Ok((stream::iter(entry.map(Ok)).boxed(), revision));
        }
        let mut list = client.list(self.prefix.clone().unwrap_or_default()).page_size(MAX_PAGE).await?;
        let revision = list.revision();
        let first_page = list.next_page().await?.unwrap_or_default();
        if let Some(entry) = first_page.first() {
            warn_if_stale(client, entry.read);
        }
        Ok((stream::iter(first_page).map(Ok).chain(list).boxed(), revision))
    }

    async fn run_command_for_event(&self, event: &Event, signals: &mut TerminationSignals) -> Result<(), Failure> {
        let revision = event.revision();
        // Escape zero bytes in the key, because an environment variable cannot contain them.
        let key = event.item.key.as_bytes().split(|byte| *byte == 0).collect::<Vec<_>>().join(&b"\\0"[..]);
        let resume = match self.initial {
            true => "To start again, run the same command.".to_owned(),
            false => format!("To start again with all changes of this revision, add --start-revision {revision}."),
        };
        let started = SupervisedCommand::start(&self.command, self.grace.to_grace(), |command| {
            command.stdin(Stdio::piped()).env("MUSTER_WATCH_TYPE", event_kind_name(event));
            command.env("MUSTER_WATCH_KEY", OsStr::from_bytes(&key)).env("MUSTER_WATCH_REVISION", revision.to_string());
            command.env("MUSTER_WATCH_EXPIRED", event.expired.to_string());
            if self.authors {
                let names = ["MUSTER_WATCH_TIME", "MUSTER_WATCH_AUTHOR", "MUSTER_WATCH_MESSAGE"];
                command.envs(names.into_iter().zip(attribution(event)));
            }
        });
        let mut running = started.map_err(|error| Failure::new(Status::SpawnFailed, format!("{error}\n{resume}")))?;
        let input = running.child.stdin.take().map(tokio::process::ChildStdin::from_std).transpose()?;
        let feed = async {
            if let Some(mut input) = input {
                // Ignore write errors, because the command need not read its standard input.
                let _: Result<_, _> = input.write_all(event.value().unwrap_or_default()).await;
            }
            std::future::pending().await
        };
        let ended = tokio::select! { ended = running.wait(signals) => ended?, never = feed => never };
        running.finish(signals).await;
        if let Some(signal) = running.signal {
            return Err(Failure::from_signal(signal, format!("the command was interrupted\n{resume}")));
        }
        if ended.success() {
            Ok(())
        } else {
            Err(Failure::from_exit_status(ended, format!("the command failed ({ended})\n{resume}")))
        }
    }
}

async fn next_event(events: &mut Events) -> Result<Option<Event>, Failure> {
    events.try_next().await.map_err(|error| match error {
        Error::ClusterReplaced { .. } => {
            let advice = "Keys may have changed or disappeared without an event. Discard what this watch has reported, and \
                          start again with --initial.";
            Failure::new(Status::Failed, format!("{error}\n{advice}"))
        }
        error => error.into(),
    })
}

pub(crate) fn event_kind_name(event: &Event) -> &'static str {
    match event.kind {
        EventKind::Put => "put",
        EventKind::Delete => "delete",
    }
}

/// Returns the time, the author and the message of a change. Each is empty if it is unknown.
fn attribution(event: &Event) -> [&str; 3] {
    [&event.time, &event.author, &event.message].map(|field| field.as_deref().unwrap_or_default())
}

/// Prints an event on one line. JSON has the author even without `shows_author`.
pub(crate) fn print_event(event: &Event, shows_author: bool, format: Format) -> io::Result<()> {
    let revision = event.revision();
    let kind = event_kind_name(event);
    let key = output::escape_bytes(event.item.key.as_bytes());
    let previous = event.previous.as_ref().and_then(|previous| previous.value.as_ref()).map(|value| &value.0[..]);
    let attribution = shows_author.then(|| attribution(event).map(output::escape_control_chars));
    match format {
        Format::Json => output::print_json(event),
        Format::Plain => {
            let value = output::escape_bytes(event.value().unwrap_or_default());
            let previous = previous.map(output::escape_bytes);
            let cells = [revision.to_string(), kind.to_owned(), key, value].into_iter();
            let cells = cells.chain(attribution.into_iter().flatten()).chain(previous);
            output::print_line(&cells.collect::<Vec<_>>().join("\t"))
        }
        Format::Table => {
            let value =
                event.value().map(|value| format!(" = {}", output::format_value_preview(value))).unwrap_or_default();
            let previous =
                previous.map(|value| format!(" (was {})", output::format_value_preview(value))).unwrap_or_default();
            let expired = if event.expired { " (expired)" } else { "" };
            let by = match attribution.filter(|_| event.author.is_some()) {
                Some([time, author, message]) if message.is_empty() => format!("  by {author} at {time}"),
                Some([time, author, message]) => format!("  by {author} at {time}: {message}"),
                None => String::new(),
            };
            output::print_line(&format!("{revision}  {kind:<6}  {key}{value}{expired}{previous}{by}"))
        }
    }
}
