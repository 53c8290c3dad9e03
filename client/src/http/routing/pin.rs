//! Pins a client to one cluster.
//!
//! The client takes the cluster id from the registry's bootstrap record, or else from the first response that includes
//! a cluster id. It sends the id with every request, so a node of another cluster rejects the request without acting on
//! it.
//!
//! The client moves to another cluster only if
//!
//! - a registry has a bootstrap record for the other cluster and lists one of its nodes, or
//! - a node reports that its cluster has replaced the client's cluster, or
//! - the client has no registry, all configured endpoints belong to the other cluster, and no other known node
//!   responds.
//!
//! A registry that has lost its data may list two clusters without knowing which is right. A pinned client then stays
//! with its cluster, and a new client takes no nodes from that registry.
//!
//! Nodes before release 4.0 neither send nor check the id.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::routes::Endpoint;
use crate::api::Outcome;
use crate::api::registry::Cluster;
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::registry::Registry;

/// Tracks which cluster a client is pinned to.
#[derive(Debug, Default)]
pub(crate) struct ClusterPin {
    state: Mutex<State>,
    /// Set once the registries have been asked for the cluster's bootstrap record.
    first_lookup: OnceCell<()>,
}

#[derive(Debug, Default)]
struct State {
    id: Option<Uuid>,
    /// The id of the replaced cluster. It is kept until a call has returned [`Error::ClusterReplaced`] to the
    /// application.
    unreported_old_id: Option<Uuid>,
}

/// The parts of a registry's bootstrap record that decide which cluster the client uses.
pub(crate) struct RecordedCluster {
    id: Uuid,
    has_nodes: bool,
}

/// A registry lists several clusters under this name, and its record does not settle which one is meant.
#[derive(Debug, thiserror::Error)]
#[error("several clusters are called `{0}`, and the registry does not know which one is yours; run `muster doctor`")]
pub(crate) struct Dispute(String);

impl ClusterPin {
    fn lock_state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// The id of the cluster that this client uses; `None` before the first response, and with nodes before release
    /// 4.0.
    pub fn cluster_id(&self) -> Option<Uuid> {
        self.shared.pin.lock_state().id
    }

    /// Fails if the cluster was replaced during a call, a watch or a lease. `own` is the id of the cluster that the
    /// operation has used so far, and is updated to the current id.
    ///
    /// Outside of background tasks, it also fails if an earlier replacement has not been reported to the application
    /// yet.
    pub(crate) fn check_cluster_not_replaced(&self, own: &mut Option<Uuid>) -> Result<(), Error> {
        let mut state = self.shared.pin.lock_state();
        let Some(new) = state.id else { return Ok(()) };
        let unreported = if self.is_background { None } else { state.unreported_old_id.take() };
        let used_so_far = own.replace(new);
        check_same_cluster(unreported.or(used_so_far), Some(new))
    }

    /// Asks the registries which cluster to use, once, before the first call. The lookup may use at most half of the
    /// time until `deadline`.
    pub(crate) async fn pin_cluster_from_registries(&self, deadline: Instant) {
        let lookup = async || {
            let now = Instant::now();
            if let Ok(Some(record)) = timeout_at(now + (deadline - now) / 2, self.find_bootstrap_record()).await {
                self.switch_to_recorded_cluster(&record);
            }
        };
        self.shared.pin.first_lookup.get_or_init(lookup).await;
    }

    /// Returns whether the client may use a response from the cluster `id`. A client that has no cluster yet is pinned
    /// to `id`.
    pub(crate) fn pin_or_check_cluster(&self, id: Uuid) -> bool {
        self.shared.settings.inspects_one_node || *self.shared.pin.lock_state().id.get_or_insert(id) == id
    }

    /// Handles a response from a node of another cluster. `is_replacement` is set if the node says that its cluster has
    /// replaced this client's cluster.
    pub(crate) async fn handle_foreign_node(&self, node: &Endpoint, theirs: Uuid, is_replacement: bool) {
        let is_the_only_one = self.lock_routes().record_foreign_cluster(node, theirs);
        match self.find_bootstrap_record().await {
            Some(record) if record.has_nodes => self.switch_to_cluster(record.id),
            _ if is_replacement => self.switch_to_cluster(theirs),
            // All reachable nodes belong to the other cluster. Switch to it only if no registry is configured, because
            // a registry that is temporarily down may still name the client's current cluster as the right one.
            _ if is_the_only_one && self.shared.settings.registries.is_empty() => self.switch_to_cluster(theirs),
            _ => {}
        }
    }

    /// Switches to the cluster in a registry's `record`. A record without registered nodes may be outdated, so it is
    /// used only if the client has no cluster yet.
    pub(crate) fn switch_to_recorded_cluster(&self, record: &RecordedCluster) {
        if record.has_nodes || self.cluster_id().is_none() {
            self.switch_to_cluster(record.id);
        }
    }

    /// Fetches the cluster's bootstrap record from `registry`. Returns `None` if the registry does not respond or has
    /// no record.
    pub(crate) async fn fetch_bootstrap_record(&self, registry: &Registry) -> Result<Option<RecordedCluster>, Dispute> {
        let clusters = registry.clusters().await.map(|listed| listed.clusters).unwrap_or_default();
        match clusters.into_iter().find(|cluster| cluster.name == self.shared.settings.cluster) {
            Some(cluster) if cluster.disputed => Err(Dispute(cluster.name)),
            Some(Cluster { record: Some(record), seen, .. }) => {
                Ok(Some(RecordedCluster { id: record.cluster_id, has_nodes: seen.contains(&record.cluster_id) }))
            }
            _ => Ok(None),
        }
    }

    async fn find_bootstrap_record(&self) -> Option<RecordedCluster> {
        for url in &self.shared.settings.registries {
            let registry = Registry::with_transport(url.clone(), self.shared.transport.clone());
            if let Ok(Some(record)) = self.fetch_bootstrap_record(&registry).await {
                return Some(record);
            }
        }
        None
    }

    fn switch_to_cluster(&self, new: Uuid) {
        let mut state = self.shared.pin.lock_state();
        let Some(old) = state.id.replace(new).filter(|old| *old != new) else { return };
        state.unreported_old_id = Some(old);
        // Revisions, sessions and slots of the old cluster mean nothing in the new one.
        self.shared.seen.reset();
        self.shared.session.reset();
        self.shared.owners.reset();
        self.lock_routes().reset();
    }
}

/// Fails with [`Error::ClusterReplaced`] if both cluster ids are known and they differ.
pub(crate) fn check_same_cluster(old: Option<Uuid>, new: Option<Uuid>) -> Result<(), Error> {
    match (old, new) {
        (Some(old), Some(new)) if old != new => Err(Error::ClusterReplaced { old, new, outcome: Outcome::NotApplied }),
        _ => Ok(()),
    }
}
