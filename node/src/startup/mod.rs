//! Creates the parts of a node, connects them, and stops them in order.
//!
//! ```text
//! data dir --> storage, identity
//! sockets  --> client port, peer port
//! address  --> advertised, bound, remembered, or the way to the others
//! gossip   --> members --> replication --> keyspace --> http
//! cluster  --> known from the disk, founded, or joined
//! ```

mod error;
pub mod joining;
pub mod parts;
pub mod recovery;
pub mod restore;

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use log::{error, info, warn};
use muster_client::http::Credentials;
use muster_cluster::keyring::Keyring;
use muster_cluster::runtime::KeyFile;
use muster_cluster::world::net::{TcpListener, UdpSocket};
use muster_listener::{IoCause, Site, Tls, warn_unless_private};
use muster_secret::SecretFile;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub use self::error::StartError;
use crate::api::AppState;
use crate::api::http::server::{self, Bound};
use crate::flags::Flags;
use crate::members::discovery::Discovery;
use crate::members::identity::Identity;
use crate::members::quarantine;
use crate::members::restored::Restored;
use crate::memory;
use crate::peers::port;
use crate::raft::offline;
use crate::startup::parts::{Data, End, Parts};
use crate::storage::{self, Storage, StorageOptions};

/// How long a stopping node waits until others have heard its goodbye. Containers get one second to stop.
const GOODBYE: Duration = Duration::from_millis(400);

/// How long the threads of a node may take to end. They only take that long if the disk hangs.
const STOP: Duration = Duration::from_secs(1);
/// The threads get more time if the node starts again, because no thread may use the data dir then.
const RESTART: Duration = Duration::from_secs(5);

/// One thread for every two cores. A write passes half a dozen tasks one after the other, and with more threads each
/// step would wake another one. HTTP has its own threads, one for each core.
fn engine_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).max(1))
}

/// Runs until SIGTERM or SIGINT.
pub fn run(mut flags: Flags) -> Result<(), StartError> {
    warn_about_etcd_variables();
    log_memory_limit(&flags);
    check_for_etcd_data(&flags.data_dir)?;
    warn_unless_private("--data-dir", &flags.data_dir);
    if let Some(token) = &flags.registry_token {
        warn_unless_private("--registry-token", token);
    }
    if Restored::is_unfinished(&flags.data_dir) {
        return Err(StartError::Restoring(flags.data_dir));
    }
    if quarantine::is_unfinished(&flags.data_dir) {
        quarantine(&flags, quarantine::finish)?;
    }
    if recovery::is_unfinished(&flags.data_dir) {
        recovery::finish_before_start(&flags.data_dir)?;
    }
    if Identity::exists(&flags.data_dir) {
        let identity = Identity::open(&flags.data_dir, false)?;
        if flags.leave_on_stop && identity.has_left() {
            info!("this node has left its cluster, so it joins again as a new node");
            quarantine(&flags, quarantine::quarantine)?;
        }
        if identity.is_isolated() {
            info!("this node serves an isolated copy of a backup, and ignores --registry-address and --join");
            flags = Flags { registry_address: Vec::new(), join: Vec::new(), ..flags };
        }
    }
    // The secret may come from a pipe, which can be read only once.
    let tls = flags.tls.load(&[flags.names(), flags.allowed_hosts.clone()].concat())?;
    loop {
        muster_listener::can_open(1)?;
        let threads = engine_threads();
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()?;
        let end = runtime.block_on(serve(&flags, tls.clone()));
        runtime.shutdown_timeout(if matches!(end, Err(_) | Ok(End::Stopped)) { STOP } else { RESTART });
        match end? {
            End::Stopped => return Ok(()),
            // The next run reports that.
            End::Left => {}
            // The next run moves the data into place.
            End::Restored => {}
            End::RolledBack => quarantine(&flags, quarantine::quarantine)?,
            End::Reopen => info!("the disk has space again: the node opens its data dir again"),
        }
    }
}

