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
use muster_listener::ResponseBudget;
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::AppState;
use crate::etcd::{self, CallMetadata, Codec, Reply, Requests, VERSION};
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::responses::*;
use crate::http::query::Query;
use crate::http::{body, cancel_on_disconnect, response};

/// etcd's version response. Each version has three numbers.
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

/// Show the etcd version that this API emulates.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/version", tag = "etcd", operation_id = "etcdVersion",
    responses((status = 200, body = EtcdVersion, description = "The release."), BadRequest, Overloaded),
))]
pub(super) async fn get_etcd_version(request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    Ok(response::ok_json(&EtcdVersion { etcdcluster: VERSION, etcdserver: VERSION, storage: VERSION }))
}

/// Readiness, in the format of etcd.
///
/// `serializable=true` checks only the disk. `exclude=NOSPACE` skips the disk check.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/health", tag = "etcd", operation_id = "etcdHealth",
    responses(
        (status = 200, body = EtcdHealth, description = "Ready."),
        (status = 503, body = EtcdHealth, description = "Not ready."),
    ),
))]
pub(super) async fn get_etcd_health(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let has = |parameter| request.query_string().split('&').any(|given| given == parameter);
    let fails = |(name, check): &(String, Check)| match name.as_str() {
        // As in etcd, a full disk fails `/health`, but not `/readyz`.
        "disk" => (!check.ok || app.reporter.is_disk_full()) && !has("exclude=NOSPACE"),
        _ => !check.ok && !has("serializable=true"),
    };
    match app.reporter.run_readiness_checks().into_iter().find(fails) {
        None => Ok(response::ok_json(&EtcdHealth { health: "true", reason: String::new() })),
        Some((_, check)) => {
            Ok(response::json(StatusCode::SERVICE_UNAVAILABLE, &EtcdHealth { health: "false", reason: check.message }))
        }
    }
}

/// Call etcd's JSON gateway.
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
pub(super) async fn handle_gateway_call(
    app: &Arc<AppState>,
    request: &HttpRequest,
    payload: Payload,
    path: &str,
) -> Result<HttpResponse, ApiError> {
    let Some(method) = Method::from_json_path(path) else {
        return Ok(error_response(
            &Status { code: Code::NotFound, ..etcd::unknown_method_status(request.path()) },
            false,
        ));
    };
    let result = async {
        match call_etcd_method(app, request, payload, method).await? {
            Reply::One(response) => Ok(HttpResponse::Ok().body(ResponseBudget::body_from_charged_bytes(response))),
            Reply::Long(pieces) => Ok(HttpResponse::Ok().streaming(pieces)),
            Reply::Many(responses) => {
                let lines = responses.map(|line| {
                    line.unwrap_or_else(|status| vec![format!("{}\n", error_to_json(&status, true)).into()])
                });
                match method {
                    Method::Watch | Method::Observe => muster_listener::build_endless_response(
                        request,
                        HttpResponse::Ok(),
                        &app.event_budget,
                        lines.boxed_local(),
                    )
                    .map_err(|_| Status::OVERLOADED),
                    _ => Ok(HttpResponse::Ok().streaming(lines.flat_map(stream::iter).map(Ok::<_, Status>))),
                }
            }
        }
    };
    let left = |_| Err(Status::new(Code::Canceled, "the client has closed the connection"));
    let scans = matches!(method, Method::Range | Method::RangeStream | Method::Hash | Method::HashKv);
    let result = if scans || waits_for_lock(method) {
        cancel_on_disconnect(request, result).await.unwrap_or_else(left)
    } else {
        result.await
    };
    let mut response = result.unwrap_or_else(|status| error_response(&status, method.has_streaming_response()));
    response.headers_mut().insert(CONTENT_TYPE, response::JSON);
    Ok(response)
}

async fn call_etcd_method(
    app: &Arc<AppState>,
    request: &HttpRequest,
    payload: Payload,
    method: Method,
) -> Result<Reply, Status> {
    let header = |name: &str| request.headers().get(name).map(HeaderValue::as_bytes);
    let peer = muster_listener::request_peer(request);
    let head = CallMetadata {
        method,
        codec: Codec::Json,
        credentials: header(AUTHORIZATION.as_str()).or_else(|| header("grpc-metadata-token")),
        peer: peer.as_deref(),
        timeout: header("grpc-timeout").and_then(grpc::parse_timeout_header),
        needs_leader: header("grpc-metadata-hasleader") == Some(b"true"),
    };
    let read = async |limit: usize| {
        let admitted = app.load_limits.admit_client(etcd::priority(method))?;
        let (body, share) =
            body::read_text(app, request, payload, limit / 3 * 4).await.map_err(|error| match error.status() {
                StatusCode::PAYLOAD_TOO_LARGE => Status::TOO_LARGE,
                StatusCode::TOO_MANY_REQUESTS => Status::OVERLOADED,
                _ => Status::new(Code::InvalidArgument, error.body().error.message),
            })?;
        if waits_for_lock(method) {
            muster_listener::disable_response_timeout(request);
        }
        let requests = if etcd::is_client_streaming(method) {
            Requests::Many(stream::iter(split_json_values(body)).map(Ok).boxed_local())
        } else {
            Requests::One(body)
        };
        Ok((requests, (share, admitted)))
    };
    etcd::handle_etcd_call(app, head, read).await
}

fn waits_for_lock(method: Method) -> bool {
    matches!(method, Method::Lock | Method::Campaign)
}

/// Splits a body into its consecutive JSON values. At the first invalid value, the rest of the body is returned as the
/// last item.
fn split_json_values(body: Bytes) -> impl Iterator<Item = Bytes> {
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

fn error_response(status: &Status, in_stream: bool) -> HttpResponse {
    response::json(
        StatusCode::from_u16(status.code.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
        &error_to_json(status, in_stream),
    )
}

/// Builds an error with the fields of both etcd 3.5 and 3.6, because different clients read different fields.
fn error_to_json(Status { code, message }: &Status, in_stream: bool) -> serde_json::Value {
    if !in_stream {
        return json!({ "error": message, "code": *code as u8, "message": message });
    }
    let text = StatusCode::from_u16(code.http_status()).ok().and_then(|status| status.canonical_reason());
    json!({ "error": {
        "grpc_code": *code as u8, "code": *code as u8, "http_code": code.http_status(),
        "message": message, "http_status": text,
    } })
}
