//! The history: `/history/{key}`, `/revision`, `/compact` and `/retention/pause`.

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use muster_api::Key;
use muster_api::cluster::Revision;
use muster_api::kv::{Compact, Compacted, PauseRetention, RETENTION_PAUSE};
use muster_api::users::{Access, Space};
use muster_api::watch::{Event, History};
use tokio::time::Instant;

use super::error::ApiError;
use super::kv::wait_permit;
#[cfg(test)]
use super::openapi::{params, responses::*};
use super::query::Query;
use super::{answer, body, caller};
use crate::api::AppState;
use crate::model::{Keys, Rejection, WriteError};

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
pub(super) async fn get(app: &AppState, request: &HttpRequest, raw_key: &str) -> Result<HttpResponse, ApiError> {
    let key: bytes::Bytes = Key::from_path(raw_key)?.into();
    let mut query = Query::parse(request.query_string())?;
    let revision = query.number("revision")?;
    let limit = query.page()?;
    let freshness = query.freshness()?;
    let timeout = query.timeout()?;
    query.finish()?;
    let allow = || app.gate.allow_read(&caller(request), &Keys::One(key.clone()));
    allow()?;
    let permit = wait_permit(app, request, freshness)?;
    let reading = app.keyspace.versions(key.clone(), revision, limit, freshness, timeout).await?;
    drop(permit);
    allow()?;
    let (versions, more) = &reading.data;
    let events = versions.iter().map(|((revision, found), time)| Event {
        time: time.map(|time| time.to_string()),
        ..answer::event(&key, *revision, found.as_ref(), None)
    });
    let next = versions.last().filter(|_| *more).map(|((revision, _), _)| revision - 1);
    let mut response = answer::ok(&History { events: events.collect(), next });
    answer::quality(response.headers_mut(), &reading);
    Ok(answer::counted(response, request, &app.outgoing)?)
}

/// Drop the history before a revision.
#[cfg_attr(test, utoipa::path(
    post, path = "/compact", tag = "kv", operation_id = "compact",
    params(params::Timeout),
    request_body = Compact,
    responses(
        (status = 200, body = Compacted, description = "Compacted."),
        BadRequest, Overloaded, Unavailable, Timeout,
    ),
))]
pub(super) async fn compact(app: &AppState, request: &HttpRequest, payload: Payload) -> Result<HttpResponse, ApiError> {
    let timeout = Query::only_timeout(request)?;
    let (Compact { revision }, _share) = body::json(app, request, payload, body::SHORT).await?;
    let caller = caller(request);
    let compacted = app.keyspace.compact(revision, &caller.author, timeout);
    let oldest_revision = match caller.audit(format!("compact the history before revision {revision}"), compacted).await
    {
        Ok(()) => revision,
        Err(WriteError::Rejected(Rejection::Compacted { oldest })) => oldest,
        Err(error) => return Err(error.into()),
    };
    Ok(answer::ok(&Compacted { oldest_revision }))
}

/// Find the latest revision, or the revision at a time.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/revision", tag = "kv", operation_id = "getRevision",
    params(params::Time, params::Timeout),
    responses((status = 200, body = Revision, description = "The revision."), BadRequest, Overloaded, Unavailable),
))]
pub(super) async fn revision(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let time = query.time()?;
    let timeout = query.timeout()?;
    query.finish()?;
    let revision = match time {
        Some(time) => app.keyspace.revision_at(time, timeout).await?,
        None => app.keyspace.linearize(Instant::now() + timeout).await.map(|()| app.keyspace.revision())?,
    };
    Ok(answer::ok(&Revision { revision }))
}

/// Let the history grow for the next hour.
///
/// Meanwhile, the history may grow to four times its size, and explicit compactions still apply.
/// `muster revert` uses this call.
#[cfg_attr(test, utoipa::path(
    post, path = "/retention/pause", tag = "kv", operation_id = "pauseRetention",
    params(params::Timeout),
    request_body = PauseRetention,
    responses((status = 204, description = "Paused."), BadRequest, Overloaded, Unavailable, Timeout),
))]
pub(super) async fn pause(app: &AppState, request: &HttpRequest, payload: Payload) -> Result<HttpResponse, ApiError> {
    let timeout = Query::only_timeout(request)?;
    let (PauseRetention { prefix }, _share) = body::json(app, request, payload, body::SHORT).await?;
    let caller = caller(request);
    app.gate.allow_keys(&caller, Access::ReadWrite, Space::Kv, || Keys::Prefix(prefix.clone().into()))?;
    let paused = app.keyspace.pause_retention(RETENTION_PAUSE, timeout);
    caller.audit(format!("keep the history for a revert of {prefix:?}"), paused).await?;
    Ok(HttpResponse::NoContent().finish())
}
