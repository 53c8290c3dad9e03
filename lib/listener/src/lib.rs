//! The client port of both services. Each connection is a stream of our own, which is closed if it makes no progress.
//! actix-web serves HTTP/1.1 on it, and h2 serves HTTP/2. `tls` tells them apart. Both reach the same routes.
//!
//! actix-web's own `HttpServer` takes no stream, so its parts are put together here. See `watch` for the reason.
//!
//! actix answers a request that it cannot parse with a bare 400, 408 or 431, without a body. No route sees such a
//! request.

mod authority;
mod bridge;
mod budget;
mod cors;
mod endless;
mod files;
mod guard;
mod http2;
mod idle;
mod io_cause;
mod outgoing;
mod peer;
mod private;
mod secured;
mod strangers;
mod stream;
mod tls;

use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::num::NonZero;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use actix_http::error::DispatchError;
use actix_http::{HttpService, KeepAlive, Protocol, Request};
use actix_server::{Server, ServerBuilder};
use actix_service::{ServiceFactory, fn_factory, fn_service, map_config};
use actix_web::dev::{AppConfig, Service, ServiceResponse};
use actix_web::http::header::{CACHE_CONTROL, HeaderMap, HeaderValue};
use actix_web::web::ServiceConfig;
use actix_web::{App, HttpMessage, HttpRequest};
pub use budget::{Budget, Consumer, Guarded, NoRoom, Remote, Share};
pub use cors::origin;
pub use endless::{TooManyStreams, endless};
pub use files::{can_open, raise_file_limit};
use futures_util::FutureExt;
use guard::Guard;
pub use guard::host_name;
pub use http2::{Grpc, send, unless_reset};
use idle::{IdleMonitor, Progress, Watched};
pub use io_cause::IoCause;
use muster_common::tls::Renewing;
pub use outgoing::{Outgoing, Parts, TooMuchUnread};
pub use peer::Peer;
pub use private::{make_new_files_private, warn_unless_private};
pub use secured::{mark_secured, stay_secured};
use socket2::{SockRef, TcpKeepalive};
use stream::WatchedStream;
pub use tls::{Tls, TlsFlags};
use tokio::net::TcpStream;

/// 256 KiB of an answer wait in the kernel for each client that does not read; the kernel may use twice as much. Its
/// default is 4 MiB, or 40 GiB for ten thousand such clients. 256 KiB fill a line of 100 Mbit/s up to a round trip of
/// 20 ms.
const SEND_BUFFER: usize = 256 * 1024;

/// After a minute of silence, the kernel checks whether the client is still there.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// Connections of each worker to `--metrics-http`. They count against the limit of the client port too.
const METRICS_CONNECTIONS: usize = 32;

/// The settings of a server, other than its routes.
#[derive(Clone, Default)]
pub struct Site {
    /// On loopback, the server answers only to localhost, to IP addresses and to these host names.
    pub names: Vec<String>,
    /// Further host names. If there are any, the server checks the names on every address.
    pub allowed_hosts: Vec<String>,
    /// The origins of the web pages that may use the server.
    pub allowed_origins: Vec<String>,
    /// A further socket, which serves only health checks and `/metrics`, without TLS. See [`bind_metrics`].
    pub metrics_socket: Option<Arc<TcpListener>>,
    /// Adds headers to every response.
    pub add_headers: Option<AddHeaders>,
    /// If this is set, clients must use TLS.
    pub tls: Option<Tls>,
    /// The bearer token that all requests need, except health checks and `/metrics`.
    pub token: Option<Arc<Renewing<String>>>,
    /// Whether the service checks further credentials, and calls [`Peer::trust`] itself.
    pub has_users: bool,
    /// The handler for gRPC. Without a handler, the routes get these calls too.
    pub grpc: Option<Grpc>,
}

/// Adds headers to a response.
pub type AddHeaders = Arc<dyn Fn(&mut HeaderMap) + Send + Sync>;

/// How a service listens.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Threads that serve. `None`: one for each core.
    pub workers: Option<usize>,
    /// Connections that one worker serves at a time. From seven eighths on, it closes those without credentials,
    /// and those that have been silent longest.
    pub connections_per_worker: usize,
    /// Files and sockets that the service needs for itself. If the system's limit is too low for both, there are fewer
    /// connections.
    pub own_files: usize,
    /// How long the head of a connection's first request may take.
    pub head: Duration,
    /// How long an idle connection is kept.
    pub keep_alive: Duration,
    /// How long a request may take from its first byte to the beginning of its answer, to the second.
    pub answer: Duration,
    /// How many bytes a client may send before an answer begins.
    pub unanswered: u64,
    /// How long a client may stop reading an answer.
    pub stall: Duration,
    /// How long a connection is read from after its last answer, so that the answer is not lost in a reset.
    pub linger: Duration,
    /// How long requests in flight may go on when the server stops, in whole seconds.
    pub shutdown_seconds: u64,
}

