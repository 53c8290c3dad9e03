//! Runs a node from the start of its process to the exit, through all restarts in between.
//!
//! ```text
//!    ┌───────────────────────────── quarantine <── the leader permits a rebuild <──┐
//!    v                                                     ^                       │
//! Opening ──> Serving ──> corrupt or rolled back ──────────┘                       │
//!  │ ^          │                                                                  │
//!  │ └──────────┘ restored, left, or out of disk space                             │
//!  └──> Waiting: for disk space, for a signal after leaving, or for a rebuild ─────┘
//! ```
//!
//! - The supervisor keeps the data directory's lock and state, the client port and the stop requests in every phase.
//! - A recovered node opens its peer port only once the old cluster has no leader (`predecessor`).
//! - It uses neither HTTP nor signals itself, so the simulation runs it too.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use log::{error, info, warn};
use muster_api::registry::Registration;
use muster_client::{Credentials, Source};
use muster_common::data_dir::LockedDir;
use muster_common::logging;
use muster_replication::peers::port;
use muster_store::datadir::identity::Identity;
use muster_store::datadir::quarantine;
use muster_store::datadir::restored::RestoredData;
use muster_store::datadir::state::{Action, Command, DirError, DirRefusal, DirState};
use muster_store::model::settings;
use muster_store::options::StorageOptions;
use muster_store::storage::Storage;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::parts::{LifecycleEvent, NodeParts, RebuildCause};
use super::predecessor::{Clearance, PredecessorCheck};
use super::rebuild::Applicant;
use super::{StartError, crashes, exposure};
use crate::admin::events;
use crate::admin::readiness::{WaitKind, Waiting};
use crate::flags::Flags;
use crate::maintenance::archiver::Archiver;
use crate::members::context::{Mode, NodeContext};
use crate::members::discovery::Discovery;
use crate::members::peer_filter::{self, PeerFilter};
use crate::members::peer_keys::PeerKeys;
use crate::offline::recovery;

/// How long a stopping node waits for gossip to spread its leave message. Containers get one second to stop.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(400);
/// How long a restart waits for the previous run to close its files. Linux gives up on a disk request after this time.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The least time between two attempts to reopen the data after the disk was full. A disk can refuse writes although it
/// reports free space, as under a quota.
const REOPEN_INTERVAL: Duration = Duration::from_secs(5);

/// The port on which clients and probes reach the node.
pub trait ClientPort {
    /// Responds to probes with `waiting`, and refuses all other requests. Binds the port to `--http` if necessary,
    /// and returns its address. Afterwards, no request uses the node that was served before.
    fn stand_by(
        &mut self,
        flags: &Flags,
        waiting: Waiting,
    ) -> impl Future<Output = Result<SocketAddr, StartError>> + Send;

    /// Passes all requests to a running node.
    fn serve(&mut self, parts: &Arc<NodeParts>) -> impl Future<Output = Result<(), StartError>> + Send;

    /// Keeps serving, but tells load balancers and clients to use other nodes.
    fn begin_draining(&mut self);

    /// Closes the port, because the process is about to exit.
    fn close(&mut self) -> impl Future<Output = ()> + Send;
}

/// A request to stop the node.
#[derive(Debug, Clone, Copy)]
pub struct StopRequest {
    /// The name of the signal.
    pub signal: &'static str,
    /// Whether the node leaves its cluster first.
    pub leaves_cluster: bool,
}

/// The part of a node that lives as long as its process.
#[derive(Debug)]
pub struct Supervisor<P> {
    flags: Flags,
    options: StorageOptions,
    peer_keys: Option<PeerKeys>,
    port: P,
    stop_requests: StopRequests,
    /// The data directory, once it is locked. From then on, `flags.data_dir` can lead to no other directory.
    dir: Option<LockedDir>,
    /// The state in which the node last ran. Unlike the files, it cannot be deleted under the node.
    state: DirState,
    /// When the node last reopened its data after the disk was full.
    last_reopening: Option<Instant>,
    /// Why the archive may lack writes after the node has stopped.
    unarchived: Option<String>,
}

