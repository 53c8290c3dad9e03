//! More concurrent writes than a node accepts. The node must refuse the surplus at once without applying it, lose no
//! acknowledged write, and limit its memory. It must work normally as soon as the load ends. (`hostile.rs` covers reads
//! and unread responses.)
//!
//! The test pauses both followers. Without a majority, the writes stay in flight for as long as the test needs.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::{Duration, Instant};

use muster_e2e::cluster::SOON;
use muster_e2e::figures::{figure, summary};
use muster_e2e::history::{WriteOutcome, Written};
use muster_e2e::raw_sockets::{connect_from, open_files};
use muster_e2e::{Cluster, History, Http, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

/// The limit of a node: `node/api/src/limits.rs`.
const IN_FLIGHT: usize = 4_096;
const BODIES: u64 = 64 << 20;
/// A refusal only needs to check a counter.
const AT_ONCE: Duration = Duration::from_millis(50);
/// Much shorter than the timeout of a write, on a machine that is busy with 5,000 others.
const NO_WAIT: Duration = Duration::from_secs(10);
/// A normal write without any load.
const USUAL_LATENCY: Duration = Duration::from_millis(50);
/// Longer than it takes to send all writes and to observe the refusals.
const WAITS: &str = "60s";
const GIVES_UP: Duration = Duration::from_secs(70);

/// A write and its response.
struct Attempt {
    write: Written,
    status: u16,
    /// The `Retry-After` header, which every refusal must have.
    after: Option<String>,
}

impl Attempt {
    fn took(&self) -> Duration {
        self.write.ended - self.write.started
    }

    fn must_be_well_refused(&self) {
        assert_eq!((self.status, self.after.as_deref()), (429, Some("1")), "{:?}", self.write.outcome);
        assert!(
            matches!(self.write.outcome, WriteOutcome::Failed(_)),
            "the client knows that it was not applied: {:?}",
            self.write.outcome
        );
    }
}

async fn write(http: Http, endpoint: String, key: String, value: String) -> Attempt {
    let started = Instant::now();
    let call = http.put(format!("{endpoint}/kv/{key}"), value.clone()).query("timeout", WAITS).within(GIVES_UP);
    let result = call.send().await;
    let outcome = WriteOutcome::of(&result);
    let ended = Instant::now();
    let response = result.ok();
    let after = response.as_ref().and_then(|response| response.header("retry-after").map(str::to_owned));
    Attempt {
        status: response.map_or(0, |response| response.status),
        after,
        write: Written { key, value, via: endpoint, started, ended, outcome },
    }
}

/// A leader with paused followers, and its memory before the load.
struct Overloaded {
    cluster: Cluster,
    leader: usize,
    at_rest: u64,
    sent: JoinSet<Attempt>,
    responses: Vec<Attempt>,
}

impl Overloaded {
    async fn new() -> Self {
        let mut cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        let at_rest = cluster.nodes[leader].process.resident_bytes();
        let overloaded = Self { cluster, leader, at_rest, sent: JoinSet::new(), responses: Vec::new() };
        overloaded.followers().for_each(|node| overloaded.cluster.nodes[node].process.pause());
        overloaded
    }

    fn followers(&self) -> impl Iterator<Item = usize> + use<> {
        let leader = self.leader;
        (0..3).filter(move |node| *node != leader)
    }

    fn endpoint(&self) -> String {
        self.cluster.endpoint(self.leader)
    }

    fn send(&mut self, key: String, value: String) {
        self.sent.spawn(write(self.cluster.http.clone(), self.endpoint(), key, value));
    }

    /// Collects the responses so far, which must be refusals, and returns their number.
    fn refused(&mut self) -> usize {
        while let Some(response) = self.sent.try_join_next() {
            let response = response.unwrap();
            response.must_be_well_refused();
            self.responses.push(response);
        }
        self.responses.len()
    }

    /// Waits until the node has refused this many writes. It must not have answered the others.
    async fn are_refused(&mut self, expected: usize) {
        eventually("writes beyond the limit are refused", SOON, async || (self.refused() >= expected).then_some(()))
            .await;
    }

    /// Sends further writes one after another. The node must refuse each at once. `value` returns the value of the
    /// n-th.
    async fn more_are_refused(&mut self, more: usize, value: impl Fn(usize) -> String) -> String {
        let mut times = Vec::new();
        for n in 0..more {
            let response = write(self.cluster.http.clone(), self.endpoint(), format!("crowd/more/{n}"), value(n)).await;
            response.must_be_well_refused();
            times.push(response.took());
            self.responses.push(response);
        }
        let (median, worst, text) = summary(&times);
        assert!(median < AT_ONCE && worst < NO_WAIT, "{text}");
        text
    }

    async fn metric(&self, name: &str) -> u64 {
        self.cluster.nodes[self.leader].metric(&self.cluster.http, name).await.expect("a figure")
    }

    /// Growth of the memory since the start.
    fn grown(&self) -> u64 {
        self.cluster.nodes[self.leader].process.resident_bytes().saturating_sub(self.at_rest)
    }

    /// Resumes the followers. The node must answer all writes in flight and then serve normal writes quickly. The store
    /// must contain all acknowledged writes and no refused ones. Returns the number of acknowledged writes.
    async fn assert_recovers(mut self, what: &str) -> usize {
        let since = Instant::now();
        self.followers().for_each(|node| self.cluster.nodes[node].process.resume());
        while let Some(response) = self.sent.join_next().await {
            self.responses.push(response.unwrap());
        }
        let answered = since.elapsed();
        let mut times = Vec::new();
        for n in 0..30 {
            let since = Instant::now();
            self.cluster.http.put(format!("{}/kv/usual/{n}", self.endpoint()), "usual").ok().await;
            times.push(since.elapsed());
        }
        let (median, _, text) = summary(&times);
        let history = History { writes: self.responses.into_iter().map(|response| response.write).collect() };
        let counts = history.counts();
        figure(what, &format!("{counts}; all answered after {} ms, then a normal write: {text}", answered.as_millis()));
        assert!(median < USUAL_LATENCY, "{text}");
        history.check(&self.cluster.same_everywhere("crowd/").await);
        history.acked().count()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs many open files"]
async fn thousands_of_surplus_writes_are_refused() {
    const MANY: usize = 5_000;
    const WAVE: usize = 500;
    /// 64 KiB per accepted write: its connection (about 20 KiB), its request and its log entry. 256 MiB in total.
    const MAX_GROWTH: u64 = IN_FLIGHT as u64 * (64 << 10);
    open_files(MANY as u64 * 2 + 1_000).expect("this test needs many open files");
    let mut overloaded = Overloaded::new().await;
    // Send the writes in waves. If all connections were opened at once, some would stay silent for more than 5 s, and
    // the node would close them.
    for wave in (0..MANY).collect::<Vec<_>>().chunks(WAVE) {
        wave.iter().for_each(|n| overloaded.send(format!("crowd/{n}"), format!("value-{n}")));
        let sent = wave[wave.len() - 1] + 1;
        eventually("the requests have arrived", SOON, async || {
            overloaded.refused();
            let in_flight = overloaded.metric("muster_http_in_flight").await;
            (in_flight >= sent.min(IN_FLIGHT) as u64).then_some(())
        })
        .await;
    }
    overloaded.are_refused(MANY - IN_FLIGHT).await;
    // This request for the metrics is in flight too, and must be answered.
    let in_flight = overloaded.metric("muster_http_in_flight").await;
    assert!(in_flight <= IN_FLIGHT as u64 + 1, "{in_flight}");
    let took = overloaded.more_are_refused(200, |n| format!("more-{n}")).await;
    overloaded.cluster.http.get(format!("{}/livez", overloaded.endpoint())).ok().await;
    // The reserve is open even to the flood's address, and another client's ordinary requests are admitted.
    overloaded.cluster.http.get(format!("{}/cluster/members", overloaded.endpoint())).ok().await;
    let node = overloaded.cluster.nodes[overloaded.leader].http();
    let mut quiet = connect_from([127, 0, 0, 2].into(), node).await.unwrap();
    quiet.write_all(b"GET /kv/absent?consistency=local HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
    let mut status = [0; 12];
    quiet.read_exact(&mut status).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 404");
    let grown = overloaded.grown();
    figure("a write beyond 4,096 in flight is refused", &took);
    figure("memory of a leader with 4,096 writes in flight", &format!("{} MiB more", grown >> 20));
    assert!(grown < MAX_GROWTH, "{} MiB", grown >> 20);
    let acked = overloaded.assert_recovers("thousands of writes").await;
    assert!(acked > IN_FLIGHT / 2, "{acked} of {IN_FLIGHT} accepted writes were acknowledged");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn long_values_beyond_the_memory_limit_are_refused() {
    /// 1 MiB, the maximum length of a value, minus a unique part.
    const LONG: usize = (1 << 20) - 16;
    const FIT: usize = (BODIES / LONG as u64) as usize;
    const MANY: usize = 2 * FIT;
    /// Four copies of each accepted value: the request, the log entry, and one for each follower.
    const MAX_GROWTH: u64 = 4 * BODIES;
    let value = |n: usize| format!("{n:015}-{}", "x".repeat(LONG));
    let mut overloaded = Overloaded::new().await;
    for n in 0..MANY {
        overloaded.send(format!("crowd/{n}"), value(n));
    }
    overloaded.are_refused(MANY - FIT).await;
    let taken = overloaded.metric("muster_http_body_bytes").await;
    assert!(taken <= BODIES, "{taken}");
    let took = overloaded.more_are_refused(20, value).await;
    let grown = overloaded.grown();
    figure("a long value beyond the limit of 64 MiB is refused", &took);
    figure("memory of a leader with 64 MiB of values in flight", &format!("{} MiB more", grown >> 20));
    assert!(grown < MAX_GROWTH, "{} MiB", grown >> 20);
    let acked = overloaded.assert_recovers("long values").await;
    assert!(acked > FIT / 2, "{acked} of {FIT} accepted writes were acknowledged");
}
