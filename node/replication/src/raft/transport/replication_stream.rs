//! The replication stream: entries and heartbeats on an ordered, pipelined connection from the leader to a follower.
//!
//! openraft opens a new *session* for each burst of entries and for each heartbeat. The connection belongs to the
//! [`ReplicationStream`] and outlives the sessions. The upper half of a frame's number identifies the session, and the
//! lower half counts its requests, so a late response to an earlier session is recognized and dropped. A request
//! without entries is delayed briefly ([`CommitDelay`]). There is no task between openraft and the socket, because each
//! thread switch adds to the latency of a write.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::{FutureExt, MaybeDone, maybe_done};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use muster_store::memory;
use openraft::errors::{NetworkError, RPCError};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::commit_delay::CommitDelay;
use super::compaction::MinLogIndex;
use super::first_snapshot::FirstSnapshots;
use super::intake::{AppendHandler, LeaderGuard};
use super::network::to_unreachable_error;
use crate::peers::frame::{self, FrameReader};
use crate::peers::{PeerReader, PeerStream, PeerWriter, Peers};
use crate::raft::types::{LogId, NodeId, TypeConfig, Vote, vote_to_adopt};
use crate::raft::view::leadership::LeaderContact;
use crate::raft::wire::{APPEND_STREAM, AppendFrame, AppendResponse};

/// The maximum number of append requests in flight. It is high enough to keep the follower's disk busy, and low enough
/// that little is resent after a log conflict.
const MAX_IN_FLIGHT_REQUESTS: usize = 64;
/// The leader reconnects if a peer does not respond for this long. This is far longer than a heartbeat, because a disk
/// may stall briefly.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a follower sends a keepalive while a request is still arriving. Without keepalives, a request that needs
/// longer than [`RESPONSE_TIMEOUT`] to cross a slow link would be cut off and resent forever.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(250);
/// The frame number of a keepalive. It matches no request, so the leader ignores the frame's body.
const KEEPALIVE_NUMBER: u64 = u64::MAX;
/// If the follower cannot respond for this long, it closes the connection, because the leader has given up on it by
/// then. The follower needs its own timeout, because it cannot see the connection close while it isn't reading.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(4);
/// The leader reconnects if a socket write makes no progress for this long. The value is a compromise: TCP may need a
/// while on a lossy link, but openraft cannot purge its log while the write is pending.
const STALL_TIMEOUT: Duration = Duration::from_secs(4);

/// The leader's end of the connection to one peer.
pub(crate) struct ReplicationStream {
    peers: Peers,
    target: NodeId,
    purpose: StreamPurpose,
    run_id: u64,
    connection: Option<Connection>,
    session: u32,
    /// Is taken at the first attempt. After a failed transfer, openraft's binary search for a match gets many more
    /// conflicts from the empty log, and each would repeat the transfer.
    first_snapshots: Option<Arc<FirstSnapshots>>,
}

/// Whether a stream carries log entries or heartbeats.
#[derive(Debug)]
pub(crate) enum StreamPurpose {
    /// Replicates log entries. Sending fails if the follower's log ends before the given index, so that it gets a
    /// snapshot instead.
    Entries(MinLogIndex),
    /// Sends heartbeats, which are append requests without entries.
    Heartbeats,
}

struct Connection<R = PeerReader, W = PeerWriter> {
    reader: FrameReader<R>,
    writer: W,
    buffer: BytesMut,
    /// Whether a frame is partly written. If the session is dropped in this state, the connection cannot be reused.
    has_partial_frame: bool,
}

impl<R: AsyncRead + Unpin, W> Connection<R, W> {
    fn new((reader, writer): (R, W)) -> Self {
        let reader = FrameReader::new(reader);
        let buffer = BytesMut::new();
        Self { reader, writer, buffer, has_partial_frame: false }
    }
}

struct InFlightAppend {
    number: u64,
    bytes: usize,
    vote: Vote,
    before: Option<LogId>,
    last: Option<LogId>,
    sent_at: Instant,
}

struct Session<'s, S, R = PeerReader, W = PeerWriter> {
    connection: &'s mut Option<Connection<R, W>>,
    /// The session's id, which forms the upper 32 bits of the frame number of each of its requests.
    number: u32,
    purpose: &'s StreamPurpose,
    run_id: u64,
    /// A request that was already taken from `input`, but has not been sent yet.
    first: Option<AppendEntriesRequest<TypeConfig>>,
    input: Option<S>,
    commit_delay: CommitDelay,
    pending: VecDeque<InFlightAppend>,
    sent: u32,
    /// When the latest response or keepalive arrived.
    last_contact: Instant,
    /// The vote of a request that the follower has refused because its log is empty.
    refused_by_empty_log: Option<Vote>,
}

