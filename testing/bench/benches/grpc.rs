//! Compares Muster with etcd over gRPC: three nodes each, the same client, in alternating rounds.
//!
//! ```sh
//! cargo build --release --workspace --bins                  # the nodes; or set MUSTER_BIN_DIR
//! cargo bench -p muster-e2e --bench grpc                    # all scenarios
//! cargo bench -p muster-e2e --bench grpc -- put list        # some of them
//! ```
//!
//! It prints the table of `docs/benchmarks/grpc.md`. All requests go to the leader, and values have 256 bytes.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a benchmark panics if it cannot continue")]
#![expect(clippy::print_stdout, reason = "a benchmark is a program for a terminal")]

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::{Parser, ValueEnum};
use futures_util::future::join_all;
use muster_e2e::Plan;
use muster_e2e::drive::usage;
use muster_e2e::etcd::{self, Etcd, connect, prefix, put, range, revision};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Method};
use prost::Message;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const CLIENTS: usize = 64;
/// Each client has 150 keys of its own.
const KEYS: usize = 150;
const VALUE: Bytes = Bytes::from_static(&[b'x'; 256]);
const LISTED: usize = 100_000;

/// Compares Muster with etcd over gRPC.
#[derive(Debug, Parser)]
struct Options {
    /// Scenarios to run [default: all]
    #[arg(value_enum)]
    scenarios: Vec<Scenario>,

    /// Rounds of each comparison
    #[arg(long, default_value = "7", value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,

    /// Seconds of each round with 64 clients
    #[arg(long, default_value = "3")]
    seconds: u64,

    /// Connections that the 64 clients share. A Go program, such as Kubernetes, has one
    #[arg(long, default_values = ["1", "64"], value_parser = clap::value_parser!(u8).range(1..=64))]
    connections: Vec<u8>,

    /// Watches in the scenario `events`
    #[arg(long, default_value = "100")]
    watches: usize,

    /// The program etcd [default: that of `testing/e2e/programs/install`]
    #[arg(long, env = "ETCD")]
    etcd: Option<PathBuf>,

    /// Run the load on Muster only, and print no table
    #[arg(long)]
    alone: bool,

    /// Passed by `cargo bench`
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Puts
    Put,
    /// Linearizable reads of one key
    Range,
    /// Kubernetes' update: if the revision is the known one, then put, else get
    Update,
    /// The time from sending a put to its event, with one client
    Watch,
    /// Events of many watches on all keys, while 64 clients put
    Events,
    /// 100,000 keys of 1 KB in pages of 500
    List,
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let options = Options::parse();
    let scenarios = if options.scenarios.is_empty() { Scenario::value_variants() } else { &options.scenarios };
    if !options.alone {
        println!(
            "| scenario | Muster | etcd | Muster / etcd (lowest to highest) | servers' CPU for each: Muster | etcd |"
        );
        println!("|---|---|---|---|---|---|");
    }
    for scenario in scenarios {
        let is_load = !matches!(scenario, Scenario::Watch | Scenario::Events | Scenario::List);
        for connections in if is_load { &options.connections[..] } else { &[1] } {
            compare(&options, *scenario, usize::from(*connections)).await;
        }
    }
}

