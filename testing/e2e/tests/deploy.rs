//! What the files in `deploy/` expect of a node.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeSet;

use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Plan, TestDir, eventually};
use serde_json::json;

const FILES: [&str; 2] =
    [include_str!("../../../deploy/grafana/muster.json"), include_str!("../../../deploy/prometheus/alerts.yaml")];

#[tokio::test]
async fn every_metric_in_the_dashboard_and_the_alerts_exists() {
    let archive = TestDir::new("files");
    let mut cluster = Plan::new(2).args(&["--archive", archive.path().to_str().unwrap()]).start().await;
    let leader = cluster.leader().await;
    let url = |path| cluster.nodes[leader].url(path);
    // Some metrics have samples only after the first request of their kind.
    cluster.http.post(url("/v3/kv/put"), &json!({"key": "YQ=="})).ok().await;
    cluster.http.put(url("/d/a"), "").ok().await;
    let page = cluster.http.get(url("/metrics")).ok().await.text();
    let sampled: BTreeSet<&str> = page.lines().filter_map(|line| line.split(['{', ' ']).next()).collect();
    for file in FILES {
        let words = file.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let used: BTreeSet<&str> =
            words.filter(|word| word.starts_with("muster_") || word.starts_with("process_")).collect();
        assert!(used.len() > 5, "{used:?}");
        assert_eq!(used.difference(&sampled).collect::<Vec<_>>(), Vec::<&&str>::new());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_draining_node_serves_requests_and_closes_their_connections() {
    let mut cluster = Plan::new(1).args(&["--shutdown-delay", "1h"]).start().await;
    let node = &mut cluster.nodes[0];
    node.process.send_terminate();
    eventually("the node is not ready", SOON, async || {
        cluster.http.get(node.url("/readyz")).send().await.ok().filter(|response| response.status == 503)
    })
    .await;
    muster(&["status", "live", &node.endpoint()]).await.exits(0);
    assert_eq!(cluster.http.put(node.url("/kv/key"), "value").ok().await.header("connection"), Some("close"));
    assert!(node.stop().await.success());
    muster(&["status", "live", &node.endpoint()]).await.exits(5);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_removed_node_is_never_ready_on_its_old_volume() {
    let mut cluster = Cluster::start(4).await;
    cluster.nodes[3].stop().await;
    eventually("the removal", SOON, async || {
        muster(&["-e", &cluster.endpoint(0), "cluster", "retire", "n4"]).await.status.filter(|status| *status == 0)
    })
    .await;
    cluster.nodes[3].start().await;
    eventually("the node learns of its removal", SOON, async || {
        let response = cluster.http.get(cluster.nodes[3].url("/readyz")).send().await.ok()?;
        assert_eq!(response.status, 503);
        response.text().contains("permanently left").then_some(())
    })
    .await;
}
