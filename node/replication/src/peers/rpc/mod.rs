//! RPCs between two nodes over a persistent connection.
//!
//! Each node opens its own connection to a peer. Requests are multiplexed by number, so a slow response doesn't delay
//! other responses. Large requests use a separate connection to avoid head-of-line blocking.
//!
//! A connection to a partitioned peer looks just like a slow one: TCP retransmits at ever longer intervals, and a host
//! that returns only responds to the next retransmission. So when a response is late, the client sends a ping. If the
//! ping is late too, the client dials a new connection *in addition to* the old one, and uses whichever responds first.
//! A slow connection is thus kept, and a dead connection delays requests by a few heartbeats rather than by seconds.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::FuturesUnordered;
use muster_common::tasks;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use uuid::Uuid;

use super::frame::{self, FrameReader};
use super::{ConnectError, PeerStream, Peers, TransportError};

#[cfg(test)]
mod tests;

/// How many requests may be queued for one peer. The connection's task buffers up to the same number again. Additional
/// requests are refused immediately.
const QUEUE: usize = 1024;
/// How many requests of one peer are served concurrently. At this limit, the server stops reading until a request
/// completes.
const MAX_CONCURRENT: usize = 1024;
/// A connection is closed when no response has arrived, or a write has made no progress, for this long. TCP itself
/// would take many minutes to notice.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(4);
/// The most concurrent connection attempts to one peer. Overlapping attempts help because TCP waits a second before it
/// retransmits a lost SYN, whereas a new attempt sends one immediately.
const MAX_DIALS: usize = 4;
/// The delay between two overlapping connection attempts, in heartbeat intervals. The delay covers several LAN round
/// trips, but is short enough to reach a restarted peer before an election ends.
const REDIAL_HEARTBEATS: u32 = 4;
/// Frames are coalesced into one write up to this size. Under load, the system call costs more than the request itself.
const COALESCE_BYTES: usize = 8 * 1024;
/// The frame number that is reserved for the client's keepalive pings. Responses with this number are ignored.
const PING_FRAME_NUMBER: u64 = u64::MAX;
/// Requests above this size use a separate connection, so that they don't delay votes and reads. At 8 Mbit/s, 16 KiB
/// take 16 ms to send, whereas a value of 1 MiB takes a second.
const MAX_SMALL_REQUEST_BYTES: usize = 16 * 1024;
/// The timeout for the pings of [`RpcClient::ping_open_connections`].
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// A request of one protocol between nodes.
pub trait Request: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The type of the response to this request.
    type Response: Debug + Serialize + DeserializeOwned + Send + 'static;

    /// Returns a request to which a live peer responds immediately.
    fn ping() -> Self;

    /// Whether the client may send the request twice, because it is idempotent and cheap.
    fn is_repeatable(&self) -> bool;

    /// Returns the approximate size in bytes, if the request may be large.
    fn size_hint(&self) -> usize {
        0
    }
}

/// Sends the requests of one protocol to any peer. It connects on demand, and reconnects after a failure. Cheap to
/// clone.
#[derive(Debug, Clone)]
pub struct RpcClient<Q: Request> {
    peers: Peers,
    kind: u8,
    heartbeat: Duration,
    queues: Arc<Mutex<Queues<Q>>>,
    /// The runtime on which the connection tasks are spawned, regardless of which thread sends the first request.
    runtime: Handle,
}

/// The request queues, by peer and by whether they are for large requests.
type Queues<Q> = BTreeMap<(Uuid, bool), mpsc::Sender<Job<Q>>>;

#[derive(Debug)]
struct Job<Q: Request> {
    request: Q,
    responder: Responder<Q>,
    gate: SendGate,
}

impl<Q: Request> Job<Q> {
    fn new(request: Q, responder: Responder<Q>) -> Self {
        Self { request, responder, gate: SendGate::default() }
    }
}

/// Resolves the race between sending and cancelling a request: whichever is tried first wins. Clones share the result.
#[derive(Debug, Clone, Default)]
pub(crate) struct SendGate {
    is_sent: Arc<OnceLock<bool>>,
}

impl SendGate {
    /// Marks the request as sent. Returns false if it has been cancelled.
    pub(crate) fn try_send(&self) -> bool {
        *self.is_sent.get_or_init(|| true)
    }

