//! The client port.
//!
//! ```text
//! raw path -> Route (the table below) -> handler -> keyspace, admin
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
mod idempotency;
mod kv;
mod layout;
mod lease;
mod metrics;
mod openapi;
mod query;
mod ring;
pub(crate) mod server;
mod txn;
mod users;
mod watch;

use std::sync::Arc;
use std::time::Instant;

use actix_web::http::Method;
use actix_web::http::header::{AUTHORIZATION, HeaderValue};
use actix_web::web::Payload;
use actix_web::{HttpMessage, HttpRequest, HttpResponse};
use error::ApiError;
pub(super) use metrics::Metrics;
use query::Query;

use super::AppState;
use super::gate::{Caller, Level};
use crate::model::ReadError;

/// The calls, in the order of [`ROUTES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    Key,
    Keys,
    History,
    Watch,
    Txn,
    Compact,
    Leases,
    Lease,
    Renew,
    Lock,
    RingKeys,
    RingKey,
    Ring,
    Members,
    State,
    Leader,
    Status,
    Activity,
    Config,
    ConfigValue,
    Transfer,
    Leave,
    Remove,
    Forget,
    Revision,
    Backup,
    Users,
    Login,
    Gateway,
    Version,
    Health,
    Live,
    LiveCheck,
    Ready,
    ReadyCheck,
    Metrics,
    OpenApi,
    Dashboard,
}

/// The methods of a call that only reads.
const READS: &str = "GET, HEAD";

/// Every call, with its path as in `openapi.json` and its methods as in `Allow`.
const ROUTES: [(Route, &str, &str); 38] = [
    (Route::Key, "/kv/{key}", "GET, HEAD, PUT, POST, DELETE"),
    (Route::Keys, "/kv", "GET, HEAD, DELETE"),
    (Route::History, "/history/{key}", READS),
    (Route::Watch, "/watch", "GET"),
    (Route::Txn, "/txn", "POST"),
    (Route::Compact, "/compact", "POST"),
    (Route::Leases, "/leases", "POST"),
    (Route::Lease, "/leases/{id}", "GET, HEAD, DELETE"),
    (Route::Renew, "/leases/{id}/renew", "POST"),
    (Route::Lock, "/locks/{name}", "GET, HEAD, POST, DELETE"),
    (Route::RingKeys, "/d", READS),
    (Route::RingKey, "/d/{key}", "GET, HEAD, PUT, POST, DELETE"),
    (Route::Ring, "/cluster/ring", READS),
    (Route::Members, "/cluster/members", READS),
    (Route::State, "/cluster/state", READS),
    (Route::Leader, "/cluster/leader", READS),
    (Route::Status, "/cluster/status", READS),
    (Route::Activity, "/cluster/activity", READS),
    (Route::Config, "/cluster/config", READS),
    (Route::ConfigValue, "/cluster/config/{name}", "PUT"),
    (Route::Transfer, "/cluster/leader/transfer", "POST"),
    (Route::Leave, "/cluster/members/{id}/leave", "POST"),
    (Route::Remove, "/cluster/members/{id}/remove", "POST"),
    (Route::Forget, "/cluster/ring/{id}/forget", "POST"),
    (Route::Revision, "/cluster/revision", "POST"),
    (Route::Backup, "/backup", "GET"),
    (Route::Users, "/users", "GET, HEAD, POST"),
    (Route::Login, "/login", "POST"),
    (Route::Gateway, "/v3/{call}", "POST"),
    (Route::Version, "/version", READS),
    (Route::Health, "/health", READS),
    (Route::Live, "/livez", READS),
    (Route::LiveCheck, "/livez/{check}", READS),
    (Route::Ready, "/readyz", READS),
    (Route::ReadyCheck, "/readyz/{check}", READS),
    (Route::Metrics, "/metrics", READS),
    (Route::OpenApi, "/openapi.json", READS),
    (Route::Dashboard, "/", READS),
];

async fn handle(
    app: &Arc<AppState>,
    request: &HttpRequest,
    payload: Payload,
    at: At<'_>,
) -> Result<HttpResponse, ApiError> {
    // actix copies this future several times for each request. The boxes keep it small.
    match (at.route, at.verb) {
        (Route::Key, Verb::Get | Verb::Head) => kv::get(app, request, at.varying).await,
        (Route::Key, Verb::Put | Verb::Post) => Box::pin(kv::put(app, request, payload, at.varying)).await,
        (Route::RingKey, Verb::Get | Verb::Head) => Box::pin(ring::get(app, request, at.varying)).await,
        (Route::RingKey, Verb::Put | Verb::Post) => Box::pin(ring::put(app, request, payload, at.varying)).await,
        _ => Box::pin(handle_other(app, request, payload, at)).await,
    }
}

