//! Keeps a login from servers that must not get it: those that are no [recipients](super::recipients), and those that
//! want TLS.
//!
//! A server that wants TLS still serves health checks in plain text, but refuses `/version` with 401. Any other node
//! serves that to everyone, so asking for it is no failed login. A server may be secured or restarted at any time, so a
//! request with a login opens a connection only just after that question:
//!
//! ```text
//! an idle connection ──────────────────────────> the request, with the login
//! none ──> GET /version, without the login ──┬─> the request, with the login
//!                                            └─> 401: the error of the request
//! ```

use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::future::Either;
use reqwest::StatusCode;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use serde::Deserialize;
use tokio::time::Instant;
use tower_service::Service;

use super::failure::SendError;
use super::pool::{NEXT_ADDRESS_DELAY, Pool};
use super::{AttemptTimeouts, Request, Response, StepLimits, Transport};
use crate::api::users::Change;
use crate::api::{ErrorBody, FailureKind};
use crate::http::race::first_success;
use crate::http::routing::discovery::{MEMBERS_TIMEOUT, URGENT_REFRESH_INTERVAL};
use crate::http::routing::routes::Endpoint;

/// How many nodes are asked whether an unknown endpoint is a member. Three include a live node when two of five are down.
const NODES_TO_ASK: usize = 3;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// What a request without TLS carries, which decides whether it may open a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cargo {
    NoLogin,
    Login,
    /// A login, for a server that has just said that it needs no TLS.
    ClearedLogin,
}

tokio::task_local! {
    static CARGO: Cargo;
}

/// Wraps reqwest's connector, which would otherwise replace a lost connection unnoticed.
#[derive(Debug, Clone)]
pub(super) struct Gate<S> {
    pub(super) connector: S,
    /// Whether the server has said that it needs no TLS, since the last connection was opened.
    pub(super) is_cleared: Arc<AtomicBool>,
}

/// The part of `/cluster/members` and `/cluster/health` that names the members.
#[derive(Deserialize)]
struct MemberList {
    members: Vec<MemberAddress>,
}

#[derive(Deserialize)]
struct MemberAddress {
    http: String,
}

impl<S: Service<T, Error = BoxError>, T> Service<T> for Gate<S> {
    type Response = S::Response;
    type Error = BoxError;
    type Future = Either<S::Future, std::future::Ready<Result<S::Response, BoxError>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.connector.poll_ready(cx)
    }

    fn call(&mut self, target: T) -> Self::Future {
        match CARGO.try_get().unwrap_or(Cargo::NoLogin) {
            Cargo::Login => return Either::Right(ready(Err("the server may need TLS by now".into()))),
            // A login could use this connection next.
            Cargo::NoLogin => self.is_cleared.store(false, Ordering::Relaxed),
            Cargo::ClearedLogin => {}
        }
        Either::Left(self.connector.call(target))
    }
}

impl Request {
    /// Returns whether every node serves this request without a login.
    pub(crate) fn is_health_check(&self) -> bool {
        matches!(self.path().split('/').nth(1), Some("livez" | "readyz"))
    }

    fn path(&self) -> &str {
        self.target.split('?').next().unwrap_or_default()
    }

    /// Returns whether the request itself has a password or a token, apart from the client's login.
    fn has_credentials(&self) -> bool {
        let has_password = match self.path() {
            _ if self.body.is_empty() => false,
            "/users" => matches!(
                serde_json::from_slice(&self.body),
                Ok(Change::AddUser { password: Some(_), .. } | Change::SetPassword { .. }) | Err(_)
            ),
            path => path == "/password" || (path.starts_with("/v3") && path.contains("/auth/")),
        };
        has_password || self.headers.contains_key(AUTHORIZATION)
    }
}