    /// Prevents the request from being sent. Returns false if sending has already started.
    pub(crate) fn try_cancel(&self) -> bool {
        !*self.is_sent.get_or_init(|| false)
    }
}

type Responder<Q> = oneshot::Sender<Result<<Q as Request>::Response, RpcError>>;

/// Why a request has no response.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RpcError {
    /// The request was never sent, so the peer did nothing.
    #[error("not sent: {0}")]
    Unsent(#[source] ConnectError),
    /// The request was never sent, because too many requests are queued.
    #[error("not sent: {QUEUE} requests are already queued for this peer")]
    Overloaded,
    /// The request was sent, but no response arrived. The peer may have executed the request.
    #[error("no response: {0}")]
    Lost(#[source] TransportError),
}

impl<Q: Request> RpcClient<Q> {
    /// Creates a client that opens connections of this kind. A response is late when it takes longer than `heartbeat`.
    pub fn new(peers: Peers, kind: u8, heartbeat: Duration) -> Self {
        Self { peers, kind, heartbeat, queues: Arc::default(), runtime: Handle::current() }
    }

    /// Sends a request, and waits up to `timeout` for the response.
    pub async fn call(&self, peer: Uuid, request: Q, timeout: Duration) -> Result<Q::Response, RpcError> {
        self.start_call(peer, request).wait_with_timeout(timeout).await
    }

    /// Sends a request without a timeout. The response may take any time, as long as the peer responds to pings.
    pub fn start_call(&self, peer: Uuid, request: Q) -> PendingResponse<Q> {
        self.start_gated_call(peer, request, SendGate::default())
    }

    /// Like [`Self::start_call`], for a request that other tasks may cancel through `gate`.
    pub(crate) fn start_gated_call(&self, peer: Uuid, request: Q, gate: SendGate) -> PendingResponse<Q> {
        let start = || {
            let (jobs, queue) = mpsc::channel(QUEUE);
            self.runtime.spawn(maintain_connection(self.peers.clone(), peer, self.kind, self.heartbeat, queue));
            jobs
        };
        let queue = self
            .queues
            .lock()
            .entry((peer, request.size_hint() > MAX_SMALL_REQUEST_BYTES))
            .or_insert_with(start)
            .clone();
        PendingResponse::new(&queue, request, gate)
    }

    /// Pings `peer` on each open connection, to detect dead connections. Call this when `peer` opens a connection to
    /// this node. The peer may have restarted, and a connection to its former process looks open until a request fails.
    pub fn ping_open_connections(&self, peer: Uuid) {
        for (_, queue) in self.queues.lock().range((peer, false)..=(peer, true)) {
            tasks::spawn(PendingResponse::new(queue, Q::ping(), SendGate::default()).wait_with_timeout(PING_TIMEOUT));
        }
    }
}

/// A future for the response to a request. If the future is dropped while the request is still queued, the request is
/// never sent.
pub struct PendingResponse<Q: Request> {
    receiver: oneshot::Receiver<Result<Q::Response, RpcError>>,
    gate: SendGate,
}

impl<Q: Request> PendingResponse<Q> {
    fn new(queue: &mpsc::Sender<Job<Q>>, request: Q, gate: SendGate) -> Self {
        let (responder, receiver) = oneshot::channel();
        let job = Job { request, responder, gate: gate.clone() };
        if let Err(refused) = queue.try_send(job) {
            let _: Result<_, _> = refused.into_inner().responder.send(Err(RpcError::Overloaded));
        }
        Self { receiver, gate }
    }

    /// Waits up to `timeout` for the response.
    pub(crate) async fn wait_with_timeout(mut self, timeout: Duration) -> Result<Q::Response, RpcError> {
        let result = tokio::time::timeout(timeout, &mut self).await;
        result.unwrap_or_else(|_| Err(self.cancel_with_error(TransportError::ResponseTimeout(timeout))))
    }

    /// Prevents the request from being sent. Returns false if sending has already started.
    pub fn try_cancel(&self) -> bool {
        self.gate.try_cancel()
    }

    fn cancel_with_error(&self, cause: TransportError) -> RpcError {
        if self.try_cancel() { RpcError::Unsent(ConnectError::Unreachable(cause)) } else { RpcError::Lost(cause) }
    }
}

impl<Q: Request> Future for PendingResponse<Q> {
    type Output = Result<Q::Response, RpcError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let poll = self.receiver.poll_unpin(context);
        poll.map(|result| result.unwrap_or_else(|_| Err(self.cancel_with_error(TransportError::Closed))))
    }
}

