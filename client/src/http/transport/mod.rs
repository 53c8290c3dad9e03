//! Sends one request to one endpoint, without retries.

mod outgoing;
mod pool;
pub(crate) mod target;

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use muster_common::tls::{self, Reloading};
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue};
use reqwest::{Method, StatusCode};
use serde::Serialize;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use self::outgoing::SendState;
use self::pool::Pool;
use self::target::append_query_param;
use crate::api::{ErrorBody, ErrorCode, FailureKind, Outcome, header};
use crate::http::credentials::{Credentials, Login};
use crate::http::error::{Error, FailedAttempt};
use crate::http::routing::routes::Endpoint;

/// The largest value that a node accepts for the `timeout` query parameter.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The maximum size of a response body: four times the largest value that a node can be configured to accept.
const MAX_RESPONSE: usize = 64 << 20;

/// The HTTP connection pool and the credentials for sending requests.
#[derive(Debug, Clone)]
pub(crate) struct Transport {
    pub(crate) pool: Arc<Pool>,
    /// The scheme to use for addresses that are given without one.
    scheme: &'static str,
    /// Whether the `http://` addresses of nodes are upgraded to `https://`.
    nodes_need_tls: bool,
    /// The same for registries, which may lack TLS unless the cluster has a secret.
    registries_need_tls: bool,
    /// The value of the `Authorization` header.
    authorization: Option<HeaderValue>,
    registry_token: Option<Arc<Reloading<String>>>,
}

/// A request, without the address of a node.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) method: Method,
    /// The path and query, starting with `/`.
    pub(crate) target: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// Whether the request changes data or the cluster's state.
    pub(crate) is_write: bool,
    /// Whether the node may wait for a leader or a revision. If so, a `timeout` query parameter limits the wait.
    pub(crate) may_wait_on_node: bool,
    /// Whether the request is idempotent, and so may be sent twice.
    pub(crate) is_idempotent: bool,
    /// Whether a retry must state how long ago the first attempt was sent, which nodes need to deduplicate ring writes.
    /// Such a request is never hedged.
    pub(crate) sends_age_on_retry: bool,
    /// Whether one attempt may use all the time until the call's deadline, instead of the attempt timeout.
    pub(crate) ignores_attempt_timeout: bool,
    /// Whether to retry while there is no leader, or too few ring owners. Otherwise that error is returned immediately.
    pub(crate) waits_for_quorum: bool,
    /// Whether a successful response is streamed. The caller reads its body from [`Response::body_stream`].
    pub(crate) streams_response: bool,
    /// The cluster that the node must belong to.
    pub(crate) cluster: Option<Uuid>,
}

impl Request {
    /// Creates a `GET` request with default options.
    pub(crate) fn get(target: String) -> Self {
        Self {
            method: Method::GET,
            target,
            headers: HeaderMap::new(),
            body: Bytes::new(),
            is_write: false,
            may_wait_on_node: false,
            is_idempotent: true,
            sends_age_on_retry: false,
            ignores_attempt_timeout: false,
            waits_for_quorum: true,
            streams_response: false,
            cluster: None,
        }
    }

    /// Returns the extra time allowed for uploading the body over a slow link: one second per MiB.
    pub(crate) fn extra_time_for_upload(&self) -> Duration {
        Duration::from_secs(self.body.len() as u64 >> 20)
    }

    /// Creates a non-idempotent write request with a JSON body.
    pub(crate) fn new_json_write(method: Method, target: String, body: &impl Serialize) -> Result<Self, Error> {
        let body = serde_json::to_vec(body).map_err(|error| Error::Invalid(error.to_string()))?;
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/json"))]);
        Ok(Self { method, headers, body: body.into(), is_write: true, is_idempotent: false, ..Self::get(target) })
    }
}

/// Returns how much of `timeout` is reserved for the response to travel back to the client. This is normally a tenth of
/// the timeout. It is at least 100 ms, because a busy machine can delay a response by tens of milliseconds, but never
/// more than half of the timeout.
pub(crate) fn time_reserved_for_response(timeout: Duration) -> Duration {
    (timeout / 10).max(Duration::from_millis(100).min(timeout / 2))
}

/// The time limits of one attempt.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AttemptTimeouts {
    /// The time allowed until the first byte of the response.
    pub(crate) first_byte: Duration,
    /// The time allowed until the last byte of the response.
    pub(crate) last_byte: Duration,
}

