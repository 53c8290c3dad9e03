//! Sends one request to one endpoint, without retries.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use muster_common::tls::{self, FileError, Renewing};
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue};
use reqwest::{Method, StatusCode};
use serde::Serialize;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::credentials::{Credentials, Login};
use super::error::{Error, Tried};
use super::outgoing::Departure;
use super::routes::Endpoint;
use super::target::add_query;
use crate::api::{ErrorBody, ErrorCode, Outcome, header};

/// The longest `timeout` that a node accepts.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// 64 MiB: four times the largest value that a node can be set to accept.
const MAX_ANSWER: usize = 64 << 20;

/// Connections to all nodes.
#[derive(Debug, Clone)]
pub(super) struct Transport {
    http: reqwest::Client,
    /// The scheme of addresses that have none.
    scheme: &'static str,
    /// The header `Authorization`.
    /// Whether `http://` means `https://` too.
    needs_tls: bool,
    authorization: Option<HeaderValue>,
    registry_token: Option<Arc<Renewing<String>>>,
}

/// A request, without the address of a node.
#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) method: Method,
    /// Path and query, from the first `/`.
    pub(super) target: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    /// Whether it changes data or the cluster.
    pub(super) writes: bool,
    /// Whether the node may wait for a leader or a revision. The request then says for how long.
    pub(super) waits: bool,
    /// Whether it may be sent twice.
    pub(super) repeatable: bool,
    /// Whether the nodes recognise a second attempt only if it says how long ago the first one was. Then there is one
    /// attempt at a time.
    pub(super) says_age: bool,
    /// Whether one attempt may use all the time until the deadline.
    pub(super) slow: bool,
    /// Whether to wait for a leader, or for owners in the ring. Otherwise their absence is the answer.
    pub(super) patient: bool,
    /// Whether the body of a successful answer has no end. The caller reads it from [`Answer::rest`].
    pub(super) streams: bool,
    /// The cluster that the node must belong to.
    pub(super) cluster: Option<Uuid>,
}

impl Request {
    /// A read.
    pub(super) fn get(target: String) -> Self {
        Self {
            method: Method::GET,
            target,
            headers: HeaderMap::new(),
            body: Bytes::new(),
            writes: false,
            waits: false,
            repeatable: true,
            says_age: false,
            slow: false,
            patient: true,
            streams: false,
            cluster: None,
        }
    }

    /// The additional time for the body: a second for each MiB, for slow links.
    pub(super) fn upload(&self) -> Duration {
        Duration::from_secs(self.body.len() as u64 >> 20)
    }

    /// A change with a JSON body.
    pub(super) fn change(method: Method, target: String, body: &impl Serialize) -> Result<Self, Error> {
        let body = serde_json::to_vec(body).map_err(|error| Error::Invalid(error.to_string()))?;
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/json"))]);
        Ok(Self { method, headers, body: body.into(), writes: true, repeatable: false, ..Self::get(target) })
    }
}

/// The part of a time-out that is reserved for the node's answer: a tenth, but at least 100 ms if that leaves half for the
/// node. On a busy machine, an answer can be late by tens of milliseconds.
pub(super) fn time_to_answer(timeout: Duration) -> Duration {
    (timeout / 10).max(Duration::from_millis(100).min(timeout / 2))
}

/// The time limits of one attempt.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// To the first byte of the answer.
    pub(super) begin: Duration,
    /// To its last byte.
    pub(super) end: Duration,
}

/// A complete answer.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) endpoint: String,
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    /// The body, if the request [streams](Request::streams).
    pub(super) rest: Option<Box<reqwest::Response>>,
}

/// A kind of Muster server. Only nodes send `Muster-Node`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Server {
    Node,
    Registry,
}

/// Why there is no answer.
#[derive(Debug)]
pub(super) struct Lost {
    /// Whether the request certainly reached no node.
    pub(super) unsent: bool,
    reason: String,
}

impl Lost {
    pub(super) fn into_error(self, endpoint: &str, writes: bool) -> Error {
        let outcome = if writes && !self.unsent { Outcome::Unknown } else { Outcome::NotApplied };
        Error::NoAnswer { outcome, tried: vec![Tried { endpoint: endpoint.to_owned(), reason: self.reason }] }
    }
}

/// A client whose connections end when sent bytes stay unacknowledged for `time`. The system goes on sending a request
/// that the client has given up. It could arrive long after its retry, when the ring no longer recognises the write.
#[cfg(target_os = "linux")]
fn resending_for(time: Duration) -> reqwest::ClientBuilder {
    reqwest::Client::builder().tcp_user_timeout(time.min(MAX_WAIT))
}

/// reqwest can limit this time only on Linux.
#[cfg(not(target_os = "linux"))]
fn resending_for(_: Duration) -> reqwest::ClientBuilder {
    reqwest::Client::builder()
}

