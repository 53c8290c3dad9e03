//! A connection that spends as little CPU time as possible on each request.
//!
//! A client library needs several times as much CPU time, so a benchmark built on a client library would measure the
//! library instead of the server.

use std::time::Duration;
use std::{io, mem};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// How long to wait for a response. This is longer than a node waits for a leader.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The parts of a response that a benchmark needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Response {
    /// The HTTP status.
    pub status: u16,
    /// The length of the whole response.
    pub length: usize,
    /// The length of the response's body in bytes.
    pub body_length: usize,
}

/// Parses the first response in a buffer. Returns `None` while it is incomplete.
pub type Parser = fn(&[u8]) -> io::Result<Option<Response>>;

/// A connection that carries one request at a time.
#[derive(Debug)]
pub struct Connection<S> {
    stream: S,
    parse: Parser,
    buffer: Vec<u8>,
    /// The length of the last response, which is still at the start of the buffer.
    consumed: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Wraps an open stream.
    pub fn new(stream: S, parse: Parser) -> Self {
        Self { stream, parse, buffer: Vec::with_capacity(4096), consumed: 0 }
    }

    /// Sends an encoded request and reads its whole response.
    ///
    /// # Errors
    /// When the stream breaks, or the response is late or malformed. Do not use the connection again after that.
    pub async fn send_request(&mut self, request: &[u8]) -> io::Result<Response> {
        timeout(RESPONSE_TIMEOUT, self.send_request_without_timeout(request)).await?
    }

    /// The body of the last response, if the protocol is HTTP/1.1.
    pub fn body(&self, response: Response) -> &[u8] {
        &self.buffer[response.length - response.body_length..response.length]
    }

    async fn send_request_without_timeout(&mut self, request: &[u8]) -> io::Result<Response> {
        self.buffer.drain(..mem::take(&mut self.consumed));
        self.stream.write_all(request).await?;
        self.stream.flush().await?;
        loop {
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if let Some(response) = (self.parse)(&self.buffer)? {
                self.consumed = response.length;
                return Ok(response);
            }
        }
    }
}
