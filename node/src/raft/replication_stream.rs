//! The replication stream: entries and heartbeats on an ordered, pipelined connection from the leader to a follower.
//!
//! openraft opens a new *session* for each burst of entries and for each heartbeat. The connection outlives the
//! session: it belongs to the [`ReplicationStream`]. The upper half of a frame's number is the session, and the lower
//! half counts the requests in it. So a late answer to an earlier session is recognised and dropped. A request without
//! entries is held for a moment, to travel with the next entries ([`Held`]). There is no task between openraft and the
//! socket, because each change of threads adds to the latency of a write.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::{FutureExt, MaybeDone, maybe_done};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout};

use super::compaction::Begin;
use super::held::Held;
use super::intake::Intake;
use super::leadership::Contact;
use super::network::unreachable;
use super::types::{LogId, NodeId, TypeConfig};
use super::wire::{APPEND_STREAM, AppendResponse};
use crate::memory;
use crate::peers::frame::{self, FrameReader};
use crate::peers::{PeerReader, PeerStream, PeerWriter, Peers};

/// Requests that may be under way at once: enough to keep a disk busy, and few enough that a conflict wastes little.
const PIPELINE: usize = 64;
/// 32 MiB under way at once: a follower with a slow disk holds all of it in memory. A single request may be longer.
const PIPELINE_BYTES: usize = 32 << 20;
/// A peer that does not answer for this long is dialled again. Far longer than a heartbeat, because a disk may stall
/// for a moment.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// By then, the leader has given up a connection with an unanswered request. The follower does not notice that while it
/// reads nothing.
const GIVEN_UP: Duration = Duration::from_secs(4);
/// A peer that takes no byte of a request for this long is given up as well. TCP may need a while on a link that loses
/// packets, but the engine cannot shorten its log in the meantime.
const STALL: Duration = Duration::from_secs(4);

/// The leader's end of the connection to one peer.
pub(crate) struct ReplicationStream {
    peers: Peers,
    target: NodeId,
    purpose: Purpose,
    connection: Option<Connection>,
    session: u32,
}

/// The purpose of a stream.
#[derive(Debug)]
pub(crate) enum Purpose {
    /// Entries, for a follower whose log reaches at least to this point.
    Entries(Begin),
    /// Requests without entries.
    Heartbeats,
}

struct Connection<R = PeerReader, W = PeerWriter> {
    reader: FrameReader<R>,
    writer: W,
    buffer: BytesMut,
    /// A frame is partly written. If the session is dropped now, the connection is useless.
    torn: bool,
}

impl<R: AsyncRead + Unpin, W> Connection<R, W> {
    fn new((reader, writer): (R, W)) -> Self {
        let reader = FrameReader::new(reader);
        let buffer = BytesMut::new();
        Self { reader, writer, buffer, torn: false }
    }
}

struct Pending {
    number: u64,
    bytes: usize,
    before: Option<LogId>,
    last: Option<LogId>,
    deadline: Instant,
}

struct Session<'s, S, R = PeerReader, W = PeerWriter> {
    connection: &'s mut Option<Connection<R, W>>,
    /// Upper half of its requests' numbers.
    number: u32,
    purpose: &'s Purpose,
    /// Taken from the input, but not sent yet.
    first: Option<AppendEntriesRequest<TypeConfig>>,
    input: Option<S>,
    held: Held,
    pending: VecDeque<Pending>,
    sent: u32,
}

type Appended = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

impl ReplicationStream {
    pub(crate) fn new(peers: Peers, target: NodeId, purpose: Purpose) -> Self {
        Self { peers, target, purpose, connection: None, session: 0 }
    }

    /// Sends the requests of `input`, and yields the answers in order. Ends when all requests are answered, or after
    /// the first error.
    pub(crate) async fn stream<'s, S>(
        &'s mut self,
        mut input: S,
    ) -> Result<BoxStream<'s, Appended>, RPCError<TypeConfig>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let mut first = None;
        if self.connection.as_ref().is_none_or(|connection| connection.torn) {
            self.connection = None;
            // openraft backs off from a dead peer by holding back the first request. Dialling before that would mean
            // dialling without a pause.
            first = input.next().await;
            if first.is_none() {
                return Ok(Box::pin(stream::empty()));
            }
            let opened = self.peers.connect(self.target.0, APPEND_STREAM).await.map_err(unreachable)?;
            self.connection = Some(Connection::new(opened.into_split()));
        }
        self.session = self.session.wrapping_add(1);
        let session = Session { first, ..Session::new(&mut self.connection, self.session, &self.purpose, input) };
        Ok(Box::pin(stream::unfold(Some(session), |session| async move {
            let mut session = session?;
            match session.step().await {
                Ok(None) => None,
                Ok(Some(Ok(matched))) => Some((Ok(Ok(matched)), Some(session))),
                Ok(Some(Err(refused))) => Some((Ok(Err(refused)), None)),
                Err(error) => {
                    *session.connection = None;
                    Some((Err(RPCError::Network(NetworkError::new(&error))), None))
                }
            }
        })))
    }
}

