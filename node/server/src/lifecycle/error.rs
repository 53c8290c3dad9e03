//! The errors that stop a node from starting or running.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::path::PathBuf;

use muster_api::escape::shell_quote;
use muster_common::data_dir::{DirDisplaced, IoCause};
use muster_common::tls::FileError;
use muster_listener::SecurityError;
use muster_replication::raft;
use muster_store::corruption::Remedy;
use muster_store::datadir::identity::IdentityError;
use muster_store::datadir::state::DirError;
use muster_store::error::StateError;
use muster_store::files::OpenError;
use muster_store::storage::Storage;

use crate::flags::UnresolvedAddress;
use crate::maintenance::healer::rebuild::{DiskFault, RebuildCause};
use crate::members::address::ResolveError;
use crate::members::gossip::GossipError;
use crate::members::incarnation::IncarnationError;
use crate::members::peer_filter::{NETWORKS_ADVICE, USERS_ADVICE};
use crate::offline::recovery::RecoveryError;
use crate::offline::restore;

/// The advice that the operator gets after a fatal error in Raft or in the ring's storage.
const CHECK_DISK_ADVICE: &str =
    "all acknowledged writes are on the disks of a quorum. Check this disk, then start the node again";

/// Why the node cannot run. Each message is one line that says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Another program is already listening on the address.
    #[error("{address} is in use by another program; stop that program, or choose another address with {flag}")]
    AddressInUse {
        /// The address.
        address: SocketAddr,
        /// The flag that sets the address.
        flag: &'static str,
    },
    /// Binding failed, because the address is not local or the process lacks permission.
    #[error("failed to listen on {address}: {cause}; choose another address with {flag}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The flag that sets the address.
        flag: &'static str,
        /// The system's error.
        cause: io::Error,
    },
    /// The node cannot run as a read replica, for this reason.
    #[error("this node cannot start with --replica, because {0}")]
    ReadReplica(&'static str),
    /// The node was about to bootstrap a cluster with a name that looks wrong.
    #[error("no cluster with this name was found, and none was created, because --cluster looks wrong: {0}")]
    MistakenClusterName(muster_common::settings::Mistake),
    /// The OS failed to provide a resource, such as a thread or a signal handler.
    #[error("failed to start: {0}; check the process's resource limits (ulimit -a)")]
    System(#[from] io::Error),
    /// The data directory cannot be used.
    #[error(transparent)]
    Data(#[from] OpenError),
    /// The ring's files cannot be used.
    #[error(transparent)]
    RingData(OpenError),
    /// Raft has failed on a node with a file that is proven corrupt.
    #[error("{0}")]
    Corrupt(Box<Self>, RebuildCause),
    /// The identity cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The file with the last gossip incarnation cannot be read.
    #[error(transparent)]
    Incarnation(#[from] IncarnationError),
    /// The path of the data directory has come to lead elsewhere.
    #[error(transparent)]
    Displaced(#[from] DirDisplaced),
    /// The storage of the previous run has not been closed.
    #[error(
        "stopped: this node must restart, but cannot close its files in {0}, probably because a read or write hangs; \
         check this disk, then start the node again"
    )]
    StillOpen(PathBuf),
    /// Raft cannot be started.
    #[error(transparent)]
    Replication(#[from] raft::StartError),
    /// Gossip cannot be started.
    #[error("failed to start gossip: {0}")]
    Gossip(#[from] muster_cluster::runtime::StartError),
    /// A file with a certificate, its key or the secret cannot be used.
    #[error(transparent)]
    Credentials(#[from] FileError),
    /// The security flags, or the files that they name, cannot be used.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// The node would not talk to the member at this address.
    #[error(
        "this node has a member at {0}, but until it enforces a secret it talks only to its allowed networks, which are the \
         private ones by default; nothing was changed. {NETWORKS_ADVICE}"
    )]
    MemberNotAllowed(IpAddr),
    /// The node would not talk to the member at this address, because authentication is enabled.
    #[error(
        "this node has a member at {0}, but with users and no secret it trusts no network, because any host that joins \
         gets all data. {USERS_ADVICE}"
    )]
    UsersWithoutSecret(IpAddr),
    /// The data directory belongs to etcd.
    #[error("{0} is an etcd data directory, which Muster cannot read. {advice}", advice = restore::ETCD_ADVICE)]
    EtcdData(PathBuf),
    /// The state of the data directory cannot be read, or does not allow the command.
    #[error(transparent)]
    Refused(#[from] DirError),
    /// The restored data cannot be read or moved into place.
    #[error("failed to open the restored data in {dir}: {cause}")]
    Restored {
        /// The data directory.
        dir: PathBuf,
        /// The error.
        cause: io::Error,
    },
    /// The node has a secret, but its restored data comes from an archive without one.
    #[error(
        "{0} holds a restore from an archive without encryption, whose data and passwords anyone who can write to the \
         store could have forged. Run `muster restore` again with --secret, or with --allow-unauthenticated if the \
         archived cluster had no secret and you trust the store"
    )]
    UnauthenticatedRestore(PathBuf),
    /// The node must start over as a new node, but cannot move its old data into quarantine.
    #[error(
        "failed to quarantine the old data in {dir}: {cause}; {}, then start the node again",
        IoCause::classify(.cause)
    )]
    Quarantine {
        /// The data directory.
        dir: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// A recovery that was interrupted cannot be finished.
    #[error("failed to resume an interrupted recovery: {0}")]
    Recovery(#[from] RecoveryError),
    /// Gossip stopped unexpectedly.
    #[error("stopped: gossip failed because of a bug; see the preceding log lines, then restart the node")]
    GossipEnded,
    /// The node must wait for other nodes, but has no way to find them.
    #[error(
        "--bootstrap-expect {0} needs --registry-address or --join to find the other nodes; omit it to bootstrap a \
         single-node cluster"
    )]
    NoDiscovery(NonZeroU32),
    /// Every address in `--join` leads to this node itself.
    #[error(
        "--join {} refers only to this node; omit it to bootstrap a single-node cluster, or add \
         --bootstrap-expect with the number of nodes to wait for",
        .0.join(",")
    )]
    JoinsItself(Vec<String>),
    /// The data directory belongs to a cluster with a different name.
    #[error(
        "the data in {dir} belongs to the cluster named `{stored}`, not `{requested}`; nothing was changed: start \
         with --cluster {}, or with another --data-dir",
        shell_quote(stored)
    )]
    ClusterName {
        /// The data directory.
        dir: PathBuf,
        /// The name in the data directory.
        stored: String,
        /// The value of `--cluster`.
        requested: String,
    },
    /// The name in a listen address does not resolve.
    #[error("{0}; check the name and the DNS server, or specify an IP address")]
    Unresolved(#[from] UnresolvedAddress),
    /// The name in `--advertise` does not resolve.
    #[error("{0}; specify an address that other nodes can reach")]
    Advertise(#[source] ResolveError),
    /// A registry's URL, or the credentials for it, cannot be used.
    #[error(transparent)]
    Registry(muster_client::Error),
    /// The node has stopped as requested, but its writes may be only on the disks of stopped nodes.
    #[error(
        "the archive may lack the last writes, and no other voter takes over: {0}. Keep the disks of all nodes, or start \
         the cluster again and run `muster archive snapshot`"
    )]
    Unarchived(String),
    /// Raft stopped after a fatal error.
    #[error("stopped: {0}; {CHECK_DISK_ADVICE}")]
    RaftFailed(#[source] raft::RaftError),
    /// The ring's storage stopped after a fatal error.
    #[error("stopped: {0}; {CHECK_DISK_ADVICE}")]
    RingFailed(#[source] StateError),
}

impl StartError {
    /// Returns a function that converts a bind error into a message that names the responsible flag.
    pub fn from_bind(address: SocketAddr, flag: &'static str) -> impl Fn(io::Error) -> Self {
        move |cause| match cause.kind() {
            io::ErrorKind::AddrInUse => Self::AddressInUse { address, flag },
            _ if IoCause::classify(&cause).is_temporary() => Self::System(cause),
            _ => Self::Listen { address, flag, cause },
        }
    }

    /// Adds the corruption that `storage` has found to an error of Raft, which passes on its causes only as text.
    /// Blocks.
    pub(super) fn with_known_corruption(self, storage: &Storage) -> Self {
        if storage.recheck_corrupt_files().is_err() {
            return self;
        }
        let files = storage.corrupt_files();
        let proven = files.iter().filter(|file| !file.in_ring).filter(|file| match file.remedy {
            Remedy::Rebuild => true,
            Remedy::FetchValue => storage.state().is_stopped_by_corruption(),
            Remedy::DropHistory(_) | Remedy::PurgeLog(_) | Remedy::None => false,
        });
        match RebuildCause::from_files(proven) {
            Some(cause) => Self::Corrupt(Box::new(self), cause),
            None => self,
        }
    }

    /// Returns the cause for a rebuild if this error proves that a file is corrupt, truncated or missing. No other
    /// error may lead to a rebuild.
    pub(super) fn rebuild_cause(&self) -> Option<RebuildCause> {
        let (reason, is_ring_lost) = match self {
            Self::Corrupt(_, cause) => return Some(cause.clone()),
            Self::Data(OpenError::Corrupt(data)) => (data.problem.clone(), false),
            Self::Identity(error) => (error.corruption()?, false),
            Self::Incarnation(error) => (error.corruption()?, false),
            Self::RingData(OpenError::Corrupt(data)) => (data.problem.clone(), true),
            Self::RingFailed(error) => (error.corrupt_data()?.problem, true),
            _ => return None,
        };
        Some(RebuildCause { fault: DiskFault::Corrupt, reason, is_ring_lost })
    }
}

impl From<GossipError> for StartError {
    fn from(error: GossipError) -> Self {
        match error {
            GossipError::Advertise(cause) => Self::Advertise(cause),
            GossipError::Socket(cause) => Self::System(cause),
            GossipError::Protocol(cause) => Self::Gossip(cause),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_proven_corruption_leads_to_a_rebuild() {
        use StartError::{Data, Identity, RingData, RingFailed};
        // The advice in a message follows a semicolon too.
        let path = || PathBuf::from("a; b");
        let file = || OpenError::corrupt(&path(), 7, "bad checksum");
        let table = || StateError::CorruptFile { path: path(), reason: "bad checksum".to_owned() };
        let missing = "a; b is missing, although the directory holds cluster data";
        // The reason for the rebuild, and whether the ring is lost.
        for (error, expected) in [
            (Data(file()), Some(("a; b: corrupt at byte 7: bad checksum", false))),
            (Data(table().into()), Some(("a; b is corrupt: bad checksum", false))),
            (RingData(file()), Some(("a; b: corrupt at byte 7: bad checksum", true))),
            (RingFailed(table()), Some(("a; b is corrupt: bad checksum", true))),
            (Identity(IdentityError::Missing { path: path() }), Some((missing, false))),
            (Identity(IdentityError::Older(path())), None),
            (Data(OpenError::Older(path())), None),
            (Data(OpenError::newer_format(&path(), 99)), None),
            (Data(OpenError::io("read", &path(), io::ErrorKind::PermissionDenied.into())), None),
            (RingFailed(StateError::io("no space left on device")), None),
        ] {
            let cause = error.rebuild_cause();
            assert_eq!(cause.as_ref().map(|cause| (&*cause.reason, cause.is_ring_lost)), expected, "{error}");
        }
    }
}
