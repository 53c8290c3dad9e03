//! Endless responses, such as Server-Sent Events.
//!
//! This module takes long-lived responses away from actix, which keeps 20 KiB for each connection and does not notice
//! when a client disconnects. To avoid both problems, actix sends only the response headers. The connection's task then
//! drops actix's dispatcher, and writes the body to the socket itself. In HTTP/2, the `http2::bridge` module sends the
//! body instead.

use std::cell::Cell;
use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use actix_web::body::{BodySize, MessageBody};
use actix_web::http::Version;
use actix_web::web::Bytes;
use actix_web::{HttpRequest, HttpResponse, HttpResponseBuilder};
use futures_util::StreamExt;
use futures_util::stream::{self, LocalBoxStream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::connection::tls::{self, Socket};
use crate::{MessageParts, ResponseBudget};

/// The body of an endless response.
pub(crate) struct EndlessBody {
    pub(crate) messages: LocalBoxStream<'static, MessageParts>,
    /// The memory budget that `messages` are charged to. It also determines how long the client may leave them unread.
    pub(crate) outgoing: ResponseBudget,
}

thread_local! {
    /// Passes an endless body from actix to the connection's task. The body stores itself here when actix first polls
    /// it, and the task takes it out within the same poll, so no other connection can see it.
    static STARTED_BODY: Cell<Option<EndlessBody>> = const { Cell::new(None) };
    /// How many more endless responses this worker accepts.
    static FREE_STREAM_PERMITS: Cell<usize> = const { Cell::new(0) };
}

/// This worker has too many endless responses. The client may try again later, or on another server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooManyStreams;

/// Builds a response that sends messages until the client disconnects. Call it from a handler. Messages must not be
/// empty.
///
/// In HTTP/1.1, each message is sent as one chunk, for two reasons: clients of etcd's JSON gateway parse each chunk as
/// one message, and Python's `requests` delays an unchunked body until its buffer is full.
///
/// # Errors
/// If endless responses already take three quarters of the worker's connections. The rest is reserved for other
/// requests.
pub fn build_endless_response(
    request: &HttpRequest,
    mut head: HttpResponseBuilder,
    outgoing: &ResponseBudget,
    messages: LocalBoxStream<'static, MessageParts>,
) -> Result<HttpResponse, TooManyStreams> {
    let outgoing = outgoing.clone();
    if request.version() == Version::HTTP_2 {
        head.extensions_mut().insert(EndlessBody { messages, outgoing });
        return Ok(head.body(Body(None)));
    }
    let messages = crate::GuardedStream::new(messages, StreamPermit::try_acquire()?);
    let has_chunks = request.version() == Version::HTTP_11;
    let messages = if has_chunks {
        messages.chain(stream::iter([MessageParts::new()])).map(frame_as_chunk).boxed_local()
    } else {
        messages.boxed_local()
    };
    let mut response = head.force_close().body(Body(Some(EndlessBody { messages, outgoing })));
    response.head_mut().no_chunking(!has_chunks);
    Ok(response)
}

fn frame_as_chunk(mut message: MessageParts) -> MessageParts {
    let length: usize = message.iter().map(Bytes::len).sum();
    message.insert(0, format!("{length:x}\r\n").into());
    message.push(Bytes::from_static(b"\r\n"));
    message
}

/// Limits this worker's endless responses to three quarters of `connections`, its connection limit. If the worker
/// serves several sockets, the largest limit applies.
pub(crate) fn set_endless_response_limit(connections: usize) {
    FREE_STREAM_PERMITS.set(FREE_STREAM_PERMITS.get().max(connections - connections / 4));
}

/// Takes the endless body that actix has just started to send on this thread, if there is one.
pub(crate) fn take_started_endless_body() -> Option<EndlessBody> {
    STARTED_BODY.take()
}

/// Writes a body until it ends or the client disconnects.
pub(crate) async fn write_endless_body(
    mut stream: Socket,
    EndlessBody { mut messages, outgoing }: EndlessBody,
) -> io::Result<()> {
    loop {
        let message = tokio::select! {
            message = messages.next() => match message {
                Some(message) => message,
                None => return stream.shutdown().await,
            },
            // The client has no reason to send anything more, so a completed read means that the connection has ended.
            _ = stream.read_u8() => return Ok(()),
        };
        let mut slices: Vec<_> = message.iter().map(|part| IoSlice::new(part)).collect();
        let mut left = &mut slices[..];
        while !left.is_empty() {
            let write = async {
                let written = stream.write_vectored(left).await?;
                stream.flush().await.map(|()| written)
            };
            let written = tokio::select! {
                biased;
                written = write => written?,
                () = outgoing.wait_for_stall_timeout() => return tls::underlying_tcp_stream(&stream).set_zero_linger(),
            };
            IoSlice::advance_slices(&mut left, written);
        }
    }
}

/// Counts one endless response against this worker's limit ([`FREE_STREAM_PERMITS`]) until it is dropped.
struct StreamPermit;

impl StreamPermit {
    fn try_acquire() -> Result<Self, TooManyStreams> {
        let left = FREE_STREAM_PERMITS.get().checked_sub(1).ok_or(TooManyStreams)?;
        FREE_STREAM_PERMITS.set(left);
        Ok(Self)
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        FREE_STREAM_PERMITS.set(FREE_STREAM_PERMITS.get() + 1);
    }
}

struct Body(Option<EndlessBody>);

impl MessageBody for Body {
    type Error = Infallible;

    fn size(&self) -> BodySize {
        BodySize::Stream
    }

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Bytes, Infallible>>> {
        if let Some(endless) = self.0.take() {
            STARTED_BODY.set(Some(endless));
        }
        Poll::Pending
    }
}
