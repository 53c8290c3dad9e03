//! The file that lets a cache start while the cluster is down. The Python client uses the same format.
//!
//! ```json
//! {"format": 1, "cluster": "0b7e11c2-...", "prefix": "config/", "revision": 7, "saved_at_ms": 1798675200000,
//!  "entries": [{"key": "config/mode", "value": "Z3JlZW4=", "create_revision": 2, "modify_revision": 7, "version": 2}]}
//! ```
//!
//! - A cache replaces only an empty file, or a cache file of its own prefix. `testdata/cache_files.txt` has the cases.
//! - The file of an unrelated cluster may be the last copy of its keys, so it is first copied to `NAME.CLUSTER`.

use std::fs::{self, File};
use std::io::{self, Write};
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
use crate::http::client::Client;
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

/// The fields that tell whose file this is. They come first, so that a corrupt file usually still has them.
#[derive(Deserialize)]
struct Header {
    format: u32,
    // Unlike a plain `Option`, this requires the field.
    #[serde(deserialize_with = "Option::deserialize")]
    cluster: Option<Uuid>,
    prefix: Key,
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

/// Why a file cannot be loaded or replaced.
#[derive(Debug, thiserror::Error)]
enum FileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    // The parser's message could quote a value.
    #[error("corrupt file: invalid JSON at line {}, column {}", .0.line(), .0.column())]
    Json(#[from] serde_json::Error),
    #[error("corrupt file: entry {0:?} has no value or lacks the prefix")]
    Entry(Key),
    #[error(transparent)]
    Foreign(#[from] ForeignFile),
}

/// Why a file is not this cache's own.
#[derive(Debug, thiserror::Error)]
enum ForeignFile {
    #[error("it is not a cache file")]
    Unknown,
    #[error("it has format {0}, and this release reads only format {FORMAT}")]
    Format(u32),
    #[error("it belongs to the prefix {0:?}")]
    Prefix(Key),
}

impl CacheFile {
    /// Returns the state to start with, in which saved contents are marked as stale. Returns `None` if the file belongs
    /// to something else. Logs a warning if the file exists but is unusable.
    pub(super) async fn load(&self) -> Option<CacheState> {
        let file = self.clone();
        let (path, prefix) = (self.path.display(), &self.prefix);
        match spawn_blocking(move || file.read_blocking()).await.ok()? {
            Ok((snapshot, age)) => {
                return Some(CacheState { snapshot: Some(snapshot), confirmed: Some(age), ..CacheState::default() });
            }
            Err(FileError::Foreign(why)) => {
                log::warn!(
                    "ignoring cache file {path} for prefix {prefix:?}: {why}; the cache leaves it alone and saves \
                     nothing, so choose another file, or move this one away and restart"
                );
                return None;
            }
            Err(FileError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => log::warn!("ignoring cache file {path} for prefix {prefix:?}: {error}"),
        }
        Some(CacheState::default())
    }

    /// Saves the contents after the first listing and whenever they have changed, until the task is aborted.
    pub(super) async fn save_on_changes(self, client: Client, mut updates: watch::Receiver<CacheState>) {
        let mut saved: Option<(Snapshot, Instant)> = None;
        let mut is_failing = false;
        loop {
            let (snapshot, age) = wait_for_state(&mut updates, |state| {
                if state.has_listed { state.snapshot.clone().zip(state.age()) } else { None }
            })
            .await;
            if saved.as_ref().is_none_or(|(saved, at)| needs_saving(&snapshot, saved, at.elapsed())) {
                match self.save(&client, snapshot.clone(), age).await {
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

    async fn save(&self, client: &Client, snapshot: Snapshot, age: Duration) -> Result<(), FileError> {
        let (file, client) = (self.clone(), client.clone());
        let current_at = unix_time().saturating_sub(age);
        let write = move || file.write_blocking(&snapshot, current_at, |old| client.shared.pin.is_replaced(old));
        spawn_blocking(write).await.map_err(io::Error::from)?
    }

    /// Returns the bytes of `path` and the cluster that they come from, unless this cache may not replace that file.
    fn read_own(&self, path: &Path) -> Result<(Vec<u8>, Option<Uuid>), FileError> {
        if !path.metadata()?.is_file() {
            return Err(ForeignFile::Unknown.into());
        }
        let bytes = fs::read(path)?;
        if bytes.is_empty() {
            return Ok((bytes, None));
        }
        match parse_header(&bytes).ok_or(ForeignFile::Unknown)? {
            Header { format, .. } if format != FORMAT => Err(ForeignFile::Format(format).into()),
            Header { prefix, .. } if prefix != self.prefix => Err(ForeignFile::Prefix(prefix).into()),
            Header { cluster, .. } => Ok((bytes, cluster)),
        }
    }

    /// Like [`Self::read_own`], but a missing file counts as empty.
    fn read_replaceable(&self, path: &Path) -> Result<(Vec<u8>, Option<Uuid>), FileError> {
        match self.read_own(path) {
            Err(FileError::Io(error)) if error.kind() == io::ErrorKind::NotFound => Ok((Vec::new(), None)),
            read => read,
        }
    }

    fn read_blocking(&self) -> Result<(Snapshot, StalenessBound), FileError> {
        let contents: Contents = serde_json::from_slice(&self.read_own(&self.path)?.0)?;
        let mut snapshot = Snapshot::new(contents.cluster, contents.revision);
        snapshot.is_stale = true;
        for saved in contents.entries {
            let Some(value) = saved.value.filter(|_| saved.key.as_bytes().starts_with(self.prefix.as_bytes())) else {
                return Err(FileError::Entry(saved.key));
            };
            let mut item = Item::new(saved.key, value);
            (item.content_type, item.lease, item.version) = (saved.content_type, saved.lease, saved.version);
            (item.create_revision, item.modify_revision) = (saved.create_revision, saved.modify_revision);
            snapshot.insert(item);
        }
        let lag = unix_time().saturating_sub(Duration::from_millis(contents.saved_at_ms));
        Ok((snapshot, StalenessBound { at: ClockReading::now(), lag }))
    }

    /// Saves a snapshot. `current_at` is a Unix time. `is_replaced` tells whether a restore or a recovery has replaced a
    /// cluster.
    fn write_blocking(
        &self,
        snapshot: &Snapshot,
        current_at: Duration,
        is_replaced: impl Fn(Uuid) -> bool,
    ) -> Result<(), FileError> {
        // Check at each save, because another program may have written the file since it was loaded.
        let (old, cluster) = self.read_replaceable(&self.path)?;
        if let Some(cluster) = cluster.filter(|id| Some(*id) != snapshot.cluster_id && !is_replaced(*id)) {
            // Copy instead of renaming, because another process with this file may have saved the new cluster by now.
            let copy = self.path.with_added_extension(cluster.to_string());
            self.read_replaceable(&copy)?;
            replace_file(&copy, &old)?;
            log::warn!(
                "cache for prefix {:?} now follows an unrelated cluster; kept the last copy of cluster {cluster} as {}",
                self.prefix,
                copy.display()
            );
        }
        drop(old);
        let contents = Contents {
            format: FORMAT,
            cluster: snapshot.cluster_id,
            prefix: self.prefix.clone(),
            revision: snapshot.revision,
            saved_at_ms: u64::try_from(current_at.as_millis()).unwrap_or(u64::MAX),
            entries: snapshot.iter().map(item_from_entry).collect(),
        };
        Ok(replace_file(&self.path, &serde_json::to_vec(&contents)?)?)
    }
}

/// Parses the fields before `revision`, or else the whole file, whose fields a tool may have sorted.
fn parse_header(bytes: &[u8]) -> Option<Header> {
    const NEXT_FIELD: &[u8] = br#""revision""#;
    let end = bytes.windows(NEXT_FIELD.len()).position(|window| window == NEXT_FIELD)?;
    let fields = bytes[..end].trim_ascii_end();
    let start = [fields.strip_suffix(b",").unwrap_or(fields), b"}"].concat();
    serde_json::from_slice(&start).or_else(|_| serde_json::from_slice(bytes)).ok()
}

/// Replaces a file atomically and durably.
fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let directory = match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    };
    // A temporary file is created with mode 0600.
    let mut temporary = NamedTempFile::new_in(directory)?;
    temporary.write_all(bytes)?;
    temporary.as_file().sync_all()?;
    temporary.persist(path)?;
    File::open(directory)?.sync_all()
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
        file.write_blocking(&snapshot, Duration::from_secs(1), |_| false).unwrap();
        assert_eq!(fs::read_to_string(&file.path).unwrap(), SAVED);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn a_cache_replaces_only_its_own_file() {
        let directory = tempfile::tempdir().unwrap();
        let table = include_str!("../../../../testdata/cache_files.txt");
        for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (expected, text) = line.split_once(' ').unwrap_or((line, ""));
            let file = CacheFile { prefix: "p/".into(), ..file_with(directory.path(), text.trim()) };
            let found = file.load().await.map_or("leave", |state| state.snapshot.map_or("replace", |_| "load"));
            assert_eq!(found, expected, "{line}");
            let saved = file.write_blocking(&Snapshot::new(None, 9), Duration::ZERO, |_| false);
            let is_unchanged = fs::read_to_string(&file.path).unwrap() == text.trim();
            assert_eq!([saved.is_err(), is_unchanged], [expected == "leave"; 2], "{line}");
        }
        assert!(CacheFile { path: directory.path().to_owned(), prefix: "p/".into() }.load().await.is_none());
    }

    #[test]
    fn the_last_copy_of_an_unrelated_cluster_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let copy = directory.path().join(format!("cache.json.{}", Uuid::from_u128(1)));
        let save = |cluster, is_successor: bool| {
            let snapshot = Snapshot::new(Some(Uuid::from_u128(cluster)), 9);
            file_with(directory.path(), SAVED).write_blocking(&snapshot, Duration::ZERO, |_| is_successor)
        };
        save(1, false).unwrap();
        save(2, true).unwrap();
        assert!(!copy.exists());
        save(2, false).unwrap();
        assert_eq!(fs::read_to_string(&copy).unwrap(), SAVED);

        fs::write(&copy, "notes").unwrap();
        save(2, false).unwrap_err();
        assert_eq!(fs::read_to_string(directory.path().join("cache.json")).unwrap(), SAVED);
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
