//! A client's connection, which tells the watch how the client gets on.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::watch::Progress;

/// The stream that actix reads and writes.
#[derive(Debug)]
pub(crate) struct WatchedStream {
    /// `None` only while it is dropped.
    stream: Option<TcpStream>,
    pub(crate) progress: Rc<Progress>,
}

impl WatchedStream {
    pub(crate) fn new(stream: TcpStream, progress: Rc<Progress>) -> Self {
        Self { stream: Some(stream), progress }
    }

    fn stream(&mut self) -> io::Result<Pin<&mut TcpStream>> {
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
        let before = into.filled().len();
        let read = self.stream()?.poll_read(cx, into);
        self.progress.read(into.filled().len() - before);
        if read.is_ready() && into.filled().len() == before && into.remaining() > 0 {
            self.progress.has_left.send_replace(true);
        }
        read
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = self.stream()?.poll_write(cx, bytes);
        match written {
            Poll::Ready(Ok(1..)) => self.progress.wrote(),
            Poll::Ready(Ok(0) | Err(_)) => {}
            Poll::Pending => self.progress.blocked(),
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(cx)
    }
}
