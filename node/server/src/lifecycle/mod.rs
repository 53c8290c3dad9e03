//! The life of a running node, from the start of its process to the exit.
//!
//! ```text
//! run_node     signals, credentials, runtimes
//! supervisor   data directory --> ports --> parts --> serve --> shut down, and perhaps start again
//! parts        gossip --> replication --> keyspaces
//! joining      the cluster: read from disk, bootstrapped, or joined
//! ```

mod crashes;
mod error;
mod exposure;
pub(crate) mod joining;
pub mod parts;
mod predecessor;
mod rebuild;
mod services;
pub mod supervisor;

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use log::{info, warn};
use muster_api::health::Code;
use muster_common::warnings;
use muster_listener::Tls;
use muster_store::datadir::identity::Identity;
use muster_store::memory;
use muster_store::options::StorageOptions;
use tokio::runtime::{Handle, Runtime};
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, watch};

pub use self::error::StartError;
use self::parts::LifecycleEvent;
pub use self::services::Services;
use self::supervisor::{ClientPort, StopRequest, Supervisor};
use crate::flags::Flags;
use crate::members::address::FIRST_RESOLVE_TIMEOUT;
use crate::members::peer_keys::PeerKeys;
use crate::offline::restore;
use crate::signals::{install_stop_signals, wait_for_stop_signal};

/// A shutdown has three stages that another signal can cut short. Further signals are dropped.
const MAX_STOP_REQUESTS: usize = 4;
/// How long shutdown waits for the runtime's threads. The timeout only expires if the disk hangs.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an in-process restart waits for the old runtime's threads. The supervisor then waits for the storage.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an idle blocking thread lives. tokio wakes these threads in turn, so with its default of 10 s, a few tasks
/// per second would keep all threads of the largest burst alive, together with their heaps.
const IDLE_THREAD_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the number of worker threads for the main runtime: one, or two from four cores on. A write passes through
/// half a dozen tasks in sequence, and with more threads each step would wake another thread. HTTP has its own threads.
fn worker_thread_count() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).clamp(1, 2))
}

/// Creates the client port. It gets the runtime that outlives the node's restarts, and a sender for whether the port
/// serves a node.
pub type OpenPort<P> = fn(&Flags, Option<Tls>, Handle, watch::Sender<bool>) -> Result<P, StartError>;

/// Starts the node and runs it until SIGTERM or SIGINT, restarting it in-process when necessary.
pub fn run_node<P: ClientPort>(mut flags: Flags, open_port: OpenPort<P>) -> Result<(), StartError> {
    // This runtime outlives the node's restarts, and never waits for a disk.
    let background = build_runtime(1)?;
    let signals = background.block_on(async { install_stop_signals() })?;
    let (stop, stop_requests) = mpsc::channel(MAX_STOP_REQUESTS);
    let has_node = watch::Sender::new(false);
    background.spawn(forward_stop_signals(signals, flags.leave_on_stop, stop, has_node.subscribe()));

    warn_about_etcd_variables();
    muster_common::variables::warn_about_unknown_variables(&<Flags as clap::CommandFactory>::command());
    log_memory_limit(&flags);
    wait_until_listen_addresses_resolve(&mut flags)?;
    // Load the credentials only once, because the secret may come from a pipe.
    let tls = flags.tls.load_tls(&[flags.client_host_names(), flags.allowed_hosts.clone()].concat())?;
    let peer_keys = tls.as_ref().and_then(Tls::secret).cloned().map(PeerKeys);
    let port = open_port(&flags, tls, background.handle().clone(), has_node)?;
    let options = StorageOptions { cache_bytes: flags.cache_size().0, ..StorageOptions::default() };
    let mut supervisor = Supervisor::new(flags, options, peer_keys, port, stop_requests);
    let mut event = LifecycleEvent::Started;
    loop {
        let runtime = build_runtime(worker_thread_count())?;
        let end = runtime.block_on(supervisor.run_once(event));
        if let Ok(LifecycleEvent::Stopped) | Err(_) = end {
            crashes::record_exit(end.is_ok());
            runtime.shutdown_timeout(STOP_TIMEOUT);
            return end.and_then(|_| supervisor.check_writes_are_archived());
        }
        runtime.shutdown_timeout(RESTART_TIMEOUT);
        event = end?;
    }
}

