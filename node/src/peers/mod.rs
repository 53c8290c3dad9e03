//! Connections to the other nodes of the cluster, for every protocol between them. Knows nothing of what they carry.
//!
//! ```text
//! Peers::connect(id, kind) --> gossip's address of that id --> Hello, Welcome --> frames
//!                                                                  |
//! RpcClient::call(id, request) -- one open connection for each peer+--> request and response frames
//! ```
//!
//! A peer is found by its id through gossip, never by a configured address.

pub(crate) mod frame;
pub(crate) mod greeting;
pub(crate) mod limits;
pub mod port;
pub(crate) mod rpc;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use greeting::{Hello, Welcome};
/// The half of a connection that reads.
pub(crate) use muster_cluster::runtime::PeerReader;
/// A connection to or from a peer, behind the cluster library's preface.
pub use muster_cluster::runtime::PeerStream;
/// The half of a connection that writes.
pub(crate) use muster_cluster::runtime::PeerWriter;
use muster_cluster::runtime::{Cluster, OpenError};
use parking_lot::Mutex;
use tokio::sync::watch;
use uuid::Uuid;

/// How long the dialling node waits for the answer to its hello. A live peer takes one round trip.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(1);

/// The kind of a connection that is closed after the greeting.
const NO_PROTOCOL: u8 = 255;

/// Why there is no connection to a peer. Nothing of what was to be sent has been sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConnectError {
    /// Gossip has no address for this id.
    #[error("no address of it is known")]
    Unknown,
    /// The host refused the connection: the peer's process is gone.
    #[error("connection refused: {0}")]
    Refused(String),
    /// There was no answer, or none in time. The host, the network or the process may be gone or slow.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The peer answered, and one of the two nodes declined.
    #[error("declined: {0}")]
    Declined(String),
    /// The peer is part of the cluster that replaced this node's.
    #[error("its cluster {by} took the place of this one")]
    Replaced {
        /// The peer's cluster.
        by: Uuid,
        /// How many seconds ago.
        ago: u64,
    },
}

/// The result of the last attempt to reach a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reach {
    /// Whether the last attempt succeeded and no connection has broken since.
    pub connected: bool,
    /// Why not.
    pub last_error: Option<String>,
    /// The wire version of the last connection.
    pub version: Option<u16>,
}

/// Takes the metadata of a member, and returns the reason why this node must not connect to it, if there is one.
pub type PeerFilter = fn(&[u8]) -> Option<String>;

/// Opens connections to peers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Peers {
    gossip: Cluster,
    cluster_id: watch::Receiver<Option<Uuid>>,
    why_refused: PeerFilter,
    reach: Arc<Mutex<BTreeMap<Uuid, Reach>>>,
}

impl Peers {
    /// Finds peers through `gossip`, and greets them as a node of the cluster that `cluster_id` names at that time.
    pub fn new(gossip: Cluster, cluster_id: watch::Receiver<Option<Uuid>>, why_refused: PeerFilter) -> Self {
        Self { gossip, cluster_id, why_refused, reach: Arc::default() }
    }

    /// Asks the node at an address for its id, and for its cluster if it has one. Gossip need not know that node.
    /// The cluster is an error if the node accepts the connection, but does not respond in time.
    pub(crate) async fn identify(&self, address: SocketAddr) -> Option<(Uuid, Result<Option<Uuid>, ()>)> {
        let mut stream = self.gossip.open_stream(address, NO_PROTOCOL).await.ok()?;
        let hello = Hello { cluster_id: None };
        let welcome = tokio::time::timeout(WELCOME_TIMEOUT, greeting::greet(&mut stream, &hello)).await;
        let cluster = match welcome {
            Ok(Ok(Some(Welcome::OtherCluster(cluster)))) => Ok(Some(cluster)),
            Ok(_) => Ok(None),
            Err(_) => Err(()),
        };
        Some((stream.peer(), cluster))
    }

