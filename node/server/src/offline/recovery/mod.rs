//! `muster-node recover`: forms a new cluster from one surviving disk after a quorum of voters is permanently lost.
//!
//! ```text
//! inspect   read the disk, and check whether other members respond      changes nothing
//! plan      write DIR/recovering: old cluster, new cluster, new node    after a crash, the next start resumes
//! log       one voter, skipped revisions, the id of the old cluster     (raft::offline)
//! finish    a new identity without known peers, the new cluster id
//! ```
//!
//! If the disk's log is corrupt, a salvage comes first.
//!
//! Only an operator can know that the other disks are gone, so a node never recovers automatically.
//!
//! With `--replace`, the new cluster replaces the old one, and fences its nodes, once `lifecycle/predecessor.rs` has found
//! no leader among them. With `--isolated`, it is only a copy to read from.
//!
//! The survivor continues with **a new cluster id and a new node id**. Nodes of different clusters never exchange an
//! entry or a vote. So no old disk can take part in the new cluster, not even a copy of the survivor's own.

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod plan;
mod report;
mod salvage;
#[cfg(test)]
mod tests;

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use muster_cluster::world;
use muster_common::data_dir::{IoCause, LockedDir};
use muster_replication::raft::offline::{self, DiskContents};
use muster_store::datadir::identity::{Identity, IdentityError};
use muster_store::datadir::state::{Action, Command, DirError, DirRefusal, DirState};
use muster_store::files::layout::{FORMAT, LOG, RECOVERY_MARKER, RING, WITNESS};
use muster_store::files::{OpenError, remove_path_if_exists};
use muster_store::options::StorageOptions;
use muster_store::ring::RingMember;
use muster_store::storage::{self, StoppedReplica, Storage};
use plan::Plan;
use uuid::Uuid;

use super::restore::{adopt_ring_files, describe_isolated_start};
use crate::flags::Recover;

/// The timeout for connecting to another member. A running machine accepts immediately.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why `muster-node recover` failed. Unless a variant says otherwise, the data is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The data directory is in use, or holds nothing to recover from.
    #[error(transparent)]
    Refused(#[from] DirError),
    /// The data is unreadable or corrupt.
    #[error(transparent)]
    Data(#[from] OpenError),
    /// The identity file cannot be read or written. After a failed write, running the same command again resumes the
    /// recovery.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The state is empty, and the first entry of the log is lost.
    #[error(
        "no data precedes the first lost entry; nothing was changed. Add --keep-later-entries, or restore a backup"
    )]
    NothingToKeep,
    /// The data belongs to a different cluster than `--confirm` names.
    #[error("--confirm names cluster {given}, but the data in {dir} belongs to cluster {found}; nothing was changed")]
    OtherCluster {
        /// The data directory.
        dir: PathBuf,
        /// The cluster id that was passed to `--confirm`.
        given: Uuid,
        /// The cluster id in the data directory.
        found: Uuid,
    },
    /// The operator has not said what the new cluster is for.
    #[error(
        "--confirm needs --replace or --isolated; nothing was changed. With --replace, the new cluster takes the clients \
         of the old one, and fences its nodes. With --isolated, this directory becomes a copy to read from, which can run \
         next to the real cluster"
    )]
    NoPurpose,
    /// The node is the only voter already.
    #[error(
        "this node is the only voter of its cluster, so it needs no recovery; nothing was changed. Start the node. If it \
         is fenced by mistake, run `muster-node unfence` first"
    )]
    NotNeeded,
    /// Another member may be alive.
    #[error(
        "a process is listening at {}, where members of this cluster were last seen; nothing was changed. Stop the \
         nodes that are left, and compare their disks with this one. If another program uses that address now, add \
         --even-if-reached",
        .0.join(", ")
    )]
    MembersReachable(Vec<String>),
    /// An I/O error.
    #[error(
        "{path}: {cause}; {}, then run the same command again: it continues where it stopped",
        IoCause::classify(.cause)
    )]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
}

/// What `muster-node recover` has found in the data directory of the surviving node.
#[derive(Debug)]
struct Survivor {
    node: Uuid,
    cluster_id: Uuid,
    name: String,
    contents: DiskContents,
    identity: Identity,
    /// The last known addresses of other members that still accept connections.
    reachable_members: Vec<String>,
    /// The time since the last write to the log.
    time_since_last_write: Option<Duration>,
}