/// A complete response.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) endpoint: String,
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// The unread body, if the request set [`Request::streams_response`].
    pub(crate) body_stream: Option<Box<reqwest::Response>>,
}

/// The kind of Muster server that a request is meant for. Nodes are recognized by their `Muster-Node` response header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerKind {
    Node,
    Registry,
}

/// Why a request got no response.
#[derive(Debug)]
pub(crate) struct SendError {
    /// Whether the request certainly reached no node.
    pub(crate) unsent: bool,
    reason: String,
    kind: FailureKind,
}

impl SendError {
    fn new(kind: FailureKind, unsent: bool, reason: impl Into<String>) -> Self {
        Self { unsent, reason: reason.into(), kind }
    }

    pub(crate) fn into_error(self, endpoint: &str, writes: bool) -> Error {
        let outcome = if writes && !self.unsent { Outcome::Unknown } else { Outcome::NotApplied };
        let attempt = FailedAttempt { endpoint: endpoint.to_owned(), reason: self.reason, kind: self.kind };
        Error::NoResponse { outcome, tried: vec![attempt] }
    }
}

impl Transport {
    /// Creates a transport. `first` is the first configured address, whose scheme becomes the default.
    pub(crate) fn new(
        connect_timeout: Duration,
        attempt_timeout: Duration,
        credentials: &Credentials,
        first: Option<&str>,
    ) -> Result<Self, Error> {
        let token = credentials.registry_token.clone();
        let token = token.map(|source| Reloading::new(source.paths(), move || tls::load_registry_token(&source)));
        Ok(Self {
            pool: Arc::new(Pool::new(credentials.tls()?, connect_timeout, attempt_timeout)?),
            scheme: credentials.scheme(first),
            nodes_need_tls: credentials.requires_tls(),
            registries_need_tls: credentials.issuer.is_some(),
            authorization: credentials.login.as_ref().map(Login::to_header_value).transpose()?,
            registry_token: token.transpose().map_err(Error::from_file_error)?.map(Arc::new),
        })
    }

    /// Returns a transport that shares these connections, but authenticates with the registry token instead of the
    /// user's login.
    pub(crate) fn with_registry_token(&self) -> Self {
        let token = self.registry_token.as_ref().map(|token| Login::Token(token.current().to_string()));
        Self { authorization: token.and_then(|token| token.to_header_value().ok()), ..self.clone() }
    }

    /// Parses a node's address that the user has configured.
    pub(crate) fn parse_endpoint(&self, url: &str) -> Result<Endpoint, Error> {
        self.parse_address(url, self.nodes_need_tls)
    }

    /// Parses a node's address that a registry or another node has listed. They do not get to choose the scheme.
    pub(crate) fn parse_discovered_endpoint(&self, address: &str) -> Option<Endpoint> {
        if address.contains("://") { None } else { self.parse_endpoint(address).ok() }
    }

    pub(crate) fn parse_registry(&self, url: &str) -> Result<Endpoint, Error> {
        self.parse_address(url, self.registries_need_tls)
    }

    /// Parses `host:port`, with or without a scheme, into the form `scheme://host:port`.
    fn parse_address(&self, url: &str, needs_tls: bool) -> Result<Endpoint, Error> {
        let whole = if url.contains("://") { url.to_owned() } else { format!("{}://{url}", self.scheme) };
        let refuse = |why: &str| Error::Invalid(format!("invalid address `{url}`: {why}; expected http://HOST:PORT"));
        let parsed = reqwest::Url::parse(&whole).map_err(|error| refuse(&error.to_string()))?;
        let scheme @ ("http" | "https") = parsed.scheme() else {
            return Err(refuse("only http and https are supported"));
        };
        if !matches!(parsed.path(), "" | "/") || parsed.query().is_some() || !parsed.username().is_empty() {
            return Err(refuse("must consist of a host and a port"));
        }
        let scheme = if needs_tls { "https" } else { scheme };
        match (parsed.host_str(), parsed.port_or_known_default()) {
            (Some(host), Some(port)) if !host.is_empty() && port != 0 => Ok(format!("{scheme}://{host}:{port}").into()),
            _ => Err(refuse("must consist of a host and a port")),
        }
    }

