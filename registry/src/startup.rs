//! Starts the registry and runs it until a signal.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use actix_web::dev::Server;
use actix_web::web::{self, ServiceConfig};
use muster_api::quantity::Span;
use muster_common::data_dir::DirDisplaced;
use muster_listener::{Limits, ResponseBudget, SecurityError, SiteConfig};
use tokio::signal::unix::{SignalKind, signal};

use crate::flags::Flags;
use crate::http;
use crate::registry::Registry;
use crate::store::{Store, StoreError};

const LIMITS: Limits = Limits {
    // A renewal takes microseconds. The second worker keeps serving while the first waits for the fsync of a bootstrap
    // record.
    workers: Some(2),
    connections_per_worker: 25_600,
    calls: 1 << 16,
    buffer_bytes: 128 << 20,
    reserved_files: 64,
    header_timeout: Duration::from_secs(5),
    // Nodes renew at least every third of a lease, so with leases of up to a minute, a node can reuse its connection
    // for renewals.
    keep_alive: Duration::from_secs(30),
    // Ten seconds is ample, because the slowest step of any request is one fsync.
    response_timeout: Duration::from_secs(10),
    max_pending_bytes: 1 << 20,
    stall_timeout: Duration::from_secs(30),
    linger: Duration::from_secs(1),
    // This timeout never fires, because `run_until` stops waiting after the shorter `GRACE`.
    shutdown_seconds: 30,
};
/// The memory budget for responses that clients have not read yet, enough for six full node lists.
const RESPONSE_BUDGET: usize = 128 << 20;
/// The shutdown grace period. No request waits longer than one fsync, so a connection that is still open after this
/// period is idle.
const GRACE: Duration = Duration::from_millis(300);

/// The name of the file that saves the port that the OS picked for `--http HOST:0`.
const PORT: &str = "http-port";

/// Why the registry stops with status 1. The message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The path of the data directory has come to lead elsewhere.
    #[error(transparent)]
    Displaced(#[from] DirDisplaced),
    /// The security flags, or the files that they name, cannot be used.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// The address is in use, or this host does not have it.
    #[error("cannot listen on {at}: {source}; stop the process that uses the port, or choose another --http")]
    Listen {
        /// The address.
        at: SocketAddr,
        /// The system's error.
        source: io::Error,
    },
    /// The port that was saved by an earlier start is in use.
    #[error(
        "cannot listen on {at}, the port saved in {kept}: {source}; stop the process that uses the port, or remove \
         that file to pick another port"
    )]
    KeptPort {
        /// The address.
        at: SocketAddr,
        /// The file in which the port is saved.
        kept: String,
        /// The system's error.
        source: io::Error,
    },
    /// Any other OS error.
    #[error("{what}: {source}")]
    System {
        /// The step that failed.
        what: &'static str,
        /// The system's error.
        source: io::Error,
    },
}

fn wrap_system_error(what: &'static str) -> impl FnOnce(io::Error) -> StartError {
    move |source| StartError::System { what, source }
}

/// Runs until SIGTERM or SIGINT.
pub async fn run(flags: Flags) -> Result<(), StartError> {
    // Install the handlers before logging `ready`, because a supervisor may send a signal as soon as it reads that
    // line.
    let mut terminate =
        signal(SignalKind::terminate()).map_err(wrap_system_error("failed to install the SIGTERM handler"))?;
    let mut interrupt =
        signal(SignalKind::interrupt()).map_err(wrap_system_error("failed to install the SIGINT handler"))?;
    let serving = RunningRegistry::start(&flags)?;
    muster_listener::warn_unless_private("--data-dir", &flags.data_dir);
    if !flags.is_secured() && !serving.address.ip().is_loopback() {
        log::warn!(
            event = "insecure", address:% = serving.address;
            "any host in --allowed-networks (by default, the private networks) that can reach {} can register fake nodes; --secret prevents that",
            serving.address
        );
    }
    log::info!(
        event = "ready", address:% = serving.address, path:% = flags.data_dir.display();
        "ready http={} data-dir={} lease={}",
        serving.address,
        flags.data_dir.display(),
        Span(flags.lease)
    );
    let shutdown = async {
        tokio::select! {
            _ = terminate.recv() => log::info!(event = "shutdown"; "received SIGTERM, shutting down"),
            _ = interrupt.recv() => log::info!(event = "shutdown"; "received SIGINT, shutting down"),
        }
    };
    serving.run_until(shutdown).await?;
    log::info!("stopped");
    Ok(())
}

/// A running registry server.
pub struct RunningRegistry {
    /// The bound address, with the actual port if 0 was requested.
    pub address: SocketAddr,
    registry: Arc<Registry>,
    server: Server,
    tick: Duration,
}

