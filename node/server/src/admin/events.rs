//! The list of `muster status events`. Each node keeps some of its own log lines, and merges all nodes' lines when
//! asked.
//!
//! ```text
//! log line with an `event` in the table ──> memory ──> events.json        other nodes ──┐
//!                                              └────────────────────────────────────────┴──> merge
//! ```
//!
//! - It needs no quorum, so it works during the outage that it should explain.
//! - Each kind has a limit of its own, so a flapping node cannot push out a repair.
//! - Recording never waits for the disk.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use log::Record;
use log::kv::Key;
use muster_api::events::ClusterEvent;
use muster_cluster::world;
use muster_common::paths::with_given_paths;
use muster_store::files::json_file;
use muster_store::files::layout::EVENTS;
use muster_store::model::{records, settings};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::Reporter;

/// The kind of each logged event that belongs in the list. Every user may read these lines, so none may name a key.
const KINDS: [(&str, &[&str]); 10] = [
    ("election", &["leader_elected", "stepping_down", "stepped_down"]),
    (
        "node",
        &[
            "started",
            "unclean_start",
            "member_failed",
            "member_stopped",
            "member_returned",
            "address_changed",
            "removed",
            "link_failed",
            "link_recovered",
        ],
    ),
    ("voters", &["bootstrap", "cluster_assembled", "voters_changed", "learners_changed"]),
    ("repair", &["repaired"]),
    ("rebuild", &["rebuild_permitted", "quarantined"]),
    ("restore", &["cluster_replaced", "split_brain"]),
    ("upgrade", &["release_changed", "version_raised"]),
    ("setting", &["setting_changed"]),
    ("archive", &["archive_failed", "archive_recovered", "archive_timeline"]),
    ("disk", &["disk_full", "disk_stalled", "disk_failed", "disk_recovered"]),
];
const MAX_EVENTS_PER_KIND: usize = 50;
const MAX_MESSAGE_CHARS: usize = 400;
/// Nodes that log the same message within this time have seen the same event.
const SAME_EVENT_MS: u64 = 30_000;
/// The pause after each write of the file.
const SAVE_PAUSE: Duration = Duration::from_secs(1);
/// How long a stopping node waits for its last write.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);
/// How often a follower checks whether a change of the members is committed.
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The events of this process. They are global like the logger, so that they outlast the restarts of the node.
static RECORDER: LazyLock<Recorder> = LazyLock::new(Recorder::default);

/// An event as one node has recorded it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedEvent {
    time_ms: u64,
    kind: String,
    message: String,
    /// The term that an election has begun. It identifies the election, which nodes may describe differently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    term: Option<u64>,
}

/// The content of `events.json`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct EventFile {
    /// The release that wrote the file.
    release: String,
    events: Vec<LoggedEvent>,
}

#[derive(Debug, Default)]
struct Recorder {
    /// This lock is never held during disk I/O.
    memory: Mutex<Memory>,
    changed: Notify,
    /// The file, once it has been read. The lock is held while the file is used.
    path: Mutex<Option<PathBuf>>,
}

#[derive(Debug, Default)]
struct Memory {
    events: Vec<LoggedEvent>,
    is_unsaved: bool,
}

/// Records a log line if it belongs in the list.
pub fn record_log_line(line: &Record<'_>) {
    let field = |name| line.key_values().get(Key::from_str(name));
    let Some(event) = field("event").map(|event| event.to_string()) else { return };
    let Some((kind, _)) = KINDS.iter().find(|(_, events)| events.contains(&event.as_str())) else { return };
    let is_election = event == "leader_elected";
    // A node that starts learns of the leader too, but has seen no election.
    if is_election && field("reason").is_none() {
        return;
    }
    let event = LoggedEvent {
        time_ms: world::wall_clock().as_millis() as u64,
        kind: (*kind).to_owned(),
        message: with_given_paths(&line.args().to_string()).chars().take(MAX_MESSAGE_CHARS).collect(),
        term: field("term").and_then(|term| term.to_u64()).filter(|_| is_election),
    };
    let mut memory = RECORDER.memory.lock();
    append(&mut memory.events, event);
    memory.is_unsaved = true;
    RECORDER.changed.notify_one();
}

/// Adds an event, and drops the oldest one of its kind if there are too many.
fn append(events: &mut Vec<LoggedEvent>, new: LoggedEvent) {
    let same_kind = Vec::from_iter((0..events.len()).filter(|at| events[*at].kind == new.kind));
    if same_kind.len() >= MAX_EVENTS_PER_KIND {
        events.remove(same_kind[0]);
    }
    events.push(new);
}

