//! `/cluster/health` and `/cluster/traffic`: the calls for which a node asks all members.

use std::sync::Arc;
use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse};
use futures_util::future::{BoxFuture, join_all};
use muster_api::cluster::Member;
use muster_api::health::{ClusterHealth, Health};
use muster_api::usage::MAX_TRAFFIC_DEPTH;
use muster_doctor::views::{NodeView, current};
use muster_doctor::{Evidence, diagnose};
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::error::ApiError;
#[cfg(test)]
use super::openapi::responses::*;
use super::query::Query;
use super::{allow_again, answer, caller, cluster, layout};
use crate::api::AppState;
use crate::api::traffic::{TrafficCounter, TrafficRows};
use crate::service::inspector::{Question, Respondent};

/// Clients share a result for this long, so they cannot make a node flood its peers.
const SHARED_FOR: Duration = Duration::from_secs(1);

/// The overview of the ring reads the disk. A node with a hanging disk must still answer.
const RING_TIMEOUT: Duration = Duration::from_secs(1);

/// The latest results.
#[derive(Debug)]
pub(in crate::api) struct Surveys {
    cluster_name: String,
    health: Latest<ClusterHealth>,
    /// With the names of the nodes that have not answered.
    traffic: Latest<(TrafficRows, Vec<String>)>,
}

type Latest<T> = Mutex<Option<(Instant, Arc<T>)>>;

impl Surveys {
    pub(in crate::api) fn new(cluster_name: String) -> Self {
        Self { cluster_name, health: Mutex::default(), traffic: Mutex::default() }
    }
}

/// Say what is wrong with the cluster.
///
/// This node asks all members, which takes two seconds if one is silent.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/cluster/health", tag = "cluster", operation_id = "clusterHealth",
    responses((status = 200, body = ClusterHealth, description = "The findings."), BadRequest, Overloaded, Unavailable),
))]
pub(super) async fn health(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::none(request)?;
    let _permit = app.load.await_others(request.peer_addr())?;
    let health = shared(&app.surveys.health, survey_health(app)).await;
    allow_again(app, request)?;
    Ok(answer::counted(answer::ok(&*health), request, &app.outgoing)?)
}

/// Count the recent requests by prefix and by client.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/cluster/traffic", tag = "cluster", operation_id = "traffic",
    params(("depth" = Option<u64>, Query, minimum = 1, maximum = 3, description = "Folders in a prefix; 2 by default.")),
    responses(
        (status = 200, body = muster_api::usage::Traffic, description = "The busiest prefixes and clients."),
        BadRequest, Overloaded, Unavailable,
    ),
))]
pub(super) async fn traffic(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let depth = query.depth(MAX_TRAFFIC_DEPTH)?.unwrap_or(2);
    query.finish()?;
    app.keyspace.has_data()?;
    let _permit = app.load.await_others(request.peer_addr())?;
    let (rows, silent) = &*shared(&app.surveys.traffic, survey_traffic(app)).await;
    let traffic = rows.shown(&caller(request).rights(&app.gate.users())?, depth, silent.clone());
    Ok(answer::counted(answer::ok(&traffic), request, &app.outgoing)?)
}

/// The latest result, or a new one if that is too old.
async fn shared<T>(latest: &Latest<T>, survey: impl Future<Output = T>) -> Arc<T> {
    let mut latest = latest.lock().await;
    if let Some((_, result)) = latest.as_ref().filter(|(made, _)| made.elapsed() < SHARED_FOR) {
        return result.clone();
    }
    let result = Arc::new(survey.await);
    *latest = Some((Instant::now(), result.clone()));
    result
}

async fn survey_health(app: &AppState) -> ClusterHealth {
    let mut evidence = Evidence { cluster: app.surveys.cluster_name.clone(), ..Evidence::default() };
    let mut members = Vec::new();
    let mut unasked = Vec::new();
    for (member, answer) in ask_all(app, Question::View).await {
        // As in `muster doctor`, a voter without a known address has no view.
        if app.admin.inspector.is_too_old(member.id) {
            unasked.push(member.id);
        } else if !member.http.is_empty() {
            if answer.is_err() && member.role.is_some() {
                evidence.silent_peers.insert(member.id);
            }
            let view = answer.unwrap_or_else(|why| NodeView::silent(String::new(), why));
            evidence.nodes.push(NodeView { address: member.http.clone(), ..view });
        }
        members.push(member);
    }
    let findings = diagnose(&evidence);
    let statuses = evidence.nodes.into_iter().filter_map(|node| node.status.ok()).collect();
    ClusterHealth { local: app.admin.view.me(), findings, members, statuses, unasked }
}

async fn survey_traffic(app: &AppState) -> (TrafficRows, Vec<String>) {
    let mut sum = TrafficCounter::default();
    let mut silent = Vec::new();
    for (member, answer) in ask_all(app, Question::Traffic).await {
        match answer {
            Ok(rows) => sum.add(&rows, 1.0),
            Err(_) => silent.push(member.name),
        }
    }
    (sum.into_rows(), silent)
}

async fn ask_all<T: DeserializeOwned>(app: &AppState, question: Question) -> Vec<(Member, Result<T, String>)> {
    let members = app.admin.members().members;
    join_all(current(&members).map(async |member| (member.clone(), app.admin.inspector.ask(member.id, question).await)))
        .await
}

impl Respondent for AppState {
    fn answer(&self, question: Question) -> BoxFuture<'_, Option<String>> {
        Box::pin(async move {
            match question {
                Question::Ping => None,
                Question::View => serde_json::to_string(&own_view(self).await).ok(),
                Question::Traffic => serde_json::to_string(&self.activity.traffic()).ok(),
            }
        })
    }
}

/// The node that asks fills in the address.
async fn own_view(app: &AppState) -> NodeView {
    let ring = timeout(RING_TIMEOUT, layout::overview(app)).await.ok().and_then(Result::ok);
    NodeView {
        address: String::new(),
        status: Ok(cluster::own_status(app)),
        members: Ok(app.admin.members()),
        health: Some(Health::of(app.admin.health_checks())),
        ring: ring.filter(|ring| ring.version > 0),
    }
}
