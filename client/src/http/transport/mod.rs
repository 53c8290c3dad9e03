//! Sends one request to one endpoint, without retries.

mod activity;
pub(crate) mod descriptors;
mod failure;
mod incoming;
mod login;
mod outgoing;
mod pool;
mod probe;
mod recipients;
mod resolver;
pub(crate) mod target;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue};
use reqwest::{Method, StatusCode};
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use serde::Serialize;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

pub(crate) use self::activity::Activity;
use self::activity::Exchange;
pub(crate) use self::failure::SendError;
use self::failure::Step;
pub(crate) use self::incoming::ResponseBody;
use self::pool::{NEXT_ADDRESS_DELAY, Pool};
use self::recipients::Recipients;
use self::resolver::{Lookup, system_lookup};
use self::target::{append_query_param, trial_path};
use crate::api::{ErrorBody, ErrorCode, FailureKind, Outcome, header};
use crate::http::builder::DEDUP_WINDOW;
use crate::http::clock::ClockReading;
use crate::http::credentials::{CertificateFiles, Credentials, Login};
use crate::http::error::Error;
use crate::http::race::first_success;
use crate::http::routing::routes::{Endpoint, MAX_ENDPOINTS};

/// The largest value that a node accepts for the `timeout` query parameter.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// The ports of an address that has neither a scheme nor a port.
const NODE_PORT: u16 = 8050;
const REGISTRY_PORT: u16 = 8080;

/// The HTTP connection pools and the credentials for sending requests.
#[derive(Debug, Clone)]
pub(crate) struct Transport {
    pools: Arc<Mutex<HashMap<String, Arc<Pool>>>>,
    tls: Arc<ClientConfig>,
    certificate: Option<CertificateFiles>,
    /// The certificate with which the idle connections were opened.
    pooled_certificate: Arc<Mutex<Option<Arc<CertifiedKey>>>>,
    lookup: Lookup,
    connect_timeout: Duration,
    attempt_timeout: Duration,
    /// The scheme to use for addresses that are given without one.
    scheme: &'static str,
    /// Whether the `http://` addresses of nodes are upgraded to `https://`.
    nodes_need_tls: bool,
    /// The same for registries, which may lack TLS unless the cluster has a secret.
    registries_need_tls: bool,
    /// The value of the `Authorization` header.
    authorization: Arc<Mutex<Option<HeaderValue>>>,
    pub(crate) recipients: Arc<Recipients>,
}

/// A client's credentials at one moment, for noticing that they have been replaced.
#[derive(PartialEq, Eq)]
pub(crate) struct CurrentLogin {
    authorization: Option<HeaderValue>,
    certificate: Option<Vec<CertificateDer<'static>>>,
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
    /// Whether the write has a number in the client's session.
    pub(crate) has_session: bool,
    /// The revision that the node must reach before it responds, or 0.
    pub(crate) min_revision: u64,
    /// Whether the node must also reach the highest revision that the client has seen when an attempt starts.
    pub(crate) reads_own_writes: bool,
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
    /// For a retry that must state its age, when the first attempt began that may have been applied.
    pub(crate) first_sent: Option<ClockReading>,
    /// Multiplies the limit of each step, because earlier attempts have timed out.
    pub(crate) timeout_factor: u32,
    /// Whether the response may begin as late as the deadline, because retries run next to this attempt.
    pub(crate) is_open_ended: bool,
    pub(crate) activity: Arc<Activity>,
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
            has_session: false,
            min_revision: 0,
            reads_own_writes: false,
            sends_age_on_retry: false,
            ignores_attempt_timeout: false,
            waits_for_quorum: true,
            streams_response: false,
            cluster: None,
            first_sent: None,
            timeout_factor: 1,
            is_open_ended: false,
            activity: Arc::default(),
        }
    }

    pub(crate) fn may_be_hedged(&self) -> bool {
        self.is_idempotent && !self.ignores_attempt_timeout && !self.sends_age_on_retry
    }

    /// Returns whether the upload may take so long that its progress matters.
    pub(crate) fn is_large(&self) -> bool {
        self.body.len() > outgoing::PIECE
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
    /// The time allowed from the last progress of the upload until the first byte of the response.
    pub(crate) first_byte: Duration,
    /// The time allowed until the last byte of the response.
    pub(crate) last_byte: Duration,
}

