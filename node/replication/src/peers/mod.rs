//! Connections to the other nodes of the cluster. All protocols between nodes use these connections, but this module is
//! independent of the protocols.
//!
//! ```text
//! Peers::connect(id, kind) --> gossip's address of that id --> Hello, Welcome --> frames
//!                                                                  |
//! RpcClient::call(id, request) -- one open connection for each peer+--> request and response frames
//! ```
//!
//! A peer's address is always resolved from its id through gossip, never configured.

mod error;
pub mod frame;
pub mod greeting;
pub mod limits;
pub mod link_check;
mod links;
pub mod port;
pub mod rpc;
mod status;
pub mod tagged;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
pub use error::ConnectError;
use error::{DeclineReason, TransportError};
use greeting::{ClusterInfo, Hello, MissingMember, Welcome};
use links::Links;
use muster_cluster::keyring::Keyring;
/// The read half of a connection.
pub(crate) use muster_cluster::runtime::PeerReader;
/// A connection to or from a peer, on which the cluster library has completed its own handshake.
pub use muster_cluster::runtime::PeerStream;
/// The write half of a connection.
pub(crate) use muster_cluster::runtime::PeerWriter;
use muster_cluster::runtime::{Cluster, OpenError, Options, TimestampStore};
use muster_cluster::swim::wire::Refusal;
use muster_cluster::swim::{Config, HlcTimestamp};
use parking_lot::Mutex;
pub(crate) use status::PeerStatus;
use status::StatusTracker;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use uuid::Uuid;

/// How long the dialing node waits for the response to its [`Hello`]. A live peer responds within one round trip.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(1);

/// The stream kind for a connection that only identifies a node, and is closed right after the handshake.
pub const NO_PROTOCOL: u8 = 255;

/// What a node reported about its cluster, see [`Peers::query_node_identity`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReportedCluster {
    /// The node belongs to this cluster.
    Member(ClusterInfo),
    /// The node did not report a cluster id.
    NoCluster,
    /// The node runs, but did not respond in time, or does not talk to this node's address.
    TimedOut,
    /// The node runs a release that cannot talk to this one, so it cannot tell whether it has a cluster.
    IncompatibleRelease,
}

impl ReportedCluster {
    /// Returns what the node has said about its cluster, if it has one.
    pub fn info(&self) -> Option<&ClusterInfo> {
        if let Self::Member(info) = self { Some(info) } else { None }
    }

    /// Returns the id of the node's cluster, if it has one.
    pub fn id(&self) -> Option<Uuid> {
        self.info().map(|info| info.id)
    }
}

/// Opens connections to peers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Peers {
    gossip: Cluster,
    cluster_id: watch::Receiver<Option<Uuid>>,
    statuses: Arc<Mutex<BTreeMap<Uuid, StatusTracker>>>,
    /// The state of the links to the other nodes.
    pub links: Arc<Links>,
}

impl Peers {
    /// Creates a handle that resolves peers through `gossip`, and introduces this node with the current value of
    /// `cluster_id`.
    pub fn new(gossip: Cluster, cluster_id: watch::Receiver<Option<Uuid>>) -> Self {
        Self { gossip, cluster_id, statuses: Arc::default(), links: Arc::default() }
    }

    /// Creates a handle for a node that stays out of gossip, and so can dial other nodes only by their addresses.
    pub async fn without_members(
        cluster_name: &str,
        me: Uuid,
        keys: Keyring,
        cluster_id: watch::Receiver<Option<Uuid>>,
    ) -> io::Result<Self> {
        let mut options = Options::new(Config::lan(cluster_name), me, port::CLOSED, NoDisk);
        options.keys = keys;
        let (gossip, _) = Cluster::start_without_port(options).await.map_err(io::Error::other)?;
        Ok(Self::new(gossip, cluster_id))
    }

    /// Sends one request to the node at `address` as a member of `cluster_id`, even if gossip does not know that node.
    /// Returns `None` on any failure. There is no timeout.
    pub async fn call_address<Q: rpc::Request>(
        &self,
        address: SocketAddr,
        cluster_id: Uuid,
        kind: u8,
        request: Q,
    ) -> Option<Q::Response> {
        let mut stream = self.gossip.open_stream(address, kind).await.ok()?;
        let hello = Hello { cluster_id: Some(cluster_id), ..Hello::default() };
        let Ok(Some(Welcome::Granted {})) = greeting::perform_handshake(&mut stream, &hello).await else { return None };
        let mut buffer = BytesMut::new();
        frame::encode_frame(&mut buffer, 0, &request).ok()?;
        stream.write_all(&buffer).await.ok()?;
        let (_, response) = frame::FrameReader::new(stream).next_frame().await.ok()??;
        Some(response)
    }

