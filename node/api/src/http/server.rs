//! Binds, starts and stops the server on the client port.

use std::convert::Infallible;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::num::NonZero;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use actix_web::HttpRequest;
use actix_web::dev::ServerHandle;
use actix_web::http::ConnectionType;
use actix_web::http::header::HeaderMap;
use actix_web::web::{self, Payload, ServiceConfig};
use muster_common::tasks;
use muster_listener::{Limits, SiteConfig};
use muster_server::admin::readiness::Waiting;
use muster_store::memory;
use tokio::net::TcpSocket;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::response;
use crate::AppState;
use crate::activity;
use crate::etcd;
use crate::security;

/// The listen backlog. It is large because all clients may reconnect at once, for example after the leader failed.
const BACKLOG: u32 = 1_024;
/// The most connections for each GiB of memory. An idle connection costs about 25 KiB, and an open call 7 KiB.
const CONNECTIONS_PER_GIB: usize = 16_384;
/// The most HTTP threads. Four of them saturate the replication, and more threads only make each batch of wakeups smaller.
const MAX_WORKERS: usize = 8;
const LIMITS: Limits = Limits {
    workers: None,
    connections_per_worker: 8_192,
    calls: 1 << 16,
    buffer_bytes: 128 << 20,
    // File descriptors reserved for the storage engine, the Raft log and connections to other nodes.
    reserved_files: 2_048,
    // Five seconds is plenty, because the request headers fit into a packet or two.
    header_timeout: Duration::from_secs(5),
    // Longer than common clients keep idle connections (reqwest: 90 s), so that they never reuse a connection that the
    // server is closing.
    keep_alive: Duration::from_secs(120),
    // Enough for the longest `timeout` parameter (60 s), plus time to receive the body.
    response_timeout: Duration::from_secs(75),
    // Enough for two pipelined requests with maximum-size values.
    max_pending_bytes: 34 << 20,
    // Long enough not to disconnect a slow client. A full socket becomes writable again only after the client has read
    // about 85 KiB, which takes 21 s at 4 KiB/s.
    stall_timeout: Duration::from_secs(30),
    linger: Duration::from_secs(1),
    shutdown_seconds: 2,
};

/// How long a standby server may take to stop accepting connections. actix does not report when it has done so.
const STANDBY_PAUSE_TIME: Duration = Duration::from_millis(20);
/// How long a standby server then waits for the requests on the connections that it has already accepted.
const STANDBY_DRAIN_TIME: Duration = Duration::from_secs(1);

/// A socket that is bound but not served yet, so that its address can already be announced.
#[derive(Debug)]
pub(crate) struct BoundSocket {
    /// The address, with the port that was picked for port 0.
    pub(crate) address: SocketAddr,
    listener: TcpListener,
}

/// A running server.
#[derive(Debug)]
pub(crate) struct RunningServer {
    app: Arc<AppState>,
    handle: ServerHandle,
    task: JoinHandle<io::Result<()>>,
    /// This channel closes when the last server thread has dropped its [`AppState`].
    released: mpsc::Receiver<Infallible>,
}

/// The server of a node that cannot serve. It responds to probes, and refuses everything else.
#[derive(Debug)]
pub(crate) struct StandbyServer {
    reason: watch::Sender<Waiting>,
    handle: ServerHandle,
}

/// Binds the socket. Must be called within a tokio runtime.
pub(crate) fn bind(address: SocketAddr) -> io::Result<BoundSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // A restarted server can bind while connections of its predecessor are still in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    let listener = socket.listen(BACKLOG)?.into_std()?;
    Ok(BoundSocket { address: listener.local_addr()?, listener })
}

