//! `/leases` and `/locks/{name}`.

use std::time::Duration;

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use muster_api::key::MAX_KEY;
use muster_api::kv::{DeleteResponse, MAX_PAGE, Value};
use muster_api::lease::{
    self, AcquireRequest, GrantRequest, GrantResponse, LeaseInfo, MAX_LOCK_LIMIT, MAX_TTL, MIN_TTL, RevokeResponse,
};
use muster_api::quantity::Span;
use muster_api::users::{Access, KeyspaceKind};
use muster_api::{ErrorCode, Key};
use muster_server::service::lock::{Contender, LockLease, LockName, LockRequest};
use muster_server::service::lock_limit::LockLimit;
use muster_store::model::{Keys, LeaseId, Lifetime, Operation, Rejection, WriteError, Written};

use super::kv::{self, WriteOptions};
use super::{cluster, txn};
use crate::AppState;
use crate::audit::Action;
use crate::gate::Denial;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::{params, responses::*};
use crate::http::query::{self, Query};
use crate::http::{authorize, begin_long_wait, body, caller, cancel_on_disconnect, idempotency, response};
use crate::reservation::{Encoding, ResponseReservation};

/// Grant a lease.
#[cfg_attr(test, utoipa::path(
    post, path = "/leases", tag = "leases", operation_id = "grantLease",
    params(params::IdempotencyKey, params::Session, params::Timeout),
    request_body = GrantRequest,
    responses(
        (status = 200, body = GrantResponse, description = "Granted."),
        BadRequest, Conflict, Overloaded, Unavailable, Timeout, DiskFull,
    ),
))]
pub(super) async fn grant_lease(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let options = WriteOptions::from_request(request)?;
    let (GrantRequest { ttl }, _share) = body::read_json(app, request, payload, body::MAX_SMALL_JSON_BYTES).await?;
    // The digest leaves out the owner, because a retry may come from another address.
    let grant = Operation::Grant { id: None, ttl_ms: validate_ttl_ms(ttl.0)?, owner: Default::default() };
    let send = |origin| app.keyspace.grant_lease(None, ttl.0, caller(request).owner(), origin, options.timeout);
    let id = options.authorize_and_send(app, request, &grant, send).await??;
    Ok(response::ok_json(&GrantResponse { id, ttl }))
}

/// Renew a lease.
#[cfg_attr(test, utoipa::path(
    post, path = "/leases/{id}/renew", tag = "leases", operation_id = "renewLease",
    params(("id" = String, Path, description = "The lease."), params::Timeout),
    responses((status = 200, body = GrantResponse, description = "Renewed."),
              BadRequest, NotFound, Overloaded, Unavailable),
))]
pub(super) async fn renew_lease(app: &AppState, request: &HttpRequest, raw_id: &str) -> Result<HttpResponse, ApiError> {
    let id = parse_lease_id(raw_id)?;
    let timeout = Query::parse_timeout_only(request)?;
    app.gate.check_renewal_access(&caller(request), id, timeout).await?;
    Ok(response::ok_json(&GrantResponse { id, ttl: Span(app.keyspace.renew_lease(id, timeout).await?) }))
}

/// Read a lease.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/leases/{id}", tag = "leases", operation_id = "getLease",
    params(
        ("id" = String, Path, description = "The lease."),
        ("start_after" = Option<String>, Query, description = "List only keys after this one."),
        params::Timeout,
    ),
    responses(
        (status = 200, body = LeaseInfo, description = "The lease and its keys."),
        BadRequest, NotFound, Overloaded, Unavailable,
    ),
))]
pub(super) async fn get_lease(app: &AppState, request: &HttpRequest, raw_id: &str) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let id = parse_lease_id(raw_id)?;
    let after = query.take_key("start_after")?;
    let timeout = query.take_timeout()?;
    query.reject_unknown_parameters()?;
    let reservation = ResponseReservation::new(app, request.peer_addr(), Encoding::Json);
    let read = app.keyspace.fetch_lease_with_keys(id, after.map(Into::into), MAX_PAGE + 1, timeout);
    let (time, keys) = reservation.scope(read).await?;
    app.gate.check_lease_access(&caller(request), Access::Read, vec![id], timeout).await?;
    // Also check the keys that will be returned. `check_lease_access` reads the lease's keys a second time, so it
    // misses any key that was detached after the first read.
    app.gate.check_leased_keys_readable(&caller(request), id, &keys)?;
    let more = keys.len() > MAX_PAGE;
    let keys: Vec<Key> = keys.into_iter().take(MAX_PAGE).map(Into::into).collect();
    let next = if more { keys.last().cloned() } else { None };
    let remaining_ms = time.remaining.as_millis() as u64;
    Ok(response::reserved_json(&LeaseInfo { id, ttl: Span(time.ttl), remaining_ms, keys, next }, &reservation)?)
}