/// Maintains the connection to one peer until the client is dropped.
async fn maintain_connection<Q: Request>(
    peers: Peers,
    peer: Uuid,
    kind: u8,
    heartbeat: Duration,
    mut queue: mpsc::Receiver<Job<Q>>,
) {
    let dial = || dial_with_overlapping_attempts(&peers, peer, kind, heartbeat * REDIAL_HEARTBEATS);
    while let Some(first) = queue.recv().await {
        let mut next = match dial().await {
            Ok(stream) => Some((stream, vec![first])),
            Err(error) => {
                peers.links.record_failed_call(peer, kind);
                // Fail all requests that were queued while the dial was in progress. The next request dials again.
                let mut unsent = Some(first);
                while let Some(job) = unsent {
                    let _: Result<_, _> = job.responder.send(Err(RpcError::Unsent(error.clone())));
                    unsent = queue.try_recv().ok();
                }
                None
            }
        };
        // Use the connection until it fails. If the connection is replaced, resend the idempotent requests on the new
        // connection.
        while let Some((stream, requests)) = next.take() {
            let opened = Instant::now();
            let (reader, writer) = stream.into_split();
            let mut halves = SplitStream { reader: FrameReader::new(reader), writer };
            let mut in_flight = InFlight::new();
            let redial = || -> BoxFuture<'_, _> {
                peers.links.request_check(peer);
                Box::pin(dial())
            };
            match drive_connection(&mut halves, requests, &mut queue, &mut in_flight, heartbeat, redial).await {
                Ok(None) => return,
                Ok(Some(fresh)) => {
                    log::debug!(peer_id:% = peer; "replaced an unresponsive stream to peer {peer}");
                    let again = take_repeatable_requests(&mut in_flight);
                    tasks::spawn(drain_responses(halves, in_flight));
                    next = Some((fresh, again));
                }
                Err(error) => {
                    peers.record_broken_connection(peer, opened, &error);
                    fail_in_flight_requests(in_flight, error);
                }
            }
            peers.links.record_failed_call(peer, kind);
        }
    }
}

/// Opens a connection. Starts another attempt after each interval `again` while the earlier attempts are pending, and
/// returns the first result.
async fn dial_with_overlapping_attempts(
    peers: &Peers,
    peer: Uuid,
    kind: u8,
    again: Duration,
) -> Result<PeerStream, ConnectError> {
    let mut dials = FuturesUnordered::new();
    loop {
        dials.push(peers.connect(peer, kind));
        tokio::select! {
            Some(connected) = dials.next() => return connected,
            () = sleep(again), if dials.len() < MAX_DIALS => {}
        }
    }
}

struct SplitStream<R, W> {
    reader: FrameReader<R>,
    writer: W,
}

/// A request that was sent and is waiting for its response.
struct SentRequest<Q: Request> {
    responder: Responder<Q>,
    /// The request itself, if it may be sent a second time.
    request_to_resend: Option<Q>,
    at: Instant,
}

type InFlight<Q> = BTreeMap<u64, SentRequest<Q>>;

fn take_repeatable_requests<Q: Request>(in_flight: &mut InFlight<Q>) -> Vec<Job<Q>> {
    let repeatable = in_flight.extract_if(.., |_, sent| sent.request_to_resend.is_some());
    repeatable.filter_map(|(_, sent)| Some(Job::new(sent.request_to_resend?, sent.responder))).collect()
}

fn fail_in_flight_requests<Q: Request>(in_flight: InFlight<Q>, error: io::Error) {
    let error = RpcError::Lost(error.into());
    for sent in in_flight.into_values() {
        let _: Result<_, _> = sent.responder.send(Err(error.clone()));
    }
}

fn silence_timeout_error() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("the peer sent nothing for {SILENCE_TIMEOUT:?}"))
}

fn peer_closed_error() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the stream")
}

