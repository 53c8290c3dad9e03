//! Requests and responses between two nodes, over a connection that stays open.
//!
//! Each node opens its own connection to a peer, and a number ties a response to its request: a slow response delays no
//! other. A long request would delay those behind it, so long requests have a connection of their own.
//!
//! A connection whose other end was cut off looks like one whose responses are slow: TCP sends lost packets again at
//! ever longer intervals, and a host that returns answers only the next of them. So when a response is late, the client
//! sends a ping. When that is late as well, it dials a new connection *beside* the old one, and uses the one that
//! speaks first. It thus keeps a slow connection, and a dead one delays its requests by a few heartbeats, not by
//! seconds.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use uuid::Uuid;

use super::frame::{self, FrameReader};
use super::{ConnectError, PeerStream, Peers};

#[cfg(test)]
mod tests;

/// Requests that wait to be sent to one peer, and as many again that its connection has taken over. Further ones are refused
/// at once.
const QUEUE: usize = 1024;
/// Requests of one peer that are served at once. The next one is read when one of them is done.
const SERVED: usize = 1024;
/// A connection is given up when no response has come for so long, or when the peer has taken no byte of a request for
/// so long. TCP itself would take many minutes to notice.
const SILENCE: Duration = Duration::from_secs(4);
/// Dials at once. TCP repeats a lost first packet only after a second; a second dial sends one sooner.
const DIALS: usize = 4;
/// Heartbeats between two dials: several round trips of a LAN, and short enough to reach a returning peer within an
/// election.
const DIAL_AGAIN: u32 = 4;
/// 8 KiB: frames are sent together until they have this length. Under load, sending costs more than the request itself.
const TOGETHER: usize = 8 * 1024;
/// The number of the client's own pings, whose responses are ignored.
const PING: u64 = u64::MAX;
/// Requests above this size have a connection of their own. 16 KiB take 16 ms at 8 Mbit/s; a value of 1 MiB would delay
/// votes and reads by a second.
const SHORT: usize = 16 * 1024;
/// How long a ping waits for its response after a peer has connected.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// A request of one protocol between nodes.
pub(crate) trait Request: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The response to it.
    type Response: Debug + Serialize + DeserializeOwned + Send + 'static;

    /// A request that a live peer answers at once.
    fn ping() -> Self;

    /// Whether the client may send it twice: the second one changes nothing and costs little.
    fn is_repeatable(&self) -> bool;

    /// Its approximate length in bytes, if it may be long.
    fn size_hint(&self) -> usize {
        0
    }
}

/// Sends the requests of one protocol to any peer. Dials when there is something to send, and again after a loss. Cheap
/// to clone.
#[derive(Debug, Clone)]
pub(crate) struct RpcClient<Q: Request> {
    peers: Peers,
    kind: u8,
    heartbeat: Duration,
    queues: Arc<Mutex<Queues<Q>>>,
    /// Runs the connections, whichever thread sends the first request.
    runtime: Handle,
}

/// By peer, and whether it is for long requests.
type Queues<Q> = BTreeMap<(Uuid, bool), mpsc::Sender<Job<Q>>>;

#[derive(Debug)]
struct Job<Q: Request> {
    request: Q,
    answer: AnswerTo<Q>,
    /// Set by the connection when it begins to send, or by a caller that gives up before that. The other one then
    /// leaves it.
    claimed: Arc<AtomicBool>,
}

impl<Q: Request> Job<Q> {
    fn new(request: Q, answer: AnswerTo<Q>) -> Self {
        Self { request, answer, claimed: Arc::default() }
    }
}

type AnswerTo<Q> = oneshot::Sender<Result<<Q as Request>::Response, RpcError>>;

/// Why a request has no response.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum RpcError {
    /// It was never sent, so the peer did nothing.
    #[error("not sent: {0}")]
    Unsent(ConnectError),
    /// Too many requests wait already. It was never sent.
    #[error("not sent: {QUEUE} requests wait for this peer already")]
    Overloaded,
    /// It was sent, but no response came. The peer may have done it.
    #[error("no answer: {0}")]
    Lost(String),
}

impl<Q: Request> RpcClient<Q> {
    /// Opens connections of this kind. A response is late when it takes longer than `heartbeat`.
    pub(crate) fn new(peers: Peers, kind: u8, heartbeat: Duration) -> Self {
        Self { peers, kind, heartbeat, queues: Arc::default(), runtime: Handle::current() }
    }