#[derive(Debug)]
struct StopRequests {
    receiver: mpsc::Receiver<StopRequest>,
    has_received_one: bool,
    unhandled: Option<StopRequest>,
}

impl<P: ClientPort> Supervisor<P> {
    /// Creates a supervisor, which does nothing yet.
    pub fn new(
        flags: Flags,
        options: StorageOptions,
        peer_keys: Option<PeerKeys>,
        port: P,
        stop_requests: mpsc::Receiver<StopRequest>,
    ) -> Self {
        let stop_requests = StopRequests { receiver: stop_requests, has_received_one: false, unhandled: None };
        Self {
            flags,
            options,
            peer_keys,
            port,
            stop_requests,
            dir: None,
            state: DirState::Empty,
            last_reopening: None,
            unarchived: None,
        }
    }

    /// Runs the node from `event` until the next event. Unless the result is [`LifecycleEvent::Stopped`], the caller must drop the tokio
    /// runtime, which ends all tasks of the node, and pass the result to another call on a new runtime.
    ///
    /// # Errors
    /// If the node cannot go on without an operator. The process must exit.
    pub async fn run_once(&mut self, event: LifecycleEvent) -> Result<LifecycleEvent, StartError> {
        let command = match event {
            LifecycleEvent::Stopped => return Ok(event),
            LifecycleEvent::Started => {
                Command::Start { requires_data: self.flags.require_data, leaves_on_stop: self.flags.leave_on_stop }
            }
            LifecycleEvent::Removed => Command::Removed,
            LifecycleEvent::CorruptionFound(..) => Command::CorruptionFound,
            LifecycleEvent::RebuildPermitted(_) => Command::RebuildPermitted,
            LifecycleEvent::Restored => Command::Restored,
            LifecycleEvent::DiskRecovered => {
                if self.pause_before_reopening().await.is_none() {
                    return Ok(LifecycleEvent::Stopped);
                }
                info!(event = "disk_recovered"; "the disk has space again, reopening the data directory");
                Command::DiskRecovered
            }
        };
        // If the port cannot be bound, a later step reports that. An error of the data directory says more, because the
        // usual cause is that the same node is already running. The port of a lone node opens later, because its address
        // depends on the data.
        if self.dir.is_some() || !self.flags.defaults_to_loopback() {
            let _: Result<_, _> =
                self.port.stand_by(&self.flags, WaitKind::Starting.because("opening the data directory")).await;
        }
        let dir = self.lock_data_dir(command)?;
        let end = tokio::select! {
            end = Box::pin(self.handle_event(&dir, event, command)) => end?,
            displaced = dir.wait_until_displaced() => return Err(displaced.into()),
        };
        Ok(if self.stop_requests.has_received_one { LifecycleEvent::Stopped } else { end })
    }

    /// Checks the result of a requested stop.
    ///
    /// # Errors
    /// If the archive may lack writes, and no other voter takes over.
    pub fn check_writes_are_archived(&self) -> Result<(), StartError> {
        self.unarchived.clone().map_or(Ok(()), |why| Err(StartError::Unarchived(why)))
    }

    fn lock_data_dir(&mut self, start: Command) -> Result<LockedDir, StartError> {
        if let Some(dir) = &self.dir {
            return Ok(dir.clone());
        }
        super::refuse_etcd_data_dir(&self.flags.data_dir)?;
        muster_listener::warn_unless_private("--data-dir", &self.flags.data_dir);
        let (dir, ..) = start.lock(&self.flags.data_dir)?;
        self.flags.data_dir = dir.path().to_owned();
        Ok(self.dir.insert(dir).clone())
    }

