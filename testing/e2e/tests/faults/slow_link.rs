//! Replication over links that are so slow that a message takes longer than a peer may be silent.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::cell::Cell;
use std::time::{Duration, Instant};

use muster_e2e::cluster::SOON;
use muster_e2e::figures::figure;
use muster_e2e::netns::Net;
use muster_e2e::{Cluster, eventually};
use rand::RngExt;

/// 1 MB: almost the maximum length of a value.
const VALUE: usize = 1_000_000;
/// At this rate, the value takes 16 s.
const KBIT: u32 = 512;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_returning_node_catches_up_over_a_slow_link() {
    let net = Net::new(3).expect("this test needs root and network namespaces");
    let mut cluster = net.cluster().await;
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    cluster.nodes[away].stop().await;
    cluster.http.put(cluster.nodes[leader].url("/kv/long"), "x".repeat(VALUE)).ok().await;
    net.narrow(away, KBIT, 200).expect("this test needs tc");
    let began = Instant::now();
    cluster.nodes[away].spawn();
    eventually("the follower has the value", 4 * SOON, async || {
        let read = cluster.http.get(cluster.nodes[away].url("/kv/long")).send().await.ok()?;
        (read.status == 200).then_some(())
    })
    .await;
    let took = began.elapsed();
    figure("1 MB to one follower at 512 kbit/s", &format!("{} ms", took.as_millis()));
    assert!(took > Duration::from_secs(14), "the link was not slow");
    assert!(took < Duration::from_secs(28), "the value was sent twice: {took:?}");
    net.remove_bandwidth_limit(away);
    cluster.settled().await;
}

/// A value that cannot be compressed.
fn dense() -> Vec<u8> {
    let mut value = vec![0; VALUE];
    rand::rng().fill(&mut value[..]);
    value
}

/// Sets a key to a new value each time.
async fn write(cluster: &Cluster, node: usize, key: usize, value: &mut [u8]) {
    value.rotate_left(1);
    cluster.http.put(cluster.nodes[node].url(&format!("/kv/{key}")), &*value).ok().await;
}

async fn index(cluster: &Cluster, node: usize, which: &str) -> u64 {
    let series = format!("muster_raft_{which}_index");
    cluster.nodes[node].metric(&cluster.http, &series).await.expect("the node reports its log index")
}

/// Waits until a node has checked the length of its log. The last two values are less than 2 MiB, so they cause no
/// snapshot.
async fn looked(cluster: &Cluster, node: usize) {
    let last = index(cluster, node, "last_log").await;
    eventually("the node checks its log", SOON, async || {
        (index(cluster, node, "snapshot").await + 2 >= last).then_some(())
    })
    .await;
}

/// Take snapshots early, and keep the leader even if this machine is busy.
const EARLY: [&str; 6] = ["--snapshot-every", "1MiB", "--log-keep", "1MiB", "--election-timeout", "3s"];

/// At 4 Mbit/s, a snapshot of 52 MB would take 104 s. Meanwhile the test writes less than the size of the snapshot.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn writes_during_a_snapshot_do_not_cause_another() {
    let net = Net::new(3).expect("this test needs root and network namespaces");
    let mut cluster = net.cluster_with(&EARLY).await;
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    cluster.nodes[away].stop().await;
    let left = index(&cluster, leader, "last_log").await;
    let mut value = dense();
    for key in 0..52 {
        write(&cluster, leader, key, &mut value).await;
    }
    looked(&cluster, leader).await;
    eventually("the leader has purged the missing entries", SOON, async || {
        (index(&cluster, leader, "purged").await > left).then_some(())
    })
    .await;
    net.narrow(away, 4_000, 200).expect("this test needs tc");
    cluster.nodes[away].spawn();
    let sent =
        |cluster: &Cluster| cluster.nodes[away].process.whole_log().matches("receiving a snapshot up to").count();
    eventually("the follower receives a snapshot", SOON, async || (sent(&cluster) > 0).then_some(())).await;
    // More than a log segment (the leader purges only whole ones) and the entries that it keeps.
    for key in 0..20 {
        write(&cluster, leader, key, &mut value).await;
    }
    let last = index(&cluster, leader, "last_log").await;
    // The leader must not purge the entries that follow the snapshot. The third node shows that a purge is due.
    looked(&cluster, (leader + 2) % 3).await;
    net.remove_bandwidth_limit(away);
    eventually("the follower has caught up", 2 * SOON, async || {
        let series = "muster_raft_applied_index";
        (cluster.nodes[away].metric::<u64>(&cluster.http, series).await? >= last).then_some(())
    })
    .await;
    assert_eq!(sent(&cluster), 1, "a second snapshot was needed");
    cluster.settled().await;
}

