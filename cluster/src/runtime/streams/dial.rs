//! Opens streams to other members, and reports precisely why an attempt failed.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use uuid::Uuid;

use super::keys::SharedKeyring;
use super::sealed::{self, Channel};
use super::stream::{PeerStream, set_socket_options};
use crate::keyring::EntryName;
use crate::runtime::counters::Counters;
use crate::runtime::options::AddressFilter;
use crate::swim::wire::{ClusterHash, Preface, PrefaceError, PrefaceResponse, Refusal, StreamKind};
use crate::world::net::TcpStream;

/// How long a TCP connection attempt may take. This allows for one round trip and one retransmission.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The peer of a new stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    /// The member with this id, at the address that gossip has for it.
    Id(Uuid),
    /// Whichever member listens at this address.
    Address(SocketAddr),
    /// The member with this id, at this address. If another member responds, no stream is opened.
    Member {
        /// The id of the expected member.
        id: Uuid,
        /// The address to connect to.
        address: SocketAddr,
    },
}

impl From<Uuid> for Peer {
    fn from(id: Uuid) -> Self {
        Self::Id(id)
    }
}

impl From<SocketAddr> for Peer {
    fn from(address: SocketAddr) -> Self {
        Self::Address(address)
    }
}

/// The step in which opening a stream timed out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Establishing the TCP connection.
    Connect,
    /// Waiting for the response to the preface.
    Preface,
}

impl std::fmt::Display for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Connect => "connecting",
            Self::Preface => "waiting for the handshake response",
        })
    }
}

/// Why a stream was not opened. Nothing has changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The member list does not contain this id. Try again when the member has joined.
    #[error("member {0} not found")]
    UnknownMember(Uuid),
    /// The stream kind is reserved for the membership protocol.
    #[error("invalid stream kind {0}: application streams must use kinds 16 to 255")]
    ReservedKind(u8),
    /// This member's [`AddressFilter`] rejects the address.
    #[error("did not connect to {address}, which is outside the networks that this member allows")]
    NotAllowed {
        /// The address of the peer.
        address: SocketAddr,
    },
    /// The host refuses the connection because no process listens on the port. A firewall can cause the same error.
    #[error("failed to connect to {address}: no process is listening on that port")]
    ConnectionRefused {
        /// The address of the peer.
        address: SocketAddr,
    },
    /// The network reports that it cannot reach the host. Try again later.
    #[error("failed to connect to {address}: {source}")]
    Unreachable {
        /// The address of the peer.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// The peer did not respond in time. Try again later.
    #[error("failed to open a stream to {address}: timed out while {step}")]
    TimedOut {
        /// The address of the peer.
        address: SocketAddr,
        /// The step that took too long.
        step: Step,
    },
    /// The peer closed the connection without responding. It may have too many connections, be stopping, or have other
    /// keys. Try again later.
    #[error(
        "{address} closed the connection without responding: it has too many connections, is stopping, or uses \
         different cluster keys ({source})"
    )]
    Closed {
        /// The address of the peer.
        address: SocketAddr,
        /// The error of the connection.
        source: io::Error,
    },
    /// The process at the address is not a cluster member. Correct the address.
    #[error("the process at {address} is not a cluster member: {source}")]
    NotAMember {
        /// The address of the peer.
        address: SocketAddr,
        /// What was wrong with the peer's response.
        source: PrefaceError,
    },
    /// A different member responded. The expected member has probably moved.
    #[error("expected member {expected} at {address}, but found {actual}")]
    WrongMember {
        /// The address of the peer.
        address: SocketAddr,
        /// The id of the expected member.
        expected: Uuid,
        /// The id of the member that responded.
        actual: Uuid,
    },
    /// The member refused the stream.
    #[error("member {by} at {address} refused the stream: {reason}")]
    Refused {
        /// The address of the peer.
        address: SocketAddr,
        /// The id of the member.
        by: Uuid,
        /// The reason.
        reason: Refusal,
    },
    /// This member has stopped.
    #[error("this member has stopped")]
    Stopped,
}

/// Opens streams on behalf of this member.
#[derive(Clone)]
pub(in crate::runtime) struct Dialler {
    pub(in crate::runtime) cluster: ClusterHash,
    pub(in crate::runtime) me: Uuid,
    pub(in crate::runtime) handshake_timeout: Duration,
    pub(in crate::runtime) keys: Arc<SharedKeyring>,
    pub(in crate::runtime) allows_address: AddressFilter,
    pub(in crate::runtime) counters: Arc<Counters>,
}

impl std::fmt::Debug for Dialler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Dialler").field("me", &self.me).finish_non_exhaustive()
    }
}

impl Dialler {
    /// Connects to `address` and performs the stream handshake. If there is a `target`, only that member may accept the
    /// stream.
    pub(in crate::runtime) async fn open(
        &self,
        address: SocketAddr,
        target: Option<Uuid>,
        kind: StreamKind,
    ) -> Result<PeerStream, OpenError> {
        if !(self.allows_address)(address.ip()) {
            return Err(OpenError::NotAllowed { address });
        }
        // Distinguish the connection errors carefully, because callers treat a refused connection as proof that the
        // peer's process has exited.
        let mut tcp = match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(tcp)) => tcp,
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                return Err(OpenError::ConnectionRefused { address });
            }
            Ok(Err(error)) if error.kind() == io::ErrorKind::TimedOut => {
                return Err(OpenError::TimedOut { address, step: Step::Connect });
            }
            Ok(Err(source)) => return Err(OpenError::Unreachable { address, source }),
            Err(_) => return Err(OpenError::TimedOut { address, step: Step::Connect }),
        };
        // Send the preface and read the response, inside a Noise handshake if there is a key.
        let key = self.keys.keyring().encryption_key().cloned();
        let preface = Preface::new(kind, self.cluster, self.me, target);
        let closed = |source| OpenError::Closed { address, source };
        set_socket_options(&tcp).map_err(closed)?;
        let response = timeout(self.handshake_timeout, async {
            if let Some(key) = &key {
                let (response, channel) = sealed::run_initiator_handshake(&mut tcp, key, &preface).await?;
                return io::Result::Ok((response, Some(channel)));
            }
            tcp.write_all(&preface.encode()).await?;
            let mut response = [0; PrefaceResponse::LEN];
            tcp.read_exact(&mut response).await?;
            Ok((response, None))
        });
        let (bytes, channel) = match response.await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(OpenError::NotAMember { address, source: PrefaceError::WrongKey });
            }
            Ok(answered) => answered.map_err(closed)?,
            Err(_) => return Err(OpenError::TimedOut { address, step: Step::Preface }),
        };
        let response = PrefaceResponse::decode(&bytes).map_err(|source| OpenError::NotAMember { address, source })?;
        // Check that the expected member responded, and that it accepted the stream.
        let by = response.sender;
        match (response.result, target) {
            (Err(Refusal::WrongMember), Some(expected)) => {
                Err(OpenError::WrongMember { address, expected, actual: by })
            }
            (Err(reason), _) => Err(OpenError::Refused { address, by, reason }),
            (Ok(_), Some(expected)) if expected != by => Err(OpenError::WrongMember { address, expected, actual: by }),
            (Ok(version), _) => {
                let revocation =
                    self.keys.register_stream(key.map_or(EntryName::Plain, |key| EntryName::Key(key.name())));
                let channel = channel.unwrap_or_else(|| Channel::with_checksums(&self.counters));
                Ok(PeerStream::new(tcp, channel, revocation, &self.counters, by, address, version))
            }
        }
    }
}
