//! The file `integrity.json`, which records the checks and repairs of a disk. It outlives a rebuild, so that a disk that
//! keeps failing is noticed. Losing it only makes the next checks start earlier.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use muster_api::integrity::DataRepair;
use muster_api::users::KeyspaceKind;
use muster_cluster::world;
use muster_store::files::json_file;
use muster_store::files::layout::JOURNAL;
use muster_store::integrity::scrub::ScrubCursor;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The number of repairs to keep. The node's log has all of them.
const MAX_REPAIRS: usize = 32;
/// Repairs of the same file within this time count as one repair.
const SAME_REPAIR_MS: u64 = 60_000;

/// The content of the file. All times are wall-clock times since 1970.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct JournalContent {
    pub(super) running_scrub: Option<RunningScrub>,
    /// When the last scrub that read all data ended.
    pub(super) scrubbed: Option<Duration>,
    /// Why the last scrub could not read all data.
    pub(super) scrub_error: Option<String>,
    /// When the last comparison in which this node matched the majority was requested.
    pub(super) compared: Option<Duration>,
    pub(super) repairs: Vec<DataRepair>,
    /// The number of repairs, including those that `repairs` no longer lists.
    pub(super) repair_count: u64,
}

/// The point at which a scrub resumes after a restart.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct RunningScrub {
    pub(super) keyspace: KeyspaceKind,
    pub(super) cursor: ScrubCursor,
    pub(super) bytes_read: u64,
    /// The first error that made the scrub skip some data.
    pub(super) error: Option<String>,
}

/// The record of a disk's checks and repairs.
#[derive(Debug)]
pub(crate) struct Journal {
    /// The path of the file. The lock is held while the file is written.
    path: Mutex<PathBuf>,
    /// This lock is never held during disk I/O.
    pub(super) content: Mutex<JournalContent>,
}

impl Journal {
    /// Reads the journal of a data directory, or starts an empty one if it cannot be read.
    pub(crate) fn open(dir: &Path) -> Self {
        let path = dir.join(JOURNAL);
        let text = std::fs::read(&path).unwrap_or_default();
        let content = json_file::parse_and_verify(&text).and_then(|(object, _)| serde_json::from_value(object));
        Self { path: Mutex::new(path), content: Mutex::new(content.unwrap_or_default()) }
    }

    /// Adds a repair, and logs it. `value_bytes` is the size of the value, if the repair has replaced one.
    pub(super) fn add_repair(&self, now: Duration, action: String, value_bytes: Option<usize>) {
        let time_ms = now.as_millis() as u64;
        let new = DataRepair {
            time_ms,
            action,
            values: value_bytes.is_some().into(),
            bytes: value_bytes.unwrap_or(0) as u64,
        };
        let mut content = self.content.lock();
        let mut recent = content.repairs.iter_mut().filter(|old| old.time_ms.abs_diff(time_ms) < SAME_REPAIR_MS);
        if let Some(same) = recent.find(|old| old.action == new.action) {
            *same = DataRepair { values: same.values + new.values, bytes: same.bytes + new.bytes, ..new };
            return;
        }
        log::warn!(event = "repaired"; "this node {}", new.action);
        if content.repairs.len() >= MAX_REPAIRS {
            content.repairs.remove(0);
        }
        content.repairs.push(new);
        content.repair_count += 1;
    }

    /// Records a rebuild, and forgets the checks of the old data. Blocks.
    pub(super) fn record_rebuild(self, reason: &str) {
        let JournalContent { repairs, repair_count, .. } = self.content.lock().clone();
        *self.content.lock() = JournalContent { repairs, repair_count, ..JournalContent::default() };
        self.add_repair(world::wall_clock(), format!("quarantined its data to rebuild itself ({reason})"), None);
        self.write();
    }

    /// Writes the journal to disk. An error is only logged.
    pub(super) async fn save(self: &Arc<Self>) {
        let this = self.clone();
        let _: Result<_, _> = world::spawn_blocking(move || this.write()).await;
    }

    fn write(&self) {
        let path = self.path.lock();
        let content = self.content.lock().clone();
        if let Err(error) = json_file::write_atomically(&path, &content) {
            log::warn!(path:% = path.display(), error:%; "failed to write {}: {error}", path.display());
        }
    }
}
