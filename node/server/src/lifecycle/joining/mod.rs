//! Bootstraps or joins a cluster after the node has started, and keeps the other nodes informed.
//!
//! A node gets its cluster in one of three ways:
//!
//! 1. The data directory already belongs to a cluster.
//! 2. The node bootstraps a cluster, because a registry chose it, the other nodes elected it (`election`), or it is
//!    alone. A restored node takes precedence over empty nodes, and `decision` lists what prevents a bootstrap.
//!    An empty node may first restore its `archive`.
//! 3. The node chooses an existing cluster (`choice`), whose leader admits it by connecting to it (`incoming`).
//!
//! Until it hears from other members, a node cannot know whether its disk was rolled back. This module therefore also
//! tells the [vote guard](muster_replication::raft) which other members may exist.

mod archive;
mod bootstrap;
mod choice;
mod connectivity;
mod decision;
mod election;
mod events;
mod incoming;
mod known_peers;
mod lost_disk;
mod neighbors;
mod observer;
mod obstacles;

use std::sync::Arc;

use muster_cluster::runtime::IncomingStream;
use muster_common::tasks;
use muster_replication::raft::Replication;
use muster_store::model::records;
use muster_store::storage::Storage;
use tokio::sync::{mpsc, watch};

use crate::admin::conditions::Connectivity;
use crate::admin::inspector::Inspector;
use crate::admin::readiness::Waiting;
use crate::lifecycle::StartError;
use crate::maintenance::healer::Healer;
use crate::members::context::NodeContext;
use crate::members::gossip::Gossip;
use crate::service::kv::Keyspace;
use crate::service::ring::Ring;

/// Bootstraps or joins the cluster, and publishes this node's state to gossip and the registries.
#[derive(Debug)]
pub(crate) struct ClusterJoiner {
    pub(crate) context: NodeContext,
    pub(crate) gossip: Gossip,
    pub(crate) storage: Arc<Storage>,
    pub(crate) replication: Arc<Replication>,
    pub(crate) keyspace: Arc<Keyspace>,
    pub(crate) ring: Arc<Ring>,
    /// Why there is no usable cluster yet.
    pub(crate) waiting: watch::Sender<Option<Waiting>>,
    pub(crate) connectivity: watch::Sender<Connectivity>,
}

impl ClusterJoiner {
    /// Spawns the task that serves incoming peer connections.
    pub(crate) fn spawn_peer_acceptor(
        &self,
        inspector: Arc<Inspector>,
        healer: Arc<Healer>,
        incoming: mpsc::Receiver<IncomingStream>,
    ) {
        let services = incoming::PeerServices {
            storage: self.storage.clone(),
            replication: self.replication.clone(),
            ring: self.ring.clone(),
            inspector,
            healer,
            members: self.gossip.members.clone(),
            own_metadata: self.gossip.own_metadata.subscribe(),
            gossip: self.gossip.cluster.clone(),
            context: self.context.clone(),
        };
        tasks::spawn(incoming::accept_peer_connections(services, incoming));
    }

    /// Bootstraps or joins a cluster unless the data directory already belongs to one. Returns `Ok` only if the node
    /// must restart to open its restored data.
    ///
    /// # Errors
    /// Fails on a disk error, if the flags can never lead to a cluster, or if gossip has stopped.
    pub(crate) async fn run(&self) -> Result<(), StartError> {
        let cluster = &self.gossip.cluster;
        let informing = async {
            tokio::join!(
                self.handle_gossip_events(cluster.subscribe_events()),
                self.forward_seeds_to_gossip(),
                self.persist_peer_addresses(),
                self.persist_voters(),
                self.persist_divergence(),
                self.report_peers_to_vote_guard(),
                self.announce_cluster_origin(),
                self.announce_cluster_id(),
                self.announce_restore_id(),
                self.gossip.publish_metadata_changes(),
                self.gossip.announce_address_changes(&self.context),
                self.check_connectivity(),
                self.watch_neighbors(),
                self.persist_and_announce_fence(),
                self.watch_gossip_counters(),
            )
        };
        tokio::select! {
            result = self.bootstrap_or_join() => result,
            // Gossip only stops on its own because of a bug. The other nodes now consider this node failed, so this
            // node must not keep running.
            () = cluster.stopped() => Err(StartError::GossipEnded),
            _ = informing => std::future::pending().await,
        }
    }

    /// If the cluster was bootstrapped from a backup, announces the id of that restore through gossip. Other nodes that
    /// were restored from the same backup then know that they may join this cluster.
    async fn announce_restore_id(&self) {
        let mut configuration = self.replication.view.subscribe_configuration();
        let restored = configuration.wait_for(|now| records::RESTORED_FROM.get_valid(now).is_some());
        let Ok(restore) = restored.await.map(|now| records::RESTORED_FROM.get_valid(&now)) else { return };
        self.gossip.own_metadata.send_modify(|own| own.restore = restore);
    }

    /// Waits until this node belongs to a cluster, then announces the cluster id to gossip and the registries.
    async fn announce_cluster_id(&self) {
        let mut cluster_id = self.storage.subscribe_cluster_id();
        let Ok(id) = cluster_id.wait_for(Option::is_some).await.map(|id| *id) else { return };
        self.gossip.own_metadata.send_if_modified(|own| {
            own.bootstrap_vote = None;
            own.awaited_cluster = None;
            std::mem::replace(&mut own.cluster_id, id) != id
        });
        if let Some(discovery) = &self.context.discovery {
            discovery.update_registration(|registration| registration.cluster_id = id);
        }
    }
}
