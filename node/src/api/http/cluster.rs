//! The calls below `/cluster` that change it, and `/backup`.

use std::sync::Arc;
use std::time::Duration;

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use futures_util::StreamExt;
use muster_api::cluster::{ConfigValue, Revision, Transfer};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::error::ApiError;
use super::query::Query;
use super::{answer, body, caller};
use crate::api::AppState;
use crate::api::gate::{Denial, Level};

/// 2^52: JavaScript and Lua hold revisions in floating-point numbers, which are exact up to twice that.
const MAX_REVISION: u64 = 1 << 52;

/// `PUT /cluster/config/{name}`.
pub(super) async fn set_config(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    name: &str,
) -> Result<HttpResponse, ApiError> {
    let (timeout, wanted): (_, ConfigValue) = arguments(app, request, payload, &["value"]).await?;
    let caller = caller(request);
    let set = app.admin.set_config(name, &wanted.value, &caller.author, timeout);
    Ok(answer::ok(&caller.audit(format!("set {name:.64} to {:?}", wanted.value), set).await?))
}

/// `POST /cluster/leader/transfer`.
pub(super) async fn transfer(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let (timeout, wanted): (_, Transfer) = arguments(app, request, payload, &["to"]).await?;
    let caller = caller(request);
    let moved = app.admin.transfer(wanted.to, &caller.author, timeout);
    let to = wanted.to.map_or("any voter".to_owned(), Into::into);
    Ok(answer::ok(&caller.audit(format!("transfer the leadership to {to}"), moved).await?))
}

/// `POST /cluster/revision`.
pub(super) async fn skip(app: &AppState, request: &HttpRequest, payload: Payload) -> Result<HttpResponse, ApiError> {
    let (timeout, Revision { revision }) = arguments(app, request, payload, &["revision"]).await?;
    if revision > MAX_REVISION {
        return Err(ApiError::bad_request(format!("invalid `revision` {revision}: the maximum is {MAX_REVISION}")));
    }
    let caller = caller(request);
    let skipped = app.keyspace.skip_to(revision, &caller.author, timeout);
    Ok(answer::ok(&Revision { revision: caller.audit(format!("raise the revision to {revision}"), skipped).await? }))
}

/// `GET /backup`. If it fails after its head, the connection breaks, and the file has no checksum.
pub(super) async fn backup(app: &Arc<AppState>, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let caller = caller(request);
    let begun = app.admin.backup(Query::only_timeout(request)?);
    let (revision, pieces) = caller.audit("make a backup", begun).await?;
    app.gate.allow(&caller, Level::Root)?;
    let app = app.clone();
    let pieces = pieces.map(move |piece| {
        app.gate.allow(&caller, Level::Root)?;
        piece.map_err(Denial::Read)
    });
    let mut response = HttpResponse::Ok().content_type("application/octet-stream").streaming(pieces);
    answer::revision(response.headers_mut(), revision);
    Ok(response)
}

/// `POST /cluster/members/{id}/leave`, for a member that `is_live`, and `POST /cluster/members/{id}/remove`.
pub(super) async fn remove(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    id: &str,
    is_live: bool,
) -> Result<HttpResponse, ApiError> {
    #[derive(serde::Deserialize)]
    struct Nothing {}
    let id = member(id)?;
    let (timeout, Nothing {}) = arguments(app, request, payload, &[]).await?;
    let caller = caller(request);
    let removed = app.admin.remove(id, is_live, &caller.author, timeout);
    caller.audit(format!("remove the member {id}"), removed).await?;
    Ok(answer::ok(&app.admin.members()))
}

/// The timeout and the body of a call that changes something.
pub(super) async fn arguments<T: DeserializeOwned>(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    known: &[&str],
) -> Result<(Duration, T), ApiError> {
    let timeout = Query::only_timeout(request)?;
    Ok((timeout, json(app, request, payload, known).await?))
}

pub(super) fn member(raw: &str) -> Result<Uuid, ApiError> {
    let shown: String = raw.chars().take(64).collect();
    raw.parse().map_err(|_| {
        ApiError::bad_request(format!("`{shown}` is not the id of a member; /cluster/members lists the ids"))
    })
}

/// Reads a JSON body; an empty one is `{}`. Unknown fields are refused, so that `{"too": id}` does not mean "any
/// member".
async fn json<T: DeserializeOwned>(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    known: &[&str],
) -> Result<T, ApiError> {
    let (object, _share): (serde_json::Map<String, serde_json::Value>, _) =
        body::json(app, request, payload, body::SHORT).await?;
    if let Some(unknown) = object.keys().find(|name| !known.contains(&name.as_str())) {
        let shown: String = unknown.chars().take(64).collect();
        return Err(ApiError::bad_request(format!("the body of this call has no field `{shown}`")));
    }
    serde_json::from_value(object.into()).map_err(body::not_the_json)
}
