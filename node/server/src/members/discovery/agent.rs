//! The registry agent: one task per registry registers this node and renews its lease. The rest of the node watches the
//! combined result.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use log::{debug, info, warn};
use muster_api::FailureKind;
use muster_api::escape::shell_quote;
use muster_api::registry::{Registration, Seed};
use muster_client::{Credentials, Error, Registry};
use muster_common::tasks::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use uuid::Uuid;

use super::schedule::Schedule;
use super::status::{ClusterStatus, LastResponse, RegistryResponse, merge_registry_responses, successful_responses};
use crate::members::route;

/// The grace period before reporting that a cluster has no registered members. Having no members is normal for a short
/// time in a new cluster, or when all nodes restart.
const NO_MEMBERS_AFTER: Duration = Duration::from_secs(15);
/// How long a registry may fail before it is reported as lost. This covers a restart.
const LOST_AFTER: Duration = Duration::from_secs(3);

/// The combined latest responses of all registries.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct DiscoveryState {
    /// Whether the registries know a cluster with this node's cluster name.
    pub(crate) status: ClusterStatus,
    /// Whether a reachable registry reports that an operator deleted the cluster's bootstrap record.
    pub(crate) is_record_deleted: bool,
    /// The seed nodes that the registries list, with cluster members first. If all registries become unreachable, the
    /// last known seeds are kept.
    pub(crate) seeds: Vec<Seed>,
    /// The number of registries that responded to the latest request.
    pub(crate) responding_registries: usize,
    /// The URL and the last error of each registry that has been failing for a few seconds.
    pub(crate) lost_registries: BTreeMap<String, String>,
    /// The id of the cluster that this node belongs to, as sent to the registries.
    pub(crate) own_cluster_id: Option<Uuid>,
    /// The clusters that this node's cluster replaced. For a restored node without a cluster, the clusters that it will
    /// replace.
    pub(crate) replaced_clusters: Vec<Uuid>,
    /// Whether this node has waited 15 s for a cluster that has no registered members.
    pub(crate) has_no_members: bool,
    /// The `muster` flags that select these registries and this cluster, for use in messages.
    pub(crate) command_flags: String,
}

impl DiscoveryState {
    /// Returns an error message for `/readyz` if the registries know several clusters of this name, or a cluster other
    /// than this node's. An operator must resolve such a conflict.
    ///
    /// An unreachable registry is not a problem, because a running cluster does not need it. Neither is a leftover
    /// record of a cluster that this cluster replaced.
    pub(crate) fn cluster_conflict_message(&self) -> Option<String> {
        let is_ours = |id: &Uuid| self.own_cluster_id == Some(*id) || self.replaced_clusters.contains(id);
        match (&self.status, self.own_cluster_id) {
            (ClusterStatus::Conflict(ids), _) if ids.iter().all(is_ours) => None,
            (ClusterStatus::Cluster(id), Some(_)) if is_ours(id) => None,
            (ClusterStatus::Conflict(ids), _) => {
                let ids = ids.iter().map(Uuid::to_string).collect::<Vec<_>>().join(", ");
                Some(format!(
                    "the registries know more than one cluster of this name ({ids}); give each cluster a registry of \
                     its own, and delete the record of a cluster that is gone with `muster cluster release-name {} ID`",
                    self.command_flags
                ))
            }
            (ClusterStatus::Cluster(theirs), Some(own)) => Some(format!(
                "this node is part of cluster {own}, but the registries know {theirs} under this name; the two never \
                 merge. Check --cluster and --registry-address, and delete nothing yet: `muster doctor` compares them"
            )),
            _ => None,
        }
    }