type AppendOutcome = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

impl ReplicationStream {
    pub(crate) fn new(
        peers: Peers,
        target: NodeId,
        purpose: StreamPurpose,
        run_id: u64,
        first_snapshots: Option<Arc<FirstSnapshots>>,
    ) -> Self {
        Self { peers, target, purpose, run_id, connection: None, session: 0, first_snapshots }
    }

    /// Sends the requests from `input`, and yields the responses in order. The stream ends after the last response or
    /// the first error.
    pub(crate) async fn send_append_requests<'s, S>(
        &'s mut self,
        mut input: S,
    ) -> Result<BoxStream<'s, AppendOutcome>, RPCError<TypeConfig>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let mut first = None;
        if self.connection.as_ref().is_none_or(|connection| connection.has_partial_frame) {
            self.connection = None;
            // openraft implements its backoff by withholding the first request. Wait for that request before dialing,
            // or we would dial a dead peer in a tight loop.
            first = input.next().await;
            if first.is_none() {
                return Ok(Box::pin(stream::empty()));
            }
            let opened = self.peers.connect(self.target.0, APPEND_STREAM).await.map_err(|error| {
                self.peers.links.record_failed_call(self.target.0, APPEND_STREAM);
                to_unreachable_error(error)
            })?;
            self.connection = Some(Connection::new(opened.into_split()));
        }
        self.session = self.session.wrapping_add(1);
        let session =
            Session { first, ..Session::new(&mut self.connection, self.session, self.run_id, &self.purpose, input) };
        let target = self.target;
        Ok(Box::pin(stream::unfold(Some((session, &mut self.first_snapshots)), move |state| async move {
            let (mut session, first_snapshots) = state?;
            match session.next_response().await {
                Ok(None) => None,
                Ok(Some(Ok(matched))) => Some((Ok(Ok(matched)), Some((session, first_snapshots)))),
                Ok(Some(Err(refused))) => {
                    // The box keeps the future of each request small.
                    if let Some(vote) = session.refused_by_empty_log
                        && let Some(first_snapshots) = first_snapshots.take()
                        && Box::pin(first_snapshots.try_send(target, vote)).await
                    {
                        let outdated = io::Error::other("the follower has installed a snapshot since it responded");
                        return Some((Err(RPCError::Network(NetworkError::new(&outdated))), None));
                    }
                    Some((Ok(Err(refused)), None))
                }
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
    fn new(
        connection: &'s mut Option<Connection<R, W>>,
        number: u32,
        run_id: u64,
        purpose: &'s StreamPurpose,
        input: S,
    ) -> Self {
        let commit_delay = CommitDelay::default();
        let pending = VecDeque::new();
        Self {
            connection,
            number,
            purpose,
            run_id,
            first: None,
            input: Some(input),
            commit_delay,
            pending,
            sent: 0,
            last_contact: Instant::now(),
            refused_by_empty_log: None,
        }
    }

    /// Sends requests until the next response arrives, and returns that response. Returns `None` after the last
    /// response.
    async fn next_response(&mut self) -> io::Result<Option<AppendResult<TypeConfig>>> {
        let lost = || io::Error::new(io::ErrorKind::NotConnected, "the stream was closed");
        if let Some(first) = self.first.take() {
            self.send_request(&first).await?;
        }
        loop {
            let connection = self.connection.as_mut().ok_or_else(lost)?;
            let deadline = self.pending.front().map(|first| first.sent_at.max(self.last_contact) + RESPONSE_TIMEOUT);
            let bytes: usize = self.pending.iter().map(|pending| pending.bytes).sum();
            let has_capacity = self.pending.len() < MAX_IN_FLIGHT_REQUESTS && bytes < memory::REPLICATION.bytes();
            if self.input.is_none() && deadline.is_none() {
                return Ok(None);
            }
            let next_request = async {
                match &mut self.input {
                    Some(input) if has_capacity => input.next().await,
                    _ => std::future::pending().await,
                }
            };
            tokio::select! {
                // Check for responses first. Responses are not read while a large request is being sent, so a response
                // may be waiting in the socket even though its deadline has passed.
                biased;
                response = connection.reader.next_frame::<AppendResponse>() => match response? {
                    Some((number, response)) => {
                        if let Some(result) = self.handle_response(number, response)? {
                            return Ok(Some(result));
                        }
                    }
                    None => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the stream")),
                },
                request = next_request => match request {
                    Some(request) => if let Some(request) = self.commit_delay.delay_if_no_entries(request, Instant::now()) {
                        self.send_request(&request).await?;
                    },
                    None => {
                        self.input = None;
                        self.send_delayed_request().await?;
                    }
                },
                () = self.commit_delay.wait_until_due() => self.send_delayed_request().await?,
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    let why = format!("no response for {RESPONSE_TIMEOUT:?}");
                    return Err(io::Error::new(io::ErrorKind::TimedOut, why));
                }
            }
        }
    }

    async fn send_delayed_request(&mut self) -> io::Result<()> {
        match self.commit_delay.take_delayed() {
            Some(request) => self.send_request(&request).await,
            None => Ok(()),
        }
    }

    async fn send_request(&mut self, request: &AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
        let Some(connection) = self.connection.as_mut() else { return Ok(()) };
        let has = self.pending.front().map_or(request.prev_log_id, |first| first.before);
        // Fail the request if the follower needs entries that compaction wants to purge. openraft does not purge
        // entries while they are being sent. After this error, it can purge them and send the follower a snapshot
        // instead. A request without entries fails too, because that is all that a corrupt log yields.
        if let StreamPurpose::Entries(min_log_index) = self.purpose
            && has.map_or(0, |has| has.index) < min_log_index.load(Ordering::Relaxed)
        {
            return Err(io::Error::other("the peer is too slow: the entries that it needs are no longer retained"));
        }
        let number = u64::from(self.number) << 32 | u64::from(self.sent);
        self.sent = self.sent.wrapping_add(1);
        frame::clear_frame_buffer(&mut connection.buffer);
        frame::encode_frame(&mut connection.buffer, number, &AppendFrame { request, run_id: self.run_id })?;
        connection.has_partial_frame = true;
        frame::write_with_stall_timeout(&mut connection.writer, &connection.buffer, STALL_TIMEOUT).await?;
        connection.has_partial_frame = false;
        let bytes = connection.buffer.len();
        let before = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(before);
        let vote = request.vote;
        self.pending.push_back(InFlightAppend { number, bytes, vote, before, last, sent_at: Instant::now() });
        Ok(())
    }

    /// Matches a response with its request. Returns `None` for a keepalive, or a response to an earlier session.
    fn handle_response(
        &mut self,
        number: u64,
        mut response: AppendResponse,
    ) -> io::Result<Option<AppendResult<TypeConfig>>> {
        self.last_contact = Instant::now();
        let Some(asked) = self.pending.pop_front_if(|first| first.number == number) else { return Ok(None) };
        let partial = matches!(&response, AppendResponse::PartialSuccess(reached) if *reached != asked.last);
        if partial {
            // The follower stored only some of the entries, so it will reject the requests that were pipelined after
            // this one. End the session, so that openraft resumes from the last entry that the follower has.
            self.input = None;
            self.commit_delay.take_delayed();
            self.pending.clear();
        }
        if response == AppendResponse::Conflict(None) {
            self.refused_by_empty_log = Some(asked.vote);
        }
        if let AppendResponse::HigherVote(vote) = &mut response {
            *vote = vote_to_adopt(asked.vote, *vote);
        }
        match response.into_append_result(asked.before, asked.last) {
            Some(result) => Ok(Some(result)),
            None => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the follower reported a log conflict for an append request that has no previous entry",
            )),
        }
    }
}

/// Serves the follower's end of the stream until the peer closes it. Passes the requests to openraft in the order of
/// arrival, and responds in the same order. Fails as soon as `guard` refuses a request.
pub(crate) async fn serve_append_stream(
    intake: &AppendHandler,
    stream: PeerStream,
    contact: &LeaderContact,
    guard: &impl LeaderGuard,
) -> io::Result<()> {
    let (reader, mut writer) = stream.into_split();
    let mut reader = FrameReader::new(reader);
    let mut pending = VecDeque::new();
    let mut buffer = BytesMut::new();
    // Before reading any request, wait until openraft has worked off its queue. While this node's disk hangs, the
    // leader keeps reconnecting and resending entries that are still in that queue, and the copies would fill the
    // memory.
    timeout(FOLLOWER_TIMEOUT, intake.raft.with_raft_state(|_| ())).await?.map_err(io::Error::other)?;
    let mut bytes_at_last_keepalive = 0;
    loop {
        // Between two requests, the stream needs no timer.
        if pending.is_empty() && reader.buffered_bytes() == 0 && !reader.fill_buffer().await? {
            return Ok(());
        }
        let has_capacity =
            pending.is_empty() || (pending.len() < MAX_IN_FLIGHT_REQUESTS && !intake.must_append_serially());
        tokio::select! {
            biased;
            done = timeout(FOLLOWER_TIMEOUT, pop_first_when_done(&mut pending)), if !pending.is_empty() => {
                let (number, (response, commit)): (_, (Result<AppendResponse, _>, u64)) = done?;
                let response = response.map_err(io::Error::other)?;
                if !matches!(response, AppendResponse::HigherVote(_)) {
                    contact.record_commit_index(commit);
                    contact.record_contact();
                }
                buffer.clear();
                frame::encode_frame(&mut buffer, number, &response)?;
                writer.write_all(&buffer).await?;
            }
            request = reader.next_frame::<AppendFrame<AppendEntriesRequest<TypeConfig>>>(), if has_capacity => {
                let Some((number, AppendFrame { request, run_id })) = request? else { return Ok(()) };
                guard.check_append(&request, run_id).await?;
                bytes_at_last_keepalive = 0;
                let commit = request.leader_commit.map_or(0, |commit| commit.index);
                let mut append =
                    Box::pin(maybe_done(intake.handle_append_entries(request).map(move |response| (response, commit))));
                // The first poll enqueues the request in openraft. Polling here preserves the order.
                let _ = append.as_mut().now_or_never();
                pending.push_back((number, append));
            }
            // No keepalives are sent while an append is pending, because they would hide a disk that hangs.
            () = sleep(KEEPALIVE_INTERVAL), if pending.is_empty() => {
                if reader.buffered_bytes() > bytes_at_last_keepalive {
                    bytes_at_last_keepalive = reader.buffered_bytes();
                    buffer.clear();
                    frame::encode_frame(&mut buffer, KEEPALIVE_NUMBER, &AppendResponse::PartialSuccess(None))?;
                    writer.write_all(&buffer).await?;
                }
            }
        }
    }
}

type PendingAppends<F> = VecDeque<(u64, std::pin::Pin<Box<MaybeDone<F>>>)>;

/// Removes and returns the first pending request, once it is done. Cancel-safe.
async fn pop_first_when_done<F: Future>(pending: &mut PendingAppends<F>) -> (u64, F::Output) {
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
    use muster_store::model::{Operation, Position};
    use tokio::io::{AsyncReadExt, duplex, split};

    use super::*;
    use crate::raft::types::{Batch, Entry, Payload, Vote, to_raft_log_id};

    fn request(index: u64, bytes: usize) -> AppendEntriesRequest<TypeConfig> {
        let at = |index| to_raft_log_id(Position { term: 1, index });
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
            let mut session = Session::new(&mut connection, 0, 7, &StreamPurpose::Heartbeats, input);
            let began = Instant::now();
            let peer = async {
                let (mut reader, mut writer) = split(far);
                let mut response = BytesMut::new();
                frame::encode_frame(&mut response, 0, &AppendResponse::Success).unwrap();
                let mut part = [0; 1024];
                for number in 0..=u64::MAX {
                    sleep(RESPONSE_TIMEOUT / 80).await;
                    reader.read_exact(&mut part).await.unwrap();
                    if number == 0 {
                        writer.write_all(&response).await.unwrap();
                    }
                }
            };
            tokio::select! {
                () = peer => {}
                response = session.next_response() => assert!(matches!(response, Ok(Some(Ok(_)))), "{response:?}"),
            }
            assert!(began.elapsed() > RESPONSE_TIMEOUT, "{:?}: it was sent too fast to tell", began.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn keepalives_postpone_the_timeout_but_acknowledge_nothing() {
        let (near, mut far) = duplex(1024);
        let mut connection = Some(Connection::new(split(near)));
        let mut session =
            Session::new(&mut connection, 0, 7, &StreamPurpose::Heartbeats, stream::iter([request(1, 10)]));
        let began = Instant::now();
        let peer = async {
            let mut keepalive = BytesMut::new();
            frame::encode_frame(&mut keepalive, KEEPALIVE_NUMBER, &AppendResponse::Success).unwrap();
            for _ in 0..20 {
                sleep(RESPONSE_TIMEOUT / 2).await;
                far.write_all(&keepalive).await.unwrap();
            }
        };
        let leader = async {
            assert_eq!(session.next_response().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
            assert_eq!(began.elapsed(), RESPONSE_TIMEOUT * 11);
        };
        tokio::join!(peer, leader);
    }

    #[tokio::test(start_paused = true)]
    async fn long_requests_under_way_are_bounded() {
        let (near, far) = duplex(memory::REPLICATION.bytes() * 2);
        let mut connection = Some(Connection::new(split(near)));
        let input = stream::iter((1..).map(|index| request(index, memory::REPLICATION.bytes() / 4)));
        let mut session = Session::new(&mut connection, 0, 7, &StreamPurpose::Heartbeats, input);
        timeout(RESPONSE_TIMEOUT / 2, session.next_response()).await.unwrap_err();
        assert_eq!(session.pending.len(), 4, "each is a little longer than a quarter");
        drop(far);
    }
}
