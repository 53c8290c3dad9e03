//! The client port of the node and the registry. Each connection is wrapped in our own stream type, so that it can be
//! closed when it makes no progress. actix-web serves HTTP/1.1 on that stream and h2 serves HTTP/2, and both reach the
//! same routes.
//!
//! actix-web's `HttpServer` does not accept a custom stream, so this crate assembles a server from actix's parts. The
//! `connection::idle` module explains why the wrapper is needed.
//!
//! actix responds to an unparsable request with a 400, 408 or 431 without a body. No route sees such a request.

mod budget;
mod ceiling;
mod connection;
mod cors;
mod endless;
mod error;
mod guard;
mod http2;
mod networks;
mod outgoing;
mod system;

use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::num::NonZero;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use actix_http::error::DispatchError;
use actix_http::{ConnectionType, HttpService, KeepAlive, Protocol, Request};
use actix_server::{Server, ServerBuilder};
use actix_service::{ServiceFactory, fn_factory, fn_service, map_config};
use actix_web::body::{BodySize, MessageBody};
use actix_web::dev::{AppConfig, Service, ServiceResponse};
use actix_web::http::header::{CACHE_CONTROL, HeaderMap, HeaderValue};
use actix_web::web::ServiceConfig;
use actix_web::{App, HttpMessage, HttpRequest};
pub use budget::{Budget, BudgetExceeded, BudgetShare, Consumer, GuardedStream, RemoteAddr};
pub use ceiling::Ceiling;
use connection::idle::{ConnectionState, IdleMonitor, MonitoredConnection};
pub use connection::peer::Peer;
pub use connection::profiles::{PROFILE_EXPIRED, ProfileInUse, ProfilesInUse, expiry_check_delay};
use connection::stream::WatchedStream;
pub use connection::tls::{Tls, TlsFlags};
use connection::{profiles, scheduler, tls, untrusted};
pub use cors::parse_origin;
pub use endless::{TooManyStreams, build_endless_response};
pub use error::SecurityError;
use futures_util::FutureExt;
use guard::RequestGuard;
pub use guard::parse_host_name;
pub use http2::{GrpcHandler, PortBudgets, await_unless_stream_reset, send_with_backpressure};
use muster_common::fair::{Account, ClientId};
use muster_common::rate_limit::LogRateLimit;
use muster_common::wakeups::{self, Inbox};
pub use networks::AllowedNetworks;
pub use outgoing::{MessageParts, ResponseBudget, TooMuchUnread};
use socket2::{SockRef, TcpKeepalive};
pub use system::files::{check_file_limit, raise_file_limit};
pub use system::private::{make_new_files_private, warn_unless_private};
pub use system::secured::{mark_data_dir_secured, prevent_security_downgrade};
use tokio::net::TcpStream;
use tokio::sync::watch;

/// The kernel's send buffer for each connection, which the kernel may double. The default of 4 MiB would take 40 GiB
/// for ten thousand clients that do not read. 256 KiB is enough to saturate a 100 Mbit/s link with a round-trip time of
/// up to 20 ms.
const SEND_BUFFER: usize = 256 * 1024;

/// The idle time after which the kernel sends TCP keepalive probes.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// The connection limit per worker for `--metrics-http`. The same workers serve the client port, so these connections
/// also count against that port's limit.
const METRICS_CONNECTIONS: usize = 32;

static REFUSED_HTTP2: LogRateLimit = LogRateLimit::new();

