//! Brings a started node into its cluster, and informs the other nodes.
//!
//! 1. The data dir names its cluster.
//! 2. Or the node founds a cluster: the registries choose a founder, or the nodes do (`founder`), or it is alone.
//!    A restored node wins over empty ones, and `obstacles` lists what holds any node back.
//! 3. Or the leader of a cluster admits the node by connecting to it (`incoming`).
//!
//! Before it has heard from other members, a node cannot know whether its disk is an old copy. So it also tells the
//! [rollback guard](crate::raft) which other members there may be.

mod events;
mod founder;
mod founding;
mod incoming;
mod obstacles;
mod others;

use std::sync::Arc;

use muster_cluster::runtime::IncomingStream;
use tokio::sync::{mpsc, watch};

use crate::members::context::Context;
use crate::members::gossip::Gossip;
use crate::model::settings;
use crate::raft::Replication;
use crate::service::inspector::Inspector;
use crate::service::kv::Keyspace;
use crate::service::ring::Ring;
use crate::startup::StartError;
use crate::storage::Storage;

/// Brings a node into its cluster, and keeps the others informed about it.
#[derive(Debug)]
pub struct Joining {
    pub(crate) context: Context,
    pub(crate) gossip: Gossip,
    pub(crate) storage: Arc<Storage>,
    pub(crate) replication: Arc<Replication>,
    pub(crate) keyspace: Arc<Keyspace>,
    pub(crate) ring: Arc<Ring>,
    /// Why there is no cluster yet that clients can use, for people.
    pub(crate) waits_for: watch::Sender<Option<String>>,
}

impl Joining {
    /// Serves the connections that peers open, from now on.
    pub(crate) fn accept(&self, inspector: Arc<Inspector>, incoming: mpsc::Receiver<IncomingStream>) {
        let services = incoming::PeerServices {
            storage: self.storage.clone(),
            replication: self.replication.clone(),
            ring: self.ring.clone(),
            inspector,
            members: self.gossip.members.clone(),
            is_restored: self.context.restored.is_some(),
        };
        tokio::spawn(incoming::accept(services, incoming));
    }

    /// Founds or joins the cluster if there is none on the disk. Returns `Ok` only if the node has to restart with its
    /// restored data.
    ///
    /// # Errors
    /// When the disk fails, the flags can never lead to a cluster, or gossip has ended.
    pub async fn run(&self) -> Result<(), StartError> {
        let cluster = &self.gossip.cluster;
        let informing = async {
            tokio::join!(
                self.hear_events(cluster.events()),
                self.follow_seeds(),
                self.remember_peers(),
                self.inform_guard(),
                self.tell_replaced_clusters(),
                self.tell_cluster_id(),
                self.announce_restore(),
                self.gossip.publish(),
                self.gossip.follow_address(&self.context),
            )
        };
        tokio::select! {
            settled = self.settle() => settled,
            // A defect has ended it. The others believe that this node has failed, and it must not go on without
            // knowing.
            () = cluster.stopped() => Err(StartError::GossipEnded),
            _ = informing => std::future::pending().await,
        }
    }

    /// Announces the restore that the cluster began with, so that nodes with the same data join it.
    async fn announce_restore(&self) {
        let mut configuration = self.replication.view.configuration();
        let restored = configuration.wait_for(|now| settings::restored_from(now).is_some());
        let Ok(restore) = restored.await.map(|now| settings::restored_from(&now)) else { return };
        self.gossip.own.send_modify(|own| own.restore = restore);
    }

    /// Tells the others and the registries once this node belongs to a cluster.
    async fn tell_cluster_id(&self) {
        let mut cluster_id = self.storage.follow_cluster_id();
        let Ok(id) = cluster_id.wait_for(Option::is_some).await.map(|id| *id) else { return };
        self.gossip.own.send_if_modified(|own| {
            own.founder_vote = None;
            std::mem::replace(&mut own.cluster_id, id) != id
        });
        if let Some(discovery) = &self.context.discovery {
            discovery.update(|registration| registration.cluster_id = id);
        }
    }
}