/// Handles all requests except reads and puts of one key.
async fn handle_other(
    app: &Arc<AppState>,
    request: &HttpRequest,
    payload: Payload,
    at: At<'_>,
) -> Result<HttpResponse, ApiError> {
    let At { route, varying, verb } = at;
    let methods = ROUTES[route as usize].2;
    if verb.only_reads()
        && methods == READS
        && !matches!(route, Route::Ring | Route::RingKeys | Route::History)
        && !route.is_probe()
    {
        Query::parse(request.query_string())?.finish()?;
    }
    match (route, verb) {
        (Route::Key, Verb::Delete) => kv::delete(app, request, varying).await,
        (Route::Keys, Verb::Get | Verb::Head) => kv::list(app, request).await,
        (Route::Keys, Verb::Delete) => kv::delete_prefix(app, request).await,
        (Route::History, Verb::Get | Verb::Head) => kv::history(app, request, varying).await,
        (Route::Watch, Verb::Get) => watch::get(app, request).await,
        (Route::Txn, Verb::Post) => txn::post(app, request, payload).await,
        (Route::Compact, Verb::Post) => kv::compact(app, request, payload).await,
        (Route::Leases, Verb::Post) => lease::grant(app, request, payload).await,
        (Route::Lease, Verb::Get | Verb::Head) => lease::get(app, request, varying).await,
        (Route::Lease, Verb::Delete) => lease::revoke(app, request, varying).await,
        (Route::Renew, Verb::Post) => lease::renew(app, request, varying).await,
        (Route::Lock, Verb::Get | Verb::Head) => lease::holder(app, request, varying).await,
        (Route::Lock, Verb::Post) => lease::lock(app, request, payload, varying).await,
        (Route::Lock, Verb::Delete) => lease::unlock(app, request, varying).await,
        (Route::RingKeys, Verb::Get | Verb::Head) => ring::list(app, request).await,
        (Route::RingKey, Verb::Delete) => ring::delete(app, request, varying).await,
        (Route::Ring, Verb::Get | Verb::Head) => layout::get(app, request).await,
        (Route::Members, Verb::Get | Verb::Head) => Ok(answer::ok(&app.admin.members())),
        (Route::State, Verb::Get | Verb::Head) => Ok(answer::ok(&app.admin.state().await?)),
        (Route::Leader, Verb::Get | Verb::Head) => match app.admin.leader() {
            Some(leader) => Ok(answer::ok(&leader)),
            None => Err(ApiError::no_leader(&app.admin.no_leader_reason())),
        },
        (Route::Status, Verb::Get | Verb::Head) => Ok(answer::ok(&app.admin.status())),
        (Route::Activity, Verb::Get | Verb::Head) => Ok(answer::ok(&app.activity.get())),
        (Route::Config, Verb::Get | Verb::Head) => Ok(answer::ok(&app.admin.config())),
        (Route::ConfigValue, Verb::Put) => cluster::set_config(app, request, payload, varying).await,
        (Route::Transfer, Verb::Post) => cluster::transfer(app, request, payload).await,
        (Route::Leave, Verb::Post) => cluster::remove(app, request, payload, varying, true).await,
        (Route::Remove, Verb::Post) => cluster::remove(app, request, payload, varying, false).await,
        (Route::Forget, Verb::Post) => layout::forget(app, request, payload, varying).await,
        (Route::Revision, Verb::Post) => cluster::skip(app, request, payload).await,
        (Route::Backup, Verb::Get) => cluster::backup(app, request).await,
        (Route::Users, Verb::Get | Verb::Head) => users::get(app, request).await,
        (Route::Users, Verb::Post) => users::post(app, request, payload).await,
        (Route::Login, Verb::Post) => users::login(app, request, payload).await,
        (Route::Gateway, Verb::Post) => Ok(gateway::post(app, request, payload, varying).await),
        (Route::Version, Verb::Get | Verb::Head) => Ok(gateway::version()),
        (Route::Health, Verb::Get | Verb::Head) => Ok(gateway::health(app, request)),
        (Route::Live | Route::LiveCheck, Verb::Get | Verb::Head) => health::live(request),
        (Route::Ready | Route::ReadyCheck, Verb::Get | Verb::Head) => health::ready(app, request),
        (Route::Metrics, Verb::Get | Verb::Head) => Ok(metrics::get(app).await),
        (Route::OpenApi, Verb::Get | Verb::Head) => Ok(openapi::get()),
        (Route::Dashboard, Verb::Get | Verb::Head) => Ok(dashboard::get()),
        _ => Err(ApiError::method_not_allowed(methods)),
    }
}

/// The destination of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct At<'a> {
    route: Route,
    /// The variable part of the raw path.
    varying: &'a str,
    verb: Verb,
}

