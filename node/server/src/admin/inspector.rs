//! Queries other nodes for their status, to build cluster-wide views.
//!
//! Queries use the peer port, because a node has no credentials for other nodes' client ports. Requests are
//! [tagged](muster_replication::peers::tagged), and responses are the JSON of the HTTP API.

use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use muster_replication::peers::rpc::{self, Request, RpcClient, RpcError};
use muster_replication::peers::tagged::Tagged;
use muster_replication::peers::{ConnectError, PeerStream};
use muster_replication::raft::{ClusterView, Replication};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use uuid::Uuid;

/// The stream type of inspection connections.
pub(crate) const INSPECT_STREAM: u8 = 20;

/// The timeout for one query. It is short because a healthy node responds from memory.
const TIMEOUT: Duration = Duration::from_secs(2);

/// An inspection request to a node.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum InspectRequest {
    /// Checks that the connection is alive.
    Ping,
    /// Asks for the node's status, member list, readiness and view of the ring.
    View {},
    /// Asks for statistics on the requests that the node has served recently.
    Traffic {},
    /// Asks for the events that the node has recorded.
    Events {},
}

/// The component that produces this node's responses.
pub trait InspectHandler: Send + Sync {
    /// Returns the response as JSON.
    fn respond(&self, question: InspectRequest) -> BoxFuture<'_, Option<String>>;
}

/// Why a node gave no usable response. Operators see these messages next to the name of the node.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// The node did not respond in time.
    #[error("no response within {} s", TIMEOUT.as_secs())]
    Timeout,
    /// The node has no client port yet.
    #[error("node is starting or shutting down")]
    NotServing,
    /// Gossip does not know the node.
    #[error("node address is unknown")]
    UnknownAddress,
    /// The node has not joined a cluster.
    #[error("node has not joined a cluster yet")]
    NoCluster,
    /// The node's host has refused the connection.
    #[error("connection refused")]
    Refused,
    /// The connection failed for another reason.
    #[error("{0}")]
    Connect(ConnectError),
    /// The request or its response was lost.
    #[error("{0}")]
    Rpc(RpcError),
    /// The response is not the expected JSON.
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
}

/// Sends inspection requests to other nodes, and handles the requests that they send.
#[derive(Debug)]
pub struct Inspector {
    view: Arc<ClusterView>,
    calls: RpcClient<Tagged<InspectRequest>>,
    handler: OnceLock<Weak<dyn InspectHandler>>,
}

impl Inspector {
    pub(crate) fn new(replication: &Replication) -> Self {
        let calls = RpcClient::new(replication.peers.clone(), INSPECT_STREAM, TIMEOUT / 4);
        Self { view: replication.view.clone(), calls, handler: OnceLock::new() }
    }

    /// Sets the handler for incoming inspection requests. Only the first call has an effect.
    pub fn set_handler(&self, respondent: Weak<dyn InspectHandler>) {
        self.handler.get_or_init(|| respondent);
    }

    /// Sends an inspection request to node `id`, which may be this node, and decodes the response.
    pub async fn query_node<T: DeserializeOwned>(&self, id: Uuid, question: InspectRequest) -> Result<T, InspectError> {
        let asked = async {
            if id == self.view.me() {
                Ok(self.handle_request(question).await)
            } else {
                self.query_peer(id, question).await
            }
        };
        let response = timeout(TIMEOUT, asked).await.map_err(|_| InspectError::Timeout)??;
        Ok(serde_json::from_str(&response.ok_or(InspectError::NotServing)?)?)
    }

    /// Handles a peer's requests until the connection closes.
    pub(crate) async fn serve_connection(&self, stream: PeerStream) -> io::Result<()> {
        rpc::serve_requests(stream.into_split(), |Tagged(question)| self.handle_request(question).map(Tagged)).await
    }

    async fn query_peer(&self, id: Uuid, question: InspectRequest) -> Result<Option<String>, InspectError> {
        let member_list = self.view.member_list();
        let metadata = &member_list.members.get(&id).ok_or(InspectError::UnknownAddress)?.metadata;
        // Connecting to a node that has no cluster would make that node join our cluster, and only the leader may admit
        // nodes.
        if metadata.cluster_id.is_none() {
            return Err(InspectError::NoCluster);
        }
        self.calls.start_call(id, Tagged(question)).await.map(|Tagged(json)| json).map_err(|error| match error {
            RpcError::Unsent(ConnectError::Refused(_)) => InspectError::Refused,
            RpcError::Unsent(why) => InspectError::Connect(why),
            error => InspectError::Rpc(error),
        })
    }

    async fn handle_request(&self, question: InspectRequest) -> Option<String> {
        self.handler.get()?.upgrade()?.respond(question).await
    }
}

impl Request for InspectRequest {
    type Response = Option<String>;

    fn ping() -> Self {
        Self::Ping
    }

    fn is_repeatable(&self) -> bool {
        true
    }
}
