//! Accepts connections, reads their prefaces, and dispatches the streams. Every stage has a timeout and a concurrency
//! limit.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::select;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::exchange::{self, OUTGOING_QUEUE_CAPACITY, StreamEvent};
use super::keys::SharedKeyring;
use super::sealed::{self, Channel, HandshakeError, Responder};
use super::stream::{PeerStream, set_socket_options};
use crate::keyring::EntryName;
use crate::runtime::counters::Counters;
use crate::runtime::options::{AddressFilter, Limits};
use crate::swim::StreamId;
use crate::swim::wire::{ClusterHash, Preface, PrefaceResponse, Refusal, StreamKind};
use crate::world::net::{TcpListener, TcpStream};

/// The pause after `accept` fails. The likely cause is a lack of file descriptors, so an immediate retry would fail
/// too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The maximum number of concurrent incoming TCP probes. Further ones are refused as busy.
pub(in crate::runtime) const MAX_INCOMING_PROBES: usize = 64;

/// After sending its preface, an encrypted connection must prove that it has the cluster key. The limit on connections
/// at that stage is this factor times the limit on connections that have not sent a preface. The factor is high because
/// after an election, a hundred members behind one address may connect to the new leader at once.
pub(in crate::runtime) const KEY_PROOF_LIMIT_FACTOR: usize = 16;

/// A stream that another member opened for the application.
#[derive(Debug)]
pub struct IncomingStream {
    /// The kind of the stream, 16 to 255.
    pub kind: u8,
    /// The protocol version of the stream.
    pub version: u8,
    /// The id that the other member claims to have.
    pub from: Uuid,
    /// The stream.
    pub stream: PeerStream,
}

/// The state that all connections share.
pub(in crate::runtime) struct Acceptor {
    pub(in crate::runtime) cluster: ClusterHash,
    pub(in crate::runtime) me: Uuid,
    pub(in crate::runtime) handshake_timeout: Duration,
    pub(in crate::runtime) exchange_timeout: Duration,
    pub(in crate::runtime) exchanges: Semaphore,
    pub(in crate::runtime) probes: Semaphore,
    pub(in crate::runtime) driver: mpsc::Sender<StreamEvent>,
    pub(in crate::runtime) streams: mpsc::Sender<IncomingStream>,
    pub(in crate::runtime) stopping: Arc<AtomicBool>,
    pub(in crate::runtime) counters: Arc<Counters>,
    pub(in crate::runtime) awaiting_preface: PendingHandshakes,
    /// Encrypted connections that have sent a preface, which could be a replay, but have not yet proved that they have
    /// the cluster key.
    pub(in crate::runtime) awaiting_proof: PendingHandshakes,
    pub(in crate::runtime) keys: Arc<SharedKeyring>,
    pub(in crate::runtime) allows_address: AddressFilter,
}

/// Connections that are waiting for the next handshake message, in order of arrival.
///
/// When the limit is reached, a new connection evicts the oldest connection, preferably from the same IP address. Real
/// members send their messages immediately, so the oldest connection is probably not from a member. Refusing new
/// connections instead would let a few dozen silent connections lock all members out.
pub(in crate::runtime) struct PendingHandshakes {
    limit: usize,
    limit_per_address: usize,
    waiting: Mutex<BTreeMap<u64, Handshake>>,
}

struct Handshake {
    from: IpAddr,
    notify_replaced: oneshot::Sender<()>,
}

impl PendingHandshakes {
    /// Creates a set that allows `factor` times the configured number of handshakes.
    pub(in crate::runtime) fn new(limits: &Limits, factor: usize) -> Self {
        let limit = limits.handshakes.saturating_mul(factor);
        let limit_per_address = limits.handshakes_per_address.saturating_mul(factor);
        Self { limit, limit_per_address, waiting: Mutex::default() }
    }

