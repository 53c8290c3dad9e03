//! Creates a node's components, wires them together, and shuts them down in order.
//!
//! ```text
//! data directory --> storage, identity
//! sockets        --> client port, peer port
//! address        --> advertised, bound, saved, or taken from the route to other nodes
//! gossip         --> members --> replication --> keyspace --> http
//! cluster        --> read from disk, bootstrapped, or joined
//! ```

pub mod archive;
pub mod check;
mod error;
pub mod joining;
pub mod parts;
mod rebuild;
pub mod recovery;
pub mod restore;

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use log::{error, info, warn};
use muster_client::http::{Credentials, Source};
use muster_cluster::keyring::Keyring;
use muster_cluster::world::net::{TcpListener, UdpSocket};
use muster_common::logging;
use muster_listener::{IoCause, SiteConfig, Tls, warn_unless_private};
use muster_secret::SecretFile;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub use self::error::StartError;
use crate::api::AppState;
use crate::api::http::server::{self, BoundSocket};
use crate::flags::Flags;
use crate::members::discovery::Discovery;
use crate::members::identity::Identity;
use crate::members::peer_keys::PeerKeys;
use crate::members::quarantine;
use crate::members::restored::RestoredData;
use crate::memory;
use crate::peers::port;
use crate::startup::parts::{DataDir, NodeParts, StopReason};
use crate::storage::{self, StorageOptions};

/// How long a stopping node waits for gossip to spread its leave message. Containers get one second to stop.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(400);

/// How long shutdown waits for the runtime's threads. The timeout only expires if the disk hangs.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an in-process restart waits for the old runtime's threads. This is longer than [`STOP_TIMEOUT`], because no
/// old thread may still be using the data directory afterwards.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the number of worker threads for the main runtime: one thread per two cores. A write passes through half a
/// dozen tasks in sequence, and with more threads each step would wake another thread. HTTP has its own threads, one
/// per core.
fn worker_thread_count() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).max(1))
}

/// Starts the node and runs it until SIGTERM or SIGINT, restarting it in-process when necessary.
pub fn run_node(mut flags: Flags) -> Result<(), StartError> {
    warn_about_etcd_variables();
    log_memory_limit(&flags);
    refuse_etcd_data_dir(&flags.data_dir)?;
    warn_unless_private("--data-dir", &flags.data_dir);
    if let Some(token) = &flags.registry_token {
        warn_unless_private("--registry-token", token);
    }
    if RestoredData::is_restore_unfinished(&flags.data_dir) {
        return Err(StartError::RestoreUnfinished(flags.data_dir));
    }
    // Load the credentials outside the restart loop, because the secret may come from a pipe, which can be read only
    // once.
    let tls = flags.tls.load_tls(&[flags.client_host_names(), flags.allowed_hosts.clone()].concat())?;
    let peer_keys = open_peer_keys(&flags, tls.as_ref())?;
    loop {
        let result =
            prepare_data_dir(&mut flags).and_then(|()| run_with_restarts(&flags, tls.as_ref(), peer_keys.as_ref()));
        let Err(error) = result else { return Ok(()) };
        if rebuild::quarantine_if_corrupt(error, &flags, tls.as_ref(), peer_keys.as_ref())?.is_break() {
            return Ok(());
        }
    }
}

/// Finishes what an earlier run has left to do in the data directory.
fn prepare_data_dir(flags: &mut Flags) -> Result<(), StartError> {
    // Check the data format first, so that the steps below never modify a data directory of an unsupported release.
    storage::check_format(&flags.data_dir)?;
    if quarantine::is_quarantine_unfinished(&flags.data_dir) {
        run_quarantine_with_dir_locked(flags, quarantine::finish_quarantine)?;
    }
    if recovery::is_recovery_unfinished(&flags.data_dir) {
        recovery::finish_interrupted_recovery(&flags.data_dir)?;
    }
    if Identity::exists(&flags.data_dir) {
        let identity = Identity::open(&flags.data_dir, false)?;
        logging::set_node_id(identity.id());
        if flags.leave_on_stop && identity.has_left_cluster() {
            info!("this node has left its cluster; rejoining as a new node");
            run_quarantine_with_dir_locked(flags, quarantine::quarantine_data_dir)?;
        }
        if identity.is_isolated() {
            info!(
                "this node serves an isolated copy of a backup, and ignores --registry-address, --join and --archive"
            );
            flags.registry_address.clear();
            flags.join.clear();
            flags.archive.location = None;
        }
    }
    Ok(())
}

