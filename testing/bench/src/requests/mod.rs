//! The workers that write and read single keys, through Muster's three APIs and ZooKeeper's.
//!
//! Every write has a new random value, so nothing compresses. A read counts only if it returns a whole value.

mod grpc;
mod zookeeper;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use muster_api::session::{PARAMETER, Session, Ticket};
use muster_etcd_wire::Method;
use muster_etcd_wire::grpc::encode_frame;
use muster_etcd_wire::messages::{PutRequest, RangeRequest, TxnRequest};
use muster_load::{Connection, Load, Outcome, Parser, Tally, Worker, http};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::machine;

/// The prefix of the keys.
pub(crate) const PREFIX: &str = "bench/";
/// 64 concurrent requests keep a small cluster busy.
pub(crate) const CLIENTS: usize = 64;
const HEADERS: &str = "Host: localhost\r\n";
/// A prime above any number of keys. Multiplying by it shuffles the keys, because sorted writes flatter both engines.
pub(crate) const SHUFFLE: u64 = 2_654_435_761;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Api {
    /// `/kv`.
    Http,
    /// `/d`.
    Ring,
    /// etcd's API.
    Grpc,
    Zookeeper,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Write,
    /// The first write of a key, which only ZooKeeper distinguishes from later ones.
    Create,
    /// A write with a retry session, as the client library sends it. Only `/kv` has sessions.
    SessionWrite,
    /// A read of one copy (etcd: serializable).
    LocalRead,
    /// A read that a majority confirms.
    LinearizableRead,
    /// A write or a linearizable read, at random.
    Mixed,
}

/// Some keys, and the way to reach them.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) api: Api,
    /// The workers are spread over these servers. A single worker uses the first.
    pub(crate) servers: Vec<SocketAddr>,
    pub(crate) keys: u64,
    pub(crate) value_size: usize,
}

impl Target {
    pub(crate) fn workers(&self, operation: Operation, count: usize) -> Vec<KeyWorker> {
        let session = Session::new(rand::random());
        let worker = |server: &SocketAddr| KeyWorker {
            target: self.clone(),
            server: *server,
            operation,
            session: session.clone(),
            connection: None,
            sent: 0,
            request: Vec::new(),
        };
        self.servers.iter().cycle().take(count).map(worker).collect()
    }

    /// Sends a request for every key, until each has succeeded.
    pub(crate) async fn each_once(&self, operation: Operation) -> Tally {
        muster_load::send_each_key_once(self.workers(operation, CLIENTS), self.keys, drop)
            .await
            .expect("the requests succeed")
    }
}

/// The results of a load, and its cost.
pub(crate) struct Measurement {
    pub(crate) tally: Tally,
    /// The processor time of all servers for one request, in milliseconds.
    pub(crate) processor_millis: f64,
}

/// Measures a load on these processes, after a warm-up of a third of the duration. Errors in the warm-up count too.
pub(crate) async fn measure_load(mut load: Load, duration: Duration, pids: &[u32]) -> Measurement {
    sleep(duration / 3).await;
    let warm_up = load.take_tally();
    let before = machine::processor_time(pids);
    sleep(duration).await;
    let began_to_stop = Instant::now();
    let mut tally = load.stop().await;
    // The last requests count, so their time must count too. It matters in a short round with many clients.
    tally.elapsed += began_to_stop.elapsed();
    let used = machine::processor_time(pids) - before;
    for (kind, count) in warm_up.errors {
        *tally.errors.entry(kind).or_default() += count;
    }
    Measurement { processor_millis: used.as_secs_f64() * 1e3 / tally.success_count() as f64, tally }
}

/// The name of the key with this number.
pub(crate) fn key_name(number: u64) -> String {
    format!("{PREFIX}{number:07}")
}

pub(crate) fn random_value(size: usize) -> Bytes {
    let mut value = vec![0; size];
    SmallRng::seed_from_u64(rand::random()).fill_bytes(&mut value);
    value.into()
}

/// Returns a transaction that puts a random value at each of these keys.
pub(crate) fn put_transaction(mut keys: Vec<u64>, value_size: usize) -> TxnRequest {
    // etcd rejects a transaction that writes a key twice.
    keys.sort_unstable();
    keys.dedup();
    let put = |key| PutRequest { key: key_name(key).into(), value: random_value(value_size), ..Default::default() };
    TxnRequest { success: keys.into_iter().map(|key| put(key).into()).collect(), ..Default::default() }
}

