//! A wrapper around a client's socket that reports reads and writes to the idle monitor.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::idle::Progress;
use super::tls::Socket;
use super::untrusted;
use crate::Peer;
use crate::http2::authority::Renamer;

/// The stream that actix or h2 reads and writes.
#[derive(Debug)]
pub(crate) struct WatchedStream {
    /// The socket. It is `None` only during `drop`, which hands it to `progress`.
    stream: Option<Socket>,
    /// The first bytes, which were read to detect the protocol.
    first: Vec<u8>,
    /// Rewrites the `:authority` header in incoming bytes. It is set only for HTTP/2 connections.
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

    /// Whether the client starts with the HTTP/2 preface.
    pub(crate) async fn is_http2(&mut self) -> io::Result<bool> {
        let mut first = [0; 3];
        self.read_exact(&mut first).await?;
        self.first = first.into();
        // `PRI` starts the 24-byte HTTP/2 preface. The first frame follows the rest of the preface.
        self.renamer = (&first == b"PRI").then(|| Renamer::after(24 - first.len()));
        Ok(self.renamer.is_some())
    }

    /// Reports the result of a write to `progress`.
    fn record_write_result(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.has_written = true;
        match written {
            Poll::Ready(Ok(length @ 1..)) => {
                self.progress.charge(length as u64 * untrusted::BYTE);
                self.progress.record_write();
            }
            Poll::Ready(Ok(0) | Err(_)) => {}
            Poll::Pending => self.progress.record_blocked_write(),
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
            self.progress.take_over_or_close_socket(stream);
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
            // The read limit for this poll is used up. No waker is needed here, because `serve_http1` or `http2::serve`
            // wakes the task again.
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
            // Many clients disconnect without a TLS close_notify. The HTTP layer detects a truncated request anyway.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            read => read,
        };
        let bytes = &mut into.filled_mut()[before..];
        let is_trusted = self.peer.is_trusted();
        let header_cost = match &mut self.renamer {
            Some(renamer) => renamer.rename_authority(bytes),
            None if is_trusted => 0,
            None => untrusted::cost_of_http1_heads(bytes),
        };
        self.progress.charge(header_cost + bytes.len() as u64 * untrusted::BYTE);
        self.progress.record_read(bytes.len());
        if read.is_ready() && into.filled().len() == before && into.remaining() > 0 {
            self.progress.disconnected.send_replace(true);
        }
        read
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = self.stream()?.poll_write(cx, bytes);
        self.record_write_result(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = match slices {
            // Write a single slice without vectoring, because the `send` system call is cheaper than `writev`.
            [only] => self.stream()?.poll_write(cx, only),
            _ => self.stream()?.poll_write_vectored(cx, slices),
        };
        self.record_write_result(written)
    }

    /// Lets h2 write the head and data of a large frame together. h2 calls this once at startup and again for each
    /// write. The first call must return false, or every response over 256 bytes would get its own system call.
    fn is_write_vectored(&self) -> bool {
        self.has_written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A flush can block too, because TLS buffers outgoing data, so report the result to `progress`.
        let flushed = self.stream()?.poll_flush(cx);
        self.progress.record_flush(flushed.is_ready());
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(cx)
    }
}
