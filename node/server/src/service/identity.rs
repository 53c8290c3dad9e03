//! Who responds to a request. Both APIs name the node and its cluster in every response.

use std::sync::Arc;

use muster_replication::clock::ClusterClock;
use muster_replication::raft::{Ancestry, Leadership, Replication};
use tokio::sync::watch;
use uuid::Uuid;

/// The ids of this node and its cluster, and the clusters that it has replaced.
#[derive(Debug)]
pub struct NodeIdentity {
    node_id: Uuid,
    cluster_id: watch::Receiver<Option<Uuid>>,
    leadership: watch::Receiver<Leadership>,
    /// `None` for an isolated copy, which is no cluster's successor.
    ancestry: Option<Arc<Ancestry>>,
    clock: Arc<ClusterClock>,
}

impl NodeIdentity {
    pub(crate) fn new(replication: &Replication, cluster_id: watch::Receiver<Option<Uuid>>, is_isolated: bool) -> Self {
        let Replication { view, ancestry, .. } = replication;
        let ancestry = (!is_isolated).then(|| ancestry.clone());
        Self {
            node_id: view.me(),
            cluster_id,
            leadership: view.subscribe_leadership(),
            ancestry,
            clock: view.clock.clone(),
        }
    }

    /// Returns this node's id.
    pub fn node_id(&self) -> Uuid {
        self.node_id
    }

    /// Returns the id of the cluster. Once the node has one, it never changes.
    pub fn cluster_id(&self) -> Option<Uuid> {
        *self.cluster_id.borrow()
    }

    /// Returns the term of this node's vote, which never decreases.
    pub fn term(&self) -> u64 {
        self.leadership.borrow().term
    }

    /// Whether this cluster has replaced `cluster` in a recovery or a restore.
    pub fn has_replaced(&self, cluster: Uuid) -> bool {
        self.ancestry.as_ref().is_some_and(|ancestry| ancestry.replaced_clusters().contains(&cluster))
    }

    /// Returns the seconds since this cluster was created or last replaced another, if that is known.
    pub fn cluster_age(&self) -> Option<u64> {
        let ancestry = self.ancestry.as_ref()?;
        let replacements =
            ancestry.replaced_clusters().into_iter().filter_map(|id| ancestry.unix_time_when_cluster_was_replaced(id));
        let created = replacements.chain(ancestry.unix_time_of_creation()).max()?;
        Some(self.clock.now().as_secs().saturating_sub(created))
    }
}