impl RunningRegistry {
    /// Opens the data directory and starts serving. Must be called from a tokio runtime.
    pub fn start(flags: &Flags) -> Result<Self, StartError> {
        let metrics_socket = flags.metrics_http.map(muster_listener::bind_metrics_socket).transpose();
        let site = SiteConfig {
            metrics_socket: metrics_socket.map_err(wrap_system_error("failed to listen on --metrics-http"))?,
            allowed_hosts: flags.allowed_hosts.clone(),
            allowed_networks: flags.allowed_networks.clone(),
            tls: flags.tls.load_tls(&flags.allowed_hosts)?,
            ..SiteConfig::default()
        };
        let registry = Arc::new(Registry::open(&flags.data_dir, flags.lease)?);
        muster_listener::prevent_security_downgrade(
            registry.store().dir().path(),
            flags.is_secured(),
            flags.allow_insecure,
            "--secret or --tls-client-ca",
        )?;
        // Once the store knows the marker, it restores the marker along with its other files.
        registry.store().read_file(muster_common::data_dir::SECURED_MARKER)?;
        let listener = bind_listener(flags.http, registry.store())?;
        let address = listener.local_addr().map_err(wrap_system_error("failed to get the listener's address"))?;
        let data = web::Data::from(registry.clone());
        let outgoing = web::Data::new(ResponseBudget::new(RESPONSE_BUDGET));
        let routes = move |routes: &mut ServiceConfig| {
            http::configure_routes(routes.app_data(data.clone()).app_data(outgoing.clone()));
        };
        let (server, _) = muster_listener::serve(listener, LIMITS, site, routes)
            .map_err(wrap_system_error("the HTTP server failed"))?;
        // Run the periodic work at least four times per lease, so that leases expire on time even without requests.
        Ok(Self { address, registry, server, tick: (flags.lease / 4).min(Duration::from_secs(1)) })
    }

    /// Serves requests until `shutdown` resolves, then stops the server and saves the node list. A worker thread with
    /// an idle connection may outlive this call briefly, and keeps the data directory locked until it ends.
    pub async fn run_until(self, shutdown: impl Future<Output = ()>) -> Result<(), StartError> {
        let handle = self.server.handle();
        let mut server = pin!(self.server);
        let mut shutdown = pin!(shutdown);
        tokio::select! {
            ended = &mut server => return ended.map_err(wrap_system_error("the HTTP server failed")),
            displaced = run_periodic_work(&self.registry, self.tick) => return Err(displaced.into()),
            displaced = self.registry.store().dir().wait_until_displaced() => return Err(displaced.into()),
            () = &mut shutdown => {}
        }
        // The server must be polled while it stops. Idle connections that outlast the grace period close when the
        // process exits.
        let stopping = async { tokio::join!(handle.stop(true), &mut server) };
        if tokio::time::timeout(GRACE, stopping).await.is_err() {
            log::debug!("not waiting any longer for idle connections to close");
        }
        self.registry.save_nodes_if_changed();
        Ok(())
    }
}

/// Runs the registry's periodic work on a blocking thread. Returns only if the data directory was deleted, and another
/// directory has taken its place.
async fn run_periodic_work(registry: &Arc<Registry>, tick: Duration) -> DirDisplaced {
    let mut ticks = tokio::time::interval(tick);
    let mut was_failing = false;
    loop {
        ticks.tick().await;
        let registry = Arc::clone(registry);
        let work = tokio::task::spawn_blocking(move || {
            let restored = registry.store().restore_deleted_files();
            registry.run_periodic_work();
            restored
        });
        let Ok(Err(error)) = work.await else {
            was_failing = false;
            continue;
        };
        match error.downcast::<DirDisplaced>() {
            Ok(displaced) => return displaced,
            Err(_) if was_failing => {}
            Err(error) => log::error!(error:%; "failed to check or restore the data directory, retrying: {error}"),
        }
        was_failing = true;
    }
}

/// Binds the HTTP listener. If the port in `wanted` is 0, the port that the OS picks is saved in `store` and reused,
/// so that nodes find the registry again after a restart.
fn bind_listener(wanted: SocketAddr, store: &Store) -> Result<TcpListener, StartError> {
    if wanted.port() != 0 {
        return TcpListener::bind(wanted).map_err(|source| StartError::Listen { at: wanted, source });
    }
    let file = store.dir().given_path().join(PORT);
    let kept = store.read_file(PORT)?.and_then(|bytes| String::from_utf8_lossy(&bytes).trim().parse::<u16>().ok());
    let at = SocketAddr::new(wanted.ip(), kept.unwrap_or(0));
    let listener = TcpListener::bind(at).map_err(|source| match kept {
        None => StartError::Listen { at, source },
        Some(_) => StartError::KeptPort { at, kept: file.display().to_string(), source },
    })?;
    let port = listener.local_addr().map_err(wrap_system_error("failed to get the listener's address"))?.port();
    if kept.is_none() {
        store
            .write_file(PORT, format!("{port}\n"))
            .map_err(wrap_system_error("failed to save the port in the data directory"))?;
    }
    Ok(listener)
}
