//! `/kv/{key}` and `/kv`: translates between HTTP and the keyspace.

use std::sync::Arc;
use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::http::header::{self, HeaderMap, HeaderName, HeaderValue};
use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use muster_api::Key;
use muster_api::kv::{DeletePrefixResponse, DeleteResponse, Item, PutResponse};
use muster_api::session::WriteId;
use muster_api::users::{Access, KeyspaceKind};
use muster_store::model::{
    AccessError, Freshness, Keys, Lifetime, Operation, Origin, PageQuery, Put, ReadResult, Rejection, RetryId,
    Versioned, WriteError, Written,
};
use muster_store::trace;
use tokio::time::Instant;

use super::{Route, lease};
use crate::AppState;
use crate::audit;
use crate::gate::PrivilegeLevel;
use crate::http::condition::{self, PreconditionResult, ReadPreconditions};
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::{params, responses::*};
use crate::http::query::Query;
use crate::http::{authenticate, authorize, begin_long_wait, body, caller, idempotency, log_in_again, response};
use crate::limits::WaitPermit;
use crate::reservation::{Encoding, ResponseReservation};

const OCTETS: HeaderValue = HeaderValue::from_static("application/octet-stream");
const NOSNIFF: HeaderValue = HeaderValue::from_static("nosniff");
const SANDBOX: HeaderValue = HeaderValue::from_static("sandbox; default-src 'none'");
const CONTENT_TYPE_OPTIONS: HeaderName = header::X_CONTENT_TYPE_OPTIONS;

/// Read a key.
///
/// 404 carries the same `Muster-` headers as 200.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/kv/{key}", tag = "kv", operation_id = "getKey",
    params(
        ("wait" = Option<String>, Query,
            description = "A long poll: wait up to this long (1m at most) until the key differs from \
                `If-None-Match`. Without that header, wait until it exists."),
        params::KeyPath, params::Conditions, params::Freshness, params::Timeout, params::Revision, params::Time,
        params::WithTtl,
    ),
    responses(
        (status = 200,
            description = "The value, with the `Content-Type` of its write, or as `application/octet-stream`.",
            content((inline(Binary) = "application/octet-stream"), ("*/*")),
            headers(("ETag"), ("Muster-Create-Revision"), ("Muster-Revision"), ("Muster-Staleness-Ms"),
                ("Muster-Leader"), ("X-Content-Type-Options"), ("Content-Security-Policy"), ("Muster-Key-Version"),
                ("Muster-Lease"), ("Muster-Ttl-Ms"), ("Muster-Read-Revision"))),
        (status = 304, description = "`If-None-Match` names the current revision.",
            headers(("ETag"), ("Muster-Create-Revision"), ("Muster-Revision"), ("Muster-Staleness-Ms"),
                ("Muster-Leader"))),
        BadRequest, NotFound, Gone, ConditionFailed, TooLarge, Overloaded, Internal, Unavailable,
    ),
))]
pub(in crate::http) async fn get_key(
    app: &AppState,
    request: &HttpRequest,
    raw_key: &str,
) -> Result<HttpResponse, ApiError> {
    let key = Key::from_path(raw_key)?;
    let mut query = Query::parse(request.query_string())?;
    let (mut revision, time) = query.take_revision_or_time()?;
    let freshness = query.take_read_freshness(revision)?;
    let wait = query.take_wait_duration("wait")?;
    let with_ttl = query.take_bool("with_ttl")?;
    let timeout = query.take_timeout()?;
    query.reject_unknown_parameters()?;
    let conditions = condition::parse_read_preconditions(request.headers())?;
    let allow = || {
        let caller = caller(request);
        app.gate.check_login_token(&caller)?;
        app.gate.check_key_access(&caller, Access::Read, KeyspaceKind::Kv, || Keys::One(key.clone().into()))
    };
    authorize(app, request, allow).await?;
    if let Some(time) = time {
        revision = Some(Box::pin(app.keyspace.find_revision_at_time(time, timeout)).await?);
    }
    let mut reading = match (revision, wait) {
        (Some(_), Some(_)) => return Err(ApiError::bad_request("`wait` cannot be combined with `revision`")),
        (None, Some(wait)) => {
            let poll = long_poll_key(app, request, &key, &conditions, freshness, wait, timeout);
            Box::pin(async { app.gate.run_while_logged_in(&caller(request), allow, poll).await }).await??
        }
        (_, None) => {
            let _permit = acquire_revision_wait_permit(app, request, freshness)?;
            let reading = app.keyspace.get(key.as_bytes(), revision, freshness, timeout).await;
            reading.map_err(|error| ApiError::failed_read(app, freshness, error))?
        }
    };
    let mut ttl = None;
    if with_ttl {
        ttl = Box::pin(app.keyspace.fetch_key_ttl(key.as_bytes(), &mut reading, revision.is_none(), timeout)).await?;
    }
    allow()?;
    let current = reading.data.as_ref().map(|found| found.modify_revision);
    let mut response = match (conditions.evaluate(current), &reading.data) {
        (PreconditionResult::Failed, _) => ApiError::condition_failed(current).into_response(),
        (PreconditionResult::Passed | PreconditionResult::NotModified, None) => {
            ApiError::no_such_key("/kv", &key).into_response()
        }
        (PreconditionResult::NotModified, Some(found)) => {
            with_version_headers(HttpResponse::NotModified().finish(), found)
        }
        (PreconditionResult::Passed, Some(found)) => value_response(app, request, found)?,
    };
    if let Some(ttl) = ttl {
        response.headers_mut().insert(response::TTL_MS, (ttl.as_millis() as u64).into());
    }
    if let Some(revision) = revision {
        response.headers_mut().insert(response::READ_REVISION, revision.into());
    }
    response::set_freshness_headers(response.headers_mut(), &reading);
    Ok(response)
}

