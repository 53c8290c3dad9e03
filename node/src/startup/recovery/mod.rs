//! `muster-node recover`: continues from one disk when the disks of a majority of the voters are gone for good.
//!
//! ```text
//! look    what does this disk hold? does another member answer?       changes nothing
//! note    DIR/recovering: the old cluster, the new one, the node      from here on, the next start completes the rest
//! log     one voter, skipped revisions, the id of the old cluster     (raft::offline)
//! rest    a new identity without known peers, the id of the new cluster
//! ```
//!
//! Only a person can know that the other disks are gone, so a node never recovers by itself.
//!
//! The survivor continues with **a new cluster id and a new node id**. Nodes of different clusters never exchange an
//! entry or a vote. So no old disk can take part in the new cluster, not even a copy of the survivor's own.

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod note;
mod report;
#[cfg(test)]
mod tests;

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use muster_cluster::world;
use muster_listener::IoCause;
use note::Note;
use uuid::Uuid;

use crate::flags::Recover;
use crate::members::identity::{Identity, IdentityError};
use crate::members::quarantine;
use crate::raft::offline::{self, DiskContents};
use crate::storage::{OpenError, Storage, StorageOptions};

/// How long a connection to another member may take. A running machine accepts it at once.
const CONNECT: Duration = Duration::from_secs(1);

/// Why nothing was recovered. Unless a variant says otherwise, the data is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The data dir was never used by a node.
    #[error("{0} holds no data of a node; name the data dir of the node that survived with --data-dir")]
    NoData(PathBuf),
    /// The data is in use or damaged.
    #[error(transparent)]
    Data(#[from] OpenError),
    /// The identity cannot be read or written. In the second case, the same command continues the recovery.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The data is an old copy that is being moved.
    #[error(
        "{0} holds an old copy of the data, which is being set aside; start the node once, or name the folder \
         set-aside-... in it with --data-dir"
    )]
    BeingSetAside(PathBuf),
    /// The node has dropped its state, and has not received the snapshot for which it made room.
    #[error(
        "the node in {0} has dropped its outdated /kv data to make room for a snapshot; recover from another node's data \
         directory, or restore a backup"
    )]
    Dropped(PathBuf),
    /// The node never received an entry.
    #[error(
        "the node in {0} holds no data of a cluster; name the data dir of a node that does, or start this node: it \
         joins"
    )]
    Empty(PathBuf),
    /// The data belongs to another cluster than the given one.
    #[error("--confirm names cluster {given}, but the data in {dir} is of cluster {found}; nothing was changed")]
    OtherCluster {
        /// The data dir.
        dir: PathBuf,
        /// The id that was given.
        given: Uuid,
        /// The id on the disk.
        found: Uuid,
    },
    /// The node is the only voter already.
    #[error("this node is the only voter of its cluster, so it needs no recovery; nothing was changed. Start the node")]
    NotNeeded,
    /// Another member may be alive.
    #[error(
        "a program answers at {}, where members of this cluster were last seen; nothing was changed. Stop the nodes \
         that are left, and compare their disks with this one. If another program uses that address now, add \
         --even-if-reached",
        .0.join(", ")
    )]
    Reached(Vec<String>),
    /// The system refused to read or write.
    #[error("{path}: {cause}; {}, then run the same command again: it continues where it stopped", IoCause::of(.cause))]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
}

/// The data of a stopped node.
#[derive(Debug)]
struct Survivor {
    node: Uuid,
    cluster_id: Uuid,
    name: String,
    found: DiskContents,
    /// The last known addresses of other members at which a program answers.
    reached: Vec<String>,
    /// The time since the last write to the log.
    written: Option<Duration>,
}

/// Shows what the disk holds, or recovers. Returns the text for the operator.
///
/// # Errors
/// When a recovery is impossible or refused.
pub fn run(dir: &Path, recover: &Recover) -> Result<String, RecoveryError> {
    match dir.join("format").try_exists() {
        Ok(true) => {}
        Ok(false) => return Err(RecoveryError::NoData(dir.to_owned())),
        Err(cause) => return Err(RecoveryError::Io { path: dir.to_owned(), cause }),
    }
    if quarantine::is_unfinished(dir) {
        return Err(RecoveryError::BeingSetAside(dir.to_owned()));
    }
    if is_unfinished(dir) {
        let note = finish(dir)?;
        return Ok(format!("A recovery was interrupted here, and is complete now. {}", report::tell(&note)));
    }
    let written = last_written(&dir.join("log"));
    let storage = open(dir)?;
    let survivor = look(dir, &storage, written)?;
    let Some(given) = recover.confirm else {
        return Ok(format!("{}\n{}", report::describe(dir, &survivor), report::advise(dir, &survivor)));
    };
    if survivor.found.replaced.contains(&given) {
        return Ok(format!(
            "This was done before: the data in {} is of cluster {}, which replaces {given}. Nothing was changed; \
             start the node.\n",
            dir.display(),
            survivor.cluster_id
        ));
    }
    let note = decide(dir, &survivor, given, recover.even_if_reached)?;
    note.write(dir).map_err(|cause| RecoveryError::Io { path: dir.to_owned(), cause })?;
    carry_out(dir, &storage, &note)?;
    Ok(format!("{}\n{}", report::describe(dir, &survivor), report::tell(&note)))
}

/// Whether a crash has interrupted a recovery.
pub fn is_unfinished(dir: &Path) -> bool {
    Note::exists(dir)
}

