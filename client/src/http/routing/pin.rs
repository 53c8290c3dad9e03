//! Pins a client to one cluster.
//!
//! The client takes the cluster id from the registry's bootstrap record, or else from most of its configured endpoints,
//! or else from the first response. It sends the id with every request, so a node of another cluster rejects the
//! request without acting on it.
//!
//! The client moves to another cluster only if
//!
//! - a registry has a bootstrap record for the other cluster and lists one of its nodes, or
//! - a node reports that its cluster has replaced the client's cluster, in which no node is ready (if a node or the
//!   client has seen a quorum since then, most of the client's endpoints must make the claim), or
//! - the client has no registry, all configured endpoints belong to the other cluster, no other known node
//!   responds, and the other cluster did not exist yet when the client's cluster last responded.
//!
//! A registry that has lost its data may list two clusters without knowing which is right. A pinned client then stays
//! with its cluster, and a new client takes no nodes from that registry.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::discovery::MEMBERS_TIMEOUT;
use super::routes::Endpoint;
use crate::api::registry::Cluster;
use crate::api::{ErrorCode, Outcome, header};
use crate::http::client::Client;
use crate::http::clock::ClockReading;
use crate::http::error::Error;
use crate::http::registry::Registry;
use crate::http::transport::{Response, ServerKind};

/// The fewest endpoints among which a foreign node can be outvoted.
const MIN_ENDPOINTS_TO_COMPARE: usize = 3;

/// Tracks which cluster a client is pinned to.
#[derive(Debug, Default)]
pub(crate) struct ClusterPin {
    state: Mutex<State>,
    /// Set once the registries or the endpoints have been asked for the cluster's id.
    first_lookup: OnceCell<()>,
}

#[derive(Debug, Default)]
struct State {
    id: Option<Uuid>,
    /// The id of the replaced cluster. It is kept until a call has returned [`Error::ClusterReplaced`] to the
    /// application.
    unreported_old_id: Option<Uuid>,
    /// When a node of the cluster last responded.
    last_response: Option<ClockReading>,
    /// When such a response last named a leader.
    last_leader: Option<ClockReading>,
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
    /// The id of the cluster that this client uses; `None` before the first response.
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

    /// Finds out which cluster to use, once, before the first call. The lookup may use at most half of the time until
    /// `deadline`.
    pub(crate) async fn pin_cluster(&self, deadline: Instant) {
        let lookup = async {
            if let Some(record) = self.find_bootstrap_record().await {
                self.switch_to_recorded_cluster(&record);
            } else if let Some(id) = self.find_cluster_of_most_endpoints().await {
                self.pin_or_check_cluster(id, false);
            }
        };
        let now = Instant::now();
        let limited = async { timeout_at(now + (deadline - now) / 2, lookup).await.unwrap_or_default() };
        self.shared.pin.first_lookup.get_or_init(|| limited).await;
    }

    /// Returns the cluster to which a majority of the endpoints belongs, without waiting for the other endpoints.
    async fn find_cluster_of_most_endpoints(&self) -> Option<Uuid> {
        let endpoints = self.lock_routes().endpoints();
        if endpoints.len() < MIN_ENDPOINTS_TO_COMPARE {
            return None;
        }
        let mut probes =
            FuturesUnordered::from_iter(endpoints.iter().map(|endpoint| self.probe_briefly(endpoint, "/livez")));
        let mut ids = Vec::new();
        while let Some(response) = probes.next().await {
            ids.extend(response.and_then(|response| response.header_uuid(header::CLUSTER)));
            // An endpoint that has failed does not count, but one that may still respond does.
            let has_majority = |id: &&Uuid| ids.iter().filter(|it| it == id).count() * 2 > ids.len() + probes.len();
            if let Some(id) = ids.iter().find(has_majority) {
                return Some(*id);
            }
        }
        None
    }

