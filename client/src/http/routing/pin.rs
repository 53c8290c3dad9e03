//! Pins a client to one cluster.
//!
//! The client takes the cluster id from the registry's bootstrap record, or else from [a vote](super::comparison) of its
//! endpoints, or else from the first response. It sends the id with every request, so a node of another cluster rejects the
//! request without acting on it.
//!
//! [`Lineage`] decides when the client moves to another cluster. `testdata/takeovers.txt` has the cases, for the Python
//! client too.
//!
//! A registry that has lost its data may list two clusters without knowing which is right. A pinned client then stays
//! with its cluster, and a new client takes no nodes from that registry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use super::routes::Endpoint;
use crate::api::registry::Cluster;
use crate::api::takeover::{Lineage, MAX_REMEMBERED, Sighting};
use crate::api::{Outcome, header};
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::registry::Registry;
use crate::http::transport::Response;

/// How long the client waits for the other registries once it has one record. A registry in a lost site costs this much.
const OTHER_REGISTRIES_TIMEOUT: Duration = Duration::from_millis(200);

/// Tracks which cluster a client is pinned to.
#[derive(Debug, Default)]
pub(crate) struct ClusterPin {
    state: Mutex<State>,
    /// Set once the registries have been asked for the cluster's id.
    first_lookup: OnceCell<()>,
}

#[derive(Debug, Default)]
struct State {
    lineage: Lineage,
    /// The id of the replaced cluster. It is kept until a call has returned [`Error::ClusterReplaced`] to the
    /// application.
    unreported_old_id: Option<Uuid>,
    /// Whether any cluster has served a request of this client.
    was_served: bool,
    /// The clusters that the client has left before that. The application has seen nothing of them that could be lost.
    skipped: BTreeSet<Uuid>,
    /// The last cluster that a registry or a node has confirmed to have the configured name.
    named: Option<Uuid>,
}

/// A registry lists several clusters under this name, and its record does not settle which one is meant.
#[derive(Debug, thiserror::Error)]
#[error("several clusters are called `{0}`, and the registry does not know which one is yours; run `muster doctor`")]
pub(crate) struct Dispute(String);

/// Returns the cluster that a node speaks for: its own, or its successor if the node refuses because it is fenced.
pub(super) fn read_sighting(response: &Response) -> Option<Sighting> {
    let id = response.header_uuid(header::SUCCESSOR).or_else(|| response.header_uuid(header::CLUSTER))?;
    let replaces = response.header_text(header::REPLACES).into_iter().flat_map(|ids| ids.split(','));
    Some(Sighting { id, replaces: replaces.filter_map(|id| id.trim().parse().ok()).collect(), is_registered: false })
}

impl ClusterPin {
    pub(crate) fn is_replaced(&self, cluster: Uuid) -> bool {
        self.lock_state().lineage.is_replaced(cluster)
    }

    /// Returns whether `cluster` is known to have the configured name.
    pub(super) fn has_name(&self, cluster: Uuid) -> bool {
        self.lock_state().named == Some(cluster)
    }

    fn lock_state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// The id of the cluster that this client uses; `None` before the first response.
    pub fn cluster_id(&self) -> Option<Uuid> {
        self.shared.pin.lock_state().lineage.current()
    }

    /// Fails if the cluster was replaced during a call, a watch or a lease. `own` is the id of the cluster that the
    /// operation has used so far, and is updated to the current id.
    ///
    /// Outside of background tasks, it also fails if an earlier replacement has not been reported to the application
    /// yet.
    pub(crate) fn check_cluster_not_replaced(&self, own: &mut Option<Uuid>) -> Result<(), Error> {
        let mut state = self.shared.pin.lock_state();
        let Some(new) = state.lineage.current() else { return Ok(()) };
        let unreported = if self.is_background { None } else { state.unreported_old_id.take() };
        let used_so_far = own.replace(new).filter(|id| !state.skipped.contains(id));
        check_same_cluster(unreported.or(used_so_far), Some(new))
    }

    /// Finds out which cluster to use, unless that is known. The registries are asked only once, for at most half of the
    /// time until `deadline`.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the endpoints tie between unrelated clusters.
    pub(crate) async fn pin_cluster(&self, deadline: Instant) -> Result<(), Error> {
        let now = Instant::now();
        let lookup =
            async { timeout_at(now + (deadline - now) / 2, self.follow_registries()).await.unwrap_or_default() };
        self.shared.pin.first_lookup.get_or_init(|| lookup).await;
        self.compare_endpoints(None, deadline).await
    }