fn run_with_restarts(flags: &Flags, tls: Option<&Tls>, peer_keys: Option<&PeerKeys>) -> Result<(), StartError> {
    loop {
        muster_listener::check_file_limit(1)?;
        let threads = worker_thread_count();
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()?;
        let end = runtime.block_on(run_node_once(flags, tls.cloned(), peer_keys.cloned()));
        let exits = match &end {
            Ok(reason) => *reason == StopReason::Stopped,
            Err(error) => error.rebuild_cause().is_none(),
        };
        runtime.shutdown_timeout(if exits { STOP_TIMEOUT } else { RESTART_TIMEOUT });
        match end? {
            StopReason::Stopped => return Ok(()),
            // Restart in-process. The restarted node only tells clients that it has left the cluster.
            StopReason::Left => {}
            // Restart in-process. The restart moves the restored data into place and opens it.
            StopReason::Restored => {}
            StopReason::Rebuild(cause) => run_quarantine_with_dir_locked(flags, |dir| cause.quarantine(dir))?,
            StopReason::Reopen => {
                info!(event = "disk_recovered"; "the disk has space again, reopening the data directory")
            }
        }
    }
}

fn log_memory_limit(flags: &Flags) {
    let Some(limit) = memory::cgroup_limit() else { return };
    let known = format!("the memory is limited to {} MiB", limit >> 20);
    if limit < memory::MIN_MEMORY_BYTES {
        warn!(
            bytes = limit;
            "{known}, but a node needs {} MiB: the system may kill it under load",
            memory::MIN_MEMORY_BYTES >> 20
        );
    } else if flags.cache_size.0 > limit / 4 {
        warn!(
            bytes = limit;
            "{known}: with --cache-size {}, the system may kill this node under load",
            flags.cache_size
        );
    } else {
        info!(bytes = limit; "{known}, so caches and buffers are scaled down");
    }
}

/// Warns about `ETCD_*` variables. Logs only their names, because the values may be secret.
fn warn_about_etcd_variables() {
    let names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    let mut ignored: Vec<String> = names.filter(|name| name.starts_with("ETCD_")).collect();
    ignored.sort();
    if !ignored.is_empty() {
        warn!(
            "ignoring etcd's environment variables: {}; `muster-node --help` lists the variables that Muster reads",
            ignored.join(", ")
        );
    }
}

/// Refuses to start an empty store in etcd's data directory, because clients would conclude that all their keys were
/// deleted.
fn refuse_etcd_data_dir(dir: &Path) -> Result<(), StartError> {
    // The operator may have passed the `member` subdirectory of etcd's data directory.
    let etcd_dir = match dir.parent() {
        Some(parent) if dir.ends_with("member") && dir.join("wal").is_dir() => parent,
        _ => dir,
    };
    if !restore::is_etcd_data_dir(etcd_dir) {
        return Ok(());
    }
    if !Identity::exists(dir) {
        return Err(StartError::EtcdData(etcd_dir.to_owned()));
    }
    // The directory holds both etcd's data and Muster's, which releases before 3.4 allowed. Only warn, because the node
    // must keep serving its own data.
    warn!(
        path:% = dir.display();
        "{} also holds etcd data, which this node does not serve. {}",
        dir.display(),
        restore::ETCD_ADVICE
    );
    Ok(())
}