/// Completes an interrupted recovery.
fn finish(dir: &Path) -> Result<Note, RecoveryError> {
    let storage = open(dir)?;
    let note = Note::read(dir).map_err(|cause| RecoveryError::Io { path: dir.join("recovering"), cause })?;
    carry_out(dir, &storage, &note)?;
    Ok(note)
}

/// Completes an interrupted recovery before a node starts.
///
/// # Errors
/// When that fails. The next start tries again.
pub fn finish_before_start(dir: &Path) -> Result<(), RecoveryError> {
    let note = finish(dir)?;
    log::warn!("a recovery was interrupted here, and is complete now: cluster {} replaces {}", note.to, note.from);
    Ok(())
}

fn open(dir: &Path) -> Result<Storage, RecoveryError> {
    // Tests create hundreds of logs.
    #[cfg(test)]
    let options = StorageOptions { segment_bytes: 64 << 10, reserve_bytes: 0, ..StorageOptions::default() };
    #[cfg(not(test))]
    let options = StorageOptions::default();
    Ok(Storage::open(dir, &options)?)
}

fn look(dir: &Path, storage: &Storage, written: Option<Duration>) -> Result<Survivor, RecoveryError> {
    let failed = |cause| RecoveryError::Io { path: dir.to_owned(), cause };
    let identity = Identity::open(dir, true)?;
    if storage.state().is_dropped() {
        return Err(RecoveryError::Dropped(dir.to_owned()));
    }
    let found = offline::look(storage).map_err(failed)?;
    let has_joined = found.last.is_some() && !found.voters.is_empty();
    let Some(cluster_id) = storage.cluster_id().filter(|_| has_joined) else {
        return Err(RecoveryError::Empty(dir.to_owned()));
    };
    Ok(Survivor {
        node: identity.id(),
        cluster_id,
        name: identity.cluster().unwrap_or_default().to_owned(),
        found,
        reached: answering(identity.peers()).map_err(failed)?,
        written,
    })
}

fn decide(dir: &Path, survivor: &Survivor, given: Uuid, even_if_reached: bool) -> Result<Note, RecoveryError> {
    let Survivor { found, cluster_id, node, reached, .. } = survivor;
    if given != *cluster_id {
        return Err(RecoveryError::OtherCluster { dir: dir.to_owned(), given, found: *cluster_id });
    }
    if survivor.is_alone() {
        return Err(RecoveryError::NotNeeded);
    }
    if !reached.is_empty() && !even_if_reached {
        return Err(RecoveryError::Reached(reached.clone()));
    }
    let last = found.last.unwrap_or_default();
    let name = found.voters.get(node).or_else(|| found.learners.get(node)).cloned().unwrap_or_default();
    Ok(Note {
        version: note::VERSION,
        from: *cluster_id,
        to: world::uuid(),
        node: world::uuid(),
        name,
        // Higher than every term on this disk, so no node has voted in it.
        term: found.term.max(last.term).saturating_add(1),
        index: last.index + 1,
        revision: found.revision,
        began: world::wall_clock().as_secs(),
    })
}

impl Survivor {
    /// Whether the node is the only voter of its cluster.
    fn is_alone(&self) -> bool {
        self.found.voters.keys().eq([&self.node])
    }
}

/// Carries the note out. Steps that a crash has left complete can be repeated without effect. The id of the cluster is
/// changed last.
fn carry_out(dir: &Path, storage: &Storage, note: &Note) -> Result<(), RecoveryError> {
    let failed = |path: PathBuf| move |cause| RecoveryError::Io { path, cause };
    if storage.cluster_id() != Some(note.to) {
        offline::continue_alone(storage, &note.continuation()).map_err(failed(dir.join("log")))?;
        Identity::open(dir, true)?.begin_anew(note.node)?;
        // The rollback guard's memory of the old cluster's nodes.
        match fs::remove_file(dir.join("witness")) {
            Err(cause) if cause.kind() != io::ErrorKind::NotFound => return Err(failed(dir.join("witness"))(cause)),
            Ok(()) | Err(_) => {}
        }
        storage.replace_cluster_id(note.from, note.to)?;
    }
    Note::remove(dir).map_err(failed(dir.to_owned()))
}

/// The addresses at which a program accepts a connection.
///
/// # Errors
/// When this machine cannot connect to any address now, for example with too many open files. Then nothing is known of
/// the others.
fn answering(addresses: &[String]) -> io::Result<Vec<String>> {
    let answers = |address: &str| match address.parse().map(|at| TcpStream::connect_timeout(&at, CONNECT)) {
        Ok(Ok(_)) => Ok(true),
        Ok(Err(cause)) if IoCause::of(&cause).is_temporary() => Err(cause),
        Ok(Err(_)) | Err(_) => Ok(false),
    };
    std::thread::scope(|scope| {
        let asked: Vec<_> = addresses.iter().map(|address| (address, scope.spawn(move || answers(address)))).collect();
        let mut answering = Vec::new();
        for (address, asked) in asked {
            if asked.join().unwrap_or(Ok(true))? {
                answering.push(address.clone());
            }
        }
        Ok(answering)
    })
}

/// The time since the last write to a segment of the log.
fn last_written(log: &Path) -> Option<Duration> {
    let files = fs::read_dir(log).ok()?.filter_map(Result::ok);
    let dates = files.filter_map(|file| file.metadata().ok()?.modified().ok());
    dates.max()?.elapsed().ok()
}