/// Describes the disk's contents, and performs the recovery if `--confirm` was given. Returns the text to show to the
/// operator.
///
/// # Errors
/// Fails if a recovery is impossible or unsafe, see [`RecoveryError`].
pub fn run_recover_command(dir: &Path, recover: &Recover) -> Result<String, RecoveryError> {
    if recover.isolated
        && DirState::inspect(dir)? == DirState::Foreign
        && let Some(files) =
            RingMember::read(&dir.join(RING)).map_err(|error| io_error(dir)(io::Error::other(error)))?
    {
        let locked = storage::lock_data_dir(dir)?;
        adopt_ring_files(&locked, files.ring).map_err(|error| io_error(dir)(io::Error::other(error)))?;
        return Ok(format!("Done. The ring files are an isolated copy now.\n{}\n", describe_isolated_start(dir)));
    }
    let Some(given) = recover.confirm else { return preview_recovery(dir, recover) };
    if !recover.replace && !recover.isolated {
        return Err(RecoveryError::NoPurpose);
    }
    let (locked, _, action) = Command::Recover.lock(dir)?;
    let dir = locked.path();
    if action == Action::FinishRecovery {
        let plan = resume_recovery(&locked)?;
        return Ok(format!(
            "A recovery was interrupted here, and is complete now. {}",
            report::describe_recovery_result(dir, &plan)
        ));
    }
    if let Some(text) = salvage::run_if_needed(dir, Some(&locked), recover)? {
        return Ok(text);
    }
    let survivor = inspect_survivor(dir)?;
    if !recover.isolated && survivor.contents.replaced_clusters.contains(&given) {
        return Ok(format!(
            "This recovery was already done: the data in {} belongs to cluster {}, which replaces {given}. Nothing was \
             changed; start the node.\n",
            dir.display(),
            survivor.cluster_id
        ));
    }
    check_recovery_is_safe(dir, &survivor, given, recover)?;
    // Opening the storage may repair the log, so the plan is based on what the disk holds afterwards.
    drop(open_storage(&locked)?);
    let plan =
        Plan { is_isolated: recover.isolated, ..plan_new_cluster(&read_disk_contents(dir)?, given, survivor.node) };
    plan.write(dir).map_err(io_error(dir))?;
    execute_recovery_plan(&locked, &plan)?;
    Ok(format!("{}\n{}", report::describe_disk(dir, &survivor), report::describe_recovery_result(dir, &plan)))
}

/// Describes the disk, and what a recovery would lose. Writes nothing to `dir`.
fn preview_recovery(dir: &Path, recover: &Recover) -> Result<String, RecoveryError> {
    let _lock = storage::lock_for_reading(dir)?;
    Command::Preview.admit(dir)?;
    if let Some(text) = salvage::run_if_needed(dir, None, recover)? {
        return Ok(text);
    }
    let survivor = inspect_survivor(dir)?;
    Ok(format!(
        "{}\n{}",
        report::describe_disk(dir, &survivor),
        report::format_recovery_advice(dir, &survivor, recover.isolated)
    ))
}

/// Completes an interrupted recovery.
fn resume_recovery(locked: &LockedDir) -> Result<Plan, RecoveryError> {
    let dir = locked.path();
    let failed = |cause| RecoveryError::Io { path: dir.join(RECOVERY_MARKER), cause };
    let mut plan = Plan::read(dir).map_err(failed)?;
    if let Some(salvage) = &plan.salvage {
        salvage.execute(dir, plan.to)?;
    }
    if plan.salvage.is_some() {
        // Only now is it known where the log ends.
        let found = read_disk_contents(dir)?;
        plan = Plan {
            to: plan.to,
            is_isolated: plan.is_isolated,
            ..plan_new_cluster(&found, plan.from, Identity::open(dir, true)?.id())
        };
        plan.write(dir).map_err(failed)?;
    }
    execute_recovery_plan(locked, &plan)?;
    Ok(plan)
}

