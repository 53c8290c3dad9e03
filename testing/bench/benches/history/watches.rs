//! Watches: their cost, their delay, and clients that do not read.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use muster_client::Client;
use muster_e2e::drive::Operation;
use muster_e2e::drive::requests::key_of;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::load::{self, KEYS, Store, millis};
use crate::report::Section;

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
async fn drained(store: &Store, queries: impl IntoIterator<Item = String>) -> JoinSet<()> {
    let mut readers = JoinSet::new();
    for (number, query) in queries.into_iter().enumerate() {
        let mut stream = open(store.node(number), &query).await;
        readers.spawn(async move {
            let mut buffer = vec![0; 64 << 10];
            while stream.read(&mut buffer).await.unwrap() > 0 {}
        });
    }
    readers
}

/// 1,000 prefixes that together cover the keys of the load. With a `root`, no key of the load has one of them.
fn prefixes(root: &str) -> impl Iterator<Item = String> {
    (0..KEYS).step_by(10).map(key_of).map(move |key| format!("prefix={root}{}", &key[..key.len() - 1]))
}

fn on_everything() -> impl Iterator<Item = String> {
    std::iter::repeat_n(String::new(), 10)
}

pub(crate) async fn cost(store: &Store, rounds: u32) -> Section {
    let mut section = Section::new("Writes with 1,000 watches on separate prefixes and 10 on everything");
    section.note("Each watch has its own connection. The watches are spread over the three nodes.");
    for (root, case) in [("other/", "no write concerns the 1,000"), ("", "each write concerns one of the 1,000")] {
        let mut pairs = Vec::new();
        for _ in 0..rounds {
            let without = store.rate(Operation::Write);
            let mut readers = drained(store, prefixes(root).chain(on_everything())).await;
            pairs.push((without, store.rate(Operation::Write)));
            assert!(readers.try_join_next().is_none(), "a watch has ended");
        }
        let (ratio, text) = load::compare(&pairs);
        section.goal(ratio >= 0.9, format!("writes keep 90 % of their rate if {case}: {text}"));
    }
    section
}

/// Writes a key 50 times a second. Returns the median and the 99th percentile of the milliseconds from the
/// acknowledgement to the event on a node. An event that arrives first counts as 0.
async fn probe(store: &Store, node: usize, time: Duration) -> [f64; 2] {
    let client = |node| Client::builder().endpoint(format!("http://{}", store.node(node))).build().unwrap();
    let writer = client(0);
    let mut events = client(node).watch_key("probe").started().await.unwrap();
    let begin = Instant::now();
    let mut delays = Vec::new();
    while begin.elapsed() < time {
        let ((written, acknowledged), (event, arrived)) =
            tokio::join!(async { (writer.put("probe", [0; 256]).await.unwrap(), Instant::now()) }, async {
                (events.try_next().await.unwrap().unwrap(), Instant::now())
            });
        assert_eq!(event.revision(), written.revision);
        delays.push(arrived.saturating_duration_since(acknowledged).as_secs_f64() * 1e3);
        sleep(Duration::from_millis(20)).await;
    }
    delays.sort_by(f64::total_cmp);
    [delays[delays.len() / 2], delays[delays.len() * 99 / 100]]
}

pub(crate) async fn delay(store: &Store) -> Section {
    let mut section = Section::new("The delay of events");
    let _readers = drained(store, prefixes("").chain(on_everything())).await;
    let highest = store.rate(Operation::Write).per_second;
    let time = Duration::from_secs(20);
    section.note(format!("With the same 1,010 watches, the highest rate was {highest:.0} writes a second."));
    for (node, name) in [(0, "the leader"), (1, "a follower")] {
        let ([median, p99], tally) = store.under_load(Operation::Write, highest / 2.0, probe(store, node, time)).await;
        let rate = tally.answers() / time.as_secs();
        section.goal(
            median <= 5.0 && p99 <= 50.0,
            format!(
                "on {name}, an event follows the acknowledgement within 5 ms (median) and 50 ms (99th percentile): \
                 {median:.1} and {p99:.1} ms at {rate} writes a second"
            ),
        );
    }
    section
}

fn memory(store: &Store) -> u64 {
    store.cluster.nodes[store.leader].process.anonymous_bytes().expect("the node runs")
}

pub(crate) async fn idle(store: &Store) -> Section {
    let mut section = Section::new("10,000 idle watches on one node");
    // The allocator returns the memory of the writes, so that the watches cannot use it.
    sleep(Duration::from_secs(15)).await;
    let before = memory(store);
    let mut streams = Vec::new();
    for key in (0..KEYS).map(key_of) {
        streams.push(open(store.node(0), &format!("key={key}")).await);
    }
    // Each watch has sent its progress by then.
    sleep(Duration::from_secs(15)).await;
    let each = memory(store).saturating_sub(before) as f64 / KEYS as f64 / 1e3;
    let open: Option<u64> = store.cluster.nodes[store.leader].metric(&store.cluster.http, "muster_watches").await;
    section.goal(open == Some(KEYS), format!("the node holds them with default settings: {} are open", open.unwrap()));
    section.goal(each <= 10.0, format!("each takes at most 10 KB, not counting the kernel's socket: {each:.1} KB"));
    section
}

pub(crate) async fn stalled(store: &Store) -> Section {
    let mut section = Section::new("A client does not read for a minute");
    let rate = store.rate(Operation::Write).per_second / 2.0;
    let minute = Duration::from_secs(60);
    let revision = async || store.cluster.status(store.leader).await.revision;
    let mut rows = Vec::new();
    let mut measure = async |name: &str| {
        let ([_, delay], tally) = store.under_load(Operation::Write, rate, probe(store, 0, minute)).await;
        let figures = [(tally.answers() / 60) as f64, millis(&tally, 0.99), delay, memory(store) as f64 / 1e6];
        rows.push([name.to_owned()].into_iter().chain(figures.map(|figure| format!("{figure:.1}"))).collect());
    };
    measure("before").await;
    let mut next = revision().await + 1;
    let mut stream = BufReader::with_capacity(256 << 10, open(store.node(0), &format!("from={next}")).await);
    measure("meanwhile").await;
    let head =
        ["minute", "writes a second", "p99 of writes (ms)", "p99 of another watch (ms)", "memory of the node (MB)"];
    section.table(&head, &rows);

    let first = next;
    let last = revision().await;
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
    section.goal(speed >= 1e5, format!("it catches up at 100,000 events a second: {speed:.0}, {events} without a gap"));
    section
}
