//! `/backup`, and the routes under `/cluster` except those for the ring and the archive.

use std::sync::Arc;
use std::time::Duration;

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use futures_util::StreamExt;
#[cfg(test)]
use muster_api::cluster::{Activity, Config, Leader, Members, State};
use muster_api::cluster::{ConfigValue, Revision, Status, TransferRequest};
use muster_api::health::Check;
use muster_server::admin::AdminError;
use muster_server::service::backup::{self, BackupOptions};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::AppState;
use crate::audit::Action;
use crate::gate::{Denial, PrivilegeLevel};
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::{params, responses::*};
use crate::http::query::Query;
use crate::http::{begin_long_wait, body, caller, response};
use crate::security;

/// The highest revision that `POST /cluster/revision` accepts. JavaScript and Lua clients store revisions as floats,
/// which are exact only up to 2^53, so this leaves room for further writes.
const MAX_REVISION: u64 = 1 << 52;

/// An empty object.
#[derive(serde::Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct Nothing {}

/// List the members.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/cluster/members", tag = "cluster", operation_id = "members",
    responses(
        (status = 200, body = Members,
            description = "The members as gossip sees them, with their roles in replication."),
        BadRequest, Overloaded, Unavailable,
    ),
))]
pub(super) async fn list_members(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    Ok(response::ok_json(&app.reporter.members()))
}

/// Show gossip's membership state: the last-writer-wins sets of added and removed nodes.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/cluster/state", tag = "cluster", operation_id = "state",
    responses(
        (status = 200, body = State, description = "Both sets, with the keys `<id>=<address>`."),
        BadRequest, Overloaded, Unavailable,
    ),
))]
pub(super) async fn get_gossip_state(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    Ok(response::ok_json(&app.reporter.gossip_state().await?))
}

/// Show the leader.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/cluster/leader", tag = "cluster", operation_id = "leader",
    responses(
        (status = 200, body = Leader, description = "The leader as this node knows it."),
        BadRequest, Overloaded, Unavailable,
    ),
))]
pub(super) async fn get_leader(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    let leader = app.reporter.leader().ok_or_else(|| ApiError::no_leader(&app.reporter.no_leader_reason()))?;
    Ok(response::ok_json(&leader))
}

/// Describe this node.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/cluster/status", tag = "cluster", operation_id = "status",
    responses((status = 200, body = Status, description = "This node."), BadRequest, Overloaded),
))]
pub(super) async fn get_node_status(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    let mut status = local_node_status(app);
    if !is_operator_or_root(app, request) {
        hide_clients(&mut status);
    }
    Ok(response::ok_json(&status))
}

/// Whether the caller has the role `operator`, or may do everything.
pub(super) fn is_operator_or_root(app: &AppState, request: &HttpRequest) -> bool {
    app.gate.check_privilege(&caller(request), PrivilegeLevel::Operator).is_ok()
}

/// Removes the names and addresses of clients, which only root and operators may learn.
pub(super) fn hide_clients(status: &mut Status) {
    status.conditions.iter_mut().for_each(|condition| condition.client = None);
    status.security.profiles = None;
}

pub(super) fn local_node_status(app: &AppState) -> Status {
    let mut status = Status { security: security::security_status(app), ..app.reporter.status() };
    status.conditions.extend(muster_doctor::diagnose_node(&status));
    status
}

/// Check whether a node can be stopped safely.
///
/// This node probes all members. `ok` means that both keyspaces would keep a healthy quorum after the loss of any one
/// node with its disk.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/cluster/safe-to-stop", tag = "cluster", operation_id = "safeToStop",
    params(("node" = Option<Uuid>, Query, description = "Ask only about this member, which may be unhealthy itself.")),
    responses(
        (status = 200, body = Check, description = "The result, with its reason."),
        BadRequest, NotFound, Overloaded,
    ),
))]
pub(super) async fn check_safe_to_stop(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let node = query.take_node_id("node")?;
    query.reject_unknown_parameters()?;
    if let Some(id) = node
        && app.reporter.members().members.iter().all(|member| member.id != id)
    {
        return Err(AdminError::NotFound(format!("member {id} not found")).into());
    }
    let _permit = begin_long_wait(app, request)?;
    let mut check = app.handover.check_safe_to_stop(node).await;
    if !check.ok && app.reporter.leader().is_none() {
        check = Check::failed(format!("there is no leader: {}", app.reporter.no_leader_reason()));
    }
    Ok(response::ok_json(&check))
}

