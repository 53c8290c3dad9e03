//! `/cluster/health`, `/cluster/events` and `/cluster/traffic`, for which a node queries all members.

use std::sync::Arc;
use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse};
use futures_util::future::BoxFuture;
use muster_api::FailureKind;
use muster_api::cluster::Member;
use muster_api::events::ClusterEvents;
use muster_api::health::{ClusterHealth, Health};
use muster_api::usage::MAX_TRAFFIC_DEPTH;
use muster_common::tasks::join_all;
use muster_doctor::views::{NodeView, current_members};
use muster_doctor::{Evidence, examine};
use muster_server::admin::events;
use muster_server::admin::inspector::{InspectError, InspectHandler, InspectRequest};
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::{cluster, layout};
use crate::AppState;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::responses::*;
use crate::http::query::Query;
use crate::http::{begin_long_wait, caller, recheck_privilege, response};
use crate::traffic::{TrafficCounter, TrafficRows};

/// How long a result is cached, so that clients cannot make a node flood its peers.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// The time limit for adding the ring's status to this node's report. Building the ring's status reads the disk, and a
/// node with a hung disk must still respond.
const RING_TIMEOUT: Duration = Duration::from_secs(1);

/// The cached results of the latest queries of all members.
#[derive(Debug)]
pub(crate) struct ClusterReportCache {
    pub(super) cluster_name: String,
    /// The health as root and operators see it, and as other users do.
    health: CachedReport<[ClusterHealth; 2]>,
    events: CachedReport<ClusterEvents>,
    /// The combined traffic of all nodes, and the names of the nodes that did not respond.
    traffic: CachedReport<(TrafficRows, Vec<String>)>,
}

type CachedReport<T> = Mutex<Option<(Instant, Arc<T>)>>;

impl ClusterReportCache {
    pub(crate) fn new(cluster_name: String) -> Self {
        Self { cluster_name, health: Mutex::default(), events: Mutex::default(), traffic: Mutex::default() }
    }
}

/// Diagnose the cluster.
///
/// This node queries all members, which takes two seconds if one does not respond.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/cluster/health", tag = "cluster", operation_id = "clusterHealth",
    responses((status = 200, body = ClusterHealth, description = "The findings."), BadRequest, Overloaded, Unavailable),
))]
pub(super) async fn get_cluster_health(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    let _permit = begin_long_wait(app, request)?;
    let [for_operators, for_others] =
        &*get_cached_or_refresh(&app.cluster_reports.health, collect_cluster_health(app)).await;
    recheck_privilege(app, request)?;
    let health = if cluster::is_operator_or_root(app, request) { for_operators } else { for_others };
    Ok(response::charge_to_memory_budget(response::ok_json(health), request, &app.response_budget)?)
}

/// List what has happened to the cluster.
///
/// This node merges the records of all members that respond, so it needs no quorum.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/cluster/events", tag = "cluster", operation_id = "clusterEvents",
    responses((status = 200, body = ClusterEvents, description = "The events."), BadRequest, Overloaded, Unavailable),
))]
pub(super) async fn get_cluster_events(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    let _permit = begin_long_wait(app, request)?;
    let events = get_cached_or_refresh(&app.cluster_reports.events, collect_cluster_events(app)).await;
    recheck_privilege(app, request)?;
    Ok(response::charge_to_memory_budget(response::ok_json(&*events), request, &app.response_budget)?)
}

/// Count the recent requests by prefix and by client.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/cluster/traffic", tag = "cluster", operation_id = "traffic",
    params(("depth" = Option<u64>, Query, minimum = 1, maximum = 3,
            description = "Directory levels per prefix; 2 by default.")),
    responses(
        (status = 200, body = muster_api::usage::Traffic, description = "The busiest prefixes and clients."),
        BadRequest, Overloaded, Unavailable,
    ),
))]
pub(super) async fn get_cluster_traffic(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let depth = query.take_depth(MAX_TRAFFIC_DEPTH)?.unwrap_or(2);
    query.reject_unknown_parameters()?;
    app.keyspace.check_has_data()?;
    let _permit = begin_long_wait(app, request)?;
    let (rows, silent) = &*get_cached_or_refresh(&app.cluster_reports.traffic, collect_cluster_traffic(app)).await;
    let traffic = rows.visible_traffic(caller(request).unprivileged_name(&app.gate.users())?, depth, silent.clone());
    Ok(response::charge_to_memory_budget(response::ok_json(&traffic), request, &app.response_budget)?)
}

