//! The cluster version, and whether the releases of the nodes support it.

use std::collections::BTreeSet;

use muster_store::model::ClusterVersion;
use uuid::Uuid;

use super::ClusterView;
use crate::member_list::{MemberEntry, NodeMetadata};

impl ClusterView {
    /// Returns the cluster version according to the applied state.
    pub fn cluster_version(&self) -> ClusterVersion {
        ClusterVersion::from_configuration(&self.configuration.borrow())
    }

    /// Whether any node runs with `--hold-version`.
    pub fn is_version_held(&self) -> bool {
        let member_list = self.member_list();
        // Assume that a node without gossip metadata runs with `--hold-version`. Right after a start, gossip doesn't
        // even list this node.
        let holds = |id: &Uuid| member_list.members.get(id).is_none_or(|entry| entry.metadata.holds_version);
        self.current_and_joining_nodes().iter().any(holds)
    }

    /// Whether all replicas and all joining nodes support a cluster version.
    pub fn all_nodes_support_version(&self, version: ClusterVersion) -> bool {
        let member_list = self.member_list();
        let knows = |id: &Uuid| member_list.members.get(id).is_some_and(|entry| entry.metadata.version >= version);
        self.current_and_joining_nodes().iter().all(|id| *id == self.me || knows(id))
    }

    /// Explains why a node's release is too old for this cluster, if it is. Such a node may be unable to decode the
    /// log, so it cannot learn the cluster version from the log and has to be told directly.
    pub fn outdated_release_message(&self, id: Uuid, metadata: &NodeMetadata) -> Option<String> {
        // Voters are exempt: the cluster version is only raised once all voters support it, so a lower version in a
        // voter's gossip metadata is stale.
        let is_behind = metadata.version < self.cluster_version() && !self.voters().contains(&id);
        if !is_behind {
            return None;
        }
        Some(format!(
            "the cluster version {} needs a newer release; upgrade {}",
            self.cluster_version().0,
            metadata.name
        ))
    }

    fn current_and_joining_nodes(&self) -> BTreeSet<Uuid> {
        let member_list = self.member_list();
        let is_joining = |entry: &MemberEntry| entry.state.is_live() && entry.metadata.cluster_id.is_none();
        let joining = member_list.members.iter().filter(|(_, entry)| is_joining(entry)).map(|(id, _)| *id);
        self.voters().into_iter().chain(self.learners()).chain(joining).collect()
    }
}
