//! `/livez` and `/readyz`. They respond with JSON unless the request uses one of etcd's forms:
//!
//! ```text
//! /readyz?exclude=disk                   200 ok
//! /readyz/non_learner?verbose            200 [+]non_learner ok
//!                                            ok
//! /readyz/linearizable_read              503 [-]linearizable_read failed: ...
//! ```

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse};
use muster_api::health::{Check, Health};
use muster_api::key::ESCAPED;
use muster_server::admin::AdminError;
use muster_server::admin::readiness::{WaitKind, Waiting};
use percent_encoding::utf8_percent_encode;

use super::Route;
use crate::AppState;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::{params, responses::*};
use crate::http::query::Query;
use crate::http::{response, unwrap_response};

/// Checks by name.
type Checks = BTreeMap<String, Check>;

/// Check that the process responds.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/livez", tag = "operation", operation_id = "live",
    params(params::Verbose, params::Exclude),
    responses(
        (status = 200, description = "Every check passed.",
            content((Health = "application/json"), (String = "text/plain"))),
        (status = 503, description = "A check failed. The body names it.",
            content((Health = "application/json"), (String = "text/plain"))),
        BadRequest,
    ),
))]
pub(super) async fn handle_livez(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut response = liveness_response(request)?;
    if let Ok(name) = utf8_percent_encode(&app.cluster_reports.cluster_name, ESCAPED).to_string().try_into() {
        response.headers_mut().insert(response::CLUSTER_NAME, name);
    }
    Ok(response)
}

/// Run one check, in the format of etcd.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/livez/{check}", tag = "operation", operation_id = "liveCheck",
    params(
        ("check" = inline(params::LiveCheck), Path, description = "The check. See docs/guide/etcd.md."),
        params::Verbose,
    ),
    responses(
        (status = 200, description = "The check passed.", content((String = "text/plain"))),
        (status = 404, description = "There is no such check."),
        (status = 503, description = "The check failed.", content((String = "text/plain"))),
        BadRequest,
    ),
))]
pub(super) async fn handle_single_livez_check(request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    liveness_response(request)
}

/// Check that this node can serve clients.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/readyz", tag = "operation", operation_id = "ready",
    params(params::Verbose, params::Exclude),
    responses(
        (status = 200, description = "Every check passed.",
            content((Health = "application/json"), (String = "text/plain"))),
        (status = 503, description = "A check failed. The body names it.",
            content((Health = "application/json"), (String = "text/plain"))),
        BadRequest,
    ),
))]
pub(super) async fn handle_readyz(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut checks = app.reporter.run_readiness_checks();
    let http = check_accepting_requests(app);
    checks.insert("http".to_owned(), http.clone());
    let health = Health { failures_tolerated: Some(app.reporter.failures_tolerated()), ..Health::new(checks) };
    let local_reads = app.keyspace.check_serves_reads().map_or_else(Check::failed, |()| http);
    readiness_response(request, &health, &local_reads)
}

/// Run one check, in the format of etcd.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/readyz/{check}", tag = "operation", operation_id = "readyCheck",
    params(
        ("check" = inline(params::ReadyCheck), Path,
            description = "`ring` checks that this node can serve all keys of `/d`. For the others, see \
                docs/guide/etcd.md."),
        params::Verbose,
    ),
    responses(
        (status = 200, description = "The check passed.", content((String = "text/plain"))),
        (status = 404, description = "There is no such check."),
        (status = 503, description = "The check failed.", content((String = "text/plain"))),
        BadRequest,
    ),
))]
pub(super) async fn handle_single_readyz_check(
    app: &AppState,
    request: &HttpRequest,
) -> Result<HttpResponse, ApiError> {
    // Handle `/readyz/ring` separately. The ring works without a leader, so its check is not part of `/readyz`.
    if let Some(probe) = EtcdProbe::parse(request)?.filter(|probe| probe.only == Some("ring")) {
        let http = check_accepting_requests(app);
        let check = if http.ok { app.reporter.check_ring_readiness() } else { http };
        return probe.respond(vec![("ring", Some(&check))]);
    }
    handle_readyz(app, request).await
}

fn check_accepting_requests(app: &AppState) -> Check {
    if app.stopping.load(Ordering::Relaxed) {
        Check::failed("the node is stopping; use another node")
    } else {
        Check::passed("the node accepts requests")
    }
}

