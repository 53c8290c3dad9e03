//! etcd's API without gRPC: the JSON gateway under `/v3/`, `/version` and `/health`.

use std::sync::Arc;

use actix_web::http::StatusCode;
use actix_web::http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use muster_api::health::Check;
use muster_etcd_wire::{Code, Method, Status, grpc};
use muster_listener::Outgoing;
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::json;

use super::error::ApiError;
#[cfg(test)]
use super::openapi::responses::*;
use super::query::Query;
use super::{answer, body, unless_left};
use crate::api::AppState;
use crate::api::etcd::{self, CallMetadata, Codec, Reply, Requests, VERSION};

/// The releases of etcd, with three numbers each.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct EtcdVersion {
    /// The release of the cluster.
    etcdcluster: &'static str,
    /// The release of this node.
    etcdserver: &'static str,
    /// The release of the storage format.
    storage: &'static str,
}

/// The result of etcd's health check.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct EtcdHealth {
    /// `true` or `false`.
    health: &'static str,
    /// The message of the first check that failed.
    reason: String,
}

/// The release of etcd whose behaviour the API has.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/version", tag = "etcd", operation_id = "etcdVersion",
    responses((status = 200, body = EtcdVersion, description = "The release."), BadRequest, Overloaded),
))]
pub(super) async fn version(request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::none(request)?;
    Ok(answer::ok(&EtcdVersion { etcdcluster: VERSION, etcdserver: VERSION, storage: VERSION }))
}

/// Readiness, in the format of etcd.
///
/// `serializable=true` checks only the disk. `exclude=NOSPACE` leaves that check out.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/health", tag = "etcd", operation_id = "etcdHealth",
    responses(
        (status = 200, body = EtcdHealth, description = "Ready."),
        (status = 503, body = EtcdHealth, description = "Not ready."),
    ),
))]
pub(super) async fn health(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let has = |parameter| request.query_string().split('&').any(|given| given == parameter);
    let fails = |(name, check): &(String, Check)| match name.as_str() {
        // As in etcd, a full disk fails `/health`, but not `/readyz`.
        "disk" => (!check.ok || app.admin.is_full()) && !has("exclude=NOSPACE"),
        _ => !check.ok && !has("serializable=true"),
    };
    match app.admin.health_checks().into_iter().find(fails) {
        None => Ok(answer::ok(&EtcdHealth { health: "true", reason: String::new() })),
        Some((_, check)) => {
            Ok(answer::json(StatusCode::SERVICE_UNAVAILABLE, &EtcdHealth { health: "false", reason: check.message }))
        }
    }
}

/// Make a call of etcd's JSON gateway.
///
/// Requests, responses and errors are those of etcd's v3 API. See docs/guide/etcd.md.
#[cfg_attr(test, utoipa::path(
    post, path = "/v3/{call}", tag = "etcd", operation_id = "etcd",
    params(("call" = String, Path, description = "Such as `kv/range`.")),
    request_body = Object,
    responses(
        (status = 200, body = Object, description = "The response of the call."),
        (status = "default", body = Object, description = "An error, in the format of etcd."),
    ),
))]
pub(super) async fn post(
    app: &Arc<AppState>,
    request: &HttpRequest,
    payload: Payload,
    path: &str,
) -> Result<HttpResponse, ApiError> {
    let Some(method) = Method::of_json(path) else {
        return Ok(failed(&Status { code: Code::NotFound, ..etcd::unknown_method(request.path()) }, false));
    };
    let answered = async {
        match call(app, request, payload, method).await? {
            Reply::One(response) => Ok(HttpResponse::Ok().body(Outgoing::in_pieces(response))),
            Reply::Long(pieces) => Ok(HttpResponse::Ok().streaming(pieces)),
            Reply::Many(responses) => {
                let lines = responses
                    .map(|line| line.unwrap_or_else(|status| vec![format!("{}\n", error(&status, true)).into()]));
                match method {
                    Method::Watch | Method::Observe => {
                        muster_listener::endless(request, HttpResponse::Ok(), &app.events, lines.boxed_local())
                            .map_err(|_| Status::OVERLOADED)
                    }
                    _ => Ok(HttpResponse::Ok().streaming(lines.flat_map(stream::iter).map(Ok::<_, Status>))),
                }
            }
        }
    };
    let left = |_| Err(Status::new(Code::Canceled, "the client has closed the connection"));
    let scans = matches!(method, Method::Range | Method::RangeStream | Method::Hash | Method::HashKv);
    let answered = match scans || waits_for_lock(method) {
        true => unless_left(request, answered).await.unwrap_or_else(left),
        false => answered.await,
    };
    let mut response = answered.unwrap_or_else(|status| failed(&status, method.streams()));
    response.headers_mut().insert(CONTENT_TYPE, answer::JSON);
    Ok(response)
}

async fn call(app: &Arc<AppState>, request: &HttpRequest, payload: Payload, method: Method) -> Result<Reply, Status> {
    let header = |name: &str| request.headers().get(name).map(HeaderValue::as_bytes);
    let peer = muster_listener::peer(request);
    let head = CallMetadata {
        method,
        codec: Codec::Json,
        credentials: header(AUTHORIZATION.as_str()).or_else(|| header("grpc-metadata-token")),
        peer: peer.as_deref(),
        timeout: header("grpc-timeout").and_then(grpc::timeout),
        needs_leader: header("grpc-metadata-hasleader") == Some(b"true"),
    };
    let read = async |limit: usize| {
        let (body, share) =
            body::read(app, request, payload, limit / 3 * 4).await.map_err(|error| match error.status() {
                StatusCode::PAYLOAD_TOO_LARGE => Status::TOO_LARGE,
                StatusCode::TOO_MANY_REQUESTS => Status::OVERLOADED,
                _ => Status::new(Code::InvalidArgument, error.body().error.message),
            })?;
        if waits_for_lock(method) {
            muster_listener::lift_answer_limit(request);
        }
        Ok(match etcd::is_client_streaming(method) {
            true => (Requests::Many(stream::iter(objects(body)).map(Ok).boxed_local()), share),
            false => (Requests::One(body), share),
        })
    };
    etcd::answer(app, head, read).await
}

fn waits_for_lock(method: Method) -> bool {
    matches!(method, Method::Lock | Method::Campaign)
}

/// Splits a body into its JSON values. The last piece may be invalid. The body is freed with the last piece.
fn objects(body: Bytes) -> impl Iterator<Item = Bytes> {
    let mut rest = Some(body);
    std::iter::from_fn(move || {
        let mut body = rest.take()?;
        let mut values = serde_json::Deserializer::from_slice(&body).into_iter::<IgnoredAny>();
        let end = if values.next()?.is_ok() { values.byte_offset() } else { body.len() };
        let first = body.split_to(end);
        rest = Some(body);
        Some(first)
    })
}

fn failed(status: &Status, in_stream: bool) -> HttpResponse {
    answer::json(
        StatusCode::from_u16(status.code.http()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
        &error(status, in_stream),
    )
}

/// An error with the fields of etcd 3.5 and those of 3.6, because each client reads only some.
fn error(Status { code, message }: &Status, in_stream: bool) -> serde_json::Value {
    if !in_stream {
        return json!({ "error": message, "code": *code as u8, "message": message });
    }
    let text = StatusCode::from_u16(code.http()).ok().and_then(|status| status.canonical_reason());
    json!({ "error": { "grpc_code": *code as u8, "code": *code as u8, "http_code": code.http(), "message": message, "http_status": text } })
}