    async fn handle_event(
        &mut self,
        dir: &LockedDir,
        event: LifecycleEvent,
        command: Command,
    ) -> Result<LifecycleEvent, StartError> {
        let failed = |cause| StartError::Quarantine { dir: dir.path().to_owned(), cause };
        // A node that was removed never opens its files again.
        if command != Command::Removed {
            let closed = tokio::time::timeout(CLOSE_TIMEOUT, dir.wait_until_unreserved());
            let Some(closed) = self.stop_requests.unless_stopped(closed).await else {
                return Ok(LifecycleEvent::Stopped);
            };
            closed.map_err(|_| StartError::StillOpen(dir.path().to_owned()))?;
        }
        let (state, action) = command.admit(dir.path())?;
        let is_start = matches!(event, LifecycleEvent::Started);
        let has_peers = !matches!(state, DirState::Left | DirState::Isolated);
        let members = if has_peers { peer_filter::read_recorded_members(dir.path()) } else { BTreeSet::new() };
        if is_start {
            exposure::check_members_are_allowed(&self.flags, self.peer_keys.as_ref(), &members)?;
        }
        self.flags.data.has_remote_members = members.iter().any(|address| !address.is_loopback());
        self.flags.data.has_ipv6_members = members.iter().any(|address| address.is_ipv6() && !address.is_loopback());
        match (action, event) {
            (Action::Proceed, _) => {}
            (Action::AskForRebuild, LifecycleEvent::CorruptionFound(cause, error))
                if self.state != DirState::Isolated =>
            {
                return self.wait_for_rebuild(cause, *error).await;
            }
            (Action::Report | Action::AskForRebuild, LifecycleEvent::CorruptionFound(_, error)) => return Err(*error),
            (Action::Report | Action::AskForRebuild, _) => return self.wait_after_leaving().await,
            (Action::Quarantine, LifecycleEvent::RebuildPermitted(cause)) => {
                cause.quarantine(dir.path()).map_err(failed)?
            }
            (Action::Quarantine, _) => {
                info!("this node has left its cluster; rejoining as a new node");
                quarantine::quarantine_data_dir(dir.path()).map_err(failed)?;
            }
            (Action::FinishQuarantine, _) => quarantine::finish_quarantine(dir.path()).map_err(failed)?,
            (Action::FinishRecovery, _) => recovery::finish_interrupted_recovery(dir)?,
        }
        self.open_and_serve(dir, members, is_start).await.or_else(|error| match error.rebuild_cause() {
            Some(cause) => Ok(LifecycleEvent::CorruptionFound(cause, error.into())),
            None => Err(error),
        })
    }

