//! `/leases` and `/locks/{name}`.

use std::time::Duration;

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use muster_api::key::MAX_KEY;
use muster_api::kv::{DeleteAnswer, MAX_PAGE, Value};
use muster_api::lease::{self, Acquire, Grant, Granted, LeaseInfo, MAX_TTL, MIN_TTL, Revoked};
use muster_api::quantity::Span;
use muster_api::users::{Access, Space};
use muster_api::{ErrorCode, Key};

use super::error::ApiError;
use super::kv::{self, Options};
#[cfg(test)]
use super::openapi::{params, responses::*};
use super::query::{self, Query};
use super::{answer, body, caller, idempotency, txn, unless_left};
use crate::api::AppState;
use crate::model::{Keys, LeaseId, Lifetime, Operation, Written};
use crate::service::lock::{Contender, LockLease, LockName, LockRequest};

/// Grant a lease.
#[cfg_attr(test, utoipa::path(
    post, path = "/leases", tag = "leases", operation_id = "grantLease",
    params(params::IdempotencyKey, params::Session, params::Timeout),
    request_body = Grant,
    responses(
        (status = 200, body = Granted, description = "Granted."),
        BadRequest, Conflict, Overloaded, Unavailable, Timeout, DiskFull,
    ),
))]
pub(super) async fn grant(app: &AppState, request: &HttpRequest, payload: Payload) -> Result<HttpResponse, ApiError> {
    let options = Options::only(request)?;
    let (Grant { ttl }, _share) = body::json(app, request, payload, body::SHORT).await?;
    let origin = options.origin(request, &Operation::Grant { id: None, ttl_ms: millis(ttl.0)? })?;
    Ok(answer::ok(&Granted { id: app.keyspace.grant(None, ttl.0, origin, options.timeout).await?, ttl }))
}

/// Start the time of a lease again.
#[cfg_attr(test, utoipa::path(
    post, path = "/leases/{id}/renew", tag = "leases", operation_id = "renewLease",
    params(("id" = String, Path, description = "The lease."), params::Timeout),
    responses((status = 200, body = Granted, description = "Renewed."), BadRequest, NotFound, Overloaded, Unavailable),
))]
pub(super) async fn renew(app: &AppState, request: &HttpRequest, raw_id: &str) -> Result<HttpResponse, ApiError> {
    let id = id(raw_id)?;
    let timeout = Query::only_timeout(request)?;
    app.gate.allow_leases(&caller(request), Access::Write, vec![id], timeout).await?;
    Ok(answer::ok(&Granted { id, ttl: Span(app.keyspace.renew(id, timeout).await?) }))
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
pub(super) async fn get(app: &AppState, request: &HttpRequest, raw_id: &str) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let id = id(raw_id)?;
    let after = query.key("start_after")?;
    let timeout = query.timeout()?;
    query.finish()?;
    let (time, keys) = app.keyspace.lease(id, after.map(Into::into), MAX_PAGE + 1, timeout).await?;
    app.gate.allow_leases(&caller(request), Access::Read, vec![id], timeout).await?;
    // A key may have left the lease between the two reads.
    app.gate.allow_leased_keys(&caller(request), id, &keys)?;
    let more = keys.len() > MAX_PAGE;
    let keys: Vec<Key> = keys.into_iter().take(MAX_PAGE).map(Into::into).collect();
    let next = keys.last().filter(|_| more).cloned();
    let remaining_ms = time.remaining.as_millis() as u64;
    let response = answer::ok(&LeaseInfo { id, ttl: Span(time.ttl), remaining_ms, keys, next });
    Ok(answer::counted(response, request, &app.outgoing)?)
}