    /// Adds a connection to the set. The returned receiver resolves if a newer connection evicts this one.
    fn register_connection(&self, number: u64, from: IpAddr) -> oneshot::Receiver<()> {
        let (notify_replaced, replaced) = oneshot::channel();
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let mut same_address = waiting.iter().filter(|(_, other)| other.from == from).map(|(number, _)| *number);
        let oldest_here = same_address.next();
        let here = usize::from(oldest_here.is_some()) + same_address.count();
        let oldest = if here >= self.limit_per_address {
            oldest_here
        } else if waiting.len() >= self.limit {
            waiting.keys().next().copied()
        } else {
            None
        };
        if let Some(victim) = oldest.and_then(|number| waiting.remove(&number)) {
            let _: Result<_, _> = victim.notify_replaced.send(());
        }
        waiting.insert(number, Handshake { from, notify_replaced });
        replaced
    }

    /// Awaits `message` for the connection with this `number`, then removes the connection from the set. Returns `None`
    /// if a newer connection evicted it first.
    async fn wait_for_message<T>(
        &self,
        number: u64,
        replaced: oneshot::Receiver<()>,
        message: impl Future<Output = T>,
    ) -> Option<T> {
        let received = select! {
            // Check for the message first, so that a connection whose message has already arrived is not evicted.
            biased;
            received = message => Some(received),
            _ = replaced => None,
        };
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).remove(&number);
        received
    }
}