fn wait_until_listen_addresses_resolve(flags: &mut Flags) -> Result<(), StartError> {
    let began = Instant::now();
    let Err(error) = flags.resolve_listen_addresses() else { return Ok(()) };
    warn!(error:%; "{error}; retrying for {} s", FIRST_RESOLVE_TIMEOUT.as_secs());
    loop {
        std::thread::sleep(Duration::from_secs(1));
        let result = flags.resolve_listen_addresses();
        if result.is_ok() || began.elapsed() >= FIRST_RESOLVE_TIMEOUT {
            return Ok(result?);
        }
    }
}

fn build_runtime(threads: usize) -> io::Result<Runtime> {
    muster_listener::check_file_limit(1)?;
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_keep_alive(IDLE_THREAD_TIMEOUT)
        .enable_all()
        .build()
}

/// Passes each stop signal to the supervisor. If no node is running and the supervisor does not react, ends the process:
/// opening the data cannot be interrupted, and a crash is safe at any point.
async fn forward_stop_signals(
    mut signals: [Signal; 2],
    leaves_cluster: bool,
    stop: mpsc::Sender<StopRequest>,
    has_node: watch::Receiver<bool>,
) {
    let mut was_asked = false;
    loop {
        match tokio::time::timeout(STOP_TIMEOUT, wait_for_stop_signal(&mut signals)).await {
            Ok(signal) => {
                was_asked = true;
                let _: Result<_, _> = stop.try_send(StopRequest { signal, leaves_cluster });
            }
            Err(_) if was_asked && !*has_node.borrow() => {
                info!(event = "shutdown"; "stopped without waiting for the disk");
                crashes::record_exit(true);
                std::process::exit(0);
            }
            Err(_) => {}
        }
    }
}

fn log_memory_limit(flags: &Flags) {
    let (limit, cache_size) = (memory::limit(), flags.cache_size());
    let known = format!("the memory is limited to {} MiB", limit >> 20);
    let message = if limit < memory::MIN_MEMORY_BYTES {
        format!("{known}, but a node needs {} MiB: the system may kill it under load", memory::MIN_MEMORY_BYTES >> 20)
    } else if let Some(allowed) = memory::detect_limit().filter(|allowed| *allowed < limit) {
        format!(
            "--memory-limit exceeds the {} MiB that the system allows: it may kill this node under load",
            allowed >> 20
        )
    } else if limit >= memory::REFERENCE_MEMORY_BYTES {
        if flags.memory_limit.is_some() {
            info!(bytes = limit; "{known}");
        }
        return;
    } else if cache_size.0 > limit / 4 {
        format!("{known}: with --cache-size {cache_size}, the system may kill this node under load")
    } else {
        return info!(bytes = limit; "{known}, so caches and buffers are scaled down");
    };
    warn!(bytes = limit; "{}", warnings::keep("memory", Code::MEMORY_LOW.warning(message, "")));
}

/// Warns about `ETCD_*` variables. Logs only their names, because the values may be secret.
fn warn_about_etcd_variables() {
    let names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    let mut ignored: Vec<String> = names.filter(|name| name.starts_with("ETCD_")).collect();
    ignored.sort();
    if !ignored.is_empty() {
        let message = format!(
            "ignoring etcd's environment variables: {}; `muster-node --help` lists the variables that Muster reads",
            ignored.join(", ")
        );
        warn!("{}", warnings::keep("etcd's variables", Code::ETCD_LEFTOVERS.note(message, "")));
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
    // Someone has put etcd's data next to this node's. Only warn, because the node
    // must keep serving its own data.
    let message =
        format!("{} also holds etcd data, which this node does not serve. {}", dir.display(), restore::ETCD_ADVICE);
    warn!(path:% = dir.display(); "{}", warnings::keep("etcd's data", Code::ETCD_LEFTOVERS.note(message, "")));
    Ok(())
}