impl<'s, S, R, W> Session<'s, S, R, W>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    fn new(connection: &'s mut Option<Connection<R, W>>, number: u32, purpose: &'s Purpose, input: S) -> Self {
        let held = Held::default();
        let pending = VecDeque::new();
        Self { connection, number, purpose, first: None, input: Some(input), held, pending, sent: 0 }
    }

    /// The next answer; `None` after the last one.
    async fn step(&mut self) -> io::Result<Option<AppendResult<TypeConfig>>> {
        let lost = || io::Error::new(io::ErrorKind::NotConnected, "the stream was given up");
        if let Some(first) = self.first.take() {
            self.send(&first).await?;
        }
        loop {
            let connection = self.connection.as_mut().ok_or_else(lost)?;
            let deadline = self.pending.front().map(|first| first.deadline);
            let bytes: usize = self.pending.iter().map(|pending| pending.bytes).sum();
            let room = self.pending.len() < PIPELINE && bytes < memory::fit(PIPELINE_BYTES);
            if self.input.is_none() && deadline.is_none() {
                return Ok(None);
            }
            let next_request = async {
                match &mut self.input {
                    Some(input) if room => input.next().await,
                    _ => std::future::pending().await,
                }
            };
            tokio::select! {
                // Answers come first. They are not read while a long request is sent, and their deadline may have
                // passed when that is done.
                biased;
                answer = connection.reader.next::<AppendResponse>() => match answer? {
                    Some((number, answer)) => {
                        if let Some(result) = self.answered(number, answer)? {
                            return Ok(Some(result));
                        }
                    }
                    None => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the stream")),
                },
                request = next_request => match request {
                    Some(request) => if let Some(request) = self.held.pass(request, Instant::now()) {
                        self.send(&request).await?;
                    },
                    None => {
                        self.input = None;
                        self.send_held().await?;
                    }
                },
                () = self.held.expired() => self.send_held().await?,
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, format!("no answer for {ANSWER_TIMEOUT:?}")));
                }
            }
        }
    }

    async fn send_held(&mut self) -> io::Result<()> {
        match self.held.take() {
            Some(request) => self.send(&request).await,
            None => Ok(()),
        }
    }

    async fn send(&mut self, request: &AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
        let Some(connection) = self.connection.as_mut() else { return Ok(()) };
        let has = self.pending.front().map_or(request.prev_log_id, |first| first.before);
        // The engine keeps the log that is under way. After this error it shortens the log and sends a snapshot.
        if let Purpose::Entries(begin) = self.purpose
            && !request.entries.is_empty()
            && has.map_or(0, |has| has.index) < begin.load(Ordering::Relaxed)
        {
            return Err(io::Error::other("the peer is too slow: the log that it needs is not kept any longer"));
        }
        let number = u64::from(self.number) << 32 | u64::from(self.sent);
        self.sent = self.sent.wrapping_add(1);
        frame::clear(&mut connection.buffer);
        frame::put(&mut connection.buffer, number, request)?;
        connection.torn = true;
        frame::write(&mut connection.writer, &connection.buffer, STALL).await?;
        connection.torn = false;
        let now = Instant::now();
        let bytes = connection.buffer.len();
        let before = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(before);
        self.pending.push_back(Pending { number, bytes, before, last, deadline: now + ANSWER_TIMEOUT });
        Ok(())
    }

    /// Matches a response with its request. Returns `None` for a response to an earlier session.
    fn answered(&mut self, number: u64, answer: AppendResponse) -> io::Result<Option<AppendResult<TypeConfig>>> {
        let Some(asked) = self.pending.pop_front_if(|first| first.number == number) else { return Ok(None) };
        let partial = matches!(&answer, AppendResponse::PartialSuccess(reached) if *reached != asked.last);
        if partial {
            // The requests behind it in the pipeline cannot match. End the session, so that openraft starts again from
            // there.
            self.input = None;
            self.held.take();
            self.pending.clear();
        }
        match answer.into_result(asked.before, asked.last) {
            Some(result) => Ok(Some(result)),
            None => Err(io::Error::new(io::ErrorKind::InvalidData, "the peer reports a conflict with an empty log")),
        }
    }
}