/// The time limits for the steps of one attempt.
#[derive(Debug, Clone, Copy)]
struct StepLimits {
    lookup: Duration,
    /// For the TCP handshake.
    connect: Duration,
    /// For the TCP and TLS handshakes together.
    handshake: Duration,
    /// How long sent data may stay unacknowledged.
    delivery: Duration,
    /// How soon after the last progress of the upload the response must begin.
    response: Duration,
    /// How long the node may wait for a leader or a revision.
    node_wait: Duration,
    /// When all steps end.
    deadline: Instant,
}

impl StepLimits {
    /// Returns the deadline of a step that begins now.
    fn after(&self, limit: Duration) -> Instant {
        self.deadline.min(Instant::now() + limit)
    }
}

/// A complete response.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) endpoint: String,
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// The unread body, if the request set [`Request::streams_response`].
    pub(crate) body_stream: Option<Box<ResponseBody>>,
}

/// The kind of Muster server that a request is meant for. Nodes are recognized by their `Muster-Node` response header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerKind {
    Node,
    Registry,
}

impl Transport {
    /// Creates a transport. `first` is the first configured address, whose scheme becomes the default.
    pub(crate) fn new(
        connect_timeout: Duration,
        attempt_timeout: Duration,
        credentials: &Credentials,
        first: Option<&str>,
    ) -> Result<Self, Error> {
        let (tls, certificate) = credentials.load_tls()?;
        Ok(Self {
            pools: Arc::default(),
            tls: Arc::new(tls),
            certificate,
            pooled_certificate: Arc::default(),
            lookup: system_lookup,
            connect_timeout,
            attempt_timeout,
            scheme: credentials.scheme(first),
            nodes_need_tls: credentials.requires_tls(),
            registries_need_tls: credentials.issuer.is_some(),
            authorization: Arc::new(credentials.login.as_ref().map(Login::to_header_value).transpose()?.into()),
            recipients: Arc::new(Recipients::new(credentials.ca.is_some() || credentials.issuer.is_some())),
        })
    }

    /// Returns a transport that shares these connections, but does not send the user's password or token.
    pub(crate) fn without_login(&self) -> Self {
        Self { authorization: Arc::default(), ..self.clone() }
    }

    pub(crate) fn set_login(&self, login: &Login) -> Result<(), Error> {
        *self.lock_authorization() = Some(login.to_header_value()?);
        Ok(())
    }

    pub(crate) fn login(&self) -> CurrentLogin {
        CurrentLogin {
            authorization: self.lock_authorization().clone(),
            certificate: self.certificate().map(|current| current.cert.clone()),
        }
    }

    fn lock_authorization(&self) -> MutexGuard<'_, Option<HeaderValue>> {
        self.authorization.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the certificate from the profile or the files, as new connections present it.
    pub(crate) fn certificate(&self) -> Option<Arc<CertifiedKey>> {
        self.certificate.as_ref().map(|certificate| certificate.current())
    }

    /// Returns whether the files have changed since [`Self::certificate`] returned `earlier`.
    pub(crate) fn has_new_certificate(&self, earlier: Option<&Arc<CertifiedKey>>) -> bool {
        self.certificate().as_ref().map(Arc::as_ptr) != earlier.map(Arc::as_ptr)
    }

    /// Parses a node's address that the user has configured.
    pub(crate) fn parse_endpoint(&self, url: &str) -> Result<Endpoint, Error> {
        self.parse_address(url, self.nodes_need_tls, NODE_PORT)
    }

    /// Parses a node's address that a registry or another node has listed. They do not get to choose the scheme.
    pub(crate) fn parse_discovered_endpoint(&self, address: &str) -> Option<Endpoint> {
        if address.contains("://") { None } else { self.parse_endpoint(address).ok() }
    }

    pub(crate) fn parse_registry(&self, url: &str) -> Result<Endpoint, Error> {
        self.parse_address(url, self.registries_need_tls, REGISTRY_PORT)
    }

