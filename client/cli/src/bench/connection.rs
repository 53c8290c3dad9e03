//! One HTTP/1.1 connection that spends as little processor time as possible on each request.
//!
//! The client library needs several times as much, so a benchmark with it would measure the library. This connection
//! supports only what a Muster node needs: requests that are written out beforehand, and answers with a
//! `Content-Length`.

use std::io;
use std::time::Duration;

use muster_client::http::Credentials;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::socket::{self, Socket};

/// 64 KiB: the head of an answer is a few hundred bytes.
const MAX_HEAD: usize = 64 << 10;
/// The same as in the client library.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// 10 s: longer than a node waits for a leader.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection without a request under way.
pub(super) struct Connection {
    stream: Box<dyn Socket>,
    buffer: Vec<u8>,
}

/// The parts of an answer that the benchmark needs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Answer {
    pub(super) status: u16,
    /// The body, if the status is an error.
    pub(super) error: Vec<u8>,
}

impl Connection {
    pub(super) async fn open(url: &str, credentials: &Credentials) -> io::Result<Self> {
        let stream = timeout(CONNECT_TIMEOUT, socket::open(url, credentials, "http/1.1")).await??;
        Ok(Self { stream, buffer: Vec::with_capacity(4096) })
    }

    /// Sends a request and reads its whole answer. After an error, the connection must not be used again.
    pub(super) async fn exchange(&mut self, request: &[u8]) -> io::Result<Answer> {
        timeout(ANSWER_TIMEOUT, self.exchange_unbounded(request)).await?
    }

    async fn exchange_unbounded(&mut self, request: &[u8]) -> io::Result<Answer> {
        self.stream.write_all(request).await?;
        self.stream.flush().await?;
        self.buffer.clear();
        let head = loop {
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if let Some(head) = Head::parse(&self.buffer)? {
                break head;
            }
            if self.buffer.len() > MAX_HEAD {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the answer has no end of its head"));
            }
        };
        let end = head.length.saturating_add(head.body);
        while self.buffer.len() < end {
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let error = if head.status < 400 { Vec::new() } else { self.buffer[head.length..end].to_vec() };
        Ok(Answer { status: head.status, error })
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Head {
    status: u16,
    /// Where the body begins.
    length: usize,
    /// How long the body is.
    body: usize,
}

impl Head {
    /// Returns `None` until the head is complete.
    fn parse(bytes: &[u8]) -> io::Result<Option<Self>> {
        let Some(length) = bytes.windows(4).position(|four| four == b"\r\n\r\n").map(|at| at + 4) else {
            return Ok(None);
        };
        let odd = |what: &'static str| io::Error::new(io::ErrorKind::InvalidData, what);
        let status = bytes.get(9..12).and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
        let status =
            status.filter(|_| bytes.starts_with(b"HTTP/1.1 ")).ok_or_else(|| odd("the answer is not HTTP/1.1"))?;
        let name = b"content-length:";
        let line = bytes[..length]
            .split(|byte| *byte == b'\n')
            .find(|line| line.get(..name.len()).is_some_and(|start| start.eq_ignore_ascii_case(name)));
        let value = line.and_then(|line| std::str::from_utf8(&line[name.len()..]).ok()?.trim().parse().ok());
        match (value, status) {
            (Some(body), _) => Ok(Some(Self { status, length, body })),
            (None, 204 | 304) => Ok(Some(Self { status, length, body: 0 })),
            (None, _) => Err(odd("the answer has no Content-Length")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_is_read_once_it_is_complete() {
        let whole = b"HTTP/1.1 201 Created\r\nX: y\r\ncontent-LENGTH: 12\r\n\r\nbody";
        assert_eq!(Head::parse(whole).unwrap(), Some(Head { status: 201, length: whole.len() - 4, body: 12 }));
        for cut in 0..whole.len() - 4 {
            assert_eq!(Head::parse(&whole[..cut]).unwrap(), None, "{cut}");
        }
    }

    #[test]
    fn what_is_no_answer_of_a_node_is_an_error() {
        for odd in ["SSH-2.0\r\n\r\n", "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", "HTTP/1.1 2xx\r\n\r\n"]
        {
            assert!(Head::parse(odd.as_bytes()).is_err(), "{odd}");
        }
    }
}
