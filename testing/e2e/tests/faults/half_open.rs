//! Half-open connections: a firewall on the way has restarted and forgotten them, and silently drops their packets.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::{Duration, Instant};

use muster_client::Client;
use muster_e2e::cluster::SOON;
use muster_e2e::figures::figure;
use muster_e2e::netns::Net;
use muster_e2e::{Cluster, Load, eventually, firewall};
use tokio::time::sleep;

/// A cluster of three nodes, in which all packets on the leader's current connections are dropped.
async fn forgotten() -> (Net, Cluster, usize) {
    let net = Net::new(3).expect("this test needs root and network namespaces");
    let mut cluster = net.cluster().await;
    let leader = cluster.leader().await;
    let streams = firewall::forget(&net, leader).expect("this test needs nft and ss");
    assert!(streams >= 6, "log entries, heartbeats and requests to both followers: {streams}");
    (net, cluster, leader)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn writes_continue_through_every_node() {
    let (net, mut cluster, leader) = forgotten().await;
    let began = Instant::now();
    for node in 0..3 {
        eventually("a write through every node", SOON, async || {
            cluster
                .http
                .put(cluster.nodes[node].url("/kv/key"), "x")
                .send()
                .await
                .ok()
                .filter(|response| response.is_ok())
        })
        .await;
    }
    figure(
        "all connections of the leader forgotten, writes through every node",
        &format!("{} ms", began.elapsed().as_millis()),
    );
    assert!(firewall::matched_packets(&net, leader) > 0, "packets were dropped");
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn linearizable_reads_continue_without_writes() {
    let (net, mut cluster, leader) = forgotten().await;
    let began = Instant::now();
    for node in 0..3 {
        eventually("a linearizable read through every node", SOON, async || {
            let read = cluster.http.get(cluster.nodes[node].url("/kv/none?consistency=linearizable")).send().await;
            read.ok().filter(|response| response.status == 404)
        })
        .await;
    }
    figure(
        "all connections of the leader forgotten, linearizable reads",
        &format!("{} ms", began.elapsed().as_millis()),
    );
    assert!(firewall::matched_packets(&net, leader) > 0, "packets were dropped");
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn the_cluster_keeps_a_leader_under_load() {
    let (net, mut cluster, leader) = forgotten().await;
    let everybody: Vec<String> = (0..3).map(|node| cluster.endpoint(node)).collect();
    let load = Load::plain(&cluster.http, &everybody, "load", 3);
    let since = Instant::now();
    load.more_acks(100, SOON).await;
    let gap = load.so_far().next_ack_after(since).expect("writes continue");
    figure("all connections of the leader forgotten, next write of plain HTTP", &format!("{} ms", gap.as_millis()));
    let settled = cluster.settled().await;
    load.stop().await.check(&cluster.everything(settled, "").await);
    assert!(firewall::matched_packets(&net, leader) > 0, "packets were dropped");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_request_that_the_client_gave_up_does_not_arrive_later() {
    let net = Net::new(1).expect("this test needs root and network namespaces");
    let cluster = net.cluster().await;
    let time_limit = Duration::from_secs(1);
    let client = Client::builder().endpoints([cluster.endpoint(0)]).attempt_timeout(time_limit).timeout(time_limit);
    let client = client.build().unwrap();
    eventually("an open connection", SOON, async || client.put("first", "x").await.ok()).await;
    net.cut(0);
    let error = client.put("late", "x").await.unwrap_err();
    assert_eq!(error.outcome(), muster_api::error::Outcome::Unknown, "the request must be in the socket's buffer");
    sleep(time_limit).await;
    net.heal(0);
    // TCP would send the request again 3 s and 6 s after the first time.
    sleep(Duration::from_secs(6)).await;
    assert_eq!(cluster.http.get(cluster.nodes[0].url("/kv/late")).send().await.unwrap().status, 404);
}