/// The settings of a server, other than its routes.
#[derive(Clone, Default)]
pub struct SiteConfig {
    /// The server's own host names, which requests may always use.
    pub host_names: Vec<String>,
    /// The host names from `--allowed-hosts`.
    pub allowed_hosts: Vec<String>,
    /// The networks that the server serves while it needs no credentials.
    pub allowed_networks: AllowedNetworks,
    /// Returns whether the service itself demands credentials, whatever its TLS settings are.
    pub needs_login: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
    /// The origins of the web pages that may use the server.
    pub allowed_origins: Vec<String>,
    /// An extra socket that serves only health checks and `/metrics`, without TLS. See [`bind_metrics_socket`].
    pub metrics_socket: Option<Arc<TcpListener>>,
    /// Adds headers to every response.
    pub add_headers: Option<AddHeaders>,
    /// If this is set, the port serves TLS. Clients must use it, except while the cluster migrates to a secret.
    pub tls: Option<Tls>,
    /// Whether the service authenticates clients and calls [`Peer::mark_trusted`] itself.
    pub has_users: bool,
    /// The handler for gRPC. If it is `None`, gRPC calls go to the HTTP routes.
    pub grpc: Option<GrpcHandler>,
    /// While this returns a reason, the port speaks only HTTP/1.1, so that gRPC clients consider the server down and use
    /// another one.
    pub http2_refusal: Option<Arc<dyn Fn() -> Option<&'static str> + Send + Sync>>,
    /// The memory that connections, their buffers and their calls share with the budgets of the service.
    pub ceiling: Ceiling,
}

impl SiteConfig {
    /// Whether the server refuses clients without credentials at the moment.
    fn needs_credentials(&self) -> bool {
        self.tls.as_ref().is_some_and(Tls::needs_credentials) || self.needs_login.as_ref().is_some_and(|needs| needs())
    }

    fn reason_to_refuse_http2(&self) -> Option<&'static str> {
        self.http2_refusal.as_ref()?()
    }
}

/// Adds headers to a response.
pub type AddHeaders = Arc<dyn Fn(&mut HeaderMap) + Send + Sync>;

/// The limits and timeouts of a server.
#[derive(Debug, Clone)]
pub struct Limits {
    /// The number of worker threads, or `None` for one per core.
    pub workers: Option<usize>,
    /// The connection limit of each worker. At seven eighths of this limit, the worker starts evicting untrusted and
    /// idle connections.
    pub connections_per_worker: usize,
    /// The limit on concurrent HTTP/2 calls, including watches, across all trusted connections.
    pub calls: usize,
    /// The budget for the buffers of connections that have carried large requests or responses.
    pub buffer_bytes: usize,
    /// File descriptors reserved for the service itself. If the system's limit is too low, the connection limit is
    /// reduced.
    pub reserved_files: usize,
    /// The timeout for receiving the headers of a connection's first request.
    pub header_timeout: Duration,
    /// How long an idle connection is kept.
    pub keep_alive: Duration,
    /// The timeout from a request's first byte to the start of its response, with a resolution of one second.
    pub response_timeout: Duration,
    /// How many bytes a client may send before a response starts.
    pub max_pending_bytes: u64,
    /// How long a client may stop reading a response.
    pub stall_timeout: Duration,
    /// How long the server keeps reading after its last response, so that a TCP reset does not discard that response.
    pub linger: Duration,
    /// How long in-flight requests may continue when the server stops, in whole seconds.
    pub shutdown_seconds: u64,
}

/// Serves `routes` on dedicated threads. Must be called within a tokio runtime. The server must be polled in order to
/// stop.
///
/// Every response carries `Cache-Control: no-store`, since a cached response may be older than an acknowledged write.
///
/// # Errors
/// When a socket option cannot be set, or the open file limit is too low.
pub fn serve<R>(
    listener: TcpListener,
    mut limits: Limits,
    mut site: SiteConfig,
    routes: R,
) -> io::Result<(Server, PortBudgets)>
where
    R: Fn(&mut ServiceConfig) + Clone + Send + 'static,
{
    let cores = || std::thread::available_parallelism().map_or(1, NonZero::get);
    let workers = limits.workers.unwrap_or_else(cores);
    limits.workers = Some(workers);
    raise_file_limit();
    limits.connections_per_worker =
        system::files::connection_limit_per_worker(limits.connections_per_worker, workers, limits.reserved_files);
    check_file_limit(workers)?;
    let mut server = Server::build()
        .disable_signals()
        .workers(workers)
        .max_concurrent_connections(limits.connections_per_worker)
        .shutdown_timeout(limits.shutdown_seconds);
    let budgets = PortBudgets::new(&limits, &site.ceiling);
    if let Some(socket) = site.metrics_socket.take() {
        let limits = Limits { connections_per_worker: METRICS_CONNECTIONS, ..limits.clone() };
        let site = SiteConfig { add_headers: site.add_headers.clone(), ..SiteConfig::default() };
        // These few connections have budgets of their own, so that clients cannot keep out health checks.
        let budgets = PortBudgets::new(&limits, &site.ceiling);
        let guard = RequestGuard::for_metrics();
        server = add_listener(server, socket.try_clone()?, limits, site, budgets, guard, routes.clone())?;
    }
    let guard = RequestGuard::new(listener.local_addr()?, &site);
    Ok((add_listener(server, listener, limits, site, budgets.clone(), guard, routes)?.run(), budgets))
}