/// Serves `routes` on threads of its own. Must be called within a tokio runtime. The server has to be polled to stop.
///
/// Every response carries `Cache-Control: no-store`, since a cached response may be older than an acknowledged write.
///
/// # Errors
/// When the system refuses a setting of the socket, or too few files may be open.
pub fn serve<R>(listener: TcpListener, mut limits: Limits, mut site: Site, routes: R) -> io::Result<Server>
where
    R: Fn(&mut ServiceConfig) + Clone + Send + 'static,
{
    let cores = || std::thread::available_parallelism().map_or(1, NonZero::get);
    let workers = limits.workers.unwrap_or_else(cores);
    limits.workers = Some(workers);
    raise_file_limit();
    limits.connections_per_worker =
        files::connections_per_worker(limits.connections_per_worker, workers, limits.own_files);
    can_open(workers)?;
    let mut server = Server::build()
        .disable_signals()
        .workers(workers)
        .max_concurrent_connections(limits.connections_per_worker)
        .shutdown_timeout(limits.shutdown_seconds);
    if let Some(socket) = site.metrics_socket.take() {
        let limits = Limits { connections_per_worker: METRICS_CONNECTIONS, ..limits.clone() };
        let site = Site { add_headers: site.add_headers.clone(), ..Site::default() };
        server = listen(server, socket.try_clone()?, limits, site, Guard::for_metrics(), routes.clone())?;
    }
    let guard = Guard::new(listener.local_addr()?, &site);
    Ok(listen(server, listener, limits, site, guard, routes)?.run())
}

/// Binds the socket of `--metrics-http`.
///
/// # Errors
/// When the system refuses the address.
pub fn bind_metrics(address: SocketAddr) -> io::Result<Arc<TcpListener>> {
    let socket = TcpListener::bind(address)?;
    log::info!("health checks and metrics are also served on {}", socket.local_addr()?);
    Ok(Arc::new(socket))
}

/// Adds a socket to a server.
fn listen(
    server: ServerBuilder,
    listener: TcpListener,
    limits: Limits,
    site: Site,
    guard: Guard,
    routes: impl Fn(&mut ServiceConfig) + Clone + Send + 'static,
) -> io::Result<ServerBuilder> {
    // Accepted sockets inherit these options from the listening socket.
    SockRef::from(&listener).set_send_buffer_size(SEND_BUFFER)?;
    SockRef::from(&listener).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
    let stopping = server.graceful_shutdown_signal();
    let places = http2::CallBudgets::new();
    let factory = move || {
        let places = places.clone();
        let limits = limits.clone();
        let routes = routes.clone();
        let stopping = stopping.clone();
        let guard = guard.clone();
        let site = Rc::new(site.clone());
        fn_factory(move || {
            let app = || app(routes.clone(), guard.clone(), Rc::clone(&site));
            let routes = app().new_service(());
            let site = Rc::clone(&site);
            let limits = limits.clone();
            let places = places.clone();
            let own_stopping = stopping.clone();
            let stopping = stopping.clone();
            let http = HttpService::build()
                .keep_alive(KeepAlive::Timeout(limits.keep_alive))
                .client_request_timeout(limits.head)
                .client_disconnect_timeout(limits.linger)
                .graceful_shutdown_signal(move || {
                    let stopping = stopping.clone();
                    async move { stopping.notified().await }
                })
                .on_connect_ext(|stream: &WatchedStream, data| {
                    data.insert(Rc::clone(&stream.progress));
                    data.insert(Rc::clone(&stream.peer));
                })
                .finish(app());
            endless::make_room(limits.connections_per_worker);
            let watch = Rc::new(IdleMonitor::new(&limits));
            async move {
                let http = Rc::new(http.new_service(()).await?);
                let worker = Rc::new(Worker { site, limits, places, routes: routes.await? });
                // It ends with the worker's thread.
                tokio::task::spawn_local(Rc::clone(&watch).run());
                Ok::<_, ()>(fn_service(move |stream: TcpStream| {
                    let http = Rc::clone(&http);
                    let worker = Rc::clone(&worker);
                    let stopping = own_stopping.clone();
                    let watched = watch.enter(stream.peer_addr().ok().map(|address| address.ip()));
                    async move {
                        let (stream, is_http2) = tokio::select! {
                            biased;
                            opened = Box::pin(open(&worker.site, stream, &watched, worker.limits.head)) => opened?,
                            () = stopping.notified() => return Ok(()),
                        };
                        let peer = Rc::clone(&stream.peer);
                        let serving = async {
                            match is_http2 {
                                true => Ok(Box::pin(worker.http2(stream, stopping.notified())).await?),
                                false => http1(http, stream).await,
                            }
                        };
                        tokio::select! {
                            biased;
                            () = tls::revoked(worker.site.tls.as_ref(), &peer) => Ok(()),
                            served = serving => served,
                        }
                    }
                }))
            }
        })
    };
    server.listen("http", listener, factory)
}

