//! Remembers the files that reads have found corrupt, truncated or missing.
//!
//! ```text
//! read fails ──> report ──> mark, in memory and in `corrupt.json` ──> Storage::corrupt_files
//!                             └──> recheck ──> the file verifies, or is no longer in use ──> cleared
//! ```
//!
//! - Each engine keeps its marks in its own directory, so they go wherever its files go: an installed snapshot deletes
//!   them, and a quarantine moves them. Release 3.8 ignores the file.
//! - A log keeps its marks in memory, because a start verifies the whole log and refuses a corrupt one.
//! - Only wrong content, a short file or a missing file sets a mark. Other I/O errors neither set nor clear one.
//! - A file is deleted only after its last reader, so a reader that races with a compaction never finds it missing.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::json_file;
use super::state::StateError;

/// The advice for a running node with corrupt data.
pub(super) const ASK_DOCTOR: &str =
    "keep this node's data directory, and run `muster doctor`, which says when this node can be replaced";

/// The advice for a node that cannot start with its data directory.
pub const KEEP_DATA_DIR: &str = "keep the data directory (move it, never delete it), because it may have the only copy \
     of some writes. Replace this node only while the other nodes have a leader and `muster doctor` allows it";

const MARKS_FILE: &str = "corrupt.json";

/// Each new mark costs an fsync, and a missing file fails every read of it. Further faults are not recorded.
const MAX_MARKS_PER_FILE: usize = 8;

/// A file that a read has found corrupt, truncated or missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptFile {
    /// Its path relative to the data directory. It is the directory `tables` until the corrupt table is identified.
    pub path: String,
    /// Whether it belongs to the ring, and not to `/kv`.
    pub in_ring: bool,
    /// What is wrong with it, without advice.
    pub reason: String,
}

/// The data that has to be read again to verify a mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Subject {
    /// One of the tables. The errors of `lsm-tree` do not say which.
    AnyTable,
    Table {
        id: u64,
    },
    /// A value keeps its address when the collector moves it to another file.
    Value {
        address: u64,
        length: u32,
        checksum: u32,
    },
    HistorySegment {
        address: u64,
    },
    LogRecord {
        generation: u64,
        offset: u64,
    },
}

/// A fault in a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    subject: Subject,
    /// Relative to the directory of the marks.
    file: PathBuf,
    reason: String,
}

#[derive(Default, Serialize, Deserialize)]
struct MarksFile {
    marks: Vec<Mark>,
}

/// The result of reading a [`Subject`] again.
#[derive(Debug)]
pub(super) enum Verdict {
    /// It verifies, or is no longer in use.
    Clear,
    /// It is still corrupt, or an I/O error prevented the check.
    Keep,
    /// Like [`Self::Keep`], for data that may have moved to another file.
    KeepIn(PathBuf),
}

/// The marks of one engine or log.
#[derive(Debug)]
pub(super) struct CorruptionMarks {
    dir: PathBuf,
    /// No thread touches the disk while it holds this lock.
    marks: Mutex<Vec<Mark>>,
    /// The marks that are on disk; `None`: they are never saved. The lock is held while the file is written.
    saved: Mutex<Option<Vec<Mark>>>,
}

