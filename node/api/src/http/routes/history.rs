//! The history: `/history`, `/history/{key}`, `/revision`, `/compact` and `/retention/pause`.

use std::time::Duration;

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use muster_api::cluster::Revision;
use muster_api::kv::{CompactRequest, CompactResponse, PauseRetentionRequest, RETENTION_PAUSE};
use muster_api::quantity::Span;
use muster_api::time::Time;
use muster_api::users::{Access, KeyspaceKind};
use muster_api::watch::{Event, History, PrefixHistory};
use muster_api::{ErrorCode, Key};
use muster_store::model::kv::keys::KeySet;
use muster_store::model::{Keys, ReadError, Rejection, Write, WriteError};
use muster_store::state::{Change, ChangeCursor, ChangeList, ChangeQuery, Reader};
use tokio::time::Instant;

use super::kv::acquire_revision_wait_permit;
use super::versions::read_after_write;
use crate::AppState;
use crate::audit::Action;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::{params, responses::*};
use crate::http::query::{Query, invalid_parameter};
use crate::http::{authorize, body, caller, response};
use crate::reservation::{Encoding, ResponseReservation};

/// List the changes of a key.
///
/// Where the history ends, the key's kept versions continue. The first change is the key's state at `revision` or
/// `time`. If there is no change, the key was absent then. If that state is unknown, the call fails.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/history/{key}", tag = "kv", operation_id = "getHistory",
    params(
        ("limit" = Option<u64>, Query, minimum = 1, maximum = 1000, description = "1 to 1,000 changes."),
        params::KeyPath, params::Freshness, params::Timeout, params::Revision, params::Time,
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
    let (mut revision, time) = query.take_revision_or_time()?;
    let limit = query.take_page_limit()?;
    let freshness = query.take_read_freshness(revision)?;
    let timeout = query.take_timeout()?;
    query.reject_unknown_parameters()?;
    let allow = || app.gate.check_token_and_read_access(&caller(request), &Keys::One(key.clone()));
    authorize(app, request, allow).await?;
    if let Some(time) = time {
        revision = Some(app.keyspace.find_key_revision_at_time(key.clone(), time, timeout).await?);
    }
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
///
/// Where the history ends, the kept versions continue. The response then has `kept_only_before`: before that revision,
/// it lacks all other keys, and the changes that a rule has trimmed. It has `filtered` if it leaves out keys that the
/// user may not read.
///
/// With `revision`, the call lists what is needed to undo that revision: the user must be allowed to read the whole
/// prefix, and an event lacks `previous` only if it has created its key. If a kept key is unknown at or just before that
/// revision, the call fails with 410, and the message names the key. Beyond the history, it also fails with 410 unless
/// rules cover the whole prefix.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/history", tag = "kv", operation_id = "getPrefixHistory",
    params(
        ("prefix" = Option<String>, Query, description = "The keys with this prefix. The default is all keys."),
        ("since" = Option<String>, Query,
            description = "Only the changes from this time on: an age such as `1h`, or a time such as `2026-12-29T09:30:00Z`. \
                This leaves out changes without a time, which had left the history before their rule was set."),
        ("revision" = Option<u64>, Query, description = "Only the changes of this revision. Excludes `since`."),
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
        |text: &str| ChangeCursor::parse(text).ok_or_else(|| invalid_parameter("before", text, "use a page's `next`"));
    let before = query.take_text("before").as_deref().map(parse).transpose()?;
    let limit = query.take_page_limit()?;
    let with_previous = query.take_bool("previous")?;
    let (revision, since) = (query.take_number("revision")?, query.take_time("since")?);
    let freshness = query.take_read_freshness(before.as_ref().map(ChangeCursor::revision).or(revision))?;
    let timeout = query.take_timeout()?;
    query.reject_unknown_parameters()?;
    if revision.is_some_and(|revision| since.is_some() || before.as_ref().is_some_and(|it| it.revision() != revision)) {
        return Err(ApiError::bad_request(
            "`revision` cannot be combined with `since`, or a `before` of another revision",
        ));
    }
    let since = since.map(|time| app.keyspace.resolve_time(time)).transpose()?;
    let find_visible = || {
        let visible = app.gate.readable_keys(&caller(request), KeyspaceKind::Kv)?.intersect(&keys);
        // An undo must not miss a part of its revision.
        if visible.is_empty() || revision.is_some() {
            app.gate.check_read_access(&caller(request), &keys)?;
        }
        app.gate.check_login_token(&caller(request)).map(|()| visible)
    };
    authorize(app, request, || find_visible().map(drop)).await?;
    let visible = find_visible()?;
    let permit = acquire_revision_wait_permit(app, request, freshness)?;
    let reservation = ResponseReservation::new(app, request.peer_addr(), Encoding::Json);
    let now = app.keyspace.resolve_time(Time::Ago(Span(Duration::ZERO)))?;
    let wanted = ChangeQuery {
        keys: keys.clone(),
        visible: visible.clone(),
        before,
        since,
        now,
        revision,
        limit,
        with_previous,
    };
    let reading = reservation.scope(app.keyspace.list_changes(wanted, freshness, timeout)).await;
    let reading = reading.map_err(|error| match error {
        // No `oldest_revision`, because another key may be known further back.
        ReadError::UnknownVersion { .. } => ApiError::new(ErrorCode::Compacted, error.to_string()),
        error => ApiError::failed_read(app, freshness, error),
    })?;
    drop(permit);
    if find_visible()? != visible {
        return Err(ReadError::NotReady("the permissions changed during the request; try again".to_owned()).into());
    }
    let ChangeList { changes, next, kept_only_before } = &reading.data;
    let page = PrefixHistory {
        events: to_api_events(changes),
        next: next.as_ref().map(ToString::to_string),
        kept_only_before: *kept_only_before,
        filtered: visible != KeySet::union_of([&keys]),
    };
    let mut response = response::reserved_json(&page, &reservation)?;
    response::set_freshness_headers(response.headers_mut(), &reading);
    Ok(response)
}

fn to_api_events(changes: &[Change]) -> Vec<Event> {
    let mut events = Vec::with_capacity(changes.len());
    // Formatting a time costs about as much as reading a change, so do it once for each second.
    for changes in changes.chunk_by(|one, other| one.attribution.time == other.attribution.time) {
        let time = changes[0].attribution.time.map(|second| Time::At(second).to_string());
        events.extend(changes.iter().map(|change| Event {
            expired: change.attribution.author.as_deref() == Some(Write::EXPIRY_LABEL),
            author: change.attribution.author.clone(),
            message: change.attribution.message.clone(),
            time: time.clone(),
            ..response::to_api_event(&change.key, change.revision, change.current.as_ref(), change.previous.as_ref())
        }));
    }
    events
}

/// Drop the history before a revision.
///
/// Kept versions stay readable until `POST /versions/purge`.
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
    let kept_prefixes = read_after_write(app, Reader::keep_rules).await?.0.into_keys().map(Key::from).collect();
    Ok(response::ok_json(&CompactResponse { oldest_revision, kept_prefixes }))
}

/// Find the latest revision, or the revision at a time.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/revision", tag = "kv", operation_id = "getRevision",
    params(params::Time, params::Timeout),
    responses((status = 200, body = Revision, description = "The revision."), BadRequest, Overloaded, Unavailable),
))]
pub(super) async fn get_revision(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let time = query.take_time("time")?;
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
