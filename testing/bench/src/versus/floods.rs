//! What one client's flood does to a quiet client. Both use etcd's JSON API.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_e2e::etcd::prefix;
use muster_etcd_wire::json::Json;
use muster_etcd_wire::messages::{Lease, LeaseGrantRequest, PutRequest, RangeRequest};
use muster_load::{Connection, Load, Outcome, Response, Tally, Worker, http};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::sleep;

use super::{Figure, Results, Sample, Store, Unit, compare_new_stores};
use crate::options::Options;
use crate::report::{Section, count};
use crate::requests::{PREFIX, key_name, put_transaction, random_value};

const QUIET_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const QUIET_PAUSE: Duration = Duration::from_millis(25);
const LEASE_SECONDS: i64 = 5;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const TXN_PUTS: u64 = 128;

/// Encoded requests, which the connections of a flood share.
type Requests = Arc<[Vec<u8>]>;

pub(crate) async fn measure(options: &Options) -> Section {
    let keys = options.keys(51_200);
    let rounds = options.rounds(3);
    let duration = options.duration(9);
    let put = |key, size| {
        encode("kv/put", &PutRequest { key: key_name(key).into(), value: random_value(size), ..Default::default() })
    };
    let txn = |number: u64| {
        encode("kv/txn", &put_transaction(Vec::from_iter(number * TXN_PUTS..(number + 1) * TXN_PUTS), 256))
    };
    let transactions: Requests = (0..keys.div_ceil(TXN_PUTS)).map(txn).collect();
    let listing = encode("kv/range", &RangeRequest { keys_only: true, ..prefix(PREFIX) });
    let floods: [(&str, usize, Requests); 4] = [
        ("small puts", 1_024, (0..keys).map(|key| put(key, 256)).collect()),
        ("transactions", 256, transactions.clone()),
        ("large puts", 32, (0..32).map(|key| put(key, 700_000)).collect()),
        ("listings", 64, vec![listing].into()),
    ];

    let mut results = Results::default();
    for (title, connections, requests) in floods.iter().filter(|(title, ..)| options.selects(title)) {
        let round = async |store: &Store| -> Vec<Figure> {
            let leader = store.addresses().await[0];
            let writers = Flooder::many(8, leader, &transactions);
            muster_load::send_each_key_once(writers, transactions.len() as u64, drop).await.expect("the puts succeed");
            store.wait_until_idle().await;
            let usual = run_quiet_client(leader, duration / 4).await.latency_quantile_ms(0.5);

            let mut load = Load::start(Flooder::many(*connections, leader, requests), requests.len() as u64);
            sleep(duration / 4).await;
            load.take_tally();
            let quiet = run_quiet_client(leader, duration).await;
            let flood = load.take_tally();
            let slowdown = |quantile| Sample::of(quiet.latency_quantile_ms(quantile) / usual);
            let rate = Sample { errors: flood.errors.clone(), ..Sample::of(flood.successes_per_second()) };
            vec![
                (format!("{title}: the quiet client's p90"), Unit::Milliseconds, Sample::latency(&quiet, 0.9)),
                (format!("{title}: that p90, relative"), Unit::Factor, slowdown(0.9)),
                (format!("{title}: its slowest request, relative"), Unit::Factor, slowdown(1.0)),
                (format!("{title}: the flood"), Unit::PerSecond, rate),
            ]
        };
        results.append(compare_new_stores(options, 3, rounds, round).await);
    }

    let mut section = Section::new("One client floods the leader");
    section.note(format!(
        "Three nodes hold {} keys. One address floods the leader through etcd's JSON API: with puts of 256 bytes on \
         1,024 connections, transactions of 128 such puts on 256, puts of 700 kB on 32, or listings of all keys on 64. \
         A quiet client at another address uses the leader. It alternates a put and a linearizable read, with pauses \
         of 25 ms, and keeps a lease of 5 s. Relative times are multiples of its median without a flood. Rounds: \
         {rounds} of {duration:?}.",
        count(keys)
    ));
    results.report(&mut section);
    section
}

/// Runs the quiet client on a runtime of its own, so that it does not wait for the load generator. Its puts fail if it
/// loses its lease.
pub(super) async fn run_quiet_client(server: SocketAddr, duration: Duration) -> Tally {
    let run = async move {
        let began = Instant::now();
        let id = i64::from(rand::random::<u32>()) + 1;
        let put = PutRequest { key: "quiet".into(), value: random_value(100), lease: id, ..Default::default() };
        let get = RangeRequest { key: "quiet".into(), ..Default::default() };
        let requests = [encode("kv/put", &put), encode("kv/range", &get)];
        let mut client = JsonClient { from: QUIET_ADDRESS, server, connection: None };
        let mut tally = Tally::default();
        tally.record(client.send(&encode("lease/grant", &LeaseGrantRequest { id, ttl: LEASE_SECONDS })).await);
        let mut renewed = began;
        while began.elapsed() < duration {
            for request in &requests {
                if renewed.elapsed() >= RENEWAL_INTERVAL {
                    renewed = Instant::now();
                    tally.record(client.send(&encode("lease/keepalive", &Lease { id })).await);
                }
                sleep(QUIET_PAUSE).await;
                tally.record(client.send(request).await);
            }
        }
        tally
    };
    let thread = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(run);
    tokio::task::spawn_blocking(thread).await.unwrap()
}

/// One connection of a flood. Its requests are encoded in advance.
struct Flooder {
    client: JsonClient,
    requests: Requests,
}

impl Flooder {
    fn many(connections: usize, server: SocketAddr, requests: &Requests) -> Vec<Self> {
        let client = || JsonClient { from: Ipv4Addr::LOCALHOST, server, connection: None };
        (0..connections).map(|_| Self { client: client(), requests: requests.clone() }).collect()
    }
}

impl Worker for Flooder {
    async fn send(&mut self, key: u64) -> Outcome {
        self.client.send(&self.requests[key as usize]).await
    }
}

struct JsonClient {
    from: Ipv4Addr,
    server: SocketAddr,
    connection: Option<Connection<TcpStream>>,
}

impl JsonClient {
    async fn send(&mut self, request: &[u8]) -> Outcome {
        let began = Instant::now();
        match self.try_send(request).await {
            Ok(200) => Outcome::Written(began.elapsed()),
            Ok(status) => Outcome::Failed(format!("status {status}")),
            Err(error) => Outcome::Failed(error.to_string()),
        }
    }

    async fn try_send(&mut self, request: &[u8]) -> io::Result<u16> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                let socket = TcpSocket::new_v4()?;
                socket.bind((self.from, 0).into())?;
                socket.set_nodelay(true)?;
                Connection::new(socket.connect(self.server).await?, parse_response)
            }
        };
        let status = connection.send_request(request).await?.status;
        self.connection = Some(connection);
        Ok(status)
    }
}

fn encode(call: &str, message: &impl Json) -> Vec<u8> {
    let body = message.to_json();
    let head = format!("POST /v3/{call} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", body.len());
    [head.into_bytes(), body].concat()
}

/// Also accepts a chunked response, whose JSON cannot contain the last chunk's bytes.
fn parse_response(bytes: &[u8]) -> io::Result<Option<Response>> {
    match http::parse_response(bytes) {
        Err(_) if bytes.starts_with(b"HTTP/1.1 200") => {
            let response = Response { status: 200, length: bytes.len(), body_length: 0 };
            Ok(bytes.ends_with(b"\r\n0\r\n\r\n").then_some(response))
        }
        parsed => parsed,
    }
}
