//! [`Cluster`], the application's handle to a running member.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use uuid::Uuid;

use super::clock::Clock;
use super::counters::{Counters, Metrics};
use super::driver::{self, Command, Driver, PendingWork, STREAM_EVENT_QUEUE_CAPACITY, TIMESTAMP_QUEUE_CAPACITY};
use super::options::Options;
use super::reporter::Reporter;
use super::seeds::{self, BadSeed, Resolver};
use super::streams::accept::{
    self, Acceptor, IncomingStream, KEY_PROOF_LIMIT_FACTOR, MAX_INCOMING_PROBES, PendingHandshakes,
};
use super::streams::dial::{Dialler, OpenError, Peer};
use super::streams::keys::SharedKeyring;
use super::streams::stream::PeerStream;
use crate::keyring::Keyring;
use crate::swim::wire::StreamKind;
use crate::swim::{ConfigError, Event, Identity, Input, Member, Refused, Report, State, Stats, Swim};
use crate::time::Mono;
use crate::world::net::{TcpListener, UdpSocket};
use crate::world::{self, spawn_blocking};

/// The capacity of the command queue from the handles to the driver. When it is full, the caller waits.
const COMMAND_QUEUE_CAPACITY: usize = 256;

/// The capacity of the event queue. When a slow receiver lets it fill up, the oldest event is dropped, and the receiver
/// learns how many it has missed.
const EVENT_QUEUE_CAPACITY: usize = 1_024;

/// A snapshot of the member list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    /// This member's id.
    pub local: Uuid,
    /// The time of this view, on the same clock as [`Member::last_heard`].
    pub at: Mono,
    /// All known members, sorted by id, including the local member and failed ones.
    pub members: Vec<Member>,
    /// See [`Swim::outsiders`].
    pub outsiders: Vec<Member>,
}

impl View {
    /// The member with this id.
    pub fn member(&self, id: Uuid) -> Option<&Member> {
        let at = self.members.binary_search_by_key(&id, |member| member.id).ok()?;
        self.members.get(at)
    }

    /// The members that are alive or suspected, including this one.
    pub fn live_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.state.is_live())
    }
}