impl Transport {
    /// `first` is the first address that the caller has given.
    pub(super) fn new(
        connect_timeout: Duration,
        attempt_timeout: Duration,
        credentials: &Credentials,
        first: Option<&str>,
    ) -> Result<Self, Error> {
        let invalid = |FileError(why)| Error::Invalid(why);
        // A proxy for the web cannot reach the nodes, and would answer in place of a dead one.
        let http = resending_for(attempt_timeout)
            .connect_timeout(connect_timeout)
            .no_proxy()
            .tls_backend_preconfigured(credentials.tls().map_err(invalid)?)
            .build()
            .map_err(|error| Error::Invalid(format!("the HTTP client cannot be created: {error}")))?;
        let token = credentials.registry_token.clone();
        let token = token.map(|path| Renewing::new(vec![path.clone()], move || tls::token(&path)));
        Ok(Self {
            http,
            scheme: credentials.scheme(first),
            needs_tls: credentials.issuer.is_some(),
            authorization: credentials.login.as_ref().map(Login::header).transpose()?,
            registry_token: token.transpose().map_err(invalid)?.map(Arc::new),
        })
    }

    /// The same connections, with the registries' token in place of the user.
    pub(super) fn to_registry(&self) -> Self {
        let token = self.registry_token.as_ref().map(|token| Login::Token(token.current().to_string()));
        Self { authorization: token.and_then(|token| token.header().ok()), ..self.clone() }
    }

    /// Parses `host:port`, with or without a scheme.
    pub(super) fn endpoint(&self, url: &str) -> Result<Endpoint, Error> {
        let whole = if url.contains("://") { url.to_owned() } else { format!("{}://{url}", self.scheme) };
        let refuse = |why: &str| Error::Invalid(format!("invalid address `{url}`: {why}; write http://HOST:PORT"));
        let parsed = reqwest::Url::parse(&whole).map_err(|error| refuse(&error.to_string()))?;
        let scheme @ ("http" | "https") = parsed.scheme() else {
            return Err(refuse("only http and https are supported"));
        };
        if !matches!(parsed.path(), "" | "/") || parsed.query().is_some() || !parsed.username().is_empty() {
            return Err(refuse("it must be a host and a port"));
        }
        let scheme = if self.needs_tls { "https" } else { scheme };
        match (parsed.host_str(), parsed.port_or_known_default()) {
            (Some(host), Some(port)) if !host.is_empty() && port != 0 => Ok(format!("{scheme}://{host}:{port}").into()),
            _ => Err(refuse("it must be a host and a port")),
        }
    }

    /// Sends `request` to `endpoint` (`http://host:port`) and reads the answer to its end. The answer must begin within
    /// `limits.begin` and end within `limits.end`.
    pub(super) async fn send(&self, endpoint: &str, request: &Request, limits: Limits) -> Result<Answer, Lost> {
        let started = Instant::now();
        let mut url = String::with_capacity(endpoint.len() + request.target.len() + 16);
        url.push_str(endpoint);
        url.push_str(&request.target);
        if request.waits {
            // The node gives up earlier than the client, because only the node knows the outcome.
            let wait = (limits.begin - time_to_answer(limits.begin)).min(MAX_WAIT);
            add_query(&mut url, "timeout", format_args!("{}ms", wait.as_millis().max(1)));
        }
        let mut call = self.http.request(request.method.clone(), url).headers(request.headers.clone());
        if let Some(authorization) = &self.authorization {
            call = call.header(AUTHORIZATION, authorization);
        }
        if let Some(cluster) = request.cluster {
            call = call.header(header::CLUSTER, cluster.to_string());
        }
        let (departure, body_to_send) = Departure::of(request.body.clone());
        if request.method != Method::GET {
            call = call.body(body_to_send);
        }
        let mut response = match timeout_at(started + limits.begin, call.send()).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(lost(&error)),
            Err(_) if departure.cancel() => {
                return Err(Lost { unsent: true, reason: "no connection in time".to_owned() });
            }
            Err(_) => return Err(Lost { unsent: false, reason: "no answer in time".to_owned() }),
        };
        let status = response.status();
        let headers = response.headers().clone();
        let mut answer = Answer { endpoint: endpoint.to_owned(), status, headers, body: Bytes::new(), rest: None };
        if request.streams && status.is_success() {
            answer.rest = Some(Box::new(response));
            return Ok(answer);
        }
        match timeout_at(started + limits.end.max(limits.begin), body(&mut response)).await {
            Ok(Ok(body)) => Ok(Answer { body, ..answer }),
            Ok(Err(reason)) => Err(Lost { unsent: false, reason }),
            Err(_) => Err(Lost { unsent: false, reason: "the answer was incomplete at the deadline".to_owned() }),
        }
    }
}