/// Completes an interrupted recovery before a node starts.
///
/// # Errors
/// Fails on a disk error or an invalid plan. The next start tries again.
pub(crate) fn finish_interrupted_recovery(dir: &LockedDir) -> Result<(), RecoveryError> {
    let plan = resume_recovery(dir)?;
    log::warn!(cluster:% = plan.to; "completed an interrupted recovery of cluster {} as {}", plan.from, plan.to);
    Ok(())
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> RecoveryError {
    move |cause| RecoveryError::Io { path: path.to_owned(), cause }
}

fn open_storage(dir: &LockedDir) -> Result<Storage, RecoveryError> {
    Ok(Storage::open_locked(dir, &storage_options())?)
}

fn storage_options() -> StorageOptions {
    if cfg!(test) {
        // Use small log segments in tests, which create hundreds of logs.
        StorageOptions { segment_bytes: 64 << 10, reserve_bytes: 0, ..StorageOptions::default() }
    } else {
        StorageOptions::default()
    }
}

fn read_disk_contents(dir: &Path) -> Result<DiskContents, RecoveryError> {
    let replica = StoppedReplica::read(dir)?;
    offline::read_disk_contents(&replica).map_err(io_error(dir))
}

fn inspect_survivor(dir: &Path) -> Result<Survivor, RecoveryError> {
    let (identity, _) = Identity::read(dir)?;
    let found = read_disk_contents(dir)?;
    let has_joined = found.last.is_some() && !found.voters.is_empty();
    let cluster_id = match storage::read_cluster_id(dir)? {
        Some(id) if has_joined => id,
        None if has_joined => return Err(OpenError::corrupt(&dir.join(FORMAT), 0, "the file is missing").into()),
        _ => return Err(DirError::Refused(dir.to_owned(), DirRefusal::NoCluster).into()),
    };
    Ok(Survivor {
        node: identity.id(),
        cluster_id,
        name: identity.cluster_name().unwrap_or_default().to_owned(),
        contents: found,
        reachable_members: find_reachable_addresses(identity.peer_addresses()).map_err(io_error(dir))?,
        time_since_last_write: time_since_last_write(&dir.join(LOG)),
        identity,
    })
}

fn check_recovery_is_safe(
    dir: &Path,
    survivor: &Survivor,
    given: Uuid,
    recover: &Recover,
) -> Result<(), RecoveryError> {
    let Survivor { cluster_id, reachable_members: reached, .. } = survivor;
    if given != *cluster_id {
        return Err(RecoveryError::OtherCluster { dir: dir.to_owned(), given, found: *cluster_id });
    }
    if recover.isolated {
        return Ok(());
    }
    if survivor.is_only_voter() {
        return Err(RecoveryError::NotNeeded);
    }
    if !reached.is_empty() && !recover.even_if_reached {
        return Err(RecoveryError::MembersReachable(reached.clone()));
    }
    Ok(())
}

/// Plans the cluster that replaces the cluster `from`, with the data of `node`.
fn plan_new_cluster(found: &DiskContents, from: Uuid, node: Uuid) -> Plan {
    let last = found.last.unwrap_or_default();
    let name = found.voters.get(&node).or_else(|| found.learners.get(&node)).cloned().unwrap_or_default();
    Plan {
        version: plan::VERSION,
        from,
        to: world::uuid(),
        node: world::uuid(),
        name,
        // Use a term above every term on this disk, so that no node has voted in the new term.
        term: found.term.max(last.term).saturating_add(1),
        index: last.index + 1,
        revision: found.revision,
        began: world::wall_clock().as_secs(),
        last_write: found.last_write,
        is_isolated: false,
        salvage: None,
    }
}

impl Survivor {
    /// Whether the node is the only voter of its cluster.
    fn is_only_voter(&self) -> bool {
        self.contents.voters.keys().eq([&self.node])
    }
}

/// Executes the plan. Every step is idempotent, so this can be repeated after a crash. The cluster id is changed last.
fn execute_recovery_plan(locked: &LockedDir, plan: &Plan) -> Result<(), RecoveryError> {
    let (dir, storage) = (locked.path(), &open_storage(locked)?);
    if storage.cluster_id() != Some(plan.to) {
        offline::force_single_voter(storage, &plan.to_recovery_entries()).map_err(io_error(&dir.join(LOG)))?;
        Identity::open(dir, true)?.reset_for_recovery(plan.node, plan.from, plan.is_isolated)?;
        // Delete the `witness` file, in which this node recorded the state of the old cluster's nodes in order to
        // detect rolled-back disks.
        let witness = dir.join(WITNESS);
        remove_path_if_exists(&witness).map_err(io_error(&witness))?;
        storage.replace_cluster_id(plan.from, plan.to)?;
    }
    Plan::remove(dir).map_err(io_error(dir))
}

/// Returns the addresses that accept a TCP connection.
///
/// # Errors
/// Fails on a local error, such as too many open files, which says nothing about whether the other members are up.
fn find_reachable_addresses(addresses: &[String]) -> io::Result<Vec<String>> {
    let accepts = |address: &str| match address.parse().map(|at| TcpStream::connect_timeout(&at, CONNECT_TIMEOUT)) {
        Ok(Ok(_)) => Ok(true),
        Ok(Err(cause)) if IoCause::classify(&cause).is_temporary() => Err(cause),
        Ok(Err(_)) | Err(_) => Ok(false),
    };
    std::thread::scope(|scope| {
        let asked: Vec<_> = addresses.iter().map(|address| (address, scope.spawn(move || accepts(address)))).collect();
        let mut reachable = Vec::new();
        for (address, asked) in asked {
            if asked.join().unwrap_or(Ok(true))? {
                reachable.push(address.clone());
            }
        }
        Ok(reachable)
    })
}

/// The time since the last write to a segment of the log.
fn time_since_last_write(log: &Path) -> Option<Duration> {
    let files = fs::read_dir(log).ok()?.filter_map(Result::ok);
    let dates = files.filter_map(|file| file.metadata().ok()?.modified().ok());
    dates.max()?.elapsed().ok()
}
