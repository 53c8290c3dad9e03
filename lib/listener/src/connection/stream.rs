//! A wrapper around a client's socket that reports reads and writes to the idle monitor.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::idle::ConnectionState;
use super::tls::Socket;
use super::untrusted;
use crate::Peer;
use crate::http2::authority::AuthorityRenamer;

/// The stream that actix or h2 reads and writes.
#[derive(Debug)]
pub(crate) struct WatchedStream {
    /// The socket. It is `None` only during `drop`, which hands it to `state`.
    stream: Option<Socket>,
    /// The bytes that were read ahead to detect the HTTP version. The next read returns them first.
    first: Vec<u8>,
    /// Rewrites the `:authority` header in incoming bytes. It is set only for HTTP/2 connections.
    renamer: Option<AuthorityRenamer>,
    has_written: bool,
    pub(crate) peer: Rc<Peer>,
    pub(crate) state: Rc<ConnectionState>,
}

impl WatchedStream {
    pub(crate) fn new(stream: Socket, peer: Peer, state: Rc<ConnectionState>) -> Self {
        let peer = Rc::clone(state.peer.get_or_init(|| Rc::new(peer)));
        Self { stream: Some(stream), first: Vec::new(), renamer: None, has_written: false, peer, state }
    }

    /// Reads the first bytes of the connection, and returns whether they start the HTTP/2 preface.
    pub(crate) async fn detect_http2(&mut self) -> io::Result<bool> {
        let mut first = [0; 3];
        self.read_exact(&mut first).await?;
        self.first = first.into();
        // `PRI` starts the 24-byte HTTP/2 preface. The first frame follows the rest of the preface.
        self.renamer = (&first == b"PRI").then(|| AuthorityRenamer::with_first_frame_at(24 - first.len()));
        Ok(self.renamer.is_some())
    }

    /// Reports the result of a write to `state`.
    fn record_write_result(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.has_written = true;
        match written {
            Poll::Ready(Ok(length @ 1..)) => {
                self.state.charge_if_untrusted(length as u64 * untrusted::BYTE_COST);
                self.state.record_write();
            }
            Poll::Ready(Ok(0) | Err(_)) => {}
            Poll::Pending => self.state.record_blocked_write(),
        }
        written
    }

    fn pinned_socket(&mut self) -> io::Result<Pin<&mut Socket>> {
        self.stream.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl Drop for WatchedStream {
    fn drop(&mut self) {
        if let Some(stream) = self.stream.take() {
            self.state.take_over_or_close_socket(stream);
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
        let read_allowance = usize::try_from(self.state.read_allowance.get()).unwrap_or(usize::MAX);
        if read_allowance == 0 {
            // The read limit for this poll is used up. No waker is needed here, because `serve_http1` or
            // `http2::serve_connection` wakes the task again.
            return Poll::Pending;
        }
        let before = into.filled().len();
        let read = if read_allowance < into.remaining() {
            let mut part = ReadBuf::new(into.initialize_unfilled_to(read_allowance));
            let read = self.pinned_socket()?.poll_read(cx, &mut part);
            let length = part.filled().len();
            into.advance(length);
            read
        } else {
            self.pinned_socket()?.poll_read(cx, into)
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
            None => untrusted::estimate_http1_header_memory(bytes),
        };
        self.state.charge_if_untrusted(header_cost + bytes.len() as u64 * untrusted::BYTE_COST);
        self.state.record_read(bytes.len());
        if read.is_ready() && into.filled().len() == before && into.remaining() > 0 {
            self.state.disconnected.send_replace(true);
        }
        read
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = self.pinned_socket()?.poll_write(cx, bytes);
        self.record_write_result(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = match slices {
            // Write a single slice without vectoring, because the `send` system call is cheaper than `writev`.
            [only] => self.pinned_socket()?.poll_write(cx, only),
            _ => self.pinned_socket()?.poll_write_vectored(cx, slices),
        };
        self.record_write_result(written)
    }

    /// Returns false until the first write, and true afterwards. h2 calls this method once at startup, and if it got
    /// true, it would stop batching responses over 256 bytes, so each would need its own system call. Later calls
    /// return true, so that h2 sends a large frame's header and data in one system call.
    fn is_write_vectored(&self) -> bool {
        self.has_written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A flush can block too, because TLS buffers outgoing data, so report the result to `state`.
        let flushed = self.pinned_socket()?.poll_flush(cx);
        self.state.record_flush(flushed.is_ready());
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.pinned_socket()?.poll_shutdown(cx)
    }
}
