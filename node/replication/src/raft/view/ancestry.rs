//! When this cluster was created, and which clusters it has replaced.

use std::collections::BTreeMap;

use muster_api::registry::MAX_REPLACED;
use muster_store::model::{records, settings};
use tokio::sync::watch;
use uuid::Uuid;

use super::Configuration;

/// The origin of this node's cluster.
#[derive(Debug)]
pub struct Ancestry {
    pub(in crate::raft) configuration: watch::Receiver<Configuration>,
    /// The settings that were not yet applied at the start. A recovered node applies them only once it leads.
    pub(in crate::raft) pending_settings: BTreeMap<String, String>,
}

impl Ancestry {
    /// Returns the clusters that this cluster has replaced in recoveries and restores, the most recent first.
    pub fn replaced_clusters(&self) -> Vec<Uuid> {
        let mut all = settings::replaced_clusters(&self.pending_settings);
        let mut applied = settings::replaced_clusters(&self.configuration.borrow());
        applied.retain(|id| !all.contains(id));
        all.append(&mut applied);
        all
    }

    /// Returns as many of the [replaced clusters](Self::replaced_clusters) as peers, registries and clients are told.
    pub fn announced_clusters(&self) -> Vec<Uuid> {
        let mut ids = self.replaced_clusters();
        ids.truncate(MAX_REPLACED);
        ids
    }

    /// Returns the announced clusters whose replacement an operator has stated. `--restore-if-empty` is no such statement.
    pub(in crate::raft) fn clusters_to_fence(&self) -> Vec<Uuid> {
        let mut ids = self.announced_clusters();
        ids.retain(|id| {
            let record = records::REPLACED.of(id);
            let replacement =
                record.get_valid(&self.pending_settings).or_else(|| record.get_valid(&self.configuration.borrow()));
            replacement.is_some_and(|it| it.is_stated)
        });
        ids
    }

    /// Returns when this cluster was bootstrapped, unless its data comes from a restore or a recovery.
    pub fn unix_time_of_empty_bootstrap(&self) -> Option<u64> {
        let has_origin = |settings: &BTreeMap<String, String>| {
            [records::RESTORED_FROM.name, records::RESTORATION.name].iter().any(|name| settings.contains_key(&**name))
        };
        let has_origin = has_origin(&self.pending_settings) || has_origin(&self.configuration.borrow());
        self.unix_time_of_creation().filter(|_| !has_origin && self.replaced_clusters().is_empty())
    }

    /// Returns when this cluster was bootstrapped or restored, in seconds since the Unix epoch.
    pub fn unix_time_of_creation(&self) -> Option<u64> {
        let configuration = self.configuration.borrow();
        let restored = records::RESTORED_FROM.get_valid(&configuration).map(|restore| restore.time);
        restored.max(records::CREATED.get_valid(&configuration))
    }
}