    /// Opens the data and the peer port, starts the node's parts, and serves clients until the node stops. `is_start`
    /// is false for a restart within the process.
    async fn open_and_serve(
        &mut self,
        dir: &LockedDir,
        members: BTreeSet<IpAddr>,
        is_start: bool,
    ) -> Result<LifecycleEvent, StartError> {
        crashes::record_start(dir.path());
        let (mut identity, storage, mode) = self.open_data(dir)?;
        logging::set_node_id(identity.id());
        logging::set_cluster_id(storage.cluster_id());
        self.refuse_security_downgrade()?;
        let peer_filter =
            PeerFilter::new(&self.flags.allowed_networks, self.peer_keys.as_ref(), &storage, &mode, members);
        if is_start && let Some(member) = peer_filter.find_excluded_recorded_member() {
            return Err(StartError::UsersWithoutSecret(member));
        }
        self.flags.data.has_users = peer_filter.has_users();

        let mut is_known_to_be_alone = false;
        if let (Mode::Member, Some(predecessor), Some(own_cluster)) =
            (&mode, identity.predecessor(), storage.cluster_id())
        {
            let (peer_keys, credentials) = (self.peer_keys.as_ref(), &self.registry_credentials());
            let check = PredecessorCheck { flags: &self.flags, peer_keys, credentials, predecessor, own_cluster };
            let Some(clearance) = self.stop_requests.unless_stopped(check.wait_for_clearance(&mut self.port)).await
            else {
                return Ok(LifecycleEvent::Stopped);
            };
            is_known_to_be_alone = clearance? == Clearance::Alone;
            identity.begin_takeover()?;
        }

        let starting = WaitKind::Starting.because("finding this node's address, and replaying the log");
        let http_at = self.port.stand_by(&self.flags, starting).await?;
        let (sockets, peer_at, discovery) = match mode {
            Mode::Isolated => {
                info!(
                    "this node serves an isolated copy, and ignores --peer, --registry-address, --join and --archive"
                );
                (None, None, None)
            }
            Mode::New | Mode::Rejoining | Mode::Restored(_) | Mode::Member => {
                let peer_at = with_saved_port(self.flags.peer_address(), || identity.ports().1);
                let sockets = port::bind(peer_at).await.map_err(StartError::from_bind(peer_at, "--peer"))?;
                let peer_at = sockets.1.local_addr()?;
                (Some(sockets), Some(peer_at), self.start_discovery(&identity, &storage, &mode, (http_at, peer_at))?)
            }
        };
        identity.set_ports(http_at.port(), peer_at.map(|at| at.port()))?;

        let (flags, peer_keys) = (Arc::new(self.flags.clone()), self.peer_keys.clone());
        let (identity, peer_filter) = (Arc::new(identity.into()), Arc::new(peer_filter));
        let context = NodeContext { flags, identity, discovery, peer_keys, peer_filter, mode, is_known_to_be_alone };
        let starting = NodeParts::start(context, storage.clone(), sockets, http_at);
        let parts = match self.stop_requests.unless_stopped(starting).await {
            None => return Ok(LifecycleEvent::Stopped),
            Some(Err(_)) if storage.state().ran_out_of_space() => return self.wait_for_disk_space(&storage).await,
            Some(parts) => Arc::new(parts?),
        };
        self.port.serve(&parts).await?;
        crashes::record_serving();
        self.log_start(&parts, http_at, peer_at);

        let end = tokio::select! {
            end = parts.run() => end,
            end = self.prepare_stop(&parts) => end,
        };
        match end {
            Ok(LifecycleEvent::Removed) => info!(event = "removed"; "this node was removed from its cluster"),
            Ok(LifecycleEvent::Stopped) => parts.handover.warn_if_stop_costs_quorum(),
            _ => {}
        }
        self.shut_down(&parts, &end).await;
        self.unarchived = parts.archiver_for_shutdown().and_then(Archiver::explain_unarchived_writes);
        if storage.cluster_id().is_some() && self.state != DirState::Isolated {
            self.state = DirState::Member;
        }
        end
    }

    /// Opens or creates the data, and derives the node's mode from the directory's state.
    fn open_data(&mut self, dir: &LockedDir) -> Result<(Identity, Arc<Storage>, Mode), StartError> {
        let path = || dir.path().to_owned();
        let failed = |cause| StartError::Restored { dir: path(), cause };
        // Restored data has the passwords, so it must not be forged.
        let has_secret = self.peer_keys.as_ref().is_some_and(|keys| keys.current().encryption_key().is_some());
        if has_secret
            && RestoredData::read_marker_file(dir.path()).map_err(failed)?.is_some_and(|it| it.is_unauthenticated)
        {
            return Err(StartError::UnauthenticatedRestore(path()));
        }
        let restored = RestoredData::load_pending_or_finish_restore(dir, &self.options).map_err(failed)?;
        let storage = Arc::new(Storage::open_locked(dir, &self.options)?);
        storage.purge_log_if_disk_full();
        let mut identity = Identity::open(dir.path(), storage.cluster_id().is_some())?;
        if identity.has_ring_data() {
            storage.check_ring_files_exist().map_err(StartError::RingData)?;
        }

        let before = std::mem::replace(&mut self.state, DirState::inspect(dir.path())?);
        let mode = match (before, self.state, restored) {
            // A member whose files were deleted must not bootstrap an empty cluster.
            (DirState::Empty | DirState::Unjoined, DirState::Unjoined, None) => Mode::New,
            (_, DirState::Rejoining, None) => Mode::Rejoining,
            (_, DirState::Staged, Some(restored)) => Mode::Restored(restored),
            (_, DirState::Member, None) => Mode::Member,
            (_, DirState::Isolated, None) => Mode::Isolated,
            _ => return Err(DirError::Refused(path(), DirRefusal::Changed).into()),
        };
        check_flags(&self.flags, &mode, &identity)?;
        identity.set_cluster_name(&self.flags.cluster)?;
        Ok((identity, storage, mode))
    }

