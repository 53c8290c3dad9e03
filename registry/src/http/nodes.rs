//! `/nodes` and `/seeds`.

use actix_web::{HttpRequest, HttpResponse, web};
use muster_api::registry::{ForgetResponse, Registration, RegistrationResponse, Seeds, check_name};
use muster_listener::ResponseBudget;
use serde::Deserialize;
use uuid::Uuid;

use super::{ApiError, NoQuery, last_path_segment, read_json};
use crate::registrations::SEEDS;
use crate::registry::Registry;

/// The largest `limit` that `GET /seeds` accepts. No client tries this many nodes.
const MAX_SEEDS: usize = 100;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub(super) struct NodesQuery {
    /// Only nodes of this cluster name.
    #[cfg_attr(test, param(min_length = 1, max_length = 128, pattern = r"^[^/\x00-\x1f\x7f-\x9f]+$"))]
    cluster: Option<String>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub(super) struct SeedsQuery {
    /// The cluster's name.
    #[cfg_attr(test, param(min_length = 1, max_length = 128, pattern = r"^[^/\x00-\x1f\x7f-\x9f]+$"))]
    cluster: String,
    /// The maximum number of nodes.
    #[cfg_attr(test, param(minimum = 1, maximum = 100, default = 3))]
    limit: Option<usize>,
}

fn node_id_from_path(request: &HttpRequest) -> Result<Uuid, ApiError> {
    let text = last_path_segment(request)?;
    Uuid::try_parse(&text).map_err(|_| ApiError::bad_request(format!("invalid node id `{text}`: expected a UUID")))
}

/// Register a node, or renew its lease.
#[cfg_attr(test, utoipa::path(
    put, path = "/nodes/{id}", operation_id = "register",
    params(("id" = Uuid, Path, description = "The node's id.")),
    request_body = Registration,
    responses(
        (status = 200, body = RegistrationResponse, description = "Registered until the lease runs out."),
        (status = 413, body = muster_api::ErrorBody, description = "The body is longer than 16 KiB."),
        (status = 429, body = muster_api::ErrorBody, description = "65,536 nodes are registered already; retry later."),
    ),
))]
pub(super) async fn register_node(
    registry: web::Data<Registry>,
    request: HttpRequest,
    body: web::Payload,
    _: web::Query<NoQuery>,
) -> Result<web::Json<RegistrationResponse>, ApiError> {
    let registration: Registration = read_json(body).await?;
    let id = node_id_from_path(&request)?;
    let from = request.peer_addr().ok_or_else(|| ApiError::bad_request("failed to get the client's address"))?;
    Ok(web::Json(registry.register(id, registration, from.ip())?))
}

/// Deregister a node.
#[cfg_attr(test, utoipa::path(
    delete, path = "/nodes/{id}", operation_id = "deregister",
    params(("id" = Uuid, Path, description = "The node's id.")),
    responses((status = 200, body = ForgetResponse, description = "It is not registered any more.")),
))]
pub(super) async fn deregister_node(
    registry: web::Data<Registry>,
    request: HttpRequest,
    _: web::Query<NoQuery>,
) -> Result<web::Json<ForgetResponse>, ApiError> {
    let id = node_id_from_path(&request)?;
    Ok(web::Json(ForgetResponse { existed: registry.deregister(id) }))
}

/// List the registered nodes.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/nodes", operation_id = "nodes",
    params(NodesQuery),
    responses(
        (status = 200, body = muster_api::registry::Nodes,
            description = "All registered nodes, in order of their ids."),
    ),
))]
pub(super) async fn list_nodes(
    registry: web::Data<Registry>,
    request: HttpRequest,
    outgoing: web::Data<ResponseBudget>,
    query: web::Query<NodesQuery>,
) -> Result<HttpResponse, ApiError> {
    if let Some(name) = &query.cluster {
        check_name(name).map_err(ApiError::bad_request)?;
    }
    // The node list can be as large as 20 MB, so count it against the memory budget for responses that clients have not
    // read yet.
    let nodes =
        serde_json::to_vec(&registry.list_nodes(query.cluster.as_deref())).map_err(|_| ApiError::interrupted())?;
    Ok(HttpResponse::Ok()
        .content_type("application/json")
        .body(outgoing.try_build_body(request.peer_addr(), nodes.into())?))
}

/// List some live nodes that a new node can contact first.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/seeds", operation_id = "seeds",
    params(SeedsQuery),
    responses((status = 200, body = Seeds, description = "The seeds. Nodes in a cluster come first.")),
))]
pub(super) async fn list_seeds(
    registry: web::Data<Registry>,
    query: web::Query<SeedsQuery>,
) -> Result<web::Json<Seeds>, ApiError> {
    check_name(&query.cluster).map_err(ApiError::bad_request)?;
    let limit = query.limit.unwrap_or(SEEDS);
    if !(1..=MAX_SEEDS).contains(&limit) {
        return Err(ApiError::bad_request(format!("invalid `limit` {limit}: must be between 1 and {MAX_SEEDS}")));
    }
    Ok(web::Json(registry.pick_seeds(&query.cluster, limit)))
}