/// Show this node's activity in the last ten minutes.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/cluster/activity", tag = "cluster", operation_id = "getActivity",
    responses(
        (status = 200, body = Activity, description = "The samples."),
        BadRequest, Overloaded,
    ),
))]
pub(super) async fn get_recent_activity(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    Ok(response::ok_json(&app.activity.recent_samples()))
}

/// Show the replicated configuration.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/cluster/config", tag = "cluster", operation_id = "config",
    responses(
        (status = 200, body = Config, description = "All values."),
        BadRequest, Overloaded, Unavailable,
    ),
))]
pub(super) async fn get_config(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    Ok(response::ok_json(&app.reporter.config()))
}

/// Set a value of the replicated configuration.
#[cfg_attr(test, utoipa::path(
    put, path = "/cluster/config/{name}", tag = "cluster", operation_id = "setConfig",
    params(("name" = inline(params::Setting), Path, description = "The setting."), params::Timeout),
    request_body(content = ConfigValue, description = JSON_BODY),
    responses(
        (status = 200, body = Config, description = "Set. The response has all values."),
        BadRequest, NotFound, RequestTimeout, Conflict, TooLarge, UnsupportedEncoding, Overloaded, Internal,
        Unavailable, Timeout, DiskFull,
    ),
))]
pub(super) async fn set_config(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    name: &str,
) -> Result<HttpResponse, ApiError> {
    let (timeout, wanted): (_, ConfigValue) = parse_timeout_and_body(app, request, payload, &["value"]).await?;
    let caller = caller(request);
    let set = app.admin.set_config(name, &wanted.value, &caller.author, timeout);
    Ok(response::ok_json(&caller.audit(Action::SetConfig { name, value: &wanted.value }, set).await?))
}

/// Transfer the leadership to another voter.
#[cfg_attr(test, utoipa::path(
    post, path = "/cluster/leader/transfer", tag = "cluster", operation_id = "transfer",
    params(params::Timeout),
    request_body(content = Option<TransferRequest>, description = JSON_BODY),
    responses(
        (status = 200, body = Leader, description = "The new leader."),
        BadRequest, NotFound, RequestTimeout, Conflict, TooLarge, UnsupportedEncoding, Overloaded, Internal,
        Unavailable, Timeout,
    ),
))]
pub(super) async fn transfer_leadership(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let (timeout, wanted): (_, TransferRequest) = parse_timeout_and_body(app, request, payload, &["to"]).await?;
    let caller = caller(request);
    let moved = app.admin.transfer_leadership(wanted.to, &caller.author, timeout);
    Ok(response::ok_json(&caller.audit(Action::TransferLeadership(wanted.to), moved).await?))
}

/// Raise the revision of the store.
///
/// This drops the history and ends all watches. `muster import` uses it. The maximum is 2^52.
#[cfg_attr(test, utoipa::path(
    post, path = "/cluster/revision", tag = "cluster", operation_id = "raiseRevision",
    params(params::Timeout),
    request_body = Revision,
    responses((status = 200, body = Revision, description = "Raised."), BadRequest, Unavailable, Timeout),
))]
pub(super) async fn raise_revision(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let (timeout, Revision { revision }) = parse_timeout_and_body(app, request, payload, &["revision"]).await?;
    if revision > MAX_REVISION {
        return Err(ApiError::bad_request(format!("invalid `revision` {revision}: the maximum is {MAX_REVISION}")));
    }
    let caller = caller(request);
    let skipped = app.keyspace.skip_to_revision(revision, &caller.author, timeout);
    Ok(response::ok_json(&Revision { revision: caller.audit(Action::RaiseRevision(revision), skipped).await? }))
}

