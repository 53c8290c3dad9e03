//! The errors of connections to peers. They can be cloned, because one failure ends all requests on a connection.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::runtime::OpenError;
use uuid::Uuid;

/// The reason why a connection to a peer could not be opened. No request has been sent.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ConnectError {
    /// Gossip has no address for the peer's node id.
    #[error("the peer's address is unknown")]
    UnknownAddress,
    /// The host refused the connection: the peer's process is gone.
    #[error("connection refused: {0}")]
    Refused(#[source] Arc<OpenError>),
    /// The peer did not respond in time. The host, the network or the process may be down or slow.
    #[error("unreachable: {0}")]
    Unreachable(#[from] TransportError),
    /// The peer responded, but one of the two nodes declined the connection.
    #[error("declined: {0}")]
    Declined(#[from] DeclineReason),
}

impl From<OpenError> for ConnectError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::UnknownMember(_) => Self::UnknownAddress,
            OpenError::ConnectionRefused { .. } => Self::Refused(Arc::new(error)),
            OpenError::WrongMember { .. } | OpenError::Refused { .. } | OpenError::NotAMember { .. } => {
                Self::Declined(DeclineReason::Handshake(Arc::new(error)))
            }
            _ => Self::Unreachable(TransportError::Open(Arc::new(error))),
        }
    }
}

/// Why a peer's response did not arrive. The peer may be alive, so a later attempt may succeed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TransportError {
    /// The cluster library could not open a stream.
    #[error(transparent)]
    Open(Arc<OpenError>),
    /// An open stream failed.
    #[error(transparent)]
    Io(Arc<io::Error>),
    #[error("no response to the handshake within {0:?}")]
    GreetingTimeout(Duration),
    #[error("the peer closed the stream during the handshake")]
    ClosedDuringGreeting,
    #[error("the peer did not respond within {0:?}")]
    ResponseTimeout(Duration),
    /// The task that serves the connection dropped the request.
    #[error("the stream was closed")]
    Closed,
}

impl From<io::Error> for TransportError {
    fn from(error: io::Error) -> Self {
        Self::Io(Arc::new(error))
    }
}

/// Why two nodes that can reach each other do not connect.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DeclineReason {
    /// Another process responded at the peer's address, or the peer refused the stream.
    #[error(transparent)]
    Handshake(Arc<OpenError>),
    #[error("the peer is part of cluster {0}")]
    OtherCluster(Uuid),
    /// The peer cannot serve the connection yet, and sent this explanation.
    #[error("{0}")]
    NotReady(String),
}
