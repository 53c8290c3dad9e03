//! The file that lets a cache start while the cluster is down. The Python client uses the same format.
//!
//! ```json
//! {"format": 1, "cluster": "0b7e11c2-...", "prefix": "config/", "revision": 7, "saved_at_ms": 1798675200000,
//!  "entries": [{"key": "config/mode", "value": "Z3JlZW4=", "create_revision": 2, "modify_revision": 7, "version": 2}]}
//! ```

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::{CacheState, Snapshot, StalenessBound, wait_for_state};
use crate::api::Key;
use crate::api::kv::{Item, Value};
use crate::api::lease::LeaseId;
use crate::http::clock::ClockReading;
use crate::http::operations::read::Entry;

const FORMAT: u32 = 1;
/// The minimum time between two saves.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the file is rewritten even if no key has changed. This updates its timestamp, so that the cache does not
/// overestimate its age after a restart.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10 * 60);

#[derive(Debug, Clone)]
pub(super) struct CacheFile {
    pub(super) path: PathBuf,
    pub(super) prefix: Key,
}

#[derive(Serialize, Deserialize)]
struct Contents {
    format: u32,
    cluster: Option<Uuid>,
    prefix: Key,
    revision: u64,
    /// When the entries were last known to be current, which is shortly before they were saved.
    saved_at_ms: u64,
    entries: Vec<SavedItem>,
}

/// An item whose value is always in base64, as `value`.
#[derive(Debug, Serialize, Deserialize)]
struct SavedItem {
    key: Key,
    value: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    create_revision: u64,
    modify_revision: u64,
    version: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lease: Option<LeaseId>,
}

/// Why a file cannot be loaded.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("corrupt file: {0}")]
    Json(#[from] serde_json::Error),
    #[error("corrupt file: entry {0:?} has no value or lacks the prefix")]
    Entry(Key),
    #[error("unsupported file format {0}; this release reads only format {FORMAT}")]
    Format(u32),
    #[error("the file belongs to the prefix {0:?}")]
    Prefix(Key),
}

impl CacheFile {
    /// Returns the saved contents, marked as stale, and their age. Logs a warning if the file exists but is unusable.
    pub(super) async fn load(&self) -> Option<(Snapshot, StalenessBound)> {
        let file = self.clone();
        match spawn_blocking(move || file.read_blocking()).await.ok()? {
            Ok(loaded) => Some(loaded),
            Err(LoadError::Io(error)) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                log::warn!("ignoring cache file {} for prefix {:?}: {error}", self.path.display(), self.prefix);
                None
            }
        }
    }

    /// Saves the contents after the first listing and whenever they have changed, until the task is aborted.
    pub(super) async fn save_on_changes(self, mut updates: watch::Receiver<CacheState>) {
        let mut saved: Option<(Snapshot, Instant)> = None;
        let mut is_failing = false;
        loop {
            let (snapshot, age) = wait_for_state(&mut updates, |state| {
                if state.has_listed { state.snapshot.clone().zip(state.age()) } else { None }
            })
            .await;
            if saved.as_ref().is_none_or(|(saved, at)| needs_saving(&snapshot, saved, at.elapsed())) {
                match self.save(snapshot.clone(), age).await {
                    Ok(()) => {
                        saved = Some((snapshot, Instant::now()));
                        is_failing = false;
                    }
                    Err(_) if is_failing => {}
                    Err(error) => {
                        log::warn!(
                            "failed to write cache file {} for prefix {:?}: {error}",
                            self.path.display(),
                            self.prefix
                        );
                        is_failing = true;
                    }
                }
            }
            sleep(SAVE_INTERVAL).await;
        }
    }

    async fn save(&self, snapshot: Snapshot, age: Duration) -> io::Result<()> {
        let file = self.clone();
        let current_at = unix_time().saturating_sub(age);
        spawn_blocking(move || file.write_blocking(&snapshot, current_at)).await?
    }

    fn read_blocking(&self) -> Result<(Snapshot, StalenessBound), LoadError> {
        let contents: Contents = serde_json::from_slice(&fs::read(&self.path)?)?;
        if contents.format != FORMAT {
            return Err(LoadError::Format(contents.format));
        }
        if contents.prefix != self.prefix {
            return Err(LoadError::Prefix(contents.prefix));
        }
        let mut snapshot = Snapshot::new(contents.cluster, contents.revision);
        snapshot.is_stale = true;
        for saved in contents.entries {
            let Some(value) = saved.value.filter(|_| saved.key.as_bytes().starts_with(self.prefix.as_bytes())) else {
                return Err(LoadError::Entry(saved.key));
            };
            let mut item = Item::new(saved.key, value);
            (item.content_type, item.lease, item.version) = (saved.content_type, saved.lease, saved.version);
            (item.create_revision, item.modify_revision) = (saved.create_revision, saved.modify_revision);
            snapshot.insert(item);
        }
        let lag = unix_time().saturating_sub(Duration::from_millis(contents.saved_at_ms));
        Ok((snapshot, StalenessBound { at: ClockReading::now(), lag }))
    }

    /// Replaces the file atomically and durably. `current_at` is a Unix time.
    fn write_blocking(&self, snapshot: &Snapshot, current_at: Duration) -> io::Result<()> {
        let contents = Contents {
            format: FORMAT,
            cluster: snapshot.cluster_id,
            prefix: self.prefix.clone(),
            revision: snapshot.revision,
            saved_at_ms: u64::try_from(current_at.as_millis()).unwrap_or(u64::MAX),
            entries: snapshot.iter().map(item_from_entry).collect(),
        };
        let directory = match self.path.parent() {
            Some(parent) if parent != Path::new("") => parent,
            _ => Path::new("."),
        };
        // A temporary file is created with mode 0600.
        let temporary = NamedTempFile::new_in(directory)?;
        {
            let mut writer = BufWriter::new(temporary.as_file());
            serde_json::to_writer(&mut writer, &contents)?;
            writer.flush()?;
        }
        temporary.as_file().sync_all()?;
        temporary.persist(&self.path)?;
        File::open(directory)?.sync_all()
    }
}

