//! The load on the ring, and what the nodes report.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fmt, io};

use muster_api::ring::Ring;
use muster_e2e::drive::{Job, Operation, Requests, Tally, requests};
use muster_e2e::{Cluster, Http, Node, until};
use tokio::task::block_in_place;
use tokio::time::sleep;

use crate::Options;
use crate::report::Section;

/// An hour, for loads that end by themselves.
const MAX_DURATION: Duration = Duration::from_secs(3600);
/// 16 connections: one slow request does not hold up the others.
const LANES: u32 = 16;
/// How often the layout is looked at. That costs the node about a millisecond.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Reads and writes of random keys at a steady rate.
#[derive(Debug)]
pub(crate) struct Load {
    begun: Instant,
    stop: Arc<AtomicBool>,
    running: JoinHandle<io::Result<Tally>>,
}

fn job(cluster: &Cluster, nodes: Range<usize>, lanes: u32, requests: Vec<Requests>) -> Job {
    let targets: Vec<SocketAddr> = cluster.nodes[nodes].iter().map(Node::http).collect();
    Job { targets, lanes: lanes as usize, requests, warm_up: Duration::ZERO, measured: MAX_DURATION }
}

fn requests(operation: Operation, keys: u64, options: &Options) -> Requests {
    Requests { operation, keys, value: options.value_size, build: requests::of_ring }
}

/// Sends a request for every key through these nodes. Returns how many failed.
pub(crate) fn each_once(
    cluster: &Cluster,
    nodes: Range<usize>,
    operation: Operation,
    keys: u64,
    options: &Options,
) -> u64 {
    let job = job(cluster, nodes, 4 * LANES, vec![requests(operation, keys, options)]);
    let tally = block_in_place(|| job.run_each_once()).expect("the nodes answer");
    if let Some(failure) = tally.first_failure() {
        println!("{} of {keys} requests failed; the first: {failure}", tally.failures());
    }
    tally.failures()
}

/// Writes every key. On a busy machine, the first attempt may fail, because the nodes have yet to create their files.
pub(crate) fn fill(cluster: &Cluster, keys: u64, options: &Options) {
    let all = 0..cluster.nodes.len();
    let is_filled = (0..5).any(|_| each_once(cluster, all.clone(), Operation::Write, keys, options) == 0);
    assert!(is_filled, "every key is written");
}

impl Load {
    /// Sends requests through these nodes until [`Self::end`].
    pub(crate) fn start(cluster: &Cluster, nodes: Range<usize>, keys: u64, options: &Options) -> Self {
        let both = [Operation::Write, Operation::Linearizable].map(|operation| requests(operation, keys, options));
        let job = job(cluster, nodes, LANES, both.to_vec());
        let stop = Arc::new(AtomicBool::new(false));
        let pause = Duration::from_secs(LANES.into()) / options.rate;
        let flag = stop.clone();
        let running = thread::spawn(move || job.run_paced(pause, &flag));
        Self { begun: Instant::now(), stop, running }
    }

    /// The time since the beginning.
    pub(crate) fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    /// The results.
    pub(crate) fn end(self) -> Tally {
        self.stop.store(true, Ordering::Relaxed);
        let ended = block_in_place(|| self.running.join()).expect("the load generator does not panic");
        ended.expect("the nodes answer")
    }
}

/// The 99th percentile of the requests that were sent in these seconds, in milliseconds.
pub(crate) fn p99(tally: &Tally, seconds: Range<usize>) -> f64 {
    tally.latencies_in(seconds).value_at_quantile(0.99) as f64 / 1e6
}

/// Adds whether all requests succeeded. If not, prints what the nodes logged.
pub(crate) fn check(section: &mut Section, tally: &Tally, cluster: &Cluster) {
    if tally.failures() > 0 || std::env::var_os("RING_LOGS").is_some() {
        cluster.nodes.iter().for_each(|node| println!("=== log of {}\n{}", node.name(), node.process.whole_log()));
    }
    let all = tally.answers() + tally.failures();
    let first = tally.first_failure().map(|failure| format!("; the first: {failure}")).unwrap_or_default();
    section.goal(tally.failures() == 0, format!("no request fails: {} of {all} failed{first}", tally.failures()));
}

/// A node's metrics at some time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Figures {
    pub(crate) at: Instant,
    /// Bytes sent to other nodes since its start.
    pub(crate) sent: u64,
    /// Keys of the ring that it has.
    pub(crate) records: u64,
}

/// Reads a node's metrics.
pub(crate) async fn figures(node: &Node, http: &Http) -> Option<Figures> {
    let page = http.get(node.url("/metrics")).send().await.ok()?.text();
    let value = |series: &str| -> Option<u64> {
        page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
    };
    let sent = value("muster_peer_bytes_sent_total")? + value("muster_gossip_bytes_sent_total")?;
    Some(Figures { at: Instant::now(), sent, records: value("muster_ring_records").unwrap_or_default() })
}

/// The ring as the first node knows it.
pub(crate) async fn ring(cluster: &Cluster) -> Option<Ring> {
    cluster.http.get(cluster.nodes[0].url("/cluster/ring")).send().await.ok()?.parsed()
}

/// Whether this many nodes own the ring, and no slot has yet to move.
pub(crate) fn is_settled(ring: &Ring, nodes: usize) -> bool {
    ring.moving + ring.waiting == 0 && ring.nodes.iter().filter(|node| node.slots > 0).count() == nodes
}

/// Waits until the ring fulfils a condition. `None`: it did not within this time.
pub(crate) async fn wait_for(
    cluster: &Cluster,
    within: Duration,
    condition: impl Fn(&Ring) -> bool,
) -> Option<Duration> {
    let since = Instant::now();
    let look = async || {
        sleep(POLL_INTERVAL).await;
        ring(cluster).await.filter(&condition).map(|_| since.elapsed())
    };
    until(within, look).await
}

/// A time that may not have been reached.
pub(crate) fn after(time: Option<Duration>) -> impl fmt::Display {
    time.map_or("**never**".to_owned(), |time| format!("after {:.1} s", time.as_secs_f64()))
}
