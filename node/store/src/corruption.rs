//! Remembers the files that reads or the scrub have found corrupt, truncated or missing.
//!
//! ```text
//! read fails ──> report ──> mark, in memory and in `corrupt.json` ──> Storage::corrupt_files
//!                             └──> recheck ──> the file verifies, or is no longer in use ──> cleared
//! ```
//!
//! - A *corruption mark* records one such finding. Each engine saves its marks in its own directory, so installing a
//!   snapshot deletes them along with the corrupt files, and a quarantine moves them.
//! - A write-ahead log keeps its corruption marks only in memory, because the node verifies the whole log at startup
//!   and never opens a corrupt one.
//! - Only wrong content, a [bad block](crate::files::media), a short file or a missing file sets a corruption
//!   mark. Other I/O errors neither set nor clear a mark.
//! - A file is deleted only after its last reader has finished, so a reader that races with a compaction never finds it
//!   missing.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::StateError;
use crate::files::{OpenError, json_file, media};
use crate::threads::Mutex;

const MARKS_FILE: &str = "corrupt.json";

/// The maximum number of corruption marks per file. Each new mark costs an fsync, and without a cap every failed read
/// of a missing file could add another mark.
const MAX_MARKS_PER_FILE: usize = 8;

/// A file that a read has found corrupt, truncated or missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptFile {
    /// The file's path relative to the data directory. If an LSM table is corrupt but it is not yet known which, this
    /// is the path of the `tables` directory.
    pub path: String,
    /// Whether the file belongs to the ring keyspace rather than to `/kv`.
    pub in_ring: bool,
    /// What is wrong with the file. The text includes no advice for the operator.
    pub reason: String,
    /// How the node can get rid of the corruption.
    pub remedy: Remedy,
}

impl CorruptFile {}

/// How a node can get rid of a piece of corrupt data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// Fetch the value from a peer.
    FetchValue,
    /// Drop the history up to the end of the segment at this address.
    DropHistory(u64),
    /// Purge the log up to the entry with this index.
    PurgeLog(u64),
    /// Quarantine the data, and join as a new node.
    Rebuild,
    /// Change nothing, because it is not proven which data is wrong.
    None,
}

/// Identifies the data that was found corrupt, so that a later recheck can read the same data again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CorruptData {
    /// One of the LSM tree's tables is corrupt, but it is not yet known which, because the errors of `lsm-tree` do not
    /// name the table.
    AnyTable,
    Table {
        id: u64,
    },
    /// A value in the value log. It is identified by address, which stays the same when the garbage collector moves the
    /// value to another file.
    Value {
        address: u64,
        length: u32,
        checksum: u32,
    },
    HistorySegment {
        address: u64,
    },
    /// Records in a segment of a log. No entry after `last_index` is affected.
    LogEntries {
        reuse_count: u64,
        last_index: u64,
    },
    /// A segment of a log that is missing.
    LogRecord {
        reuse_count: u64,
        offset: u64,
    },
    /// A log's control file, or a file that says which tables are in use.
    Metadata,
    /// The state differs from the state that a majority of the voters agree on.
    Diverged,
    /// The state differs from another replica's, and there is no majority for either.
    Disputed,
}

impl CorruptData {
    fn remedy(self) -> Remedy {
        match self {
            Self::Value { .. } => Remedy::FetchValue,
            Self::HistorySegment { address } => Remedy::DropHistory(address),
            Self::LogEntries { last_index, .. } => Remedy::PurgeLog(last_index),
            Self::Table { .. } | Self::LogRecord { .. } | Self::Metadata | Self::Diverged => Remedy::Rebuild,
            Self::AnyTable | Self::Disputed => Remedy::None,
        }
    }
}

/// A corruption mark: a record that one piece of data in a file was found corrupt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct CorruptionMark {
    subject: CorruptData,
    /// The path of the corrupt file, relative to [`CorruptionMarks::dir`].
    file: PathBuf,
    reason: String,
}