/// Reads a key as soon as it differs from the client's copy, or after `wait`. Without `If-None-Match`, it waits for the
/// key to exist.
async fn long_poll_key(
    app: &AppState,
    request: &HttpRequest,
    key: &Key,
    conditions: &ReadPreconditions,
    freshness: Freshness,
    wait: Duration,
    timeout: Duration,
) -> Result<ReadResult<Option<Versioned>>, ApiError> {
    let until = Instant::now() + wait;
    let _permit = begin_long_wait(app, request)?;
    // First catch up with the revision that the client already has. Otherwise a lagging node would report its older
    // value as a change.
    app.keyspace.catch_up_to_revision(conditions.newest_client_revision(), Instant::now() + timeout).await?;
    let mut is_over = false;
    loop {
        let reading = app.keyspace.get(key.as_bytes(), None, freshness, timeout).await;
        let reading = reading.map_err(|error| ApiError::failed_read(app, freshness, error))?;
        if is_over || !conditions.matches_client_copy(reading.data.as_ref().map(|found| found.modify_revision)) {
            return Ok(reading);
        }
        // Don't keep the value during the wait. Each poll may have its own copy.
        let revision = reading.revision;
        drop(reading);
        is_over = !app.keyspace.wait_for_key_change(key.clone().into(), revision, until, timeout).await?;
    }
}

/// Responds with a stored value. Values are untrusted, so a browser must neither sniff their type nor run them.
fn value_response(app: &AppState, request: &HttpRequest, found: &Versioned) -> Result<HttpResponse, ApiError> {
    let mut response =
        HttpResponse::Ok().body(app.response_budget.try_build_body(request.peer_addr(), found.value.clone())?);
    set_value_headers(response.headers_mut(), display_type(request, &found.value, found.content_type.as_deref()));
    Ok(with_version_headers(response, found))
}

/// Returns the content type for a response with `value`, which was written with the type `stored`. A browser that
/// navigates to a text value gets a type that it shows, instead of one that it would download.
pub(super) fn display_type<'a>(request: &HttpRequest, value: &[u8], stored: Option<&'a [u8]>) -> Option<&'a [u8]> {
    // Browsers send the second header only to secure origins.
    let is_navigation = request.headers().contains_key(header::UPGRADE_INSECURE_REQUESTS)
        || request.headers().get("sec-fetch-dest").is_some_and(|destination| destination == "document");
    let is_shown = |stored: &[u8]| stored.starts_with(b"application/json") || stored.starts_with(b"image/");
    if is_navigation && !stored.is_some_and(is_shown) && muster_api::kv::as_readable_text(value).is_some() {
        return Some(b"text/plain; charset=utf-8");
    }
    stored
}

