//! The HTTP/2 server. All calls of a connection run in one task, so their responses share system calls.

pub(crate) mod authority;
pub(crate) mod bridge;

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use actix_web::web::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream, SendStream};
use http::Request;
use tokio::time::timeout;

use crate::connection::stream::WatchedStream;
use crate::connection::untrusted;
use crate::{Budget, BudgetExceeded, BudgetShare, Ceiling, Limits, Peer};

/// The flow control windows: how many request bytes may wait unread per call and per connection.
const CALL_WINDOW: u32 = 256 << 10;
const CONNECTION_WINDOW: u32 = 1 << 20;
/// The maximum size of a request's headers. It is enough for a URL with a maximum-length key.
const MAX_HEAD: u32 = 64 << 10;
/// The limit on concurrent calls across all connections that are not [trusted](Peer::mark_trusted).
const MAX_UNTRUSTED_CALLS: usize = 1_024;
/// An untrusted connection is closed after this many of its calls were refused.
const MAX_UNTRUSTED_REFUSALS: usize = 4_096;
/// Calls per connection that are exempt from the budgets, so that a client can always log in or check health.
const FREE_CALLS: usize = 4;
/// A plain HTTP request counts as this many gRPC calls, because it may take more memory.
const PLAIN_WEIGHT: usize = 4;
/// The maximum number of bytes read from a connection in one poll. Without a limit, h2 would read everything available
/// before it returns the first call.
const READ_AHEAD: u64 = 64 << 10;
/// How many streams a client may reset before the server has accepted them, beyond which h2 assumes an attack. A
/// legitimate client cannot reach this limit: a call and its reset take at least 25 bytes, and the server accepts
/// pending calls after every [`READ_AHEAD`] bytes.
const MAX_EARLY_RESETS: usize = READ_AHEAD as usize / 8;
/// The measured memory of an idle connection, and of an open call.
const CONNECTION_BYTES: usize = 25 << 10;
const CALL_BYTES: usize = 7 << 10;
/// Responses are sent in pieces of this size, and the stall timeout restarts after each piece.
const SEND_PIECE_BYTES: usize = 64 << 10;
/// How long the denial of a gRPC call waits for the call's first request.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Handles one gRPC call. The future is dropped when the connection ends.
pub type GrpcHandler =
    Arc<dyn Fn(Request<RecvStream>, SendResponse<Bytes>, Rc<Peer>) -> LocalBoxFuture<'static, ()> + Send + Sync>;

/// Limits the connections and the HTTP/2 calls of a server. A call that gets no permit is refused with `REFUSED_STREAM`,
/// which clients retry.
#[derive(Debug, Clone)]
pub struct PortBudgets {
    /// The open connections. It only counts them, because each worker enforces its own limit.
    pub connections: Budget,
    /// The calls of all trusted connections, including watches.
    pub calls: Budget,
    untrusted_calls: Budget,
    /// The large buffers of connections. It only counts them, too.
    pub(crate) buffers: Budget,
}

impl PortBudgets {
    pub(crate) fn new(limits: &Limits, ceiling: &Ceiling) -> Self {
        let connections = limits.workers.unwrap_or(1) * limits.connections_per_worker;
        Self {
            connections: Budget::with_ledger(ceiling, connections, CONNECTION_BYTES),
            calls: Budget::with_ledger(ceiling, limits.calls, CALL_BYTES),
            untrusted_calls: Budget::new(MAX_UNTRUSTED_CALLS),
            buffers: Budget::under(ceiling, limits.buffer_bytes, 1),
        }
    }

    /// Takes a permit for a new call on a connection that already has `open` calls.
    fn try_acquire_call_permit(
        &self,
        peer: &Peer,
        open: usize,
        request: &Request<RecvStream>,
    ) -> Result<Option<BudgetShare>, BudgetExceeded> {
        if open < FREE_CALLS {
            return Ok(None);
        }
        let budget = if peer.is_trusted() { &self.calls } else { &self.untrusted_calls };
        budget.try_acquire(peer.address, if is_grpc(request) { 1 } else { PLAIN_WEIGHT }).map(Some)
    }
}

/// Whether a request is a gRPC call.
pub(crate) fn is_grpc(request: &Request<RecvStream>) -> bool {
    let content_type = request.headers().get(http::header::CONTENT_TYPE);
    request.method() == http::Method::POST
        && content_type.is_some_and(|given| given.as_bytes().starts_with(b"application/grpc"))
}

/// Ends a gRPC call with the status `PermissionDenied`. `reason` must be printable ASCII without a percent sign.
pub(crate) async fn deny_grpc_call(
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    reason: String,
) -> Result<(), h2::Error> {
    // Go's client reports a bare EOF if a stream ends before it has sent its first request.
    let _: Result<_, _> = timeout(FIRST_REQUEST_TIMEOUT, request.into_body().data()).await;
    let head = http::Response::builder().header(http::header::CONTENT_TYPE, "application/grpc");
    let head = head.header("grpc-status", 7).header("grpc-message", reason).body(());
    respond.send_response(head.map_err(|_| Reason::INTERNAL_ERROR)?, true).map(drop)
}

