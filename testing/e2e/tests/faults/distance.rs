//! A cluster whose members are far apart, so that opening a connection takes several long round trips.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::{Duration, Instant};

use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::figures::figure;
use muster_e2e::{Plan, eventually};

const HEARTBEAT: &str = "400ms";
const ELECTION_TIMEOUT: &str = "2400ms";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_retried_ring_write_and_a_backup_take_few_round_trips() {
    let mut cluster = Plan::new(0).expect(3).lay();
    cluster.registry.start().await;
    let mut taps = Vec::new();
    for _ in 0..3 {
        let times = ["--heartbeat", HEARTBEAT, "--election-timeout", ELECTION_TIMEOUT];
        taps.push(cluster.add_behind_tap(Duration::from_millis(150), &times).await);
    }
    cluster.start_all().await;
    let put = async || cluster.client().ring().put("k", "v").await.ok();
    eventually("the ring takes a write", SOON, put).await;
    for node in &cluster.nodes {
        // Connect first, which takes more round trips.
        cluster.http.get(node.url("/d/k?consistency=all&timeout=10s")).ok().await;
    }
    let retry = cluster.http.put(cluster.nodes[0].url("/d/k?sent_before=1ms&timeout=2s"), "v");
    retry.header("Idempotency-Key", "retry").ok().await;
    let began = Instant::now();
    let file = cluster.directory("backup").display().to_string();
    assert_eq!(
        muster(&["-e", &cluster.endpoint(0), "backup", &file, "-o", "json"]).await.exits(0).json()["ring_keys"],
        1
    );
    figure("backup at a round trip of 300 ms", &format!("{:.1?}", began.elapsed()));
}