/// End a lease and delete its keys.
#[cfg_attr(test, utoipa::path(
    delete, path = "/leases/{id}", tag = "leases", operation_id = "revokeLease",
    params(("id" = String, Path, description = "The lease."), params::IdempotencyKey, params::Session, params::Timeout),
    responses(
        (status = 200, body = Revoked, description = "Revoked."),
        BadRequest, NotFound, Conflict, Overloaded, Unavailable, Timeout,
    ),
))]
pub(super) async fn revoke(app: &AppState, request: &HttpRequest, raw_id: &str) -> Result<HttpResponse, ApiError> {
    let revoke = Operation::Revoke(id(raw_id)?);
    let options = Options::only(request)?;
    let Written { revision, existed } = kv::write(app, request, revoke, options).await?;
    let mut response = answer::ok(&Revoked { revision, deleted: existed });
    answer::revision(response.headers_mut(), revision);
    Ok(response)
}

/// Acquire a lock.
///
/// To retry safely, send a `lease`. With `ttl`, the call refuses an Idempotency-Key.
#[cfg_attr(test, utoipa::path(
    post, path = "/locks/{name}", tag = "leases", operation_id = "lock",
    params(("name" = String, Path, description = "1 to 256 bytes."), params::Timeout),
    request_body = Acquire,
    responses(
        (status = 200, body = lease::Holder, description = "Acquired."),
        BadRequest, NotFound, Conflict, Overloaded, Unavailable, Timeout, DiskFull,
    ),
))]
pub(super) async fn lock(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    raw_name: &str,
) -> Result<HttpResponse, ApiError> {
    let name = name(raw_name)?;
    let timeout = Query::only_timeout(request)?;
    let (Acquire { ttl, lease, wait, value, text }, _) = body::json(app, request, payload, body::SHORT).await?;
    let lease = match lifetime(ttl.map(|ttl| ttl.0), lease)? {
        Lifetime::Ttl(_) if idempotency::key(request.headers())?.is_some() => {
            let message = "Idempotency-Key cannot be used with `ttl`; to retry safely, send `lease` instead";
            return Err(ApiError::bad_request(message));
        }
        Lifetime::Ttl(ms) => LockLease::New(Duration::from_millis(ms)),
        Lifetime::Lease(id) => LockLease::Given(id),
        _ => return Err(ApiError::bad_request(r#"a lock needs `ttl` or `lease`, such as {"ttl":"10s"}"#)),
    };
    let value = txn::value(value, text)?;
    let wait = query::wait("wait", wait.map_or(Duration::ZERO, |wait| wait.0))?;
    if value.as_ref().is_some_and(|value| value.len() > app.limits.value_size) {
        return Err(ApiError::too_large(app.limits.value_size));
    }
    let lock = allowed(app, request, &name, Access::ReadWrite)?;
    if let LockLease::Given(id) = lease {
        app.gate.allow_leases(&caller(request), Access::Write, vec![id], timeout).await?;
    }
    let _permit = app.load.await_others(request.peer_addr())?;
    let caller = caller(request);
    let wanted = LockRequest { name: lock, author: caller.author.clone(), lease, value, wait: Some(wait), timeout };
    let allow =
        || app.gate.allow_keys(&caller, Access::ReadWrite, Space::Kv, || Keys::Prefix(wanted.name.prefix.clone()));
    let locked = unless_left(request, app.gate.while_allowed(allow, app.keyspace.lock(&wanted))).await?;
    match locked?? {
        Some(holder) => Ok(held(holder)),
        None => Err(ApiError::new(ErrorCode::Conflict, format!("another client holds the lock `{name}`"))),
    }
}

/// Read the holder of a lock.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/locks/{name}", tag = "leases", operation_id = "getHolder",
    params(("name" = String, Path, description = "1 to 256 bytes."), params::Timeout),
    responses(
        (status = 200, body = lease::Holder, description = "The holder."),
        BadRequest, NotFound, Overloaded, Unavailable,
    ),
))]
pub(super) async fn holder(app: &AppState, request: &HttpRequest, raw_name: &str) -> Result<HttpResponse, ApiError> {
    let name = name(raw_name)?;
    let timeout = Query::only_timeout(request)?;
    let holder = app.keyspace.holder(&allowed(app, request, &name, Access::Read)?, timeout).await?;
    allowed(app, request, &name, Access::Read)?;
    holder.map(held).ok_or_else(|| ApiError::new(ErrorCode::NotFound, "no client holds this lock"))
}