/// Serves a connection. Once `stopping` completes, it accepts no more calls and returns after the last one.
pub(crate) async fn serve_connection<'a>(
    stream: WatchedStream,
    handler: impl Fn(Request<RecvStream>, SendResponse<Bytes>, Rc<Peer>) -> LocalBoxFuture<'a, ()>,
    budgets: &PortBudgets,
    head: Duration,
    stopping: impl Future<Output = ()>,
) -> Result<(), h2::Error> {
    let state = Rc::clone(&stream.state);
    let peer = Rc::clone(&stream.peer);
    let mut builder = Builder::new();
    builder.initial_window_size(CALL_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
    builder.max_header_list_size(MAX_HEAD).max_pending_accept_reset_streams(MAX_EARLY_RESETS);
    // Go clients send all their calls over one connection. Advertise a stream limit below the call budget, so that such
    // a client queues further calls instead of sending calls that the server would refuse.
    builder.max_concurrent_streams((budgets.calls.limit() / 4 * 3) as u32);
    let mut connection = tokio::select! {
        handshake = timeout(head, builder.handshake(stream)) => handshake.map_err(|_| Reason::SETTINGS_TIMEOUT)??,
        () = state.wait_until_evicted() => return Ok(()),
    };
    let mut calls = FuturesUnordered::new();
    let mut untrusted_refusals = 0;
    let mut stopping = std::pin::pin!(stopping.fuse());
    poll_fn(|cx| {
        if state.is_evicted() {
            return Poll::Ready(Ok(()));
        }
        state.register_waker(cx);
        if stopping.poll_unpin(cx).is_ready() {
            connection.graceful_shutdown();
        }
        // Decide how much to read in this poll. Read nothing from an untrusted client that is not reading our
        // responses, because h2 would queue an unbounded number of stream resets for it.
        let may_read = || peer.is_trusted() || !state.is_blocked();
        state.read_allowance.set(if may_read() {
            state.read_limit_for_poll(READ_AHEAD, untrusted::HTTP2_READ_LIMIT)
        } else {
            0
        });
        let mut refused = 0;
        loop {
            // Drive the open calls.
            while let Poll::Ready(Some(())) = calls.poll_next_unpin(cx) {}
            state.set_open_calls(calls.len(), 0);
            let before = calls.len();
            // Accept new calls. This also flushes the responses of the calls above.
            while let Poll::Ready(accepted) = connection.poll_accept(cx) {
                let Some((request, mut respond)) = accepted.transpose()? else { return Poll::Ready(Ok(())) };
                let Ok(permit) = budgets.try_acquire_call_permit(&peer, calls.len(), &request) else {
                    untrusted_refusals += usize::from(!peer.is_trusted());
                    if untrusted_refusals > MAX_UNTRUSTED_REFUSALS {
                        return Poll::Ready(Err(Reason::ENHANCE_YOUR_CALM.into()));
                    }
                    respond.send_reset(Reason::REFUSED_STREAM);
                    refused += 1;
                    continue;
                };
                calls.push(handler(request, respond, Rc::clone(&peer)).map(move |()| drop(permit)));
                if !peer.is_trusted() {
                    // Run this call before accepting more, because its credentials may make the connection trusted.
                    break;
                }
            }
            state.set_open_calls(calls.len(), refused);
            // If a call was accepted, loop again so that it gets its first poll. If reading stopped at the per-poll
            // limit, wake this task again to read the rest.
            if calls.len() == before {
                if state.read_allowance.get() == 0 && may_read() {
                    cx.waker().wake_by_ref();
                }
                return Poll::Pending;
            }
        }
    })
    .await
}

/// Sends bytes no faster than the client reads them. h2 on its own would buffer any amount.
///
/// # Errors
/// If the stream has ended, or if `stalled` completes before the client makes progress, which resets the stream.
pub async fn send_with_backpressure<F: Future<Output = ()>>(
    stream: &mut SendStream<Bytes>,
    mut bytes: Bytes,
    stalled: impl Fn() -> F,
) -> Result<(), h2::Error> {
    while !bytes.is_empty() {
        let piece = bytes.split_to(bytes.len().min(SEND_PIECE_BYTES));
        tokio::select! {
            biased;
            sent = send_piece(stream, piece) => sent?,
            () = async { stalled().await } => {
                // Reset with `INTERNAL_ERROR`, because etcd's client resumes a watch after that code, but not after
                // `CANCEL`.
                stream.send_reset(Reason::INTERNAL_ERROR);
                return Err(Reason::INTERNAL_ERROR.into());
            }
        }
    }
    Ok(())
}

async fn send_piece(stream: &mut SendStream<Bytes>, mut piece: Bytes) -> Result<(), h2::Error> {
    while !piece.is_empty() {
        stream.reserve_capacity(piece.len());
        while stream.capacity() == 0 {
            poll_fn(|cx| stream.poll_capacity(cx)).await.ok_or(Reason::STREAM_CLOSED)??;
        }
        stream.send_data(piece.split_to(stream.capacity().min(piece.len())), false)?;
    }
    Ok(())
}

/// Awaits `next`, but gives up if the client resets the stream first.
///
/// # Errors
/// When the client resets the stream first.
pub async fn await_unless_stream_reset<T>(
    stream: &mut SendStream<Bytes>,
    next: impl Future<Output = T>,
) -> Result<T, h2::Error> {
    tokio::select! {
        biased;
        reason = poll_fn(|cx| stream.poll_reset(cx)) => Err(reason?.into()),
        next = next => Ok(next),
    }
}
