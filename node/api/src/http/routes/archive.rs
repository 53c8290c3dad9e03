//! The routes under `/cluster/archive`.

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use muster_api::archive::SnapshotRequest;

use super::cluster::{Nothing, parse_timeout_and_body};
use crate::AppState;
use crate::audit::Action;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::{params, responses::*};
use crate::http::{caller, response};

/// Take a snapshot for the archive.
///
/// The snapshot has both keyspaces. Poll the leader's `GET /cluster/status` until `archive.snapshot_index` is higher than
/// `after_index`. Fails with 409 if the cluster does not archive.
#[cfg_attr(test, utoipa::path(
    post, path = "/cluster/archive/snapshot", tag = "cluster", operation_id = "archiveSnapshot",
    params(params::Timeout),
    request_body(content = Option<Nothing>, description = JSON_BODY),
    responses(
        (status = 200, body = SnapshotRequest, description = "The leader will take the snapshot."),
        BadRequest, RequestTimeout, Conflict, TooLarge, UnsupportedEncoding, Overloaded, Internal, Unavailable, Timeout,
    ),
))]
pub(super) async fn request_archive_snapshot(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let (timeout, Nothing {}) = parse_timeout_and_body(app, request, payload, &[]).await?;
    let caller = caller(request);
    let requested = app.admin.request_archive_snapshot(&caller.author, timeout);
    Ok(response::ok_json(&SnapshotRequest { after_index: caller.audit(Action::ArchiveSnapshot, requested).await? }))
}

/// Let a restored cluster write to the archive.
///
/// A restored or recovered cluster does not archive while the cluster before it may be running. If that cluster does run,
/// this call forks the archive. Fails with 409 if the cluster is not waiting.
#[cfg_attr(test, utoipa::path(
    post, path = "/cluster/archive/resume", tag = "cluster", operation_id = "resumeArchiving",
    params(params::Timeout),
    request_body(content = Option<Nothing>, description = JSON_BODY),
    responses(
        (status = 200, body = Nothing, description = "The leader will begin a timeline."),
        BadRequest, RequestTimeout, Conflict, TooLarge, UnsupportedEncoding, Overloaded, Internal, Unavailable, Timeout,
    ),
))]
pub(super) async fn resume_archiving(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let (timeout, Nothing {}) = parse_timeout_and_body(app, request, payload, &[]).await?;
    let caller = caller(request);
    caller.audit(Action::ResumeArchiving, app.admin.resume_archiving(&caller.author, timeout)).await?;
    Ok(response::ok_json(&serde_json::Map::new()))
}

/// Record that the cluster has no archive any more.
///
/// This ends the warnings about nodes without `--archive`, and does not change the archive. Fails with 409 on a node that
/// has the flag.
#[cfg_attr(test, utoipa::path(
    post, path = "/cluster/archive/forget", tag = "cluster", operation_id = "forgetArchive",
    params(params::Timeout),
    request_body(content = Option<Nothing>, description = JSON_BODY),
    responses(
        (status = 200, body = Nothing, description = "The archive is forgotten."),
        BadRequest, RequestTimeout, Conflict, TooLarge, UnsupportedEncoding, Overloaded, Internal, Unavailable, Timeout,
    ),
))]
pub(super) async fn forget_archive(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let (timeout, Nothing {}) = parse_timeout_and_body(app, request, payload, &[]).await?;
    let caller = caller(request);
    caller.audit(Action::ForgetArchive, app.admin.forget_archive(&caller.author, timeout)).await?;
    Ok(response::ok_json(&serde_json::Map::new()))
}