    /// Waits for a stop request, and then drains the connections and leaves the cluster if the node should.
    async fn handle_stop_request(&mut self, parts: &NodeParts) -> Result<LifecycleEvent, StartError> {
        let StopRequest { signal, leaves_cluster } = self.stop_requests.next().await;
        let delay = self.flags.shutdown_delay;
        if !delay.0.is_zero() {
            info!(event = "shutdown"; "received {signal}, draining connections for {delay} (send it again to skip that)");
            self.port.begin_draining();
            let _: Result<_, _> = tokio::time::timeout(delay.0, self.stop_requests.next()).await;
        }
        if !leaves_cluster {
            info!(event = "shutdown"; "received {signal}, shutting down (send it again to exit immediately)");
            return Ok(LifecycleEvent::Stopped);
        }
        info!(
            event = "shutdown";
            "received {signal}, leaving the cluster (send it again to shut down and remain a member)"
        );
        self.stop_requests.unless_stopped(parts.leave_cluster()).await.unwrap_or(Ok(LifecycleEvent::Stopped))
    }

    /// Handles a stop request, and then lets the archiver use this node's part in the quorums for the last time.
    async fn prepare_stop(&mut self, parts: &NodeParts) -> Result<LifecycleEvent, StartError> {
        let end = self.handle_stop_request(parts).await?;
        if let (LifecycleEvent::Stopped, Some(archiver)) = (&end, parts.archiver_for_shutdown()) {
            tokio::select! {
                biased;
                () = archiver.prepare_stop() => {}
                // The request also cuts the rest of the shutdown short.
                request = self.stop_requests.next() => self.stop_requests.unhandled = Some(request),
            }
        }
        Ok(end)
    }

    /// Shuts the node's parts down gracefully, unless a stop request arrives first.
    async fn shut_down(&mut self, parts: &NodeParts, end: &Result<LifecycleEvent, StartError>) {
        let exits = self.stop_requests.has_received_one || end.as_ref().is_err_and(|it| it.rebuild_cause().is_none());
        let stopping = async {
            if end.is_ok() {
                parts.replication.prepare_shutdown().await;
            }
            parts.keyspace.begin_shutdown();
            if exits {
                self.port.close().await;
            } else {
                // The next run tries again, and reports the error.
                let _: Result<_, _> =
                    self.port.stand_by(&self.flags, WaitKind::Starting.because("the node is restarting")).await;
            }
            parts.keyspace.wait_for_lock_cleanups().await;
            match (&parts.context.discovery, end) {
                (Some(discovery), Ok(LifecycleEvent::Removed)) => discovery.stop_and_deregister().await,
                (Some(discovery), _) => discovery.stop().await,
                (None, _) => {}
            }
            // If this node is only restarting to open its restored data, stop gossip without a leave message. The other
            // nodes would otherwise conclude that their bootstrap node is gone.
            if matches!(end, Ok(LifecycleEvent::Restored)) {
                parts.gossip.stop().await;
            } else {
                let _: Result<_, _> = parts.gossip.leave(LEAVE_TIMEOUT).await;
            }
            parts.replication.shutdown().await;
            if matches!(end, Ok(LifecycleEvent::Stopped)) {
                parts.services.healer.report_deleted_files_at_exit().await;
            }
            // After any other end, this node's data may be wrong or outdated.
            if matches!(end, Ok(LifecycleEvent::Stopped | LifecycleEvent::Removed)) {
                OptionFuture::from(parts.archiver_for_shutdown().map(Archiver::flush)).await;
                events::flush().await;
            }
        };
        tokio::select! {
            () = stopping => info!("stopped"),
            _ = self.stop_requests.next() => warn!("stopped without waiting for requests in flight"),
        }
    }