/// Revoke a lease and delete its keys.
#[cfg_attr(test, utoipa::path(
    delete, path = "/leases/{id}", tag = "leases", operation_id = "revokeLease",
    params(("id" = String, Path, description = "The lease."), params::IdempotencyKey, params::Session, params::Timeout),
    responses(
        (status = 200, body = RevokeResponse, description = "Revoked."),
        BadRequest, NotFound, Conflict, Overloaded, Unavailable, Timeout,
    ),
))]
pub(super) async fn revoke_lease(
    app: &AppState,
    request: &HttpRequest,
    raw_id: &str,
) -> Result<HttpResponse, ApiError> {
    let revoke = Operation::Revoke(parse_lease_id(raw_id)?);
    let options = WriteOptions::from_request(request)?;
    let Written { revision, existed } = kv::authorize_and_write(app, request, revoke, options).await?;
    let mut response = response::ok_json(&RevokeResponse { revision, deleted: existed });
    response::set_revision_header(response.headers_mut(), revision);
    Ok(response)
}

/// Acquire a lock.
///
/// To retry safely, grant a lease first and send it as `lease`. A request with `ttl` cannot have an Idempotency-Key.
#[cfg_attr(test, utoipa::path(
    post, path = "/locks/{name}", tag = "leases", operation_id = "lock",
    params(("name" = String, Path, description = "1 to 256 bytes."), params::Timeout),
    request_body = AcquireRequest,
    responses(
        (status = 200, body = lease::Holder, description = "Acquired."),
        BadRequest, NotFound, Conflict, Overloaded, Unavailable, Timeout, DiskFull,
    ),
))]
pub(super) async fn acquire_lock(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    raw_name: &str,
) -> Result<HttpResponse, ApiError> {
    let name = parse_lock_name(raw_name)?;
    let timeout = Query::parse_timeout_only(request)?;
    let (AcquireRequest { ttl, lease, wait, limit, value, text }, _) =
        body::read_json(app, request, payload, body::MAX_SMALL_JSON_BYTES).await?;
    let lease = match validate_lifetime(ttl.map(|ttl| ttl.0), lease)? {
        Lifetime::Ttl(_) if idempotency::parse_idempotency_key(request.headers())?.is_some() => {
            let message = "Idempotency-Key cannot be used with `ttl`; to retry safely, send `lease` instead";
            return Err(ApiError::bad_request(message));
        }
        Lifetime::Ttl(ms) => LockLease::New(Duration::from_millis(ms)),
        Lifetime::Lease(id) => LockLease::Given(id),
        _ => return Err(ApiError::bad_request(r#"a lock needs `ttl` or `lease`, such as {"ttl":"10s"}"#)),
    };
    let limit = validate_lock_limit(limit.unwrap_or(1))?;
    let value = txn::bytes_from_value_or_text(value, text)?;
    let wait = query::validate_wait_duration("wait", wait.map_or(Duration::ZERO, |wait| wait.0))?;
    if value.as_ref().is_some_and(|value| value.len() > app.limits.value_size) {
        return Err(ApiError::body_too_large(app.limits.value_size));
    }
    let lock = authorize_lock(app, request, &name, Access::ReadWrite).await?;
    if let LockLease::Given(id) = lease {
        app.gate.check_lease_access(&caller(request), Access::Write, vec![id], timeout).await?;
    }
    let _permit = begin_long_wait(app, request)?;
    let caller = caller(request);
    // A waiter watches as many other keys as its limit. The permit for the wait covers only the first.
    let watched = Keys::Prefix(lock.prefix.clone());
    let watches: Result<Vec<_>, _> =
        (1..limit.get()).map(|_| app.load_limits.admit_watch(caller.address, &watched)).collect();
    let _watches = watches.map_err(|message| ApiError::new(ErrorCode::Overloaded, message))?;
    // Shorten the wait instead of cancelling it, so that a client that logs in again keeps its position in the queue.
    let login_time_left = app.gate.login_time_left(&caller).filter(|left| *left < wait);
    let wanted = LockRequest {
        name: lock,
        author: caller.author.clone(),
        owner: caller.owner(),
        lease,
        value,
        limit,
        wait: Some(login_time_left.unwrap_or(wait)),
        timeout,
    };
    let allow = || {
        app.gate
            .check_key_access(&caller, Access::ReadWrite, KeyspaceKind::Kv, || Keys::Prefix(wanted.name.prefix.clone()))
    };
    let locked =
        cancel_on_disconnect(request, app.gate.run_while_authorized(allow, app.keyspace.acquire_lock(&wanted))).await?;
    match locked? {
        Ok(Some(holder)) => Ok(holder_response(app, holder)),
        Ok(None) if login_time_left.is_some() => Err(caller.expiry_denial().into()),
        Ok(None) => Err(ApiError::new(ErrorCode::LockHeld, format!("another client holds the lock `{name}`"))),
        Err(WriteError::ConditionFailed { .. }) => Err(ApiError::bad_request(format!(
            "this lease already holds or waits for the lock `{name}` with another `limit`; send the same limit, or use \
             another lease"
        ))),
        Err(error) => Err(error.into()),
    }
}

/// Read the oldest holder of a lock.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/locks/{name}", tag = "leases", operation_id = "getHolder",
    params(("name" = String, Path, description = "1 to 256 bytes."), params::Timeout),
    responses(
        (status = 200, body = lease::Holder, description = "The holder."),
        BadRequest, NotFound, Overloaded, Unavailable,
    ),
))]
pub(super) async fn get_lock_holder(
    app: &AppState,
    request: &HttpRequest,
    raw_name: &str,
) -> Result<HttpResponse, ApiError> {
    let name = parse_lock_name(raw_name)?;
    let timeout = Query::parse_timeout_only(request)?;
    let lock = authorize_lock(app, request, &name, Access::Read).await?;
    let holder = app.keyspace.find_lock_holder(&lock, timeout).await?;
    authorize_lock(app, request, &name, Access::Read).await?;
    match holder {
        Some(holder) => Ok(holder_response(app, holder)),
        None => Err(ApiError::new(ErrorCode::NotFound, "no client holds this lock")),
    }
}

