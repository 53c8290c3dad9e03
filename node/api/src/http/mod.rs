//! Muster's HTTP API.
//!
//! ```text
//! raw path -> Route (the table in routes/mod.rs) -> handler -> a service
//! ```
//!
//! Requests are routed by their raw path. actix would decode it first, but here `a%2Fb`, `a//b` and `a/../b` are three
//! different keys. Handlers know nothing about replication or storage.
//!
//! Our clients repeat the path and the query in `Muster-Path`. Such a request is refused unless both arrive unchanged,
//! because a proxy that rewrites them could make it change another key.

mod body;
mod condition;
mod dashboard;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod idempotency;
mod openapi;
mod query;
mod response;
mod routes;
pub(crate) mod server;

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use actix_web::http::header::{AUTHORIZATION, HeaderValue};
use actix_web::http::{Method, StatusCode};
use actix_web::web::Payload;
use actix_web::{FromRequest, HttpMessage, HttpRequest, HttpResponse};
use error::ApiError;
use muster_api::ErrorCode;
use muster_api::kv::Consistency;
use muster_store::model::{Freshness, ReadError};
use percent_encoding::percent_decode;
use query::Query;
pub(super) use routes::metrics::Metrics;
pub(super) use routes::survey::ClusterReportCache;
use routes::{Route, kv};
use uuid::Uuid;

use super::admission::CallClass;
use super::gate::{Caller, Denial, PrivilegeLevel};
use super::limits::{Overloaded, Priority, WaitPermit};
use super::observer::RequestObserver;
use super::{AppState, admission, denials};

/// The route that a request matched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RouteMatch<'a> {
    route: Route,
    /// The still-escaped part of the path that matched the route's placeholder, such as `{key}`.
    variable_part: &'a str,
}

fn is_read_request(request: &HttpRequest) -> bool {
    matches!(*request.method(), Method::GET | Method::HEAD)
}

/// Authenticates the client, checks its privilege level, and stores the [`Caller`] in the request.
async fn authenticate(app: &AppState, request: &HttpRequest, route: Route) -> Result<(), ApiError> {
    let level = route.required_privilege(request.method());
    let peer = muster_listener::request_peer(request);
    let timeout = || confirmation_timeout(request);
    let caller = denials::identify(app, authorization_header(request), peer.as_deref(), level, timeout).await?;
    app.gate.check_privilege_and_audit(&caller, level)?;
    request.extensions_mut().insert(caller);
    Ok(())
}

/// Authenticates a client whose login has ended during its request, and returns whether that has succeeded. It does if
/// authentication has just been enabled, or if the password was set to the same value, but never for an ended token.
async fn log_in_again(app: &AppState, request: &HttpRequest) -> bool {
    let Some((route, _)) = Route::match_path(request.uri().path()) else { return false };
    let caller = caller(request);
    let may_help = caller.name().is_none() || caller.password_login().is_some();
    may_help && authorization_header(request).is_some() && authenticate(app, request, route).await.is_ok()
}

/// Runs a permission check, and [confirms](denials::confirm) a denial unless the request is a local read.
async fn authorize<T>(
    app: &AppState,
    request: &HttpRequest,
    check: impl Fn() -> Result<T, Denial>,
) -> Result<T, Denial> {
    denials::confirm(app, || confirmation_timeout(request), check).await
}

/// Returns how long a request may wait for this node to catch up before it is denied, or `None` for a local read that
/// accepts data of any age.
fn confirmation_timeout(request: &HttpRequest) -> Option<Duration> {
    use Route::*;
    let is_local = is_read_request(request)
        && match Route::match_path(request.uri().path())?.0 {
            Key | Keys | History | PrefixHistory => Query::parse(request.query_string())
                .and_then(|mut query| query.take_freshness(Consistency::Linearizable))
                .is_ok_and(|freshness| freshness == Freshness::default()),
            RingKey | RingKeys | Watch | RevisionAt | Leases | Lease | Lock | Check | Backup => false,
            _ => true,
        };
    (!is_local).then(|| Query::peek_timeout(request))
}

fn request_priority(request: &HttpRequest) -> Priority {
    Route::match_path(request.uri().path()).map_or(Priority::Ordinary, |(route, part)| route.priority(part))
}

/// Stops counting a request as in flight until the permit is dropped. Fails if too many requests are waiting.
fn begin_long_wait<'a>(app: &'a AppState, request: &HttpRequest) -> Result<WaitPermit<'a>, Overloaded> {
    app.load_limits.begin_long_wait(request.peer_addr(), request_priority(request))
}

fn authorization_header(request: &HttpRequest) -> Option<&[u8]> {
    request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes)
}