impl BoundSocket {
    /// Returns another handle to the same socket.
    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        Ok(Self { address: self.address, listener: self.listener.try_clone()? })
    }

    /// Serves on one thread for each core, up to [`MAX_WORKERS`]. Must be called within a tokio runtime.
    pub(crate) fn serve(self, site: SiteConfig, app: AppState) -> io::Result<RunningServer> {
        let (in_use, released) = mpsc::channel(1);
        let app = Arc::new(AppState { _in_use: Some(in_use), ..app });
        app.inspector.set_handler(Arc::<AppState>::downgrade(&app));
        tasks::spawn(run_every_second(Arc::downgrade(&app)));
        tasks::spawn(activity::sample_periodically(Arc::downgrade(&app)));
        tasks::spawn(etcd::end_streams_without_leader(Arc::downgrade(&app)));
        tasks::spawn(security::keep_auth_enabled(Arc::downgrade(&app)));
        let shared = Arc::clone(&app);
        let routes = move |routes: &mut ServiceConfig| {
            // The `Rc` keeps the threads from contending for one reference count.
            let app = Rc::new(Arc::clone(&shared));
            routes.default_service(web::to(move |request: HttpRequest, payload: Payload| {
                let app = Rc::clone(&app);
                async move {
                    let mut response = super::handle_http_request(&app, &request, payload).await;
                    super::add_takeover_headers(&app, &request, &mut response);
                    if app.stopping.load(Ordering::Relaxed) {
                        response.head_mut().set_connection_type(ConnectionType::Close);
                    }
                    response
                }
            }));
        };
        // The limit on connections follows the cores, not the workers. A single core must still allow 10,000 watches.
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let connections = LIMITS.connections_per_worker * cores.max(2);
        let workers = cores.min(MAX_WORKERS);
        let limits = Limits {
            workers: Some(workers),
            connections_per_worker: connections.min(memory::scale_to_all_memory(CONNECTIONS_PER_GIB)).div_ceil(workers),
            calls: LIMITS.calls.min(memory::scale_to_all_memory(LIMITS.calls)),
            buffer_bytes: memory::scale_to_all_memory(LIMITS.buffer_bytes),
            reserved_files: LIMITS.reserved_files + muster_store::files::pin::max_pinned_files(),
            ..LIMITS
        };
        let identity = app.identity.clone();
        let add_headers = move |headers: &mut HeaderMap| {
            headers.insert(response::NODE, response::id_header_value(identity.node_id()));
            if let Some(id) = identity.announced_cluster_id() {
                headers.insert(response::CLUSTER, response::id_header_value(id));
            }
        };
        let grpc = Some(etcd::grpc::create_grpc_handler(Arc::clone(&app)));
        // etcd's Go client sends a share of its calls to each node that speaks HTTP/2, and does not retry writes.
        let keyspace = app.keyspace.clone();
        let refusal = move || (!keyspace.has_caught_up()).then_some("this node has not caught up with a leader yet");
        let (add_headers, http2_refusal) = (Some(Arc::new(add_headers) as _), Some(Arc::new(refusal) as _));
        // Until this node has data, gossip tells whether its cluster has users.
        let (keyspace, users) = (app.keyspace.clone(), app.keyspace.subscribe_users());
        let needs_login = move || {
            let is_enabled = users.borrow().enabled;
            is_enabled || (!keyspace.has_applied_entries() && keyspace.any_member_has_auth_enabled())
        };
        let needs_login = Some(Arc::new(needs_login) as _);
        let ceiling = app.ceiling.clone();
        let site = SiteConfig { add_headers, needs_login, has_users: true, grpc, http2_refusal, ceiling, ..site };
        let (server, port) = muster_listener::serve(self.listener, limits, site, routes)?;
        app.report_budgets(port);
        let handle = server.handle();
        Ok(RunningServer { app, handle, task: tasks::spawn(server), released })
    }

    /// Starts a standby server, which runs as long as `runtime` does.
    pub(crate) fn stand_by(self, site: SiteConfig, reason: Waiting, runtime: &Handle) -> io::Result<StandbyServer> {
        let (reason, current) = watch::channel(reason);
        let routes = move |routes: &mut ServiceConfig| {
            let current = current.clone();
            routes.default_service(web::to(move |request: HttpRequest| {
                let mut response = super::routes::health::handle_standby_request(&request, &current.borrow());
                // The client's next request should reach the node, once that is running.
                response.head_mut().set_connection_type(ConnectionType::Close);
                async move { response }
            }));
        };
        let limits = Limits { workers: Some(1), connections_per_worker: 256, ..LIMITS };
        let http2_refusal = Some(Arc::new(|| Some("this node is not running")) as _);
        // This server says no more than `/readyz`, and must not turn away for good the clients that have a login.
        let needs_login = Some(Arc::new(|| true) as _);
        let site = SiteConfig { http2_refusal, needs_login, has_users: true, ..site };
        let (server, _) = muster_listener::serve(self.listener, limits, site, routes)?;
        let handle = server.handle();
        runtime.spawn(server);
        Ok(StandbyServer { reason, handle })
    }
}

impl StandbyServer {
    pub(crate) fn set_reason(&self, reason: Waiting) {
        self.reason.send_replace(reason);
    }

    /// Stops accepting connections. Those that are open still get a response, on `runtime`.
    pub(crate) async fn stop(self, runtime: &Handle) {
        self.handle.pause().await;
        runtime.spawn(async move {
            tokio::time::sleep(STANDBY_DRAIN_TIME).await;
            self.handle.stop(true).await;
        });
        tokio::time::sleep(STANDBY_PAUSE_TIME).await;
    }
}

impl RunningServer {
    /// Keeps serving, but tells load balancers and clients to use other nodes.
    pub(crate) fn begin_draining(&self) {
        self.app.stopping.store(true, Ordering::Relaxed);
    }

    /// Closes the socket and idle connections, sends GOAWAY, and gives in-flight requests two seconds to finish. When
    /// this returns, no server thread keeps the data directory open.
    ///
    /// Call [`Keyspace::begin_shutdown`](muster_server::service::kv::Keyspace::begin_shutdown) first, so that waiting requests
    /// end in time.
    pub(crate) async fn stop(self) {
        self.begin_draining();
        let Self { app, handle, task, mut released } = self;
        drop(app);
        handle.stop(true).await;
        let _ = task.await;
        // Wait until the worker threads have dropped the state, which happens shortly after the server has stopped.
        let _: Option<Infallible> = released.recv().await;
    }
}

/// Does the client port's periodic work until the server has stopped.
async fn run_every_second(app: Weak<AppState>) {
    while let Some(app) = app.upgrade() {
        // Refresh the bound in `Muster-Staleness-Ms`. Otherwise only reads would refresh it, and the first read after an
        // idle period would report a large staleness.
        app.keyspace.request_freshness_check();
        // Only new events push old ones out of the caches, so watches could wait forever for the memory of a cache.
        if app.event_budget.budget().is_nearly_exhausted() {
            app.keyspace.drop_cached_events();
        }
        drop(app);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