    /// Sends a request, and waits up to `timeout` for the response.
    pub(crate) async fn call(&self, peer: Uuid, request: Q, timeout: Duration) -> Result<Q::Response, RpcError> {
        self.send(peer, request).within(timeout).await
    }

    /// Sends a request. The response may take as long as the peer answers pings.
    pub(crate) fn send(&self, peer: Uuid, request: Q) -> Pending<Q> {
        let start = || {
            let (jobs, queue) = mpsc::channel(QUEUE);
            self.runtime.spawn(run(self.peers.clone(), peer, self.kind, self.heartbeat, queue));
            jobs
        };
        let queue = self.queues.lock().entry((peer, request.size_hint() > SHORT)).or_insert_with(start).clone();
        Pending::new(&queue, request)
    }

    /// Pings a peer that has just connected to this node. It may have restarted, and a connection to its former process
    /// looks open until a request fails.
    pub(crate) fn check(&self, peer: Uuid) {
        for (_, queue) in self.queues.lock().range((peer, false)..=(peer, true)) {
            tokio::spawn(Pending::new(queue, Q::ping()).within(PING_TIMEOUT));
        }
    }
}

/// A request without a response yet. If this is dropped before the request was sent, it is never sent.
pub(crate) struct Pending<Q: Request> {
    answered: oneshot::Receiver<Result<Q::Response, RpcError>>,
    claimed: Arc<AtomicBool>,
}

impl<Q: Request> Pending<Q> {
    fn new(queue: &mpsc::Sender<Job<Q>>, request: Q) -> Self {
        let (answer, answered) = oneshot::channel();
        let job = Job::new(request, answer);
        let claimed = job.claimed.clone();
        if let Err(refused) = queue.try_send(job) {
            let _: Result<_, _> = refused.into_inner().answer.send(Err(RpcError::Overloaded));
        }
        Self { answered, claimed }
    }

    async fn within(mut self, timeout: Duration) -> Result<Q::Response, RpcError> {
        let answer = tokio::time::timeout(timeout, &mut self).await;
        answer.unwrap_or_else(|_| Err(self.give_up(format!("the peer did not answer within {timeout:?}"))))
    }

    /// Keeps the request from being sent. Returns false if it is too late for that.
    pub(crate) fn withdraw(&self) -> bool {
        !self.claimed.swap(true, Ordering::AcqRel)
    }

    fn give_up(&self, why: String) -> RpcError {
        match self.withdraw() {
            false => RpcError::Lost(why),
            true => RpcError::Unsent(ConnectError::Unreachable(why)),
        }
    }
}

impl<Q: Request> Future for Pending<Q> {
    type Output = Result<Q::Response, RpcError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = self.answered.poll_unpin(context);
        answer.map(|answer| answer.unwrap_or_else(|_| Err(self.give_up("the stream was given up".to_owned()))))
    }
}

/// Keeps the connection to one peer, until the client is dropped.
async fn run<Q: Request>(peers: Peers, peer: Uuid, kind: u8, heartbeat: Duration, mut queue: mpsc::Receiver<Job<Q>>) {
    let dial = || dial(&peers, peer, kind, heartbeat * DIAL_AGAIN);
    while let Some(first) = queue.recv().await {
        let mut next = match dial().await {
            Ok(stream) => Some((stream, vec![first])),
            Err(error) => {
                // The requests that arrived during the dial fail with it. The next one dials again.
                let mut unsent = Some(first);
                while let Some(job) = unsent {
                    let _: Result<_, _> = job.answer.send(Err(RpcError::Unsent(error.clone())));
                    unsent = queue.try_recv().ok();
                }
                None
            }
        };
        while let Some((stream, requests)) = next.take() {
            let (reader, writer) = stream.into_split();
            let mut ends = Ends { reader: FrameReader::new(reader), writer };
            let mut unanswered = Unanswered::new();
            let redial = || -> BoxFuture<'_, _> { Box::pin(dial()) };
            match exchange(&mut ends, requests, &mut queue, &mut unanswered, heartbeat, redial).await {
                Ok(None) => return,
                Ok(Some(fresh)) => {
                    log::debug!("a stream to {peer} fell silent and was replaced");
                    let again = take_repeatable(&mut unanswered);
                    tokio::spawn(wait_for_the_rest(ends, unanswered));
                    next = Some((fresh, again));
                }
                Err(error) => {
                    peers.lost(peer, &error);
                    give_up(unanswered, &error);
                }
            }
        }
    }
}

