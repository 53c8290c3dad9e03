//! The first exchange on every connection: the nodes of different clusters exchange nothing else.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;
use uuid::Uuid;

use super::PeerStream;
use super::frame::{self, FrameReader};

/// A peer sends its [`Hello`] at once. A connection that stays silent for so long is not from a peer.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// First frame on every connection, from the node that opened it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// The cluster that the node is part of, if any.
    pub(crate) cluster_id: Option<Uuid>,
}

/// The answer to a [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Welcome {
    /// Go on.
    Granted,
    /// The answering node is part of another cluster.
    OtherCluster(Uuid),
    /// The answering node cannot serve this connection now. The text is for people.
    NotReady(String),
    /// The answering node's cluster replaced the caller's, in a recovery from one disk.
    Replaced {
        /// The answering node's cluster.
        by: Uuid,
        /// How many seconds ago, by the clock of the answering node's machine.
        ago: u64,
    },
}

/// Sends a [`Hello`] and waits for the answer. `None`: the peer closed the connection.
pub(super) async fn greet(stream: &mut PeerStream, hello: &Hello) -> io::Result<Option<Welcome>> {
    let mut buffer = BytesMut::new();
    frame::put(&mut buffer, 0, hello)?;
    stream.write_all(&buffer).await?;
    Ok(FrameReader::of_greetings(stream).next::<Welcome>().await?.map(|(_, welcome)| welcome))
}

/// Waits for the [`Hello`] of a peer. `None`: the peer closed the connection.
pub(crate) async fn hello(stream: &mut PeerStream) -> io::Result<Option<Hello>> {
    let silent = |_| io::Error::new(io::ErrorKind::TimedOut, "the peer sent no hello");
    // The peer sends nothing else before it is welcomed, so this reader cannot have read more than the hello.
    let mut reader = FrameReader::of_greetings(stream);
    Ok(timeout(HELLO_TIMEOUT, reader.next()).await.map_err(silent)??.map(|(_, hello)| hello))
}

/// Answers a [`Hello`].
pub(crate) async fn answer(stream: &mut PeerStream, welcome: &Welcome) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    frame::put(&mut buffer, 0, welcome)?;
    stream.write_all(&buffer).await
}