/// `muster-node rejoin`: quarantines all data except the ring's. Returns the text for the operator.
///
/// # Errors
/// Fails if the node is running, or if its files cannot be moved.
pub fn run_rejoin_command(flags: &Flags) -> Result<String, StartError> {
    if storage::read_cluster_id(&flags.data_dir)?.is_none() {
        return Ok(format!("{} belongs to no cluster; nothing was changed\n", flags.data_dir.display()));
    }
    run_quarantine_with_dir_locked(flags, quarantine::quarantine_data_dir)?;
    Ok("Start the node with --join or a registry. It joins as a new member.\n".to_owned())
}

/// Locks the data directory and runs `how`, which starts or finishes a quarantine.
fn run_quarantine_with_dir_locked(flags: &Flags, how: impl FnOnce(&Path) -> io::Result<()>) -> Result<(), StartError> {
    let dir = &flags.data_dir;
    let _lock = storage::lock_dir(dir)?;
    how(dir).map_err(|cause| StartError::Quarantine { dir: dir.clone(), cause })
}

/// Runs the node once, from opening its data directory to shutting down, and returns why it stopped.
async fn run_node_once(flags: &Flags, tls: Option<Tls>, peer_keys: Option<PeerKeys>) -> Result<StopReason, StartError> {
    // Install the signal handlers first, because a supervisor may send a signal as soon as the node logs `ready`.
    let mut stop = install_stop_signals()?;

    // Open the data directory, and refuse to expose previously secured data without credentials.
    let bind_metrics =
        |address| muster_listener::bind_metrics_socket(address).map_err(bind_error_mapper(address, "--metrics-http"));
    let site = SiteConfig {
        allowed_origins: flags.allowed_origins.clone(),
        metrics_socket: flags.metrics_http.map(bind_metrics).transpose()?,
        host_names: flags.client_host_names(),
        allowed_hosts: flags.allowed_hosts.clone(),
        tls,
        ..SiteConfig::default()
    };
    let secret = site.tls.as_ref().and_then(Tls::secret).cloned();
    let keys = peer_keys.as_ref().map(PeerKeys::current).unwrap_or_default();
    let options = StorageOptions { cache_bytes: flags.cache_size.0, ..StorageOptions::default() };
    let mut data = DataDir::open(flags, &options)?;
    logging::set_node_id(data.identity.id());
    logging::set_cluster_id(data.storage.cluster_id());
    refuse_security_downgrade(flags, &keys)?;

    // Bind the ports.
    let (http, peer) = bind_ports(flags, &data.identity).await?;
    if data.identity.has_left_cluster() {
        drop(peer);
        return serve_left_cluster_notice(flags, http, site, &mut stop).await.map(|()| StopReason::Stopped);
    }
    let http_at = http.address;
    let peer_at = peer.1.local_addr()?;
    data.identity.set_ports(http_at.port(), peer_at.port())?;

    // Start the components. If the disk is too full to apply the log, wait for space and start over.
    let storage = data.storage.clone();
    let discovery = start_discovery(flags, &data, secret, http_at, peer_at)?;
    let started = tokio::select! {
        started = NodeParts::start(flags, data, peer, http_at, discovery.clone(), peer_keys) => started,
        _ = wait_for_stop_signal(&mut stop) => return Ok(StopReason::Stopped),
    };
    let parts = match started {
        Err(_) if storage.state().ran_out_of_space() => {
            drop(discovery);
            let disk = *storage.subscribe_disk_state().borrow();
            error!(
                event = "disk_full", free_bytes = disk.free_bytes, needed_bytes = disk.needed_bytes;
                "the disk is full: {} MiB are free, {} MiB are needed to apply the log. This node serves no requests \
                 until there is space, and then starts by itself",
                disk.free_bytes >> 20,
                disk.needed_bytes >> 20
            );
            return tokio::select! {
                () = storage.wait_for_space() => Ok(StopReason::Reopen),
                _ = wait_for_stop_signal(&mut stop) => Ok(StopReason::Stopped),
            };
        }
        parts => parts?,
    };
    drop(storage);

    // Start serving clients.
    let NodeParts { id, keyspace, replication, .. } = &parts;
    let needs_credentials =
        site.tls.as_ref().is_some_and(|tls| tls.requires_client_certificate() || tls.is_secret_enforced());
    let app = AppState::new(parts.admin.clone(), site.tls.clone(), flags);
    let http = http.serve(site, app)?;
    if !keyspace.subscribe_users().borrow().enabled && !needs_credentials && !http_at.ip().is_loopback() {
        warn!(
            event = "insecure", address:% = http_at;
            "clients are not authenticated: any host that can reach {http_at} can read and write all data (see \
             --secret)"
        );
    }
    if keys.has_no_keys() && !peer_at.ip().is_loopback() {
        warn!(
            event = "insecure", address:% = peer_at;
            "peer traffic is not encrypted or authenticated: any host that can reach {peer_at} can read and write all \
             data"
        );
    } else if keys.accepts_plaintext() && !keys.has_no_keys() {
        info!(
            event = "insecure", address:% = peer_at;
            "peers without a key are accepted at {peer_at} until `plain` is removed from the keyring"
        );
    }
    let state = if replication.view.cluster_id().is_some() { "" } else { " (but it has not joined a cluster yet)" };
    info!(
        event = "ready", address:% = http_at;
        "ready: {} ({id}) serves clients on {http_at} and peers on {peer_at}{state}",
        flags.name
    );

    // Run until the node stops on its own or receives a signal.
    let mut was_asked = false;
    let asked = async {
        let name = wait_for_stop_signal(&mut stop).await;
        was_asked = true;
        let delay = flags.shutdown_delay;
        if !delay.0.is_zero() {
            info!(event = "shutdown"; "received {name}, draining connections for {delay} (send it again to skip that)");
            http.begin_draining();
            let _: Result<_, _> = tokio::time::timeout(delay.0, wait_for_stop_signal(&mut stop)).await;
        }
        if !flags.leave_on_stop {
            info!(event = "shutdown"; "received {name}, shutting down (send it again to exit immediately)");
            return Ok(StopReason::Stopped);
        }
        info!(
            event = "shutdown";
            "received {name}, leaving the cluster (send it again to shut down and remain a member)"
        );
        tokio::select! {
            end = parts.leave_cluster() => end,
            _ = wait_for_stop_signal(&mut stop) => Ok(StopReason::Stopped),
        }
    };
    let end = tokio::select! {
        end = parts.run() => end,
        end = asked => end,
    };
    if matches!(end, Ok(StopReason::Left)) {
        info!(event = "removed"; "this node was removed from its cluster");
    }

    // Shut down gracefully, unless another signal arrives first.
    let stopping = async {
        if end.is_ok() {
            replication.prepare_shutdown().await;
        }
        keyspace.begin_shutdown();
        http.stop().await;
        keyspace.wait_for_lock_cleanups().await;
        if let Some(discovery) = &discovery {
            if matches!(end, Ok(StopReason::Left)) {
                discovery.stop_and_deregister().await
            } else {
                discovery.stop().await
            }
        }
        // If this node is only restarting to open its restored data, stop gossip without a leave message. The other
        // nodes would otherwise conclude that their bootstrap node is gone.
        if matches!(end, Ok(StopReason::Restored)) {
            parts.gossip.stop().await;
        } else {
            let _: Result<_, _> = parts.gossip.leave(LEAVE_TIMEOUT).await;
        }
        replication.shutdown().await;
        // After any other end, this node's data may be wrong or outdated.
        if matches!(end, Ok(StopReason::Stopped | StopReason::Left)) {
            parts.flush_archive().await;
        }
    };
    tokio::select! {
        () = stopping => info!("stopped"),
        _ = wait_for_stop_signal(&mut stop) => warn!("stopped without waiting for requests in flight"),
    }
    if was_asked { end.map(|_| StopReason::Stopped) } else { end }
}