/// Returns the events that this node has recorded, oldest first.
pub fn local_events() -> Vec<LoggedEvent> {
    RECORDER.memory.lock().events.clone()
}

/// Reads the events of earlier runs from the data directory, and from then on saves the new ones there.
pub(crate) async fn keep_saved(dir: &Path) {
    // The nodes of a simulation share one process, and so would share their events.
    if cfg!(simulated) {
        return;
    }
    let path = dir.join(EVENTS);
    let _: Result<_, _> = world::spawn_blocking(move || load(path)).await;
    loop {
        let _: Result<_, _> = world::spawn_blocking(save).await;
        sleep(SAVE_PAUSE).await;
        RECORDER.changed.notified().await;
    }
}

/// Saves the last events of a node that stops, unless its disk hangs.
pub(crate) async fn flush() {
    let _: Result<_, _> = timeout(FLUSH_TIMEOUT, world::spawn_blocking(save)).await;
}

/// Reads the file, unless this process has done so before. A file that cannot be read is replaced.
fn load(path: PathBuf) {
    let mut loaded = RECORDER.path.lock();
    if loaded.is_some() {
        return;
    }
    let text = std::fs::read(&path).unwrap_or_default();
    let file = json_file::parse_and_verify(&text).and_then(|(object, _)| serde_json::from_value(object));
    let EventFile { release, mut events } = file.unwrap_or_default();
    {
        let mut memory = RECORDER.memory.lock();
        memory.events.drain(..).for_each(|event| append(&mut events, event));
        memory.events = events;
    }
    *loaded = Some(path);
    let current = env!("CARGO_PKG_VERSION");
    if !release.is_empty() && release != current {
        log::info!(event = "release_changed"; "this node now runs release {current}, instead of {release}");
    }
}

fn save() {
    let path = RECORDER.path.lock();
    let Some(path) = &*path else { return };
    if !std::mem::take(&mut RECORDER.memory.lock().is_unsaved) {
        return;
    }
    let file = EventFile { release: env!("CARGO_PKG_VERSION").to_owned(), events: local_events() };
    // The cause of a failure, such as a full disk, has its own report. The next event tries again.
    if json_file::write_atomically(path, &file).is_err() {
        RECORDER.memory.lock().is_unsaved = true;
    }
}

/// Merges the events of the named nodes into one list, oldest first.
pub fn merge(nodes: Vec<(String, Vec<LoggedEvent>)>) -> Vec<ClusterEvent> {
    let mut all = Vec::new();
    for (name, events) in &nodes {
        for event in events {
            all.push((LoggedEvent { message: event.message.replace("this node", name), ..event.clone() }, name));
        }
    }
    all.sort_by_key(|(event, _)| event.time_ms);

    let mut merged: Vec<(LoggedEvent, BTreeSet<String>)> = Vec::new();
    for (event, name) in all {
        match find_same_event(&mut merged, &event).filter(|seen_by| !seen_by.contains(name)) {
            Some(seen_by) => drop(seen_by.insert(name.clone())),
            None => merged.push((event, [name.clone()].into())),
        }
    }
    let to_api = |(LoggedEvent { time_ms, kind, message, .. }, seen_by): (LoggedEvent, BTreeSet<String>)| {
        ClusterEvent { time_ms, kind, message, seen_by: seen_by.into_iter().collect() }
    };
    merged.into_iter().map(to_api).collect()
}

/// Returns who has seen the latest event that matches `event`. A node that is among them has seen it happen again, which
/// is possible even for a term, because a restored cluster counts its terms anew.
fn find_same_event<'a>(
    merged: &'a mut [(LoggedEvent, BTreeSet<String>)],
    event: &LoggedEvent,
) -> Option<&'a mut BTreeSet<String>> {
    let found = match event.term {
        Some(_) => merged.iter_mut().rfind(|(known, _)| known.term == event.term),
        None => {
            let mut recent =
                merged.iter_mut().rev().take_while(|(known, _)| event.time_ms - known.time_ms < SAME_EVENT_MS);
            recent.find(|(known, _)| known.message == event.message)
        }
    };
    found.map(|(_, seen_by)| seen_by)
}

impl Reporter {
    /// Returns the restore that has created the cluster. It comes from the replicated state, because the nodes that saw
    /// it may be gone.
    pub fn restoration_event(&self) -> Option<ClusterEvent> {
        let restoration = records::RESTORATION.get_valid(&self.view.configuration())?;
        let (kind, message) = ("restore".to_owned(), restoration.describe(!self.ring.layout().slots.is_empty()));
        Some(ClusterEvent { time_ms: restoration.time_ms, kind, message, seen_by: Vec::new() })
    }