impl CorruptionMarks {
    /// Creates marks that last until the process ends.
    pub(super) fn in_memory(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), marks: Mutex::default(), saved: Mutex::new(None) }
    }

    /// Loads the marks of the engine in `dir`.
    ///
    /// # Errors
    /// When the file exists, but an I/O error prevents reading it.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let path = dir.join(MARKS_FILE);
        let marks = match std::fs::read(&path) {
            Ok(text) => parse(&text).unwrap_or_else(|error| {
                log::warn!("{}: ignoring the list of corrupt files: {error}", path.display());
                Vec::new()
            }),
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(error),
        };
        let this = Self { dir: dir.to_owned(), marks: Mutex::new(marks.clone()), saved: Mutex::new(Some(marks)) };
        for (path, reason) in this.files() {
            log::error!("{} was found corrupt before this start: {reason}", path.display());
        }
        Ok(this)
    }

    /// Marks a file, and returns the error for the read that failed. Blocks if the mark is new.
    pub(super) fn report(&self, subject: Subject, path: &Path, reason: &str) -> StateError {
        let error = error(path, reason);
        let file = self.relative(path);
        let mut marks = self.marks.lock();
        let of_this_file = marks.iter().filter(|mark| mark.file == file).count();
        if of_this_file >= MAX_MARKS_PER_FILE || marks.iter().any(|mark| mark.subject == subject) {
            return error;
        }
        marks.push(Mark { subject, file, reason: reason.to_owned() });
        drop(marks);
        if of_this_file == 0 {
            log::error!("{error}");
        }
        self.save();
        error
    }

    /// Returns what is marked.
    pub(super) fn subjects(&self) -> Vec<Subject> {
        self.marks.lock().iter().map(|mark| mark.subject).collect()
    }

    /// Lists each marked file once. Touches no disk.
    pub(super) fn files(&self) -> Vec<(PathBuf, String)> {
        let mut files: Vec<_> =
            self.marks.lock().iter().map(|mark| (self.dir.join(&mark.file), mark.reason.clone())).collect();
        files.sort_by(|(left, _), (right, _)| left.cmp(right));
        files.dedup_by(|(later, _), (earlier, _)| later == earlier);
        files
    }

    /// Applies the verdict of `verify` to each mark, and saves the result. Blocks.
    pub(super) fn recheck(&self, mut verify: impl FnMut(Subject) -> Verdict) {
        let before = self.files();
        for subject in self.subjects() {
            match verify(subject) {
                Verdict::Keep => {}
                Verdict::Clear => self.marks.lock().retain(|mark| mark.subject != subject),
                Verdict::KeepIn(path) => {
                    if let Some(mark) = self.marks.lock().iter_mut().find(|mark| mark.subject == subject) {
                        mark.file = self.relative(&path);
                    }
                }
            }
        }
        let after = self.files();
        for (path, _) in before {
            if !after.iter().any(|(marked, _)| *marked == path) {
                log::info!("{} is no longer marked as corrupt", path.display());
            }
        }
        self.save();
    }

    /// Stops saving marks. Readers may outlive the engine, and must not create files in a directory that is being deleted.
    pub(super) fn close(&self) {
        *self.saved.lock() = None;
    }

    /// Writes the marks if they have changed. After an error, for example on a full disk, the next recheck tries again.
    fn save(&self) {
        let mut saved = self.saved.lock();
        let Some(saved) = saved.as_mut() else { return };
        let file = MarksFile { marks: self.marks.lock().clone() };
        if file.marks == *saved {
            return;
        }
        let path = self.dir.join(MARKS_FILE);
        let written = json_file::replace(&path, &file);
        #[cfg(simulated)]
        let written =
            written.and_then(|()| muster_cluster::world::disk::synced(self.dir.parent().unwrap_or(&self.dir)));
        match written {
            Ok(()) => *saved = file.marks,
            Err(error) => log::warn!("{}: cannot save the list of corrupt files: {error}", path.display()),
        }
    }

    fn relative(&self, path: &Path) -> PathBuf {
        path.strip_prefix(&self.dir).unwrap_or(path).to_owned()
    }
}

/// Returns the error for a read of a corrupt file.
pub(super) fn error(path: &Path, reason: &str) -> StateError {
    StateError(format!("{} is corrupt: {reason}; {ASK_DOCTOR}", path.display()))
}

/// Describes an error of a read if it shows that data was lost. `None`: the error may be transient.
pub(super) fn data_loss(error: &io::Error) -> Option<&'static str> {
    match error.kind() {
        ErrorKind::NotFound => Some("the file is missing"),
        ErrorKind::UnexpectedEof => Some("the file is truncated"),
        _ => None,
    }
}

fn parse(text: &[u8]) -> Result<Vec<Mark>, serde_json::Error> {
    let (object, _) = json_file::parse(text)?;
    Ok(serde_json::from_value::<MarksFile>(object)?.marks)
}
