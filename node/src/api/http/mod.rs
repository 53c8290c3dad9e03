//! The client port.
//!
//! ```text
//! raw path -> Route (the table in routes.rs) -> handler -> keyspace, admin
//! ```
//!
//! Requests are routed by their raw path. actix would decode it first, but here `a%2Fb`, `a//b` and `a/../b` are three
//! keys. No handler knows about replication or storage.

mod answer;
mod body;
mod cluster;
mod condition;
mod dashboard;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod gateway;
mod health;
mod history;
mod idempotency;
mod inventory;
mod kv;
mod layout;
mod lease;
mod metrics;
mod openapi;
mod query;
mod ring;
mod routes;
pub(crate) mod server;
mod survey;
mod txn;
mod users;
mod watch;

use std::fmt;
use std::pin::pin;
use std::sync::Arc;

use actix_web::http::Method;
use actix_web::http::header::{AUTHORIZATION, HeaderValue};
use actix_web::web::Payload;
use actix_web::{HttpMessage, HttpRequest, HttpResponse};
use error::ApiError;
pub(super) use metrics::Metrics;
use muster_api::ErrorCode;
use query::Query;
use routes::Route;
pub(super) use survey::Surveys;
use uuid::Uuid;

use super::gate::{Caller, Level};
use super::observer::Observer;
use super::{AppState, admission};
use crate::model::ReadError;

/// The destination of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct At<'a> {
    route: Route,
    /// The variable part of the raw path.
    varying: &'a str,
}

fn only_reads(request: &HttpRequest) -> bool {
    matches!(*request.method(), Method::GET | Method::HEAD)
}

/// Identifies the client, checks its level, and stores it in the request.
async fn authenticate(app: &AppState, request: &HttpRequest, route: Route) -> Result<(), ApiError> {
    let caller = app.gate.identify(credentials(request), muster_listener::peer(request).as_deref()).await?;
    let call = format_args!("{} {}", request.method(), route.template());
    app.gate.allow_call(&caller, route.level(request.method()), call)?;
    request.extensions_mut().insert(caller);
    Ok(())
}

fn credentials(request: &HttpRequest) -> Option<&[u8]> {
    request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes)
}

/// Refuses a request that names another cluster in `Muster-Cluster`.
fn check_cluster(app: &AppState, request: &HttpRequest) -> Result<(), ApiError> {
    let Some(value) = request.headers().get(answer::CLUSTER) else { return Ok(()) };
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

/// Checks the level of a request again, after a wait.
fn allow_again(app: &AppState, request: &HttpRequest) -> Result<(), ApiError> {
    if app.gate.is_enabled()
        && let Some((route, _)) = Route::of(request.uri().path())
    {
        app.gate.allow(&caller(request), route.level(request.method()))?;
    }
    Ok(())
}

/// Handles a request if its client may use the route.
async fn guarded(
    app: &Arc<AppState>,
    request: &HttpRequest,
    payload: Payload,
    at: At<'_>,
) -> Result<HttpResponse, ApiError> {
    let level = at.route.level(request.method());
    check_cluster(app, request)?;
    let is_uninformed = level != Level::Anyone && app.keyspace.has_data().is_err();
    let class = at.route.class(request.method());
    let peer = muster_listener::peer(request);
    admission::admit(app, class, peer.as_deref(), credentials(request), || Query::timeout_of(request)).await?;
    // Without users, only the log of changes needs the caller.
    if level == Level::Root
        || at.route == Route::Users
        || (level == Level::User && (app.gate.is_enabled() || app.gate.has_secret()))
    {
        Box::pin(authenticate(app, request, at.route)).await?;
    }
    // actix copies this future several times for each request, so handlers are boxed. The most frequent one is small.
    let response = match at.route {
        Route::Key if only_reads(request) => kv::get(app, request, at.varying).await,
        route => route.call(app, request, payload, at.varying).await,
    };
    // A node without data answers questions about itself. Reads of keys fail, unless they wait for the data.
    if is_uninformed && only_reads(request) && app.gate.is_enabled() {
        app.keyspace.has_data()?;
        return Err(ReadError::NotReady("this node has just received the users; ask again".to_owned()).into());
    }
    response
}

/// The client of a request.
fn caller(request: &HttpRequest) -> Caller {
    request.extensions().get().cloned().unwrap_or_else(|| Caller::anonymous(request.head().peer_addr))
}

/// Drops a wait when its client closes the connection, so that the request gives up its place.
async fn unless_left<T>(request: &HttpRequest, wait: impl Future<Output = T>) -> Result<T, ApiError> {
    tokio::select! {
        biased;
        () = muster_listener::client_left(request) => {
            Err(ApiError::bad_request("the client has closed its side of the connection while the request waited"))
        }
        result = wait => Ok(result),
    }
}

/// Whether a read may wait for the writes of other clients.
fn may_wait(request: &HttpRequest) -> bool {
    has_parameter(request, "wait=") || has_parameter(request, "min_revision=")
}

fn has_parameter(request: &HttpRequest, start: &str) -> bool {
    request.query_string().split('&').any(|pair| pair.starts_with(start))
}

/// Answers any request.
async fn serve(app: &Arc<AppState>, request: &HttpRequest, payload: Payload) -> HttpResponse {
    let path = request.uri().path();
    let at = Route::of(path).map(|(route, varying)| At { route, varying });
    let route = at.map(|at| at.route);
    let call = fmt::from_fn(|f| write!(f, "{} {}", request.method(), route.map_or("", Route::template)));
    let is_timed = route.is_some_and(Route::is_timed) && !has_parameter(request, "wait=");
    let observer = Observer::new(app, call, request.head().peer_addr, is_timed);
    let answered = match (at, app.load.request(at.is_some_and(|at| at.route.is_monitoring()))) {
        (_, Err(overloaded)) => Err(overloaded.into()),
        (None, Ok(_)) => Err(ApiError::no_such_path(path)),
        (Some(at), Ok(_share)) if only_reads(request) && may_wait(request) => {
            observer.run(Box::pin(unless_left(request, guarded(app, request, payload, at)))).await.flatten()
        }
        (Some(at), Ok(_share)) => observer.run(pin!(guarded(app, request, payload, at))).await,
    };
    let response = match answered {
        Ok(response) => response,
        Err(error) if only_reads(request) => error.into_response(),
        Err(error) => error.of_write().into_response(),
    };
    app.metrics.answered(route, request.method(), &response, observer.elapsed());
    response
}