/// Binds the socket of `--metrics-http`.
///
/// # Errors
/// When the address cannot be bound.
pub fn bind_metrics_socket(address: SocketAddr) -> io::Result<Arc<TcpListener>> {
    let socket = TcpListener::bind(address)?;
    let address = socket.local_addr()?;
    log::info!(address:%; "health checks and metrics are also served on {address}");
    Ok(Arc::new(socket))
}

/// Adds a listening socket to `server`, with the service that handles its connections.
fn add_listener(
    server: ServerBuilder,
    listener: TcpListener,
    limits: Limits,
    site: SiteConfig,
    budgets: PortBudgets,
    guard: RequestGuard,
    routes: impl Fn(&mut ServiceConfig) + Clone + Send + 'static,
) -> io::Result<ServerBuilder> {
    // Accepted sockets inherit these options from the listening socket.
    SockRef::from(&listener).set_send_buffer_size(SEND_BUFFER)?;
    SockRef::from(&listener).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
    let stopping = server.graceful_shutdown_signal();
    // actix calls this factory on each worker thread. It builds that worker's HTTP/1.1 service and idle monitor.
    let factory = move || {
        let budgets = budgets.clone();
        let limits = limits.clone();
        let routes = routes.clone();
        let stopping = stopping.clone();
        let guard = guard.clone();
        let site = Rc::new(site.clone());
        fn_factory(move || {
            let app = || build_app(routes.clone(), guard.clone(), Rc::clone(&site));
            let routes = app().new_service(());
            let site = Rc::clone(&site);
            let limits = limits.clone();
            let budgets = budgets.clone();
            let own_stopping = stopping.clone();
            let stopping = stopping.clone();
            let http = HttpService::build()
                .keep_alive(KeepAlive::Timeout(limits.keep_alive))
                .client_request_timeout(limits.header_timeout)
                .client_disconnect_timeout(limits.linger)
                .graceful_shutdown_signal(move || {
                    let stopping = stopping.clone();
                    async move { stopping.notified().await }
                })
                .on_connect_ext(|stream: &WatchedStream, data| {
                    data.insert(Rc::clone(&stream.state));
                    data.insert(Rc::clone(&stream.peer));
                })
                .finish(app());
            endless::set_endless_response_limit(limits.connections_per_worker);
            let monitor = Rc::new(IdleMonitor::new(&limits, &budgets));
            async move {
                let http = Rc::new(http.new_service(()).await?);
                let inbox = Arc::new(Inbox::default());
                let reloads = tls::spawn_reload_watcher(site.tls.as_ref());
                let worker = Rc::new(Worker { site, limits, budgets, inbox, reloads, routes: routes.await? });
                // These tasks run until the worker's thread exits.
                tokio::task::spawn_local(worker.inbox.clone().run_relay());
                tokio::task::spawn_local(Rc::clone(&monitor).run());
                Ok::<_, ()>(fn_service(move |stream: TcpStream| {
                    let http = Rc::clone(&http);
                    let worker = Rc::clone(&worker);
                    let stopping = own_stopping.clone();
                    let address = stream.peer_addr().ok();
                    let watched = monitor.register_connection(address.map(|address| address.ip()));
                    async move {
                        let mut counted = worker.budgets.connections.empty_share(address);
                        counted.force_grow(1);
                        // For each connection, finish the TLS handshake and detect the HTTP version.
                        let (stream, is_http2) = tokio::select! {
                            biased;
                            opened = Box::pin(handshake_and_detect_protocol(
                                &worker.site, stream, &watched, worker.limits.header_timeout,
                            )) => opened?,
                            () = stopping.notified() => return Ok(()),
                        };
                        let peer = Rc::clone(&stream.peer);
                        // Serve the connection until it ends or its certificate is revoked or expires.
                        let serving = pin!(async {
                            if is_http2 {
                                Ok(Box::pin(worker.serve_http2(stream, stopping.notified())).await?)
                            } else {
                                serve_http1(http, stream).await
                            }
                        });
                        let serving = pin!(wakeups::relayed(worker.inbox.clone(), serving));
                        let account = Account::new(ClientId::of_address(peer.address));
                        let (tls, reloads) = (worker.site.tls.as_ref(), worker.reloads.clone());
                        let _tracked = tls.and_then(|tls| tls.track_connection(&peer));
                        tokio::select! {
                            biased;
                            () = tls::wait_until_connection_is_disallowed(tls, &peer, reloads) => Ok(()),
                            () = profiles::wait_until_profile_has_expired(tls, &peer) => Ok(()),
                            () = guard::wait_until_source_is_disallowed(&worker.site, &peer) => Ok(()),
                            served = account.scope(scheduler::run_fairly(serving)) => served,
                        }
                    }
                }))
            }
        })
    };
    server.listen("http", listener, factory)
}