/// Release a lock.
#[cfg_attr(test, utoipa::path(
    delete, path = "/locks/{name}", tag = "leases", operation_id = "unlock",
    params(
        ("name" = String, Path, description = "1 to 256 bytes."),
        ("token" = u64, Query, description = "The fencing token."),
        params::Timeout,
    ),
    responses(
        (status = 200, body = DeleteAnswer, description = "Released."),
        BadRequest, NotFound, Overloaded, Unavailable, Timeout,
    ),
))]
pub(super) async fn unlock(app: &AppState, request: &HttpRequest, raw_name: &str) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let name = name(raw_name)?;
    let token = query.number("token")?;
    let timeout = query.timeout()?;
    query.finish()?;
    let token = token.ok_or_else(|| ApiError::bad_request("the query parameter `token` is missing"))?;
    let lock = allowed(app, request, &name, Access::ReadWrite)?;
    match app.keyspace.unlock(&lock, token, &caller(request).author, timeout).await? {
        Some(revision) => Ok(answer::ok(&DeleteAnswer { key: name, revision, existed: true })),
        None => {
            let message =
                format!("no client holds the lock with the token {token}: it was released, or its lease has ended");
            Err(ApiError::new(ErrorCode::NotFound, message))
        }
    }
}

/// A lock, if the client may use its keys.
fn allowed(app: &AppState, request: &HttpRequest, name: &Key, access: Access) -> Result<LockName, ApiError> {
    let lock = LockName::new(name);
    app.gate.allow_keys(&caller(request), access, Space::Kv, || Keys::Prefix(lock.prefix.clone()))?;
    Ok(lock)
}

fn held(Contender { token, lease, key, value, .. }: Contender) -> HttpResponse {
    answer::ok(&lease::Holder { token, lease, key: key.into(), value: Value(value) })
}

/// The name of a lock. Its keys must not be too long.
fn name(raw: &str) -> Result<Key, ApiError> {
    /// Escaping can triple the length. The rest is for the prefix and the id of the lease.
    const MAX_NAME: usize = MAX_KEY / 4;
    let name = Key::from_path(raw).ok().filter(|name| name.as_bytes().len() <= MAX_NAME);
    name.ok_or_else(|| {
        ApiError::bad_request(format!("the name of a lock is like a key, and has 1 to {MAX_NAME} bytes"))
    })
}

/// Parses the id of a lease.
pub(super) fn id(raw: &str) -> Result<LeaseId, ApiError> {
    raw.parse().map_err(|error| ApiError::bad_request(format!("{error}")))
}

/// Checks the `ttl` and the `lease` of a key.
pub(super) fn lifetime(ttl: Option<Duration>, lease: Option<LeaseId>) -> Result<Lifetime, ApiError> {
    match (ttl, lease) {
        (None, None) => Ok(Lifetime::Unlimited),
        (Some(ttl), None) => millis(ttl).map(Lifetime::Ttl),
        (None, Some(id)) => Ok(Lifetime::Lease(id)),
        (Some(_), Some(_)) => Err(ApiError::bad_request("`ttl` and `lease` cannot be combined")),
    }
}

/// Checks a `ttl`, and returns it in milliseconds.
pub(super) fn millis(ttl: Duration) -> Result<u64, ApiError> {
    if !(MIN_TTL..=MAX_TTL).contains(&ttl) {
        let given = Span(ttl);
        let least = Span(MIN_TTL);
        let most = Span(MAX_TTL);
        return Err(ApiError::bad_request(format!("invalid `ttl` {given}: it must be {least} to {most}")));
    }
    Ok(ttl.as_millis() as u64)
}