impl Transport {
    /// Sends `request` to `address`, with the client's login. Nothing else adds that to a request.
    pub(super) async fn send_with_login(
        &self,
        pool: &Arc<Pool>,
        address: SocketAddr,
        request: &Request,
        limits: StepLimits,
    ) -> Result<Response, SendError> {
        let login = self.login_for(request);
        let send = || self.exchange(pool, address, request, login.as_ref(), limits);
        if login.is_none() && !request.has_credentials() {
            return send().await;
        }
        if !self.recipients.contains(&pool.endpoint) {
            return Err(SendError::withheld_login());
        }
        if pool.has_tls {
            return send().await;
        }
        if pool.is_cleared(address) {
            match CARGO.scope(Cargo::Login, send()).await {
                Err(error) if error.unsent && Instant::now() < limits.deadline => {}
                result => return result,
            }
        }
        let question = Request { activity: request.activity.clone(), ..Request::get("/version".to_owned()) };
        let response =
            self.exchange(pool, address, &question, None, limits).await.map_err(SendError::before_sending)?;
        let is_from_muster = response.is_from_node() || serde_json::from_slice::<ErrorBody>(&response.body).is_ok();
        match response.status.as_u16() {
            401 if is_from_muster => return Ok(response),
            _ if is_from_muster => pool.mark_cleared(address),
            // A proxy may want the login itself, or pass on only some paths.
            200..300 | 401 | 404 => pool.mark_cleared(address),
            408 | 429 | 500.. => {
                let reason = format!("a proxy responded with {}", response.status);
                return Err(SendError::new(FailureKind::Other, false, reason).before_sending());
            }
            // Web servers and proxies turn away plain HTTP with a redirect, 400, 403 or 426.
            _ => {
                let reason = format!("the server responds to plain HTTP with {}; use https://", response.status);
                return Err(SendError::new(FailureKind::Credentials, true, reason));
            }
        }
        CARGO.scope(Cargo::ClearedLogin, send()).await
    }

    /// If `request` has a login that `endpoint` may not get so far, asks the recipients whether that is a member.
    pub(super) async fn look_for_member(&self, endpoint: &str, request: &Request, deadline: Instant) {
        if (self.login_for(request).is_none() && !request.has_credentials()) || self.recipients.contains(endpoint) {
            return;
        }
        let ask = async |node: &Endpoint| {
            let request = Request { cluster: request.cluster, ..Request::get("/cluster/members".to_owned()) };
            let timeouts = AttemptTimeouts { first_byte: MEMBERS_TIMEOUT, last_byte: MEMBERS_TIMEOUT };
            let sent = self.send_to_best(&self.pool(node), &request, self.step_limits(timeouts, 1)).await;
            let (_, response) = sent.ok().filter(|(_, response)| response.status == StatusCode::OK).ok_or(())?;
            self.learn_members(&request, &response);
            Ok::<_, ()>(())
        };
        let search = async {
            let mut last = self.recipients.last_search.lock().await;
            if last.is_none_or(|last| last.elapsed() >= URGENT_REFRESH_INTERVAL) {
                let nodes = self.recipients.first(NODES_TO_ASK);
                let _: Result<_, _> = first_success(nodes.iter().map(ask).collect(), NEXT_ADDRESS_DELAY).await;
                *last = Some(Instant::now());
            }
        };
        let limit = (deadline - Instant::now()) / 2;
        let _: Result<_, _> = tokio::time::timeout(limit, Box::pin(search)).await;
    }

    /// Takes the members in a response as recipients, if its node is one.
    pub(super) fn learn_members(&self, request: &Request, response: &Response) {
        if matches!(request.path(), "/cluster/members" | "/cluster/health")
            && let Ok(MemberList { members }) = serde_json::from_slice(&response.body)
        {
            let members = members.iter().filter_map(|member| self.parse_discovered_endpoint(&member.http));
            self.recipients.add_members(&response.endpoint, members);
        }
    }

    fn login_for(&self, request: &Request) -> Option<HeaderValue> {
        if request.is_health_check() { None } else { self.lock_authorization().clone() }
    }
}
