//! `/livez` and `/readyz`.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse};
use muster_client::api::health::{Check, Health};

use super::answer;
use super::error::ApiError;
use super::query::Query;
use crate::api::AppState;
use crate::api::admin::AdminError;

/// `GET /livez`: this process answers. Orchestrators restart a process that fails this check, so it checks nothing that
/// a restart would not repair.
pub(super) fn live() -> HttpResponse {
    let check = Check { ok: true, message: "the node answers requests".to_owned() };
    of(&Health::of(BTreeMap::from([("http".to_owned(), check)])))
}

/// `GET /readyz`: this node can serve clients now.
pub(super) fn ready(app: &AppState) -> HttpResponse {
    let mut checks = app.admin.health_checks();
    let check = match app.stopping.load(Ordering::Relaxed) {
        false => Check { ok: true, message: "the node accepts requests".to_owned() },
        true => Check { ok: false, message: "the node is stopping; use another one".to_owned() },
    };
    checks.insert("http".to_owned(), check);
    of(&Health { failures_tolerated: Some(app.admin.failures_tolerated()), ..Health::of(checks) })
}

/// The answers of a node that has left its cluster for good.
pub(super) fn has_left(request: &HttpRequest, why: &str) -> Result<HttpResponse, ApiError> {
    match request.path() {
        "/livez" => Query::parse(request.query_string())?.finish().map(|()| live()),
        "/readyz" => {
            let check = Check { ok: false, message: why.to_owned() };
            Ok(of(&Health::of(BTreeMap::from([("cluster".to_owned(), check)]))))
        }
        _ => Err(AdminError::NotReady(why.to_owned()).into()),
    }
}

fn of(health: &Health) -> HttpResponse {
    answer::json(if health.ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, health)
}
