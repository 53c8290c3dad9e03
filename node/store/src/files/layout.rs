//! The names in a data directory. [`crate::datadir`] derives the node's state from them.
//!
//! `ENTRIES` lists every name that Muster uses at the top of the directory, apart from temporary files and quarantine
//! directories. All other files belong to the operator, and are never moved or deleted.

use std::path::Path;

/// The start of the name of each quarantine directory.
pub const QUARANTINE_PREFIX: &str = "set-aside-";
/// The end of that name for ring files that may hold the last copy of some keys.
pub const LAST_COPY: &str = "-last-copy";

/// The file that the owner of the directory locks. A node also records there whether it has stopped cleanly.
pub const LOCK: &str = "lock";
pub(crate) const CANARY: &str = "canary";
/// The write-ahead log of `/kv`.
pub const LOG: &str = "log";
pub(crate) const STATE: &str = "state";
/// The format version, and the cluster's id.
pub const FORMAT: &str = "format";
pub(crate) const IDENTITY: &str = "identity.json";
/// The ring's log and records.
pub const RING: &str = "ring";
/// The node's last gossip incarnation, an HLC timestamp.
pub const INCARNATION: &str = "stamp";
/// What the other nodes have reported about their disks.
pub const WITNESS: &str = "witness";
/// The record of scrubs and repairs.
pub const JOURNAL: &str = "integrity.json";
/// This node's part of the events that `muster status events` lists.
pub const EVENTS: &str = "events.json";
/// The plan of an unfinished recovery.
pub const RECOVERY_MARKER: &str = "recovering";
/// Names the target directory of an unfinished quarantine.
pub(crate) const QUARANTINE_MARKER: &str = "setting-aside";
/// Describes the data in [`STAGED`], or is empty if there is no complete restore.
pub(crate) const RESTORE_MARKER: &str = "restoring";
/// Shows that a restore has created [`REPLAY`], [`LOADING`] and [`STAGED`], if they exist.
pub(crate) const WORK_MARKER: &str = "restore-work";
/// The directory in which a restore replays an archive.
pub const REPLAY: &str = "replay";
/// The directory into which a restore loads its data.
pub const LOADING: &str = "restored.new";
/// The directory in which restored data waits for its cluster.
pub(crate) const STAGED: &str = "restored";

/// What a quarantine and a restore do with an entry of the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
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
const ENTRIES: [(&str, Role); 19] = [
    (CANARY, Role::Replica),
    (FORMAT, Role::Replica),
    (IDENTITY, Role::Replica),
    (LOG, Role::Replica),
    (RECOVERY_MARKER, Role::Replica),
    (INCARNATION, Role::Replica),
    (STATE, Role::Replica),
    (WITNESS, Role::Replica),
    (RING, Role::Ring),
    (JOURNAL, Role::Record),
    (EVENTS, Role::Record),
    (muster_common::data_dir::SECURED_MARKER, Role::Record),
    (REPLAY, Role::Scratch),
    (LOADING, Role::Scratch),
    (LOCK, Role::Control),
    (QUARANTINE_MARKER, Role::Control),
    (RESTORE_MARKER, Role::Control),
    (WORK_MARKER, Role::Control),
    (STAGED, Role::Control),
];

/// Returns the names of the entries with this role.
pub(crate) fn entry_names(role: Role) -> impl Iterator<Item = &'static str> {
    ENTRIES.into_iter().filter(move |entry| entry.1 == role).map(|(name, _)| name)
}

/// Returns the entries that a copy needs in order to serve as a data directory.
pub fn data_entries() -> Vec<&'static str> {
    [Role::Replica, Role::Ring, Role::Record].into_iter().flat_map(entry_names).collect()
}

/// Whether `path` exists in one of Muster's own entries of the data directory `dir`.
pub fn is_reserved_path(dir: &Path, path: &Path) -> bool {
    let (Ok(dir), Ok(path)) = (dir.canonicalize(), path.canonicalize()) else { return false };
    ENTRIES.iter().any(|(name, _)| path.starts_with(dir.join(name)))
}
