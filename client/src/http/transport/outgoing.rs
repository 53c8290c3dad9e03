//! A request body that reports the progress of its upload.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::watch;

/// A body is sent in pieces of this size. The buffers of a connection are about as small, so that it takes the next
/// piece only when the link moves.
pub(super) const PIECE: usize = 16 << 10;

#[derive(Debug)]
pub(super) struct OutgoingBody {
    rest: Bytes,
    unsent: watch::Sender<usize>,
}

impl OutgoingBody {
    /// Also returns the number of bytes that the connection has not yet taken.
    pub(super) fn new(bytes: Bytes) -> (Self, watch::Receiver<usize>) {
        let (unsent, receiver) = watch::channel(bytes.len());
        (Self { rest: bytes, unsent }, receiver)
    }
}

impl Body for OutgoingBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let length = self.rest.len().min(PIECE);
        let piece = self.rest.split_to(length);
        self.unsent.send_replace(self.rest.len());
        Poll::Ready((length > 0).then(|| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64)
    }
}