/// Fails if the data directory was previously served with `--secret` or `--keys-file`, but the node now has neither.
fn refuse_security_downgrade(flags: &Flags, keys: &Keyring) -> Result<(), StartError> {
    let is_secured = !keys.has_no_keys();
    Ok(muster_listener::prevent_security_downgrade(
        &flags.data_dir,
        is_secured,
        flags.allow_insecure,
        "--secret or --keys-file",
    )?)
}

/// Opens the file that provides the peer keys, if there is one.
fn open_peer_keys(flags: &Flags, tls: Option<&Tls>) -> Result<Option<PeerKeys>, StartError> {
    if let Some(secret) = tls.and_then(Tls::secret) {
        return Ok(Some(PeerKeys::Secret(secret.clone())));
    }
    let Some(path) = &flags.keys_file else { return Ok(None) };
    warn_unless_private("--keys-file", path);
    Ok(Some(PeerKeys::open_keys_file(path)?))
}

async fn bind_ports(flags: &Flags, identity: &Identity) -> Result<(BoundSocket, (UdpSocket, TcpListener)), StartError> {
    let (http_port, peer_port) = identity.ports();
    let kept = |address: SocketAddr, port: Option<u16>| match (address.port(), port) {
        (0, Some(port)) => SocketAddr::new(address.ip(), port),
        _ => address,
    };
    let http_at = kept(flags.http.address, http_port);
    let http = server::bind(http_at).map_err(bind_error_mapper(http_at, "--http"))?;
    let peer_at = kept(flags.peer, peer_port);
    let peer = port::bind(peer_at).await.map_err(bind_error_mapper(peer_at, "--peer"))?;
    Ok((http, peer))
}

