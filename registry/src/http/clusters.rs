//! `/clusters`: the founding records.

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, web};
use muster_api::registry::{Clusters, Forgotten, Founding, check_name};
use serde::Deserialize;
use uuid::Uuid;

use super::{NoQuery, Refusal, last_segment};
use crate::registry::Registry;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub(super) struct Only {
    /// Only if this cluster is the recorded one.
    cluster_id: Option<Uuid>,
}

fn cluster_name(request: &HttpRequest) -> Result<String, Refusal> {
    let name = last_segment(request)?;
    check_name(&name).map_err(Refusal::bad_request)?;
    Ok(name)
}

/// List the clusters by name.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/clusters", operation_id = "clusters",
    responses((status = 200, body = Clusters, description = "In order of the names.")),
))]
pub(super) async fn list(registry: web::Data<Registry>, _: web::Query<NoQuery>) -> web::Json<Clusters> {
    web::Json(registry.clusters())
}

/// Record a founding, unless the name has another record.
#[cfg_attr(test, utoipa::path(
    put, path = "/clusters/{name}", operation_id = "found",
    params(
        ("name" = String, Path, min_length = 1, max_length = 128, pattern = r"^(?!\.\.?$)[^/\x00-\x1f\x7f-\x9f]+$",
            description = "The cluster's name: 1 to 128 bytes, no `/`, no control characters."),
    ),
    request_body = Founding,
    responses(
        (status = 200, body = Founding, description = "This founding was recorded before."),
        (status = 201, body = Founding, description = "Recorded and synced to disk."),
        (status = 409, body = muster_api::registry::FoundingConflict,
            description = "Another cluster is known; nothing was changed."),
        (status = 413, body = muster_api::ErrorBody, description = "The body is longer than 16 KiB."),
        (status = 429, body = muster_api::ErrorBody, description = "4,096 clusters are recorded already."),
        (status = 500, body = muster_api::ErrorBody,
            description = "The record could not be written to disk; not confirmed, retry."),
        (status = 503, body = muster_api::ErrorBody,
            description = "The registry started without saved data and is waiting to hear from existing nodes; \
                retry in a second."),
        (status = 507, body = muster_api::ErrorBody, description = "No room on disk; not confirmed."),
    ),
))]
pub(super) async fn found(
    registry: web::Data<Registry>,
    request: HttpRequest,
    wanted: web::Json<Founding>,
    _: web::Query<NoQuery>,
) -> Result<HttpResponse, Refusal> {
    let name = cluster_name(&request)?;
    let wanted = wanted.into_inner();
    if wanted.cluster_id.is_nil() || wanted.founder.is_nil() {
        return Err(Refusal::bad_request("the nil UUID is not a valid id"));
    }
    let founding = wanted.clone();
    let new = run_blocking(move || registry.found(&name, founding)).await??;
    let status = if new { StatusCode::CREATED } else { StatusCode::OK };
    Ok(HttpResponse::build(status).json(wanted))
}

/// Delete the founding record.
///
/// Afterwards a new cluster may be founded under the name. Nodes that wait for the old cluster to let them in look for
/// another one, even if this registry had lost the record before.
#[cfg_attr(test, utoipa::path(
    delete, path = "/clusters/{name}", operation_id = "forget",
    params(
        ("name" = String, Path, min_length = 1, max_length = 128, pattern = r"^(?!\.\.?$)[^/\x00-\x1f\x7f-\x9f]+$",
            description = "The cluster's name: 1 to 128 bytes, no `/`, no control characters."),
        Only,
    ),
    responses(
        (status = 200, body = Forgotten, description = "Nothing is recorded under the name."),
        (status = 409, body = muster_api::registry::FoundingConflict,
            description = "Another cluster is recorded; nothing was changed."),
        (status = 500, body = muster_api::ErrorBody,
            description = "The disk failed. The record may or may not be deleted; retry."),
        (status = 507, body = muster_api::ErrorBody,
            description = "No room on disk. The record may or may not be deleted."),
    ),
))]
pub(super) async fn forget(
    registry: web::Data<Registry>,
    request: HttpRequest,
    only: web::Query<Only>,
) -> Result<web::Json<Forgotten>, Refusal> {
    let name = cluster_name(&request)?;
    let existed = run_blocking(move || registry.forget(&name, only.cluster_id)).await??;
    Ok(web::Json(Forgotten { existed }))
}

/// Runs a call that syncs the disk on a thread that serves no other call.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Refusal> {
    web::block(work).await.map_err(|_| Refusal::abandoned())
}
