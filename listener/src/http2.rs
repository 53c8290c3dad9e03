//! HTTP/2, for gRPC. All calls of a connection run in its task, so their responses share system calls.

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use actix_web::web::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use h2::RecvStream;
use h2::server::{Builder, SendResponse};
use http::Request;
use tokio::time::timeout;

use crate::Peer;
use crate::stream::WatchedStream;

/// 256 KiB of a call's requests may wait unread, and 1 MiB of the whole connection's.
const CALL_WINDOW: u32 = 256 << 10;
const CONNECTION_WINDOW: u32 = 1 << 20;
/// 16 KiB of headers.
const LONGEST_HEAD: u32 = 16 << 10;
/// 65,536 calls at a time. Go clients send all their calls and watches over one connection, and wait at this limit.
const MOST_CALLS: u32 = 1 << 16;

/// Answers one call. The future is dropped when the connection ends.
pub type Http2 =
    Arc<dyn Fn(Request<RecvStream>, SendResponse<Bytes>, Rc<Peer>) -> LocalBoxFuture<'static, ()> + Send + Sync>;

/// Serves a connection. After `stopping` it takes no more calls, and ends with the last one.
pub(crate) async fn serve(
    stream: WatchedStream,
    answer: &Http2,
    head: Duration,
    stopping: impl Future<Output = ()>,
) -> Result<(), h2::Error> {
    let (progress, peer) = (Rc::clone(&stream.progress), Rc::clone(&stream.peer));
    let mut builder = Builder::new();
    builder.initial_window_size(CALL_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
    builder.max_header_list_size(LONGEST_HEAD).max_concurrent_streams(MOST_CALLS);
    // A client that gives up its calls resets them all at once. By default h2 takes more than 20 for an attack.
    builder.max_pending_accept_reset_streams(1_024);
    let Ok(connection) = timeout(head, builder.handshake(stream)).await else { return Ok(()) };
    let (mut connection, mut calls) = (connection?, FuturesUnordered::new());
    let mut stopping = std::pin::pin!(stopping.fuse());
    poll_fn(|cx| {
        if progress.is_given_up() {
            return Poll::Ready(Ok(()));
        }
        progress.waits(cx);
        if stopping.poll_unpin(cx).is_ready() {
            connection.graceful_shutdown();
        }
        loop {
            while let Poll::Ready(Some(())) = calls.poll_next_unpin(cx) {}
            progress.set_calls(calls.len());
            let before = calls.len();
            // This also sends what the calls have answered.
            while let Poll::Ready(accepted) = connection.poll_accept(cx) {
                let Some((request, respond)) = accepted.transpose()? else { return Poll::Ready(Ok(())) };
                calls.push(answer(request, respond, Rc::clone(&peer)));
            }
            if calls.len() == before {
                return Poll::Pending;
            }
        }
    })
    .await
}
