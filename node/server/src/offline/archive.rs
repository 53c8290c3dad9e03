//! `muster archive status`, `log` and `drop`, which work on an archive without a cluster.

use std::io::{self, ErrorKind, Write as _};
use std::sync::Arc;
use std::time::Duration;

use muster_api::Key;
use muster_api::escape::escape_message;
use muster_api::time::Time;
use muster_cluster::world;
use muster_common::archive::{AgeFlags, ArchiveCommand, LogFlags, PointFlags};
use muster_doctor::words::{format_age, format_size};
use muster_store::model::{Cursor, KeyEvent, Keys, Write};
use muster_store::state::HistoryPosition;
use serde_json::json;
use tokio::runtime::{Builder, Runtime};
use uuid::Uuid;

use super::restore::{RestoreError, create_temp_dir, open_archive};
use crate::archive::{
    ArchiveError, Branch, Bucket, Catalog, DropPlan, Manifest, REQUIRED_SILENCE, Replay, ReplayOptions, RestorePoint,
    Target, Timeline,
};
use crate::flags::{Flags, StoreFlags};

/// A runtime that does not wait for its threads when it is dropped, because a hung mount can block them forever.
pub(super) struct CommandRuntime(Option<Runtime>);

impl CommandRuntime {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self(Some(create_runtime()?)))
    }

    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let Some(runtime) = &self.0 else { unreachable!("only `drop` takes the runtime") };
        runtime.block_on(future)
    }
}