    /// Sends `request` to `endpoint` (`http://host:port`) and reads the response to its end. The response must begin
    /// within `limits.first_byte` and end within `limits.last_byte`.
    pub(crate) async fn send(
        &self,
        endpoint: &str,
        request: &Request,
        limits: AttemptTimeouts,
    ) -> Result<Response, SendError> {
        let started = Instant::now();
        let mut url = String::with_capacity(endpoint.len() + request.target.len() + 16);
        url.push_str(endpoint);
        url.push_str(&request.target);
        if request.may_wait_on_node {
            // Tell the node to time out slightly before the client does. The client then gets an error response that
            // says whether the write was applied, instead of no response at all.
            let wait = (limits.first_byte - time_reserved_for_response(limits.first_byte)).min(MAX_WAIT);
            append_query_param(&mut url, "timeout", format_args!("{}ms", wait.as_millis().max(1)));
        }
        let http = self.pool.current();
        let mut call = http.request(request.method.clone(), url).headers(request.headers.clone());
        if let Some(authorization) = &self.authorization {
            call = call.header(AUTHORIZATION, authorization);
        }
        if let Some(cluster) = request.cluster {
            call = call.header(header::CLUSTER, cluster.to_string());
        }
        let (send_state, body_to_send) = SendState::track_body(request.body.clone());
        if request.method != Method::GET {
            call = call.body(body_to_send);
        }

        // Wait for the response headers. After a timeout, check whether the request was ever sent, because an unsent
        // write was certainly not applied.
        let mut raw = match timeout_at(started + limits.first_byte, call.send()).await {
            Ok(Ok(raw)) => raw,
            Ok(Err(error)) => return Err(to_send_error(&error)),
            Err(_) if send_state.cancel_if_unsent() => {
                return Err(SendError::new(FailureKind::Timeout, true, "connection timed out"));
            }
            Err(_) => {
                self.pool.replace(&http);
                return Err(SendError::new(FailureKind::Timeout, false, "no response before the timeout"));
            }
        };
        let status = raw.status();
        let headers = raw.headers().clone();
        let mut response =
            Response { endpoint: endpoint.to_owned(), status, headers, body: Bytes::new(), body_stream: None };

        // Hand a streamed body to the caller, and read any other body to its end.
        if request.streams_response && status.is_success() {
            response.body_stream = Some(Box::new(raw));
            return Ok(response);
        }
        match timeout_at(started + limits.last_byte.max(limits.first_byte), read_body(&mut raw)).await {
            Ok(Ok(body)) => Ok(Response { body, ..response }),
            Ok(Err(reason)) => Err(SendError::new(FailureKind::Other, false, reason)),
            Err(_) => Err(SendError::new(FailureKind::Timeout, false, "timed out reading the response body")),
        }
    }
}

async fn read_body(response: &mut reqwest::Response) -> Result<Bytes, String> {
    let mut whole = match response.chunk().await.map_err(|error| to_send_error(&error).reason)? {
        Some(first) => first,
        None => return Ok(Bytes::new()),
    };
    while let Some(chunk) = response.chunk().await.map_err(|error| to_send_error(&error).reason)? {
        if whole.len() + chunk.len() > MAX_RESPONSE {
            return Err(format!("response body exceeds the limit of {} MiB", MAX_RESPONSE >> 20));
        }
        // Append the chunk. Most responses have only one chunk, so they are never copied.
        let mut joined = match whole.try_into_mut() {
            Ok(bytes) => bytes,
            Err(shared) => BytesMut::from(shared),
        };
        joined.extend_from_slice(&chunk);
        whole = joined.freeze();
    }
    Ok(whole)
}