    async fn wait_for_disk_space(&mut self, storage: &Storage) -> Result<LifecycleEvent, StartError> {
        let disk = *storage.subscribe_disk_state().borrow();
        let why = format!(
            "no space to apply the log; {}. This node serves no requests until there is space, and then starts by itself",
            disk.describe_space()
        );
        error!(event = "disk_full", free_bytes = disk.free_bytes, needed_bytes = disk.needed_bytes; "{why}");
        self.port.stand_by(&self.flags, WaitKind::DiskSpace.because(why)).await?;
        let has_space = self.stop_requests.unless_stopped(storage.wait_for_space()).await;
        Ok(has_space.map_or(LifecycleEvent::Stopped, |()| LifecycleEvent::DiskRecovered))
    }

    /// Waits if the last attempt to reopen the data has failed at once. Returns `None` after a stop request.
    async fn pause_before_reopening(&mut self) -> Option<()> {
        if let Some(due) = self.last_reopening.map(|last| last + REOPEN_INTERVAL).filter(|due| *due > Instant::now()) {
            let why = "the disk keeps refusing writes for lack of space; check its free space, inodes (`df -i`) and \
                       quotas. This node tries again every few seconds";
            error!(event = "disk_full"; "{why}");
            // The next run binds the port too, and reports the error.
            let _: Result<_, _> = self.port.stand_by(&self.flags, WaitKind::DiskSpace.because(why)).await;
            self.stop_requests.unless_stopped(tokio::time::sleep_until(due)).await?;
        }
        self.last_reopening = Some(Instant::now());
        Some(())
    }

    /// Tells clients that this node has left its cluster. If the process exited instead, a restart policy would restart
    /// it in a loop.
    async fn wait_after_leaving(&mut self) -> Result<LifecycleEvent, StartError> {
        self.refuse_security_downgrade()?;
        let dir = self.flags.data_dir.display();
        let why = format!(
            "this node has permanently left its cluster, and its data is no longer used; to reuse the machine, start \
             the node with another --data-dir or move {dir} away (for a container, use another volume)"
        );
        self.port.stand_by(&self.flags, WaitKind::Left.because(&why)).await?;
        warn!(event = "removed", path:% = dir; "{why}");
        self.stop_requests.unless_stopped(std::future::pending::<()>()).await;
        Ok(LifecycleEvent::Stopped)
    }

    /// Waits until the leader permits a rebuild. Fails with `error` if no leader ever can.
    async fn wait_for_rebuild(
        &mut self,
        mut cause: RebuildCause,
        error: StartError,
    ) -> Result<LifecycleEvent, StartError> {
        let credentials = self.registry_credentials();
        let reason = cause.reason.clone();
        let applicant = Applicant::new(&self.flags, self.peer_keys.as_ref(), &credentials, &mut cause)?;
        let Some(applicant) = applicant else { return Err(error) };
        self.refuse_security_downgrade()?;
        error!(event = "corruption", error = reason; "this node cannot run, and asks to be rebuilt: {reason}");
        match self.stop_requests.unless_stopped(applicant.wait_for_permission(&mut self.port)).await.transpose()? {
            Some(true) => Ok(LifecycleEvent::RebuildPermitted(cause)),
            Some(false) => Err(error),
            None => Ok(LifecycleEvent::Stopped),
        }
    }

    /// Fails if the data directory was previously served with `--secret`, but the node now has no secret.
    fn refuse_security_downgrade(&self) -> Result<(), StartError> {
        let Flags { data_dir, allow_insecure, .. } = &self.flags;
        Ok(muster_listener::prevent_security_downgrade(
            data_dir,
            self.peer_keys.is_some(),
            *allow_insecure,
            "--secret",
        )?)
    }

