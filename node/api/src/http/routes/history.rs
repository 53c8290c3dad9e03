//! The history: `/history`, `/history/{key}`, `/revision`, `/compact` and `/retention/pause`.

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use muster_api::Key;
use muster_api::cluster::Revision;
use muster_api::kv::{CompactRequest, CompactResponse, PauseRetentionRequest, RETENTION_PAUSE};
use muster_api::time::Time;
use muster_api::users::{Access, KeyspaceKind};
use muster_api::watch::{Event, History, PrefixHistory};
use muster_store::model::{Cursor, Keys, Rejection, Write, WriteError};
use muster_store::state::{Change, ChangeQuery};
use tokio::time::Instant;

use super::kv::acquire_revision_wait_permit;
use crate::AppState;
use crate::audit::Action;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::{params, responses::*};
use crate::http::query::{Query, invalid_parameter};
use crate::http::{authorize, body, caller, response};
use crate::reservation::{Encoding, ResponseReservation};

/// List the changes of a key.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/history/{key}", tag = "kv", operation_id = "getHistory",
    params(
        ("limit" = Option<u64>, Query, minimum = 1, maximum = 1000, description = "1 to 1,000 changes."),
        params::KeyPath, params::Freshness, params::Timeout, params::Revision,
    ),
    responses(
        (status = 200, body = History, description = "The changes, newest first."),
        BadRequest, Gone, TooLarge, Overloaded, Unavailable,
    ),
))]
pub(super) async fn get_key_history(
    app: &AppState,
    request: &HttpRequest,
    raw_key: &str,
) -> Result<HttpResponse, ApiError> {
    let key: bytes::Bytes = Key::from_path(raw_key)?.into();
    let mut query = Query::parse(request.query_string())?;
    let revision = query.take_number("revision")?;
    let limit = query.take_page_limit()?;
    let freshness = query.take_read_freshness(revision)?;
    let timeout = query.take_timeout()?;
    query.reject_unknown_parameters()?;
    let allow = || app.gate.check_token_and_read_access(&caller(request), &Keys::One(key.clone()));
    authorize(app, request, allow).await?;
    let permit = acquire_revision_wait_permit(app, request, freshness)?;
    let reservation = ResponseReservation::new(app, request.peer_addr(), Encoding::Json);
    let reading = reservation
        .scope(app.keyspace.list_key_versions(key.clone(), revision, limit, freshness, timeout))
        .await
        .map_err(|error| ApiError::failed_read(app, freshness, error))?;
    drop(permit);
    allow()?;
    let (changes, more) = &reading.data;
    let next = if *more { changes.last().map(|last| last.revision - 1) } else { None };
    let mut response = response::reserved_json(&History { events: to_api_events(changes), next }, &reservation)?;
    response::set_freshness_headers(response.headers_mut(), &reading);
    Ok(response)
}

/// List the changes of the keys with a prefix.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/history", tag = "kv", operation_id = "getPrefixHistory",
    params(
        ("prefix" = Option<String>, Query, description = "The keys with this prefix. The default is all keys."),
        ("before" = Option<String>, Query, description = "The `next` of the previous page."),
        ("limit" = Option<u64>, Query, minimum = 1, maximum = 1000, description = "1 to 1,000 changes."),
        ("previous" = Option<bool>, Query, description = "Include the key before each change."),
        params::Freshness, params::Timeout,
    ),
    responses(
        (status = 200, body = PrefixHistory,
            description = "The changes, newest first. Continue until `next` is `null`, even after an empty page."),
        BadRequest, Gone, TooLarge, Overloaded, Unavailable,
    ),
))]
pub(super) async fn get_prefix_history(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let keys = Keys::Prefix(query.take_key("prefix")?.unwrap_or_default().into());
    let parse =
        |text: &str| Cursor::parse(text).ok_or_else(|| invalid_parameter("before", text, "use a page's `next`"));
    let before = query.take_text("before").as_deref().map(parse).transpose()?;
    let limit = query.take_page_limit()?;
    let with_previous = query.take_bool("previous")?;
    let freshness = query.take_read_freshness(before.map(|before| before.revision))?;
    let timeout = query.take_timeout()?;
    query.reject_unknown_parameters()?;
    let allow = || app.gate.check_token_and_read_access(&caller(request), &keys);
    authorize(app, request, allow).await?;
    let permit = acquire_revision_wait_permit(app, request, freshness)?;
    let reservation = ResponseReservation::new(app, request.peer_addr(), Encoding::Json);
    let wanted = ChangeQuery { keys: keys.clone(), before, limit, with_previous };
    let reading = reservation.scope(app.keyspace.list_changes(wanted, freshness, timeout)).await;
    let reading = reading.map_err(|error| ApiError::failed_read(app, freshness, error))?;
    drop(permit);
    allow()?;
    let (changes, next) = &reading.data;
    let page = PrefixHistory {
        events: to_api_events(changes),
        next: next.map(|next| next.to_string()),
        kept_only_before: None,
        filtered: false,
    };
    let mut response = response::reserved_json(&page, &reservation)?;
    response::set_freshness_headers(response.headers_mut(), &reading);
    Ok(response)
}

