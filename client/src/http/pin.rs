//! Pins a client to one cluster.
//!
//! The client takes the cluster id from the registry's record, or else from the first response that has one. It names the
//! id in every request, so a node of another cluster refuses the request without acting on it.
//!
//! The client moves to another cluster only if
//!
//! - a registry records that cluster, and lists a node of it, or else
//! - a node reports that its cluster has replaced this one, or
//! - the client has no registry, all given endpoints belong to that cluster, and no other known node answers.
//!
//! Nodes before release 4.0 neither send nor check the id.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::client::Client;
use super::error::Error;
use super::registry::Registry;
use super::routes::Endpoint;
use crate::api::Outcome;

/// The cluster of a client.
#[derive(Debug, Default)]
pub(super) struct ClusterPin {
    state: Mutex<State>,
    /// Set once the registries have been asked for their record.
    first_lookup: OnceCell<()>,
}

#[derive(Debug, Default)]
struct State {
    id: Option<Uuid>,
    /// The former cluster, until one call has reported its replacement.
    unreported: Option<Uuid>,
}

/// A registry's record of the cluster.
pub(super) struct Record {
    id: Uuid,
    has_nodes: bool,
}

impl ClusterPin {
    /// Checks that a call, a watch or a lease may continue. `own` is the cluster that it has used so far, and is set on
    /// first use.
    pub(super) fn check(&self, own: &mut Option<Uuid>) -> Result<(), Error> {
        let mut state = self.state();
        let Some(new) = state.id else { return Ok(()) };
        let unreported = state.unreported.take();
        let used_so_far = own.replace(new);
        match unreported.or(used_so_far) {
            Some(old) if old != new => Err(Error::ClusterReplaced { old, new, outcome: Outcome::NotApplied }),
            Some(_) | None => Ok(()),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// The id of the cluster that this client uses; `None` before the first response, and with nodes before release 4.0.
    pub fn cluster_id(&self) -> Option<Uuid> {
        self.shared.pin.state().id
    }

    /// Before the first call, asks the registries which cluster to use. That takes at most half of the time until `deadline`.
    pub(super) async fn look_up_cluster(&self, deadline: Instant) {
        let lookup = async || {
            let now = Instant::now();
            if let Ok(Some(record)) = timeout_at(now + (deadline - now) / 2, self.find_record()).await {
                self.follow_record(&record);
            }
        };
        self.shared.pin.first_lookup.get_or_init(lookup).await;
    }

    /// Whether a response that names this cluster may be used.
    pub(super) fn accepts_cluster(&self, id: Uuid) -> bool {
        self.shared.settings.inspects_one_node || *self.shared.pin.state().id.get_or_insert(id) == id
    }

    /// Reacts to a node of another cluster. `is_replacement`: the node says that its cluster has replaced this client's.
    pub(super) async fn handle_foreign_node(&self, node: &Endpoint, theirs: Uuid, is_replacement: bool) {
        let is_the_only_one = self.routes().note_foreign(node, theirs);
        match self.find_record().await {
            Some(record) if record.has_nodes => self.follow(record.id),
            _ if is_replacement => self.follow(theirs),
            // A registry that is down may well record this client's cluster.
            _ if is_the_only_one && self.shared.settings.registries.is_empty() => self.follow(theirs),
            _ => {}
        }
    }

    /// Uses the recorded cluster. A record without registered nodes may be outdated, so it moves no client.
    pub(super) fn follow_record(&self, record: &Record) {
        if record.has_nodes || self.cluster_id().is_none() {
            self.follow(record.id);
        }
    }

    /// Returns one registry's record, if it answers and has one.
    pub(super) async fn record_at(&self, registry: &Registry) -> Option<Record> {
        let clusters = registry.clusters().await.ok()?.clusters;
        let cluster = clusters.into_iter().find(|cluster| cluster.name == self.shared.settings.cluster)?;
        let id = cluster.founding?.cluster_id;
        Some(Record { id, has_nodes: cluster.seen.contains(&id) })
    }

    async fn find_record(&self) -> Option<Record> {
        for url in &self.shared.settings.registries {
            if let Some(record) = self.record_at(&Registry::over(url.clone(), self.shared.transport.clone())).await {
                return Some(record);
            }
        }
        None
    }

    fn follow(&self, new: Uuid) {
        let mut state = self.shared.pin.state();
        let Some(old) = state.id.replace(new).filter(|old| *old != new) else { return };
        state.unreported = Some(old);
        // Revisions, sessions and slots of the old cluster mean nothing in the new one.
        self.shared.seen.reset();
        self.shared.numbering.reset();
        self.shared.owners.reset();
        self.routes().reset();
    }
}