/// A method. HEAD is handled like GET, and the server omits the body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verb {
    Get,
    Head,
    Put,
    Post,
    Delete,
    Other,
}

impl Verb {
    const ALL: [Self; 6] = [Self::Get, Self::Head, Self::Put, Self::Post, Self::Delete, Self::Other];

    fn of(method: &Method) -> Self {
        match *method {
            Method::GET => Self::Get,
            Method::HEAD => Self::Head,
            Method::PUT => Self::Put,
            Method::POST => Self::Post,
            Method::DELETE => Self::Delete,
            _ => Self::Other,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Head => "HEAD",
            Self::Put => "PUT",
            Self::Post => "POST",
            Self::Delete => "DELETE",
            Self::Other => "other",
        }
    }

    fn only_reads(self) -> bool {
        matches!(self, Self::Get | Self::Head)
    }
}

impl Route {
    /// Finds the route of a raw path, and the variable part of that path.
    fn of(path: &str) -> Option<(Self, &str)> {
        // First, because it is by far the most frequent.
        if let Some(key) = path.strip_prefix("/kv/") {
            return Some((Self::Key, key));
        }
        if let Some(key) = path.strip_prefix("/d/") {
            return Some((Self::RingKey, key));
        }
        if let Some(call) = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/")) {
            return Some((Self::Gateway, call));
        }
        if let Some(key) = path.strip_prefix("/history/") {
            return Some((Self::History, key));
        }
        if let Some(name) = path.strip_prefix("/locks/") {
            return Some((Self::Lock, name));
        }
        if let Some(rest) = path.strip_prefix("/leases/") {
            return Some(rest.strip_suffix("/renew").map_or((Self::Lease, rest), |id| (Self::Renew, id)));
        }
        if let Some(rest) = path.strip_prefix("/cluster/members/") {
            let (id, action) = rest.split_once('/')?;
            return match action {
                "leave" => Some((Self::Leave, id)),
                "remove" => Some((Self::Remove, id)),
                _ => None,
            };
        }
        if let Some(id) = path.strip_prefix("/cluster/ring/").and_then(|rest| rest.strip_suffix("/forget")) {
            return Some((Self::Forget, id));
        }
        if let Some(name) = path.strip_prefix("/cluster/config/").filter(|name| !name.is_empty() && !name.contains('/'))
        {
            return Some((Self::ConfigValue, name));
        }
        match path.rsplit_once('/').filter(|(_, check)| !check.is_empty()) {
            Some(("/livez", check)) => return Some((Self::LiveCheck, check)),
            Some(("/readyz", check)) => return Some((Self::ReadyCheck, check)),
            _ => {}
        }
        // Templates with a variable part were handled above.
        let fixed = ROUTES.iter().find(|(_, template, _)| *template == path && !template.contains('{'));
        fixed.map(|(route, ..)| (*route, ""))
    }

    /// Whether monitoring uses it. Such requests are admitted under any load.
    fn is_monitoring(self) -> bool {
        self.is_probe() || self == Self::Metrics
    }

    fn is_probe(self) -> bool {
        matches!(self, Self::Live | Self::LiveCheck | Self::Ready | Self::ReadyCheck | Self::Health)
    }

    /// The privilege that it requires. Handlers check keys separately.
    fn level(self, verb: Verb) -> Level {
        use Route::*;
        match self {
            // The gateway has the rules of etcd's API.
            Gateway | Version | Health | Live | LiveCheck | Ready | ReadyCheck | Metrics | OpenApi => Level::Anyone,
            Users if !verb.only_reads() => Level::Root,
            Key | Keys | History | Watch | Txn | Leases | Lease | Renew | Lock | RingKeys | RingKey | Ring
            | Members | State | Leader | Status | Activity | Config | Users | Login | Dashboard => Level::User,
            Compact | ConfigValue | Transfer | Leave | Remove | Forget | Revision | Backup => Level::Root,
        }
    }
}

/// Identifies the client, checks its level, and stores it in the request.
async fn let_in(app: &AppState, request: &HttpRequest, level: Level) -> Result<(), ApiError> {
    let proof = request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes);
    let caller = app.gate.identify(proof, muster_listener::peer(request).as_deref()).await?;
    app.gate.allow(&caller, level)?;
    request.extensions_mut().insert(caller);
    Ok(())
}