    fn start_discovery(
        &self,
        identity: &Identity,
        storage: &Storage,
        mode: &Mode,
        (http_at, peer_at): (SocketAddr, SocketAddr),
    ) -> Result<Option<Discovery>, StartError> {
        let (flags, urls) = (&self.flags, &self.flags.registry_address);
        if urls.is_empty() {
            return Ok(None);
        }
        let registration = Registration {
            created: None,
            name: flags.name.clone(),
            cluster: flags.cluster.to_string(),
            http: flags.advertised_http_address(http_at.port()).unwrap_or_else(|| http_at.to_string()),
            peer: peer_at.to_string(),
            cluster_id: storage.cluster_id(),
            advertise: flags.advertise.clone(),
            bootstrap_expect: flags.expected_nodes(),
            replaces: match mode {
                Mode::Restored(restored) => restored.predecessors.clone(),
                _ => settings::replaced_clusters(&storage.state().subscribe_configuration().borrow()),
            },
            fenced: identity.takeover().is_some_and(|it| it.fences(storage.cluster_id())),
            restored: matches!(mode, Mode::Restored(_)),
            replica: flags.replica,
        };
        let discovery = Discovery::start(identity.id(), urls, &self.registry_credentials(), registration);
        discovery.map(Some).map_err(StartError::Registry)
    }

    fn registry_credentials(&self) -> Credentials {
        let Flags { registry_ca, tls, .. } = &self.flags;
        let mut credentials = Credentials::default();
        credentials.ca = registry_ca.clone().map(Source::File);
        if let Some(PeerKeys(secret)) = &self.peer_keys {
            credentials.issuer = Some(secret.clone().into_issuer());
        } else if let (Some(cert), Some(key)) = (&tls.tls_cert, &tls.tls_key) {
            credentials.identity = Some((Source::file(cert), Source::file(key)));
        }
        credentials
    }

    fn log_start(&self, parts: &NodeParts, http_at: SocketAddr, peer_at: Option<SocketAddr>) {
        info!(event = "started"; "this node started, with release {}", env!("CARGO_PKG_VERSION"));
        let ready = format!("ready: {} ({}) serves clients on {http_at}", self.flags.name, parts.id);
        exposure::log_who_gets_in(&parts.context, http_at, peer_at);
        let Some(peer_at) = peer_at else { return info!(event = "ready", address:% = http_at; "{ready}") };
        let has_cluster = parts.replication.view.cluster_id().is_some();
        let state = if has_cluster { "" } else { " (but it has not joined a cluster yet)" };
        info!(event = "ready", address:% = http_at; "{ready} and peers on {peer_at}{state}");
    }
}

impl StopRequests {
    async fn next(&mut self) -> StopRequest {
        if let Some(request) = self.unhandled.take() {
            return request;
        }
        let Some(request) = self.receiver.recv().await else { return std::future::pending().await };
        self.has_received_one = true;
        request
    }

    /// Runs `work`, and returns `None` if a stop request arrives first.
    async fn unless_stopped<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            StopRequest { signal, .. } = self.next() => {
                info!(event = "shutdown"; "received {signal}, shutting down");
                None
            }
            done = work => Some(done),
        }
    }
}

/// Fails if the flags name another cluster than the data, or can never lead to a cluster.
fn check_flags(flags: &Flags, mode: &Mode, identity: &Identity) -> Result<(), StartError> {
    let has_seeds = !flags.registry_address.is_empty() || !flags.join.is_empty();
    match (mode, flags.bootstrap_expect) {
        (Mode::Member | Mode::Isolated, _) => {
            let Some(name) = identity.cluster_name().filter(|name| *name != &*flags.cluster) else { return Ok(()) };
            let (dir, requested) = (flags.data_dir.clone(), flags.cluster.to_string());
            Err(StartError::ClusterName { dir, stored: name.to_owned(), requested })
        }
        (Mode::New | Mode::Restored(_), Some(nodes)) if nodes.get() > 1 && !has_seeds => {
            Err(StartError::NoDiscovery(nodes))
        }
        (Mode::Restored(_), _) if flags.replica => {
            Err(StartError::ReadReplica("its restored data needs a node that can bootstrap a cluster"))
        }
        _ if flags.replica && !has_seeds && identity.peer_addresses().is_empty() => {
            Err(StartError::ReadReplica("it could never find a cluster; add --registry-address or --join"))
        }
        _ => Ok(()),
    }
}