#[derive(Default, Serialize, Deserialize)]
struct MarksFile {
    marks: Vec<CorruptionMark>,
}

/// The result of reading a [`CorruptData`] again.
#[derive(Debug)]
pub(crate) enum RecheckResult {
    /// The data is now intact or no longer in use, so its corruption mark can be removed.
    Clear,
    /// The data is still corrupt, or an I/O error prevented the check, so its corruption mark stays.
    Keep,
    /// The data is still corrupt, and is now in the given file, which may differ from the file that was first reported.
    KeepIn(PathBuf),
}

impl RecheckResult {
    /// Returns [`Self::Clear`] if the data was read successfully, and [`Self::Keep`] otherwise.
    pub(crate) fn from_read<T>(read: Result<T, StateError>) -> Self {
        read.map_or(Self::Keep, |_| Self::Clear)
    }
}

/// The list of known corruption in the files of one storage engine or one log.
#[derive(Debug)]
pub(crate) struct CorruptionMarks {
    dir: PathBuf,
    /// The current corruption marks. This lock is never held during disk I/O.
    marks: Mutex<Vec<CorruptionMark>>,
    /// The corruption marks as last written to disk, or `None` if saving is disabled. The lock is held while the file
    /// is written.
    saved: Mutex<Option<Vec<CorruptionMark>>>,
}