/// Release a lock.
///
/// The role `operator` may release any lock. The lease and its other keys stay.
#[cfg_attr(test, utoipa::path(
    delete, path = "/locks/{name}", tag = "leases", operation_id = "unlock",
    params(
        ("name" = String, Path, description = "1 to 256 bytes."),
        ("token" = u64, Query, description = "The fencing token."),
        params::Timeout,
    ),
    responses(
        (status = 200, body = DeleteResponse, description = "Released."),
        BadRequest, NotFound, Overloaded, Unavailable, Timeout,
    ),
))]
pub(super) async fn release_lock(
    app: &AppState,
    request: &HttpRequest,
    raw_name: &str,
) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let name = parse_lock_name(raw_name)?;
    let token = query.take_number("token")?;
    let timeout = query.take_timeout()?;
    query.reject_unknown_parameters()?;
    let token = token.ok_or_else(|| ApiError::bad_request("the query parameter `token` is missing"))?;
    let caller = caller(request);
    let released = match authorize_lock(app, request, &name, Access::ReadWrite).await {
        Ok(lock) => app.keyspace.release_lock(&lock, token, &caller.author, timeout).await?,
        Err(denied) if denied.reason_if_forbidden().is_some() && cluster::is_operator_or_root(app, request) => {
            let lock = LockName::new(&name);
            let freed = app.keyspace.free_lock(&lock, token, &caller.author, timeout);
            match caller.audit(Action::FreeLock { name: &name, token }, freed).await {
                Err(WriteError::Rejected(Rejection::NoKey)) => None,
                freed => Some(freed?),
            }
        }
        Err(error) => return Err(error),
    };
    match released {
        Some(revision) => Ok(response::ok_json(&DeleteResponse { key: name, revision, existed: true })),
        None => {
            let message =
                format!("no client holds the lock with the token {token}: it was released, or its lease has ended");
            Err(ApiError::new(ErrorCode::NotFound, message))
        }
    }
}

