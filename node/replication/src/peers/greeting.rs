//! The handshake at the start of every connection. Nodes of different clusters exchange nothing else.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;
use uuid::Uuid;

use super::PeerStream;
use super::frame::{self, FrameReader};
use super::tagged::Tagged;

/// How long to wait for the [`Hello`] on an incoming connection. A real peer sends it immediately.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// First frame on every connection, from the node that opened it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The cluster that the node is part of, if any.
    pub cluster_id: Option<Uuid>,
    /// The member that the node misses at the address that it has dialed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_member: Option<MissingMember>,
}

/// A member that its cluster lists, but that is down. The node at its address may be the same machine without its disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingMember {
    /// The member's name.
    pub name: String,
    /// The member's cluster.
    pub cluster: Uuid,
    /// When that cluster was created, in seconds since 1970.
    pub created: u64,
    /// The peer address of the node that misses the member.
    pub missed_by: SocketAddr,
}

/// The response to a [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Welcome {
    /// The connection is accepted.
    Granted {},
    /// The responding node belongs to another cluster.
    OtherCluster(ClusterInfo),
    /// The responding node cannot serve this connection yet.
    NotReady {
        /// The reason, for people.
        why: String,
    },
}

/// What a member tells the nodes outside its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The id of the member's cluster.
    pub id: Uuid,
    /// The clusters that it has replaced in restores and recoveries.
    pub replaces: Vec<Uuid>,
    /// Those of them whose nodes are to be fenced, because an operator has stated the takeover.
    pub fences: Vec<Uuid>,
    /// Whether the member knows a working leader.
    pub has_leader: bool,
    /// Whether the member is fenced, because its own cluster was replaced.
    pub is_fenced: bool,
    /// Whether it is fenced because it has returned without its disk, and bootstrapped its cluster by accident.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_accidental: bool,
}

/// Sends a [`Hello`] and waits for the response. Returns `None` if the peer closed the connection.
pub(super) async fn perform_handshake(stream: &mut PeerStream, hello: &Hello) -> io::Result<Option<Welcome>> {
    let mut buffer = BytesMut::new();
    frame::encode_frame(&mut buffer, 0, &Tagged(hello))?;
    stream.write_all(&buffer).await?;
    Ok(FrameReader::for_handshake(stream).next_frame().await?.map(|(_, Tagged(welcome))| welcome))
}

/// Waits for a peer's [`Hello`]. Returns `None` if the peer closed the connection.
pub async fn read_hello(stream: &mut PeerStream) -> io::Result<Option<Hello>> {
    let silent = |_| io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for the peer's handshake");
    // It is safe to drop this reader and its buffer afterwards, because the peer sends nothing after its `Hello` until
    // it gets a response.
    let mut reader = FrameReader::for_handshake(stream);
    Ok(timeout(HELLO_TIMEOUT, reader.next_frame()).await.map_err(silent)??.map(|(_, Tagged(hello))| hello))
}

/// Responds to a [`Hello`].
pub async fn send_welcome(stream: &mut PeerStream, welcome: &Welcome) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    frame::encode_frame(&mut buffer, 0, &Tagged(welcome))?;
    stream.write_all(&buffer).await
}
