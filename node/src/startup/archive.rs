//! `muster archive status` and `muster archive log`, which read an archive without a cluster.

use std::io::{self, ErrorKind, Write as _};

use muster_api::Key;
use muster_api::time::Time;
use muster_cluster::world;
use muster_common::archive::{ArchiveCommand, LogFlags};
use serde_json::json;

use super::restore::{RestoreError, create_temp_dir, open_archive};
use crate::archive::{ArchiveError, Bucket, Catalog, Replay, ReplayOptions, RestorePoint, Target, TimelineContents};
use crate::flags::Flags;
use crate::model::{Author, ClusterOperation, Command, Cursor, Envelope, Event, Keys, Write};
use crate::storage::state::HistoryPosition;

/// Runs the command, and prints its results as text or as lines of JSON.
///
/// # Errors
/// Fails if the archive cannot be read. `status` also fails if the newest writes cannot be restored.
pub fn run_archive_command(command: &ArchiveCommand, as_json: bool, flags: &Flags) -> Result<(), RestoreError> {
    let (ArchiveCommand::Status { url } | ArchiveCommand::Log(LogFlags { url, .. })) = command;
    let (location, secrets) = open_archive(url, flags)?;
    let running = async {
        let catalog = Catalog::read(&Bucket::new(location), &secrets).await?;
        match command {
            ArchiveCommand::Status { .. } => print_status(catalog, as_json).await,
            ArchiveCommand::Log(filter) => print_log(catalog, filter, as_json, flags).await,
        }
    };
    match tokio::runtime::Runtime::new().map_err(ArchiveError::from).and_then(|runtime| runtime.block_on(running)) {
        // The reader has seen enough, as `head` does.
        Err(ArchiveError::Local(error)) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        result => result.map_err(|source| RestoreError::archive(url, source)),
    }
}

async fn print_status(catalog: Catalog, as_json: bool) -> Result<(), ArchiveError> {
    let mut previous: Option<&TimelineContents> = None;
    for (id, contents) in &catalog.timelines {
        let mut json = json!({"timeline": id.number, "name": id.to_string(), "cluster": id.cluster});
        let mut lines = vec![format!("timeline {} ({id})", id.number)];
        match contents {
            Ok(contents) => {
                let snapshots = &contents.manifest.snapshots;
                let ranges = contents.list_ranges(snapshots).await?;
                json["encrypted"] = json!(contents.timeline.is_encrypted);
                json["ranges"] = ranges.iter().map(|[first, last]| json!({"first": first, "last": last})).collect();
                json["end"] = json!(contents.end());
                json["snapshots"] = snapshots.iter().map(|snapshot| json!(snapshot.point)).collect();
                lines.extend(describe_timeline(contents, &ranges, previous.replace(contents)));
            }
            Err(error) => {
                json["error"] = json!(error.to_string());
                lines.push(format!("UNREADABLE  {error}"));
            }
        }
        writeln!(io::stdout(), "{}", if as_json { json.to_string() } else { lines.join("\n  ") })?;
    }
    let newest = catalog.choose(Target::LATEST)?;
    newest.check_manifest()?;
    if newest.has_newest_objects().await? {
        Ok(())
    } else {
        Err(ArchiveError::Missing("an object that the newest writes need".to_owned()))
    }
}

fn describe_timeline(
    contents: &TimelineContents,
    ranges: &[[RestorePoint; 2]],
    previous: Option<&TimelineContents>,
) -> Vec<String> {
    let mut lines = Vec::new();
    let same_cluster = previous.filter(|previous| previous.timeline.id.cluster == contents.timeline.id.cluster);
    let mut reached = same_cluster.map(TimelineContents::end);
    for [first, last] in ranges {
        if let Some(reached) = reached.replace(*last).filter(|reached| reached.revision + 1 < first.revision) {
            lines.push(format!("GAP         after {reached}, before {first}"));
        }
        lines.push(format!("restorable  from {first} to {last}"));
    }
    if ranges.is_empty() || reached != Some(contents.end()) {
        lines.push(format!("GAP         up to the end at {}", contents.end()));
    }
    let snapshots = &contents.manifest.snapshots;
    lines.push(match snapshots.last() {
        Some(newest) => {
            format!("snapshots   {}; the newest has the ring as of {}", snapshots.len(), Time::At(newest.point.time))
        }
        None => "snapshots   none is complete".to_owned(),
    });
    lines.push(format!("encrypted   {}", if contents.timeline.is_encrypted { "yes" } else { "no" }));
    lines
}

