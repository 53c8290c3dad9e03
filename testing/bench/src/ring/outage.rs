//! A node returns after it has missed writes, and a node is killed.

use std::time::{Duration, Instant};

use muster_e2e::{Cluster, until};
use tokio::time::sleep;

use super::{metrics, steady_load, target};
use crate::options::Options;
use crate::report::{Section, after, count};
use crate::requests::{Operation, key_name};

/// Ten times as long as the repair may take.
const TIMEOUT: Duration = Duration::from_secs(100);

pub(crate) async fn measure_return(options: &Options) -> Section {
    let keys = options.keys(10_000);
    let pause = options.duration(20);
    let mut cluster = Cluster::start(3).await;
    // Creates the ring with three owners.
    cluster.http.put(cluster.nodes[0].url("/d/first"), "x").ok().await;
    cluster.nodes[2].kill();
    let survivors = target(&cluster.nodes[..2], keys, options);
    let writes = survivors.each_once(Operation::Write).await;
    sleep(pause).await;

    let (sent_before, _) = traffic(&cluster, 2).await;
    let began = Instant::now();
    cluster.nodes[2].start().await;
    // Every key was written once, so a node that has all keys has all versions.
    let equal = until(TIMEOUT, async || {
        sleep(Duration::from_millis(100)).await;
        let (_, records) = traffic(&cluster, 3).await;
        records.iter().all(|count| *count == keys + 1).then(|| began.elapsed())
    })
    .await;
    let took = began.elapsed();
    let (sent_after, _) = traffic(&cluster, 3).await;
    // Nodes in sync talk as well.
    sleep(pause).await;
    let idle_rate = (traffic(&cluster, 3).await.0 - sent_after) as f64 / pause.as_secs_f64();
    let reads = target(&cluster.nodes[2..], keys, options).each_once(Operation::LocalRead).await;

    let sent = (sent_after - sent_before) as f64 - idle_rate * took.as_secs_f64();
    let written = keys as f64 * (key_name(0).len() + survivors.value_size) as f64;
    let mut section = Section::new(&format!("A node of the ring returns after it has missed {} writes", count(keys)));
    section.note(format!(
        "All replicas were equal {}. The nodes sent each other {:.2} times the bytes of these writes, beside their \
         usual {:.1} kB/s.",
        after(equal),
        sent / written,
        idle_rate / 1e3
    ));
    section.latencies(&[("writes while it is down", writes), ("reads of its own copies afterwards", reads)]);
    section
}

/// The bytes that the first nodes have sent so far, and the number of keys on each.
async fn traffic(cluster: &Cluster, nodes: usize) -> (u64, Vec<u64>) {
    let mut sent = 0;
    let mut records = Vec::new();
    for node in &cluster.nodes[..nodes] {
        let metrics = metrics(node, &cluster.http).await.expect("the node answers");
        sent += metrics.sent;
        records.push(metrics.records);
    }
    (sent, records)
}

pub(crate) async fn measure_kill(options: &Options) -> Section {
    let keys = options.keys(10_000);
    let mut section = Section::new("One of three nodes of the ring is killed");
    let mut cluster = Cluster::start(3).await;
    target(&cluster.nodes, keys, options).each_once(Operation::Write).await;
    for _ in 0..options.rounds(6) {
        let role = if cluster.settled().await == 2 { "the leader of `/kv`" } else { "a follower" };
        // The clients of the killed node would lose their connections, so it has none.
        let mut load = steady_load(&target(&cluster.nodes[..2], keys, options));
        sleep(options.duration(20)).await;
        let before = load.take_tally();
        cluster.nodes[2].kill();
        sleep(Duration::from_secs(1)).await;
        let first_second = load.take_tally();
        sleep(options.duration(20)).await;
        section.note(format!("The killed node is {role}:"));
        section.latencies(&[("before", before), ("first second", first_second), ("later", load.stop().await)]);
        cluster.nodes[2].start().await;
        // The next round kills another node.
        cluster.nodes.rotate_left(1);
    }
    section
}