/// Opens a connection. While the first dial has no result, it starts others beside it; the first result counts.
async fn dial(peers: &Peers, peer: Uuid, kind: u8, again: Duration) -> Result<PeerStream, ConnectError> {
    let mut dials = FuturesUnordered::new();
    loop {
        dials.push(peers.connect(peer, kind));
        tokio::select! {
            Some(connected) = dials.next() => return connected,
            () = sleep(again), if dials.len() < DIALS => {}
        }
    }
}

struct Ends<R, W> {
    reader: FrameReader<R>,
    writer: W,
}

/// A request that was sent.
struct Sent<Q: Request> {
    answer: AnswerTo<Q>,
    /// The request itself, if it may be sent a second time.
    again: Option<Q>,
    at: Instant,
}

type Unanswered<Q> = BTreeMap<u64, Sent<Q>>;

fn take_repeatable<Q: Request>(unanswered: &mut Unanswered<Q>) -> Vec<Job<Q>> {
    let repeatable = unanswered.extract_if(.., |_, sent| sent.again.is_some());
    repeatable.filter_map(|(_, sent)| Some(Job::new(sent.again?, sent.answer))).collect()
}

fn give_up<Q: Request>(unanswered: Unanswered<Q>, error: &io::Error) {
    for sent in unanswered.into_values() {
        let _: Result<_, _> = sent.answer.send(Err(RpcError::Lost(error.to_string())));
    }
}

fn silent() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("the peer sent nothing for {SILENCE:?}"))
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the stream")
}

/// Passes on the responses that a replaced connection may still bring.
async fn wait_for_the_rest<Q: Request, R: AsyncRead + Unpin, W>(mut ends: Ends<R, W>, mut unanswered: Unanswered<Q>) {
    let deadline = Instant::now() + SILENCE;
    unanswered.retain(|_, sent| !sent.answer.is_closed());
    let error = loop {
        if unanswered.is_empty() {
            return;
        }
        match timeout_at(deadline, ends.reader.next::<Q::Response>()).await {
            Ok(Ok(Some((number, response)))) => pass_on(&mut unanswered, number, response),
            Ok(Ok(None)) => break closed(),
            Ok(Err(error)) => break error,
            Err(_) => break silent(),
        }
    };
    give_up(unanswered, &error);
}

fn pass_on<Q: Request>(unanswered: &mut Unanswered<Q>, number: u64, response: Q::Response) {
    if let Some(sent) = unanswered.remove(&number) {
        let _: Result<_, _> = sent.answer.send(Ok(response));
    }
}