/// A worker with its own connection to one server.
pub(crate) struct KeyWorker {
    target: Target,
    server: SocketAddr,
    operation: Operation,
    session: Arc<Session>,
    connection: Option<Connection<TcpStream>>,
    /// The number of requests that the connection has carried.
    sent: u32,
    request: Vec<u8>,
}

impl Worker for KeyWorker {
    async fn send(&mut self, key: u64) -> Outcome {
        let key = key_name(key * SHUFFLE % self.target.keys);
        let is_write = match self.operation {
            Operation::Write | Operation::Create | Operation::SessionWrite => true,
            Operation::LocalRead | Operation::LinearizableRead => false,
            Operation::Mixed => rand::random(),
        };
        let result = if is_write {
            let _ticket = self.encode_write(key);
            self.exchange(0).await.map(Outcome::Written)
        } else {
            self.encode_read(key);
            self.exchange(self.target.value_size).await.map(Outcome::Read)
        };
        if result.is_err() || self.sent == grpc::MAX_CALLS {
            self.connection = None;
            self.sent = 0;
        }
        result.unwrap_or_else(|error| Outcome::Failed(error.to_string()))
    }
}

impl KeyWorker {
    /// A write in a session is settled when its ticket is dropped.
    fn encode_write(&mut self, key: String) -> Option<Ticket> {
        let value = random_value(self.target.value_size);
        let mut ticket = None;
        let path = match (self.target.api, self.operation) {
            (Api::Grpc, _) => {
                let put = PutRequest { key: key.into(), value, ..Default::default() };
                grpc::encode(Method::Put, &encode_frame(&put), self.sent, &mut self.request);
                return None;
            }
            (Api::Zookeeper, operation) => {
                let request = match operation {
                    Operation::Create => zookeeper::Request::Create(&value),
                    _ => zookeeper::Request::Set(&value),
                };
                zookeeper::encode(request, &key, self.sent == 0, &mut self.request);
                return None;
            }
            (Api::Ring, _) => format!("/d/{key}"),
            (Api::Http, Operation::SessionWrite) => {
                let id = ticket.insert(self.session.begin()).id();
                format!("/kv/{key}?{PARAMETER}={id}&timeout=1800ms")
            }
            (Api::Http, _) => format!("/kv/{key}"),
        };
        http::encode_put_request(&mut self.request, path, HEADERS, &value);
        ticket
    }

    fn encode_read(&mut self, key: String) {
        let is_local = self.operation == Operation::LocalRead;
        let path = match self.target.api {
            Api::Grpc => {
                let range = RangeRequest { key: key.into(), serializable: is_local, ..Default::default() };
                return grpc::encode(Method::Range, &encode_frame(&range), self.sent, &mut self.request);
            }
            Api::Zookeeper => {
                assert!(is_local, "ZooKeeper has no linearizable reads");
                return zookeeper::encode(zookeeper::Request::Get, &key, self.sent == 0, &mut self.request);
            }
            Api::Ring if is_local => format!("/d/{key}?consistency=one"),
            Api::Ring => format!("/d/{key}"),
            Api::Http if is_local => format!("/kv/{key}?consistency=local"),
            Api::Http => format!("/kv/{key}?consistency=linearizable"),
        };
        http::encode_get_request(&mut self.request, path, HEADERS);
    }

    /// Sends the encoded request, and returns its latency.
    async fn exchange(&mut self, min_body_length: usize) -> io::Result<Duration> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            None => {
                let stream = TcpStream::connect(self.server).await?;
                stream.set_nodelay(true)?;
                let parse: Parser = match self.target.api {
                    Api::Http | Api::Ring => http::parse_response,
                    Api::Grpc => grpc::parse,
                    Api::Zookeeper => zookeeper::parse,
                };
                self.connection.insert(Connection::new(stream, parse))
            }
        };
        self.sent += 1;
        let began = Instant::now();
        let response = connection.send_request(&self.request).await?;
        match response.status {
            200..300 if response.body_length >= min_body_length => Ok(began.elapsed()),
            200..300 => Err(io::Error::other("the value is missing")),
            status => Err(io::Error::other(format!("status {status}"))),
        }
    }
}
