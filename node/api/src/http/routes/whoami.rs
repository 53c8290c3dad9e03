//! `/whoami`: what a user interface needs to know before it offers anything.

use actix_web::{HttpRequest, HttpResponse};
use muster_api::users::Identity;
use muster_store::model::Rights;
use muster_store::model::auth::roles::Permission;

use crate::AppState;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::responses::*;
use crate::http::query::Query;
use crate::http::{caller, response};

/// Show the cluster's name, the user, and what that user may do.
///
/// The node responds from its own copy of the users, so the call needs no quorum.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/whoami", tag = "users", operation_id = "whoami",
    responses((status = 200, body = Identity, description = "The caller."), BadRequest, Overloaded),
))]
pub(super) async fn get_identity(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    let (caller, users) = (caller(request), app.gate.users());
    let root = caller.rights(&users)? == Rights::All;
    let roles = caller.name().and_then(|name| users.users.get(name)).map(|user| user.roles.clone()).unwrap_or_default();
    let granted = roles.iter().filter_map(|role| users.roles.get(role)).flat_map(|role| role.permissions());
    let identity = Identity {
        cluster_name: app.cluster_reports.cluster_name.clone(),
        user: caller.name().map(str::to_owned),
        root,
        operator: caller.name().is_some_and(|name| users.is_operator(name)),
        permissions: if root { Vec::new() } else { granted.map(Permission::to_api_permission).collect() },
        roles,
        // The first request for the ring creates its layout.
        ring_used: app.ring.layout().version > 0,
        expires: caller.expiry().map(|expiry| expiry.as_secs()),
    };
    Ok(response::charge_to_memory_budget(response::ok_json(&identity), request, &app.response_budget)?)
}
