//! A client's connection, which tells the watch how the client gets on.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use crate::Peer;
use crate::authority::Renamer;
use crate::idle::Progress;
use crate::strangers;
use crate::tls::Socket;

/// The stream that actix or h2 reads and writes.
#[derive(Debug)]
pub(crate) struct WatchedStream {
    /// `None` only while it is dropped.
    stream: Option<Socket>,
    /// The first bytes, which were read to tell the protocol.
    first: Vec<u8>,
    /// Only for HTTP/2.
    renamer: Option<Renamer>,
    has_written: bool,
    pub(crate) peer: Rc<Peer>,
    pub(crate) progress: Rc<Progress>,
}

impl WatchedStream {
    pub(crate) fn new(stream: Socket, peer: Peer, progress: Rc<Progress>) -> Self {
        let peer = Rc::clone(progress.peer.get_or_init(|| Rc::new(peer)));
        Self { stream: Some(stream), first: Vec::new(), renamer: None, has_written: false, peer, progress }
    }

    /// Whether the client begins with the preface of HTTP/2.
    pub(crate) async fn is_http2(&mut self) -> io::Result<bool> {
        let mut first = [0; 3];
        self.read_exact(&mut first).await?;
        self.first = first.into();
        // The preface has 24 bytes.
        self.renamer = (&first == b"PRI").then(|| Renamer::after(24 - first.len()));
        Ok(self.renamer.is_some())
    }

    /// Reports the result of a write to `progress`.
    fn note(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.has_written = true;
        match written {
            Poll::Ready(Ok(length @ 1..)) => {
                self.progress.charge(length as u64 * strangers::BYTE);
                self.progress.wrote();
            }
            Poll::Ready(Ok(0) | Err(_)) => {}
            Poll::Pending => self.progress.blocked(),
        }
        written
    }

    fn stream(&mut self) -> io::Result<Pin<&mut Socket>> {
        self.stream.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl Drop for WatchedStream {
    fn drop(&mut self) {
        if let Some(stream) = self.stream.take() {
            self.progress.release(stream);
        }
    }
}

impl AsyncRead for WatchedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.first.is_empty() {
            let length = self.first.len().min(into.remaining());
            into.put_slice(self.first.drain(..length).as_slice());
            return Poll::Ready(Ok(()));
        }
        let allowance = usize::try_from(self.progress.allowance.get()).unwrap_or(usize::MAX);
        if allowance == 0 {
            // `http1` or `http2::serve` wakes the task.
            return Poll::Pending;
        }
        let before = into.filled().len();
        let read = if allowance < into.remaining() {
            let mut part = ReadBuf::new(into.initialize_unfilled_to(allowance));
            let read = self.stream()?.poll_read(cx, &mut part);
            let length = part.filled().len();
            into.advance(length);
            read
        } else {
            self.stream()?.poll_read(cx, into)
        };
        let read = match read {
            // Many clients close without ending TLS first. HTTP notices by itself if a request is cut short.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            read => read,
        };
        let bytes = &mut into.filled_mut()[before..];
        let is_trusted = self.peer.is_trusted();
        let header_cost = match &mut self.renamer {
            Some(renamer) => renamer.rename(bytes),
            None if is_trusted => 0,
            None => strangers::cost_of_http1_heads(bytes),
        };
        self.progress.charge(header_cost + bytes.len() as u64 * strangers::BYTE);
        self.progress.read(bytes.len());
        if read.is_ready() && into.filled().len() == before && into.remaining() > 0 {
            self.progress.has_left.send_replace(true);
        }
        read
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = self.stream()?.poll_write(cx, bytes);
        self.note(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = match slices {
            // `send` costs less than `writev`.
            [only] => self.stream()?.poll_write(cx, only),
            _ => self.stream()?.poll_write_vectored(cx, slices),
        };
        self.note(written)
    }

    /// Lets h2 write the head and the data of a long frame together. h2 asks once at its start, and again for each write.
    /// The first answer must be false, or each response above 256 bytes would get a system call of its own.
    fn is_write_vectored(&self) -> bool {
        self.has_written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // TLS has a buffer of its own.
        let flushed = self.stream()?.poll_flush(cx);
        self.progress.flushed(flushed.is_ready());
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(cx)
    }
}