/// The routes behind the guard.
fn app(
    routes: impl FnOnce(&mut ServiceConfig),
    guard: Guard,
    site: Rc<Site>,
) -> impl ServiceFactory<Request, Config = (), Response = ServiceResponse, Error = actix_web::Error, InitError = ()> {
    let app = App::new().configure(routes).wrap_fn(move |request, app| {
        let site = Rc::clone(&site);
        let origin = cors::allowed(request.headers(), &site.allowed_origins).cloned();
        let preflight = cors::preflight(request.request(), &site.allowed_origins);
        let answer = match preflight.or_else(|| guard.refusal(request.request(), &site)) {
            None => {
                if !site.has_users
                    && !guard::is_public(request.path())
                    && let Some(peer) = peer(request.request())
                {
                    peer.trust();
                }
                Ok(app.call(request))
            }
            Some(refusal) => Err(request.into_response(refusal)),
        };
        async move {
            let mut response: ServiceResponse = match answer {
                Ok(answer) => answer.await?,
                Err(refused) => refused,
            };
            response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
            if let Some(add_headers) = &site.add_headers {
                add_headers(response.headers_mut());
            }
            if let Some(origin) = origin {
                cors::share(response.headers_mut(), origin);
            }
            Ok(response)
        }
    });
    map_config(app, |()| AppConfig::default())
}

/// The state that the connections of one thread share.
struct Worker<S> {
    site: Rc<Site>,
    limits: Limits,
    places: http2::CallBudgets,
    routes: S,
}

impl<S: Service<Request, Response = ServiceResponse, Error = actix_web::Error>> Worker<S> {
    /// Serves HTTP/2 until the connection ends or makes no progress.
    async fn http2(&self, stream: WatchedStream, stopping: impl Future<Output = ()>) -> io::Result<()> {
        let answer = |request, respond, peer| match &self.site.grpc {
            Some(grpc) if http2::is_grpc(&request) => grpc(request, respond, peer),
            _ => bridge::answer(&self.routes, &self.limits, request, respond, peer).map(drop).boxed_local(),
        };
        http2::serve(stream, answer, &self.places, self.limits.head, stopping).await.map_err(io::Error::other)
    }
}

/// Waits until the client of a request has closed its side of the connection. actix would let the handler go on. In
/// HTTP/2 it never returns, because the handler is dropped instead.
pub async fn client_left(request: &HttpRequest) {
    let Some(progress) = request.conn_data::<Rc<Progress>>() else { return std::future::pending().await };
    let _: Result<_, _> = progress.has_left.subscribe().wait_for(|has_left| *has_left).await;
}

/// Exempts a request from [`Limits::answer`]. Call it after the body was read, and limit the number of such requests.
pub fn lift_answer_limit(request: &HttpRequest) {
    if let Some(progress) = request.conn_data::<Rc<Progress>>() {
        progress.begin_waiting();
    }
}

/// The other end of a request's connection.
pub fn peer(request: &HttpRequest) -> Option<Rc<Peer>> {
    request.conn_data().cloned().or_else(|| request.extensions().get().cloned())
}

/// Waits up to `limit` for TLS and the first bytes. Also returns whether the client uses HTTP/2.
async fn open(site: &Site, stream: TcpStream, watched: &Watched, limit: Duration) -> io::Result<(WatchedStream, bool)> {
    // Answers are written whole, so waiting for more data would only delay them.
    let _ = stream.set_nodelay(true);
    let opened = async {
        let (socket, peer) = tls::accept(site.tls.as_ref(), stream).await?;
        let mut stream = WatchedStream::new(socket, peer, Rc::clone(&watched.progress));
        stream.is_http2().await.map(|is_http2| (stream, is_http2))
    };
    tokio::select! {
        opened = tokio::time::timeout(limit, opened) => opened?,
        () = watched.progress.given_up() => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// Serves HTTP/1.1 until the connection ends or makes no progress.
async fn http1<S>(http: Rc<S>, stream: WatchedStream) -> Result<(), DispatchError>
where
    S: Service<Incoming, Response = (), Error = DispatchError>,
{
    let progress = Rc::clone(&stream.progress);
    let from = stream.peer.address;
    // On the heap, so that its memory is free once an endless body has begun.
    let mut dispatcher = Box::pin(http.call((stream, Protocol::Http1, from)));
    let mut endless = None;
    poll_fn(|cx| {
        if progress.is_given_up() {
            return Poll::Ready(Ok(()));
        }
        progress.waits(cx);
        progress.allowance.set(progress.read_limit(u64::MAX, strangers::HTTP1_READ));
        let polled = dispatcher.as_mut().poll(cx);
        if progress.allowance.get() == 0 {
            cx.waker().wake_by_ref();
        }
        endless = endless.take().or_else(endless::begun);
        // Unless it is stuck, actix has sent the head.
        if polled.is_pending() && endless.is_some() && !progress.is_stuck() {
            progress.begin_endless();
            return Poll::Ready(Ok(()));
        }
        polled
    })
    .await?;
    drop(dispatcher);
    match (progress.take_stream(), endless) {
        (Some(stream), Some(body)) => Ok(Box::pin(endless::send(stream, body)).await?),
        _ => Ok(()),
    }
}

/// The input of actix's HTTP service.
type Incoming = (WatchedStream, Protocol, Option<SocketAddr>);
