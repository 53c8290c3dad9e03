//! Why a node cannot start or go on.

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
    #[error("{address} is in use by another program; stop that one, or choose another address with {flag}")]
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
    /// The system provides no threads or signals.
    #[error("cannot start: {0}; look at this process's limits (ulimit -a)")]
    System(#[from] io::Error),
    /// The data dir cannot be used.
    #[error(transparent)]
    Data(#[from] OpenError),
    /// The identity cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The last stamp in gossip cannot be used.
    #[error("{path} cannot be used ({cause}); {}", stamp_advice(.cause))]
    Stamp {
        /// The file.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// The data dir was deleted or moved under a running node.
    #[error(
        "stopped: the data dir {0} was deleted or renamed while this node used it; bring it back if you \
         can. Start with an empty one only while the other nodes have a leader, and with --join unless a registry is named"
    )]
    Gone(PathBuf),
    /// The engine cannot be started.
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
    /// The data dir belongs to etcd.
    #[error("{0} is a data dir of etcd, which Muster cannot read. {advice}", advice = restore::ETCD_ADVICE)]
    EtcdData(PathBuf),
    /// A restore was interrupted.
    #[error("{0} holds a part of a backup, because a restore was interrupted; run the same restore again")]
    Restoring(PathBuf),
    /// The restored data cannot be read or moved into place.
    #[error("cannot use the restored data in {dir}: {cause}")]
    Restored {
        /// The data directory.
        dir: PathBuf,
        /// The error.
        cause: io::Error,
    },
    /// The data of a node that was replaced cannot be moved.
    #[error(
        "the old data in {dir} cannot be set aside ({cause}); {}, then start the node again",
        IoCause::of(.cause)
    )]
    Quarantine {
        /// The data dir.
        dir: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// A recovery that was interrupted cannot be finished.
    #[error("a recovery was interrupted here and cannot be finished: {0}")]
    Recovery(#[from] RecoveryError),
    /// Gossip has ended by itself.
    #[error("stopped: gossip has ended because of a defect; the lines before say more. Start the node again")]
    GossipEnded,
    /// A flag cannot be used here.
    #[error("{0}")]
    Flag(String),
    /// The engine has stopped by itself.
    #[error(
        "stopped: {0}; all acknowledged writes are on the disks of a majority. Check this disk, then start the node \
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

fn stamp_advice(cause: &io::Error) -> String {
    match cause.kind() {
        io::ErrorKind::InvalidData => format!("restore it. Otherwise {KEEP_DATA_DIR}"),
        _ => IoCause::of(cause).to_string(),
    }
}
