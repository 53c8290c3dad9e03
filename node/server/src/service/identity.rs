//! Who responds to a request. Both APIs name the node and its cluster in every response.

use std::sync::Arc;

use muster_replication::raft::{Ancestry, ClusterView, Leadership, Replication};
use muster_store::datadir::identity::Takeover;
use tokio::sync::watch;
use uuid::Uuid;

/// The ids of this node and its cluster, and that cluster's predecessors and successor.
#[derive(Debug)]
pub struct NodeIdentity {
    view: Arc<ClusterView>,
    leadership: watch::Receiver<Leadership>,
    /// `None` for an isolated copy, which is no cluster's successor.
    ancestry: Option<Arc<Ancestry>>,
}

impl NodeIdentity {
    pub(crate) fn new(replication: &Replication, is_isolated: bool) -> Self {
        let Replication { view, ancestry, .. } = replication;
        let ancestry = (!is_isolated).then(|| ancestry.clone());
        Self { view: view.clone(), leadership: view.subscribe_leadership(), ancestry }
    }

    /// Returns this node's id.
    pub fn node_id(&self) -> Uuid {
        self.view.me()
    }

    /// Returns the id of the cluster. Once the node has one, it never changes.
    pub fn cluster_id(&self) -> Option<Uuid> {
        self.view.cluster_id()
    }

    /// Returns the cluster that responses name. A new client stays with the cluster of its first response, so a node that
    /// has bootstrapped a second cluster by accident names none.
    pub fn announced_cluster_id(&self) -> Option<Uuid> {
        self.cluster_id().filter(|_| !self.takeover().is_some_and(|it| it.is_accident))
    }

    /// Whether this node serves an isolated copy of a cluster.
    pub(crate) fn is_isolated(&self) -> bool {
        self.ancestry.is_none()
    }

    /// Returns the term of this node's vote, which never decreases.
    pub fn term(&self) -> u64 {
        self.leadership.borrow().term
    }

    /// Returns the clusters that this cluster has replaced in recoveries and restores, the most recent first.
    pub fn replaced_clusters(&self) -> Vec<Uuid> {
        self.ancestry.as_ref().map(|ancestry| ancestry.announced_clusters()).unwrap_or_default()
    }

    /// Returns the takeover that has fenced this node, if any.
    pub fn takeover(&self) -> Option<Takeover> {
        self.view.takeover()
    }
}
