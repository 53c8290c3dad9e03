//! Responses without an end, such as Server-Sent Events.
//!
//! actix keeps 20 KiB for each connection, and does not notice a client that leaves. So it sends only the head of such a
//! response. Then it is dropped, and a small loop writes the body to the socket.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use actix_web::body::{BodySize, MessageBody};
use actix_web::web::Bytes;
use actix_web::{HttpResponse, HttpResponseBuilder};
use futures_util::StreamExt;
use futures_util::stream::{self, LocalBoxStream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::tls::{self, Socket};

/// Ten minutes: a client that has not read for so long is closed. Until then it costs one piece of the body.
const STALL: Duration = Duration::from_secs(600);

/// The pieces of a body.
pub(crate) type Pieces = LocalBoxStream<'static, Bytes>;

thread_local! {
    /// actix has just polled this body. Its connection takes it from here before the thread does anything else.
    static BEGUN: Cell<Option<Pieces>> = const { Cell::new(None) };
    /// How many more such responses this worker takes.
    static ROOM: Cell<usize> = const { Cell::new(0) };
}

/// This worker has too many endless responses. The client may try again later, or on another server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooManyStreams;

/// A response whose body ends with the connection. Call it in a handler.
///
/// # Errors
/// When such responses take three quarters of the worker's connections. The rest is for other requests.
pub fn endless(mut head: HttpResponseBuilder, pieces: Pieces) -> Result<HttpResponse, TooManyStreams> {
    ROOM.set(ROOM.get().checked_sub(1).ok_or(TooManyStreams)?);
    let place = Place;
    let pieces = pieces.inspect(move |_| _ = &place).boxed_local();
    let mut response = head.force_close().body(Body(Some(pieces)));
    response.head_mut().no_chunking(true);
    Ok(response)
}

/// Like [`endless`], with each piece as one chunk. Clients of etcd's JSON gateway read chunk by chunk.
pub fn endless_chunks(head: HttpResponseBuilder, pieces: Pieces) -> Result<HttpResponse, TooManyStreams> {
    let chunk = |piece: Bytes| [format!("{:x}\r\n", piece.len()).as_bytes(), &piece, b"\r\n"].concat().into();
    let mut response = endless(head, pieces.chain(stream::iter([Bytes::new()])).map(chunk).boxed_local())?;
    response.head_mut().no_chunking(false);
    Ok(response)
}

/// Sets the room of this worker, which serves up to so many connections.
pub(crate) fn make_room(connections: usize) {
    ROOM.set(connections - connections / 4);
}

/// The body that actix has polled last, if it is an endless one.
pub(crate) fn begun() -> Option<Pieces> {
    BEGUN.take()
}

/// Writes a body until it ends or the client leaves.
pub(crate) async fn send(mut stream: Socket, mut pieces: Pieces) -> io::Result<()> {
    loop {
        let mut piece = tokio::select! {
            piece = pieces.next() => match piece {
                Some(piece) => piece,
                None => return stream.shutdown().await,
            },
            // The client has nothing more to say, so this is the end of its connection.
            _ = stream.read_u8() => return Ok(()),
        };
        while !piece.is_empty() {
            let write = async { stream.write_buf(&mut piece).await.and(stream.flush().await) };
            let Ok(written) = timeout(STALL, write).await else { return tls::tcp(&stream).set_zero_linger() };
            written?;
        }
    }
}

/// A share of [`ROOM`].
struct Place;

impl Drop for Place {
    fn drop(&mut self) {
        ROOM.set(ROOM.get() + 1);
    }
}

struct Body(Option<Pieces>);

impl MessageBody for Body {
    type Error = Infallible;

    fn size(&self) -> BodySize {
        BodySize::Stream
    }

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Bytes, Infallible>>> {
        if let Some(pieces) = self.0.take() {
            BEGUN.set(Some(pieces));
        }
        Poll::Pending
    }
}
