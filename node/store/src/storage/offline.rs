//! Reads and verifies the data directory of a stopped node without changing it.

use std::fs::{File, TryLockError};
use std::path::Path;

use muster_api::users::KeyspaceKind;

use crate::files::OpenError;
use crate::files::layout::{FORMAT, LOCK, LOG, RING, STATE};
use crate::format::read_format;
use crate::integrity::offline::{check_state_covers_purged_entries, verify_state_offline};
use crate::log::{Log, LogRecord, Survey};
use crate::model::Position;
use crate::ring::RingMember;
use crate::state::StateSummary;

/// The `/kv` replica of a stopped node. Unlike opening the storage, reading it repairs and rewrites nothing.
#[derive(Debug)]
pub struct StoppedReplica {
    /// What the node has applied.
    pub state: StateSummary,
    /// The encoded Raft vote.
    pub vote: Option<Vec<u8>>,
    /// The last entry that is known to be committed.
    pub committed: Option<Position>,
    log: Survey,
}

impl StoppedReplica {
    /// Reads the data directory `dir`, which the caller must have locked. Blocks.
    pub fn read(dir: &Path) -> Result<Self, OpenError> {
        let state = StateSummary::read(&dir.join(STATE))?;
        let log = Survey::read(&dir.join(LOG))?;
        let (committed, purged) = log.committed_and_purged();
        check_state_covers_purged_entries(dir, purged, state.progress.applied)?;
        Ok(Self { vote: log.vote(), committed: committed.max(state.progress.applied), state, log })
    }

    /// Reads the intact log entries that the state lacks, in order. Blocks.
    pub fn unapplied_entries(&self) -> impl Iterator<Item = Result<LogRecord, OpenError>> {
        let applied = self.state.progress.applied.map(|applied| applied.index);
        let entries = self.log.entries.iter().filter(move |entry| Some(entry.position.index) > applied);
        entries.map(|entry| self.log.read_entry(*entry))
    }
}

/// Keeps nodes from using `dir` until the result is dropped. Creates no file, and works on a read-only mount.
pub fn lock_for_reading(dir: &Path) -> Result<Option<File>, OpenError> {
    // A copy of a data directory may lack the lock file.
    let lock = File::open(dir.join(LOCK));
    if let Ok(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock_shared) {
        return Err(OpenError::locked(dir));
    }
    Ok(lock.ok())
}

/// Verifies the data directory of a stopped node without changing it, and returns a description of each problem.
/// `has_ring` says whether the node must have ring data. Blocks.
///
/// # Errors
/// When the directory cannot be checked at all, for example because a node is using it.
pub fn verify_offline(dir: &Path, has_ring: bool) -> Result<Vec<String>, OpenError> {
    let _lock = lock_for_reading(dir)?;
    let mut problems = Vec::new();
    match read_format(dir) {
        Ok(Some(_)) => {}
        Ok(None) => problems.push(format!("{}: the file is missing", dir.join(FORMAT).display())),
        Err(OpenError::Corrupt(data)) => problems.push(data.to_string()),
        Err(error) => return Err(error),
    }
    verify_keyspace_offline(dir, KeyspaceKind::Kv, &mut problems);
    let ring = dir.join(RING);
    if has_ring || ring.join(LOG).exists() {
        match RingMember::read(&ring) {
            Ok(Some(_)) => {}
            Ok(None) => problems.push(format!("{}: member.json is missing", ring.display())),
            Err(error) => problems.push(error.to_string()),
        }
        verify_keyspace_offline(&ring, KeyspaceKind::Ring, &mut problems);
    }
    Ok(problems)
}

fn verify_keyspace_offline(dir: &Path, keyspace: KeyspaceKind, problems: &mut Vec<String>) {
    let purged = Log::verify_offline(&dir.join(LOG)).unwrap_or_else(|error| {
        problems.push(error.to_string());
        None
    });
    match verify_state_offline(dir, keyspace) {
        Ok(state) => {
            problems
                .extend(check_state_covers_purged_entries(dir, purged, state.applied).err().map(|it| it.to_string()));
            problems.extend(state.problems);
        }
        Err(error) => problems.push(error.to_string()),
    }
}
