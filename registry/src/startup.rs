//! Starts the registry and runs it until a signal.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use actix_web::dev::Server;
use actix_web::web::{self, ServiceConfig};
use muster_api::quantity::Span;
use muster_common::tls::{self, FileError, Renewing};
use muster_listener::{Limits, Outgoing, Site};
use tokio::signal::unix::{SignalKind, signal};

use crate::flags::Flags;
use crate::http;
use crate::registry::Registry;
use crate::store::{self, StoreError};

const LIMITS: Limits = Limits {
    // A renewal costs microseconds. The second worker answers while the first worker syncs a founding to the disk.
    workers: Some(2),
    connections_per_worker: 25_600,
    own_files: 64,
    head: Duration::from_secs(5),
    // Longer than the third of a lease of a minute, so that a node renews over the connection that it has.
    keep_alive: Duration::from_secs(30),
    // No call waits for more than a disk sync.
    answer: Duration::from_secs(10),
    unanswered: 1 << 20,
    stall: Duration::from_secs(30),
    linger: Duration::from_secs(1),
    // Longer than the grace below, which decides.
    shutdown_seconds: 30,
};
/// 128 MiB of answers that clients have not read yet: six full lists of nodes.
const ANSWER_BUDGET: usize = 128 << 20;
/// 300 ms: no call waits for anything but a disk sync, so what is in flight then is an idle connection.
const GRACE: Duration = Duration::from_millis(300);

/// The file with the port that was picked for `--http HOST:0`.
const PORT: &str = "http-port";

/// Why the registry stops with status 1. The message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A certificate, a key or the token.
    #[error(transparent)]
    File(#[from] FileError),
    /// The address is in use, or this host does not have it.
    #[error("cannot listen on {at}: {source}; stop what listens there, or choose another --http")]
    Listen {
        /// The address.
        at: SocketAddr,
        /// The system's error.
        source: io::Error,
    },
    /// The port that was kept from an earlier start is taken.
    #[error(
        "cannot listen on {at}, the port kept in {kept}: {source}; stop what listens there, or remove that file to have another port picked"
    )]
    KeptPort {
        /// Where.
        at: SocketAddr,
        /// The file that says so.
        kept: String,
        /// The system's error.
        source: io::Error,
    },
    /// Something else of the system.
    #[error("{what}: {source}")]
    System {
        /// The step that failed.
        what: &'static str,
        /// The system's error.
        source: io::Error,
    },
}

fn system(what: &'static str) -> impl FnOnce(io::Error) -> StartError {
    move |source| StartError::System { what, source }
}

/// Runs until SIGTERM or SIGINT.
pub async fn run(flags: Flags) -> Result<(), StartError> {
    // Before `ready`, since a reader of that line may send a signal at once.
    let mut terminate = signal(SignalKind::terminate()).map_err(system("the handler for SIGTERM"))?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(system("the handler for SIGINT"))?;
    let serving = Serving::start(&flags)?;
    muster_listener::warn_unless_private("--data-dir", &flags.data_dir);
    if let Some(token) = &flags.registry_token {
        muster_listener::warn_unless_private("--registry-token", token);
    }
    if !flags.is_secured() && !serving.address.ip().is_loopback() {
        log::warn!("every host that reaches {} can register false nodes; --secret prevents that", serving.address);
    }
    log::info!("ready http={} data-dir={} lease={}", serving.address, flags.data_dir.display(), Span(flags.lease));
    let asked = async {
        tokio::select! {
            _ = terminate.recv() => log::info!("SIGTERM: stopping"),
            _ = interrupt.recv() => log::info!("SIGINT: stopping"),
        }
    };
    serving.run_until(asked).await?;
    log::info!("stopped");
    Ok(())
}

/// A registry that listens.
pub struct Serving {
    /// Where, with the port that was picked for 0.
    pub address: SocketAddr,
    registry: Arc<Registry>,
    server: Server,
    tick: Duration,
}

