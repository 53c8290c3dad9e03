//! A client of the load generator. It sends a request, waits for the response and sends the next request.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, mem};

use muster_api::session::Session;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use uuid::Uuid;

use super::answer::{self, Answer};
use super::requests::{Operation, Request, key_of};
use super::{Job, Requests, Tally, grpc};

/// 10 ms before a lane reconnects, so that it does not flood a server that refuses connections.
const RECONNECT: Duration = Duration::from_millis(10);
/// 4 KiB: a response with a value of 1 KiB takes less than 2 KiB.
const BUFFER: usize = 4096;

/// 300 bytes of a response: an error fits in.
const SHOWN: usize = 300;

/// Selects the key of the next request.
#[derive(Debug, Clone)]
pub(super) enum Draw {
    /// A random key.
    Any,
    /// The same after a pause of this average length, until the flag is set.
    Paced(Duration, Arc<AtomicBool>),
    /// The next key that no lane has used yet, until none is left.
    EachOnce(Arc<AtomicU64>),
}

/// A client with a connection to one server, or to all servers in turn.
#[derive(Debug)]
pub(super) struct Lane {
    connections: Vec<Connection>,
    requests: Vec<Requests>,
    /// Numbers the client library's writes. All lanes share it, as the clones of a client do.
    session: Arc<Session>,
    random: SmallRng,
    /// One for each kind of request. All lanes of a thread share them, so the lock is always free.
    tallies: Arc<Mutex<Vec<Tally>>>,
}

#[derive(Debug)]
struct Connection {
    to: SocketAddr,
    stream: TcpStream,
    buffer: Vec<u8>,
    /// The length of the last response, which is still at the start of the buffer.
    answered: usize,
    /// The number of requests so far.
    sent: u32,
}

impl Lane {
    /// Connects the lane with this number.
    pub(super) async fn connect(
        job: &Job,
        number: usize,
        session: Arc<Session>,
        tallies: Arc<Mutex<Vec<Tally>>>,
    ) -> io::Result<Self> {
        let turns = if job.lanes < job.targets.len() { job.targets.len() } else { 1 };
        let mut connections = Vec::with_capacity(turns);
        for turn in 0..turns {
            connections.push(Connection::open(job.targets[(number + turn) % job.targets.len()]).await?);
        }
        // A new seed for each lane and job, so that no two writes have the same value.
        let random = SmallRng::seed_from_u64(Uuid::new_v4().as_u64_pair().1);
        Ok(Self { connections, requests: job.requests.clone(), session, random, tallies })
    }

    /// Sends requests until `end`. Counts successes only if the request was sent after `begin`.
    pub(super) async fn run(mut self, begin: Instant, end: Instant, draw: Draw) {
        let mut value = Vec::new();
        let mut bytes = Vec::new();
        for turn in (0..self.connections.len()).cycle() {
            if let Draw::Paced(pause, stop) = &draw {
                // With equal pauses, all lanes would send at once.
                tokio::time::sleep(pause.mul_f64(self.random.random_range(0.0..2.0))).await;
                if stop.load(Ordering::Relaxed) {
                    break;
                }
            }
            let kind = self.random.random_range(0..self.requests.len());
            let requests = self.requests[kind];
            let key = match &draw {
                Draw::Any | Draw::Paced(..) => self.random.random_range(0..requests.keys),
                Draw::EachOnce(next) => next.fetch_add(1, Ordering::Relaxed),
            };
            if key >= requests.keys {
                break;
            }
            value.resize(requests.sent(), 0);
            self.random.fill_bytes(&mut value);
            let ticket = (requests.operation == Operation::ClientWrite).then(|| self.session.begin());
            let id = ticket.as_ref().map(|ticket| ticket.id());
            let request = (requests.build)(requests.operation, &key_of(key), &value, id);
            let sent = Instant::now();
            if sent >= end {
                break;
            }
            let connection = &mut self.connections[turn];
            let result = connection.exchange(&request, &mut bytes).await;
            let latency = sent.elapsed();
            let to = connection.to;
            let failure = match &result {
                Ok(answer) if (200..300).contains(&answer.status) && answer.body >= requests.least_body() => None,
                Ok(answer) => Some(format!("{to}: status {}, {}", answer.status, connection.body(answer))),
                Err(error) => Some(format!("{to}: {error}")),
            };
            {
                let tally = &mut self.tallies.lock().expect("no lane panics")[kind];
                match (failure, sent.checked_duration_since(begin)) {
                    (Some(what), sent) => {
                        tally.failed(format!("{what} after {:.1} s", sent.unwrap_or_default().as_secs_f64()));
                    }
                    (None, Some(sent)) => tally.answered(sent, latency),
                    (None, None) => {}
                }
            }
            if result.is_err() {
                tokio::time::sleep(RECONNECT).await;
                if let Ok(fresh) = Connection::open(to).await {
                    *connection = fresh;
                }
            }
        }
    }
}

impl Connection {
    async fn open(to: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect(to).await?;
        stream.set_nodelay(true)?;
        Ok(Self { to, stream, buffer: Vec::with_capacity(BUFFER), answered: 0, sent: 0 })
    }

    /// The beginning of the last response's body, for messages.
    fn body(&self, answer: &Answer) -> String {
        let body = self.buffer.iter().skip(answer.length - answer.body).take(SHOWN).copied().collect::<Vec<u8>>();
        format!("{} bytes: {}", answer.body, String::from_utf8_lossy(&body))
    }

    async fn exchange(&mut self, request: &Request, bytes: &mut Vec<u8>) -> io::Result<Answer> {
        let is_http = matches!(request, Request::Http { .. });
        let parse = if is_http { answer::parse } else { grpc::parse };
        self.buffer.drain(..mem::take(&mut self.answered));
        request.encode(self.sent, bytes);
        self.sent += 1;
        self.stream.write_all(bytes).await?;
        loop {
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection"));
            }
            if let Some(answer) = parse(&self.buffer).map_err(io::Error::other)? {
                if is_http && answer.length != self.buffer.len() {
                    return Err(io::Error::other("the server sent more than one response"));
                }
                self.answered = answer.length;
                return Ok(answer);
            }
        }
    }
}