impl CorruptionMarks {
    /// Creates an empty list of corruption marks that is never saved to disk.
    pub(crate) fn in_memory(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), marks: Mutex::default(), saved: Mutex::new(None) }
    }

    /// Loads the corruption marks of the engine in `dir`.
    ///
    /// # Errors
    /// When the file exists, but an I/O error prevents reading it.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        let path = dir.join(MARKS_FILE);
        let marks = match media::read_file(&path) {
            Ok(text) => parse_marks_file(&text).unwrap_or_else(|error| {
                log::warn!(
                    path:% = path.display(), error:%;
                    "{}: ignoring the list of corrupt files: {error}",
                    path.display()
                );
                Vec::new()
            }),
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(error),
        };
        let this = Self { marks: Mutex::new(marks.clone()), saved: Mutex::new(Some(marks)), ..Self::in_memory(dir) };
        for (path, reason, _) in this.corrupt_files() {
            log::error!(
                event = "corruption", path:% = path.display(), error:% = reason;
                "{} was found corrupt before this start: {reason}",
                path.display()
            );
        }
        Ok(this)
    }

    /// Records that `subject` in the file at `path` is corrupt, and returns the error for the failed read. Blocks to
    /// save the list if the corruption was not known yet.
    pub(crate) fn record_corruption(&self, subject: CorruptData, path: &Path, reason: &str) -> StateError {
        let error = corrupt_file_error(path, reason);
        let file = self.relative_path(path);
        let mut marks = self.marks.lock();
        let of_this_file = marks.iter().filter(|mark| mark.file == file).count();
        if of_this_file >= MAX_MARKS_PER_FILE || marks.iter().any(|mark| mark.subject == subject) {
            return error;
        }
        marks.push(CorruptionMark { subject, file, reason: reason.to_owned() });
        drop(marks);
        if of_this_file == 0 {
            log::error!(event = "corruption", path:% = path.display(), error:% = reason; "{error}");
        }
        self.save();
        error
    }

    /// Returns all data that is currently recorded as corrupt.
    pub(crate) fn corrupt_data(&self) -> Vec<CorruptData> {
        self.marks.lock().iter().map(|mark| mark.subject).collect()
    }

    /// Returns the path of each corrupt file, with one reason and remedy per file. Does no disk I/O.
    pub(crate) fn corrupt_files(&self) -> Vec<(PathBuf, String, Remedy)> {
        let mut files: Vec<_> = self
            .marks
            .lock()
            .iter()
            .map(|mark| (self.dir.join(&mark.file), mark.reason.clone(), mark.subject.remedy()))
            .collect();
        files.sort_by(|(left, ..), (right, ..)| left.cmp(right));
        files.dedup_by(|(later, ..), (earlier, ..)| later == earlier);
        files
    }

    /// Calls `verify` for each corruption mark, keeps or removes the mark according to the result, and saves the list.
    /// Blocks.
    pub(crate) fn recheck_all(&self, mut verify: impl FnMut(CorruptData) -> RecheckResult) {
        let before = self.corrupt_files();
        for subject in self.corrupt_data() {
            match verify(subject) {
                RecheckResult::Keep => {}
                RecheckResult::Clear => self.marks.lock().retain(|mark| mark.subject != subject),
                RecheckResult::KeepIn(path) => {
                    if let Some(mark) = self.marks.lock().iter_mut().find(|mark| mark.subject == subject) {
                        mark.file = self.relative_path(&path);
                    }
                }
            }
        }
        let after = self.corrupt_files();
        for (path, ..) in before {
            if !after.iter().any(|(marked, ..)| *marked == path) {
                log::info!(
                    event = "corruption_cleared", path:% = path.display();
                    "{} is no longer marked as corrupt",
                    path.display()
                );
            }
        }
        self.save();
    }

    /// Removes the corruption marks that `is_resolved` selects. Blocks.
    pub(crate) fn clear_if(&self, is_resolved: impl Fn(CorruptData) -> bool) {
        self.recheck_all(|subject| if is_resolved(subject) { RecheckResult::Clear } else { RecheckResult::Keep });
    }

    /// Converts the error of a read, and marks `subject` if the error proves corruption.
    pub(crate) fn classify_read_error(&self, subject: CorruptData, path: &Path, error: io::Error) -> StateError {
        match corruption_reason(&error) {
            Some(reason) => self.record_corruption(subject, path, reason),
            None => OpenError::io("read", path, error).into(),
        }
    }

    /// Stops saving corruption marks to disk. Readers may outlive the engine, and must not create files in a directory
    /// that is being deleted.
    pub(crate) fn stop_saving(&self) {
        *self.saved.lock() = None;
    }

    /// Writes the corruption marks to disk if they have changed. After an error, for example on a full disk, the next
    /// recheck tries again.
    fn save(&self) {
        let mut saved = self.saved.lock();
        let Some(saved) = saved.as_mut() else { return };
        let file = MarksFile { marks: self.marks.lock().clone() };
        if file.marks == *saved {
            return;
        }
        let path = self.dir.join(MARKS_FILE);
        let written = json_file::write_atomically(&path, &file);
        #[cfg(simulated)]
        let written =
            written.and_then(|()| muster_cluster::world::disk::synced(self.dir.parent().unwrap_or(&self.dir)));
        match written {
            Ok(()) => *saved = file.marks,
            Err(error) => log::warn!(
                path:% = path.display(), error:%;
                "{}: failed to save the list of corrupt files: {error}",
                path.display()
            ),
        }
    }

    fn relative_path(&self, path: &Path) -> PathBuf {
        path.strip_prefix(&self.dir).unwrap_or(path).to_owned()
    }
}

/// Returns the error for a read of a corrupt file.
pub(crate) fn corrupt_file_error(path: &Path, reason: &str) -> StateError {
    StateError::CorruptFile { path: path.to_owned(), reason: reason.to_owned() }
}

/// Returns a description if a read error shows that the file is missing, is truncated or has a bad block. Returns `None`
/// for other errors, which may be transient.
pub(crate) fn corruption_reason(error: &io::Error) -> Option<&'static str> {
    match error.kind() {
        ErrorKind::NotFound => Some("the file is missing"),
        ErrorKind::UnexpectedEof => Some("the file is truncated"),
        _ => media::bad_block_offset(error).map(|_| media::UNREADABLE),
    }
}

fn parse_marks_file(text: &[u8]) -> Result<Vec<CorruptionMark>, serde_json::Error> {
    let (object, _) = json_file::parse_and_verify(text)?;
    Ok(serde_json::from_value::<MarksFile>(object)?.marks)
}