async fn body(response: &mut reqwest::Response) -> Result<Bytes, String> {
    let mut whole = match response.chunk().await.map_err(|error| lost(&error).reason)? {
        Some(first) => first,
        None => return Ok(Bytes::new()),
    };
    while let Some(chunk) = response.chunk().await.map_err(|error| lost(&error).reason)? {
        if whole.len() + chunk.len() > MAX_ANSWER {
            return Err(format!("the answer is longer than {} MiB", MAX_ANSWER >> 20));
        }
        // Most answers are one chunk and need no copy.
        let mut joined = match whole.try_into_mut() {
            Ok(bytes) => bytes,
            Err(shared) => BytesMut::from(shared),
        };
        joined.extend_from_slice(&chunk);
        whole = joined.freeze();
    }
    Ok(whole)
}

/// Takes the message of the innermost cause, such as "connection refused".
fn lost(error: &reqwest::Error) -> Lost {
    let mut cause: &dyn std::error::Error = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    let reason = if error.is_timeout() { "no connection in time".to_owned() } else { cause.to_string() };
    Lost { unsent: error.is_connect() || error.is_builder(), reason: tls::explained(&reason) }
}

impl Answer {
    /// A header as text.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// A header as a number.
    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.text(name)?.parse().ok()
    }

    /// The revision in the `ETag`.
    pub(super) fn etag(&self) -> Option<u64> {
        header::tag_revision(self.text("etag")?)
    }

    /// A header as an id.
    pub(super) fn id(&self, name: &str) -> Option<Uuid> {
        self.text(name)?.parse().ok()
    }

    /// The body as JSON.
    pub(super) fn json<T: serde::de::DeserializeOwned>(&self, writes: bool) -> Result<T, Error> {
        serde_json::from_slice(&self.body).map_err(|error| self.garbled(writes, format!("invalid JSON: {error}")))
    }

    /// Turns an answer with a status other than 2xx into an error. If the address is that of another kind of server than
    /// the `wanted` one, no wanted server has answered.
    pub(super) fn into_error(self, writes: bool, wanted: Server) -> Error {
        // A proxy may have its own conditions, and does not know whether a node has applied the write.
        if self.status == StatusCode::PRECONDITION_FAILED && self.is_from_node() {
            return Error::ConditionFailed { current: self.etag() };
        }
        let Ok(ErrorBody { error }) = serde_json::from_slice(&self.body) else {
            let reason = format!("status {} without a Muster error", self.status.as_u16());
            return self.garbled(writes, reason);
        };
        let other = match (wanted, self.is_from_node()) {
            (Server::Node, false) => Some("this is a registry, not a node"),
            (Server::Registry, true) => Some("this is a node, not a registry"),
            (Server::Node, true) | (Server::Registry, false) => None,
        };
        // The other kind of server has none of the wanted paths, so its 404 says nothing about a key or a member.
        if let ErrorCode::NotFound | ErrorCode::MethodNotAllowed = error.code
            && let Some(reason) = other
        {
            return Lost { unsent: true, reason: reason.to_owned() }.into_error(&self.endpoint, writes);
        }
        if let Some(oldest) = error.oldest_revision
            && error.outcome != Some(Outcome::Unknown)
        {
            return Error::Compacted { oldest };
        }
        let otherwise = match error.code {
            // Without an outcome, these codes do not prove that the write was not applied.
            ErrorCode::Internal | ErrorCode::Timeout | ErrorCode::Other if writes => Outcome::Unknown,
            _ => Outcome::NotApplied,
        };
        Error::Refused {
            code: error.code,
            message: error.message,
            outcome: if writes { error.outcome.unwrap_or(otherwise) } else { Outcome::NotApplied },
            retry_after: self.number("retry-after").map(Duration::from_secs),
            endpoint: self.endpoint,
        }
    }

    /// The body of a read as JSON. 404 is an error.
    pub(super) fn into_json<T: serde::de::DeserializeOwned>(self) -> Result<T, Error> {
        if self.status.is_success() { self.json(false) } else { Err(self.into_error(false, Server::Node)) }
    }

    /// The body of a read as JSON, or `None` if the node has no such thing.
    pub(super) fn found<T: serde::de::DeserializeOwned>(&self) -> Result<Option<T>, Error> {
        (self.status != StatusCode::NOT_FOUND).then(|| self.json(false)).transpose()
    }

    /// Whether the answer is from a Muster node.
    pub(super) fn is_from_node(&self) -> bool {
        self.headers.contains_key(header::NODE)
    }

    pub(super) fn garbled(&self, writes: bool, reason: String) -> Error {
        let outcome = if writes { Outcome::Unknown } else { Outcome::NotApplied };
        Error::Garbled { endpoint: self.endpoint.clone(), reason, outcome }
    }
}