/// Sets the headers for a value, including the `Content-Type` that it was written with.
pub(super) fn set_value_headers(headers: &mut HeaderMap, content_type: Option<&[u8]>) {
    let kept = content_type.and_then(|text| HeaderValue::from_bytes(text).ok());
    headers.insert(header::CONTENT_TYPE, kept.unwrap_or(OCTETS));
    headers.insert(CONTENT_TYPE_OPTIONS, NOSNIFF);
    headers.insert(header::CONTENT_SECURITY_POLICY, SANDBOX);
}

fn with_version_headers(mut response: HttpResponse, found: &Versioned) -> HttpResponse {
    response::set_version_headers(response.headers_mut(), found);
    response
}

/// Write a key.
#[cfg_attr(test, utoipa::path(
    method(put, post), path = "/kv/{key}", tag = "kv", operation_id = "putKey",
    params(
        ("ttl" = Option<String>, Query, description = "Delete the key this long after the write, such as 30s."),
        ("lease" = Option<String>, Query, description = "Delete the key when this lease ends."),
        ("keep_ttl" = Option<bool>, Query, description = "Keep the key's TTL or lease. The key must exist."),
        params::KeyPath, params::Conditions, params::Message, params::IdempotencyKey, params::Session, params::Timeout,
    ),
    request_body(
        description = "The value: any bytes. The node takes any `Content-Type`, and returns it to readers.",
        content((inline(Binary) = "application/octet-stream")),
    ),
    responses(
        (status = 200, body = PutResponse, description = "Written. The key had a value before.",
            headers(("ETag"), ("Muster-Revision"))),
        (status = 201, body = PutResponse, description = "Written. The key is new.",
            headers(("ETag"), ("Muster-Revision"))),
        BadRequest, NotFound, RequestTimeout, Conflict, ConditionFailed, TooLarge, UnsupportedEncoding, Overloaded,
        Internal, Unavailable, Timeout, DiskFull,
    ),
))]
pub(super) async fn put_key(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    raw_key: &str,
) -> Result<HttpResponse, ApiError> {
    let key = Key::from_path(raw_key)?;
    let mut query = Query::parse(request.query_string())?;
    let options = WriteOptions::take_from_query(&mut query)?;
    let lease = query.take_text("lease").map(|id| lease::parse_lease_id(&id)).transpose()?;
    let lifetime = match (lease::validate_lifetime(query.take_duration("ttl")?, lease)?, query.take_bool("keep_ttl")?) {
        (lifetime, false) => lifetime,
        (Lifetime::Unlimited, true) => Lifetime::Unchanged,
        (_, true) => return Err(ApiError::bad_request("`keep_ttl` cannot be combined with `ttl` or `lease`")),
    };
    query.reject_unknown_parameters()?;
    let condition = condition::parse_write_precondition(request.headers())?;
    let content_type = parse_content_type_header(request)?.map(Into::into);
    // The slow request log needs the key even if the body never arrives.
    trace::record_accessed_keys(|| Some((Access::Write, KeyspaceKind::Kv, Keys::One(key.clone().into()))));
    // Keep the body's memory reservation (`_share`) until the write completes, because the bytes stay in memory until
    // then.
    let (value, _share) = body::read_request_body(app, request, payload, app.limits.value_size).await?;
    let operation = Operation::Put(Put { content_type, lifetime, ..Put::new(key.clone(), value) }, condition);
    let Written { revision, existed } = authorize_and_write(app, request, operation, options).await?;
    let created = existed == 0;
    let status = if created { StatusCode::CREATED } else { StatusCode::OK };
    let mut response = response::json(status, &PutResponse { key, revision, created });
    response.headers_mut().insert(header::ETAG, response::etag(revision));
    response::set_revision_header(response.headers_mut(), revision);
    Ok(response)
}