/// Wraps the routes with the guard, CORS and the common response headers.
fn build_app(
    routes: impl FnOnce(&mut ServiceConfig),
    guard: RequestGuard,
    site: Rc<SiteConfig>,
) -> impl ServiceFactory<Request, Config = (), Response = ServiceResponse, Error = actix_web::Error, InitError = ()> {
    let app = App::new().configure(routes).wrap_fn(move |request, app| {
        let site = Rc::clone(&site);
        let origin = cors::allowed_origin(request.headers(), &site.allowed_origins).cloned();
        let preflight = cors::preflight_response(request.request(), &site.allowed_origins);
        let routed = match preflight.or_else(|| guard.rejection_response(request.request(), &site)) {
            None => {
                if !site.has_users
                    && !guard::is_public_path(request.path())
                    && let Some(peer) = request_peer(request.request())
                {
                    peer.mark_trusted();
                }
                Ok(app.call(request))
            }
            Some(refusal) => Err(request.into_response(refusal)),
        };
        async move {
            let mut response: ServiceResponse = match routed {
                Ok(handler) => handler.await?,
                Err(refused) => refused,
            };
            if let Some(state) = response.request().conn_data::<Rc<ConnectionState>>() {
                let bytes =
                    if let BodySize::Sized(bytes) = response.response().body().size() { bytes } else { u64::MAX };
                if state.buffers.record_response(bytes) {
                    response.response_mut().head_mut().set_connection_type(ConnectionType::Close);
                }
            }
            // No route takes an offer to upgrade, such as the `h2c` of Java's client. actix then closes the connection
            // whatever the response says, so tell the client not to reuse it (RFC 9112, section 9.6).
            if response.request().head().connection_type() == ConnectionType::Upgrade {
                response.response_mut().head_mut().set_connection_type(ConnectionType::Close);
            }
            response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
            if let Some(add_headers) = &site.add_headers {
                add_headers(response.headers_mut());
            }
            if let Some(origin) = origin {
                cors::add_cors_headers(response.headers_mut(), origin);
            }
            Ok(response)
        }
    });
    map_config(app, |()| AppConfig::default())
}

/// The state that the connections of one thread share.
struct Worker<S> {
    site: Rc<SiteConfig>,
    limits: Limits,
    budgets: PortBudgets,
    inbox: Arc<Inbox>,
    reloads: watch::Receiver<()>,
    routes: S,
}

impl<S: Service<Request, Response = ServiceResponse, Error = actix_web::Error>> Worker<S> {
    /// Serves HTTP/2 until the connection ends or makes no progress.
    async fn serve_http2(&self, stream: WatchedStream, stopping: impl Future<Output = ()>) -> io::Result<()> {
        let handler = |request, respond, peer: Rc<Peer>| match &self.site.grpc {
            Some(grpc) if http2::is_grpc(&request) => {
                match guard::source_refusal(&self.site, peer.address, request.uri().path()) {
                    Some(reason) => http2::deny_grpc_call(request, respond, reason).map(drop).boxed_local(),
                    None => grpc(request, respond, peer),
                }
            }
            _ => http2::bridge::handle_plain_request(&self.routes, &self.limits, request, respond, peer)
                .map(drop)
                .boxed_local(),
        };
        http2::serve_connection(stream, handler, &self.budgets, self.limits.header_timeout, stopping)
            .await
            .map_err(io::Error::other)
    }
}