    /// Returns a one-line summary for the log and `/readyz`, including what a node without a cluster is waiting for.
    pub(crate) fn summary(&self) -> String {
        match &self.status {
            _ if self.responding_registries == 0 && self.own_cluster_id.is_some() => {
                "no registry is responding; the cluster keeps running without them".to_owned()
            }
            ClusterStatus::Pending => "no cluster yet; waiting for the first response from every registry".to_owned(),
            ClusterStatus::Unreachable(registry) => format!("no cluster yet; waiting for {registry}"),
            ClusterStatus::Waiting(reason) => format!("no cluster yet; {reason}"),
            ClusterStatus::MayBootstrap => "no cluster yet; this node may bootstrap it".to_owned(),
            ClusterStatus::Cluster(id) if self.has_no_members => format!(
                "the registries know cluster {id}, but none of its members. Start the nodes of that cluster. Only if \
                 their data is permanently lost, restore a backup. If you have just restored one, or want to start \
                 empty, abandon that cluster: run `muster cluster release-name {} {id}` where this node runs",
                self.command_flags
            ),
            ClusterStatus::Cluster(id) if self.own_cluster_id.is_none() => {
                format!("the registries know cluster {id}; waiting for a member to admit this node")
            }
            ClusterStatus::Cluster(id) => format!("the registries know cluster {id}"),
            ClusterStatus::Conflict(_) => self.cluster_conflict_message().unwrap_or_else(|| {
                "the registries still know a cluster that this cluster replaced; its disks cannot join this cluster"
                    .to_owned()
            }),
        }
    }
}

/// A handle to the registry agent. Clones share one agent, which stops when `stop` or `stop_and_deregister` is called
/// or the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Discovery {
    pub(super) shared: Arc<AgentShared>,
}

#[derive(Debug)]
pub(super) struct AgentShared {
    pub(super) id: Uuid,
    pub(super) registries: Vec<Registry>,
    registration: watch::Sender<Registration>,
    state: watch::Receiver<DiscoveryState>,
    end: CancellationToken,
    tasks: TaskTracker,
}

impl Drop for AgentShared {
    fn drop(&mut self) {
        self.end.cancel();
    }
}

/// The latest response of each registry. The agent tasks share it and derive the published state from it.
struct Responses {
    registries: Vec<RegistryResponse>,
    state: watch::Sender<DiscoveryState>,
    without_members_since: Option<Instant>,
}