/// 4 Mbit/s is slower than the writes, but some data always gets through.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_follower_slower_than_the_writes_does_not_keep_the_log() {
    let net = Net::new(3).expect("this test needs root and network namespaces");
    let mut cluster = net.cluster_with(&EARLY).await;
    let leader = cluster.leader().await;
    let slow = (leader + 1) % 3;
    net.narrow(slow, 4_000, 200).expect("this test needs tc");
    let left = index(&cluster, leader, "last_log").await;
    let mut written = 0;
    let mut value = dense();
    while index(&cluster, leader, "purged").await <= left {
        assert!(written < 100, "the leader has purged nothing of {written} MB");
        write(&cluster, leader, 0, &mut value).await;
        written += 1;
        // The purge waits for the request that is in flight, which takes 2 s. A fast machine writes 100 MB in less.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    net.remove_bandwidth_limit(slow);
    cluster.settled().await;
}

/// At 256 kbit/s, the snapshot takes 33 s. That is longer than its receiver may be silent, although data arrives all
/// the time.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_snapshot_gets_through_a_slow_link() {
    let net = Net::new(3).expect("this test needs root and network namespaces");
    let mut cluster = net.cluster_with(&["--snapshot-every", "1MiB", "--log-keep", "1MiB"]).await;
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    cluster.nodes[away].stop().await;
    // Each value is one frame of a snapshot.
    let left = index(&cluster, leader, "last_log").await;
    let mut value = "x".repeat(VALUE);
    while index(&cluster, leader, "purged").await <= left {
        value.push('x');
        cluster.http.put(cluster.nodes[leader].url("/kv/long"), value.clone()).ok().await;
    }
    // The snapshot would have the earlier values too.
    let last = cluster.http.put(cluster.nodes[leader].url("/kv/short"), "").ok().await.revision();
    cluster.client().admin().compact(last).await.unwrap();
    net.narrow(away, 256, 200).expect("this test needs tc");
    let began = Instant::now();
    cluster.nodes[away].spawn();
    eventually("the follower has the value", 6 * SOON, async || {
        let read = cluster.http.get(cluster.nodes[away].url("/kv/long")).send().await.ok()?;
        (read.status == 200 && read.text() == value).then_some(())
    })
    .await;
    let took = began.elapsed();
    figure("a snapshot with 1 MB at 256 kbit/s", &format!("{} ms", took.as_millis()));
    assert!(took > Duration::from_secs(31), "the link was not slow: {took:?}");
    net.remove_bandwidth_limit(away);
    cluster.settled().await;
}

/// At 8 Mbit/s, a value takes a second, and another one always follows.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn reads_do_not_wait_for_forwarded_values() {
    let net = Net::new(3).expect("this test needs root and network namespaces");
    let cluster = &mut net.cluster().await;
    let follower = (cluster.leader().await + 1) % 3;
    let cluster = &*cluster;
    let slow = "qdisc add dev eth0 root tbf rate 8mbit burst 16kb latency 100ms";
    net.tc(follower, slow).expect("this test needs tc");
    let written = Cell::new(0);
    let writes = async |key| {
        let mut value = dense();
        loop {
            write(cluster, follower, key, &mut value).await;
            written.set(written.get() + 1);
        }
    };
    let url = cluster.nodes[follower].url("/kv/none?consistency=linearizable");
    let began = Instant::now();
    let second = Duration::from_secs(1);
    let mut in_time = 0;
    let mut late = 0;
    let reads = async {
        while began.elapsed() < 6 * second {
            match cluster.http.get(&url).within(second).send().await {
                Ok(response) if response.status == 404 => in_time += 1,
                _ => late += 1,
            }
        }
    };
    tokio::select! {
        () = reads => {}
        () = writes(1) => {}
        () = writes(2) => {}
    }
    figure("linearizable reads during writes at 8 Mbit/s", &format!("{in_time} within a second, {late} not"));
    assert!((2..=8).contains(&written.get()), "{} values: the link was either not slow or not used", written.get());
    // A packet dropped by the full queue may delay a read by a second.
    assert!(in_time > 10 * late, "{in_time} within a second, {late} not");
}
