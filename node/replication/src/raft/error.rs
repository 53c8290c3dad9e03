//! The errors that keep replication from starting or running.

use std::error::Error;

use muster_cluster::election::ConfigError;
use muster_store::files::OpenError;

/// The reason why replication could not start. The data on disk is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The election rejected the heartbeat interval or the election timeout.
    #[error("invalid heartbeat interval or election timeout: {0}")]
    ElectionTiming(#[from] ConfigError),
    /// Raft rejected the heartbeat interval or the election timeout.
    #[error("invalid heartbeat interval or election timeout: {0}")]
    RaftTiming(#[source] RaftError),
    /// The `witness` file, which stores the other voters' reports for rollback detection, is unreadable or from a newer
    /// release.
    #[error(transparent)]
    Data(#[from] OpenError),
    /// Raft rejected the log or the state on disk.
    #[error("failed to start Raft from the log and state on disk: {0}")]
    Raft(#[from] RaftError),
}

/// Why Raft cannot run.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// An error of openraft. It is boxed so that openraft's types stay inside this directory.
    #[error(transparent)]
    Fatal(Box<dyn Error + Send + Sync>),
    /// Raft stopped without an error.
    #[error("Raft was shut down")]
    ShutDown,
}

impl RaftError {
    pub(super) fn fatal(error: impl Error + Send + Sync + 'static) -> Self {
        Self::Fatal(Box::new(error))
    }
}