/// Finalize an upgrade that `--hold-version` has delayed.
///
/// Raises the cluster version even though nodes run with `--hold-version`. Afterwards, the previous release can no
/// longer open the data. Fails with 409 while a member has not been upgraded.
#[cfg_attr(test, utoipa::path(
    post, path = "/cluster/upgrade/finalize", tag = "cluster", operation_id = "finalizeUpgrade",
    params(params::Timeout),
    request_body(content = Option<Nothing>, description = JSON_BODY),
    responses(
        (status = 200, body = Members, description = "Finalized, now or earlier. The response lists the members."),
        BadRequest, RequestTimeout, Conflict, TooLarge, UnsupportedEncoding, Overloaded, Internal, Unavailable, Timeout,
    ),
))]
pub(super) async fn finalize_upgrade(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let (timeout, Nothing {}) = parse_timeout_and_body(app, request, payload, &[]).await?;
    let caller = caller(request);
    caller.audit(Action::FinalizeUpgrade, app.admin.finalize_upgrade(&caller.author, timeout)).await?;
    Ok(response::ok_json(&app.reporter.members()))
}

/// Start a check of all data.
///
/// Every node scrubs its disk, compares its data with the voters', and repairs what it can. Poll `GET /cluster/check`
/// until no node has an `activity`.
#[cfg_attr(test, utoipa::path(
    post, path = "/cluster/check", tag = "cluster", operation_id = "startCheck",
    params(params::Timeout),
    request_body(content = Option<Nothing>, description = JSON_BODY),
    responses(
        (status = 200, body = muster_api::integrity::CheckReport, description = "The check has started."),
        BadRequest, RequestTimeout, TooLarge, UnsupportedEncoding, Overloaded, Internal, Unavailable, Timeout,
    ),
))]
pub(super) async fn start_check(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let (timeout, Nothing {}) = parse_timeout_and_body(app, request, payload, &[]).await?;
    let _permit = begin_long_wait(app, request)?;
    let caller = caller(request);
    let report = caller.audit(Action::StartCheck, app.healer.start_check(&caller.author, timeout)).await?;
    Ok(response::ok_json(&report))
}

/// Show the checks, repairs and remaining problems of all nodes.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/cluster/check", tag = "cluster", operation_id = "checkReport",
    responses(
        (status = 200, body = muster_api::integrity::CheckReport, description = "One report for each node."),
        BadRequest, Overloaded, Unavailable,
    ),
))]
pub(super) async fn get_check_report(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    let _permit = begin_long_wait(app, request)?;
    Ok(response::ok_json(&app.healer.collect_reports(None).await))
}

/// Download a backup of both keyspaces.
///
/// If the backup fails after the response headers were sent, the connection is closed and the file has no checksum.
#[cfg_attr(test, utoipa::path(
    get, path = "/backup", tag = "operation", operation_id = "backup",
    params(
        ("without_ring" = Option<bool>, Query, description = "Leave out the keys of the ring."),
        ("stale" = Option<bool>, Query,
            description = "Without a quorum, save what this node can reach, and mark the backup as possibly stale."),
        params::Timeout,
    ),
    responses(
        (status = 200,
            description = "The backup. `Muster-Revision` names its revision. Its last 32 bytes are the SHA-256 of \
                all others.", content((inline(Binary) = "application/octet-stream")), headers(("Muster-Revision"))),
        BadRequest, Unavailable,
    ),
))]
pub(super) async fn download_backup(app: &Arc<AppState>, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let caller = caller(request);
    let mut query = Query::parse(request.query_string())?;
    let allow_stale = query.take_bool("stale")?;
    let options =
        BackupOptions { with_ring: !query.take_bool("without_ring")?, allow_partial_ring: allow_stale, allow_stale };
    let timeout = query.take_timeout()?;
    query.reject_unknown_parameters()?;
    let begun = app.backups.start(options, timeout);
    let (revision, pieces) = caller.audit(Action::Backup, begun).await?;
    app.gate.check_privilege(&caller, PrivilegeLevel::Root)?;
    let app = app.clone();
    let pieces = pieces.map(move |piece| {
        app.gate.check_privilege(&caller, PrivilegeLevel::Root)?;
        piece.map_err(Denial::Read)
    });
    let mut response = HttpResponse::Ok().content_type("application/octet-stream").streaming(pieces);
    response::set_revision_header(response.headers_mut(), revision);
    if let Some(peer) = muster_listener::request_peer(request) {
        peer.set_max_read_pause(backup::MAX_PAUSE);
    }
    Ok(response)
}

