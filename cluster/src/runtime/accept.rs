//! Accepts connections, reads their prefaces, and passes the streams on. All of this has limits in time and number.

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

use super::counters::Counters;
use super::exchange::{self, Incoming, OUTGOING};
use super::key_request::KeyService;
use super::options::Limits;
use super::sealed::{self, Channel, HandshakeError, Responder};
use super::stream::{PeerStream, Revocation, prepare};
use crate::keyring::EntryName;
use crate::swim::StreamId;
use crate::swim::wire::{Answer, ClusterHash, Preface, Refusal, StreamKind};
use crate::world::net::{TcpListener, TcpStream};

/// The pause after a failed accept. The process has probably run out of file descriptors, so the next one would fail
/// too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Concurrent probes over streams. Further ones are refused as busy.
pub(super) const PROBES: usize = 64;

/// The limit for connections that owe a proof is this many times the limit for those that owe a preface. After an
/// election, a hundred members behind one address may connect to the new leader at once.
pub(super) const PROOFS_PER_PREFACE: usize = 16;

/// A stream that another member opened for the program.
#[derive(Debug)]
pub struct IncomingStream {
    /// The kind of the stream, 16 to 255.
    pub kind: u8,
    /// The protocol version of the stream.
    pub version: u8,
    /// The id that the other member has given.
    pub from: Uuid,
    /// The stream.
    pub stream: PeerStream,
}

/// The state that all connections share.
pub(super) struct Acceptor {
    pub(super) cluster: ClusterHash,
    pub(super) me: Uuid,
    pub(super) handshake_timeout: Duration,
    pub(super) exchange_timeout: Duration,
    pub(super) exchanges: Semaphore,
    pub(super) probes: Semaphore,
    pub(super) driver: mpsc::Sender<Incoming>,
    pub(super) streams: mpsc::Sender<IncomingStream>,
    pub(super) stopping: Arc<AtomicBool>,
    pub(super) counters: Arc<Counters>,
    pub(super) awaiting_preface: Handshakes,
    /// Encrypted connections whose preface may be a replay.
    pub(super) awaiting_proof: Handshakes,
    pub(super) keys: KeyService,
}

/// Connections from which the next message is awaited, in the order of their arrival.
///
/// If there are too many, a new connection replaces the oldest one, preferably of the same address. A member sends its
/// message at once, so the oldest connection is probably not from a member. Refusing the new one instead would let a
/// few dozen silent connections lock all members out.
pub(super) struct Handshakes {
    limit: usize,
    limit_per_address: usize,
    waiting: Mutex<BTreeMap<u64, Handshake>>,
}

struct Handshake {
    from: IpAddr,
    evicted: oneshot::Sender<()>,
}

impl Handshakes {
    /// Takes `factor` times as many connections as the limits say.
    pub(super) fn new(limits: &Limits, factor: usize) -> Self {
        let limit = limits.handshakes.saturating_mul(factor);
        let limit_per_address = limits.handshakes_per_address.saturating_mul(factor);
        Self { limit, limit_per_address, waiting: Mutex::default() }
    }

    /// Adds a connection. The receiver resolves if a newer connection replaces it.
    fn add(&self, number: u64, from: IpAddr) -> oneshot::Receiver<()> {
        let (evicted, eviction) = oneshot::channel();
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
        if let Some(replaced) = oldest.and_then(|number| waiting.remove(&number)) {
            let _: Result<_, _> = replaced.evicted.send(());
        }
        waiting.insert(number, Handshake { from, evicted });
        eviction
    }

    /// Waits for the message of a connection, and removes the connection. Returns nothing if it was replaced.
    async fn wait<T>(
        &self,
        number: u64,
        eviction: oneshot::Receiver<()>,
        message: impl Future<Output = T>,
    ) -> Option<T> {
        let received = select! {
            // A message that has already arrived counts, even if the connection was replaced.
            biased;
            received = message => Some(received),
            _ = eviction => None,
        };
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).remove(&number);
        received
    }
}

/// Accepts connections until the task is aborted.
pub(super) async fn run(acceptor: Arc<Acceptor>, listener: TcpListener) {
    // The tasks end with this one.
    let mut tasks = JoinSet::new();
    for number in 0.. {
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
        let eviction = acceptor.awaiting_preface.add(number, from.ip());
        tasks.spawn(Arc::clone(&acceptor).handle_connection(tcp, from, number, eviction));
    }
}