async fn compare(options: &Options, scenario: Scenario, connections: usize) {
    let mut cluster = Plan::new(3).start().await;
    let leader = cluster.leader().await;
    if options.alone {
        let mut store = Store::fill(cluster.nodes[leader].http(), connections, scenario).await;
        store.run(scenario, options).await;
        return;
    }
    let etcd = Etcd::start(options.etcd.clone().unwrap_or_else(|| etcd::program("etcd")), 3, &[]).await.unwrap();
    let pids = [cluster.nodes.iter().map(|node| node.process.pid()).collect(), etcd.pids()];
    let mut stores = Vec::new();
    for address in [cluster.nodes[leader].http(), etcd.targets().await[0]] {
        stores.push(Store::fill(address, connections, scenario).await);
    }
    let mut figures = [Vec::new(), Vec::new()];
    let mut costs = [Vec::new(), Vec::new()];
    for round in 0..options.rounds as usize {
        for side in [round % 2, 1 - round % 2] {
            // The other store finishes its work in the background.
            tokio::time::sleep(Duration::from_millis(500)).await;
            let used = || usage::of(&pids[side]).unwrap().iter().map(usage::Usage::processor).sum::<Duration>();
            let before = used();
            let (figure, count) = stores[side].run(scenario, options).await;
            figures[side].push(figure);
            costs[side].push((used() - before).as_secs_f64() * 1e6 / count as f64);
        }
    }
    let mut ratios: Vec<f64> = figures[0].iter().zip(&figures[1]).map(|(muster, etcd)| muster / etcd).collect();
    let ratio = median(&mut ratios);
    let (name, unit) = match scenario {
        Scenario::Watch => ("put to event, median".to_owned(), " µs"),
        Scenario::Events => (format!("events of {} watches", options.watches), "/s"),
        Scenario::List => ("listing".to_owned(), " ms"),
        _ => (format!("{scenario:?}, connections: {connections}").to_lowercase(), "/s"),
    };
    let ([muster, other], [own_cost, other_cost]) =
        (figures.each_mut().map(|all| median(all)), costs.each_mut().map(|all| median(all)));
    let lowest = ratios[0];
    let highest = ratios[ratios.len() - 1];
    println!(
        "| {name} | {muster:.0}{unit} | {other:.0}{unit} | {ratio:.2} ({lowest:.2} to {highest:.2}) | {own_cost:.2} µs | {other_cost:.2} µs |"
    );
    if scenario == Scenario::List {
        let peak = |pids: &Vec<u32>| {
            pids.iter().filter_map(|pid| muster_e2e::process::status_bytes(*pid, "VmHWM")).max().unwrap_or(0) >> 20
        };
        println!("| highest memory of a node, with the fill | {} MiB | {} MiB | | | |", peak(&pids[0]), peak(&pids[1]));
    }
}

fn key(number: usize) -> Bytes {
    format!("/registry/pods/default/pod-{number:08}").into()
}

/// The connections to a store, and the revisions of its keys.
struct Store {
    clients: Vec<Client>,
    revisions: Vec<i64>,
}

impl Store {
    /// Connects, and writes all keys.
    async fn fill(address: SocketAddr, connections: usize, scenario: Scenario) -> Self {
        let clients: Vec<Client> = join_all((0..connections).map(|_| async { connect(address).await.unwrap() })).await;
        let (count, length) = if scenario == Scenario::List { (LISTED, 1_000) } else { (CLIENTS * KEYS, VALUE.len()) };
        // Values that do not compress.
        let value = || (0..length / 8).flat_map(|_| uuid::Uuid::new_v4().as_u64_pair().1.to_le_bytes()).collect();
        let mut revisions = Vec::new();
        for first in (0..count).step_by(100) {
            let success = (first..first + 100)
                .map(|number| PutRequest { key: key(number), value: value(), ..Default::default() }.into());
            let txn = TxnRequest { success: success.collect(), ..Default::default() };
            let response: TxnResponse = clients[0].call(Method::Txn, &txn).await.unwrap();
            revisions.extend([revision(&response.header); 100]);
        }
        Self { clients, revisions }
    }

    /// Runs one round. Returns the scenario's figure, and the number of calls or events.
    async fn run(&mut self, scenario: Scenario, options: &Options) -> (f64, usize) {
        let (Self { clients, revisions }, time) = (self, Duration::from_secs(options.seconds));
        match scenario {
            Scenario::Watch => delay(&clients[0]).await,
            Scenario::Events => events(clients, revisions, options.watches, time).await,
            Scenario::List => list(&clients[0]).await,
            _ => load(clients, revisions, scenario, time).await,
        }
    }
}