    /// Returns whether the client may use a response from the cluster `id`. A client that has no cluster yet is pinned
    /// to `id`. Also records when the cluster was last seen, and whether it had a leader.
    pub(crate) fn pin_or_check_cluster(&self, id: Uuid, has_leader: bool) -> bool {
        if self.shared.settings.inspects_one_node {
            return true;
        }
        let mut state = self.shared.pin.lock_state();
        let is_ours = *state.id.get_or_insert(id) == id;
        if is_ours {
            state.last_response = Some(ClockReading::now());
            if has_leader {
                state.last_leader = state.last_response;
            }
        }
        is_ours
    }

    /// Handles the response of a node that belongs to the other cluster `theirs`.
    pub(crate) async fn handle_foreign_node(&self, node: &Endpoint, theirs: Uuid, response: Response) {
        let is_the_only_one = self.lock_routes().record_foreign_cluster(node, theirs);
        let age = response.header_text(header::CLUSTER_AGE).and_then(|age| age.parse::<u64>().ok());
        let silence = self.shared.pin.lock_state().last_response.map_or(Duration::ZERO, ClockReading::elapsed);
        let is_new = age.is_some_and(|age| age <= silence.as_secs() + header::AGE_TOLERANCE_SECS);
        // No node can refute a drill's claim while all of them restart. But a successor may have been restored in advance.
        let leader_age = self.shared.pin.lock_state().last_leader.map(|seen| seen.elapsed().as_secs());
        let has_most_endpoints = self.lock_routes().mostly_lead_to(theirs);
        let is_credible = !is_more_recent(leader_age, age) || has_most_endpoints;
        let claims_replacement =
            is_credible && response.into_error(false, ServerKind::Node).code() == Some(ErrorCode::ClusterReplaced);
        // A registry that is temporarily down may still name the client's current cluster as the right one.
        let has_taken_over = is_the_only_one && is_new && self.shared.settings.registries.is_empty();
        // For the same reason, a leftover node without a quorum cannot hold the client against most of its endpoints.
        let age = age.filter(|_| !has_most_endpoints);
        match self.find_bootstrap_record().await {
            Some(record) if record.has_nodes => self.switch_to_cluster(record.id),
            // A test cluster that was restored from a backup makes the same claim as a true successor.
            _ if (claims_replacement || has_taken_over) && !self.has_had_quorum_within(age).await => {
                self.switch_to_cluster(theirs)
            }
            _ => {}
        }
    }

    /// Whether a node of the client's cluster is ready, or knows of a quorum within the last `seconds`.
    async fn has_had_quorum_within(&self, seconds: Option<u64>) -> bool {
        let endpoints = self.lock_routes().endpoints();
        let mut probes =
            FuturesUnordered::from_iter(endpoints.iter().map(|endpoint| self.probe_briefly(endpoint, "/readyz")));
        while let Some(probed) = probes.next().await {
            let Some(response) = probed.filter(|it| it.header_uuid(header::CLUSTER) == self.cluster_id()) else {
                continue;
            };
            let age = response.header_text(header::QUORUM_AGE).and_then(|age| age.parse::<u64>().ok());
            if response.status.is_success() || is_more_recent(age, seconds) {
                return true;
            }
        }
        false
    }

    /// Like [`Self::probe`], but gives up on a slow name server too, because a call is waiting.
    async fn probe_briefly(&self, endpoint: &Endpoint, path: &str) -> Option<Response> {
        timeout_at(Instant::now() + MEMBERS_TIMEOUT, self.probe(endpoint, path)).await.ok()?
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

/// Whether both ages, in seconds, are known, and `age` is clearly less than `other`.
fn is_more_recent(age: Option<u64>, other: Option<u64>) -> bool {
    age.zip(other).is_some_and(|(age, other)| age.saturating_add(header::AGE_TOLERANCE_SECS) < other)
}

/// Fails with [`Error::ClusterReplaced`] if both cluster ids are known and they differ.
pub(crate) fn check_same_cluster(old: Option<Uuid>, new: Option<Uuid>) -> Result<(), Error> {
    match (old, new) {
        (Some(old), Some(new)) if old != new => Err(Error::ClusterReplaced { old, new, outcome: Outcome::NotApplied }),
        _ => Ok(()),
    }
}