    /// Opens a connection of this kind, and returns it once the peer has welcomed this node.
    pub(crate) async fn connect(&self, peer: Uuid, kind: u8) -> Result<PeerStream, ConnectError> {
        let connected = self.dial(peer, kind).await;
        let mut reach = self.reach.lock();
        let entry = reach.entry(peer).or_default();
        match &connected {
            Ok(stream) => {
                *entry = Reach { connected: true, last_error: None, version: Some(u16::from(stream.version())) }
            }
            Err(error) => {
                let why = error.to_string();
                // Only a change is logged: a peer that stays away would fill the log.
                if entry.last_error.as_ref() != Some(&why) {
                    log::info!("no stream to {peer}: {why}");
                }
                *entry = Reach { connected: false, last_error: Some(why), version: entry.version };
            }
        }
        connected
    }

    async fn dial(&self, peer: Uuid, kind: u8) -> Result<PeerStream, ConnectError> {
        let mut stream = self.gossip.open_stream(peer, kind).await.map_err(|error| match error {
            OpenError::UnknownMember(_) => ConnectError::Unknown,
            OpenError::ConnectionRefused { .. } => ConnectError::Refused(error.to_string()),
            OpenError::WrongMember { .. } | OpenError::Refused { .. } | OpenError::NotAMember { .. } => {
                ConnectError::Declined(error.to_string())
            }
            other => ConnectError::Unreachable(other.to_string()),
        })?;
        if let Some(why) = self.gossip.view().member(peer).and_then(|member| (self.why_refused)(&member.metadata)) {
            return Err(ConnectError::Declined(why));
        }
        let hello = Hello { cluster_id: *self.cluster_id.borrow() };
        let welcome = match tokio::time::timeout(WELCOME_TIMEOUT, greeting::greet(&mut stream, &hello)).await {
            Ok(welcome) => welcome.map_err(|error| ConnectError::Unreachable(error.to_string()))?,
            Err(_) => return Err(ConnectError::Unreachable(format!("no welcome for {WELCOME_TIMEOUT:?}"))),
        };
        match welcome {
            Some(Welcome::Granted) => Ok(stream),
            Some(Welcome::OtherCluster(id)) => Err(ConnectError::Declined(format!("it is part of cluster {id}"))),
            Some(Welcome::NotReady(why)) => Err(ConnectError::Declined(why)),
            Some(Welcome::Replaced { by, ago }) => Err(ConnectError::Replaced { by, ago }),
            None => Err(ConnectError::Unreachable("it closed the stream".to_owned())),
        }
    }

    /// Notes that a connection to a peer broke.
    fn lost(&self, peer: Uuid, error: &io::Error) {
        let mut reach = self.reach.lock();
        let entry = reach.entry(peer).or_default();
        entry.connected = false;
        entry.last_error = Some(error.to_string());
    }

    /// The result of the last attempt to reach each peer.
    pub(crate) fn reach(&self) -> BTreeMap<Uuid, Reach> {
        self.reach.lock().clone()
    }
}

/// Peers of a node that knows no other, for tests.
#[cfg(test)]
pub(crate) async fn none(me: Uuid, cluster_id: watch::Receiver<Option<Uuid>>) -> Peers {
    use muster_cluster::runtime::{Options, StampStore};
    use muster_cluster::swim::{Config, Stamp};

    struct NoDisk;
    impl StampStore for NoDisk {
        fn load(&mut self) -> io::Result<Stamp> {
            Ok(Stamp::ZERO)
        }

        fn store(&mut self, _: Stamp) -> io::Result<()> {
            Ok(())
        }
    }
    let (udp, tcp) = port::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let options = Options::new(Config::lan("test"), me, tcp.local_addr().unwrap(), NoDisk);
    Peers::new(Cluster::start(options, udp, tcp).await.unwrap().0, cluster_id, |_| None)
}
