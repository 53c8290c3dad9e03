//! When this cluster was created, and which clusters it has replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_store::model::{records, settings};
use tokio::sync::watch;
use uuid::Uuid;

use super::Configuration;
use crate::member_list::MemberList;

/// The origin of this node's cluster.
#[derive(Debug)]
pub struct Ancestry {
    pub(in crate::raft) cluster_id: watch::Receiver<Option<Uuid>>,
    pub(in crate::raft) member_list: watch::Receiver<Arc<MemberList>>,
    pub(in crate::raft) configuration: watch::Receiver<Configuration>,
    /// The settings that were not yet applied at the start. A recovered node may wait 20 s before it applies them.
    pub(in crate::raft) pending_settings: BTreeMap<String, String>,
}

impl Ancestry {
    /// Returns the clusters that this cluster has replaced in a recovery or a restore.
    pub fn replaced_clusters(&self) -> Vec<Uuid> {
        let applied = settings::replaced_clusters(&self.configuration.borrow());
        let all = applied.into_iter().chain(settings::replaced_clusters(&self.pending_settings));
        BTreeSet::from_iter(all).into_iter().collect()
    }

    /// Returns when this cluster was bootstrapped or restored, in seconds since the Unix epoch.
    pub fn unix_time_of_creation(&self) -> Option<u64> {
        let configuration = self.configuration.borrow();
        let restored = records::RESTORED_FROM.get_valid(&configuration).map(|restore| restore.time);
        restored.max(records::CREATED.get_valid(&configuration))
    }

    /// Returns when this cluster replaced `other`, in seconds since the Unix epoch, or `None` if it did not.
    pub fn unix_time_when_cluster_was_replaced(&self, other: Uuid) -> Option<u64> {
        let configuration = self.configuration.borrow().clone();
        let pending = settings::cluster_replacement_time(&self.pending_settings, other);
        if let Some(time) = settings::cluster_replacement_time(&configuration, other).or(pending) {
            return Some(time);
        }
        // If the same backup is restored twice, neither cluster has a record of the other. So of two restored clusters,
        // the one that was restored later counts as having replaced the other.
        let own = records::RESTORED_FROM.get_valid(&configuration)?;
        let theirs = self.member_list.borrow().restore_id_of_cluster(other)?;
        ((theirs.time, other) < (own.time, (*self.cluster_id.borrow())?)).then_some(own.time)
    }
}
