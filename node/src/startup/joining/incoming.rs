//! Accepts the connections that peers open.

use std::io;
use std::sync::Arc;

use log::debug;
use muster_cluster::runtime::IncomingStream;
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::peers::PeerStream;
use crate::peers::greeting::{self, Welcome};
use crate::peers::limits::ConnectionLimits;
use crate::raft::Replication;
use crate::service::ring::{RING_STREAM, Ring};
use crate::storage::Storage;

/// Serves each connection on a task of its own, until gossip has ended.
pub(super) async fn accept(
    storage: Arc<Storage>,
    replication: Arc<Replication>,
    ring: Arc<Ring>,
    mut incoming: mpsc::Receiver<IncomingStream>,
) {
    let mut limits = ConnectionLimits::default();
    while let Some(IncomingStream { kind, from, stream, .. }) = incoming.recv().await {
        let address = stream.address().ip();
        let storage = storage.clone();
        let replication = replication.clone();
        let ring = ring.clone();
        let serving = tokio::spawn(async move {
            if let Err(error) = serve(&storage, &replication, &ring, from, kind, stream).await {
                debug!("a stream of kind {kind} from {from} ended: {error}");
            }
        });
        limits.add(from, kind, address, serving.abort_handle());
    }
}

async fn serve(
    storage: &Storage,
    replication: &Replication,
    ring: &Ring,
    from: Uuid,
    kind: u8,
    mut stream: PeerStream,
) -> io::Result<()> {
    let Some(hello) = greeting::hello(&mut stream).await? else { return Ok(()) };
    // The leader of a cluster admits a new node by connecting to it.
    let joined = match (storage.cluster_id(), hello.cluster_id) {
        (None, Some(theirs)) => storage.set_cluster_id(theirs),
        _ => Ok(()),
    };
    let welcome = match joined {
        Ok(()) => replication.welcome(kind, &hello),
        Err(error) => Welcome::NotReady(error.to_string()),
    };
    greeting::answer(&mut stream, &welcome).await?;
    match welcome {
        Welcome::Granted if kind == RING_STREAM => ring.serve(from, stream).await,
        Welcome::Granted => replication.serve(from, kind, stream).await,
        _ => Ok(()),
    }
}