    /// Asks the node at `address` for its node id and its cluster id, even if gossip does not know that node. Returns
    /// `None` if the connection fails.
    pub async fn query_node_identity(&self, address: SocketAddr) -> Option<(Uuid, ReportedCluster)> {
        self.query_node_in_place_of(address, None).await
    }

    /// Like [`Self::query_node_identity`], and tells the node which member should be at its address.
    pub async fn query_node_in_place_of(
        &self,
        address: SocketAddr,
        missing_member: Option<MissingMember>,
    ) -> Option<(Uuid, ReportedCluster)> {
        let mut stream = match self.gossip.open_stream(address, NO_PROTOCOL).await {
            Err(OpenError::Refused { by, reason: Refusal::Version, .. }) => {
                return Some((by, ReportedCluster::IncompatibleRelease));
            }
            Err(OpenError::Refused { by, reason: Refusal::Address, .. }) => {
                return Some((by, ReportedCluster::TimedOut));
            }
            opened => opened.ok()?,
        };
        let hello = Hello { cluster_id: None, missing_member };
        let welcome = tokio::time::timeout(WELCOME_TIMEOUT, greeting::perform_handshake(&mut stream, &hello)).await;
        let cluster = match welcome {
            Ok(Ok(Some(Welcome::OtherCluster(mut info)))) => {
                if !self.may_fence(&stream) {
                    info.fences.clear();
                }
                ReportedCluster::Member(info)
            }
            Ok(_) => ReportedCluster::NoCluster,
            Err(_) => ReportedCluster::TimedOut,
        };
        Some((stream.peer(), cluster))
    }

    /// Whether what the peer on `stream` says may fence this node. While a cluster is being secured, its nodes still
    /// talk to peers without a key, who may be anyone.
    pub fn may_fence(&self, stream: &PeerStream) -> bool {
        stream.is_encrypted() || self.gossip.keys().has_no_keys()
    }

    /// Opens a connection for the stream kind `kind`, and returns it once the peer has accepted the handshake.
    pub(crate) async fn connect(&self, peer: Uuid, kind: u8) -> Result<PeerStream, ConnectError> {
        let connected = self.dial_and_handshake(peer, kind).await;
        let mut statuses = self.statuses.lock();
        let tracker = statuses.entry(peer).or_default();
        match &connected {
            Ok(stream) => {
                tracker.record_success(u16::from(stream.version()));
                self.links.record_connection(peer);
            }
            Err(error) => {
                let why = error.to_string();
                let is_new_error = tracker.record_failed_attempt(&why, matches!(error, ConnectError::Declined(_)));
                // A peer that stays down must not flood the log.
                if is_new_error {
                    log::info!(
                        event = "peer_unreachable", peer_id:% = peer, error = why;
                        "failed to connect to peer {peer}: {why}"
                    );
                }
            }
        }
        connected
    }

    async fn dial_and_handshake(&self, peer: Uuid, kind: u8) -> Result<PeerStream, ConnectError> {
        let mut stream = self.gossip.open_stream(peer, kind).await?;
        let hello = Hello { cluster_id: *self.cluster_id.borrow(), ..Hello::default() };
        let welcome =
            match tokio::time::timeout(WELCOME_TIMEOUT, greeting::perform_handshake(&mut stream, &hello)).await {
                Ok(welcome) => welcome.map_err(TransportError::from)?,
                Err(_) => return Err(TransportError::GreetingTimeout(WELCOME_TIMEOUT).into()),
            };
        match welcome {
            Some(Welcome::Granted {}) => Ok(stream),
            Some(Welcome::OtherCluster(info)) => Err(DeclineReason::OtherCluster(info.id).into()),
            Some(Welcome::NotReady { why }) => Err(DeclineReason::NotReady(why).into()),
            None => Err(TransportError::ClosedDuringGreeting.into()),
        }
    }

    /// Records that a connection to a peer broke.
    fn record_broken_connection(&self, peer: Uuid, opened: tokio::time::Instant, error: &io::Error) {
        self.statuses.lock().entry(peer).or_default().record_broken_connection(opened, error.to_string());
    }

    /// Returns the result of the last attempt to reach each peer.
    pub fn connection_statuses(&self) -> BTreeMap<Uuid, PeerStatus> {
        self.statuses.lock().iter().map(|(peer, tracker)| (*peer, tracker.status().clone())).collect()
    }
}

/// Stores no incarnation, for a node that never joins gossip.
struct NoDisk;

impl TimestampStore for NoDisk {
    fn load(&mut self) -> io::Result<HlcTimestamp> {
        Ok(HlcTimestamp::ZERO)
    }

    fn store(&mut self, _: HlcTimestamp) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the `Peers` of a node that knows no other node, for tests.
#[cfg(test)]
pub(crate) async fn peers_without_members(me: Uuid, cluster_id: watch::Receiver<Option<Uuid>>) -> Peers {
    Peers::without_members("test", me, Keyring::default(), cluster_id).await.unwrap()
}