/// Accepts connections until the task is aborted.
pub(in crate::runtime) async fn accept_connections(acceptor: Arc<Acceptor>, listener: TcpListener) {
    // Dropping the set aborts the connection tasks when this task ends.
    let mut tasks = JoinSet::new();
    for number in 0..=u64::MAX {
        let (tcp, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(_) => {
                acceptor.counters.accept_errors.add(1);
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        while tasks.try_join_next().is_some() {}
        acceptor.counters.connections.add(1);
        let replaced = acceptor.awaiting_preface.register_connection(number, from.ip());
        tasks.spawn(Arc::clone(&acceptor).handle_connection(tcp, from, number, replaced));
    }
}

/// A connection whose preface has arrived.
struct AcceptedConnection {
    tcp: TcpStream,
    from: SocketAddr,
    preface: Preface,
    entry: EntryName,
    /// The state of the unfinished Noise handshake, or `None` if the connection is not encrypted.
    responder: Option<Responder>,
}

/// Why a connection was closed without a response.
enum PrefaceFailure {
    Io,
    NotSealed,
    Handshake(HandshakeError),
}

impl From<io::Error> for PrefaceFailure {
    fn from(_: io::Error) -> Self {
        Self::Io
    }
}

impl From<HandshakeError> for PrefaceFailure {
    fn from(error: HandshakeError) -> Self {
        Self::Handshake(error)
    }
}

impl Acceptor {
    /// Reads the preface, responds to it, and serves the stream or hands it to the application.
    async fn handle_connection(
        self: Arc<Self>,
        tcp: TcpStream,
        from: SocketAddr,
        number: u64,
        replaced: oneshot::Receiver<()>,
    ) {
        // Wait for the preface, unless this connection is evicted by a newer one first.
        let preface = timeout(self.handshake_timeout, self.read_preface(tcp, from));
        let Some(accepted) = self.awaiting_preface.wait_for_message(number, replaced, preface).await else {
            return self.counters.connections_crowded_out.add(1);
        };
        let accepted = match accepted {
            Ok(Ok(accepted)) => accepted,
            // Don't respond to a peer that has not shown a valid preface and key.
            Ok(Err(failure)) => return self.count_preface_failure(&failure),
            Err(_) => return self.counters.prefaces_late.add(1),
        };
        // Check the address, the cluster, the target and the protocol version.
        let preface = accepted.preface;
        let response = preface.build_response(self.cluster, self.me);
        let version = match response.result {
            _ if !(self.allows_address)(from.ip()) => return self.refuse_stream(accepted, Refusal::Address).await,
            _ if self.stopping.load(Ordering::Relaxed) => return self.refuse_stream(accepted, Refusal::Stopping).await,
            Err(reason) => return self.refuse_stream(accepted, reason).await,
            Ok(version) => version,
        };
        // Acquire a permit for this kind of stream, and dispatch it.
        match preface.kind {
            StreamKind::Reserved(_) => self.refuse_stream(accepted, Refusal::UnsupportedKind).await,
            StreamKind::Application(kind) => {
                let permit = self.streams.try_reserve().map_err(|error| match error {
                    mpsc::error::TrySendError::Closed(()) => Refusal::UnsupportedKind,
                    mpsc::error::TrySendError::Full(()) => Refusal::Busy,
                });
                let admitted = self.admit_stream(number, accepted, &response, permit, self.streams.reserve());
                if let Some((stream, permit)) = admitted.await {
                    self.counters.streams_accepted.add(1);
                    permit.send(IncomingStream { kind, version, from: preface.sender, stream });
                }
            }
            StreamKind::Exchange => {
                let admitted = self.admit_stream_with_semaphore(&self.exchanges, number, accepted, &response);
                if let Some((stream, _permit)) = admitted.await {
                    self.counters.exchanges_accepted.add(1);
                    self.relay_stream_to_driver(number, stream, self.exchange_timeout).await;
                }
            }
            // Probes have their own limit, so that long exchanges do not delay them.
            StreamKind::Probe => {
                let admitted = self.admit_stream_with_semaphore(&self.probes, number, accepted, &response);
                if let Some((stream, _permit)) = admitted.await {
                    self.counters.probe_streams_accepted.add(1);
                    self.relay_stream_to_driver(number, stream, self.handshake_timeout).await;
                }
            }
        }
    }

    fn count_preface_failure(&self, failure: &PrefaceFailure) {
        let counter = match failure {
            PrefaceFailure::Io | PrefaceFailure::Handshake(HandshakeError::Malformed) => {
                &self.counters.prefaces_malformed
            }
            PrefaceFailure::NotSealed => &self.counters.streams_unsealed,
            PrefaceFailure::Handshake(HandshakeError::UnknownKey) => &self.counters.streams_unknown_key,
            PrefaceFailure::Handshake(HandshakeError::DecryptionFailed | HandshakeError::Corrupt) => {
                &self.counters.streams_bad_seal
            }
            PrefaceFailure::Handshake(HandshakeError::OtherCluster) => &self.counters.refused_other_cluster,
        };
        counter.add(1);
    }

    /// Completes the handshake, and returns the stream together with a concurrency permit. `permit` is the result of
    /// the caller's non-blocking attempt to acquire a permit; if that failed, the stream is refused. An encrypted
    /// stream must not hold a permit until it is authenticated, so it releases `permit`, and acquires a new permit from
    /// the future `later` after the handshake.
    async fn admit_stream<P, E>(
        &self,
        number: u64,
        accepted: AcceptedConnection,
        response: &PrefaceResponse,
        permit: Result<P, Refusal>,
        later: impl Future<Output = Result<P, E>>,
    ) -> Option<(PeerStream, P)> {
        let permit = match permit {
            Ok(permit) => permit,
            Err(reason) => {
                self.refuse_stream(accepted, reason).await;
                return None;
            }
        };
        if accepted.responder.is_none() {
            // The permit is held before the response is sent, so an accepted stream is never refused afterwards.
            return Some((self.complete_handshake(accepted, response).await?, permit));
        }
        // Anyone can replay the recorded preface of a member. So an encrypted stream holds a permit only after the
        // dialler has proved that it has the key.
        drop(permit);
        let replaced = self.awaiting_proof.register_connection(number, accepted.from.ip());
        let Some(proved) =
            self.awaiting_proof.wait_for_message(number, replaced, self.complete_handshake(accepted, response)).await
        else {
            self.counters.connections_crowded_out.add(1);
            return None;
        };
        let stream = proved?;
        if let Ok(Ok(permit)) = timeout(self.handshake_timeout, later).await {
            return Some((stream, permit));
        }
        self.counters.count_refusal(Refusal::Busy);
        None
    }

    /// Like [`Self::admit_stream`], with a permit from a semaphore.
    async fn admit_stream_with_semaphore<'p>(
        &self,
        permits: &'p Semaphore,
        number: u64,
        accepted: AcceptedConnection,
        response: &PrefaceResponse,
    ) -> Option<(PeerStream, SemaphorePermit<'p>)> {
        let permit = permits.try_acquire().map_err(|_| Refusal::Busy);
        self.admit_stream(number, accepted, response, permit, permits.acquire()).await
    }

    async fn read_preface(&self, mut tcp: TcpStream, from: SocketAddr) -> Result<AcceptedConnection, PrefaceFailure> {
        let mut first = [0; sealed::FIRST_MESSAGE_LEN];
        let (plain, rest) = first.split_at_mut(Preface::LEN);
        tcp.read_exact(plain).await?;
        let ring = self.keys.keyring();
        if !plain.starts_with(&sealed::MAGIC) {
            let mut bytes = [0; Preface::LEN];
            bytes.copy_from_slice(plain);
            let preface = Preface::decode(&bytes).map_err(io::Error::other)?;
            if !ring.accepts_plaintext() {
                return Err(PrefaceFailure::NotSealed);
            }
            return Ok(AcceptedConnection { tcp, from, preface, entry: EntryName::Plain, responder: None });
        }
        tcp.read_exact(rest).await?;
        let name = Responder::parse_key_name(&first, self.cluster)?;
        let key = ring.find_key(name).ok_or(HandshakeError::UnknownKey)?;
        let (responder, preface) = Responder::decrypt_preface(&first, key)?;
        let preface = Preface::decode(&preface).map_err(io::Error::other)?;
        Ok(AcceptedConnection { tcp, from, preface, entry: EntryName::Key(name), responder: Some(responder) })
    }

    /// Registers an accepted stream with the driver, and relays its frames until it ends or `limit` has passed.
    async fn relay_stream_to_driver(&self, number: u64, stream: PeerStream, limit: Duration) {
        let id = StreamId::Accepted(number);
        let (frames, outgoing) = mpsc::channel(OUTGOING_QUEUE_CAPACITY);
        if self.driver.send(StreamEvent::Opened { stream: id, frames }).await.is_ok() {
            exchange::relay_frames(stream, id, limit, outgoing, self.driver.clone(), &self.counters).await;
        }
    }

    /// Sends `response` to the dialler. Returns the stream if the response accepts it and, for an encrypted stream, the
    /// dialler has proved that it has the key.
    async fn complete_handshake(&self, accepted: AcceptedConnection, response: &PrefaceResponse) -> Option<PeerStream> {
        let AcceptedConnection { mut tcp, from, preface, entry, responder } = accepted;
        let bytes = response.encode();
        let answered = timeout(self.handshake_timeout, async {
            set_socket_options(&tcp)?;
            match responder {
                Some(responder) => responder.finish_handshake(&mut tcp, &bytes).await.map(Some),
                None => tcp.write_all(&bytes).await.map(|()| None),
            }
        });
        match (answered.await, response.result) {
            (Ok(Ok(channel)), Ok(version)) => {
                let revocation = self.keys.register_stream(entry);
                let channel = channel.unwrap_or_else(|| Channel::with_checksums(&self.counters));
                Some(PeerStream::new(tcp, channel, revocation, &self.counters, preface.sender, from, version))
            }
            (Ok(Ok(_)), Err(_)) => None,
            (Ok(Err(error)), _) if error.kind() == io::ErrorKind::InvalidData => {
                self.counters.streams_bad_seal.add(1);
                None
            }
            (Ok(Err(_)) | Err(_), _) => None,
        }
    }

    async fn refuse_stream(&self, accepted: AcceptedConnection, reason: Refusal) {
        self.counters.count_refusal(reason);
        self.complete_handshake(accepted, &PrefaceResponse::new_refusal(reason, self.me)).await;
    }
}