/// Returns the cached result, or runs `survey` if that result is too old.
async fn get_cached_or_refresh<T>(latest: &CachedReport<T>, survey: impl Future<Output = T>) -> Arc<T> {
    let mut latest = latest.lock().await;
    if let Some((_, result)) = latest.as_ref().filter(|(made, _)| made.elapsed() < CACHE_TTL) {
        return result.clone();
    }
    let result = Arc::new(survey.await);
    *latest = Some((Instant::now(), result.clone()));
    result
}

async fn collect_cluster_health(app: &AppState) -> [ClusterHealth; 2] {
    let mut evidence = Evidence { cluster: app.cluster_reports.cluster_name.clone(), ..Evidence::default() };
    let mut members = Vec::new();
    for (member, result) in query_all_members(app, InspectRequest::View {}).await {
        // Members without a known address are left out of the diagnosis, as in `muster doctor`.
        if !member.http.is_empty() {
            if result.is_err() && member.role.is_some() {
                evidence.unresponsive_peers.insert(member.id);
            }
            let kind = match result {
                Err(InspectError::Timeout) => FailureKind::Timeout,
                Err(InspectError::Refused) => FailureKind::ConnectionRefused,
                _ => FailureKind::Other,
            };
            let view = result.unwrap_or_else(|why| NodeView::unreachable(String::new(), kind, why.to_string()));
            evidence.nodes.push(NodeView { address: member.http.clone(), ..view });
        }
        members.push(member);
    }
    let diagnose = |evidence: &Evidence| {
        let (findings, summary) = examine(evidence);
        let statuses = evidence.nodes.iter().filter_map(|node| node.status.clone().ok()).collect();
        let (cluster, members) = (evidence.cluster.clone(), members.clone());
        ClusterHealth { local: app.identity.node_id(), cluster, findings, summary, members, statuses }
    };
    let for_operators = diagnose(&evidence);
    evidence.nodes.iter_mut().flat_map(|node| &mut node.status).for_each(cluster::hide_clients);
    [for_operators, diagnose(&evidence)]
}

async fn collect_cluster_events(app: &AppState) -> ClusterEvents {
    let mut recorded = Vec::new();
    let mut silent = Vec::new();
    // Right after a start, the list of members lacks those that are down.
    let mut unasked = app.reporter.voter_names();
    for (member, result) in query_all_members(app, InspectRequest::Events {}).await {
        unasked.remove(&member.id);
        match result {
            Ok(events) => recorded.push((member.name, events)),
            Err(_) => silent.push(member.name),
        }
    }
    silent.extend(unasked.into_values());
    let mut events = events::merge(recorded);
    events.extend(app.reporter.restoration_event());
    events.sort_by_key(|event| event.time_ms);
    ClusterEvents { events, silent }
}

async fn collect_cluster_traffic(app: &AppState) -> (TrafficRows, Vec<String>) {
    let mut sum = TrafficCounter::default();
    let mut silent = Vec::new();
    for (member, result) in query_all_members(app, InspectRequest::Traffic {}).await {
        match result {
            Ok(rows) => sum.add_scaled(&rows, 1.0),
            Err(_) => silent.push(member.name),
        }
    }
    (sum.into_rows(), silent)
}

async fn query_all_members<T: DeserializeOwned + Send>(
    app: &AppState,
    question: InspectRequest,
) -> Vec<(Member, Result<T, InspectError>)> {
    let members = app.reporter.members().members;
    join_all(
        current_members(&members)
            .map(async |member| (member.clone(), app.inspector.query_node(member.id, question).await)),
    )
    .await
}

impl InspectHandler for AppState {
    fn respond(&self, question: InspectRequest) -> BoxFuture<'_, Option<String>> {
        Box::pin(async move {
            match question {
                InspectRequest::Ping => None,
                InspectRequest::View {} => serde_json::to_string(&build_local_node_view(self).await).ok(),
                InspectRequest::Events {} => serde_json::to_string(&events::local_events()).ok(),
                InspectRequest::Traffic {} => serde_json::to_string(&self.activity.mean_traffic()).ok(),
            }
        })
    }
}

/// Returns this node's status report for a cluster-wide health query. The requesting node fills in the address.
async fn build_local_node_view(app: &AppState) -> NodeView {
    let ring = timeout(RING_TIMEOUT, layout::build_ring_overview(app)).await;
    NodeView {
        foreign: None,
        is_partial: ring.is_err(),
        address: String::new(),
        status: Ok(cluster::local_node_status(app)),
        failure: FailureKind::default(),
        members: Ok(app.reporter.members()),
        health: Some(Health::new(app.reporter.run_readiness_checks())),
        ring: ring.ok().and_then(Result::ok).filter(|ring| ring.version > 0),
    }
}