/// The follower's end: hands the requests to openraft in the order of arrival, and answers in that order, until the
/// peer closes the connection.
pub(crate) async fn serve(intake: &Intake, stream: PeerStream, contact: &Contact) -> io::Result<()> {
    let (reader, mut writer) = stream.into_split();
    let mut reader = FrameReader::new(reader);
    let mut pending = VecDeque::new();
    let mut buffer = BytesMut::new();
    // While this node's disk hangs, the leader reconnects and sends the same entries again, although openraft's queue
    // still holds the first copy. Wait here until the queue is empty, or the copies would fill the memory.
    timeout(GIVEN_UP, intake.raft.with_raft_state(|_| ())).await?.map_err(io::Error::other)?;
    loop {
        let room = pending.is_empty() || (pending.len() < PIPELINE && !intake.takes_one_by_one());
        tokio::select! {
            request = reader.next::<AppendEntriesRequest<TypeConfig>>(), if room => {
                let Some((number, request)) = request? else { return Ok(()) };
                let commit = request.leader_commit.map_or(0, |commit| commit.index);
                let mut append = Box::pin(maybe_done(intake.append(request).map(move |answer| (answer, commit))));
                // The first poll puts the request into openraft's queue: polled here, they enter it in order.
                let _ = append.as_mut().now_or_never();
                pending.push_back((number, append));
            }
            answered = timeout(GIVEN_UP, first(&mut pending)), if !pending.is_empty() => {
                let (number, (answer, commit)) = answered?;
                let answer = answer.map_err(io::Error::other)?;
                if !matches!(answer, AppendResponse::HigherVote(_)) {
                    contact.note_commit(commit);
                    contact.heard();
                }
                buffer.clear();
                frame::put(&mut buffer, number, &answer)?;
                writer.write_all(&buffer).await?;
            }
        }
    }
}

type Waiting<F> = VecDeque<(u64, std::pin::Pin<Box<MaybeDone<F>>>)>;

/// Removes and returns the first pending request, once it is done. Cancel-safe.
async fn first<F: Future>(pending: &mut Waiting<F>) -> (u64, F::Output) {
    loop {
        if let Some((_, append)) = pending.front_mut() {
            append.as_mut().await;
        }
        if let Some((number, mut append)) = pending.pop_front()
            && let Some(output) = append.as_mut().take_output()
        {
            return (number, output);
        }
        if pending.is_empty() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, duplex, split};
    use tokio::time::sleep;

    use super::super::types::{Batch, Entry, Payload, Vote, log_id};
    use super::*;
    use crate::model::Operation;
    use crate::storage::Position;

    fn request(index: u64, bytes: usize) -> AppendEntriesRequest<TypeConfig> {
        let at = |index| log_id(Position { term: 1, index });
        let write = Operation::DeletePrefix("k".repeat(bytes).into()).into();
        let payload = Payload::Normal(Batch::new(7, vec![write]));
        AppendEntriesRequest {
            vote: Vote::new(1, NodeId::default()),
            prev_log_id: Some(at(index - 1)),
            leader_commit: None,
            entries: vec![Entry { log_id: at(index), payload }],
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_during_a_long_request_counts_however_late() {
        // Repeated, because with a random choice between the branches a single round would pass half of the time.
        for _ in 0..20 {
            let (near, far) = duplex(1024);
            let mut connection = Some(Connection::new(split(near)));
            let input = stream::iter([request(1, 10), request(2, 100_000)]).chain(stream::pending());
            let mut session = Session::new(&mut connection, 0, &Purpose::Heartbeats, input);
            let began = Instant::now();
            let peer = async {
                let (mut reader, mut writer) = split(far);
                let mut answer = BytesMut::new();
                frame::put(&mut answer, 0, &AppendResponse::Success).unwrap();
                let mut part = [0; 1024];
                for number in 0.. {
                    sleep(ANSWER_TIMEOUT / 80).await;
                    reader.read_exact(&mut part).await.unwrap();
                    if number == 0 {
                        writer.write_all(&answer).await.unwrap();
                    }
                }
            };
            tokio::select! {
                () = peer => {}
                answer = session.step() => assert!(matches!(answer, Ok(Some(Ok(_)))), "{answer:?}"),
            }
            assert!(began.elapsed() > ANSWER_TIMEOUT, "{:?}: it was sent too fast to tell", began.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn long_requests_under_way_are_bounded() {
        let (near, far) = duplex(PIPELINE_BYTES * 2);
        let mut connection = Some(Connection::new(split(near)));
        let input = stream::iter((1..).map(|index| request(index, PIPELINE_BYTES / 4)));
        let mut session = Session::new(&mut connection, 0, &Purpose::Heartbeats, input);
        timeout(ANSWER_TIMEOUT / 2, session.step()).await.unwrap_err();
        assert_eq!(session.pending.len(), 4, "each is a little longer than a quarter");
        drop(far);
    }
}