    /// Parses `host:port`, with or without a scheme, into the form `scheme://host:port`.
    fn parse_address(&self, url: &str, needs_tls: bool, default_port: u16) -> Result<Endpoint, Error> {
        let host = url.trim_end_matches('/');
        let whole = match url.contains("://") {
            true => url.to_owned(),
            false if host.contains(':') && !host.ends_with(']') => format!("{}://{url}", self.scheme),
            false => format!("{}://{host}:{default_port}", self.scheme),
        };
        // What precedes an `@` may be a password.
        let shown = url.rsplit_once('@').map_or(url.to_owned(), |(_, host)| format!("...@{host}"));
        let refuse = |why: &str| Error::Invalid(format!("invalid address `{shown}`: {why}; expected http://HOST:PORT"));
        let parsed = reqwest::Url::parse(&whole).map_err(|error| refuse(&error.to_string()))?;
        let scheme @ ("http" | "https") = parsed.scheme() else {
            return Err(refuse("only http and https are supported"));
        };
        if !matches!(parsed.path(), "" | "/") || parsed.query().is_some() || url.contains('@') {
            return Err(refuse("must consist of a host and a port"));
        }
        let scheme = if needs_tls { "https" } else { scheme };
        match (parsed.host_str(), parsed.port_or_known_default()) {
            (Some(host), Some(port)) if !host.is_empty() && port != 0 => Ok(format!("{scheme}://{host}:{port}").into()),
            _ => Err(refuse("must consist of a host and a port")),
        }
    }

    /// Returns how many IP addresses `endpoint` has, which is 0 until its first lookup has succeeded.
    pub(crate) fn count_addresses(&self, endpoint: &str) -> usize {
        self.pool(endpoint).resolver.addresses().len()
    }

    /// Waits until `endpoint` has addresses. A request that is not retried needs this, because its attempt may be
    /// shorter than the first lookup.
    pub(crate) async fn look_up(&self, endpoint: &str, deadline: Instant) -> Result<(), Error> {
        if self.count_addresses(endpoint) == 0 {
            self.pool(endpoint).resolver.resolve(deadline).await.map_err(|error| error.into_error(endpoint, false))?;
        }
        Ok(())
    }

    /// Sends `request` to the node at `endpoint` (`http://host:port`) and reads the response to its end.
    pub(crate) async fn send(
        &self,
        endpoint: &str,
        request: &Request,
        timeouts: AttemptTimeouts,
    ) -> Result<Response, SendError> {
        let mut limits = self.step_limits(timeouts, request.timeout_factor);
        if request.is_open_ended {
            // A write ends when it can no longer be retried.
            limits.response = if request.is_write { DEDUP_WINDOW } else { timeouts.last_byte };
        }
        let pool = self.pool(endpoint);
        self.look_for_member(endpoint, request, limits.deadline).await;
        let (address, response) = self.send_to_best(&pool, request, limits).await?;
        if response.status != StatusCode::MISDIRECTED_REQUEST {
            self.learn_members(request, &response);
            return Ok(response);
        }
        Ok(Box::pin(self.bypass_foreign_node(&pool, address, request, limits)).await?.unwrap_or(response))
    }

