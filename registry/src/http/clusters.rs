//! `/clusters`: the bootstrap records.

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, web};
use muster_api::registry::{BootstrapRecord, Clusters, ForgetResponse, check_name};
use serde::Deserialize;
use uuid::Uuid;

use super::{ApiError, NoQuery, last_path_segment, read_json};
use crate::registry::Registry;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub(super) struct DeleteRecordQuery {
    /// Delete the record only if it has this cluster id.
    cluster_id: Option<Uuid>,
}

fn cluster_name_from_path(request: &HttpRequest) -> Result<String, ApiError> {
    let name = last_path_segment(request)?;
    check_name(&name).map_err(ApiError::bad_request)?;
    Ok(name)
}

/// List the clusters by name.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/clusters", operation_id = "clusters",
    responses((status = 200, body = Clusters, description = "In order of the names.")),
))]
pub(super) async fn list_clusters(registry: web::Data<Registry>, _: web::Query<NoQuery>) -> web::Json<Clusters> {
    web::Json(registry.list_clusters())
}

/// Store a bootstrap record, unless the name already has a different one.
#[cfg_attr(test, utoipa::path(
    put, path = "/clusters/{name}", operation_id = "found",
    params(
        ("name" = String, Path, min_length = 1, max_length = 128, pattern = r"^(?!\.\.?$)[^/\x00-\x1f\x7f-\x9f]+$",
            description = "The cluster's name: 1 to 128 bytes, no `/`, no control characters."),
    ),
    request_body = BootstrapRecord,
    responses(
        (status = 200, body = BootstrapRecord, description = "The same record was already stored."),
        (status = 201, body = BootstrapRecord, description = "Stored and fsynced."),
        (status = 409, body = muster_api::registry::BootstrapConflict,
            description = "Another cluster is known; nothing was changed."),
        (status = 413, body = muster_api::ErrorBody, description = "The body is longer than 16 KiB."),
        (status = 429, body = muster_api::ErrorBody, description = "4,096 clusters are recorded already."),
        (status = 500, body = muster_api::ErrorBody,
            description = "The record could not be written to disk; not confirmed, retry."),
        (status = 503, body = muster_api::ErrorBody,
            description = "The registry started without saved data and is waiting to hear from existing nodes; \
                retry in a second."),
        (status = 507, body = muster_api::ErrorBody, description = "The disk is full; not confirmed."),
    ),
))]
pub(super) async fn put_bootstrap_record(
    registry: web::Data<Registry>,
    request: HttpRequest,
    body: web::Payload,
    _: web::Query<NoQuery>,
) -> Result<HttpResponse, ApiError> {
    let wanted: BootstrapRecord = read_json(body).await?;
    let name = cluster_name_from_path(&request)?;
    if wanted.cluster_id.is_nil() || wanted.bootstrap_node.is_nil() {
        return Err(ApiError::bad_request("the nil UUID is not a valid id"));
    }
    let record = wanted.clone();
    let new = run_blocking(move || registry.store_bootstrap_record(&name, record)).await??;
    let status = if new { StatusCode::CREATED } else { StatusCode::OK };
    Ok(HttpResponse::build(status).json(wanted))
}

/// Delete the bootstrap record.
///
/// A new cluster can then be bootstrapped under the name. Nodes that are waiting for the old cluster to admit them
/// start over, even if this registry had already lost the record.
#[cfg_attr(test, utoipa::path(
    delete, path = "/clusters/{name}", operation_id = "forget",
    params(
        ("name" = String, Path, min_length = 1, max_length = 128, pattern = r"^(?!\.\.?$)[^/\x00-\x1f\x7f-\x9f]+$",
            description = "The cluster's name: 1 to 128 bytes, no `/`, no control characters."),
        DeleteRecordQuery,
    ),
    responses(
        (status = 200, body = ForgetResponse, description = "Nothing is recorded under the name."),
        (status = 409, body = muster_api::registry::BootstrapConflict,
            description = "Another cluster is recorded; nothing was changed."),
        (status = 500, body = muster_api::ErrorBody,
            description = "The disk failed. The record may or may not be deleted; retry."),
        (status = 507, body = muster_api::ErrorBody,
            description = "The disk is full. The record may or may not be deleted."),
    ),
))]
pub(super) async fn delete_bootstrap_record(
    registry: web::Data<Registry>,
    request: HttpRequest,
    only: web::Query<DeleteRecordQuery>,
) -> Result<web::Json<ForgetResponse>, ApiError> {
    let name = cluster_name_from_path(&request)?;
    let existed = run_blocking(move || registry.delete_bootstrap_record(&name, only.cluster_id)).await??;
    Ok(web::Json(ForgetResponse { existed }))
}

/// Runs work that needs an fsync on a blocking thread, so that it doesn't delay other requests.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    web::block(work).await.map_err(|_| ApiError::interrupted())
}
