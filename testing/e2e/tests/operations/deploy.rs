//! What the files in `deploy/` expect of a node.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeSet;

use muster_e2e::cli::{muster, system};
use muster_e2e::cluster::{SOON, own_loopback};
use muster_e2e::{Cluster, Http, Node, Plan, TestDir, binaries, eventually};
use serde_json::json;

const FILES: [&str; 2] =
    [include_str!("../../../../deploy/grafana/muster.json"), include_str!("../../../../deploy/prometheus/alerts.yaml")];

#[tokio::test]
async fn every_metric_in_the_dashboard_and_the_alerts_exists() {
    let archive = TestDir::new("files");
    let mut cluster = Plan::new(2).args(&["--archive", archive.path().to_str().unwrap()]).start().await;
    let leader = cluster.leader().await;
    let url = |path| cluster.nodes[leader].url(path);
    // Some metrics have samples only after the first request of their kind.
    cluster.http.post(url("/v3/kv/put"), &json!({"key": "YQ=="})).ok().await;
    cluster.http.put(url("/d/a"), "").ok().await;
    let page = eventually("the first snapshot in the archive", SOON, async || {
        Some(cluster.http.get(url("/metrics")).ok().await.text()).filter(|page| page.contains("snapshot_age"))
    });
    let page = page.await;
    let sampled: BTreeSet<&str> = page.lines().filter_map(|line| line.split(['{', ' ']).next()).collect();
    for file in FILES {
        let words = file.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let used: BTreeSet<&str> =
            words.filter(|word| word.starts_with("muster_") || word.starts_with("process_")).collect();
        assert!(used.len() > 5, "{used:?}");
        assert_eq!(used.difference(&sampled).collect::<Vec<_>>(), Vec::<&&str>::new());
    }
}

/// Follows `deploy/README.md`, without systemd. Each node has a loopback address in place of its machine.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux"]
async fn the_systemd_recipe_passes_doctor_and_can_be_scraped_and_backed_up() {
    let files = TestDir::new("files");
    let file = |name: &str| files.path().join(name).display().to_string();
    let hosts = [(); 3].map(|()| own_loopback().to_string());
    let localize = |text: &str| {
        let text = text.replace("/etc/muster/", &file(""));
        (0..3).fold(text, |text, node| text.replace(&format!("n{}.example.com", node + 1), &hosts[node]))
    };
    muster(&["secret", "new", &file("secret")]).await.exits(0);
    let mut nodes = Vec::new();
    for host in &hosts {
        let config = localize(include_str!("../../../../deploy/systemd/node.toml"))
            .replace(&format!("advertise = \"{}\"", hosts[0]), &format!("advertise = \"{host}\""))
            .replace("0.0.0.0", host);
        let path = file(&format!("{host}.toml"));
        std::fs::write(&path, config).unwrap();
        let args = [format!("--config={path}"), format!("--http={host}:8050"), format!("--peer={host}:8051")];
        let mut node = Node::new(host, &files.path().join(host), args);
        node.start().await;
        nodes.push(node);
    }
    let as_root = async |args: &[&str]| {
        muster(&[&["-e", &nodes[0].endpoint(), "--secret", &file("secret")], args].concat()).await
    };
    as_root(&["wait", "safe-to-stop"]).await.exits(0);
    let doctor = as_root(&["doctor"]).await;
    // Other tests may slow down the disk, but no other finding is acceptable.
    let mut faults = doctor.out.lines().filter(|line| line.starts_with("warning") || line.starts_with("critical"));
    assert!(faults.all(|line| line.contains("slow")), "{}", doctor.out);
    assert!(doctor.status == Some(0) || doctor.out.contains("slow"), "{}{}", doctor.out, doctor.err);

    let job = localize(include_str!("../../../../deploy/prometheus/prometheus.yaml"));
    let targets = job.lines().find_map(|line| line.trim().strip_prefix("- targets: ")).unwrap();
    for target in serde_json::from_str::<[String; 3]>(targets).unwrap() {
        let page = Http::default().get(format!("http://{target}/metrics")).ok().await.text();
        assert!(page.contains("muster_has_leader 1"), "{page}");
    }

    as_root(&["user", "add", "backup", "--no-password"]).await.exits(0);
    as_root(&["user", "grant", "backup", "root"]).await.exits(0);
    as_root(&["user", "profile", "backup", &file("backup")]).await.exits(0);
    let cron = localize(include_str!("../../../../deploy/cron/muster-backup"));
    let program = binaries::program("muster").display().to_string();
    let variables = Vec::from_iter(cron.lines().filter(|line| line.starts_with("MUSTER_")));
    system("env", &[&variables[..], &[&program, "backup", &file("today.backup")]].concat()).await.exits(0);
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
