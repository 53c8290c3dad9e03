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
#[cfg(test)]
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
use query::Query;
use routes::Route;
pub(super) use survey::Surveys;

use super::AppState;
use super::gate::{Caller, Level};
use super::observer::Observer;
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
async fn authenticate(app: &AppState, request: &HttpRequest, level: Level) -> Result<(), ApiError> {
    let credentials = request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes);
    let caller = app.gate.identify(credentials, muster_listener::peer(request).as_deref()).await?;
    app.gate.allow(&caller, level)?;
    request.extensions_mut().insert(caller);
    Ok(())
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
    if level != Level::Anyone {
        app.gate.allow_peer(muster_listener::peer(request).as_deref())?;
    }
    if level != Level::Anyone
        && let Some(peer) = muster_listener::peer(request).filter(|peer| !peer.is_trusted())
    {
        app.gate.recognize(request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes), &peer);
    }
    let is_uninformed = level != Level::Anyone && app.keyspace.has_data().is_err();
    // A put catches up later, in `kv::write`, so that its body counts against the budget while it waits.
    let needs_leader = level != Level::Anyone && !only_reads(request) && !matches!(at.route, Route::Login | Route::Key);
    if matches!(at.route, Route::RingKey | Route::RingKeys) {
        // The ring works without a leader, and then goes by the users that this node has.
        app.keyspace.has_data()?;
    } else if (needs_leader || at.route == Route::Backup) && !app.keyspace.is_in_touch() {
        let _permit = app.admission.unidentified(muster_listener::peer(request).as_deref())?;
        Box::pin(app.keyspace.await_leader_contact(Query::timeout_of(request))).await?;
    }
    // Without users, only the log of changes needs the caller.
    if level == Level::Root
        || at.route == Route::Users
        || (level == Level::User && (app.gate.is_enabled() || app.gate.has_secret()))
    {
        Box::pin(authenticate(app, request, level)).await?;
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
    let shows_members = matches!(at.route, Route::Members | Route::State | Route::ClusterHealth);
    let is_root = || muster_listener::peer(request).is_some_and(|peer| peer.is_root());
    if is_uninformed && shows_members && app.admin.view.roster().has_users() && !is_root() {
        return Err(ReadError::NotReady("this node has yet to get the users; use another one".to_owned()).into());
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
    let answered = match (at, app.admission.request(at.is_some_and(|at| at.route.is_monitoring()))) {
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