/// Returns the lock with this name if the client may access its keys.
async fn authorize_lock(
    app: &AppState,
    request: &HttpRequest,
    name: &Key,
    access: Access,
) -> Result<LockName, ApiError> {
    let lock = LockName::new(name);
    let keys = || Keys::Prefix(lock.prefix.clone());
    let check = || app.gate.check_key_access(&caller(request), access, KeyspaceKind::Kv, keys);
    let allowed = authorize(app, request, check).await;
    match allowed {
        Ok(()) => Ok(lock),
        Err(Denial::Forbidden(why)) => {
            let message =
                format!("{why}, which the lock {name:?} needs; root grants it with `muster role allow --lock`");
            Err(ApiError::new(ErrorCode::Forbidden, message))
        }
        Err(denial) => Err(denial.into()),
    }
}

/// Builds the response that describes a lock's holder. A new holder can pass the `Muster-Revision` header as
/// `min_revision`, so that a read on any node sees all writes of earlier holders. The fencing token is too old for
/// this: it is the revision at which the holder joined the queue.
fn holder_response(app: &AppState, Contender { token, lease, key, value, .. }: Contender) -> HttpResponse {
    let mut response = response::ok_json(&lease::Holder { token, lease, key: key.into(), value: Some(Value(value)) });
    response::set_revision_header(response.headers_mut(), app.keyspace.revision_for_response());
    response
}

/// Parses a lock name, which must be short enough to fit in the lock's keys.
fn parse_lock_name(raw: &str) -> Result<Key, ApiError> {
    /// The maximum length of a lock name. It is a quarter of the key limit, because escaping can triple the name's
    /// length, and the key also contains a prefix and the lease id.
    const MAX_NAME: usize = MAX_KEY / 4;
    let name = Key::from_path(raw).ok().filter(|name| name.as_bytes().len() <= MAX_NAME);
    name.ok_or_else(|| ApiError::bad_request(format!("a lock name must be a valid key of 1 to {MAX_NAME} bytes")))
}

fn validate_lock_limit(limit: u32) -> Result<LockLimit, ApiError> {
    LockLimit::new(limit)
        .ok_or_else(|| ApiError::bad_request(format!("invalid `limit` {limit}: it must be 1 to {MAX_LOCK_LIMIT}")))
}

/// Parses the id of a lease.
pub(super) fn parse_lease_id(raw: &str) -> Result<LeaseId, ApiError> {
    raw.parse().map_err(|error| ApiError::bad_request(format!("{error}")))
}

/// Validates the `ttl` and `lease` parameters of a key.
pub(super) fn validate_lifetime(ttl: Option<Duration>, lease: Option<LeaseId>) -> Result<Lifetime, ApiError> {
    match (ttl, lease) {
        (None, None) => Ok(Lifetime::Unlimited),
        (Some(ttl), None) => validate_ttl_ms(ttl).map(Lifetime::Ttl),
        (None, Some(id)) => Ok(Lifetime::Lease(id)),
        (Some(_), Some(_)) => Err(ApiError::bad_request("`ttl` and `lease` cannot be combined")),
    }
}

/// Checks a `ttl`, and returns it in milliseconds.
pub(super) fn validate_ttl_ms(ttl: Duration) -> Result<u64, ApiError> {
    if !(MIN_TTL..=MAX_TTL).contains(&ttl) {
        let given = Span(ttl);
        let least = Span(MIN_TTL);
        let most = Span(MAX_TTL);
        return Err(ApiError::bad_request(format!("invalid `ttl` {given}: it must be {least} to {most}")));
    }
    Ok(ttl.as_millis() as u64)
}