/// Sends requests and passes on their responses. Returns a connection that replaces this one, or `None` when the client
/// was dropped.
async fn exchange<'d, Q, R, W, S>(
    Ends { reader, writer }: &mut Ends<R, W>,
    requests: Vec<Job<Q>>,
    queue: &mut mpsc::Receiver<Job<Q>>,
    unanswered: &mut Unanswered<Q>,
    heartbeat: Duration,
    redial: impl Fn() -> BoxFuture<'d, Result<S, ConnectError>>,
) -> io::Result<Option<S>>
where
    Q: Request,
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let mut number = 0;
    let mut lateness = Lateness::since(Instant::now());
    let mut dialling: Option<BoxFuture<'d, Result<S, ConnectError>>> = None;
    let mut next = VecDeque::from(requests);
    let mut arrived = Vec::new();
    let mut fastest_response: Option<Duration> = None;
    // The frames that are being sent, when that began, and when the peer last took some of them.
    let mut out = BytesMut::new();
    let mut began = Instant::now();
    let mut taken = Instant::now();
    loop {
        // Some callers may have given up meanwhile.
        next.retain(|job| !job.answer.is_closed());
        while out.len() < TOGETHER
            && let Some(Job { request, answer, claimed }) = next.pop_front()
        {
            if claimed.swap(true, Ordering::AcqRel) {
                continue;
            }
            if out.is_empty() {
                began = Instant::now();
                taken = Instant::now();
            }
            frame::put(&mut out, number, &request)?;
            if unanswered.is_empty() {
                lateness = Lateness::since(began);
            }
            unanswered.insert(number, Sent { answer, again: request.is_repeatable().then_some(request), at: began });
            number += 1;
        }
        let sending = !out.is_empty();
        // While a request is being sent, no response is late: the peer shows by what it takes that it is there.
        let owes = !unanswered.is_empty() && !sending;
        // A distant peer is not late before a round trip has passed.
        let late_after = heartbeat.max((fastest_response.unwrap_or_default() * 3 / 2).min(PING_TIMEOUT / 2));
        tokio::select! {
            // Responses come first. After a pause of this process, they may be there although their time is over.
            biased;
            response = reader.next::<Q::Response>() => match response? {
                Some((number, response)) => {
                    lateness = Lateness::since(Instant::now());
                    dialling = None;
                    let took = unanswered.get(&number).map(|sent| sent.at.elapsed());
                    fastest_response = fastest_response.into_iter().chain(took).min();
                    pass_on(unanswered, number, response);
                    while let Some((number, response)) = reader.take()? {
                        pass_on(unanswered, number, response);
                    }
                }
                None => return Err(closed()),
            },
            written = writer.write(frame::bite(&out)), if sending => {
                match written? {
                    0 => return Err(io::ErrorKind::WriteZero.into()),
                    written => out.advance(written),
                }
                taken = Instant::now();
                if out.is_empty() {
                    frame::clear(&mut out);
                    // A long request has kept the peer from answering.
                    if began.elapsed() > heartbeat {
                        lateness = Lateness::since(taken);
                    }
                }
            }
            () = sleep_until(taken + SILENCE), if sending => return Err(frame::stalled(SILENCE)),
            () = sleep_until(lateness.silent_since + SILENCE), if owes => return Err(silent()),
            () = sleep_until(lateness.silent_since + late_after), if owes && !lateness.pinged => {
                lateness.pinged = true;
                frame::put(&mut out, PING, &Q::ping())?;
                began = Instant::now();
                taken = Instant::now();
            }
            () = sleep_until(lateness.dialled.unwrap_or(lateness.silent_since) + late_after * 2),
                if owes && lateness.pinged && dialling.is_none() =>
            {
                lateness.dialled = Some(Instant::now());
                dialling = Some(redial());
            }
            // Not while sending: the old connection could not answer half a request.
            connected = dialled(&mut dialling), if dialling.is_some() && !sending => {
                dialling = None;
                match connected {
                    Ok(fresh) => return Ok(Some(fresh)),
                    // The process at the other end is gone.
                    Err(refused @ ConnectError::Refused(_)) => {
                        return Err(io::Error::new(io::ErrorKind::ConnectionReset, refused.to_string()));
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

async fn dialled<T>(dialling: &mut Option<BoxFuture<'_, T>>) -> T {
    match dialling {
        Some(dialling) => dialling.await,
        None => std::future::pending().await,
    }
}

/// How long a connection has owed a response, and what the client has done about it.
struct Lateness {
    silent_since: Instant,
    pinged: bool,
    /// When the peer was last dialled anew.
    dialled: Option<Instant>,
}

impl Lateness {
    fn since(silent_since: Instant) -> Self {
        Self { silent_since, pinged: false, dialled: None }
    }
}

/// Answers the requests of one peer until it closes the connection.
pub(crate) async fn serve<Q, Fut>(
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
            request = reader.next::<Q>(), if working.len() < SERVED => {
                let Some(first) = request? else { return Ok(()) };
                let mut next = Some(first);
                // Requests that came together are answered together.
                while let Some((number, request)) = next {
                    working.push(handle(request).map(move |response| (number, response)));
                    next = if working.len() < SERVED { reader.take()? } else { None };
                }
            }
            Some((number, response)) = working.next() => {
                buffer.clear();
                frame::put(&mut buffer, number, &response)?;
                while buffer.len() < TOGETHER
                    && let Some(Some((number, response))) = working.next().now_or_never()
                {
                    frame::put(&mut buffer, number, &response)?;
                }
                // The other requests make no progress until the response is written.
                frame::write(&mut writer, &buffer, SILENCE).await?;
            }
        }
    }
}