/// Waits until the client has closed its side of the connection, which actix would otherwise hide from the handler. In
/// HTTP/2, this never returns, because the handler is dropped instead.
pub async fn wait_for_client_disconnect(request: &HttpRequest) {
    let Some(state) = request.conn_data::<Rc<ConnectionState>>() else { return std::future::pending().await };
    let _: Result<_, _> = state.disconnected.subscribe().wait_for(|disconnected| *disconnected).await;
}

/// Exempts a request from the [`Limits::response_timeout`]. Call it after the body was read. The caller must limit the
/// number of such requests itself.
pub fn disable_response_timeout(request: &HttpRequest) {
    if let Some(state) = request.conn_data::<Rc<ConnectionState>>() {
        state.disable_response_timeout();
    }
}

/// Returns the address and TLS identity of the client that sent `request`.
pub fn request_peer(request: &HttpRequest) -> Option<Rc<Peer>> {
    request.conn_data().cloned().or_else(|| request.extensions().get().cloned())
}

/// Waits up to `limit` for the TLS handshake and the first bytes. Also returns whether the client uses HTTP/2.
async fn handshake_and_detect_protocol(
    site: &SiteConfig,
    stream: TcpStream,
    watched: &MonitoredConnection,
    limit: Duration,
) -> io::Result<(WatchedStream, bool)> {
    // Responses are written whole, so Nagle's algorithm would only delay them.
    let _ = stream.set_nodelay(true);
    let opened = async {
        let (socket, peer) = tls::accept_with_optional_tls(site, stream).await?;
        let mut stream = WatchedStream::new(socket, peer, Rc::clone(&watched.state));
        let is_http2 = stream.detect_http2().await?;
        if is_http2 && let Some(reason) = site.reason_to_refuse_http2() {
            if let Some(suppressed) = REFUSED_HTTP2.try_acquire() {
                log::info!(
                    event = "http2_refused", suppressed;
                    "refused an HTTP/2 connection, so that gRPC clients use another node: {reason}{suppressed}"
                );
            }
            return Err(io::ErrorKind::Unsupported.into());
        }
        Ok((stream, is_http2))
    };
    tokio::select! {
        opened = tokio::time::timeout(limit, opened) => opened?,
        () = watched.state.wait_until_evicted() => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// Serves HTTP/1.1 until the connection ends or makes no progress.
async fn serve_http1<S>(http: Rc<S>, stream: WatchedStream) -> Result<(), DispatchError>
where
    S: Service<Incoming, Response = (), Error = DispatchError>,
{
    let state = Rc::clone(&stream.state);
    let from = stream.peer.address;
    // Box actix's dispatcher, so that its memory can be freed while an endless body is still being sent.
    let mut dispatcher = Box::pin(http.call((stream, Protocol::Http1, from)));
    let mut endless = None;
    poll_fn(|cx| {
        if state.is_evicted() {
            return Poll::Ready(Ok(()));
        }
        state.register_waker(cx);
        state.read_allowance.set(state.read_limit_for_poll(u64::MAX, untrusted::HTTP1_READ_LIMIT));
        let polled = dispatcher.as_mut().poll(cx);
        if state.read_allowance.get() == 0 {
            cx.waker().wake_by_ref();
        }
        endless = endless.take().or_else(endless::take_started_endless_body);
        // An endless body has started. If the socket is not blocked, actix has written the response headers, so stop
        // polling actix and take over the connection.
        if polled.is_pending() && endless.is_some() && !state.is_blocked() {
            state.begin_endless_response();
            return Poll::Ready(Ok(()));
        }
        polled
    })
    .await?;
    drop(dispatcher);
    match (state.take_socket(), endless) {
        (Some(stream), Some(body)) => Ok(Box::pin(endless::write_endless_body(stream, body)).await?),
        _ => Ok(()),
    }
}

/// The input of actix's HTTP service.
type Incoming = (WatchedStream, Protocol, Option<SocketAddr>);