/// A connection whose preface has arrived.
struct Dialled {
    tcp: TcpStream,
    from: SocketAddr,
    preface: Preface,
    entry: EntryName,
    /// Completes the handshake of an encrypted connection.
    responder: Option<Responder>,
}

/// Why a connection was closed without an answer.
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
    /// Reads the preface, answers it, and serves the stream or passes it on.
    async fn handle_connection(
        self: Arc<Self>,
        tcp: TcpStream,
        from: SocketAddr,
        number: u64,
        eviction: oneshot::Receiver<()>,
    ) {
        let preface = timeout(self.handshake_timeout, self.read_preface(tcp, from));
        let Some(dialled) = self.awaiting_preface.wait(number, eviction, preface).await else {
            return self.counters.connections_crowded_out.add(1);
        };
        let dialled = match dialled {
            Ok(Ok(dialled)) => dialled,
            // Without a valid key, the other side gets no answer.
            Ok(Err(failure)) => return self.count_failure(&failure),
            Err(_) => return self.counters.prefaces_late.add(1),
        };
        let preface = dialled.preface;
        let answer = preface.answer(self.cluster, self.me);
        let version = match answer.verdict {
            _ if self.stopping.load(Ordering::Relaxed) => return self.refuse(dialled, Refusal::Stopping).await,
            Err(reason) => return self.refuse(dialled, reason).await,
            Ok(version) => version,
        };
        match preface.kind {
            StreamKind::Reserved(_) => self.refuse(dialled, Refusal::Kind).await,
            StreamKind::Application(kind) => {
                let place = self.streams.try_reserve().map_err(|error| match error {
                    mpsc::error::TrySendError::Closed(()) => Refusal::Kind,
                    mpsc::error::TrySendError::Full(()) => Refusal::Busy,
                });
                let admitted = self.admit(number, dialled, &answer, place, self.streams.reserve());
                if let Some((stream, place)) = admitted.await {
                    self.counters.streams_accepted.add(1);
                    place.send(IncomingStream { kind, version, from: preface.sender, stream });
                }
            }
            StreamKind::Exchange => {
                let admitted = self.admit_with(&self.exchanges, number, dialled, &answer);
                if let Some((stream, _place)) = admitted.await {
                    self.counters.exchanges_accepted.add(1);
                    self.exchange_frames(number, stream, self.exchange_timeout).await;
                }
            }
            // Probes have their own limit, so that long exchanges do not delay them.
            StreamKind::Probe => {
                let admitted = self.admit_with(&self.probes, number, dialled, &answer);
                if let Some((stream, _place)) = admitted.await {
                    self.counters.probe_streams_accepted.add(1);
                    self.exchange_frames(number, stream, self.handshake_timeout).await;
                }
            }
            // Requests about keys need a key.
            StreamKind::Keys if dialled.responder.is_none() => self.refuse(dialled, Refusal::Kind).await,
            StreamKind::Keys => {
                let admitted = self.admit_with(&self.exchanges, number, dialled, &answer);
                if let Some((stream, _place)) = admitted.await {
                    self.counters.key_requests.add(1);
                    if let Err(error) = self.keys.clone().serve(stream).await {
                        log::debug!("a request about the keys was not answered: {error}");
                    }
                }
            }
        }
    }

    fn count_failure(&self, failure: &PrefaceFailure) {
        let counter = match failure {
            PrefaceFailure::Io | PrefaceFailure::Handshake(HandshakeError::Malformed) => {
                &self.counters.prefaces_malformed
            }
            PrefaceFailure::NotSealed => &self.counters.streams_unsealed,
            PrefaceFailure::Handshake(HandshakeError::UnknownKey) => &self.counters.streams_unknown_key,
            PrefaceFailure::Handshake(HandshakeError::BadSeal | HandshakeError::Corrupt) => {
                &self.counters.streams_bad_seal
            }
            PrefaceFailure::Handshake(HandshakeError::OtherCluster) => &self.counters.refused_other_cluster,
        };
        counter.add(1);
    }

    /// Answers the preface and reserves a place for the stream. `place` is the result of an immediate attempt, and
    /// `later` waits for the next free place.
    async fn admit<P, E>(
        &self,
        number: u64,
        dialled: Dialled,
        answer: &Answer,
        place: Result<P, Refusal>,
        later: impl Future<Output = Result<P, E>>,
    ) -> Option<(PeerStream, P)> {
        let place = match place {
            Ok(place) => place,
            Err(reason) => {
                self.refuse(dialled, reason).await;
                return None;
            }
        };
        if dialled.responder.is_none() {
            // The place is reserved before the answer, so an accepted stream is never refused afterwards.
            return Some((self.answer(dialled, answer).await?, place));
        }
        // Anyone can replay the recorded preface of a member. So an encrypted stream gets a place only after its proof.
        drop(place);
        let eviction = self.awaiting_proof.add(number, dialled.from.ip());
        let Some(proved) = self.awaiting_proof.wait(number, eviction, self.answer(dialled, answer)).await else {
            self.counters.connections_crowded_out.add(1);
            return None;
        };
        let stream = proved?;
        if let Ok(Ok(place)) = timeout(self.handshake_timeout, later).await {
            return Some((stream, place));
        }
        self.counters.refused(Refusal::Busy);
        None
    }

    /// Admits a stream for which a semaphore has the places.
    async fn admit_with<'p>(
        &self,
        places: &'p Semaphore,
        number: u64,
        dialled: Dialled,
        answer: &Answer,
    ) -> Option<(PeerStream, SemaphorePermit<'p>)> {
        let place = places.try_acquire().map_err(|_| Refusal::Busy);
        self.admit(number, dialled, answer, place, places.acquire()).await
    }

    async fn read_preface(&self, mut tcp: TcpStream, from: SocketAddr) -> Result<Dialled, PrefaceFailure> {
        let mut first = [0; sealed::FIRST];
        let (plain, rest) = first.split_at_mut(Preface::LEN);
        tcp.read_exact(plain).await?;
        let ring = self.keys.dialler.keys.ring();
        if !plain.starts_with(&sealed::MAGIC) {
            let mut bytes = [0; Preface::LEN];
            bytes.copy_from_slice(plain);
            let preface = Preface::decode(&bytes).map_err(io::Error::other)?;
            if !ring.takes_plain() {
                return Err(PrefaceFailure::NotSealed);
            }
            return Ok(Dialled { tcp, from, preface, entry: EntryName::Plain, responder: None });
        }
        tcp.read_exact(rest).await?;
        let name = Responder::key_name(&first, self.cluster)?;
        let key = ring.key(name).ok_or(HandshakeError::UnknownKey)?;
        let (responder, preface) = Responder::open(&first, key)?;
        let preface = Preface::decode(&preface).map_err(io::Error::other)?;
        Ok(Dialled { tcp, from, preface, entry: EntryName::Key(name), responder: Some(responder) })
    }

    /// Connects a stream to the driver.
    async fn exchange_frames(&self, number: u64, stream: PeerStream, limit: Duration) {
        let id = StreamId::Accepted(number);
        let (frames, outgoing) = mpsc::channel(OUTGOING);
        if self.driver.send(Incoming::Opened { stream: id, frames }).await.is_ok() {
            exchange::run(stream, id, limit, outgoing, self.driver.clone(), &self.counters).await;
        }
    }

    /// Sends the answer. Returns the stream if the answer accepts it and, on an encrypted stream, the dialler's proof
    /// is valid.
    async fn answer(&self, dialled: Dialled, answer: &Answer) -> Option<PeerStream> {
        let Dialled { mut tcp, from, preface, entry, responder } = dialled;
        let bytes = answer.encode();
        let answered = timeout(self.handshake_timeout, async {
            prepare(&tcp)?;
            match responder {
                Some(responder) => responder.answer(&mut tcp, &bytes).await.map(Some),
                None => tcp.write_all(&bytes).await.map(|()| None),
            }
        });
        match (answered.await, answer.verdict) {
            (Ok(Ok(channel)), Ok(version)) => {
                let revocation = match preface.kind {
                    // The request may remove the key of this stream, but still needs an answer.
                    StreamKind::Keys => Arc::new(Revocation::new(entry)),
                    StreamKind::Exchange | StreamKind::Probe | StreamKind::Reserved(_) | StreamKind::Application(_) => {
                        self.keys.dialler.keys.register(entry)
                    }
                };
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

    async fn refuse(&self, dialled: Dialled, reason: Refusal) {
        self.counters.refused(reason);
        self.answer(dialled, &Answer::refuse(reason, self.me)).await;
    }
}
