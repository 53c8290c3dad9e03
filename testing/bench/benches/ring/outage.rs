//! A node returns after it has missed writes, and a node is killed.

use std::time::{Duration, Instant};

use muster_e2e::drive::{Operation, requests};
use muster_e2e::{Cluster, until};
use tokio::time::sleep;

use crate::Options;
use crate::load::{self, Load, after};
use crate::report::Section;

/// Ten times as long as it may take.
const LATEST: Duration = Duration::from_secs(100);

pub(crate) async fn measure_return(options: &Options) -> Section {
    let keys = options.keys(10_000);
    let mut section = Section::new(&format!("A node returns after it has missed {keys} writes"));
    let mut cluster = Cluster::start(3).await;
    // Creates the ring with three owners.
    cluster.http.put(cluster.nodes[0].url("/d/first"), "x").ok().await;
    cluster.nodes[2].kill();
    let refused = load::each_once(&cluster, 0..2, Operation::Write, keys, options);
    sleep(options.calm()).await;

    let (before, _) = traffic(&cluster, 2).await;
    let since = Instant::now();
    cluster.nodes[2].start().await;
    // Every key was written once, so a node that has all keys has all versions.
    let equal = until(LATEST, async || {
        sleep(Duration::from_millis(100)).await;
        let (_, records) = traffic(&cluster, 3).await;
        records.iter().all(|count| *count == keys + 1).then(|| since.elapsed())
    })
    .await;
    let (took, (sent, _)) = (since.elapsed(), traffic(&cluster, 3).await);
    // Nodes in sync talk as well.
    sleep(options.calm()).await;
    let idle = (traffic(&cluster, 3).await.0 - sent) as f64 / options.calm().as_secs_f64();
    let missing = load::each_once(&cluster, 2..3, Operation::Local, keys, options);

    let sent = (sent - before) as f64 - idle * took.as_secs_f64();
    let written = keys as f64 * (requests::key_of(0).len() + options.value_size) as f64;
    section.goal(
        equal.is_some_and(|time| time <= Duration::from_secs(10)),
        format!("all replicas are equal within 10 s of the start of its process: {}", after(equal)),
    );
    section.goal(
        sent <= 1.3 * written,
        format!(
            "the nodes send each other at most 1.3 times the bytes of these writes: {:.2} times ({:.1} MB, without the \
             {:.1} kB/s that they send when nothing is missing)",
            sent / written,
            sent / 1e6,
            idle / 1e3
        ),
    );
    section.goal(refused == 0, format!("no write fails while the node is down: {refused} failed"));
    section.goal(missing == 0, format!("the node then has every key itself: {missing} were missing"));
    section
}

/// The bytes that the first nodes have sent so far, and the number of keys on each.
async fn traffic(cluster: &Cluster, nodes: usize) -> (u64, Vec<u64>) {
    let mut sent = 0;
    let mut records = Vec::new();
    for node in &cluster.nodes[..nodes] {
        let figures = load::figures(node, &cluster.http).await.expect("the node answers");
        sent += figures.sent;
        records.push(figures.records);
    }
    (sent, records)
}

pub(crate) async fn measure_kill(options: &Options) -> Section {
    let keys = options.keys(10_000);
    let mut section = Section::new("One of three nodes is killed under load");
    let mut cluster = Cluster::start(3).await;
    load::fill(&cluster, keys, options);
    let mut rows = Vec::new();
    let mut slowest = 0.0_f64;
    let mut failed = 0;
    for round in 0..options.rounds {
        // The clients of the killed node would lose their connections, so there are none.
        let leads = cluster.settled().await == 2;
        let load = Load::start(&cluster, 0..2, keys, options);
        sleep(options.calm()).await;
        let second = load.elapsed().as_secs() + 1;
        sleep(Duration::from_secs(second).saturating_sub(load.elapsed())).await;
        cluster.nodes[2].kill();
        sleep(options.calm()).await;
        let tally = load.end();
        cluster.nodes[2].start().await;
        // The next round kills another node.
        cluster.nodes.rotate_left(1);

        let second = second as usize;
        let [before, first, later] =
            [0..second, second..second + 1, second + 1..usize::MAX].map(|seconds| load::p99(&tally, seconds));
        (slowest, failed) = (slowest.max(first), failed + tally.failures());
        let worst = tally.latencies_in(second - 1..usize::MAX).max() as f64 / 1e6;
        let role = if leads { "the leader of `/kv`" } else { "a follower" };
        let times = [before, first, later, worst].map(|ms| format!("{ms:.1}"));
        let failures = tally.first_failure().map_or("0".to_owned(), |why| format!("{} ({why})", tally.failures()));
        rows.push([vec![format!("{}: {role}", round + 1)], times.to_vec(), vec![failures]].concat());
    }
    section.note(format!("{} requests a second went to the other two nodes. Times are in milliseconds.", options.rate));
    section.table(
        &["round, killed node", "p99 before", "p99 in the first second", "p99 later", "slowest", "failed"],
        &rows,
    );
    section
        .goal(slowest <= 50.0, format!("the 99th percentile stays under 50 ms in the first second: {slowest:.1} ms"));
    section.goal(failed == 0, format!("no request fails: {failed} failed"));
    section
}