impl Serving {
    /// Opens the data directory and the port, and answers from now on. Must run in a tokio runtime.
    pub fn start(flags: &Flags) -> Result<Self, StartError> {
        let token =
            flags.registry_token.clone().map(|path| Renewing::new(vec![path.clone()], move || tls::token(&path)));
        let metrics_socket = flags.metrics_http.map(muster_listener::bind_metrics).transpose();
        let site = Site {
            metrics_socket: metrics_socket.map_err(system("the port of --metrics-http"))?,
            allowed_hosts: flags.allowed_hosts.clone(),
            tls: flags.tls.load(&flags.allowed_hosts)?,
            token: token.transpose()?.map(Arc::new),
            ..Site::default()
        };
        let registry = Arc::new(Registry::open(&flags.data_dir, flags.lease)?);
        let securing = "--secret, --registry-token or --tls-client-ca";
        muster_listener::stay_secured(&flags.data_dir, flags.is_secured(), flags.allow_insecure, securing)?;
        let listener = listen(flags.http, &flags.data_dir)?;
        let address = listener.local_addr().map_err(system("the address listened on"))?;
        let data = web::Data::from(registry.clone());
        let outgoing = web::Data::new(Outgoing::new(ANSWER_BUDGET));
        let routes = move |routes: &mut ServiceConfig| {
            http::configure(routes.app_data(data.clone()).app_data(outgoing.clone()));
        };
        let server = muster_listener::serve(listener, LIMITS, site, routes).map_err(system("the HTTP server"))?;
        // Without calls, a node is forgotten at most a quarter of a lease too late.
        Ok(Self { address, registry, server, tick: (flags.lease / 4).min(Duration::from_secs(1)) })
    }

    /// Runs until `asked` resolves, and then stops. Threads that still hold an idle connection, and with it the data
    /// directory, end a moment later or with the process.
    pub async fn run_until(self, asked: impl Future<Output = ()>) -> Result<(), StartError> {
        let handle = self.server.handle();
        let mut server = pin!(self.server);
        let mut asked = pin!(asked);
        tokio::select! {
            ended = &mut server => return ended.map_err(system("the HTTP server")),
            () = keep(&self.registry, self.tick) => {}
            () = &mut asked => {}
        }
        // The server has to be polled while it stops. After the grace, the process ends with the connections that are
        // idle.
        let stopping = async { tokio::join!(handle.stop(true), &mut server) };
        if tokio::time::timeout(GRACE, stopping).await.is_err() {
            log::debug!("idle connections end with the process");
        }
        self.registry.save();
        Ok(())
    }
}

/// Runs what is due without a call, for ever. A disk that hangs holds up this task alone.
async fn keep(registry: &Arc<Registry>, tick: Duration) {
    let mut ticks = tokio::time::interval(tick);
    loop {
        ticks.tick().await;
        let registry = Arc::clone(registry);
        let _: Result<(), _> = tokio::task::spawn_blocking(move || registry.tick()).await;
    }
}

/// Listens. A port that was picked for `0` is kept, so that nodes find the registry again after a restart.
fn listen(wanted: SocketAddr, data_dir: &Path) -> Result<TcpListener, StartError> {
    if wanted.port() != 0 {
        return TcpListener::bind(wanted).map_err(|source| StartError::Listen { at: wanted, source });
    }
    let file = data_dir.join(PORT);
    let kept = std::fs::read_to_string(&file).ok().and_then(|text| text.trim().parse::<u16>().ok());
    let at = SocketAddr::new(wanted.ip(), kept.unwrap_or(0));
    let listener = TcpListener::bind(at).map_err(|source| match kept {
        None => StartError::Listen { at, source },
        Some(_) => StartError::KeptPort { at, kept: file.display().to_string(), source },
    })?;
    let port = listener.local_addr().map_err(system("the address listened on"))?.port();
    if kept.is_none() {
        store::replace(data_dir, PORT, &format!("{port}\n")).map_err(system("the file that keeps the port"))?;
    }
    Ok(listener)
}