    /// Sends `request` to a registry. Only connecting has a shorter limit than `timeout`. A read also goes to the next
    /// address of the name if the first is slow.
    pub(crate) async fn send_to_registry(
        &self,
        endpoint: &str,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, SendError> {
        let timeouts = AttemptTimeouts { first_byte: timeout, last_byte: timeout };
        let limits = StepLimits { lookup: timeout, handshake: timeout, ..self.step_limits(timeouts, 1) };
        let pool = &self.pool(endpoint);
        if request.is_write {
            return self.send_to_best(pool, request, limits).await.map(|(_, response)| response);
        }
        let addresses = pool.resolver.resolve(limits.deadline).await?;
        let candidates = addresses.into_iter().map(|address| self.send_at(pool, address, request, limits)).collect();
        first_success(candidates, NEXT_ADDRESS_DELAY).await.map_err(SendError::most_telling)
    }

    fn step_limits(&self, timeouts: AttemptTimeouts, factor: u32) -> StepLimits {
        StepLimits {
            lookup: self.connect_timeout * factor,
            connect: self.connect_timeout * factor,
            handshake: self.connect_timeout * factor,
            delivery: (self.attempt_timeout * factor).min(MAX_WAIT),
            response: timeouts.first_byte * factor,
            node_wait: timeouts.first_byte,
            deadline: Instant::now() + timeouts.last_byte,
        }
    }

    fn pool(&self, endpoint: &str) -> Arc<Pool> {
        let mut pools = self.pools.lock().unwrap_or_else(PoisonError::into_inner);
        // A connection keeps its certificate, which may soon expire or be rotated out.
        let mut pooled = self.pooled_certificate.lock().unwrap_or_else(PoisonError::into_inner);
        if self.has_new_certificate(pooled.as_ref()) {
            *pooled = self.certificate();
            pools.values().for_each(|pool| pool.close_all_idle());
        }
        if let Some(pool) = pools.get(endpoint) {
            return pool.clone();
        }
        // Most of so many endpoints belong to nodes that have left.
        if pools.len() >= 2 * MAX_ENDPOINTS {
            pools.clear();
        }
        let pool = Arc::new(Pool::new(endpoint, self.tls.clone(), self.lookup));
        pools.insert(endpoint.to_owned(), pool.clone());
        pool
    }

    /// Tries the other addresses of a name, after the node at `foreign` has refused a request for another cluster.
    /// Returns `None` if that node speaks for the name: its address is current, and no other address responds.
    async fn bypass_foreign_node(
        &self,
        pool: &Arc<Pool>,
        foreign: SocketAddr,
        request: &Request,
        limits: StepLimits,
    ) -> Result<Option<Response>, SendError> {
        let current = pool.resolver.resolve_afresh(limits.deadline).await?;
        let mut refusal = None;
        for &address in &current {
            if address == foreign {
                continue;
            }
            match self.send_at(pool, address, request, limits).await {
                Ok(response) if response.status == StatusCode::MISDIRECTED_REQUEST => refusal = Some(response),
                Err(error) if error.unsent && current.contains(&foreign) => {}
                result => return result.map(Some),
            }
        }
        Ok(refusal)
    }

    /// Sends `request` to the best address that accepts a connection, preferably one that the call is not waiting for.
    async fn send_to_best(
        &self,
        pool: &Arc<Pool>,
        request: &Request,
        limits: StepLimits,
    ) -> Result<(SocketAddr, Response), SendError> {
        let (mut tried, mut errors) = (Vec::new(), Vec::new());
        loop {
            let best = || {
                let untried = pool.resolver.addresses().into_iter().filter(|address| !tried.contains(address));
                untried.min_by_key(|address| request.activity.is_awaiting(*address))
            };
            if !best().is_some_and(|address| pool.is_in_use(address)) {
                pool.resolver.resolve(limits.after(limits.lookup)).await?;
            }
            let Some(address) = best() else { return Err(SendError::most_telling(errors)) };
            match self.send_at(pool, address, request, limits).await {
                Err(error) if error.unsent && Instant::now() < limits.deadline => errors.push(error),
                result => return result.map(|response| (address, response)),
            }
            tried.push(address);
        }
    }

    /// Sends `request` to `address`, and ranks that by the result.
    async fn send_at(
        &self,
        pool: &Arc<Pool>,
        address: SocketAddr,
        request: &Request,
        limits: StepLimits,
    ) -> Result<Response, SendError> {
        if request.activity.is_awaiting(address) {
            pool.close_idle(address);
        }
        let result = Box::pin(self.send_with_login(pool, address, request, limits)).await;
        match &result {
            Ok(response) if response.shows_working_server() => pool.resolver.prefer(address),
            Ok(_) | Err(_) => pool.resolver.avoid(address),
        }
        if result.is_err() {
            pool.close_idle(address);
        }
        result
    }

    /// Sends `request` as a part of its call's activity.
    async fn exchange(
        &self,
        pool: &Arc<Pool>,
        address: SocketAddr,
        request: &Request,
        login: Option<&HeaderValue>,
        limits: StepLimits,
    ) -> Result<Response, SendError> {
        let exchange = request.activity.begin(pool.clone(), address);
        let result = match self.check_proxy(&exchange, &request.target, login, limits).await {
            Ok(None) => Box::pin(self.send_and_receive(&exchange, request, login, limits)).await,
            Ok(Some(refusal)) => Ok(refusal),
            Err(error) => Err(error.before_sending()),
        };
        request.activity.end(&exchange);
        result
    }

    /// Behind a proxy that decodes paths, a key with line breaks could end the request before `Muster-Path`. So such a
    /// key follows a trial request for no cluster, which a node refuses with 421, or with 400 if its path was decoded.
    /// Returns the response to a trial that has failed.
    async fn check_proxy(
        &self,
        exchange: &Arc<Exchange>,
        target: &str,
        login: Option<&HeaderValue>,
        limits: StepLimits,
    ) -> Result<Option<Response>, SendError> {
        let Some(path) = trial_path(target) else { return Ok(None) };
        let trial = Request { cluster: Some(Uuid::nil()), ..Request::get(path) };
        let response = Box::pin(self.send_and_receive(exchange, &trial, login, limits)).await?;
        if response.status.is_success() {
            return Err(SendError::new(FailureKind::Other, true, "this is not a node"));
        }
        Ok((response.status != StatusCode::MISDIRECTED_REQUEST).then_some(response))
    }

    async fn send_and_receive(
        &self,
        exchange: &Arc<Exchange>,
        request: &Request,
        login: Option<&HeaderValue>,
        limits: StepLimits,
    ) -> Result<Response, SendError> {
        let pool = &exchange.pool;
        let http = pool.client(exchange.address, limits).map_err(|error| Step::Connect.failed(&error))?;
        let call = Self::encode(&http, &pool.endpoint, request, login, limits);
        let mut raw = outgoing::send(call, request, exchange, limits).await?;
        let (status, headers) = (raw.status(), std::mem::take(raw.headers_mut()));
        let body = ResponseBody::new(raw, exchange.clone());
        let (body, body_stream) = if request.streams_response && status.is_success() {
            (Bytes::new(), Some(Box::new(body)))
        } else {
            let read = timeout_at(limits.deadline, body.read_to_end()).await;
            (read.map_err(|_| Step::Read.timed_out())??, None)
        };
        Ok(Response { endpoint: pool.endpoint.clone(), status, headers, body, body_stream })
    }

    /// Completes a request that is about to be sent.
    fn encode(
        http: &reqwest::Client,
        endpoint: &str,
        request: &Request,
        login: Option<&HeaderValue>,
        limits: StepLimits,
    ) -> reqwest::RequestBuilder {
        let mut target = request.target.clone();
        if request.min_revision > 0 {
            append_query_param(&mut target, "min_revision", request.min_revision);
        }
        if let Some(first_sent) = request.first_sent {
            append_query_param(&mut target, "sent_before", format_args!("{}ms", first_sent.elapsed().as_millis() + 1));
        }
        if request.may_wait_on_node {
            // Tell the node to time out slightly before the client does. The client then gets an error response that
            // says whether the write was applied, instead of no response at all.
            let time = limits.node_wait.min(limits.deadline - Instant::now());
            let wait = (time - time_reserved_for_response(time)).min(MAX_WAIT);
            append_query_param(&mut target, "timeout", format_args!("{}ms", wait.as_millis().max(1)));
        }
        let url = format!("{endpoint}{target}");
        let mut call = http
            .request(request.method.clone(), url)
            .header(header::CLIENT, HeaderValue::from_static("1"))
            .header(header::PATH, target)
            .headers(request.headers.clone());
        if let Some(login) = login {
            call = call.header(AUTHORIZATION, login);
        }
        if let Some(cluster) = request.cluster {
            call = call.header(header::CLUSTER, cluster.to_string());
        }
        call
    }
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
            // With these statuses, a proxy rejects the request itself. With others, it may reject a node's response.
            let may_be_forwarded = !matches!(self.status.as_u16(), 400 | 401 | 405 | 407 | 411 | 413 | 414 | 431);
            let advice =
                if self.status == StatusCode::PAYLOAD_TOO_LARGE { "; raise the proxy's size limit" } else { "" };
            let reason = format!("HTTP status {} without a Muster error body{advice}", self.status);
            return self.invalid_response_error(writes && may_be_forwarded, reason);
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
        if error.code == ErrorCode::InvalidValue && self.is_from_node() {
            return Error::InvalidValue(error.message);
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
            can_read_locally: error.local_read_advice.is_some(),
            was_applied: writes && error.code == ErrorCode::Internal && self.header_number(header::REVISION).is_some(),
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

    /// Whether the server has served the request, or refused it as any other node would.
    fn shows_working_server(&self) -> bool {
        self.status.is_success() || (self.is_from_node() && self.status < StatusCode::MISDIRECTED_REQUEST)
    }

    pub(crate) fn invalid_response_error(&self, writes: bool, reason: String) -> Error {
        let outcome = if writes { Outcome::Unknown } else { Outcome::NotApplied };
        Error::InvalidResponse { endpoint: self.endpoint.clone(), reason, outcome }
    }
}
