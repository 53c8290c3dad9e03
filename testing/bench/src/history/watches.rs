//! Watches: their cost, their delay, and clients that do not read.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use muster_client::Client;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Setup;
use crate::options::Options;
use crate::report::{Section, count, millis, spread, two};
use crate::requests::key_name;
use crate::statistics::quantile;

const KEYS: u64 = 10_000;

/// Opens a watch, and reads the head of the response.
async fn open(node: SocketAddr, query: &str) -> TcpStream {
    let mut stream = TcpStream::connect(node).await.unwrap();
    stream.write_all(format!("GET /watch?{query} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes()).await.unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    stream
}

/// Opens watches on all nodes in turn, and discards their events until the result is dropped.
async fn drained(setup: &Setup, queries: impl IntoIterator<Item = String>) -> JoinSet<()> {
    let mut readers = JoinSet::new();
    for (number, query) in queries.into_iter().enumerate() {
        let mut stream = open(setup.node(number), &query).await;
        readers.spawn(async move {
            let mut buffer = vec![0; 64 << 10];
            while stream.read(&mut buffer).await.unwrap() > 0 {}
        });
    }
    readers
}

/// 1,000 prefixes that together cover the keys of the load. With a `root`, no key of the load has one of them.
fn prefixes(root: &str) -> impl Iterator<Item = String> {
    (0..KEYS).step_by(10).map(key_name).map(move |key| format!("prefix={root}{}", &key[..key.len() - 1]))
}

fn on_everything() -> impl Iterator<Item = String> {
    std::iter::repeat_n(String::new(), 10)
}

pub(crate) async fn cost(options: &Options) -> Section {
    let setup = Setup::start(options, KEYS).await;
    let mut rows = Vec::new();
    for (root, case) in [("other/", "no write concerns the 1,000"), ("", "each write concerns one of the 1,000")] {
        let mut rates = Vec::new();
        let mut costs = Vec::new();
        for _ in 0..options.rounds(7) {
            let without = setup.saturate(options.duration(4)).await;
            let mut readers = drained(&setup, prefixes(root).chain(on_everything())).await;
            let with = setup.saturate(options.duration(4)).await;
            assert!(readers.try_join_next().is_none(), "a watch has ended");
            rates.push(with.tally.successes_per_second() / without.tally.successes_per_second());
            costs.push(with.processor_millis / without.processor_millis);
        }
        rows.push(vec![case.to_owned(), spread(&rates, two), spread(&costs, two)]);
    }
    let mut section = Section::new("Writes with 1,000 watches on separate prefixes and 10 on everything");
    section.note("Each watch has its own connection. The watches are spread over the three nodes.");
    section.table(&["relative to no watches", "rate", "processor time of a write"], &rows);
    section
}

/// Writes a key 50 times a second. Returns the median and the 99th percentile of the milliseconds from the
/// acknowledgement to the event on a node. An event that arrives first counts as 0.
async fn probe(setup: &Setup, node: usize, time: Duration) -> [f64; 2] {
    let client = |node| Client::builder().endpoint(format!("http://{}", setup.node(node))).build().unwrap();
    let writer = client(0);
    let mut events = client(node).watch_key("probe").await.unwrap();
    let begin = Instant::now();
    let mut delays = Vec::new();
    while begin.elapsed() < time {
        let write = async { (writer.put("probe", [0; 256]).await.unwrap(), Instant::now()) };
        let receive = async { (events.try_next().await.unwrap().unwrap(), Instant::now()) };
        let ((written, acknowledged), (event, arrived)) = tokio::join!(write, receive);
        assert_eq!(event.revision(), written.revision);
        delays.push(arrived.saturating_duration_since(acknowledged).as_secs_f64() * 1e3);
        sleep(Duration::from_millis(20)).await;
    }
    [0.5, 0.99].map(|share| quantile(&delays, share))
}

pub(crate) async fn delay(options: &Options) -> Section {
    let setup = Setup::start(options, KEYS).await;
    let _readers = drained(&setup, prefixes("").chain(on_everything())).await;
    let rate = setup.saturate(options.duration(4)).await.tally.successes_per_second() / 2.0;
    let mut rows = Vec::new();
    for (node, name) in [(0, "on the leader"), (1, "on a follower")] {
        let ([p50, p99], tally) = setup.under_load(rate, probe(&setup, node, options.duration(20))).await;
        rows.push(vec![
            name.to_owned(),
            millis(p50),
            millis(p99),
            count(tally.successes_per_second() as u64),
            count(tally.failure_count()),
        ]);
    }
    let mut section = Section::new("From an acknowledgement to its event, beside 1,010 other watches");
    section.table(&["", "p50", "p99", "other writes/s", "failed"], &rows);
    section
}

fn memory(setup: &Setup) -> u64 {
    setup.cluster.nodes[setup.leader].process.anonymous_bytes().expect("the node runs")
}

pub(crate) async fn idle(options: &Options) -> Section {
    let setup = Setup::start(options, KEYS).await;
    let watches = setup.target.keys;
    // The allocator returns the memory of the writes, so that the watches cannot use it.
    sleep(options.duration(15)).await;
    let before = memory(&setup);
    let mut streams = Vec::new();
    for key in (0..watches).map(key_name) {
        streams.push(open(setup.node(0), &format!("key={key}")).await);
    }
    // Each watch has sent its progress by then.
    sleep(options.duration(15)).await;
    let each = memory(&setup).saturating_sub(before) as f64 / watches as f64 / 1e3;
    assert_eq!(setup.metric("muster_watches").await, Some(watches));
    let mut section = Section::new(&format!("{} idle watches on one node", count(watches)));
    section.note(format!("Each takes {each:.1} KB, not counting the kernel's socket."));
    section
}

pub(crate) async fn stalled(options: &Options) -> Section {
    let setup = Setup::start(options, KEYS).await;
    let duration = options.duration(60);
    let mut section = Section::new(&format!("A client does not read its watch for {duration:?}"));
    let rate = setup.saturate(options.duration(4)).await.tally.successes_per_second() / 2.0;
    let mut measure = async |phase: &str| {
        let ([_, delay], tally) = setup.under_load(rate, probe(&setup, 0, duration)).await;
        let megabytes = memory(&setup) / 1_000_000;
        section.note(format!("{phase}, the node took {megabytes} MB. The p99 of another watch was {}.", millis(delay)));
        tally
    };
    let before = measure("Before").await;
    let mut next = setup.revision().await + 1;
    let mut stream = BufReader::with_capacity(256 << 10, open(setup.node(0), &format!("start_revision={next}")).await);
    let meanwhile = measure("Meanwhile").await;
    section.latencies(&[("writes before", before), ("writes meanwhile", meanwhile)]);

    let first = next;
    let last = setup.revision().await;
    let begin = Instant::now();
    let mut line = Vec::new();
    let mut is_put = false;
    while next <= last {
        line.clear();
        assert_ne!(stream.read_until(b'\n', &mut line).await.unwrap(), 0, "the watch has ended");
        if let Some(kind) = line.strip_prefix(b"event: ") {
            is_put = kind == b"put\n";
        } else if let Some(id) = line.strip_prefix(b"id: ").filter(|_| is_put) {
            assert_eq!(str::from_utf8(id).unwrap().trim_end().parse(), Ok(next), "the events have a gap");
            next += 1;
        }
    }
    let events = next - first;
    let seconds = begin.elapsed().as_secs_f64();
    let speed = events as f64 / seconds;
    section.note(format!("The client then caught up on {events} events without a gap, at {speed:.0} a second."));
    section
}