/// Delivers the responses that may still arrive on a replaced connection.
async fn drain_responses<Q: Request, R: AsyncRead + Unpin, W>(
    mut halves: SplitStream<R, W>,
    mut in_flight: InFlight<Q>,
) {
    let deadline = Instant::now() + SILENCE_TIMEOUT;
    in_flight.retain(|_, sent| !sent.responder.is_closed());
    let error = loop {
        if in_flight.is_empty() {
            return;
        }
        match timeout_at(deadline, halves.reader.next_frame::<Q::Response>()).await {
            Ok(Ok(Some((number, response)))) => deliver_response(&mut in_flight, number, response),
            Ok(Ok(None)) => break peer_closed_error(),
            Ok(Err(error)) => break error,
            Err(_) => break silence_timeout_error(),
        }
    };
    fail_in_flight_requests(in_flight, error);
}

fn deliver_response<Q: Request>(in_flight: &mut InFlight<Q>, number: u64, response: Q::Response) {
    if let Some(sent) = in_flight.remove(&number) {
        let _: Result<_, _> = sent.responder.send(Ok(response));
    }
}

/// Sends requests on one connection and delivers their responses. Returns a new connection that replaces this one, or
/// `None` when the client has been dropped.
async fn drive_connection<'d, Q, R, W, S>(
    SplitStream { reader, writer }: &mut SplitStream<R, W>,
    requests: Vec<Job<Q>>,
    queue: &mut mpsc::Receiver<Job<Q>>,
    in_flight: &mut InFlight<Q>,
    heartbeat: Duration,
    redial: impl Fn() -> BoxFuture<'d, Result<S, ConnectError>>,
) -> io::Result<Option<S>>
where
    Q: Request,
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let mut number = 0;
    let mut lateness = ResponseTimer::starting_at(Instant::now());
    let mut dialling: Option<BoxFuture<'d, Result<S, ConnectError>>> = None;
    let mut next = VecDeque::from(requests);
    let mut arrived = Vec::new();
    let mut fastest_response: Option<Duration> = None;
    // `out` holds the frames that are being sent. `began` is when sending started, and `taken` is when the socket last
    // accepted data.
    let mut out = BytesMut::new();
    let mut began = Instant::now();
    let mut taken = Instant::now();
    loop {
        // Encode the queued requests into the output buffer, skipping those whose callers have given up.
        next.retain(|job| !job.responder.is_closed());
        while out.len() < COALESCE_BYTES
            && let Some(Job { request, responder, gate }) = next.pop_front()
        {
            if !gate.try_send() {
                continue;
            }
            if out.is_empty() {
                began = Instant::now();
                taken = Instant::now();
            }
            frame::encode_frame(&mut out, number, &request)?;
            if in_flight.is_empty() {
                lateness = ResponseTimer::starting_at(began);
            }
            in_flight.insert(
                number,
                SentRequest { responder, request_to_resend: request.is_repeatable().then_some(request), at: began },
            );
            number += 1;
        }
        let sending = !out.is_empty();
        // While a request is being sent, no response counts as late, because the peer proves that it is up by accepting
        // data.
        let awaits_response = !in_flight.is_empty() && !sending;
        // Allow at least 1.5 round trips, so that the responses of a distant peer don't always count as late.
        let late_after = heartbeat.max((fastest_response.unwrap_or_default() * 3 / 2).min(PING_TIMEOUT / 2));
        tokio::select! {
            // Check for responses first. If this process was paused, responses may be waiting in the socket even though
            // their timeout has expired.
            biased;
            response = reader.next_frame::<Q::Response>() => match response? {
                Some((number, response)) => {
                    lateness = ResponseTimer::starting_at(Instant::now());
                    dialling = None;
                    let took = in_flight.get(&number).map(|sent| sent.at.elapsed());
                    fastest_response = fastest_response.into_iter().chain(took).min();
                    deliver_response(in_flight, number, response);
                    while let Some((number, response)) = reader.take_buffered_frame()? {
                        deliver_response(in_flight, number, response);
                    }
                }
                None => return Err(peer_closed_error()),
            },
            written = writer.write(frame::next_write_chunk(&out, SILENCE_TIMEOUT)), if sending => {
                match written? {
                    0 => return Err(io::ErrorKind::WriteZero.into()),
                    written => out.advance(written),
                }
                taken = Instant::now();
                if out.is_empty() {
                    frame::clear_frame_buffer(&mut out);
                    // The peer could not respond while it was receiving a large request, so restart the timer.
                    if began.elapsed() > heartbeat {
                        lateness = ResponseTimer::starting_at(taken);
                    }
                }
            }
            // Give up on a connection that makes no progress in either direction.
            () = sleep_until(taken + SILENCE_TIMEOUT), if sending => {
                return Err(frame::write_stalled_error(SILENCE_TIMEOUT));
            }
            () = sleep_until(lateness.silent_since + SILENCE_TIMEOUT), if awaits_response => {
                return Err(silence_timeout_error());
            }
            // A response is late: send a ping.
            () = sleep_until(lateness.silent_since + late_after), if awaits_response && !lateness.pinged => {
                lateness.pinged = true;
                frame::encode_frame(&mut out, PING_FRAME_NUMBER, &Q::ping())?;
                began = Instant::now();
                taken = Instant::now();
            }
            // The ping is late too: dial a second connection.
            () = sleep_until(lateness.dialled.unwrap_or(lateness.silent_since) + late_after * 2),
                if awaits_response && lateness.pinged && dialling.is_none() =>
            {
                lateness.dialled = Some(Instant::now());
                dialling = Some(redial());
            }
            // Don't switch to the new connection in the middle of a write, because the peer could never respond to a
            // partly sent request.
            connected = wait_for_dial(&mut dialling), if dialling.is_some() && !sending => {
                dialling = None;
                match connected {
                    Ok(fresh) => return Ok(Some(fresh)),
                    // A refused connection means that the peer's process is gone, so the old connection is dead too.
                    Err(refused @ ConnectError::Refused(_)) => {
                        return Err(io::Error::new(io::ErrorKind::ConnectionReset, refused));
                    }
                    Err(_) => {}
                }
            }
            count = queue.recv_many(&mut arrived, QUEUE), if !sending => match count {
                0 => return Ok(None),
                _ => next.extend(arrived.drain(..)),
            },
        }
    }
}

