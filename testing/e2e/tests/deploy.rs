//! The files in `deploy/` use only metrics that a node has.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeSet;

use muster_e2e::Cluster;
use serde_json::json;

const FILES: [&str; 2] =
    [include_str!("../../../deploy/grafana/muster.json"), include_str!("../../../deploy/prometheus/alerts.yaml")];

#[tokio::test]
async fn every_metric_in_the_dashboard_and_the_alerts_exists() {
    let mut cluster = Cluster::start(2).await;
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