impl Discovery {
    /// Registers node `id` with every registry in `urls` and keeps it registered. Fails only for a malformed URL; an
    /// unreachable registry is retried forever. Must be called from a tokio runtime.
    ///
    /// The first registry in alphabetical order chooses the bootstrap node, so the order of `urls` does not matter.
    /// `registration.cluster_id` must only be set if this node is a member of that cluster.
    pub(crate) fn start(
        id: Uuid,
        urls: &[String],
        credentials: &Credentials,
        registration: Registration,
    ) -> Result<Self, Error> {
        let mut registries =
            urls.iter().map(|url| Registry::with_credentials(url, credentials)).collect::<Result<Vec<_>, _>>()?;
        registries.sort_by(|a, b| a.endpoint().cmp(b.endpoint()));
        registries.dedup_by(|a, b| a.endpoint() == b.endpoint());
        let unheard =
            registries.iter().map(|registry| (registry.endpoint().to_owned(), LastResponse::Pending)).collect();
        let own = registration.cluster_id;
        let replaced = registration.replaces.clone();
        let addresses: String =
            registries.iter().map(|registry| format!("-r {} ", shell_quote(registry.endpoint()))).collect();
        let command_flags = format!("{addresses}--cluster {}", shell_quote(&registration.cluster));
        let state = watch::Sender::new(DiscoveryState {
            own_cluster_id: own,
            replaced_clusters: replaced,
            command_flags,
            ..DiscoveryState::default()
        });
        let shared = AgentShared {
            id,
            registries,
            registration: watch::Sender::new(registration),
            state: state.subscribe(),
            end: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        let responses = Arc::new(Mutex::new(Responses { registries: unheard, state, without_members_since: None }));
        for (at, registry) in shared.registries.iter().enumerate() {
            let agent = Agent {
                registry_index: at,
                id,
                registry: registry.clone(),
                registration: shared.registration.subscribe(),
                responses: responses.clone(),
                failing_since: None,
            };
            shared.tasks.spawn(shared.end.clone().run_until_cancelled_owned(agent.run()));
        }
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Subscribes to the combined responses of the registries.
    pub(crate) fn subscribe_state(&self) -> watch::Receiver<DiscoveryState> {
        self.shared.state.clone()
    }

    /// Changes this node's registration, and sends it to the registries immediately.
    pub(crate) fn update_registration(&self, change: impl FnOnce(&mut Registration)) {
        self.shared.registration.send_modify(change);
    }

    /// Returns the addresses of the registries as `host:port`.
    pub(crate) fn registry_addresses(&self) -> Vec<String> {
        self.shared.registries.iter().map(registry_host_port).collect()
    }

    /// The name of the cluster.
    pub(super) fn cluster_name(&self) -> String {
        self.shared.registration.borrow().cluster.clone()
    }

    /// Stops the agent without deregistering. The registrations expire unless the node restarts in time.
    pub(crate) async fn stop(&self) {
        self.shared.end.cancel();
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }

    /// Stops the agent and deregisters this node, which takes up to about a second. An unreachable registry forgets the
    /// node when its lease expires.
    pub(crate) async fn stop_and_deregister(&self) {
        self.stop().await;
        let goodbyes = self.shared.registries.iter().map(|registry| async move {
            if let Err(error) = registry.forget(self.shared.id).await {
                debug!(
                    registry = registry.endpoint(), error:%;
                    "failed to deregister from registry {}, so the registration will expire instead: {error}",
                    registry.endpoint()
                );
            }
        });
        join_all(goodbyes).await;
    }
}

/// The task that talks to one registry.
struct Agent {
    /// The index of the registry in [`Responses::registries`].
    registry_index: usize,
    id: Uuid,
    registry: Registry,
    registration: watch::Receiver<Registration>,
    responses: Arc<Mutex<Responses>>,
    failing_since: Option<Instant>,
}

impl Agent {
    /// Registers, and then renews the lease whenever it is due or the registration changes.
    async fn run(mut self) {
        let mut schedule = Schedule::default();
        let mut substitute: Option<IpAddr> = None;
        loop {
            let mut registration = self.registration.borrow_and_update().clone();
            if registration.advertise.is_none() {
                registration.advertise = substitute.map(|ip| ip.to_string());
            }
            let has_cluster = registration.cluster_id.is_some();
            let chance = rand::random();
            let result = self.registry.register(self.id, &registration).await;
            let failure = result.as_ref().err().map(Error::failure_kind);
            let (last, wait, again) = match result {
                Ok(response) => {
                    let wait =
                        schedule.delay_after_response(Duration::from_millis(response.renew_ms), has_cluster, chance);
                    // If the registry sees a proxy or gateway instead of this node, register again immediately with a
                    // local address. Only a peer can tell whether the observed address works better.
                    let foreign = !route::is_local_ip(response.observed_ip);
                    let wanted = if foreign { self.local_ip_towards_registry().await } else { None };
                    let again = registration.advertise.is_none() && wanted.is_some() && wanted != substitute;
                    substitute = wanted;
                    (LastResponse::Received(response), wait, again)
                }
                Err(error) => {
                    (LastResponse::Failed(describe_error(&error)), schedule.delay_after_failure(chance), false)
                }
            };
            self.handle_response(last, failure, registration.cluster_id, &registration.replaces);
            if again {
                continue;
            }
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                changed = self.registration.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Returns the local address that routes to the registry. Resolves the registry's name on every call.
    async fn local_ip_towards_registry(&self) -> Option<IpAddr> {
        let mut addresses = tokio::net::lookup_host(registry_host_port(&self.registry)).await.ok()?;
        addresses.find_map(route::source_ip_towards)
    }

    /// Records and logs the result of a request, and publishes the new combined state.
    fn handle_response(
        &mut self,
        last: LastResponse,
        failure: Option<FailureKind>,
        own: Option<Uuid>,
        replaced: &[Uuid],
    ) {
        let mut responses = self.responses.lock();
        let url = self.registry.endpoint();
        match (&responses.registries[self.registry_index].1, &last) {
            (LastResponse::Pending | LastResponse::Failed(_), LastResponse::Received(response)) => {
                info!(
                    registry = url, address:% = response.observed_ip;
                    "registered with {url}, which sees this node at {}",
                    response.observed_ip
                );
            }
            // Retrying will not fix rejected credentials, so log a warning.
            (before, LastResponse::Failed(reason)) if *before != last && failure == Some(FailureKind::Credentials) => {
                warn!(
                    event = "registry_unreachable", registry = url, error:% = reason;
                    "registry {url} and this node do not accept each other ({reason}); retrying"
                );
            }
            (LastResponse::Pending, LastResponse::Failed(reason)) => {
                info!(
                    event = "registry_unreachable", registry = url, error:% = reason;
                    "registry {url} is not responding yet ({reason}); retrying"
                )
            }
            (LastResponse::Received(_), LastResponse::Failed(reason)) => {
                warn!(
                    event = "registry_unreachable", registry = url, error:% = reason;
                    "registry {url} stopped responding ({reason}); retrying"
                )
            }
            (LastResponse::Failed(before), LastResponse::Failed(reason)) if before != reason => {
                debug!(registry = url, error:% = reason; "registry {url} is still failing: {reason}")
            }
            (LastResponse::Pending | LastResponse::Received(_) | LastResponse::Failed(_), _) => {}
        }

        // Recompute the combined state.
        responses.registries[self.registry_index].1 = last.clone();
        let mut state = build_discovery_state(&responses.registries, own, replaced, &responses.state.borrow());
        match last {
            LastResponse::Failed(reason) => {
                if self.failing_since.get_or_insert_with(Instant::now).elapsed() >= LOST_AFTER {
                    state.lost_registries.insert(url.to_owned(), reason);
                }
            }
            LastResponse::Pending | LastResponse::Received(_) => {
                self.failing_since = None;
                state.lost_registries.remove(url);
            }
        }
        let has_member = own.is_some() || state.seeds.iter().any(|seed| seed.cluster_id.is_some());
        if matches!(state.status, ClusterStatus::Cluster(_)) && !has_member {
            state.has_no_members =
                responses.without_members_since.get_or_insert_with(Instant::now).elapsed() >= NO_MEMBERS_AFTER;
        } else {
            responses.without_members_since = None;
        }

        // Publish the state, and log it if its summary has changed.
        responses.state.send_if_modified(|current| {
            if *current == state {
                return false;
            }
            if current.summary() != state.summary() && state.status != ClusterStatus::Pending {
                match state.cluster_conflict_message() {
                    Some(problem) => warn!(event = "cluster_conflict"; "{problem}"),
                    None => info!("{}", state.summary()),
                }
            }
            *current = state;
            true
        });
    }
}

fn registry_host_port(registry: &Registry) -> String {
    let target = registry.endpoint();
    let target = target.split_once("://").map_or(target, |(_, rest)| rest);
    target.split('/').next().unwrap_or(target).to_owned()
}

/// Describes an error without the registry's address, which the surrounding messages already include.
fn describe_error(error: &Error) -> String {
    match error {
        Error::NoResponse { tried, .. } if !tried.is_empty() => {
            tried.iter().map(|tried| tried.reason.as_str()).collect::<Vec<_>>().join("; ")
        }
        error => error.to_string(),
    }
}

fn build_discovery_state(
    registries: &[RegistryResponse],
    own: Option<Uuid>,
    replaced: &[Uuid],
    before: &DiscoveryState,
) -> DiscoveryState {
    let received = successful_responses(registries);
    let responding = received.len();
    let forgotten = received.iter().any(|(_, response)| response.forgotten);
    let mut seeds: BTreeMap<Uuid, Seed> = BTreeMap::new();
    for seed in received.iter().flat_map(|(_, response)| &response.seeds) {
        // Registries may briefly disagree about a seed. The entry that has a cluster id is more recent.
        let known = seeds.entry(seed.id).or_insert_with(|| seed.clone());
        if known.cluster_id.is_none() {
            *known = seed.clone();
        }
    }
    let mut seeds: Vec<Seed> = seeds.into_values().collect();
    seeds.sort_by_key(|seed| (seed.cluster_id.is_none(), seed.id));
    if responding == 0 {
        seeds.clone_from(&before.seeds);
    }
    DiscoveryState {
        status: merge_registry_responses(registries, if own.is_none() { replaced } else { &[] }),
        is_record_deleted: forgotten,
        seeds,
        responding_registries: responding,
        lost_registries: before.lost_registries.clone(),
        own_cluster_id: own,
        replaced_clusters: replaced.to_vec(),
        has_no_members: false,
        command_flags: before.command_flags.clone(),
    }
}