/// Checks the level of a request again, after a wait.
fn allow_again(app: &AppState, request: &HttpRequest) -> Result<(), ApiError> {
    if app.gate.is_enabled()
        && let Some((route, _)) = Route::of(request.uri().path())
    {
        app.gate.allow(&caller(request), route.level(Verb::of(request.method())))?;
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
    let level = at.route.level(at.verb);
    if level != Level::Anyone
        && let Some(peer) = muster_listener::peer(request).filter(|peer| !peer.is_trusted())
    {
        app.gate.recognize(request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes), &peer);
    }
    let is_uninformed = level != Level::Anyone && app.keyspace.has_data().is_err();
    // A put catches up later, in `kv::write`, so that its body counts against the budget while it waits.
    let needs_leader =
        level != Level::Anyone && !at.verb.only_reads() && !matches!(at.route, Route::Login | Route::Key);
    if matches!(at.route, Route::RingKey | Route::RingKeys) {
        // The ring works without a leader, and then goes by the users that this node has.
        app.keyspace.has_data()?;
    } else if (needs_leader || at.route == Route::Backup) && !app.keyspace.is_in_touch() {
        let _place = app.admission.unidentified(muster_listener::peer(request).as_deref())?;
        Box::pin(app.keyspace.await_leader_contact(Query::timeout_of(request))).await?;
    }
    // Without users, only the log of changes needs the caller.
    if level == Level::Root || at.route == Route::Users || (level == Level::User && app.gate.is_enabled()) {
        Box::pin(let_in(app, request, level)).await?;
    }
    let response = handle(app, request, payload, at).await;
    // A node without data answers questions about itself. Reads of keys fail, unless they wait for the data.
    if is_uninformed && at.verb.only_reads() && app.gate.is_enabled() {
        return Err(ReadError::NotReady("this node has just received the users; ask again".to_owned()).into());
    }
    response
}

/// The client of a request.
fn caller(request: &HttpRequest) -> Caller {
    request.extensions().get().cloned().unwrap_or_default()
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
    request.query_string().split('&').any(|pair| pair.starts_with("wait=") || pair.starts_with("min_revision="))
}

/// Answers any request.
async fn serve(app: &Arc<AppState>, request: &HttpRequest, payload: Payload) -> HttpResponse {
    let came = Instant::now();
    let verb = Verb::of(request.method());
    let path = request.uri().path();
    let at = Route::of(path).map(|(route, varying)| At { route, varying, verb });
    let answered = match (at, app.admission.request(at.is_some_and(|at| at.route.is_monitoring()))) {
        (_, Err(overloaded)) => Err(overloaded.into()),
        (None, Ok(_)) => Err(ApiError::no_such_path(path)),
        (Some(at), Ok(_share)) if verb.only_reads() && may_wait(request) => {
            Box::pin(unless_left(request, guarded(app, request, payload, at))).await.flatten()
        }
        (Some(at), Ok(_share)) => guarded(app, request, payload, at).await,
    };
    let response = match answered {
        Ok(response) => response,
        Err(error) if verb.only_reads() => error.into_response(),
        Err(error) => error.of_write().into_response(),
    };
    let route = at.map(|at| at.route);
    let took = came.elapsed();
    app.metrics.answered(route, verb, &response, took);
    if matches!(route, Some(Route::Key | Route::Keys | Route::Txn | Route::RingKey | Route::RingKeys))
        && !request.query_string().contains("wait=")
    {
        app.activity.answered(verb.only_reads(), took);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_in_the_order_of_the_routes() {
        for (at, (route, ..)) in ROUTES.iter().enumerate() {
            assert_eq!(*route as usize, at, "{route:?}");
        }
    }

    #[test]
    fn paths_are_not_decoded() {
        assert_eq!(Route::of("/kv/a//b"), Some((Route::Key, "a//b")));
        assert_eq!(Route::of("/kv/a/../b"), Some((Route::Key, "a/../b")));
        assert_eq!(Route::of("/kv/"), Some((Route::Key, "")));
        assert_eq!(Route::of("/kv/%2F"), Some((Route::Key, "%2F")));
        assert_eq!(Route::of("/kv"), Some((Route::Keys, "")));
        assert_eq!(Route::of("/"), Some((Route::Dashboard, "")));
        assert_eq!(Route::of("/cluster/members/x/leave"), Some((Route::Leave, "x")));
        assert_eq!(Route::of("/cluster/ring/x/forget"), Some((Route::Forget, "x")));
        assert_eq!(Route::of("/cluster/config/voters"), Some((Route::ConfigValue, "voters")));
        for nowhere in
            ["", "*", "//kv", "/KV", "/kvx", "/kv{key}", "/livez/", "/cluster/config/", "/cluster/ring/x", "/%6bv/a"]
        {
            assert_eq!(Route::of(nowhere), None, "{nowhere}");
        }
        assert_eq!(Route::of("/cluster/members/{id}/leave"), Some((Route::Leave, "{id}")));
    }

    #[test]
    fn the_reference_names_every_call() {
        let text = include_str!("../../../../docs/reference/http.md");
        for (_, path, methods) in ROUTES {
            for method in methods.split(", ").filter(|method| *method != "HEAD") {
                assert!(text.contains(&format!("| `{method} {path}`")), "{method} {path}");
            }
        }
    }
}