/// Permanently remove a live member.
///
/// Fails with 409 if the remaining voters would have no quorum, or if other nodes cannot take over its ring data.
#[cfg_attr(test, utoipa::path(
    post, path = "/cluster/members/{id}/leave", tag = "cluster", operation_id = "leave",
    params(("id" = Uuid, Path, description = "The member."), params::Timeout),
    request_body(content = Option<Nothing>, description = JSON_BODY),
    responses(
        (status = 200, body = Members,
            description = "Removed. The response lists the remaining members."),
        BadRequest, NotFound, RequestTimeout, Conflict, TooLarge, UnsupportedEncoding, Overloaded, Internal,
        Unavailable, Timeout,
    ),
))]
pub(super) async fn remove_live_member(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    id: &str,
) -> Result<HttpResponse, ApiError> {
    remove_member(app, request, payload, id, true).await
}

/// Permanently remove a dead member.
///
/// Fails with 409 if the member is alive, or if the voters or a slot of the ring would have no quorum without it.
#[cfg_attr(test, utoipa::path(
    post, path = "/cluster/members/{id}/remove", tag = "cluster", operation_id = "remove",
    params(("id" = Uuid, Path, description = "The member."), params::Timeout),
    request_body(content = Option<Nothing>, description = JSON_BODY),
    responses(
        (status = 200, body = Members,
            description = "Removed. The response lists the remaining members."),
        BadRequest, NotFound, RequestTimeout, Conflict, TooLarge, UnsupportedEncoding, Overloaded, Internal,
        Unavailable, Timeout,
    ),
))]
pub(super) async fn remove_dead_member(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    id: &str,
) -> Result<HttpResponse, ApiError> {
    remove_member(app, request, payload, id, false).await
}

/// Removes a member. `is_live` says whether the caller expects it to be alive.
async fn remove_member(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    id: &str,
    is_live: bool,
) -> Result<HttpResponse, ApiError> {
    let id = parse_member_id(id)?;
    let (timeout, Nothing {}) = parse_timeout_and_body(app, request, payload, &[]).await?;
    let caller = caller(request);
    let removed = app.admin.remove_member(id, is_live, &caller.author, timeout);
    caller.audit(Action::RemoveMember(id), removed).await?;
    Ok(response::ok_json(&app.reporter.members()))
}

/// Parses the `timeout` parameter and the JSON body of an administrative call. `known` lists the fields that the body
/// may have.
pub(super) async fn parse_timeout_and_body<T: DeserializeOwned>(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    known: &[&str],
) -> Result<(Duration, T), ApiError> {
    let timeout = Query::parse_timeout_only(request)?;
    Ok((timeout, read_strict_json(app, request, payload, known).await?))
}

pub(super) fn parse_member_id(raw: &str) -> Result<Uuid, ApiError> {
    let shown: String = raw.chars().take(64).collect();
    raw.parse()
        .map_err(|_| ApiError::bad_request(format!("invalid member id `{shown}`; /cluster/members lists the ids")))
}

/// Reads a JSON body, treating an empty one as `{}`. Unknown fields are rejected, so that a typo like `{"too": id}`
/// does not mean "any member".
async fn read_strict_json<T: DeserializeOwned>(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    known: &[&str],
) -> Result<T, ApiError> {
    let (object, _share): (serde_json::Map<String, serde_json::Value>, _) =
        body::read_json(app, request, payload, body::MAX_SMALL_JSON_BYTES).await?;
    if let Some(unknown) = object.keys().find(|name| !known.contains(&name.as_str())) {
        let shown: String = unknown.chars().take(64).collect();
        return Err(ApiError::bad_request(format!("unknown field `{shown}` in the request body")));
    }
    serde_json::from_value(object.into()).map_err(body::invalid_json_error)
}