    /// Learns from a node's response, and returns whether the client may use it. `meant_for` is the cluster that the
    /// request has named.
    pub(crate) fn accept_response(&self, response: &Response, meant_for: Option<Uuid>) -> bool {
        if self.shared.settings.inspects_one_node {
            return meant_for
                .is_none_or(|ours| response.header_uuid(header::CLUSTER).is_none_or(|theirs| theirs == ours));
        }
        let Some(sighting) = read_sighting(response) else { return true };
        self.follow(&sighting);
        let mut state = self.shared.pin.lock_state();
        // Another call may have moved the client while this request was in flight.
        let is_accepted = state.lineage.current() == Some(sighting.id)
            && meant_for.is_none_or(|id| id == sighting.id)
            && response.header_text(header::SUCCESSOR).is_none();
        state.was_served |= is_accepted;
        is_accepted
    }

    /// Explains why the client does not use a node of the cluster `theirs`, which is not fenced.
    pub(crate) fn describe_foreign_node(&self, theirs: Uuid) -> String {
        let state = self.shared.pin.lock_state();
        let ours = state.lineage.current().unwrap_or_default();
        if ours == theirs {
            format!("cluster {theirs} has replaced the client's cluster")
        } else if state.lineage.is_replaced(theirs) {
            format!(
                "this node belongs to cluster {theirs}, which was replaced, and the client uses cluster {ours}; restart \
                 the client only if that takeover was undone"
            )
        } else {
            format!(
                "the address has a new owner: this node belongs to cluster {theirs}, which is no successor of the \
                 client's cluster {ours}; if that cluster is permanently lost, restart the client"
            )
        }
    }

    /// Fetches the cluster's bootstrap record from `registry`. Returns `None` if the registry does not respond or has
    /// no record.
    pub(crate) async fn fetch_bootstrap_record(&self, registry: &Registry) -> Result<Option<Sighting>, Dispute> {
        let clusters = registry.clusters().await.map(|listed| listed.clusters).unwrap_or_default();
        match clusters.into_iter().find(|cluster| cluster.name == self.shared.settings.cluster) {
            Some(cluster) if cluster.disputed => Err(Dispute(cluster.name)),
            Some(Cluster { record: Some(record), seen, .. }) => {
                let is_registered = seen.contains(&record.cluster_id);
                Ok(Some(Sighting { id: record.cluster_id, replaces: record.replaces, is_registered }))
            }
            _ => Ok(None),
        }
    }

    /// Pins the client to the cluster that the first registry records, or to a successor that another registry knows.
    pub(crate) async fn follow_registries(&self) {
        let fetch = async |(order, url): (usize, &Endpoint)| {
            let registry = Registry::with_transport(url.clone(), self.shared.transport.clone());
            Some((order, self.fetch_bootstrap_record(&registry).await.ok()??))
        };
        let mut pending = FuturesUnordered::from_iter(self.shared.settings.registries.iter().enumerate().map(fetch));
        let mut records = BTreeMap::new();
        while records.is_empty()
            && let Some(record) = pending.next().await
        {
            records.extend(record);
        }
        let others = pending.take_until(sleep(OTHER_REGISTRIES_TIMEOUT)).collect::<Vec<_>>().await;
        records.extend(others.into_iter().flatten());

        let mut is_recorded = false;
        for mut record in records.into_values() {
            record.is_registered &= !is_recorded;
            self.follow_named(&record);
            is_recorded |= self.cluster_id() == Some(record.id);
        }
    }

    /// Like [`Self::follow`], for a cluster that is known to have the configured name.
    pub(super) fn follow_named(&self, sighting: &Sighting) {
        self.follow(sighting);
        let mut state = self.shared.pin.lock_state();
        if state.lineage.current() == Some(sighting.id) {
            state.named = Some(sighting.id);
        }
    }

    /// Pins the client to the sighted cluster, if the rules allow that.
    pub(crate) fn follow(&self, sighting: &Sighting) {
        let mut state = self.shared.pin.lock_state();
        let Some(old) = state.lineage.follow(sighting) else { return };
        if state.was_served {
            state.unreported_old_id = Some(old);
        } else if state.skipped.len() < MAX_REMEMBERED {
            state.skipped.insert(old);
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_follows_the_shared_table() {
        let id = |name: &str| Uuid::from_u128(name.as_bytes()[0].into());
        let table = include_str!("../../../testdata/takeovers.txt");
        for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (heard, expected) = line.split_once("->").unwrap();
            let mut lineage = Lineage::default();
            for sighting in heard.split(',') {
                let words = Vec::from_iter(sighting.split_whitespace());
                let replaces = words.iter().skip(3).copied().map(id).collect();
                lineage.follow(&Sighting { id: id(words[1]), replaces, is_registered: words[0] == "registry" });
            }
            assert_eq!(lineage.current(), Some(id(expected.trim())), "{line}");
        }
    }
}