/// Returns whether `current` should replace the file's contents. A newer revision alone does not trigger a save,
/// because the revision increases with every write to any key in the cluster.
fn needs_saving(current: &Snapshot, saved: &Snapshot, since_saved: Duration) -> bool {
    current.cluster_id != saved.cluster_id
        || current.keys_changed_since(saved).next().is_some()
        || since_saved > REFRESH_INTERVAL
}

fn item_from_entry(entry: &Entry) -> SavedItem {
    let Entry { key, value, content_type, create_revision, modify_revision, version, lease, .. } = entry.clone();
    SavedItem { key, value: Some(Value(value)), content_type, create_revision, modify_revision, version, lease }
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAVED: &str = concat!(
        r#"{"format":1,"cluster":"00000000-0000-0000-0000-000000000001","prefix":"c/","revision":7,"#,
        r#""saved_at_ms":1000,"entries":[{"key":{"base64":"Yy//"},"value":"Z3JlZW4=","content_type":"text/plain","#,
        r#""create_revision":2,"modify_revision":6,"version":3,"lease":"00000000000000ab"}]}"#
    );

    fn file_with(directory: &Path, text: &str) -> CacheFile {
        let path = directory.join("cache.json");
        fs::write(&path, text).unwrap();
        CacheFile { path, prefix: "c/".into() }
    }

    #[test]
    fn cache_files_keep_their_layout() {
        let mut section = muster_test_support::formats::Section::new("A client's cache file");
        section.text("JSON", SAVED);
        section.assert_reviewed();

        let directory = tempfile::tempdir().unwrap();
        let file = file_with(directory.path(), SAVED);
        let (snapshot, _) = file.read_blocking().unwrap();
        assert_eq!(snapshot.get(b"c/\xff").unwrap().value, "green");
        fs::remove_file(&file.path).unwrap();
        file.write_blocking(&snapshot, Duration::from_secs(1)).unwrap();
        assert_eq!(fs::read_to_string(&file.path).unwrap(), SAVED);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn an_unusable_file_is_refused_with_the_reason() {
        let directory = tempfile::tempdir().unwrap();
        for (text, reason) in [
            (String::new(), "corrupt"),
            (SAVED[..SAVED.len() - 2].to_owned(), "corrupt"),
            (SAVED.replace(r#""value":"Z3JlZW4=","#, ""), "has no value"),
            (SAVED.replace("Yy//", "eA=="), "lacks the prefix"),
            (SAVED.replace(r#""format":1"#, r#""format":2"#), "format 2"),
            (SAVED.replace(r#""c/""#, r#""c""#), r#"belongs to the prefix "c""#),
        ] {
            let error = file_with(directory.path(), &text).read_blocking().unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