pub(super) fn parse_content_type_header(request: &HttpRequest) -> Result<Option<String>, ApiError> {
    request.headers().get(header::CONTENT_TYPE).map(|given| validate_content_type(given.as_bytes())).transpose()
}

pub(super) fn validate_content_type(given: &[u8]) -> Result<String, ApiError> {
    muster_api::kv::checked_content_type(given).map_err(|error| ApiError::bad_request(error.to_string()))
}

/// Delete a key.
#[cfg_attr(test, utoipa::path(
    delete, path = "/kv/{key}", tag = "kv", operation_id = "deleteKey",
    params(params::KeyPath, params::Conditions, params::Message, params::IdempotencyKey, params::Session, params::Timeout),
    responses(
        (status = 200, body = DeleteResponse, description = "Deleted, or absent already.",
         headers(("Muster-Revision"))),
        BadRequest, Conflict, ConditionFailed, TooLarge, Overloaded, Internal, Unavailable, Timeout, DiskFull,
    ),
))]
pub(super) async fn delete_key(app: &AppState, request: &HttpRequest, raw_key: &str) -> Result<HttpResponse, ApiError> {
    let key = Key::from_path(raw_key)?;
    let mut query = Query::parse(request.query_string())?;
    let options = WriteOptions::take_from_query(&mut query)?;
    query.reject_unknown_parameters()?;
    let condition = condition::parse_write_precondition(request.headers())?;
    let operation = Operation::Delete(key.clone().into(), condition);
    let Written { revision, existed } = authorize_and_write(app, request, operation, options).await?;
    let mut response = response::json(StatusCode::OK, &DeleteResponse { key, revision, existed: existed > 0 });
    response::set_revision_header(response.headers_mut(), revision);
    Ok(response)
}

/// List keys.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/kv", tag = "kv", operation_id = "listKeys",
    params(
        ("delimiter" = Option<String>, Query,
            description = "List one level: keys that contain this text after `prefix` are replaced by their common \
                prefix in `prefixes`. For `limit` and `start_after`, a common prefix counts as a key."),
        params::Freshness, params::Timeout, params::Revision, params::Time, params::Listing, params::WithTtl,
    ),
    responses(
        (status = 200, body = muster_api::kv::Page,
            description = "One page of keys in byte order, all read at one revision.",
            headers(("Muster-Revision"), ("Muster-Staleness-Ms"), ("Muster-Leader"), ("Muster-Oldest-Revision"))),
        BadRequest, Gone, Overloaded, Internal, Unavailable,
    ),
))]
pub(super) async fn list_keys(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let keys_only = query.take_bool("keys_only")?;
    let with_ttl = query.take_bool("with_ttl")?;
    let delimiter = query.take_key("delimiter")?;
    let (revision, time) = query.take_revision_or_time()?;
    let mut wanted = PageQuery {
        keys: Keys::Prefix(query.take_key("prefix")?.unwrap_or_default().into()),
        start_after: query.take_key("start_after")?.map(Into::into),
        limit: query.take_page_limit()?,
        keys_only,
        revision,
    };
    let freshness = query.take_read_freshness(revision)?;
    let timeout = query.take_timeout()?;
    query.reject_unknown_parameters()?;
    let keys = wanted.keys.clone();
    let allow = || app.gate.check_token_and_read_access(&caller(request), &keys);
    authorize(app, request, allow).await?;
    if let Some(time) = time {
        wanted.revision = Some(app.keyspace.find_revision_at_time(time, timeout).await?);
    }
    let permit = acquire_revision_wait_permit(app, request, freshness)?;
    let reservation = ResponseReservation::new(app, request.peer_addr(), Encoding::Json);
    let reading = match delimiter.clone() {
        Some(delimiter) => {
            reservation.scope(app.keyspace.list_level(wanted, delimiter.into(), freshness, timeout)).await
        }
        None => reservation.scope(app.keyspace.list(wanted, freshness, timeout)).await,
    };
    let reading = reading.map_err(|error| ApiError::failed_read(app, freshness, error))?;
    drop(permit);
    let mut page = response::to_api_page(&reading.data, keys_only);
    if with_ttl {
        Box::pin(add_ttls(app, &mut page.items, timeout)).await?;
    }
    allow()?;
    page.prefixes = delimiter.map(|_| reading.data.prefixes.iter().cloned().map(Key::from).collect());
    let mut response = response::reserved_json(&page, &reservation)?;
    response::set_freshness_headers(response.headers_mut(), &reading);
    let oldest = app.keyspace.history_range().oldest_readable_revision();
    response.headers_mut().insert(response::OLDEST_REVISION, oldest.into());
    Ok(response)
}

