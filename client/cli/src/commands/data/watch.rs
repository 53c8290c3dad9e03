//! `muster watch`

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;

use clap::Args;
use futures_util::TryStreamExt;
use muster_client::api::Key;
use muster_client::api::watch::{Event, EventKind};
use muster_client::http::{Watch as Events, WatchBuilder};
use muster_client::{Client, Error};
use tokio::io::AsyncWriteExt;

use crate::child::{KILL_GRACE_PERIOD, SupervisedCommand, TerminationSignals};
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// Print changes of a key or prefix, or run a command for each
///
/// Each change arrives once and in order, also if nodes fail meanwhile. Without a key, all keys are watched.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster watch config/mode
  muster watch --prefix jobs/ --from 41 -o json
  muster watch --prefix config/ -- systemctl reload app

The command runs for one change at a time. It gets the new value on standard input, and the
variables MUSTER_WATCH_TYPE (put or delete), MUSTER_WATCH_KEY, MUSTER_WATCH_REVISION and
MUSTER_WATCH_EXPIRED (true if the key's lease or TTL expired, or false). If it fails, the watch
ends with its exit status. A zero byte in a key is written as \\0.")]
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
    from: Option<u64>,

    /// Also print the value before each change (not with a command)
    #[arg(long, conflicts_with = "command")]
    previous: bool,

    /// The command to run for each change
    #[arg(last = true)]
    command: Vec<OsString>,
}

impl Watch {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let mut watch = self.build_watch(client);
        if let Some(revision) = self.from {
            watch = watch.from(revision);
        }
        let mut events = watch.await?;
        if self.command.is_empty() {
            while let Some(event) = self.next_event(client, &mut events).await? {
                print_event(&event, format)?;
            }
            return Ok(());
        }
        let mut signals = TerminationSignals::install_handlers()?;
        loop {
            let event = tokio::select! {
                biased;
                signal = signals.recv() => return Err(Failure::from_signal(signal, "")),
                event = self.next_event(client, &mut events) => event?,
            };
            let Some(event) = event else { return Ok(()) };
            run_command_for_event(&self.command, &event, &mut signals).await?;
        }
    }

    fn build_watch(&self, client: &Client) -> WatchBuilder {
        let watch = match (&self.key, &self.prefix) {
            (Some(key), _) => client.watch_key(key),
            (None, Some(prefix)) => client.watch(prefix),
            (None, None) => client.watch_range(self.start.clone().unwrap_or_default(), self.end.clone()),
        };
        if self.previous { watch.previous() } else { watch }
    }

    /// Returns the next event. If the cluster is replaced, this reports it and watches the new cluster from then on.
    async fn next_event(&self, client: &Client, events: &mut Events) -> Result<Option<Event>, Error> {
        loop {
            match events.try_next().await {
                Err(error @ Error::ClusterReplaced { .. }) => {
                    *events = self.build_watch(client).await?;
                    output::print_to_stderr(&format!(
                        "{error}. Keys may have changed without events; watching the new cluster"
                    ));
                }
                next => return next,
            }
        }
    }
}

async fn run_command_for_event(
    words: &[OsString],
    event: &Event,
    signals: &mut TerminationSignals,
) -> Result<(), Failure> {
    let revision = event.revision();
    // Escape zero bytes in the key, because an environment variable cannot contain them.
    let key = event.item.key.as_bytes().split(|byte| *byte == 0).collect::<Vec<_>>().join(&b"\\0"[..]);
    let resume = format!("To start again with all changes of this revision, add --from {revision}.");
    let started = SupervisedCommand::start(words, |command| {
        command.stdin(Stdio::piped()).env("MUSTER_WATCH_TYPE", event_kind_name(event));
        command.env("MUSTER_WATCH_KEY", OsStr::from_bytes(&key)).env("MUSTER_WATCH_REVISION", revision.to_string());
        command.env("MUSTER_WATCH_EXPIRED", event.expired.to_string());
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
    if let Some(signal) = running.signal {
        running.stop(KILL_GRACE_PERIOD).await;
        return Err(Failure::from_signal(signal, format!("the command was interrupted\n{resume}")));
    }
    if ended.success() {
        Ok(())
    } else {
        Err(Failure::from_exit_status(ended, format!("the command failed ({ended})\n{resume}")))
    }
}

pub(crate) fn event_kind_name(event: &Event) -> &'static str {
    match event.kind {
        EventKind::Put => "put",
        EventKind::Delete => "delete",
    }
}

/// Prints an event on one line.
pub(crate) fn print_event(event: &Event, format: Format) -> io::Result<()> {
    let revision = event.revision();
    let kind = event_kind_name(event);
    let key = output::escape_bytes(event.item.key.as_bytes());
    let previous = event.previous.as_ref().and_then(|previous| previous.value.as_ref()).map(|value| &value.0[..]);
    match format {
        Format::Json => output::print_json(event),
        Format::Plain => {
            let value = output::escape_bytes(event.value().unwrap_or_default());
            let previous = previous.map(output::escape_bytes);
            let cells = [revision.to_string(), kind.to_owned(), key, value].into_iter().chain(previous);
            output::print_line(&cells.collect::<Vec<_>>().join("\t"))
        }
        Format::Table => {
            let value =
                event.value().map(|value| format!(" = {}", output::format_value_preview(value))).unwrap_or_default();
            let previous =
                previous.map(|value| format!(" (was {})", output::format_value_preview(value))).unwrap_or_default();
            let expired = if event.expired { " (expired)" } else { "" };
            output::print_line(&format!("{revision}  {kind:<6}  {key}{value}{expired}{previous}"))
        }
    }
}
