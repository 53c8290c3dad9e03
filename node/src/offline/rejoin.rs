//! `muster-node rejoin`: quarantines all data except the ring's, so that the node joins a cluster as a new member.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use muster_common::data_dir::IoCause;
use muster_store::datadir::identity::Identity;
use muster_store::datadir::quarantine;
use muster_store::datadir::state::{Action, Command, DirError, DirState};
use muster_store::storage::StoppedReplica;
use uuid::Uuid;

use super::recovery::find_reachable_addresses;
use crate::flags::Rejoin;
use crate::raft::offline;

/// Why `muster-node rejoin` failed.
#[derive(Debug, thiserror::Error)]
pub enum RejoinError {
    /// The data directory is in use, or its state does not allow the command.
    #[error(transparent)]
    Refused(#[from] DirError),
    /// `rejoin` would give up data that no other node is known to have.
    #[error(
        "{0} may hold the only copy of its cluster's data, or a vote that the quorum needs, because it shows no \
         other voter; nothing was changed. If you \
         ran `recover` on this disk, just start the node. To quarantine the data anyway, add --even-if-only-copy"
    )]
    OnlyCopy(PathBuf),
    /// The other voters could never admit the node again.
    #[error(
        "the other voters may have no quorum without the node in {0}, so all writes could stop for good; nothing was \
         changed. Start the nodes that are down, or add a third node. If `recover` has replaced the cluster from \
         another disk, or if the others accept writes now, add --even-if-no-quorum"
    )]
    NoQuorum(PathBuf),
    /// Some files cannot be moved.
    #[error("failed to quarantine the old data in {0}: {1}; {advice}, then try again", advice = IoCause::classify(.1))]
    Quarantine(PathBuf, io::Error),
}

/// Quarantines the data in `dir`, and returns the text for the operator.
///
/// # Errors
/// Fails if the node is running, if its files cannot be moved, or if its cluster needs them and `how` does not
/// confirm that.
pub fn run_rejoin_command(dir: &Path, how: Rejoin) -> Result<String, RejoinError> {
    if let (_, Action::Report) = Command::Rejoin.admit(dir)? {
        return Ok(format!("{} belongs to no cluster; nothing was changed\n", dir.display()));
    }
    let (locked, state, action) = Command::Rejoin.lock(dir)?;
    if action == Action::Proceed {
        check_cluster_survives(locked.path(), how)?;
    }
    let quarantined = match (action, state) {
        (Action::FinishQuarantine, _) => quarantine::finish_quarantine(locked.path()),
        (_, DirState::Corrupt) => quarantine::quarantine_corrupt_data(locked.path(), false),
        _ => quarantine::quarantine_data_dir(locked.path()),
    };
    quarantined.map_err(|cause| RejoinError::Quarantine(dir.to_owned(), cause))?;
    Ok("Start the node with --join or a registry. It joins as a new member once the other nodes have a leader. \
        Unless `recover` has replaced its cluster, wait for that before you run this command on another node.\n"
        .to_owned())
}

/// Fails unless the other voters have the data, and a quorum without this node.
fn check_cluster_survives(dir: &Path, how: Rejoin) -> Result<(), RejoinError> {
    let as_only_copy = if how.even_if_only_copy { Ok(()) } else { Err(RejoinError::OnlyCopy(dir.to_owned())) };
    let Ok((identity, _)) = Identity::read(dir) else { return as_only_copy };
    let me = identity.id();
    let contents = StoppedReplica::read(dir).ok().and_then(|replica| offline::read_disk_contents(&replica).ok());
    let voter_sets = contents.filter(|contents| !contents.voters.is_empty()).map(|contents| contents.voter_sets);
    if !voter_sets.as_ref().map_or(identity.knows_other_voters(), |sets| sets.iter().flatten().any(|id| *id != me)) {
        return as_only_copy;
    }
    if how.even_if_no_quorum {
        return Ok(());
    }
    // The other voters may be down, or about to get this command too.
    let keeps_quorum = |set: &BTreeSet<Uuid>| {
        let others = BTreeSet::from_iter(set.iter().filter_map(|id| identity.voter_address(*id)));
        let others = Vec::from_iter(others.iter().map(ToString::to_string));
        !set.contains(&me) || find_reachable_addresses(&others).is_ok_and(|running| running.len() > set.len() / 2)
    };
    if voter_sets.is_some_and(|sets| sets.iter().all(keeps_quorum)) {
        Ok(())
    } else {
        Err(RejoinError::NoQuorum(dir.to_owned()))
    }
}