/// Refuses a request that names another cluster in `Muster-Cluster`.
fn check_cluster_id_header(app: &AppState, request: &HttpRequest) -> Result<(), ApiError> {
    let Some(value) = request.headers().get(response::CLUSTER) else { return Ok(()) };
    let Ok(wanted) = Uuid::try_parse_ascii(value.as_bytes()) else {
        return Err(ApiError::bad_request("`Muster-Cluster` must be the id of a cluster, which is a UUID"));
    };
    match app.identity.cluster_id() {
        Some(own) if own == wanted => Ok(()),
        Some(_) if let Err(fenced) = app.keyspace.check_not_fenced() => Err(fenced.into()),
        Some(own) if app.identity.replaced_clusters().contains(&wanted) => {
            Err(ApiError::new(ErrorCode::ClusterReplaced, format!("cluster {wanted} was replaced by cluster {own}")))
        }
        Some(own) => Err(ApiError::new(
            ErrorCode::WrongCluster,
            format!("the address has a new owner: this node belongs to cluster {own}, not to {wanted}"),
        )),
        None => Err(ReadError::NotReady(format!(
            "this node has not joined a cluster yet: {}",
            app.reporter.public_no_leader_reason()
        ))
        .into()),
    }
}

/// Tells a client that does not know this cluster yet which clusters it has replaced. When a fenced node refuses a
/// request, it says that about its successor instead.
fn add_takeover_headers(app: &AppState, request: &HttpRequest, response: &mut HttpResponse) {
    let is_refused = response.status() == StatusCode::MISDIRECTED_REQUEST;
    let replaces = match is_refused.then(|| app.identity.takeover()).flatten() {
        Some(takeover) => {
            response.headers_mut().insert(response::SUCCESSOR, response::id_header_value(takeover.successor));
            takeover.replaces
        }
        None if is_refused || !request.headers().contains_key(response::CLUSTER) => app.identity.replaced_clusters(),
        None => return,
    };
    if !replaces.is_empty()
        && let Ok(ids) = HeaderValue::try_from(Vec::from_iter(replaces.iter().map(Uuid::to_string)).join(","))
    {
        response.headers_mut().insert(response::REPLACES, ids);
    }
}

/// Refuses a request whose path differs from `Muster-Path` in more than its escaping. The path would name another key,
/// another lock, or even another call. Likewise for the query: without its `prefix`, a request would cover every key.
fn check_path_header(request: &HttpRequest) -> Result<(), ApiError> {
    let Some(sent) = request.headers().get(muster_api::header::PATH) else { return Ok(()) };
    let sent = String::from_utf8_lossy(sent.as_bytes());
    let (path, query) = sent.split_once('?').unwrap_or((&*sent, ""));
    let received = request.uri().path();
    if path != received && percent_decode(path.as_bytes()).ne(percent_decode(received.as_bytes())) {
        return Err(ApiError::bad_request(format!(
            "a proxy has changed the path `{path:.200}` to `{received:.200}`, so nothing was read or written. The proxy \
             must pass paths on unchanged; in nginx, remove everything after the address in `proxy_pass`, even a slash"
        )));
    }
    let received = request.query_string();
    if !query.is_empty() && query != received && !Query::parse(received)?.includes(&Query::parse(query)?) {
        return Err(ApiError::bad_request(format!(
            "a proxy has changed the query `?{query:.200}` to `?{received:.200}`, so nothing was read or written. The \
             proxy must pass queries on unchanged; in nginx, remove everything after the address in `proxy_pass`"
        )));
    }
    Ok(())
}

/// Checks the client's privilege level again. Call this after a wait, during which the privileges may have been
/// revoked.
fn recheck_privilege(app: &AppState, request: &HttpRequest) -> Result<(), ApiError> {
    if app.gate.is_auth_enabled()
        && let Some((route, _)) = Route::match_path(request.uri().path())
    {
        app.gate.check_privilege(&caller(request), route.required_privilege(request.method()))?;
    }
    Ok(())
}