/// Prints the changes of keys. Only a replay can tell which writes took effect, and which keys they changed.
async fn print_log(mut catalog: Catalog, filter: &LogFlags, as_json: bool, flags: &Flags) -> Result<(), ArchiveError> {
    if let Some(timeline) = &filter.timeline {
        catalog.restrict_to(timeline)?;
    }
    let now = world::wall_clock();
    let since = filter.since.map_or(0, |time| time.second(now));
    let until = Target::Time(filter.until.map_or(u64::MAX, |time| time.second(now)));
    if filter.until.is_some_and(|until| until.second(now) < since) {
        return Err(ArchiveError::local("--until is before --since"));
    }
    let keys = Keys::Prefix(filter.prefix.clone().unwrap_or_default().into());
    let dir = create_temp_dir()?;
    let options = ReplayOptions { dir: dir.path().into(), cache_bytes: flags.cache_size.0, shows_progress: true };
    let mut printer = ChangePrinter { keys, since, until, as_json, next: HistoryPosition::default(), reached: None };
    // An unreadable timeline does not matter if a later one covers the whole period.
    let covering =
        catalog.readable().filter(|it| it.manifest.has_snapshot_before(since)).map(|it| it.timeline.id).max();
    // Show everything else before failing.
    let mut result = Ok(());
    for (id, contents) in catalog.timelines {
        result = result.and(match contents {
            Ok(contents) if contents.last_sign_of_life() >= since => printer.print_timeline(&contents, &options).await,
            Err(error) if Some(id) > covering => Err(error),
            Ok(_) | Err(_) => Ok(()),
        });
    }
    result
}

struct ChangePrinter {
    keys: Keys,
    since: u64,
    until: Target,
    as_json: bool,
    /// The position after the last event that was read.
    next: HistoryPosition,
    /// Where the previous replay has ended.
    reached: Option<RestorePoint>,
}

impl ChangePrinter {
    /// Prints the changes in one timeline. After a bad segment, continues from the next snapshot, and fails at the end.
    async fn print_timeline(
        &mut self,
        contents: &TimelineContents,
        options: &ReplayOptions,
    ) -> Result<(), ArchiveError> {
        let snapshots = contents.snapshots_before(self.until);
        let mut start = contents.snapshots_before(Target::Time(self.since)).len().saturating_sub(1);
        let mut result = Ok(());
        while start < snapshots.len() {
            let mut replay = Replay::start(contents, &snapshots[..=start], options).await?;
            if let Some(reached) = self.reached {
                log::info!("the archive has no log between {reached} and {}", replay.point());
            }
            self.next = HistoryPosition::default();
            let replayed =
                replay.run_to(contents, self.until, Some(&mut |it, write| self.print_changes(it, write))).await;
            self.reached = Some(replay.point());
            match replayed {
                Ok(()) | Err(ArchiveError::NotCovered(..)) => break,
                Err(ArchiveError::BrokenLog { cause, .. }) => result = Err(*cause),
                Err(error) => return Err(error),
            }
            start = snapshots.partition_point(|snapshot| snapshot.index <= replay.index).max(start + 1);
        }
        result
    }

    /// Prints the events of the latest revision, which `write` has created.
    fn print_changes(&mut self, replay: &Replay, write: &Write) -> Result<(), ArchiveError> {
        let RestorePoint { revision, time } = replay.point();
        let author = match (&write.command, &write.envelope) {
            (Command::Cluster(ClusterOperation::Expire { .. }), _) => "(lease expired)",
            // Skipped revisions have no events.
            (Command::Cluster(_), _) => return Ok(()),
            (_, Envelope::Authored(origin)) if origin.author != Author::Node => {
                match origin.author.name() {
                    // A user must not pass for one of the labels in parentheses.
                    Some(name) if name.starts_with(['(', '"']) => &format!("{name:?}"),
                    name => name.unwrap_or("(anonymous)"),
                }
            }
            _ => "(muster)",
        };
        if time < self.since {
            return Ok(());
        }
        if self.next.at.revision != revision {
            self.next = Cursor::start_of_revision(revision).into();
        }
        while self.next.at.revision == revision {
            let batch = replay.state.read_events(&self.keys, self.next)?;
            self.next = batch.to;
            for event in &batch.events {
                self.print_event(event, Time::At(time), author)?;
            }
        }
        Ok(())
    }

    fn print_event(&self, event: &Event, time: Time, author: &str) -> io::Result<()> {
        let action = if event.current.is_some() { "put" } else { "delete" };
        let (revision, key) = (event.at.revision, Key::from(event.key.to_vec()));
        if self.as_json {
            let line =
                json!({"time": time.to_string(), "revision": revision, "user": author, "action": action, "key": key});
            writeln!(io::stdout(), "{line}")
        } else {
            // Escape the key, so that it cannot forge another line.
            writeln!(io::stdout(), "{time}\t{revision}\t{author}\t{action}\t{}", key.to_string().escape_debug())
        }
    }
}
