//! The shipped alerts in a real Prometheus, for a cluster with an archive in MinIO.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use muster_e2e::cluster::{SOON, own_loopback};
use muster_e2e::s3::S3Server;
use muster_e2e::throttle::Throttle;
use muster_e2e::{Http, Plan, Process, binaries, eventually};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::Archived;
use crate::operations::findings::wait_for_output;

/// Longer than the `for` of `MusterArchiveFailing`, and than the minute after which a failed upload starts retention.
const WINDOW: Duration = Duration::from_secs(70);

struct Prometheus {
    _process: Process,
    url: String,
}

impl Prometheus {
    fn start(it: &Archived) -> Self {
        let targets = Vec::from_iter(it.cluster.nodes.iter().map(|node| node.http().to_string()));
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/prometheus/alerts.yaml")],
            "scrape_configs": [{"job_name": "muster", "static_configs": [{"targets": targets}]}],
        });
        let (file, address) = (it.cluster.directory("prometheus.yaml"), format!("{}:9090", own_loopback()));
        fs::write(&file, config.to_string()).unwrap();
        let args = [
            format!("--config.file={}", file.display()),
            format!("--storage.tsdb.path={}", it.cluster.directory("prometheus").display()),
            format!("--web.listen-address={address}"),
        ];
        let mut process = Process::new("prometheus", binaries::third_party("prometheus", "prometheus"), args);
        process.spawn();
        Self { _process: process, url: format!("http://{address}/api/v1/query") }
    }

    /// Returns the values of a label in the result of a query.
    async fn query(&self, query: &str, label: &str) -> BTreeSet<String> {
        let query = String::from_iter(query.bytes().map(|byte| format!("%{byte:02x}")));
        let body: Value = Http::default().get(format!("{}?query={query}", self.url)).ok().await.json();
        let series = body["data"]["result"].as_array().unwrap();
        series.iter().map(|series| series["metric"][label].as_str().unwrap().to_owned()).collect()
    }

    async fn alerts_that_have_fired(&self) -> Vec<String> {
        Vec::from_iter(self.query(r#"max_over_time(ALERTS{alertstate="firing"}[1h])"#, "alertname").await)
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Prometheus and MinIO, and takes three minutes"]
async fn only_a_crash_loop_raises_an_alert() {
    let mut server = S3Server::minio().await;
    let link = Throttle::before(&mut server.address).await;
    let mut it = Archived::start(Plan::new(3), Some(&server)).await;
    let prometheus = Prometheus::start(&it);
    sleep(WINDOW).await;

    link.set_down(true);
    it.put("during", "outage").await;
    it.wait_for_log("failed to delete old objects").await;
    link.set_down(false);
    sleep(WINDOW).await;
    let failed = prometheus.query(r#"max_over_time(muster_conditions{code="archive_failing"}[1h]) > 0"#, "code").await;
    assert_eq!(failed.len(), 1, "Prometheus has seen the outage");
    wait_for_output(&it.cluster.endpoint(0), "doctor", "All is well").await;

    for node in 0..3 {
        it.run("wait safe-to-stop").await.exits(0);
        it.cluster.nodes[node].stop().await;
        it.cluster.nodes[node].start().await;
    }
    eventually("the restarts show", SOON, async || {
        (prometheus.query("changes(process_start_time_seconds[1h]) == 1", "instance").await.len() == 3).then_some(())
    })
    .await;
    assert_eq!(prometheus.alerts_that_have_fired().await, [""; 0]);

    for _ in 0..3 {
        it.cluster.nodes[2].kill();
        it.cluster.nodes[2].start().await;
    }
    let alerts = eventually("an alert", SOON, async || {
        Some(prometheus.alerts_that_have_fired().await).filter(|alerts| !alerts.is_empty())
    });
    assert_eq!(alerts.await, ["MusterNodeCrashLooping"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO"]
async fn a_leader_with_a_revoked_key_is_advised_to_hand_over() {
    let server = S3Server::minio().await;
    let mut it = Archived::start(Plan::new(3), Some(&server)).await;
    it.cluster.nodes[0].stop().await;
    it.cluster.nodes[0].process.set_env("AWS_SECRET_ACCESS_KEY", "revoked");
    it.cluster.nodes[0].start().await;
    it.run("wait safe-to-stop").await.exits(0);
    it.run("cluster transfer-leader n1").await.exits(0);
    it.put("key", "value").await;
    wait_for_output(&it.cluster.endpoint(0), "doctor", "can still read the archive").await;
    it.run("cluster transfer-leader n2").await.exits(0);
    it.wait_until_archived().await;
}
