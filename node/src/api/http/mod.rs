//! Muster's HTTP API.
//!
//! ```text
//! raw path -> Route (the table in routes/mod.rs) -> handler -> keyspace, admin
//! ```
//!
//! Requests are routed by their raw path. actix would decode it first, but here `a%2Fb`, `a//b` and `a/../b` are three
//! different keys. Handlers know nothing about replication or storage.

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

use actix_web::http::Method;
use actix_web::http::header::{AUTHORIZATION, HeaderValue};
use actix_web::web::Payload;
use actix_web::{HttpMessage, HttpRequest, HttpResponse};
use error::ApiError;
use muster_api::ErrorCode;
use query::Query;
pub(super) use routes::metrics::Metrics;
pub(super) use routes::survey::Surveys;
use routes::{Route, kv};
use uuid::Uuid;

use super::gate::{Caller, Level};
use super::observer::Observer;
use super::{AppState, admission};
use crate::model::ReadError;

/// The route that a request matched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RouteMatch<'a> {
    route: Route,
    /// The still-escaped part of the path that matched the route's placeholder, such as `{key}`.
    variable_part: &'a str,
}

fn only_reads(request: &HttpRequest) -> bool {
    matches!(*request.method(), Method::GET | Method::HEAD)
}

/// Authenticates the client, checks its privilege level, and stores the [`Caller`] in the request.
async fn authenticate(app: &AppState, request: &HttpRequest, route: Route) -> Result<(), ApiError> {
    let caller = app.gate.identify(credentials(request), muster_listener::peer(request).as_deref()).await?;
    let call = format_args!("{} {}", request.method(), route.template());
    app.gate.check_level_and_audit(&caller, route.level(request.method()), call)?;
    request.extensions_mut().insert(caller);
    Ok(())
}

fn credentials(request: &HttpRequest) -> Option<&[u8]> {
    request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes)
}

/// Refuses a request that names another cluster in `Muster-Cluster`.
fn check_cluster(app: &AppState, request: &HttpRequest) -> Result<(), ApiError> {
    let Some(value) = request.headers().get(response::CLUSTER) else { return Ok(()) };
    let Ok(wanted) = Uuid::try_parse_ascii(value.as_bytes()) else {
        return Err(ApiError::bad_request("`Muster-Cluster` must be the id of a cluster, which is a UUID"));
    };
    let view = &app.admin.view;
    match view.cluster_id() {
        Some(own) if own == wanted => Ok(()),
        Some(own) if view.replaced().contains(&wanted) => {
            Err(ApiError::new(ErrorCode::ClusterReplaced, format!("cluster {wanted} was replaced by cluster {own}")))
        }
        Some(own) => {
            Err(ApiError::new(ErrorCode::WrongCluster, format!("this node belongs to cluster {own}, not to {wanted}")))
        }
        None => {
            Err(ReadError::NotReady(format!("this node is in no cluster yet: {}", app.admin.no_leader_reason())).into())
        }
    }
}

/// Checks the client's privilege level again. Call this after a wait, during which the privileges may have been
/// revoked.
fn recheck_level(app: &AppState, request: &HttpRequest) -> Result<(), ApiError> {
    if app.gate.is_enabled()
        && let Some((route, _)) = Route::of(request.uri().path())
    {
        app.gate.check_level(&caller(request), route.level(request.method()))?;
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
    let level = at.route.level(request.method());
    check_cluster(app, request)?;
    let lacked_users = level != Level::Anyone && app.keyspace.has_data().is_err();
    let class = at.route.class(request.method());
    let peer = muster_listener::peer(request);
    admission::admit(app, class, peer.as_deref(), credentials(request), || Query::timeout_of(request)).await?;
    // Skip authentication for ordinary calls while it is disabled. Administrative calls always identify the caller, for
    // the audit log.
    if level == Level::Root
        || at.route == Route::Users
        || (level == Level::User && (app.gate.is_enabled() || app.gate.has_secret()))
    {
        Box::pin(authenticate(app, request, at.route)).await?;
    }
    // `Route::call` boxes the handler's future, because actix copies this function's future several times per request.
    // Reading a key is the most frequent call and has a small future, so it skips that allocation.
    let response = match at.route {
        Route::Key if only_reads(request) => kv::get(app, request, at.variable_part).await,
        route => route.call(app, request, payload, at.variable_part).await,
    };
    // A node without data serves status reads without authentication, because it does not know the users yet. If it
    // learned during this request that authentication is enabled, discard the unauthorized response.
    if lacked_users && only_reads(request) && app.gate.is_enabled() {
        app.keyspace.has_data()?;
        return Err(ReadError::NotReady(
            "this node received the users while handling the request; try again".to_owned(),
        )
        .into());
    }
    response
}

/// Returns the [`Caller`] that [`authenticate`] stored in the request, or an anonymous caller.
fn caller(request: &HttpRequest) -> Caller {
    request.extensions().get().cloned().unwrap_or_else(|| Caller::anonymous(request.head().peer_addr))
}

/// Awaits `wait`, but fails as soon as the client disconnects, so that an abandoned request stops counting against the
/// load limits.
async fn unless_disconnected<T>(request: &HttpRequest, wait: impl Future<Output = T>) -> Result<T, ApiError> {
    tokio::select! {
        biased;
        () = muster_listener::client_disconnected(request) => {
            Err(ApiError::bad_request("the client closed its side of the connection while the request was waiting"))
        }
        result = wait => Ok(result),
    }
}

/// Whether the request has a parameter that can make a read block until some future write happens.
fn may_wait(request: &HttpRequest) -> bool {
    has_parameter(request, "wait=") || has_parameter(request, "min_revision=")
}

fn has_parameter(request: &HttpRequest, start: &str) -> bool {
    request.query_string().split('&').any(|pair| pair.starts_with(start))
}

/// Handles a request and records its metrics.
async fn serve(app: &Arc<AppState>, request: &HttpRequest, payload: Payload) -> HttpResponse {
    let path = request.uri().path();
    let at = Route::of(path).map(|(route, variable_part)| RouteMatch { route, variable_part });
    let route = at.map(|at| at.route);
    let call = fmt::from_fn(|f| write!(f, "{} {}", request.method(), route.map_or("", Route::template)));
    let is_timed = route.is_some_and(Route::is_timed) && !has_parameter(request, "wait=");
    let observer = Observer::new(app, call, request.head().peer_addr, is_timed);
    let result = match (at, app.load.admit_request(at.is_some_and(|at| at.route.is_monitoring()))) {
        (_, Err(overloaded)) => Err(overloaded.into()),
        (None, Ok(_)) => Err(ApiError::no_such_path(path)),
        (Some(at), Ok(_share)) if only_reads(request) && may_wait(request) => observer
            .run(Box::pin(unless_disconnected(request, admit_and_handle(app, request, payload, at))))
            .await
            .flatten(),
        (Some(at), Ok(_share)) => observer.run(pin!(admit_and_handle(app, request, payload, at))).await,
    };
    let response = match result {
        Ok(response) => response,
        Err(error) if only_reads(request) => error.into_response(),
        Err(error) => error.with_write_outcome().into_response(),
    };
    app.metrics.record_response(route, request.method(), &response, observer.elapsed());
    response
}