/// Sets the remaining time of each item that has a lease.
async fn add_ttls(app: &AppState, items: &mut [Item], timeout: Duration) -> Result<(), ApiError> {
    let leases = items.iter().filter_map(|item| item.lease).collect();
    let times = app.keyspace.fetch_lease_times(leases, Instant::now() + timeout).await?;
    for item in items {
        item.ttl_ms = item.lease.map(|id| times.get(&id).map_or(0, |time| time.remaining.as_millis() as u64));
    }
    Ok(())
}

/// Returns a wait permit if the read must wait for a revision that this node does not have yet. Such a read may wait
/// for a minute, and the permit excludes it from the limit on in-flight requests.
pub(super) fn acquire_revision_wait_permit<'a>(
    app: &'a AppState,
    request: &HttpRequest,
    freshness: Freshness,
) -> Result<Option<WaitPermit<'a>>, ApiError> {
    match freshness.min_revision {
        Some(revision) if revision > app.keyspace.revision() => Ok(Some(begin_long_wait(app, request)?)),
        _ => Ok(None),
    }
}

/// Delete every key with a prefix.
#[cfg_attr(test, utoipa::path(
    delete, path = "/kv", tag = "kv", operation_id = "deletePrefix",
    params(params::Message, params::IdempotencyKey, params::Session, params::Timeout, params::PrefixDelete),
    responses(
        (status = 200, body = DeletePrefixResponse, description = "Deleted.", headers(("Muster-Revision"))),
        BadRequest, Conflict, Overloaded, Internal, Unavailable, Timeout, DiskFull,
    ),
))]
pub(super) async fn delete_prefix(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let prefix = query.take_key("prefix")?.unwrap_or_default();
    let all = query.take_bool("all")?;
    let options = WriteOptions::take_from_query(&mut query)?;
    query.reject_unknown_parameters()?;
    for header in [header::IF_MATCH, header::IF_NONE_MATCH] {
        if request.headers().contains_key(&header) {
            return Err(ApiError::bad_request(format!("{header} cannot be used when deleting a prefix")));
        }
    }
    let operation = Operation::DeletePrefix(validate_delete_prefix(prefix.clone(), all)?);
    let Written { revision, existed } = authorize_and_write(app, request, operation, options).await?;
    if existed > 0 {
        audit::log_prefix_deletion(&caller(request), &prefix, revision, existed);
    }
    let mut response = response::json(StatusCode::OK, &DeletePrefixResponse { revision, deleted: existed });
    response::set_revision_header(response.headers_mut(), revision);
    Ok(response)
}

/// Validates the prefix of a delete. An empty prefix would delete every key, so it requires `all`.
pub(super) fn validate_delete_prefix(prefix: Key, all: bool) -> Result<bytes::Bytes, ApiError> {
    if prefix.as_bytes().is_empty() && !all {
        let message = "an empty prefix deletes every key; add all=true if you mean that. Nothing was deleted";
        return Err(ApiError::bad_request(message));
    }
    Ok(prefix.into())
}

/// The query parameters common to all writes.
pub(super) struct WriteOptions {
    pub(super) timeout: Duration,
    session: Option<WriteId>,
    message: Option<Arc<str>>,
}