/// If `address` has port 0, replaces it with the port that the system chose at the last start.
pub fn with_saved_port(mut address: SocketAddr, saved: impl FnOnce() -> Option<u16>) -> SocketAddr {
    if address.port() == 0 {
        address.set_port(saved().unwrap_or(0));
    }
    address
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags;
    use crate::maintenance::healer::rebuild::DiskFault;

    /// Ends the run once the data is open.
    struct NoPort;

    impl ClientPort for NoPort {
        async fn stand_by(&mut self, _: &Flags, _: Waiting) -> Result<SocketAddr, StartError> {
            Err(std::io::Error::other("no port").into())
        }

        async fn serve(&mut self, _: &Arc<NodeParts>) -> Result<(), StartError> {
            Ok(())
        }

        fn begin_draining(&mut self) {}

        async fn close(&mut self) {}
    }

    #[tokio::test(start_paused = true)]
    async fn a_disk_that_keeps_refusing_writes_is_reopened_at_intervals() {
        let flags = flags::try_parse(["muster-node".into()]).unwrap();
        let (stop, requests) = mpsc::channel(1);
        let mut supervisor = Supervisor::new(flags, StorageOptions::default(), None, NoPort, requests);
        let began = Instant::now();
        for earlier_attempts in 0..3 {
            supervisor.pause_before_reopening().await.unwrap();
            assert_eq!(began.elapsed(), earlier_attempts * REOPEN_INTERVAL);
        }
        stop.try_send(StopRequest { signal: "SIGTERM", leaves_cluster: false }).unwrap();
        assert!(matches!(supervisor.run_once(LifecycleEvent::DiskRecovered).await, Ok(LifecycleEvent::Stopped)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_rebuild_moves_no_file_while_a_read_of_the_old_storage_hangs() {
        let root = tempfile::tempdir().unwrap();
        let flags = flags::try_parse(["muster-node".into(), "--data-dir".into(), root.path().into()]).unwrap();
        let options = StorageOptions { segment_bytes: 1 << 20, reserve_bytes: 0, ..StorageOptions::default() };
        let mut supervisor = Supervisor::new(flags, options.clone(), None, NoPort, mpsc::channel(1).1);
        let dir = supervisor.lock_data_dir(Command::Start { requires_data: false, leaves_on_stop: false }).unwrap();
        let read = Storage::open_locked(&dir, &options).unwrap().state().reader().unwrap();
        let cause = RebuildCause { fault: DiskFault::Corrupt, reason: String::new(), is_ring_lost: false };

        let end = supervisor.run_once(LifecycleEvent::RebuildPermitted(cause.clone())).await;
        assert!(matches!(end, Err(StartError::StillOpen(_))), "{end:?}");
        assert_eq!(DirState::inspect(root.path()).unwrap(), DirState::Unjoined);

        let finish_read = async {
            tokio::time::sleep(CLOSE_TIMEOUT / 2).await;
            drop(read);
        };
        let (end, ()) = tokio::join!(supervisor.run_once(LifecycleEvent::RebuildPermitted(cause)), finish_read);
        assert!(matches!(end, Err(StartError::System(_))), "{end:?}");
        assert_eq!(DirState::inspect(root.path()).unwrap(), DirState::Rejoining);

        // Without its identity, the directory looks as if it had never had a cluster.
        std::fs::remove_file(root.path().join("identity.json")).unwrap();
        let error = supervisor.run_once(LifecycleEvent::DiskRecovered).await.unwrap_err().to_string();
        assert!(error.contains("another program has changed its files"), "{error}");
    }
}