async fn wait_for_dial<T>(dialling: &mut Option<BoxFuture<'_, T>>) -> T {
    match dialling {
        Some(dialling) => dialling.await,
        None => std::future::pending().await,
    }
}

/// How long a connection has been waiting for a response, and whether the client has already pinged or redialed the
/// peer.
struct ResponseTimer {
    silent_since: Instant,
    pinged: bool,
    /// When the peer was last redialed.
    dialled: Option<Instant>,
}

impl ResponseTimer {
    fn starting_at(silent_since: Instant) -> Self {
        Self { silent_since, pinged: false, dialled: None }
    }
}

/// Serves the requests of one peer until it closes the connection.
pub async fn serve_requests<Q, Fut>(
    (reader, mut writer): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    handle: impl Fn(Q) -> Fut,
) -> io::Result<()>
where
    Q: Request,
    Fut: Future<Output = Q::Response>,
{
    let mut reader = FrameReader::new(reader);
    let mut buffer = BytesMut::new();
    let mut working = FuturesUnordered::new();
    loop {
        tokio::select! {
            request = reader.next_frame::<Q>(), if working.len() < MAX_CONCURRENT => {
                let Some(first) = request? else { return Ok(()) };
                let mut next = Some(first);
                // Start all buffered requests, so that their responses can share one write.
                while let Some((number, request)) = next {
                    working.push(handle(request).map(move |response| (number, response)));
                    next = if working.len() < MAX_CONCURRENT { reader.take_buffered_frame()? } else { None };
                }
            }
            Some((number, response)) = working.next() => {
                buffer.clear();
                frame::encode_frame(&mut buffer, number, &response)?;
                while buffer.len() < COALESCE_BYTES
                    && let Some(Some((number, response))) = working.next().now_or_never()
                {
                    frame::encode_frame(&mut buffer, number, &response)?;
                }
                // The other requests make no progress until the response is written.
                frame::write_with_stall_timeout(&mut writer, &buffer, SILENCE_TIMEOUT).await?;
            }
        }
    }
}