/// Admits and authenticates a request, and then runs its handler.
async fn admit_and_handle(
    app: &Arc<AppState>,
    request: &HttpRequest,
    payload: Payload,
    at: RouteMatch<'_>,
) -> Result<HttpResponse, ApiError> {
    let level = at.route.required_privilege(request.method());
    check_cluster_id_header(app, request)?;
    // A diverged node has the users, and must be able to report its status.
    let lacked_users =
        level != PrivilegeLevel::Anyone && app.keyspace.check_has_data().is_err() && !app.keyspace.has_diverged();
    let class = at.route.class(request.method());
    let peer = muster_listener::request_peer(request);
    admission::admit_call(app, class, peer.as_deref(), authorization_header(request), || Query::peek_timeout(request))
        .await?;
    // While authentication is disabled, don't identify the caller of an ordinary call without credentials.
    // Administrative calls always identify the caller, for the audit log. With credentials, that costs a round trip to
    // the leader, for which renewals and the ring must not wait.
    let has_credentials = level != PrivilegeLevel::Anyone && authorization_header(request).is_some();
    if matches!(level, PrivilegeLevel::Operator | PrivilegeLevel::Root)
        || at.route == Route::Users
        || (has_credentials && !matches!(at.route, Route::Renew | Route::RingKey | Route::RingKeys))
        || (level == PrivilegeLevel::User && (app.gate.is_auth_enabled() || app.gate.has_secret()))
    {
        Box::pin(authenticate(app, request, at.route)).await?;
    }
    let _share = match at.route {
        // The gateway authenticates its clients itself.
        Route::Gateway => None,
        route => Some(app.load_limits.admit_client(route.priority(at.variable_part))?),
    };
    // `Route::call` boxes the handler's future, because actix copies this function's future several times per request.
    // Reading a key is the most frequent call and has a small future, so its handler is called directly, without the
    // allocation.
    let response = match at.route {
        Route::Key if is_read_request(request) => kv::get_key(app, request, at.variable_part).await,
        route => route.call(app, request, payload, at.variable_part).await,
    };
    // Clients take 401 as final, so a request that only needs a new login is repeated. If it has used up its body or a
    // part of its wait, the client has to do that.
    if has_credentials
        && response.as_ref().is_err_and(|error| error.status() == StatusCode::UNAUTHORIZED)
        && Box::pin(log_in_again(app, request)).await
    {
        if is_read_request(request)
            && !is_blocking_read(request)
            && let Ok(no_body) = Payload::extract(request).await
        {
            return at.route.call(app, request, no_body, at.variable_part).await;
        }
        return Err(ReadError::NotReady("the users have changed during the request; try again".to_owned()).into());
    }
    // A new node serves status reads without authentication, because it has not replicated the users and roles yet. If
    // they arrived during this request and authentication turns out to be enabled, discard the response, because the
    // client's permissions were never checked.
    if lacked_users && is_read_request(request) && app.gate.is_auth_enabled() {
        app.keyspace.check_has_data()?;
        return Err(ReadError::NotReady(
            "authentication was enabled on this node during the request; try again".to_owned(),
        )
        .into());
    }
    // Gossip delivers the members together with the news that they require authentication. If both arrived after the
    // call was admitted, the response lists members that the client may not see.
    if lacked_users && class == CallClass::Members {
        admission::admit_call(app, class, peer.as_deref(), None, || Query::peek_timeout(request)).await?;
    }
    response
}

/// Returns the [`Caller`] that [`authenticate`] stored in the request, or an anonymous caller.
fn caller(request: &HttpRequest) -> Caller {
    request.extensions().get().cloned().unwrap_or_else(|| Caller::anonymous(request.head().peer_addr))
}

/// Awaits `wait`, but fails as soon as the client disconnects, so that an abandoned request stops counting against the
/// load limits.
async fn cancel_on_disconnect<T>(request: &HttpRequest, wait: impl Future<Output = T>) -> Result<T, ApiError> {
    tokio::select! {
        biased;
        () = muster_listener::wait_for_client_disconnect(request) => {
            Err(ApiError::bad_request("the client closed its side of the connection while the request was waiting"))
        }
        result = wait => Ok(result),
    }
}

/// Whether the request has a parameter that can make a read block until some future write happens.
fn is_blocking_read(request: &HttpRequest) -> bool {
    has_query_parameter(request, "wait=") || has_query_parameter(request, "min_revision=")
}

fn has_query_parameter(request: &HttpRequest, start: &str) -> bool {
    request.query_string().split('&').any(|pair| pair.starts_with(start))
}

/// Handles a request and records its metrics.
async fn handle_http_request(app: &Arc<AppState>, request: &HttpRequest, payload: Payload) -> HttpResponse {
    let path = request.uri().path();
    let at = Route::match_path(path).map(|(route, variable_part)| RouteMatch { route, variable_part });
    let route = at.map(|at| at.route);
    let call = fmt::from_fn(|f| write!(f, "{} {}", request.method(), route.map_or("", Route::template)));
    let is_timed = route.is_some_and(Route::expects_prompt_response) && !has_query_parameter(request, "wait=");
    let observer = RequestObserver::new(app, call, request.head().peer_addr, is_timed);
    let priority = at.map_or(Priority::Ordinary, |at| at.route.priority(at.variable_part));
    let admitted = app.load_limits.admit_request(priority);
    let result = match (at, admitted) {
        (_, Err(overloaded)) => Err(overloaded.into()),
        // This precedes the 404 for an unknown path, which a client would take for an absent key.
        _ if let Err(changed) = check_path_header(request) => Err(changed),
        (None, Ok(_)) => Err(ApiError::no_such_path(path)),
        (Some(at), Ok(_share)) if is_read_request(request) && is_blocking_read(request) => observer
            .run_with_trace(Box::pin(cancel_on_disconnect(request, admit_and_handle(app, request, payload, at))))
            .await
            .flatten(),
        (Some(at), Ok(_share)) => observer.run_with_trace(pin!(admit_and_handle(app, request, payload, at))).await,
    };
    if let Some(reason) = result.as_ref().err().and_then(ApiError::reason_if_forbidden) {
        observer.record_denial(reason);
    }
    let response = unwrap_response(request, result);
    app.metrics.record_response(route, request.method(), &response, observer.elapsed());
    response
}

fn unwrap_response(request: &HttpRequest, result: Result<HttpResponse, ApiError>) -> HttpResponse {
    match result {
        Ok(response) => response,
        Err(error) if is_read_request(request) => error.into_response(),
        Err(error) => error.with_write_outcome().into_response(),
    }
}
