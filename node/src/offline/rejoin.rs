//! `muster-node rejoin`: quarantines all data except the ring's, so that the node joins a cluster as a new member.

use std::io;
use std::path::{Path, PathBuf};

use muster_common::data_dir::{IoCause, LockedDir};
use muster_store::datadir::identity::Identity;
use muster_store::datadir::quarantine;
use muster_store::datadir::state::{Action, Command, DirError, DirState};
use muster_store::storage::StoppedReplica;

use crate::raft::offline;

/// Why `muster-node rejoin` failed.
#[derive(Debug, thiserror::Error)]
pub enum RejoinError {
    /// The data directory is in use, or its state does not allow the command.
    #[error(transparent)]
    Refused(#[from] DirError),
    /// `rejoin` would give up data that no other node is known to have.
    #[error(
        "{0} may hold the only copy of its cluster's data, because it knows no other voter; nothing was changed. If you \
         ran `recover` on this disk, just start the node. To quarantine the data anyway, add --even-if-only-copy"
    )]
    OnlyCopy(PathBuf),
    /// Some files cannot be moved.
    #[error("failed to quarantine the old data in {0}: {1}; {advice}, then try again", advice = IoCause::classify(.1))]
    Quarantine(PathBuf, io::Error),
}

/// Quarantines the data in `dir`, and returns the text for the operator.
///
/// # Errors
/// Fails if the node is running, if its files cannot be moved, or if they may be the only copy of the data and
/// `even_if_only_copy` is false.
pub fn run_rejoin_command(dir: &Path, even_if_only_copy: bool) -> Result<String, RejoinError> {
    if let (_, Action::Report) = Command::Rejoin.admit(dir)? {
        return Ok(format!("{} belongs to no cluster; nothing was changed\n", dir.display()));
    }
    let (locked, state, action) = Command::Rejoin.lock(dir)?;
    if action == Action::Proceed && !even_if_only_copy && !has_other_voters(&locked) {
        return Err(RejoinError::OnlyCopy(dir.to_owned()));
    }
    let quarantined = match (action, state) {
        (Action::FinishQuarantine, _) => quarantine::finish_quarantine(locked.path()),
        (_, DirState::Corrupt) => quarantine::quarantine_corrupt_data(locked.path(), false),
        _ => quarantine::quarantine_data_dir(locked.path()),
    };
    quarantined.map_err(|cause| RejoinError::Quarantine(dir.to_owned(), cause))?;
    Ok("Start the node with --join or a registry. It joins as a new member.\n".to_owned())
}

/// Whether the disk shows that another node has a copy of the data.
fn has_other_voters(dir: &LockedDir) -> bool {
    let Ok((identity, _)) = Identity::read(dir.path()) else { return false };
    let storage = StoppedReplica::read(dir.path());
    match storage.ok().and_then(|storage| offline::read_disk_contents(&storage).ok()) {
        Some(contents) => !contents.voters.keys().eq([&identity.id()]),
        None => identity.knows_other_voters(),
    }
}
