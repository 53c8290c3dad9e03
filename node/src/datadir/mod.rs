//! The layout of the data directory, and the state that its files put the node in.
//!
//! ```text
//! the files ──inspect──> DirState ──┐
//!                                   ├──decide──> proceed, finish an interrupted operation first, or refuse
//! start, restore, recover, ... ─────┘
//! ```
//!
//! - [`ENTRIES`] lists every name that Muster uses at the top of the directory, apart from temporary files and
//!   quarantine directories. All other files belong to the operator, and are never moved or deleted.
//! - An operation with several steps writes a marker file first, so that a crash leaves a state that can be named.

pub mod identity;
pub mod quarantine;
pub mod restored;
pub mod state;

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

const FORMAT: &str = "format";
const IDENTITY: &str = "identity.json";
const RING: &str = "ring";
/// The node's last gossip incarnation, an HLC timestamp.
pub(crate) const INCARNATION: &str = "stamp";
/// What the other nodes have reported about their disks.
pub(crate) const WITNESS: &str = "witness";
/// The record of scrubs and repairs.
pub(crate) const JOURNAL: &str = "integrity.json";
/// The plan of an unfinished recovery.
pub(crate) const RECOVERY_MARKER: &str = "recovering";
/// Names the target directory of an unfinished quarantine.
const QUARANTINE_MARKER: &str = "setting-aside";
/// Describes the data in [`STAGED`], or is empty if there is no complete restore.
const RESTORE_MARKER: &str = "restoring";
/// The directory in which a restore replays an archive.
pub(crate) const REPLAY: &str = "replay";
/// The directory into which a restore loads its data.
pub(crate) const LOADING: &str = "restored.new";
/// The directory in which restored data waits for its cluster.
const STAGED: &str = "restored";

/// What a quarantine and a restore do with an entry of the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Belongs to the node's id. A quarantine moves it, and a restore replaces it.
    Replica,
    /// The ring's records, which the next node hands to their owners. A quarantine moves them only if they are corrupt,
    /// and a restore always quarantines them.
    Ring,
    /// Describes the machine. It stays in a quarantine, and a restore deletes it.
    Record,
    /// The work files of a restore, which are deleted if it does not finish.
    Scratch,
    /// Only the operation that has created it may remove it.
    Control,
}

/// The entries of a data directory. `docs/internals/storage.md` describes their formats.
const ENTRIES: [(&str, Role); 17] = [
    ("canary", Role::Replica),
    (FORMAT, Role::Replica),
    (IDENTITY, Role::Replica),
    ("log", Role::Replica),
    (RECOVERY_MARKER, Role::Replica),
    (INCARNATION, Role::Replica),
    ("state", Role::Replica),
    (WITNESS, Role::Replica),
    (RING, Role::Ring),
    (JOURNAL, Role::Record),
    ("secured", Role::Record),
    (REPLAY, Role::Scratch),
    (LOADING, Role::Scratch),
    ("lock", Role::Control),
    (QUARANTINE_MARKER, Role::Control),
    (RESTORE_MARKER, Role::Control),
    (STAGED, Role::Control),
];

fn entry_names(role: Role) -> impl Iterator<Item = &'static str> {
    ENTRIES.into_iter().filter(move |entry| entry.1 == role).map(|(name, _)| name)
}

/// Returns the entries that a copy needs in order to serve as a data directory.
pub(crate) fn data_entries() -> Vec<&'static str> {
    [Role::Replica, Role::Ring, Role::Record].into_iter().flat_map(entry_names).collect()
}

/// Removes a file or a directory tree, if it exists.
pub(crate) fn remove_path_if_exists(path: &Path) -> io::Result<()> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
