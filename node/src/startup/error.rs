//! The errors that stop a node from starting or running.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use muster_cluster::runtime::ReadKeysError;
use muster_common::tls::FileError;
use muster_listener::IoCause;

use super::recovery::RecoveryError;
use super::restore;
use crate::members::gossip::GossipError;
use crate::members::identity::IdentityError;
use crate::raft;
use crate::storage::{KEEP_DATA_DIR, OpenError};

/// Why the node cannot run. Each message is one line that says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Another program uses the port.
    #[error("{address} is in use by another program; stop that program, or choose another address with {flag}")]
    InUse {
        /// The address.
        address: SocketAddr,
        /// The flag that chooses it.
        flag: &'static str,
    },
    /// This machine does not have the address, or does not let this process use it.
    #[error("cannot listen on {address}: {cause}; choose another address with {flag}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The flag that chooses it.
        flag: &'static str,
        /// The system's error.
        cause: io::Error,
    },
    /// The OS failed to provide a resource, such as a thread or a signal handler.
    #[error("cannot start: {0}; look at this process's limits (ulimit -a)")]
    System(#[from] io::Error),
    /// The data directory cannot be used.
    #[error(transparent)]
    Data(#[from] OpenError),
    /// The identity cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The file with the last gossip incarnation cannot be read.
    #[error("{path} cannot be used ({cause}); {}", incarnation_advice(.cause))]
    Incarnation {
        /// The file.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// The data directory was deleted or moved under a running node.
    #[error(
        "stopped: the data directory {0} was deleted or renamed while in use; restore it if you can. Only start with \
         an empty directory while the other nodes have a leader, and pass --join unless a registry is configured"
    )]
    Gone(PathBuf),
    /// Raft cannot be started.
    #[error(transparent)]
    Replication(#[from] raft::StartError),
    /// Gossip cannot be started.
    #[error("gossip cannot be started: {0}")]
    Gossip(#[from] muster_cluster::runtime::StartError),
    /// The keys cannot be used.
    #[error("{0}; {advice}", advice = keys_advice(.0))]
    Keys(#[from] ReadKeysError),
    /// A certificate or its key cannot be used.
    #[error(transparent)]
    Tls(#[from] FileError),
    /// The data directory belongs to etcd.
    #[error("{0} is an etcd data directory, which Muster cannot read. {advice}", advice = restore::ETCD_ADVICE)]
    EtcdData(PathBuf),
    /// A restore was interrupted.
    #[error("{0} holds a partial backup, because a restore was interrupted; run the same restore again")]
    Restoring(PathBuf),
    /// The restored data cannot be read or moved into place.
    #[error("cannot use the restored data in {dir}: {cause}")]
    Restored {
        /// The data directory.
        dir: PathBuf,
        /// The error.
        cause: io::Error,
    },
    /// The data of a replaced node cannot be quarantined.
    #[error(
        "the old data in {dir} cannot be quarantined ({cause}); {}, then start the node again",
        IoCause::of(.cause)
    )]
    Quarantine {
        /// The data directory.
        dir: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// A recovery that was interrupted cannot be finished.
    #[error("a recovery was interrupted here and cannot be finished: {0}")]
    Recovery(#[from] RecoveryError),
    /// Gossip stopped unexpectedly.
    #[error("stopped: gossip failed because of a bug; see the preceding log lines, then restart the node")]
    GossipEnded,
    /// A flag cannot be used here.
    #[error("{0}")]
    Flag(String),
    /// Raft or the ring's storage stopped after a fatal error.
    #[error(
        "stopped: {0}; all acknowledged writes are on the disks of a quorum. Check this disk, then start the node \
         again"
    )]
    Failed(String),
}

impl From<GossipError> for StartError {
    fn from(error: GossipError) -> Self {
        match error {
            GossipError::Advertise(why) => Self::Flag(why),
            GossipError::Socket(cause) => Self::System(cause),
            GossipError::Keys(cause) => Self::Keys(cause),
            GossipError::Protocol(cause) => Self::Gossip(cause),
        }
    }
}

fn keys_advice(error: &ReadKeysError) -> String {
    match error {
        ReadKeysError::Io { source, .. } if IoCause::of(source).is_temporary() => IoCause::of(source).to_string(),
        ReadKeysError::Io { .. } | ReadKeysError::Content { .. } => {
            "correct the file, or name another with --keys-file".to_owned()
        }
    }
}

fn incarnation_advice(cause: &io::Error) -> String {
    match cause.kind() {
        io::ErrorKind::InvalidData => format!("restore it. Otherwise {KEEP_DATA_DIR}"),
        _ => IoCause::of(cause).to_string(),
    }
}