/// Converts a reqwest error into a `SendError` with the message of its innermost cause, such as "connection refused".
fn to_send_error(error: &reqwest::Error) -> SendError {
    let mut cause: &(dyn std::error::Error + 'static) = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    let reason = if error.is_timeout() { "connection timed out".to_owned() } else { cause.to_string() };
    // `source` skips the error that an `io::Error` wraps.
    while let Some(inner) = cause.downcast_ref().and_then(std::io::Error::get_ref) {
        cause = inner;
    }
    let kind = match cause.downcast_ref().map(std::io::Error::kind) {
        _ if error.is_timeout() => FailureKind::Timeout,
        _ if cause.is::<rustls::Error>() => FailureKind::Credentials,
        Some(std::io::ErrorKind::ConnectionRefused) => FailureKind::ConnectionRefused,
        _ => FailureKind::Other,
    };
    SendError::new(kind, error.is_connect() || error.is_builder(), tls::append_tls_error_hint(&reason))
}

impl Response {
    /// Returns the header `name` as text.
    pub(crate) fn header_text(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Parses the header `name` as a number.
    pub(crate) fn header_number(&self, name: &str) -> Option<u64> {
        self.header_text(name)?.parse().ok()
    }

    /// The revision in the `ETag`.
    pub(crate) fn etag_revision(&self) -> Option<u64> {
        header::tag_revision(self.header_text("etag")?)
    }

    /// Parses the header `name` as a UUID.
    pub(crate) fn header_uuid(&self, name: &str) -> Option<Uuid> {
        self.header_text(name)?.parse().ok()
    }

    /// Parses the body as JSON. `writes` says whether the request was a write, whose outcome is unknown if parsing
    /// fails.
    pub(crate) fn parse_json<T: serde::de::DeserializeOwned>(&self, writes: bool) -> Result<T, Error> {
        serde_json::from_slice(&self.body)
            .map_err(|error| self.invalid_response_error(writes, format!("invalid JSON: {error}")))
    }

    /// Converts a non-2xx response into an error. A 404 or 405 from the wrong kind of server, such as a registry
    /// instead of a node, counts as no response, and so does a proxy's 502, 503 or 504.
    pub(crate) fn into_error(self, writes: bool, wanted: ServerKind) -> Error {
        // Trust a 412 only from a node. A proxy may send one for its own reasons, without knowing whether a node
        // applied the write.
        if self.status == StatusCode::PRECONDITION_FAILED && self.is_from_node() {
            return Error::ConditionFailed { current: self.etag_revision() };
        }
        let body = serde_json::from_slice(&self.body).ok().map(|ErrorBody { error }| error);
        // A proxy's error page may be JSON too.
        let is_foreign = body.as_ref().is_none_or(|error| error.code == ErrorCode::Other && !self.is_from_node());
        if is_foreign && matches!(self.status.as_u16(), 502..=504) {
            let reason = format!("a proxy responded with {}", self.status);
            return SendError::new(FailureKind::Other, false, reason).into_error(&self.endpoint, writes);
        }
        let Some(error) = body else {
            let reason = format!("HTTP status {} without a Muster error body", self.status.as_u16());
            return self.invalid_response_error(writes, reason);
        };
        let other = match (wanted, self.is_from_node()) {
            (ServerKind::Node, false) => Some("this is a registry, not a node"),
            (ServerKind::Registry, true) => Some("this is a node, not a registry"),
            (ServerKind::Node, true) | (ServerKind::Registry, false) => None,
        };
        // A registry and a node serve different paths, so a 404 from the wrong kind of server says nothing about a key
        // or a member.
        if let ErrorCode::NotFound | ErrorCode::MethodNotAllowed = error.code
            && let Some(reason) = other
        {
            return SendError::new(FailureKind::Other, true, reason).into_error(&self.endpoint, writes);
        }
        if let Some(oldest) = error.oldest_revision
            && error.outcome != Some(Outcome::Unknown)
        {
            return Error::Compacted { oldest };
        }
        let otherwise = match error.code {
            // These errors can occur after a write was applied, so its outcome is unknown unless the response states
            // it.
            ErrorCode::Internal | ErrorCode::Timeout | ErrorCode::Other if writes => Outcome::Unknown,
            _ => Outcome::NotApplied,
        };
        Error::Refused {
            code: error.code,
            message: error.message,
            outcome: if writes { error.outcome.unwrap_or(otherwise) } else { Outcome::NotApplied },
            retry_after: self.header_number("retry-after").map(Duration::from_secs),
            endpoint: self.endpoint,
        }
    }

    /// Parses the response to a read as JSON. Any non-2xx status, including 404, becomes an error.
    pub(crate) fn into_json<T: serde::de::DeserializeOwned>(self) -> Result<T, Error> {
        if self.status.is_success() { self.parse_json(false) } else { Err(self.into_error(false, ServerKind::Node)) }
    }

    /// Parses the response to a read as JSON, or returns `None` for a 404.
    pub(crate) fn parse_json_if_found<T: serde::de::DeserializeOwned>(&self) -> Result<Option<T>, Error> {
        if self.status == StatusCode::NOT_FOUND { Ok(None) } else { self.parse_json(false).map(Some) }
    }

    /// Whether the response is from a Muster node.
    pub(crate) fn is_from_node(&self) -> bool {
        self.headers.contains_key(header::NODE)
    }

    pub(crate) fn invalid_response_error(&self, writes: bool, reason: String) -> Error {
        let outcome = if writes { Outcome::Unknown } else { Outcome::NotApplied };
        Error::InvalidResponse { endpoint: self.endpoint.clone(), reason, outcome }
    }
}