/// Why a member did not start. Its sockets are closed, and nothing else has changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting or the identity is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A seed is invalid.
    #[error(transparent)]
    Seed(#[from] BadSeed),
    /// The two sockets have different ports.
    #[error("the UDP socket ({udp}) and the TCP socket ({tcp}) must be bound to the same port")]
    Ports {
        /// The UDP socket.
        udp: SocketAddr,
        /// The TCP socket.
        tcp: SocketAddr,
    },
    /// The last timestamp cannot be read.
    #[error("failed to read the last gossip timestamp: {0}")]
    Timestamp(#[source] io::Error),
    /// The address of a socket cannot be read.
    #[error("failed to get the socket's local address: {0}")]
    Socket(#[source] io::Error),
}

/// This member has stopped, because the application stopped it or because it left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this member has stopped")]
pub struct Stopped;

/// Why a request failed. Nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The request is invalid.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// This member has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Why leaving did not complete. This member has stopped anyway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LeaveError {
    /// No other member confirmed the leave in time. The others will see this member as either left or failed.
    #[error("timed out waiting for other members to confirm the leave")]
    TimedOut,
    /// This member had already stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// A handle to a running member. All clones refer to the same member. When the last handle is dropped, the member stops
/// without announcing that it leaves.
#[derive(Debug, Clone)]
pub struct Cluster {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    id: Uuid,
    address: SocketAddr,
    clock: Clock,
    dialler: Dialler,
    commands: mpsc::Sender<Command>,
    view: watch::Receiver<Arc<View>>,
    events: broadcast::WeakSender<Event>,
    /// A receiver created at startup. The first caller of [`Cluster::subscribe_events`] gets this receiver, and
    /// therefore misses no event.
    first_events: Mutex<Option<broadcast::Receiver<Event>>>,
    seeds: watch::Sender<Vec<String>>,
    stop: watch::Sender<bool>,
    /// The driver closes this channel when it has stopped.
    running: watch::Receiver<()>,
    counters: Arc<Counters>,
}

impl Cluster {
    /// Starts a member on a UDP and a TCP socket that the caller has bound to the same port. The returned receiver
    /// delivers incoming application streams. If the caller drops the receiver, this member refuses such streams.
    ///
    /// # Errors
    /// If an option is invalid, or the last timestamp cannot be read.
    ///
    /// # Panics
    /// Outside of a tokio runtime with time and I/O enabled.
    pub async fn start(
        options: Options,
        udp: UdpSocket,
        tcp: TcpListener,
    ) -> Result<(Self, mpsc::Receiver<IncomingStream>), StartError> {
        let udp_address = udp.local_addr().map_err(StartError::Socket)?;
        let tcp_address = tcp.local_addr().map_err(StartError::Socket)?;
        if udp_address.port() != tcp_address.port() {
            return Err(StartError::Ports { udp: udp_address, tcp: tcp_address });
        }
        Self::start_with(options, Some((udp, tcp)), tcp_address).await
    }

    /// Starts a member that opens no port. No other member can reach it, but it can open streams to addresses. Its seeds
    /// are ignored.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub async fn start_without_port(
        mut options: Options,
    ) -> Result<(Self, mpsc::Receiver<IncomingStream>), StartError> {
        options.seeds.clear();
        let address = options.address;
        Self::start_with(options, None, address).await
    }

    async fn start_with(
        options: Options,
        sockets: Option<(UdpSocket, TcpListener)>,
        local_address: SocketAddr,
    ) -> Result<(Self, mpsc::Receiver<IncomingStream>), StartError> {
        let (udp, tcp) = sockets.unzip();
        let Options {
            config,
            id,
            boot,
            address,
            metadata,
            filter,
            allows_address,
            seeds: mut names,
            keys,
            mut timestamps,
            limits,
        } = options;
        let keys = Arc::new(SharedKeyring::new(keys));
        names.iter().try_for_each(|name| seeds::validate_seed(name))?;
        // Rebuild the seed list with `add_to_seed_list`, which removes duplicates and enforces the size limit.
        let first = std::mem::take(&mut names);
        seeds::add_to_seed_list(&mut names, first);

        // Load the last persisted timestamp, and create the SWIM state machine.
        let loaded = spawn_blocking(move || {
            let timestamp = timestamps.load();
            (timestamps, timestamp)
        });
        let (timestamps, last_timestamp) =
            loaded.await.map_err(|panic| StartError::Timestamp(io::Error::other(panic)))?;
        let last_timestamp = last_timestamp.map_err(StartError::Timestamp)?;

        let clock = Clock::start();
        let parameters = config.parameters;
        let exchange_timeout = parameters.exchange_timeout;
        let seed_interval = parameters.seed_interval / 4;
        let identity = Identity { id, boot, address, metadata, last_timestamp };
        let mut swim = Swim::new(config, identity, world::random(), clock.now())?;
        swim.set_filter(filter);
        let counters = Arc::new(Counters::default());
        let dialler = Dialler {
            cluster: swim.cluster_hash(),
            me: id,
            handshake_timeout: limits.handshake_timeout,
            keys: Arc::clone(&keys),
            allows_address: Arc::clone(&allows_address),
            counters: Arc::clone(&counters),
        };
        // Create the channels between the handle, the driver and its helper tasks.
        let stopping = Arc::new(AtomicBool::new(false));

        let (commands, command_queue) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let (incoming_sender, incoming) = mpsc::channel(STREAM_EVENT_QUEUE_CAPACITY);
        let (stream_sender, streams) = mpsc::channel(limits.incoming_streams);
        let (to_store, timestamp_queue) = mpsc::channel(TIMESTAMP_QUEUE_CAPACITY);
        let (stored_sender, stored) = mpsc::channel(TIMESTAMP_QUEUE_CAPACITY);
        let first_view = View { local: id, at: clock.now().mono, members: swim.members(), outsiders: Vec::new() };
        let (view_sender, view) = watch::channel(Arc::new(first_view));
        let (events, first_events) = broadcast::channel(EVENT_QUEUE_CAPACITY);
        let (stop, stop_receiver) = watch::channel(false);
        let (running_sender, running) = watch::channel(());

        // Resolve the seeds before the driver starts, because the state machine needs their addresses in its first
        // step.
        let mut resolver = Resolver::default();
        let (address_sender, addresses) = watch::channel(resolver.resolve_all(&names).await);
        let (name_sender, name_receiver) = watch::channel(names);

        let acceptor = Arc::new(Acceptor {
            cluster: dialler.cluster,
            me: id,
            awaiting_preface: PendingHandshakes::new(&limits, 1),
            awaiting_proof: PendingHandshakes::new(&limits, KEY_PROOF_LIMIT_FACTOR),
            handshake_timeout: limits.handshake_timeout,
            exchange_timeout,
            exchanges: Semaphore::new(limits.exchanges),
            probes: Semaphore::new(MAX_INCOMING_PROBES),
            driver: incoming_sender.clone(),
            streams: stream_sender,
            stopping: Arc::clone(&stopping),
            counters: Arc::clone(&counters),
            keys: Arc::clone(&keys),
            allows_address,
        });
        // The driver owns the helper tasks, so they stop when it does.
        let mut tasks = JoinSet::new();
        if let Some(tcp) = tcp {
            tasks.spawn(accept::accept_connections(acceptor, tcp));
        }
        tasks.spawn(seeds::resolve_periodically(resolver, name_receiver, address_sender, seed_interval));
        tasks.spawn(driver::run_timestamp_writer(timestamps, timestamp_queue, stored_sender, Arc::clone(&counters)));

        let weak_events = events.downgrade();
        let driver = Driver {
            swim,
            clock,
            udp,
            dialler: dialler.clone(),
            exchange_timeout,
            commands: command_queue,
            stop: stop_receiver,
            stopping,
            incoming,
            incoming_sender,
            seeds: addresses,
            keys: keys.subscribe(),
            to_store,
            stored,
            view: view_sender,
            events,
            counters: Arc::clone(&counters),
            reporter: Reporter::new(),
            tasks,
            pending: PendingWork::new(),
        };
        tokio::spawn(async move {
            driver.run().await;
            drop(running_sender);
        });
        let inner = Inner {
            id,
            address: local_address,
            clock,
            dialler,
            commands,
            view,
            events: weak_events,
            first_events: Mutex::new(Some(first_events)),
            seeds: name_sender,
            stop,
            running,
            counters,
        };
        Ok((Self { inner: Arc::new(inner) }, streams))
    }

    /// This member's id.
    pub fn id(&self) -> Uuid {
        self.inner.id
    }

    /// Returns the address that this member's sockets are bound to.
    pub fn local_address(&self) -> SocketAddr {
        self.inner.address
    }

    /// Returns the current monotonic time, which can be compared with [`Member::last_heard`].
    pub fn now(&self) -> Mono {
        self.inner.clock.now().mono
    }

    /// Returns a watch receiver that provides the latest member list and signals each change.
    pub fn watch_members(&self) -> watch::Receiver<Arc<View>> {
        self.inner.view.clone()
    }

    /// Returns the latest snapshot of the member list.
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.inner.view.borrow())
    }

    /// Returns a receiver for membership events. The first caller also gets all events since startup, so that the
    /// application misses none.
    ///
    /// A slow receiver loses the oldest events and gets the error [`Lagged`](broadcast::error::RecvError::Lagged) with
    /// their number. The channel closes when this member has stopped.
    pub fn subscribe_events(&self) -> broadcast::Receiver<Event> {
        let first = self.inner.first_events.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(first) = first {
            return first;
        }
        match self.inner.events.upgrade() {
            Some(sender) => sender.subscribe(),
            // The member has stopped, so return a receiver whose channel is already closed.
            None => broadcast::channel(1).1,
        }
    }

    /// Returns a copy of the replicated membership data: each member's latest incarnation and removal.
    ///
    /// # Errors
    /// If this member has stopped.
    pub async fn state(&self) -> Result<State, Stopped> {
        self.send_command(Command::State).await
    }

    /// Returns the counters of the driver and of the SWIM protocol.
    ///
    /// # Errors
    /// If this member has stopped.
    pub async fn metrics(&self) -> Result<Metrics, Stopped> {
        let swim: Stats = self.send_command(Command::Stats).await?;
        Ok(self.inner.counters.snapshot(swim))
    }

    /// Returns a snapshot of the gossip protocol's gauges, such as queue lengths, round-trip times and the estimated
    /// packet loss.
    ///
    /// # Errors
    /// If this member has stopped.
    pub async fn metrics_report(&self) -> Result<Report, Stopped> {
        self.send_command(Command::Report).await
    }

    /// Replaces this member's metadata. Unlike a broadcast, metadata is guaranteed to reach every member eventually.
    ///
    /// # Errors
    /// If the metadata is too long, or this member is leaving or has stopped.
    pub async fn set_metadata(&self, metadata: impl Into<Bytes>) -> Result<(), RequestError> {
        self.send_input(Input::Metadata(metadata.into())).await
    }

    /// Changes the address at which the others reach this member.
    ///
    /// # Errors
    /// If the address cannot be dialled, or this member is leaving or has stopped.
    pub async fn set_address(&self, address: SocketAddr) -> Result<(), RequestError> {
        self.send_input(Input::Address(address)).await
    }

    /// Starts an exchange of the full state with the member at `address`. This informs that member even if gossip
    /// cannot reach it, for example because it advertises a wrong address.
    ///
    /// # Errors
    /// If this member is leaving or has stopped.
    pub async fn exchange_with(&self, address: SocketAddr) -> Result<(), RequestError> {
        self.send_input(Input::Exchange(address)).await
    }

    /// Sends a message to all members. It may be lost, but never arrives twice.
    ///
    /// # Errors
    /// If the message is too long, or this member is leaving or has stopped.
    pub async fn broadcast(&self, payload: impl Into<Bytes>) -> Result<(), RequestError> {
        self.send_input(Input::Broadcast(payload.into())).await
    }

    /// Sends a message to one member, in a datagram. It may be lost, but never arrives twice.
    ///
    /// # Errors
    /// If the message is too long, the member is not alive, or this member is leaving or has stopped.
    pub async fn send_to(&self, to: Uuid, payload: impl Into<Bytes>) -> Result<(), RequestError> {
        self.send_input(Input::Message { to, payload: payload.into() }).await
    }

    /// Adds seeds. If there are more than [`MAX_SEEDS`](crate::swim::MAX_SEEDS), the oldest are removed.
    ///
    /// # Errors
    /// If any seed is not of the form `host:port`, in which case no seed is added.
    pub fn add_seeds(&self, more: Vec<String>) -> Result<(), BadSeed> {
        more.iter().try_for_each(|name| seeds::validate_seed(name))?;
        self.inner.seeds.send_if_modified(|names| seeds::add_to_seed_list(names, more));
        Ok(())
    }

    /// The current keys.
    pub fn keys(&self) -> Keyring {
        self.inner.dialler.keys.keyring()
    }

    /// Replaces the keys of this member only. Streams that use a removed key are closed. [`crate::keyring`] describes
    /// how to rotate the keys of a whole cluster.
    pub fn replace_keys(&self, keys: &Keyring) {
        self.inner.dialler.keys.replace(keys);
    }

    /// Opens an application stream. `kind` must be in 16 to 255. The peer may be a failed member.
    ///
    /// # Errors
    /// [`OpenError`] distinguishes between a process that has exited, an unresponsive host and a refused stream.
    pub async fn open_stream(&self, peer: impl Into<Peer> + Send, kind: u8) -> Result<PeerStream, OpenError> {
        let StreamKind::Application(_) = StreamKind::from_byte(kind) else { return Err(OpenError::ReservedKind(kind)) };
        if *self.inner.stop.borrow() || self.inner.running.has_changed().is_err() {
            return Err(OpenError::Stopped);
        }
        let (address, target) = match peer.into() {
            Peer::Address(address) => (address, None),
            Peer::Member { id, address } => (address, Some(id)),
            Peer::Id(id) => match self.inner.view.borrow().member(id) {
                Some(member) => (member.address, Some(id)),
                None => return Err(OpenError::UnknownMember(id)),
            },
        };
        self.inner.dialler.open(address, target, StreamKind::Application(kind)).await
    }

    /// Leaves the cluster and stops. Waits for other members to confirm the leave, and returns how many did.
    ///
    /// # Errors
    /// If no member confirmed the leave in time, or this member had already stopped. The member is stopped in either
    /// case.
    pub async fn leave(&self, at_most: Duration) -> Result<usize, LeaveError> {
        let left = timeout(at_most, self.send_command(Command::Leave)).await;
        self.stop().await;
        match left {
            Ok(heard_by) => Ok(heard_by?),
            Err(_) => Err(LeaveError::TimedOut),
        }
    }

    /// Stops without leaving, so the others will see this member as failed. Returns when its sockets are closed.
    pub async fn stop(&self) {
        self.inner.stop.send_replace(true);
        self.stopped().await;
    }

    /// Waits until this member has stopped.
    pub async fn stopped(&self) {
        let mut running = self.inner.running.clone();
        while running.changed().await.is_ok() {}
    }

    async fn send_input(&self, input: Input) -> Result<(), RequestError> {
        Ok(self.send_command(|reply| Command::Input(input, reply)).await??)
    }

    async fn send_command<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Result<T, Stopped> {
        let (reply, response) = oneshot::channel();
        self.inner.commands.send(command(reply)).await.map_err(|_| Stopped)?;
        response.await.map_err(|_| Stopped)
    }
}