    /// Logs the changes of voters and the removals that another node makes, so that their record outlives that leader.
    /// The messages match the leader's own, with which they are merged.
    pub(crate) async fn log_membership_changes(&self) {
        let view = &self.view;
        loop {
            let (old_voters, old_learners) = (view.voters(), view.learners());
            view.wait_for_membership_change().await;
            let is_own_change = view.subscribe_leadership().borrow().leader == Some(view.me());
            while view.is_membership_changing() {
                sleep(COMMIT_POLL_INTERVAL).await;
            }
            if is_own_change || old_voters.is_empty() || !self.replication.reads.is_in_sync_with_leader(view) {
                continue;
            }
            let names = |ids: &BTreeSet<Uuid>| Vec::from_iter(ids.iter().map(|id| view.name(*id))).join(", ");
            let voters = view.voters();
            if voters != old_voters {
                log::info!(event = "voters_changed"; "the voters are now {}", names(&voters));
            }
            let mut removed = &(&old_voters | &old_learners) - &(&voters | &view.learners());
            removed.retain(|id| !view.member_list().is_read_replica(*id));
            if !removed.is_empty() {
                log::info!(event = "learners_changed"; "removed learners: {}", names(&removed));
            }
        }
    }

    /// Logs each change of the cluster's settings and version, until the node stops.
    pub(crate) async fn log_setting_changes(&self) {
        let mut configuration = self.view.subscribe_configuration();
        let read = || (serde_json::to_value(self.config()).unwrap_or_default(), self.view.cluster_version());
        let mut before = read();
        // The bootstrap writes this setting after all others that a user can change.
        let has_initial_settings = || self.view.has_setting(settings::REPLACE_AFTER.name);
        let mut is_initialized = has_initial_settings();
        while configuration.changed().await.is_ok() {
            let was_initialized = std::mem::replace(&mut is_initialized, has_initial_settings());
            let (old, old_version) = std::mem::replace(&mut before, read());
            let (new, version) = &before;
            // A node that is catching up applies changes that were made long ago.
            if !was_initialized || !self.replication.reads.is_in_sync_with_leader(&self.view) {
                continue;
            }
            for (name, value) in new.as_object().into_iter().flatten().filter(|(name, value)| old[name] != **value) {
                let [old, new] = [&old[name], value].map(|value| value.to_string().replace('"', ""));
                let name = name.replace('_', "-");
                log::info!(event = "setting_changed", subject = name; "the setting {name} is now {new} (was {old})");
            }
            if *version > old_version {
                log::info!(event = "version_raised"; "the cluster version is now {} (was {})", version.0, old_version.0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(seconds: u64, kind: &str, message: &str) -> LoggedEvent {
        LoggedEvent { time_ms: seconds * 1_000, kind: kind.to_owned(), message: message.to_owned(), term: None }
    }

    #[test]
    fn a_flapping_node_does_not_push_out_a_repair() {
        let mut events = vec![event(0, "repair", "repaired")];
        (1..1_000).for_each(|second| append(&mut events, event(second, "node", "flaps")));
        assert_eq!(events.len(), 1 + MAX_EVENTS_PER_KIND);
        assert_eq!((events[0].time_ms, events[1].time_ms), (0, 950_000));
    }

    #[test]
    fn what_several_nodes_saw_is_one_event() {
        let election = |seconds, message| LoggedEvent { term: Some(7), ..event(seconds, "election", message) };
        let failure = |seconds| event(seconds, "node", "n3 failed");
        let start = event(1, "node", "this node started");
        let merged = merge(vec![
            ("n1".to_owned(), vec![start.clone(), election(2, "n1 leads"), failure(10), failure(20)]),
            ("n2".to_owned(), vec![start, failure(11), failure(21), election(900, "n1 leads, it seems")]),
        ]);
        let lines = Vec::from_iter(merged.iter().map(|it| format!("{}: {}", it.seen_by.join(" "), it.message)));
        assert_eq!(
            lines,
            ["n1: n1 started", "n2: n2 started", "n1 n2: n1 leads", "n1 n2: n3 failed", "n1 n2: n3 failed"]
        );
    }

    #[test]
    fn the_api_lists_every_kind() {
        assert!(KINDS.iter().all(|(kind, _)| muster_api::events::KINDS.contains(kind)));
    }
}
