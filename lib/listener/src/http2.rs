//! HTTP/2. All calls of a connection run in its task, so their responses share system calls.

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

use crate::stream::WatchedStream;
use crate::{Budget, NoRoom, Peer, Share, strangers};

/// 256 KiB of a call's requests may wait unread, and 1 MiB of the whole connection's.
const CALL_WINDOW: u32 = 256 << 10;
const CONNECTION_WINDOW: u32 = 1 << 20;
/// 64 KiB of headers hold a URL with the longest key.
const MAX_HEAD: u32 = 64 << 10;
/// The budget of open calls, including watches.
const MAX_CALLS: usize = 1 << 16;
/// The budget of open calls on connections that are not [trusted](Peer::trust).
const MAX_UNTRUSTED_CALLS: usize = 1_024;
/// A connection without credentials is closed if it keeps sending calls that are refused.
const MAX_STRANGER_REFUSALS: usize = 4_096;
/// Each connection may have four calls outside of the budgets. So it can always log in or check the server's health.
const FREE_CALLS: usize = 4;
/// A request for actix counts as four calls of gRPC, because it may take more memory.
const PLAIN_WEIGHT: usize = 4;
/// h2 would read all that has arrived before it hands over the first call. It may read only 64 KiB at a time.
const READ_AHEAD: u64 = 64 << 10;
/// A call and its reset take at least 25 bytes. So h2 never takes the resets within [`READ_AHEAD`] for an attack.
const MAX_EARLY_RESETS: usize = READ_AHEAD as usize / 8;
/// A client makes progress whenever it has read 64 KiB of a response.
const PROGRESS: usize = 64 << 10;

/// Answers one call of gRPC. The future is dropped when the connection ends.
pub type Grpc =
    Arc<dyn Fn(Request<RecvStream>, SendResponse<Bytes>, Rc<Peer>) -> LocalBoxFuture<'static, ()> + Send + Sync>;

/// The open calls of all connections. A call without a place is refused with `REFUSED_STREAM`, which clients retry.
#[derive(Debug, Clone)]
pub(crate) struct CallBudgets {
    trusted: Budget,
    untrusted: Budget,
}

impl CallBudgets {
    pub(crate) fn new() -> Self {
        Self { trusted: Budget::new(MAX_CALLS), untrusted: Budget::new(MAX_UNTRUSTED_CALLS) }
    }

    /// A place for a call on a connection that has so many `open` ones.
    fn take(&self, peer: &Peer, open: usize, request: &Request<RecvStream>) -> Result<Option<Share>, NoRoom> {
        if open < FREE_CALLS {
            return Ok(None);
        }
        let budget = if peer.is_trusted() { &self.trusted } else { &self.untrusted };
        budget.take(peer.address, if is_grpc(request) { 1 } else { PLAIN_WEIGHT }).map(Some)
    }
}

/// Whether a request is a call of gRPC.
pub(crate) fn is_grpc(request: &Request<RecvStream>) -> bool {
    let content_type = request.headers().get(http::header::CONTENT_TYPE);
    request.method() == http::Method::POST
        && content_type.is_some_and(|given| given.as_bytes().starts_with(b"application/grpc"))
}

/// Serves a connection. After `stopping` it takes no more calls, and ends with the last one.
pub(crate) async fn serve<'a>(
    stream: WatchedStream,
    answer: impl Fn(Request<RecvStream>, SendResponse<Bytes>, Rc<Peer>) -> LocalBoxFuture<'a, ()>,
    places: &CallBudgets,
    head: Duration,
    stopping: impl Future<Output = ()>,
) -> Result<(), h2::Error> {
    let progress = Rc::clone(&stream.progress);
    let peer = Rc::clone(&stream.peer);
    let mut builder = Builder::new();
    builder.initial_window_size(CALL_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
    builder.max_header_list_size(MAX_HEAD).max_pending_accept_reset_streams(MAX_EARLY_RESETS);
    // Go clients send all their calls over one connection. They wait at this limit, before the budget refuses them.
    builder.max_concurrent_streams((MAX_CALLS / 4 * 3) as u32);
    let mut connection = tokio::select! {
        shaken = timeout(head, builder.handshake(stream)) => shaken.map_err(|_| Reason::SETTINGS_TIMEOUT)??,
        () = progress.given_up() => return Ok(()),
    };
    let mut calls = FuturesUnordered::new();
    let mut stranger_refusals = 0;
    let mut stopping = std::pin::pin!(stopping.fuse());
    poll_fn(|cx| {
        if progress.is_given_up() {
            return Poll::Ready(Ok(()));
        }
        progress.waits(cx);
        if stopping.poll_unpin(cx).is_ready() {
            connection.graceful_shutdown();
        }
        // h2 would queue any number of refusals for a client that does not read them.
        let may_read = || peer.is_trusted() || !progress.is_stuck();
        progress.allowance.set(if may_read() { progress.read_limit(READ_AHEAD, strangers::HTTP2_READ) } else { 0 });
        loop {
            while let Poll::Ready(Some(())) = calls.poll_next_unpin(cx) {}
            progress.set_calls(calls.len());
            let before = calls.len();
            // This also sends what the calls have answered.
            while let Poll::Ready(accepted) = connection.poll_accept(cx) {
                let Some((request, mut respond)) = accepted.transpose()? else { return Poll::Ready(Ok(())) };
                let Ok(place) = places.take(&peer, calls.len(), &request) else {
                    stranger_refusals += usize::from(!peer.is_trusted());
                    if stranger_refusals > MAX_STRANGER_REFUSALS {
                        return Poll::Ready(Err(Reason::ENHANCE_YOUR_CALM.into()));
                    }
                    respond.send_reset(Reason::REFUSED_STREAM);
                    continue;
                };
                calls.push(answer(request, respond, Rc::clone(&peer)).map(move |()| drop(place)));
                if !peer.is_trusted() {
                    // This call runs first, because it may have credentials.
                    break;
                }
            }
            if calls.len() == before {
                if progress.allowance.get() == 0 && may_read() {
                    cx.waker().wake_by_ref();
                }
                return Poll::Pending;
            }
        }
    })
    .await
}

/// Sends bytes as fast as the client reads them. h2 by itself would queue any amount.
///
/// # Errors
/// When the stream has ended, or the client makes no progress until `stalled` returns. The stream is reset then.
pub async fn send<F: Future<Output = ()>>(
    stream: &mut SendStream<Bytes>,
    mut bytes: Bytes,
    stalled: impl Fn() -> F,
) -> Result<(), h2::Error> {
    while !bytes.is_empty() {
        let piece = bytes.split_to(bytes.len().min(PROGRESS));
        tokio::select! {
            biased;
            sent = send_piece(stream, piece) => sent?,
            () = async { stalled().await } => {
                // etcd's client resumes a watch after this code, but not after `CANCEL`.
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

/// Waits for the `next` thing to send.
///
/// # Errors
/// When the client resets the stream first.
pub async fn unless_reset<T>(stream: &mut SendStream<Bytes>, next: impl Future<Output = T>) -> Result<T, h2::Error> {
    tokio::select! {
        biased;
        reason = poll_fn(|cx| stream.poll_reset(cx)) => Err(reason?.into()),
        next = next => Ok(next),
    }
}
