//! `muster-node rejoin`: quarantines all data except the ring's, so that the node joins a cluster as a new member.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_cluster::world;
use muster_common::data_dir::IoCause;
use muster_common::tasks::join_all;
use muster_replication::peers::Peers;
use muster_replication::raft::offline;
use muster_store::datadir::identity::Identity;
use muster_store::datadir::quarantine;
use muster_store::datadir::state::{Action, Command, DirError, DirState};
use muster_store::storage::{self, StoppedReplica};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::archive::CommandRuntime;
use crate::flags::{Flags, Rejoin};
use crate::members::peer_keys::PeerKeys;

/// How long each voter has to confirm that it votes. A voter that has just started needs a moment.
const VOTER_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(200);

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
         changed. Start the nodes that are down, or add a third node. In a secured cluster, put --secret before \
         `rejoin`, so that it can ask the voters. If `recover` has replaced the cluster from another disk, or if the \
         others accept writes now, add --even-if-no-quorum"
    )]
    NoQuorum(PathBuf),
    /// The keys cannot be read, or the system refuses a resource.
    #[error("failed to ask the other voters: {0}; nothing was changed")]
    Query(io::Error),
    /// Some files cannot be moved.
    #[error("failed to quarantine the old data in {0}: {1}; {advice}, then try again", advice = IoCause::classify(.1))]
    Quarantine(PathBuf, io::Error),
}

/// Quarantines the data in `--data-dir`, and returns the text for the operator.
///
/// # Errors
/// Fails if the node is running, if its files cannot be moved, or if its cluster needs them and `how` does not
/// confirm that.
pub fn run_rejoin_command(flags: &Flags, how: Rejoin) -> Result<String, RejoinError> {
    let dir = flags.data_dir.as_path();
    if let (_, Action::Report) = Command::Rejoin.admit(dir)? {
        return Ok(format!("{} belongs to no cluster; nothing was changed\n", dir.display()));
    }
    let (locked, state, action) = Command::Rejoin.lock(dir)?;
    if action == Action::Proceed {
        check_cluster_survives(locked.path(), flags, how)?;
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

/// Fails unless the cluster was replaced, or the other voters have the data, and a quorum without this node.
fn check_cluster_survives(dir: &Path, flags: &Flags, how: Rejoin) -> Result<(), RejoinError> {
    let as_only_copy = if how.even_if_only_copy { Ok(()) } else { Err(RejoinError::OnlyCopy(dir.to_owned())) };
    let Ok((identity, _)) = Identity::read(dir) else { return as_only_copy };
    if identity.takeover().is_some_and(|it| it.fences(storage::read_cluster_id(dir).ok().flatten())) {
        return Ok(());
    }
    let me = identity.id();
    let contents = StoppedReplica::read(dir).ok().and_then(|replica| offline::read_disk_contents(&replica).ok());
    let voter_sets = contents.filter(|contents| !contents.voters.is_empty()).map(|contents| contents.voter_sets);
    if !voter_sets.as_ref().map_or(identity.knows_other_voters(), |sets| sets.iter().flatten().any(|id| *id != me)) {
        return as_only_copy;
    }
    if how.even_if_no_quorum {
        return Ok(());
    }
    let no_quorum = || RejoinError::NoQuorum(dir.to_owned());
    let (sets, cluster) = voter_sets.zip(storage::read_cluster_id(dir).ok().flatten()).ok_or_else(no_quorum)?;
    for set in sets.iter().filter(|set| set.contains(&me)) {
        // The other voters may be down, or may already have got this command too.
        if set.len() <= 2 || count_voting(flags, &identity, cluster, set).map_err(RejoinError::Query)? <= set.len() / 2
        {
            return Err(no_quorum());
        }
    }
    Ok(())
}

/// Returns how many of the other `voters` respond at their last known address, and are allowed to vote.
fn count_voting(flags: &Flags, identity: &Identity, cluster: Uuid, voters: &BTreeSet<Uuid>) -> io::Result<usize> {
    let keys = PeerKeys::read_once(flags).map_err(|error| io::Error::other(error.to_string()))?;
    let name = identity.cluster_name().unwrap_or(&flags.cluster);
    let known = Vec::from_iter(voters.iter().filter_map(|id| Some((*id, identity.voter_address(*id)?))));
    CommandRuntime::new()?.block_on(async {
        let peers = &Peers::without_members(name, world::uuid(), keys, watch::channel(Some(cluster)).1).await?;
        let asked = known.into_iter().map(|(id, address)| {
            timeout(VOTER_TIMEOUT, async move {
                while !offline::is_voting(peers, cluster, id, address).await {
                    sleep(RETRY_DELAY).await;
                }
            })
        });
        Ok(join_all(asked).await.into_iter().flatten().count())
    })
}
