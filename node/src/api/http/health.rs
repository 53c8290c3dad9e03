//! `/livez` and `/readyz`. They answer with JSON, unless the request uses one of etcd's forms:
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

use super::error::ApiError;
#[cfg(test)]
use super::openapi::{params, responses::*};
use super::query::Query;
use super::{Route, answer};
use crate::api::AppState;
use crate::service::admin::AdminError;

/// Checks by name.
type Checks = BTreeMap<String, Check>;

/// Check that the process answers.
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
pub(super) async fn live(request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    liveness(request)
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
pub(super) async fn live_check(request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    liveness(request)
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
pub(super) async fn ready(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut checks = app.admin.health_checks();
    let http = accepts_requests(app);
    checks.insert("http".to_owned(), http.clone());
    let health = Health { failures_tolerated: Some(app.admin.failures_tolerated()), ..Health::of(checks) };
    let local_reads = app.keyspace.has_data().map_or_else(Check::failed, |()| http);
    readiness(request, &health, &local_reads)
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
pub(super) async fn ready_check(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    // The ring needs no leader, so its check is not a part of `/readyz`.
    if let Some(probe) = EtcdProbe::parse(request)?.filter(|probe| probe.only == Some("ring")) {
        let http = accepts_requests(app);
        let check = if http.ok { app.admin.check_ring() } else { http };
        return probe.answer(vec![("ring", Some(&check))]);
    }
    ready(app, request).await
}

fn accepts_requests(app: &AppState) -> Check {
    match app.stopping.load(Ordering::Relaxed) {
        false => Check::passed("the node accepts requests"),
        true => Check::failed("the node is stopping; use another one"),
    }
}

/// The answers of a node that has left its cluster for good.
pub(super) fn has_left(request: &HttpRequest, why: &str) -> Result<HttpResponse, ApiError> {
    match Route::of(request.path()) {
        Some((Route::Live | Route::LiveCheck, _)) => liveness(request),
        Some((Route::Ready | Route::ReadyCheck, _)) => {
            let health = Health::of(Checks::from([("cluster".to_owned(), Check::failed(why))]));
            readiness(request, &health, &Check::failed(why))
        }
        _ => Err(AdminError::NotReady(why.to_owned()).into()),
    }
}

/// Orchestrators restart a process that fails this check, so it checks nothing that a restart would not repair.
fn liveness(request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let check = Check::passed("the node answers requests");
    match EtcdProbe::parse(request)? {
        Some(probe) => probe.answer(vec![("serializable_read", Some(&check))]),
        None => Ok(json(&Health::of(Checks::from([("http".to_owned(), check)])))),
    }
}

fn readiness(request: &HttpRequest, health: &Health, local_reads: &Check) -> Result<HttpResponse, ApiError> {
    let Some(probe) = EtcdProbe::parse(request)? else { return Ok(json(health)) };
    let failure = health.checks.iter().find(|(name, check)| !check.ok && *name != "disk" && *name != "corruption");
    probe.answer(vec![
        ("data_corruption", health.checks.get("corruption")),
        // Muster's learners serve all calls.
        ("non_learner", None),
        ("serializable_read", Some(local_reads)),
        ("linearizable_read", failure.map(|(_, check)| check)),
        ("disk", health.checks.get("disk")),
    ])
}

/// A request in one of etcd's forms.
struct EtcdProbe<'a> {
    path: &'a str,
    /// The check that the path names.
    only: Option<&'a str>,
    /// Unknown names have no effect, as in etcd.
    excluded: Vec<&'a str>,
    is_verbose: bool,
}

impl<'a> EtcdProbe<'a> {
    /// `None`: the request names no check and has no query.
    fn parse(request: &'a HttpRequest) -> Result<Option<Self>, ApiError> {
        let path = request.path();
        let only = path.splitn(3, '/').nth(2);
        let mut probe = Self { path, only, excluded: Vec::new(), is_verbose: false };
        for pair in request.query_string().split('&') {
            match pair.split_once('=').unwrap_or((pair, "")) {
                ("verbose", _) => probe.is_verbose = true,
                ("exclude", name) => probe.excluded.push(name),
                _ => Query::parse(pair)?.finish()?,
            }
        }
        Ok((only.is_some() || !request.query_string().is_empty()).then_some(probe))
    }

    /// Answers from these checks. A name without a check passes.
    fn answer(&self, mut checks: Vec<(&str, Option<&Check>)>) -> Result<HttpResponse, ApiError> {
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
        Ok(HttpResponse::build(status(is_ok)).content_type("text/plain; charset=utf-8").body(text))
    }
}

fn json(health: &Health) -> HttpResponse {
    answer::json(status(health.ok), health)
}

fn status(is_ok: bool) -> StatusCode {
    if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}