fn log_memory_limit(flags: &Flags) {
    let Some(limit) = memory::limit() else { return };
    let known = format!("the memory is limited to {} MiB", limit >> 20);
    if limit < memory::MIN {
        warn!("{known}, but a node needs {} MiB: the system may kill it under load", memory::MIN >> 20);
    } else if flags.cache_size.0 > limit / 4 {
        warn!("{known}: with --cache-size {}, the system may kill this node under load", flags.cache_size);
    } else {
        info!("{known}, so caches and budgets are smaller");
    }
}

/// Logs only the names, because the values may be secret.
fn warn_about_etcd_variables() {
    let names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    let mut ignored: Vec<String> = names.filter(|name| name.starts_with("ETCD_")).collect();
    ignored.sort();
    if !ignored.is_empty() {
        warn!("Muster ignores the variables of etcd: {}; `muster-node --help` lists its own", ignored.join(", "));
    }
}

/// Refuses to start an empty store in place of etcd's, whose clients would conclude that all their keys were deleted.
fn check_for_etcd_data(dir: &Path) -> Result<(), StartError> {
    // The operator may have named the folder `member` inside etcd's data dir.
    let etcd_dir = dir.parent().filter(|_| dir.ends_with("member") && dir.join("wal").is_dir()).unwrap_or(dir);
    if !restore::is_etcd_data_dir(etcd_dir) {
        return Ok(());
    }
    if !Identity::exists(dir) {
        return Err(StartError::EtcdData(etcd_dir.to_owned()));
    }
    // Releases before 3.4 started here, and the node must keep serving the data that it got since.
    warn!("{} also holds data of etcd, which this node does not serve. {}", dir.display(), restore::ETCD_ADVICE);
    Ok(())
}

/// Sets the data of a rolled-back node aside, or finishes that after a crash.
fn quarantine(flags: &Flags, how: fn(&Path) -> io::Result<()>) -> Result<(), StartError> {
    let dir = &flags.data_dir;
    let _lock = storage::lock(dir)?;
    how(dir).map_err(|cause| StartError::Quarantine { dir: dir.clone(), cause })
}

