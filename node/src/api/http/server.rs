//! The client port's socket: its limits, start and stop.

use std::convert::Infallible;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use actix_web::HttpRequest;
use actix_web::dev::ServerHandle;
use actix_web::http::header::HeaderMap;
use actix_web::web::{self, Payload, ServiceConfig};
use muster_listener::{Limits, Site};
use tokio::net::TcpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::answer;
use super::error::ApiError;
use crate::api::{AppState, activity, etcd, security};

/// 1,024 connections may wait to be accepted, for example when all clients reconnect after the leader failed.
const BACKLOG: u32 = 1_024;
const LIMITS: Limits = Limits {
    workers: None,
    // An idle connection costs about 20 KiB.
    connections_per_worker: 8_192,
    // For the state's tables, the log, and the streams between nodes.
    own_files: 2_048,
    // The head of a request fits into a packet or two.
    head: Duration::from_secs(5),
    // Longer than common clients keep idle connections (reqwest: 90 s), so that they do not use one that is being
    // closed.
    keep_alive: Duration::from_secs(120),
    // The longest `timeout`, and the time for a body.
    answer: Duration::from_secs(75),
    // Two of the largest values, pipelined.
    unanswered: 34 << 20,
    // A line of 4 KiB/s needs 21 s for the 85 KiB that the kernel frees at a time.
    stall: Duration::from_secs(30),
    linger: Duration::from_secs(1),
    shutdown_seconds: 2,
};

/// A listening socket that is not served yet. Its address is known, so it can be announced.
#[derive(Debug)]
pub(crate) struct Bound {
    /// The address, with the port that was picked for port 0.
    pub(crate) address: SocketAddr,
    listener: TcpListener,
}

/// A running server.
#[derive(Debug)]
pub(crate) struct Running {
    app: Arc<AppState>,
    handle: ServerHandle,
    task: JoinHandle<io::Result<()>>,
    /// Closes when the last thread has dropped the state.
    released: mpsc::Receiver<Infallible>,
}

/// Binds the socket. Must be called within a tokio runtime.
pub(crate) fn bind(address: SocketAddr) -> io::Result<Bound> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // A restarted server can bind while connections of its predecessor are still in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    let listener = socket.listen(BACKLOG)?.into_std()?;
    Ok(Bound { address: listener.local_addr()?, listener })
}

impl Bound {
    /// Serves on one thread for each core. Must be called within a tokio runtime.
    pub(crate) fn serve(self, site: Site, app: AppState) -> io::Result<Running> {
        let node = answer::id(app.admin.view.me());
        let (in_use, released) = mpsc::channel(1);
        let app = Arc::new(AppState { _in_use: Some(in_use), ..app });
        app.admin.inspector.answer_with(Arc::<AppState>::downgrade(&app));
        tokio::spawn(keep_staleness_low(Arc::downgrade(&app)));
        tokio::spawn(activity::record(Arc::downgrade(&app)));
        tokio::spawn(security::keep_users_required(Arc::downgrade(&app)));
        tokio::spawn(security::announce_users(app.keyspace.users(), app.admin.lifecycle.metadata.clone()));
        let shared = Arc::clone(&app);
        let routes = move |routes: &mut ServiceConfig| {
            let app = Arc::clone(&shared);
            routes.default_service(web::to(move |request: HttpRequest, payload: Payload| {
                let app = Arc::clone(&app);
                async move { super::serve(&app, &request, payload).await }
            }));
        };
        // A node with one core also holds 10,000 watches.
        let alone = std::thread::available_parallelism().is_ok_and(|cores| cores.get() == 1);
        let factor = if alone { 2 } else { 1 };
        let limits = Limits { connections_per_worker: factor * LIMITS.connections_per_worker, ..LIMITS };
        let cluster_id = app.admin.storage.follow_cluster_id();
        let cluster = OnceLock::new();
        let add_headers = move |headers: &mut HeaderMap| {
            headers.insert(answer::NODE, node.clone());
            // The cluster id never changes once the node has one.
            if cluster.get().is_none()
                && let Some(id) = *cluster_id.borrow()
            {
                cluster.get_or_init(|| answer::id(id));
            }
            if let Some(id) = cluster.get() {
                headers.insert(answer::CLUSTER, id.clone());
            }
        };
        let grpc = Some(etcd::grpc::handler(Arc::clone(&app)));
        let site = Site { add_headers: Some(Arc::new(add_headers)), has_users: true, grpc, ..site };
        let server = muster_listener::serve(self.listener, limits, site, routes)?;
        let handle = server.handle();
        Ok(Running { app, handle, task: tokio::spawn(server), released })
    }

    /// Answers for a node that has left its cluster: the process is alive, and everything else fails with `why`.
    pub(crate) fn serve_left(self, site: Site, why: String) -> io::Result<ServerHandle> {
        let routes = move |routes: &mut ServiceConfig| {
            let why = why.clone();
            routes.default_service(web::to(move |request: HttpRequest| {
                let answer = super::health::has_left(&request, &why).unwrap_or_else(ApiError::into_response);
                async move { answer }
            }));
        };
        let server = muster_listener::serve(self.listener, LIMITS, site, routes)?;
        let handle = server.handle();
        tokio::spawn(server);
        Ok(handle)
    }
}

impl Running {
    /// Closes the socket and idle connections, and gives requests in flight two seconds to end. When this returns, no
    /// thread of the server keeps the data dir open.
    ///
    /// Call [`Keyspace::stop_waiting`](crate::service::kv::Keyspace::stop_waiting) before, so that none of them waits
    /// longer.
    pub(crate) async fn stop(self) {
        let Self { app, handle, task, mut released } = self;
        app.stopping.store(true, Ordering::Relaxed);
        drop(app);
        handle.stop(true).await;
        let _ = task.await;
        // The threads end a moment after the server has stopped.
        let _: Option<Infallible> = released.recv().await;
    }
}

/// Only reads renew the bound in `Muster-Staleness-Ms`. Without this task, an idle time would look like an outage.
async fn keep_staleness_low(app: Weak<AppState>) {
    while let Some(app) = app.upgrade() {
        app.keyspace.renew_staleness();
        drop(app);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