impl WriteOptions {
    /// Parses the options of a write of keys.
    pub(super) fn take_from_query(query: &mut Query<'_>) -> Result<Self, ApiError> {
        Ok(Self { message: query.take_message()?, ..Self::take_without_message(query)? })
    }

    fn take_without_message(query: &mut Query<'_>) -> Result<Self, ApiError> {
        Ok(Self { timeout: query.take_timeout()?, session: idempotency::take_session_write_id(query)?, message: None })
    }

    /// Parses the options of a request for a lease, which takes no other parameters.
    pub(super) fn from_request(request: &HttpRequest) -> Result<Self, ApiError> {
        let mut query = Query::parse(request.query_string())?;
        let options = Self::take_without_message(&mut query)?;
        query.reject_unknown_parameters()?;
        Ok(options)
    }

    /// Checks that the client may run `operation`, and calls `send` with the write's origin. The inner result is that of
    /// `send`.
    pub(super) async fn authorize_and_send<T, F: Future<Output = Result<T, WriteError>>>(
        &self,
        app: &AppState,
        request: &HttpRequest,
        operation: &Operation,
        send: impl Fn(Origin) -> F,
    ) -> Result<Result<T, WriteError>, ApiError> {
        authorize(app, request, || app.gate.check_operation_access(&caller(request), operation)).await?;
        let result = send(self.build_origin(request, operation)?).await;
        let Err(WriteError::Rejected(Rejection::Denied(AccessError::Anonymous | AccessError::Unproven))) = result
        else {
            return Ok(result);
        };

        // The login has ended before the write was applied. The client cannot just retry, because replicas remember the
        // denial under its retry id. So a retry gets here too, although its login is valid.
        let denied_id = self.build_origin(request, operation)?.mark;
        let is_logged_in = Box::pin(log_in_again(app, request)).await
            || app.gate.check_privilege(&caller(request), PrivilegeLevel::User).is_ok();
        if !is_logged_in {
            return Ok(result);
        }
        // An idempotency key changes if the client was anonymous. Its retries will have the new one, so that must stay.
        let origin = self.build_origin(request, operation)?;
        let origin = if origin.mark == denied_id { origin.for_second_attempt("login") } else { origin };
        Ok(Box::pin(send(origin)).await)
    }

    /// Returns the write's author, and the identifier by which retries of the write are recognized.
    fn build_origin(&self, request: &HttpRequest, operation: &Operation) -> Result<Origin, ApiError> {
        let mut mark = idempotency::build_retry_id(request.headers(), self.session, operation)?;
        let author = caller(request).author;
        if let Some(RetryId::Key(mark)) = &mut mark
            && let Some(user) = author.name()
        {
            // Prefix the idempotency key with the user name, so that different users' idempotency keys cannot collide.
            // Clients cannot forge the prefix, because the header cannot contain `\u{2}`.
            mark.key = format!("\u{2}{user}\u{2}{}", mark.key);
        }
        Ok(Origin { author, mark, message: self.message.clone() })
    }
}

pub(super) async fn authorize_and_write(
    app: &AppState,
    request: &HttpRequest,
    operation: Operation,
    options: WriteOptions,
) -> Result<Written, ApiError> {
    // If the node has lost contact with the leader, its copy of the users and roles may be outdated. Wait for a leader,
    // and then authenticate the client again.
    if !app.keyspace.is_auth_data_current() {
        Box::pin(app.keyspace.wait_for_current_auth_data(options.timeout)).await?;
        if let Some((route, _)) = Route::match_path(request.uri().path()) {
            Box::pin(authenticate(app, request, route)).await?;
        }
    }
    let send = |origin| app.keyspace.write(operation.clone(), origin, options.timeout);
    options.authorize_and_send(app, request, &operation, send).await?.map_err(|error| match error {
        // Report this node's revision, so that the client can pass it as `min_revision` when it reads the key again.
        // The revision is recent enough, because this node has already applied the failed write. `ETag` cannot serve
        // this purpose, because a deleted key has no `ETag`.
        WriteError::ConditionFailed { .. } => ApiError::from(error).at_revision(app.keyspace.revision_for_response()),
        error => error.into(),
    })
}
