//! `/usage`, and the lists of leases and locks.

use actix_web::{HttpRequest, HttpResponse};
use muster_api::users::KeyspaceKind;
use muster_server::service::inventory::{self, LeaseFilter, UsageCounter};
use muster_store::model::kv::keys::KeySet;
use muster_store::model::{Keys, ReadError};
use serde::Serialize;

use super::lease;
use crate::AppState;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::{params, responses::*};
use crate::http::query::{Query, invalid_parameter};
use crate::http::{begin_long_wait, caller, cancel_on_disconnect, response};

const MAX_DEPTH: usize = 32;

/// Count keys and bytes by prefix.
///
/// A long scan pauses half of the time, to leave room for other requests. For the ring, the node reads all records from their owners.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/usage", tag = "operation", operation_id = "usage",
    params(
        ("prefix" = Option<String>, Query, description = "Count only the keys with this prefix."),
        ("depth" = Option<u64>, Query, minimum = 1, maximum = 32,
         description = "Directory levels below the prefix; 1 by default."),
        ("history" = Option<bool>, Query,
         description = "Also count the kept versions and this node's history. That is slower, and only for `kv`."),
        ("keyspace" = inline(Option<KeyspaceKind>), Query, description = "`kv` by default."),
    ),
    responses(
        (status = 200, body = muster_api::usage::Usage, description = "The largest groups, and the total."),
        BadRequest, Overloaded, Internal, Unavailable,
    ),
))]
pub(super) async fn get_keyspace_usage(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let counter =
        UsageCounter::new(query.take_key("prefix")?.unwrap_or_default(), query.take_depth(MAX_DEPTH)?.unwrap_or(1));
    let keyspace = query.take_text("keyspace");
    let with_history = query.take_bool("history")?;
    query.reject_unknown_parameters()?;
    match keyspace.as_deref() {
        None | Some("kv") => {
            respond_with_scan_summary(app, request, KeyspaceKind::Kv, |keys| {
                counter.count_kv_usage(&app.keyspace, keys, with_history)
            })
            .await
        }
        Some("ring") if with_history => Err(ApiError::bad_request("the ring has no history; leave out `history`")),
        Some("ring") => {
            respond_with_scan_summary(app, request, KeyspaceKind::Ring, |keys| {
                counter.count_ring_usage(&app.ring, keys)
            })
            .await
        }
        Some(other) => Err(invalid_parameter("keyspace", other, "expected kv or ring")),
    }
}

/// List leases.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/leases", tag = "leases", operation_id = "listLeases",
    params(
        ("start_after" = Option<String>, Query, description = "The `next` of the previous page."),
        ("limit" = Option<u64>, Query, minimum = 1, maximum = 1000, description = "1 to 1,000 leases."),
        ("granted_only" = Option<bool>, Query, description = "Leave out the leases of keys with a TTL."),
        params::Timeout,
    ),
    responses(
        (status = 200, body = muster_api::lease::LeasePage, description = "One page."),
        BadRequest, Overloaded, Internal, Unavailable,
    ),
))]
pub(super) async fn list_leases(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let after = query.take_text("start_after").map(|id| lease::parse_lease_id(&id)).transpose()?;
    let limit = query.take_page_limit()?;
    let granted_only = query.take_bool("granted_only")?;
    let timeout = query.take_timeout()?;
    query.reject_unknown_parameters()?;
    // Wait for a leader first. Otherwise this request would occupy one of the few scan permits while it waits, and
    // block scans that need no leader.
    app.keyspace.ensure_linearizable(tokio::time::Instant::now() + timeout).await?;
    respond_with_scan_summary(app, request, KeyspaceKind::Kv, async |visible| {
        // Anyone who learns the id of a lease without keys can revoke it, so it is only for those who may read all keys.
        let with_empty = app.gate.readable_keys(&caller(request), KeyspaceKind::Kv)? == KeySet::union_of([&Keys::ALL]);
        let filter = LeaseFilter { visible, granted_only, with_empty };
        Ok::<_, ApiError>(inventory::list_leases(&app.keyspace, filter, after, limit, timeout).await?)
    })
    .await
}

/// List locks and elections.
///
/// The node responds from its local copy, which may be stale.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/locks", tag = "leases", operation_id = "listLocks",
    params(
        ("start_after" = Option<String>, Query, description = "The `next` of the previous page."),
        ("limit" = Option<u64>, Query, minimum = 1, maximum = 1000, description = "1 to 1,000 locks."),
    ),
    responses(
        (status = 200, body = muster_api::lease::LockPage, description = "One page."),
        BadRequest, Overloaded, Internal, Unavailable,
    ),
))]
pub(super) async fn list_locks(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let after = query.take_key("start_after")?.unwrap_or_default();
    let limit = query.take_page_limit()?;
    query.reject_unknown_parameters()?;
    respond_with_scan_summary(app, request, KeyspaceKind::Kv, |keys| {
        inventory::list_locks(&app.keyspace, keys, after, limit)
    })
    .await
}

/// Responds with the summary that `make` computes from the keys that the caller may see. Such scans are expensive, so
/// this first waits for one of a few permits. Stops if the client disconnects.
async fn respond_with_scan_summary<T: Serialize, E: Into<ApiError>, F: Future<Output = Result<T, E>>>(
    app: &AppState,
    request: &HttpRequest,
    space: KeyspaceKind,
    make: impl FnOnce(KeySet) -> F,
) -> Result<HttpResponse, ApiError> {
    app.keyspace.check_serves_reads()?;
    let visible = app.gate.visible_keys(&caller(request), space)?;
    let _permit = begin_long_wait(app, request)?;
    muster_listener::disable_response_timeout(request);
    let made = async {
        let semaphore = if space == KeyspaceKind::Ring { &app.ring_scan_permits } else { &app.kv_scan_permits };
        let _overview_permit = semaphore.acquire().await;
        make(visible.clone()).await.map_err(Into::into)
    };
    let overview = cancel_on_disconnect(request, made).await??;
    if app.gate.visible_keys(&caller(request), space)? != visible {
        return Err(ReadError::NotReady("the permissions changed during the request; try again".to_owned()).into());
    }
    Ok(response::charge_to_memory_budget(response::ok_json(&overview), request, &app.response_budget)?)
}