async fn serve(flags: &Flags, tls: Option<Tls>) -> Result<End, StartError> {
    // This comes first, because a program that reads `ready` may send a signal at once.
    let mut stop = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    let bind_metrics = |address| muster_listener::bind_metrics(address).map_err(refused(address, "--metrics-http"));
    let site = Site {
        allowed_origins: flags.allowed_origins.clone(),
        metrics_socket: flags.metrics_http.map(bind_metrics).transpose()?,
        names: flags.names(),
        allowed_hosts: flags.allowed_hosts.clone(),
        tls,
        ..Site::default()
    };
    let secret = site.tls.as_ref().and_then(Tls::secret).cloned();
    let keys = keys(flags, secret.as_ref())?;
    let options = StorageOptions { cache_bytes: flags.cache_size.0, ..StorageOptions::default() };
    let mut data = Data::open(flags, &options)?;
    stay_secured(flags, &keys, &data.storage)?;
    let (http, peer) = bind(flags, &data.identity).await?;
    if data.identity.has_left() {
        drop(peer);
        return report_left(flags, http, site, &mut stop).await.map(|()| End::Stopped);
    }
    let http_at = http.address;
    let peer_at = peer.1.local_addr()?;
    data.identity.keep_ports(http_at.port(), peer_at.port())?;
    let storage = data.storage.clone();
    let discovery = discover(flags, &data, secret.clone(), http_at, peer_at)?;
    let started = tokio::select! {
        started = Parts::start(flags, data, peer, http_at, discovery.clone(), secret) => started,
        _ = asked_to_stop(&mut stop) => return Ok(End::Stopped),
    };
    let parts = match started {
        Err(_) if storage.state().ran_out_of_space() => {
            drop(discovery);
            let disk = *storage.disk().borrow();
            error!(
                "the disk is full: {} MiB are free, {} MiB are needed to apply the log. This node serves no requests \
                 until there is space, and then starts by itself",
                disk.free_bytes >> 20,
                disk.needed_bytes >> 20
            );
            return tokio::select! {
                () = storage.has_space() => Ok(End::Reopen),
                _ = asked_to_stop(&mut stop) => Ok(End::Stopped),
            };
        }
        parts => parts?,
    };
    drop(storage);
    let Parts { id, keyspace, replication, .. } = &parts;
    let needs_credentials = site.tls.as_ref().is_some_and(|tls| tls.needs_certificate() || tls.is_secret_enforced());
    let app = AppState::new(parts.admin.clone(), site.tls.clone(), flags);
    let http = http.serve(site, app)?;
    if !keyspace.users().borrow().enabled && !needs_credentials && !http_at.ip().is_loopback() {
        warn!("this node knows no users: every host that reaches {http_at} can read and write all data (see --secret)");
    }
    if keys.is_open() && !peer_at.ip().is_loopback() {
        warn!("there are no keys: every host that reaches {peer_at} can read and write all data");
    } else if keys.takes_plain() && !keys.is_open() {
        info!(
            "peers without a key are still let in at {peer_at}, until `plain` is removed from the ring (muster keys)"
        );
    }
    let state = if replication.view.cluster_id().is_some() { "" } else { " (but it has not joined a cluster yet)" };
    info!("ready: {} ({id}) serves clients on {http_at} and peers on {peer_at}{state}", flags.name);

    let mut was_asked = false;
    let asked = async {
        let name = asked_to_stop(&mut stop).await;
        was_asked = true;
        if !flags.leave_on_stop {
            info!("{name}: stopping; another one stops at once");
            return Ok(End::Stopped);
        }
        info!("{name}: leaving the cluster; after another one, this node stops and stays a member");
        tokio::select! {
            end = parts.leave() => end,
            _ = asked_to_stop(&mut stop) => Ok(End::Stopped),
        }
    };
    let end = tokio::select! {
        end = parts.run() => end,
        end = asked => end,
    };
    if matches!(end, Ok(End::Left)) {
        info!("this node was removed from its cluster");
    }
    let stopping = async {
        if end.is_ok() {
            replication.step_aside().await;
        }
        keyspace.stop_waiting();
        http.stop().await;
        keyspace.finish_cleanups().await;
        if let Some(discovery) = &discovery {
            if matches!(end, Ok(End::Left)) { discovery.leave().await } else { discovery.stop().await }
        }
        // The others would take a goodbye for the loss of the node that they have chosen to bootstrap.
        if matches!(end, Ok(End::Restored)) {
            parts.gossip.stop().await;
        } else {
            let _: Result<_, _> = parts.gossip.leave(GOODBYE).await;
        }
        replication.shutdown().await;
    };
    tokio::select! {
        () = stopping => info!("stopped"),
        _ = asked_to_stop(&mut stop) => warn!("stopped without waiting for requests in flight"),
    }
    if was_asked { end.map(|_| End::Stopped) } else { end }
}

/// Whether users are required and root has no password. That identifies data which release 3.8 used with `--secret`,
/// because that release left no mark.
fn root_needs_secret(storage: &Storage) -> bool {
    // The start reports a log that cannot be read.
    let Ok(users) = offline::latest_users(storage) else { return false };
    users.enabled && users.users.get(muster_api::users::ROOT).is_some_and(|root| root.secrets.hash.is_none())
}

/// Refuses to serve a secured data directory without keys.
fn stay_secured(flags: &Flags, keys: &Keyring, storage: &Storage) -> Result<(), StartError> {
    if keys.is_open() && flags.tls.tls_client_ca.is_none() && !flags.allow_insecure && root_needs_secret(storage) {
        muster_listener::mark_secured(&flags.data_dir)?;
    }
    let is_secured = !keys.is_open();
    Ok(muster_listener::stay_secured(&flags.data_dir, is_secured, flags.allow_insecure, "--secret or --keys-file")?)
}