/// Returns a function that converts a bind error into a message that names the responsible flag.
fn bind_error_mapper(address: SocketAddr, flag: &'static str) -> impl Fn(io::Error) -> StartError {
    move |cause: io::Error| match cause.kind() {
        io::ErrorKind::AddrInUse => StartError::AddressInUse { address, flag },
        _ if IoCause::classify(&cause).is_temporary() => StartError::System(cause),
        _ => StartError::Listen { address, flag, cause },
    }
}

fn start_discovery(
    flags: &Flags,
    data: &DataDir,
    secret: Option<SecretFile>,
    http_at: SocketAddr,
    peer_at: SocketAddr,
) -> Result<Option<Discovery>, StartError> {
    if flags.registry_address.is_empty() {
        return Ok(None);
    }
    let registration = data.build_registration(flags, http_at, peer_at);
    let credentials = registry_credentials(flags, secret);
    let discovery = Discovery::start(data.identity.id(), &flags.registry_address, &credentials, registration);
    discovery.map(Some).map_err(StartError::Registry)
}

fn registry_credentials(flags: &Flags, secret: Option<SecretFile>) -> Credentials {
    let mut credentials = Credentials::default();
    credentials.ca = flags.registry_ca.clone().map(Source::File);
    credentials.issuer = secret.map(SecretFile::into_issuer);
    credentials.registry_token = flags.registry_token.clone().map(Source::File);
    // With `--secret`, the client certificate is issued from the secret instead.
    if let (None, Some(cert), Some(key)) = (&flags.tls.secret, &flags.tls.tls_cert, &flags.tls.tls_key) {
        credentials.identity = Some((Source::file(cert), Source::file(key)));
    }
    credentials
}

/// Serves a notice that this node has left its cluster, until a stop signal arrives. If the process exited instead, a
/// restart policy would restart it in a loop.
async fn serve_left_cluster_notice(
    flags: &Flags,
    http: BoundSocket,
    site: SiteConfig,
    stop: &mut [Signal; 2],
) -> Result<(), StartError> {
    let what = format!(
        "this node has permanently left its cluster, and its data is no longer used; to reuse the machine, start the \
         node with another --data-dir or remove {} (for a container, its volume)",
        flags.data_dir.display()
    );
    warn!(event = "removed", path:% = flags.data_dir.display(); "{what}");
    let http = http.serve_after_leaving_cluster(site, what)?;
    let name = wait_for_stop_signal(stop).await;
    info!(event = "shutdown"; "received {name}, shutting down");
    http.stop(true).await;
    Ok(())
}

fn install_stop_signals() -> io::Result<[Signal; 2]> {
    Ok([signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?])
}

async fn wait_for_stop_signal([terminate, interrupt]: &mut [Signal; 2]) -> &'static str {
    tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    }
}
