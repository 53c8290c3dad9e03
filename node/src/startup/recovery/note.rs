//! The note of a recovery. It is written before anything changes, and removed when all changes are on the disk. After a
//! crash it says how to continue.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::settings;
use crate::raft::offline::{Continuation, SKIPPED_REVISIONS};
use crate::storage::{Position, json_file};

const FILE: &str = "recovering";
/// The version that this release writes. It refuses notes with a higher one.
pub(super) const VERSION: u32 = 1;

/// The plan of a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Note {
    pub(super) version: u32,
    /// The old cluster.
    pub(super) from: Uuid,
    /// The cluster that replaces it.
    pub(super) to: Uuid,
    /// The new id of the node.
    pub(super) node: Uuid,
    /// The name of the node.
    pub(super) name: String,
    /// The term of the added entries.
    pub(super) term: u64,
    /// The index of the first one.
    pub(super) index: u64,
    /// The revision that was applied before the recovery.
    pub(super) revision: u64,
    /// The time of the recovery, in seconds since 1970 by this machine's clock.
    pub(super) began: u64,
}

impl Note {
    /// Reads the note of a data dir.
    pub(super) fn read(dir: &Path) -> io::Result<Self> {
        #[derive(Deserialize)]
        struct FormatVersion {
            version: u32,
        }
        let (object, _) = json_file::parse(&fs::read(dir.join(FILE))?)?;
        let FormatVersion { version } = FormatVersion::deserialize(&object)?;
        if version > VERSION {
            let why =
                format!("it is of format {version} and this release reads up to {VERSION}; use the newer release");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(serde_json::from_value(object)?)
    }

    /// The note is on the disk when this returns.
    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        json_file::replace(&dir.join(FILE), self)
    }

    /// Removes the note of a complete recovery.
    pub(super) fn remove(dir: &Path) -> io::Result<()> {
        fs::remove_file(dir.join(FILE))?;
        File::open(dir)?.sync_all()
    }

    /// Whether there is a note. An error counts as one, because a node must not start in the middle of a recovery.
    pub(super) fn exists(dir: &Path) -> bool {
        dir.join(FILE).try_exists().unwrap_or(true)
    }

    /// The entries to add to the log.
    pub(super) fn continuation(&self) -> Continuation {
        let note = format!("{} {} {}", self.began, self.revision, self.index);
        Continuation {
            node: self.node,
            name: self.name.clone(),
            at: Position { term: self.term, index: self.index },
            skipped: SKIPPED_REVISIONS,
            settings: vec![(settings::replaced(self.from), note)],
        }
    }
}

/// Fuzzing: reads any bytes as a note, as they are and with the right checksum.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn take_any(dir: &Path, bytes: &[u8]) {
    let read = |bytes: &[u8]| {
        fs::write(dir.join(FILE), bytes).unwrap();
        assert!(Note::exists(dir));
        let note = Note::read(dir).ok()?;
        assert!(note.version <= VERSION);
        note.write(dir).unwrap();
        assert_eq!(Note::read(dir).unwrap(), note, "it changed when it was written again");
        Some(note)
    };
    let as_it_is = read(bytes);
    // The checksum would refuse nearly all changed notes.
    if let Ok(mut object) = serde_json::from_slice::<serde_json::Map<String, serde_json::Value>>(bytes)
        && object.remove("sum").is_some()
    {
        json_file::replace(&dir.join(FILE), &object).unwrap();
        let summed = fs::read(dir.join(FILE)).unwrap();
        let summed = read(&summed);
        assert!(as_it_is.is_none() || summed == as_it_is, "{as_it_is:?} and {summed:?}");
    }
}

/// Fuzzing: the file of a note.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn a_file() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let [from, to, node] = [1, 2, 3].map(Uuid::from_u128);
    let name = "näme \"1\"".to_owned();
    let term = 7;
    let index = u64::MAX;
    let revision = 500;
    let began = 1_700_000_000;
    let note = Note { version: VERSION, from, to, node, name, term, index, revision, began };
    note.write(dir.path()).unwrap();
    fs::read(dir.path().join(FILE)).unwrap()
}