impl Drop for CommandRuntime {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// Creates the runtime of an offline command. A simulation has only one thread.
pub(super) fn create_runtime() -> io::Result<Runtime> {
    if cfg!(simulated) { Builder::new_current_thread().enable_time().build() } else { Runtime::new() }
}

/// Runs the command, and prints its results as text or as lines of JSON.
///
/// # Errors
/// Fails if the archive cannot be read. `status` also fails if the newest writes cannot be restored, and `drop` unless it
/// has deleted the timelines.
pub fn run_archive_command(
    command: &ArchiveCommand,
    as_json: bool,
    store: StoreFlags,
    flags: &Flags,
) -> Result<(), RestoreError> {
    let (location, secrets) = open_archive(command.url(), flags)?;
    let bucket = Bucket::with_retries(location, store.timeout);
    let running = async {
        let reading = Catalog::read(&bucket, &secrets);
        match command {
            ArchiveCommand::Status { age, .. } => print_status(&bucket, &reading.await?, *age, as_json).await,
            ArchiveCommand::Log(filter) => print_log(&reading.await?, filter, as_json, flags).await,
            ArchiveCommand::Drop { timeline, yes, .. } => {
                // Reading the store's clock writes an object, so first make sure that this release may use the archive.
                reading.await?;
                // A preview writes nothing, and a full store accepts nothing. Both rely on this machine's clock.
                let store_time = if *yes { bucket.read_clock().await.ok() } else { None };
                let now = store_time.unwrap_or(world::wall_clock().as_secs());
                drop_branches(&DropPlan::new(bucket.clone(), &secrets, timeline, now).await?, *yes, as_json).await
            }
        }
    };
    match CommandRuntime::new().map_err(ArchiveError::from).and_then(|runtime| runtime.block_on(running)) {
        // The reader has seen enough, as `head` does.
        Err(ArchiveError::Local(error)) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        result => result.map_err(|source| RestoreError::archive(&command.url(), source)),
    }
}

/// Warns if none of `branches` is still being written, or if its ring is overdue. Fails if that exceeds `--max-age`.
pub(super) fn check_age(branches: &[Branch], AgeFlags { max_age }: AgeFlags) -> Result<(), ArchiveError> {
    let now = world::wall_clock().as_secs();
    // An end in the future proves nothing.
    let age_of = |branch: &Branch| Duration::from_secs(now.abs_diff(branch.end().time));
    // The two timelines of a rotation can end in the same second.
    let current = branches.iter().rev().filter(|branch| branch.manifest.details.stand_in.is_none());
    let Some(newest) = current.min_by_key(|branch| age_of(branch)) else { return Ok(()) };
    let age = age_of(newest);
    let when = if newest.end().time > now { "in the future" } else { "ago" };
    let stale = ArchiveError::Stale(format!("it ends at {}, {} {when}", newest.end(), format_age(age)));
    let (delay, problem) = match find_overdue_ring(&newest.manifest) {
        Some(overdue) if age <= max_age.map_or(REQUIRED_SILENCE, |limit| limit.0) => {
            (overdue, ArchiveError::StaleRing(describe_ring(&newest.manifest)))
        }
        Some(_) | None => (age, stale),
    };
    match max_age {
        Some(limit) if delay > limit.0 => return Err(problem),
        None if delay > REQUIRED_SILENCE => log::warn!("{problem}"),
        Some(_) | None => {}
    }
    Ok(())
}

/// Returns how long ago the ring's newest copy should have been replaced, if the manifest has an interval.
fn find_overdue_ring(manifest: &Manifest) -> Option<Duration> {
    let interval = manifest.details.ring.interval.filter(|_| !manifest.snapshots.is_empty())?;
    let age = manifest.ring_copies().pop().map_or(Duration::MAX, |copy| world::wall_clock().abs_diff(copy.time));
    age.checked_sub(interval)
}

fn describe_ring(manifest: &Manifest) -> String {
    let Some(copy) = manifest.ring_copies().pop() else { return "NO COMPLETE COPY".to_owned() };
    let renewal = manifest.details.ring.interval.map(|it| format!("; it should be renewed every {}", format_age(it)));
    format!("as of {}{}", describe_time(copy.time), renewal.unwrap_or_default())
}

/// Formats a time since 1970 together with its age.
pub(super) fn describe_time(time: Duration) -> String {
    format!("{}, {} ago", Time::At(time.as_secs()), format_age(world::wall_clock().saturating_sub(time)))
}

async fn print_status(
    bucket: &Arc<Bucket>,
    catalog: &Catalog,
    age: AgeFlags,
    as_json: bool,
) -> Result<(), ArchiveError> {
    let mut total_bytes = 0;
    for id in catalog.ids() {
        let bytes = Timeline::stored_bytes(bucket, id).await?;
        total_bytes += bytes;
        let mut json = json!({"timeline": id.number, "name": id.to_string(), "cluster": id.cluster, "bytes": bytes});
        for unreadable in catalog.unreadable.iter().filter(|it| it.id == id) {
            json["error"] = json!(unreadable.error.to_string());
            let text = format!("timeline {} ({id})\n  UNREADABLE  {}", id.number, unreadable.error);
            writeln!(io::stdout(), "{}", if as_json { json.to_string() } else { escape_message(&text) })?;
        }
        for branch in catalog.branches_of(id) {
            let Branch { name, manifest, .. } = branch;
            let ranges = branch.list_ranges(&manifest.snapshots).await?;
            let suspect = manifest.snapshots.iter().filter(|it| manifest.is_suspect(it));
            json["branch"] = json!(name);
            json["encrypted"] = json!(branch.timeline.is_encrypted);
            json["ranges"] = ranges.iter().map(|[first, last]| json!({"first": first, "last": last})).collect();
            json["end"] = json!(branch.end());
            json["snapshots"] = manifest.snapshots.iter().map(|snapshot| json!(snapshot.point)).collect();
            json["suspect_snapshots"] = suspect.map(|snapshot| json!(snapshot.point)).collect();
            json["ring_time"] = json!(manifest.ring_copies().pop().map(|copy| copy.time.as_secs()));
            json["ring_interval_ms"] = json!(manifest.details.ring.interval.map(|it| it.as_millis() as u64));
            json["forked_from"] = json!(catalog.forked_from(branch));
            json["writer"] = json!(manifest.details.writer);
            let text = format!("timeline {name} ({id})\n  {}", describe_branch(catalog, branch, &ranges).join("\n  "));
            writeln!(io::stdout(), "{}", if as_json { json.to_string() } else { escape_message(&text) })?;
        }
    }
    if !as_json && total_bytes > 0 {
        writeln!(io::stdout(), "stored size   {}", format_size(total_bytes))?;
    }
    check_age(&catalog.branches, age)?;
    let newest = catalog.choose(Target::LATEST, &PointFlags::default())?;
    newest.check_manifest()?;
    if newest.has_newest_objects().await? {
        Ok(())
    } else {
        Err(ArchiveError::Missing("an object that the newest writes need".to_owned()))
    }
}

fn describe_branch(catalog: &Catalog, branch: &Branch, ranges: &[[RestorePoint; 2]]) -> Vec<String> {
    let Branch { timeline, manifest, .. } = branch;
    let mut lines = Vec::new();
    let forked_from = catalog.forked_from(branch);
    let previous = catalog.branches.iter().rfind(|it| it.timeline.id < timeline.id && !forked_from.contains(&&it.name));
    let overlapped = branch.overlapped_timeline().and_then(|id| catalog.branches_of(id).last());
    let mut reached =
        overlapped.or(previous).filter(|it| it.timeline.id.cluster == timeline.id.cluster).map(Branch::end);
    for [first, last] in ranges {
        if let Some(reached) = reached.replace(*last).filter(|reached| reached.revision + 1 < first.revision) {
            lines.push(format!("GAP         after {reached}, before {first}"));
        }
        lines.push(format!("restorable  from {first} to {last}"));
    }
    if let Some(stand_in) = catalog.stand_in_for(branch) {
        lines.push(format!("new key     until its first snapshot, timeline {} has all writes too", stand_in.name));
    } else if ranges.is_empty() || reached != Some(branch.end()) {
        lines.push(format!("GAP         up to the end at {}", branch.end()));
    }
    lines.push(match manifest.snapshots.last() {
        Some(newest) => {
            format!("snapshots   {}; the newest was taken at {}", manifest.snapshots.len(), Time::At(newest.point.time))
        }
        None => "snapshots   none is complete".to_owned(),
    });
    if manifest.details.ring.interval.is_some() || manifest.snapshots.iter().any(|it| it.ring_keys > 0) {
        lines.push(format!("ring        {}", describe_ring(manifest)));
    }
    for snapshot in manifest.snapshots.iter().filter(|it| manifest.is_suspect(it)) {
        lines.push(format!("SUSPECT     the snapshot at {}: its node was later proven wrong", snapshot.point));
    }
    lines.push(match (timeline.is_encrypted, catalog.expects_encryption) {
        (true, _) => "encrypted   yes".to_owned(),
        (false, false) => "encrypted   no".to_owned(),
        (false, true) => "NOT ENCRYPTED, so anyone with access to the store can read it, or has written it".to_owned(),
    });
    if !manifest.details.writer.is_empty() {
        let state = if manifest.details.has_ended { ", which has stopped" } else { "" };
        lines.push(format!("written by  {}{state}", manifest.details.writer.escape_debug()));
    }
    lines.extend(forked_from.iter().map(|other| format!("FORKED      from timeline {other}")));
    lines
}

async fn drop_branches(plan: &DropPlan, is_confirmed: bool, as_json: bool) -> Result<(), ArchiveError> {
    let unreadable = plan.unreadable.iter().map(|it| format!("timeline {}, which is unreadable: {}", it.id, it.error));
    let describe = |branch: &Branch| {
        let id = branch.timeline.id;
        match plan.remaining.ids().into_iter().rfind(|kept| kept.number < id.number && kept.cluster != id.cluster) {
            Some(kept) => format!(
                "{}. Its cluster MAY HAVE REPLACED the cluster of timeline {}, and this may be the only backup of its writes",
                branch.describe(),
                kept.number
            ),
            None => branch.describe(),
        }
    };
    let dropped = Vec::from_iter(plan.branches.iter().map(describe).chain(unreadable));
    let afterwards = match plan.remaining.choose(Target::LATEST, &PointFlags::default()) {
        Ok(chosen) => format!("returns {}", chosen.describe()),
        Err(error) => format!("still fails: {error}"),
    };
    if is_confirmed {
        plan.execute().await?;
    }
    let (verb, later) = if is_confirmed { ("deleted", "now") } else { ("would delete", "then") };
    let text = format!("{verb} {}\na plain restore {later} {afterwards}", dropped.join(&format!("\n{verb} ")));
    let json = json!({"deleted": is_confirmed, "timelines": dropped, "restore": afterwards});
    writeln!(io::stdout(), "{}", if as_json { json.to_string() } else { escape_message(&text) })?;
    if is_confirmed { Ok(()) } else { Err(ArchiveError::Unconfirmed) }
}

/// Prints the changes of keys. Only a replay can tell which writes took effect, and which keys they changed.
async fn print_log(catalog: &Catalog, filter: &LogFlags, as_json: bool, flags: &Flags) -> Result<(), ArchiveError> {
    let (branches, unreadable) = match &filter.timeline {
        Some(name) => (vec![catalog.find(name)?], &[][..]),
        None if catalog.ids().is_empty() => return Err(ArchiveError::Empty),
        // The changes of two clusters must not read as one history.
        None => (catalog.check_has_no_fork().map(|()| catalog.branches.iter().collect())?, &catalog.unreadable[..]),
    };
    let now = world::wall_clock();
    let since = filter.since.map_or(0, |time| time.second(now));
    let until = Target::Time(filter.until.map_or(u64::MAX, |time| time.second(now)));
    if filter.until.is_some_and(|until| until.second(now) < since) {
        return Err(ArchiveError::local("--until is before --since"));
    }
    let keys = Keys::Prefix(filter.prefix.clone().unwrap_or_default().0.into());
    let dir = create_temp_dir()?;
    let options = ReplayOptions { dir: dir.path().into(), cache_bytes: flags.cache_size().0, shows_progress: true };
    let mut printer = ChangePrinter {
        keys,
        since,
        until,
        as_json,
        next: HistoryPosition::default(),
        reached: None,
        printed_revision: 0,
        gaps: Vec::new(),
    };
    // An unreadable timeline does not matter if a later one covers the whole period.
    let covering = branches.iter().filter(|it| it.manifest.has_snapshot_before(since)).map(|it| it.timeline.id).max();
    let missed = unreadable.iter().find(|it| Some(it.id) > covering && !it.is_abandoned());
    // Show everything else before failing.
    let mut result = missed.map_or(Ok(()), |it| Err(it.error.clone()));
    let first = branches.iter().find_map(|branch| branch.manifest.snapshots.first()).map(|it| it.point);
    // A cluster begins at revision 1, so nothing can be missing before that.
    if let Some(first) = first.filter(|first| first.revision > 1 && filter.since.is_some() && since < first.time) {
        printer.gaps.push(format!("before {first}"));
    }
    let last = branches.iter().map(|branch| branch.end()).max_by_key(|end| end.time).unwrap_or_default();
    if filter.since.iter().chain(&filter.until).any(|time| time.second(now) > last.time) {
        printer.gaps.push(format!("after {last}"));
    }
    for branch in branches.into_iter().filter(|branch| branch.last_sign_of_life() >= since) {
        for time in filter.since.iter().chain(&filter.until) {
            branch.check_time(time.second(now)).await?;
        }
        if catalog.expects_encryption && !branch.timeline.is_encrypted {
            log::warn!("timeline {} was written without a secret, so it could be forged", branch.name);
        }
        result = result.and(printer.print_timeline(branch, &options).await);
    }
    result?;
    if printer.gaps.is_empty() { Ok(()) } else { Err(ArchiveError::Incomplete(printer.gaps.join(", or "))) }
}

struct ChangePrinter {
    keys: Keys,
    since: u64,
    until: Target,
    as_json: bool,
    /// The position after the last event that was read.
    next: HistoryPosition,
    /// Where the previous replay has ended, and in which cluster.
    reached: Option<(Uuid, RestorePoint)>,
    /// The last revision that an overlapping timeline has already printed.
    printed_revision: u64,
    /// The parts of the period that the archive does not cover.
    gaps: Vec<String>,
}

impl ChangePrinter {
    /// Prints the changes in one timeline. After a bad segment, continues from the next snapshot, and fails at the end.
    async fn print_timeline(&mut self, branch: &Branch, options: &ReplayOptions) -> Result<(), ArchiveError> {
        let snapshots = branch.snapshots_before(self.until);
        let mut start = branch.snapshots_before(Target::Time(self.since)).len().saturating_sub(1);
        let printed = if branch.overlapped_timeline().is_some() { self.reached } else { None };
        self.printed_revision = printed.map_or(0, |(_, point)| point.revision);
        let mut result = Ok(());
        while start < snapshots.len() {
            let mut replay = Replay::start(branch, &snapshots[..=start], None, options).await?;
            let cluster = branch.timeline.id.cluster;
            if let Some((previous, reached)) = self.reached {
                let gap = format!("between {reached} and {}", replay.point());
                // A restored cluster skips revisions.
                if previous == cluster && reached.revision < replay.point().revision {
                    self.gaps.push(gap);
                } else if previous != cluster {
                    log::info!("the archive has no log {gap}, where the cluster was replaced");
                }
            }
            self.next = HistoryPosition::default();
            let replayed =
                replay.run_to(branch, self.until, Some(&mut |it, write| self.print_changes(it, write))).await;
            self.reached = Some((cluster, replay.point()));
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
        // Skipped revisions have no author, and no events.
        let Some(author) = write.author_label() else { return Ok(()) };
        if time < self.since || revision <= self.printed_revision {
            return Ok(());
        }
        if self.next.at.revision != revision {
            self.next = Cursor::start_of_revision(revision).into();
        }
        while self.next.at.revision == revision {
            let batch = replay.state.read_events(&self.keys, self.next)?;
            self.next = batch.to;
            for event in &batch.events {
                self.print_event(event, Time::At(time), &author)?;
            }
        }
        Ok(())
    }

    fn print_event(&self, event: &KeyEvent, time: Time, author: &str) -> io::Result<()> {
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
