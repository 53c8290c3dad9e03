//! Accepts incoming peer connections.

use std::io;
use std::sync::Arc;

use log::debug;
use muster_cluster::runtime::{Cluster, IncomingStream};
use muster_common::tasks;
use muster_replication::member_list::{MemberList, NodeMetadata};
use muster_replication::peers::PeerStream;
use muster_replication::peers::greeting::{self, Welcome};
use muster_replication::peers::limits::ConnectionLimits;
use muster_replication::peers::link_check::{LINK_STREAM, serve_link_check};
use muster_replication::raft::{CALL_STREAM, Replication};
use muster_store::storage::Storage;
use tokio::sync::{mpsc, watch};
use uuid::Uuid;

use super::{lost_disk, neighbors};
use crate::admin::inspector::{INSPECT_STREAM, Inspector};
use crate::maintenance::healer::Healer;
use crate::maintenance::healer::wire::HEALER_STREAM;
use crate::members::address_check::{self, ADDRESS_STREAM};
use crate::members::context::NodeContext;
use crate::service::ring::{RING_STREAM, Ring};

/// The parts of a node that serve its peers.
#[derive(Clone)]
pub(super) struct PeerServices {
    pub(super) storage: Arc<Storage>,
    pub(super) replication: Arc<Replication>,
    pub(super) ring: Arc<Ring>,
    pub(super) inspector: Arc<Inspector>,
    pub(super) healer: Arc<Healer>,
    pub(super) members: watch::Receiver<Arc<MemberList>>,
    pub(super) own_metadata: watch::Receiver<NodeMetadata>,
    pub(super) gossip: Cluster,
    pub(super) context: NodeContext,
}

/// Serves each connection in its own task, until gossip stops.
pub(super) async fn accept_peer_connections(services: PeerServices, mut incoming: mpsc::Receiver<IncomingStream>) {
    let mut limits = ConnectionLimits::default();
    while let Some(IncomingStream { kind, from, stream, .. }) = incoming.recv().await {
        let address = stream.address().ip();
        services.context.peer_filter.record_source(from, address);
        let services = services.clone();
        let serving = tasks::spawn(async move {
            if let Err(error) = serve_peer_connection(services, from, kind, stream).await {
                debug!(peer_id:% = from, error:%; "a stream of kind {kind} from {from} ended: {error}");
            }
        });
        limits.register_connection(from, kind, address, serving.abort_handle());
    }
}

async fn serve_peer_connection(services: PeerServices, from: Uuid, kind: u8, mut stream: PeerStream) -> io::Result<()> {
    let PeerServices { storage, replication, ring, inspector, healer, mut members, own_metadata, gossip, context } =
        services;
    if kind == LINK_STREAM {
        return serve_link_check(stream).await;
    }
    let Some(hello) = greeting::read_hello(&mut stream).await? else { return Ok(()) };
    if kind == ADDRESS_STREAM {
        return address_check::send_report(&gossip, &context, stream).await;
    }
    if let Some(missing) = hello.missing_member.as_ref().filter(|_| replication.peers.may_fence(&stream))
        && !replication.view.is_fenced()
        && let Some(takeover) = lost_disk::check_for_lost_disk(&replication, &context.flags.name, missing)
    {
        neighbors::fence(&context, &replication, takeover).await;
    }
    let is_restored = context.restored().is_some();
    let why_refused = |member_list: &MemberList| {
        replication.view.outdated_release_message(from, &member_list.members.get(&from)?.metadata)
    };
    let refusal = why_refused(&members.borrow());
    if let Some(why) = refusal {
        return greeting::send_welcome(&mut stream, &Welcome::NotReady { why }).await;
    }
    // The leader of a cluster admits a new node by connecting to it.
    let joined = match (storage.cluster_id(), hello.cluster_id) {
        (None, Some(theirs)) if own_metadata.borrow().chosen_cluster() != Some(theirs) => {
            let why = "neither the node's registry nor its --join has led it to this cluster";
            return greeting::send_welcome(&mut stream, &Welcome::NotReady { why: why.to_owned() }).await;
        }
        (None, Some(theirs)) if is_restored && !members.borrow().may_join_cluster(replication.view.me(), theirs) => {
            let why = "the node was restored from a backup, and only joins a cluster from the same restore";
            return greeting::send_welcome(&mut stream, &Welcome::NotReady { why: why.to_owned() }).await;
        }
        (None, Some(theirs)) => storage.set_cluster_id(theirs),
        _ => Ok(()),
    };
    let welcome = match joined {
        // Inspection streams, through which other nodes fetch diagnostics, follow the rules for RPC streams: a node
        // accepts them even while it is not allowed to vote. So does a fenced node with the ring's, for stale backups.
        Ok(()) if kind == INSPECT_STREAM || (kind == RING_STREAM && replication.view.is_fenced()) => {
            replication.handle_hello(CALL_STREAM, &hello)
        }
        Ok(()) => replication.handle_hello(kind, &hello),
        Err(error) => Welcome::NotReady { why: error.to_string() },
    };
    greeting::send_welcome(&mut stream, &welcome).await?;
    let address = stream.address().ip();
    let serving = async {
        match welcome {
            Welcome::Granted {} if kind == RING_STREAM => ring.serve_connection(from, stream).await,
            Welcome::Granted {} if kind == INSPECT_STREAM => inspector.serve_connection(stream).await,
            Welcome::Granted {} if kind == HEALER_STREAM => healer.serve_connection(from, stream).await,
            Welcome::Granted {} => replication.serve_peer_connection(from, kind, stream).await,
            _ => Ok(()),
        }
    };
    // A peer may connect before gossip has told this node which release the peer runs. Close the stream later if that
    // release turns out to be too old.
    let is_refused = async { members.wait_for(|member_list| why_refused(member_list).is_some()).await.is_ok() };
    tokio::select! {
        biased;
        served = serving => served,
        true = is_refused => Ok(()),
        () = context.peer_filter.wait_until_disallowed(address) => Ok(()),
    }
}
