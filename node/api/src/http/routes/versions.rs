//! The rules for kept versions, and their purge: `/versions/...`. [`super::history`] reads them.

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use muster_api::Key;
use muster_api::key::MAX_STORED_KEY;
use muster_api::users::KeyspaceKind;
use muster_api::versions::{MAX_VERSIONS, PurgeRequest, PurgeResponse, Rule, RuleRequest, Rules};
use muster_store::model::kept::KeepRules;
use muster_store::model::kv::keys::KeySet;
use muster_store::model::{ClusterVersion, Keys, Rights};
use muster_store::state::Reader;

use crate::AppState;
use crate::audit::Action;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::{params, responses::*};
use crate::http::query::Query;
use crate::http::{body, caller, response};

/// The size limit for a body with one key, however that is escaped.
const MAX_BODY_BYTES: usize = 7 * MAX_STORED_KEY;

/// List the rules for kept versions.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/versions/rules", tag = "kv", operation_id = "getKeepRules",
    params(params::Freshness, params::Timeout),
    responses((status = 200, body = Rules, description = "The rules."), BadRequest, Overloaded, Unavailable),
))]
pub(super) async fn list_keep_rules(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let freshness = query.take_read_freshness(None)?;
    let timeout = query.take_timeout()?;
    query.reject_unknown_parameters()?;
    let _permit = super::kv::acquire_revision_wait_permit(app, request, freshness)?;
    let reading = app.keyspace.read_with_freshness(None, freshness, timeout, Reader::keep_rules).await;
    respond_with_rules(app, request, &reading.map_err(|error| ApiError::failed_read(app, freshness, error))?.data)
}

/// Set or remove a rule for kept versions.
///
/// The rule keeps the last changes of each key under its prefix, whatever happens to the history. Every write counts,
/// even of the same value. If several rules match a key, the longest prefix wins. A lower number for a key forgets its
/// older versions at once. All other writes wait while the nodes visit the keys under the prefix.
#[cfg_attr(test, utoipa::path(
    put, path = "/versions/rules", tag = "kv", operation_id = "setKeepRule",
    params(params::Timeout),
    request_body = RuleRequest,
    responses(
        (status = 200, body = Rules, description = "The rules after the change."),
        BadRequest, NotFound, Conflict, Overloaded, Unavailable, Timeout, DiskFull,
    ),
))]
pub(super) async fn set_keep_rule(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let timeout = Query::parse_timeout_only(request)?;
    let (RuleRequest { prefix, versions, all }, _share) =
        body::read_json(app, request, payload, MAX_BODY_BYTES).await?;
    if versions > MAX_VERSIONS {
        return Err(ApiError::bad_request(format!("invalid `versions` {versions}: it must be 0 to {MAX_VERSIONS}")));
    }
    let prefix = match prefix.as_bytes() {
        b"" if !all => {
            return Err(ApiError::bad_request("an empty prefix covers every key; set `all` if you mean that"));
        }
        b"" => prefix,
        _ => Key::stored(prefix)?,
    };
    let caller = caller(request);
    let changed = app.keyspace.set_keep_rule(prefix.clone().into(), versions, &caller.author, timeout);
    caller.audit(Action::KeepVersions { prefix: &prefix, versions }, changed).await?;
    respond_with_rules(app, request, &read_after_write(app, Reader::keep_rules).await?)
}

/// Purge the kept versions of a key.
///
/// Forgets all changes except the latest one, also on a full disk. That change stays with its value and message, so
/// overwrite or delete a leaked secret first. If `compact_to` is not `null`, the history has old values until it is
/// compacted to that revision. Backups and the archive keep what they have.
#[cfg_attr(test, utoipa::path(
    post, path = "/versions/purge", tag = "kv", operation_id = "purgeVersions",
    params(params::Timeout),
    request_body = PurgeRequest,
    responses(
        (status = 200, body = PurgeResponse, description = "Purged, or nothing was kept."),
        BadRequest, Conflict, Overloaded, Unavailable, Timeout,
    ),
))]
pub(super) async fn purge_versions(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let timeout = Query::parse_timeout_only(request)?;
    let (PurgeRequest { key }, _share) = body::read_json(app, request, payload, MAX_BODY_BYTES).await?;
    let key = Key::stored(key)?;
    let caller = caller(request);
    let purged = app.keyspace.purge_versions(key.clone().into(), &caller.author, timeout);
    let purged = caller.audit(Action::PurgeVersions(&key), purged).await?;
    let compact_to = read_after_write(app, move |reader| reader.find_last_replacement(key.as_bytes())).await?;
    Ok(response::ok_json(&PurgeResponse { purged, compact_to }))
}

/// Reads this node's state for the response to a write that has been applied, so no failure may look like a refusal.
pub(super) async fn read_after_write<T: Send + 'static>(
    app: &AppState,
    read: impl Fn(&Reader) -> Result<T, muster_store::model::ReadError> + Send + Sync + 'static,
) -> Result<T, ApiError> {
    let reading = app.keyspace.read_local_snapshot(read).await;
    Ok(reading.map_err(|error| ApiError::internal(format!("failed to read the result of a write: {error}")))?.data)
}

fn respond_with_rules(app: &AppState, request: &HttpRequest, rules: &KeepRules) -> Result<HttpResponse, ApiError> {
    let users = app.gate.users();
    let accessible = match caller(request).rights(&users) {
        Ok(Rights::OfUser(name)) => {
            let grants = users.grants(name);
            KeySet::union_of_sets(grants.readable(KeyspaceKind::Kv).chain(grants.writable(KeyspaceKind::Kv)))
        }
        Ok(Rights::All) => KeySet::union_of([&Keys::ALL]),
        Err(denial) => return Err(denial.into()),
    };
    let to_api =
        |(prefix, versions): (&bytes::Bytes, &u32)| Rule { prefix: prefix.clone().into(), versions: *versions };
    let upgrade_pending = app.keyspace.cluster_version() < ClusterVersion::V9;
    Ok(response::ok_json(&Rules { rules: rules.overlapping(&accessible).map(to_api).collect(), upgrade_pending }))
}