/// Returns the calls per second, and their number.
async fn load(clients: &[Client], revisions: &mut [i64], scenario: Scenario, time: Duration) -> (f64, usize) {
    let began = Instant::now();
    let work = async |(worker, (client, known)): (usize, (&Client, &mut [i64]))| {
        let mut done = 0;
        while began.elapsed() < time {
            let key = key(worker * KEYS + done % KEYS);
            let known = &mut known[done % KEYS];
            let get = RangeRequest { key: key.clone(), ..Default::default() };
            match scenario {
                Scenario::Put => drop(put(client, key, VALUE, 0).await),
                Scenario::Range => assert_eq!(range(client, get).await.count, 1),
                _ => {
                    let compare = vec![Compare {
                        key: key.clone(),
                        target: CompareTarget::MOD,
                        mod_revision: *known,
                        ..Default::default()
                    }];
                    let success = vec![PutRequest { key, value: VALUE, ..Default::default() }.into()];
                    let response: TxnResponse = client
                        .call(Method::Txn, &TxnRequest { compare, success, failure: vec![get.into()] })
                        .await
                        .unwrap();
                    assert!(response.succeeded);
                    *known = revision(&response.header);
                }
            }
            done += 1;
        }
        done
    };
    let done: usize =
        join_all(clients.iter().cycle().zip(revisions.chunks_mut(KEYS)).enumerate().map(work)).await.iter().sum();
    (done as f64 / began.elapsed().as_secs_f64(), done)
}

/// Returns the median in microseconds, and the number of puts.
async fn delay(client: &Client) -> (f64, usize) {
    let create_request = Some(WatchCreateRequest { key: key(0), prev_kv: true, ..Default::default() });
    let mut stream = client.ask(Method::Watch, &WatchRequest { create_request, ..Default::default() }).await.unwrap();
    stream.next::<WatchResponse>().await.unwrap();
    let mut delays = Vec::new();
    for _ in 0..300 {
        tokio::time::sleep(Duration::from_millis(5)).await;
        let began = Instant::now();
        let event = async { (stream.next::<WatchResponse>().await.unwrap().unwrap(), began.elapsed()) };
        let (_, (response, delay)) = tokio::join!(put(client, key(0), VALUE, 0), event);
        assert_eq!(response.events.len(), 1);
        delays.push(delay.as_secs_f64() * 1e6);
    }
    (median(&mut delays), delays.len())
}

/// Returns the events per second, and their number. The time runs until every watch has received every put.
async fn events(clients: &[Client], revisions: &mut [i64], watches: usize, time: Duration) -> (f64, usize) {
    let (client, RangeRequest { key: start, range_end, .. }) = (&clients[0], prefix("/registry/pods/"));
    let create_request = Some(WatchCreateRequest { key: start, range_end, ..Default::default() });
    let create = WatchRequest { create_request, ..Default::default() };
    let mut stream = client.open(Method::Watch).await.unwrap();
    for _ in 0..watches {
        stream.send(&create).await;
        assert!(stream.next::<WatchResponse>().await.unwrap().unwrap().created);
    }
    let began = Instant::now();
    let write = async {
        let (_, puts) = load(clients, revisions, Scenario::Put, time).await;
        // An empty value marks the end.
        put(client, key(0), "", 0).await;
        puts + 1
    };
    let read = async {
        let mut events = 0;
        let mut ended = 0;
        while ended < watches {
            let response = RawEvents::decode(stream.next_bytes().await.unwrap().unwrap()).unwrap();
            events += response.events.len();
            ended += response.events.iter().filter(|event| event.len() < VALUE.len()).count();
        }
        events
    };
    let (puts, events) = tokio::join!(write, read);
    assert_eq!(events, puts * watches);
    (events as f64 / began.elapsed().as_secs_f64(), events)
}

/// The events of a `WatchResponse`. Decoding them would take the client longer than sending them takes a server.
#[derive(Message)]
struct RawEvents {
    #[prost(bytes = "bytes", repeated, tag = "11")]
    events: Vec<Bytes>,
}

/// Returns the milliseconds of the whole listing, and the number of pages.
async fn list(client: &Client) -> (f64, usize) {
    // At a new revision, no store has a count from the last round.
    put(client, "other", "", 0).await;
    let began = Instant::now();
    let mut request = RangeRequest { limit: 500, ..prefix("/registry/pods/") };
    let mut left = LISTED;
    while left > 0 {
        let page = range(client, request.clone()).await;
        assert_eq!(page.count as usize, left);
        left -= page.kvs.len();
        request.key = [&page.kvs.last().unwrap().key, &[0][..]].concat().into();
        request.revision = if request.revision == 0 { revision(&page.header) } else { request.revision };
    }
    (began.elapsed().as_secs_f64() * 1e3, LISTED / 500)
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