/// The keys of `--secret` or `--keys-file`.
fn keys(flags: &Flags, secret: Option<&SecretFile>) -> Result<Keyring, StartError> {
    if let Some(secret) = secret {
        return Ok(secret.current().keyring().clone());
    }
    let Some(path) = &flags.keys_file else { return Ok(Keyring::default()) };
    warn_unless_private("--keys-file", path);
    Ok(KeyFile::new(path).read()?)
}

async fn bind(flags: &Flags, identity: &Identity) -> Result<(Bound, (UdpSocket, TcpListener)), StartError> {
    let (http_port, peer_port) = identity.ports();
    let kept = |address: SocketAddr, port: Option<u16>| match (address.port(), port) {
        (0, Some(port)) => SocketAddr::new(address.ip(), port),
        _ => address,
    };
    let http_at = kept(flags.http.address, http_port);
    let http = server::bind(http_at).map_err(refused(http_at, "--http"))?;
    let peer_at = kept(flags.peer, peer_port);
    let peer = port::bind(peer_at).await.map_err(refused(peer_at, "--peer"))?;
    Ok((http, peer))
}

/// Explains why the address of a flag cannot be bound.
fn refused(address: SocketAddr, flag: &'static str) -> impl Fn(io::Error) -> StartError {
    move |cause: io::Error| match cause.kind() {
        io::ErrorKind::AddrInUse => StartError::InUse { address, flag },
        _ if IoCause::of(&cause).is_temporary() => StartError::System(cause),
        _ => StartError::Listen { address, flag, cause },
    }
}

fn discover(
    flags: &Flags,
    data: &Data,
    secret: Option<SecretFile>,
    http_at: SocketAddr,
    peer_at: SocketAddr,
) -> Result<Option<Discovery>, StartError> {
    if flags.registry_address.is_empty() {
        return Ok(None);
    }
    let registration = data.registration(flags, http_at, peer_at);
    let credentials = Credentials {
        ca: flags.registry_ca.clone(),
        identity: flags.tls.tls_cert.clone().zip(flags.tls.tls_key.clone()).filter(|_| flags.tls.secret.is_none()),
        issuer: secret.map(SecretFile::into_issuer),
        login: None,
        registry_token: flags.registry_token.clone(),
    };
    let discovery = Discovery::start(data.identity.id(), &flags.registry_address, &credentials, registration);
    discovery.map(Some).map_err(|error| StartError::Flag(error.to_string()))
}

/// Reports that this node has left its cluster, until it is asked to stop. If it ended, a restart policy would start it
/// again and again.
async fn report_left(flags: &Flags, http: Bound, site: Site, stop: &mut [Signal; 2]) -> Result<(), StartError> {
    let what = format!(
        "this node has left its cluster for good, and its data is no longer used; to use the machine again, start the \
         node with another --data-dir or remove {} (of a container: its volume)",
        flags.data_dir.display()
    );
    warn!("{what}");
    let http = http.serve_left(site, what)?;
    let name = asked_to_stop(stop).await;
    info!("{name}: stopping");
    http.stop(true).await;
    Ok(())
}

async fn asked_to_stop([terminate, interrupt]: &mut [Signal; 2]) -> &'static str {
    tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    }
}

#[cfg(test)]
mod tests {
    use muster_cluster::runtime::ReadKeysError;

    use super::*;

    #[test]
    fn only_a_lasting_error_is_blamed_on_the_key_file() {
        let said = |source| StartError::Keys(ReadKeysError::Io { path: "keys".into(), source }).to_string();
        assert!(said(rustix::io::Errno::MFILE.into()).contains("ulimit -n"));
        assert!(said(rustix::io::Errno::NOENT.into()).contains("--keys-file"));
    }
}