/// Handles a request while no node runs behind the port.
pub(in crate::http) fn handle_standby_request(request: &HttpRequest, waiting: &Waiting) -> HttpResponse {
    let result = match Route::match_path(request.path()) {
        Some((Route::Live | Route::LiveCheck, _)) => liveness_response(request),
        // A single check gets the 503 below, because none of them can be run now.
        Some((Route::Ready, _)) => {
            let name = if waiting.kind == WaitKind::Left { "cluster" } else { "startup" };
            let check = Check::failed(&waiting.message);
            readiness_response(request, &Health::new(Checks::from([(name.to_owned(), check.clone())])), &check)
        }
        Some((Route::Metrics, _)) => Ok(super::metrics::standby_metrics(waiting.kind)),
        _ => Err(AdminError::NotReady(waiting.message.clone()).into()),
    };
    unwrap_response(request, result)
}

/// Responds to a liveness probe, which always passes. Orchestrators restart a process that fails this probe, so the
/// probe must not check anything that a restart cannot fix.
fn liveness_response(request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let check = Check::passed("the node responds to requests");
    match EtcdProbe::parse(request)? {
        Some(probe) => probe.respond(vec![("serializable_read", Some(&check))]),
        None => Ok(build_json_health_response(&Health::new(Checks::from([("http".to_owned(), check)])))),
    }
}

fn readiness_response(request: &HttpRequest, health: &Health, local_reads: &Check) -> Result<HttpResponse, ApiError> {
    let Some(probe) = EtcdProbe::parse(request)? else { return Ok(build_json_health_response(health)) };
    let failure = health.checks.iter().find(|(name, check)| !check.ok && *name != "disk" && *name != "corruption");
    probe.respond(vec![
        ("data_corruption", health.checks.get("corruption")),
        // The `non_learner` check always passes, because a Muster learner, unlike an etcd learner, serves all calls.
        ("non_learner", None),
        ("serializable_read", Some(local_reads)),
        ("linearizable_read", failure.map(|(_, check)| check)),
        ("disk", health.checks.get("disk")),
    ])
}

/// A health probe in etcd's format: one that names a single check in its path, or has `verbose` or `exclude`.
struct EtcdProbe<'a> {
    path: &'a str,
    /// The single check to run, if the path names one, as in `/readyz/disk`.
    only: Option<&'a str>,
    /// The names of the checks to skip. Unknown names are ignored, as in etcd.
    excluded: Vec<&'a str>,
    is_verbose: bool,
}

impl<'a> EtcdProbe<'a> {
    /// Returns `None` if the request names no check and has no query.
    fn parse(request: &'a HttpRequest) -> Result<Option<Self>, ApiError> {
        let path = request.path();
        let only = path.splitn(3, '/').nth(2);
        let mut probe = Self { path, only, excluded: Vec::new(), is_verbose: false };
        for pair in request.query_string().split('&') {
            match pair.split_once('=').unwrap_or((pair, "")) {
                ("verbose", _) => probe.is_verbose = true,
                ("exclude", name) => probe.excluded.push(name),
                _ => Query::parse(pair)?.reject_unknown_parameters()?,
            }
        }
        Ok((only.is_some() || !request.query_string().is_empty()).then_some(probe))
    }

    /// Builds the plain-text response from the named `checks`. A check that is `None` counts as passed.
    fn respond(&self, mut checks: Vec<(&str, Option<&Check>)>) -> Result<HttpResponse, ApiError> {
        checks.retain(|(name, _)| self.only.map_or(!self.excluded.contains(name), |only| only == *name));
        if self.only.is_some() && checks.is_empty() {
            return Err(ApiError::no_such_path(self.path));
        }
        let is_ok = checks.iter().all(|(_, check)| check.is_none_or(|check| check.ok));
        let line = |(name, check): (&str, Option<&Check>)| match check {
            Some(Check { ok: false, message }) => format!("[-]{name} failed: {message}\n"),
            Some(_) | None => format!("[+]{name} ok\n"),
        };
        let lines: String = checks.into_iter().map(line).collect();
        let text = match (is_ok, self.is_verbose) {
            (true, false) => "ok\n".to_owned(),
            (true, true) => lines + "ok\n",
            (false, _) => lines,
        };
        Ok(HttpResponse::build(http_status(is_ok)).content_type("text/plain; charset=utf-8").body(text))
    }
}

fn build_json_health_response(health: &Health) -> HttpResponse {
    response::json(http_status(health.ok), health)
}

fn http_status(is_ok: bool) -> StatusCode {
    if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}