fn to_api_events(changes: &[Change]) -> Vec<Event> {
    let mut events = Vec::with_capacity(changes.len());
    // Formatting a time costs about as much as reading a change, so do it once for each second.
    for changes in changes.chunk_by(|one, other| one.time == other.time) {
        let time = changes[0].time.map(|second| Time::At(second).to_string());
        events.extend(changes.iter().map(|change| Event {
            expired: change.author.as_deref() == Some(Write::EXPIRY_LABEL),
            author: change.author.clone(),
            time: time.clone(),
            ..response::to_api_event(&change.key, change.revision, change.current.as_ref(), change.previous.as_ref())
        }));
    }
    events
}

/// Drop the history before a revision.
#[cfg_attr(test, utoipa::path(
    post, path = "/compact", tag = "kv", operation_id = "compact",
    params(params::Timeout),
    request_body = CompactRequest,
    responses(
        (status = 200, body = CompactResponse, description = "Compacted."),
        BadRequest, Overloaded, Unavailable, Timeout,
    ),
))]
pub(super) async fn compact_history(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let timeout = Query::parse_timeout_only(request)?;
    let (CompactRequest { revision }, _share) =
        body::read_json(app, request, payload, body::MAX_SMALL_JSON_BYTES).await?;
    let caller = caller(request);
    let compacted = app.keyspace.compact(revision, &caller.author, timeout);
    let oldest_revision = match caller.audit(Action::Compact(revision), compacted).await {
        Ok(()) => revision,
        Err(WriteError::Rejected(Rejection::Compacted { oldest })) => oldest,
        Err(error) => return Err(error.into()),
    };
    Ok(response::ok_json(&CompactResponse { oldest_revision, kept_prefixes: Vec::new() }))
}

/// Find the latest revision, or the revision at a time.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/revision", tag = "kv", operation_id = "getRevision",
    params(params::Time, params::Timeout),
    responses((status = 200, body = Revision, description = "The revision."), BadRequest, Overloaded, Unavailable),
))]
pub(super) async fn get_revision(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let time = query.take_time()?;
    let timeout = query.take_timeout()?;
    query.reject_unknown_parameters()?;
    let revision = match time {
        Some(time) => app.keyspace.find_revision_at_time(time, timeout).await?,
        None => app.keyspace.ensure_linearizable(Instant::now() + timeout).await.map(|()| app.keyspace.revision())?,
    };
    Ok(response::ok_json(&Revision { revision }))
}

/// Pause history retention for an hour.
///
/// During the pause, old revisions are not compacted because of their age, and the history may grow to four times its
/// size limit. Explicit compactions still apply. `muster revert` uses this call.
#[cfg_attr(test, utoipa::path(
    post, path = "/retention/pause", tag = "kv", operation_id = "pauseRetention",
    params(params::Timeout),
    request_body = PauseRetentionRequest,
    responses((status = 204, description = "Paused."), BadRequest, Overloaded, Unavailable, Timeout),
))]
pub(super) async fn pause_retention(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let timeout = Query::parse_timeout_only(request)?;
    let (PauseRetentionRequest { prefix }, _share) =
        body::read_json(app, request, payload, body::MAX_SMALL_JSON_BYTES).await?;
    let caller = caller(request);
    let keys = || Keys::Prefix(prefix.clone().into());
    authorize(app, request, || app.gate.check_key_access(&caller, Access::ReadWrite, KeyspaceKind::Kv, keys)).await?;
    let paused = app.keyspace.pause_retention(RETENTION_PAUSE, timeout);
    caller.audit(Action::PauseRetention(&prefix), paused).await?;
    Ok(HttpResponse::NoContent().finish())
}
