//! All machines are restored from snapshots that were taken at different moments.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::Duration;

use muster_api::ring::Ring;
use muster_e2e::cli::{muster, run};
use muster_e2e::cluster::SOON;
use muster_e2e::directory::{copy, replace};
use muster_e2e::{Cluster, Node, Plan, eventually};

use crate::backups::recovery::{ends_with, recover};

/// The time for a rebuild, the moves of all slots, and a round of anti-entropy.
const LATER: Duration = Duration::from_secs(120);
const KEYS: usize = 15;

fn paths(prefix: &str) -> Vec<String> {
    (0..KEYS).flat_map(|n| [format!("/kv/{prefix}/{n}"), format!("/d/{prefix}/{n}")]).collect()
}

pub(crate) async fn write(cluster: &Cluster, node: usize, prefix: &str) {
    for path in paths(prefix) {
        let put = async || cluster.http.put(cluster.nodes[node].url(&path), "x").send().await.ok();
        eventually("a write succeeds", SOON, async || put().await.filter(|response| response.is_ok())).await;
    }
}

/// Returns whether a node serves all keys. It may refuse them, but must not deny that they exist.
pub(crate) async fn serves(cluster: &Cluster, node: usize, prefix: &str) -> bool {
    for path in paths(prefix) {
        let consistency = if path.starts_with("/kv") { "linearizable" } else { "quorum" };
        let get = cluster.http.get(cluster.nodes[node].url(&path)).query("consistency", consistency);
        let Ok(response) = get.send().await else { return false };
        if !response.is_ok() {
            assert!(response.status >= 500, "{path} at node {node}: {}", response.text());
            return false;
        }
    }
    true
}

/// Copies the disks of these nodes at one moment.
fn take_snapshots(cluster: &Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.nodes[*node].process.pause());
    for &node in nodes {
        copy(cluster.nodes[node].dir(), &cluster.directory(&format!("snapshot-{node}"))).unwrap();
    }
    nodes.iter().for_each(|node| cluster.nodes[*node].process.resume());
}

fn restore_snapshots(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(Node::kill);
    for (at, node) in cluster.nodes.iter().enumerate() {
        replace(&cluster.directory(&format!("snapshot-{at}")), node.dir()).unwrap();
    }
}

async fn wait_until_doctor_says(cluster: &Cluster, text: &str) -> String {
    let output = eventually(text, LATER, async || {
        let output = muster(&["-r", &cluster.registry.url(), "doctor"]).await.out;
        Vec::from_iter(output.split_whitespace()).join(" ").contains(text).then_some(output)
    });
    let output = output.await;
    eprintln!("{output}");
    output
}

async fn assert_full_strength(cluster: &mut Cluster, prefixes: &[&str]) {
    eventually("the ring lists no former node", LATER, async || {
        let ring: Ring = cluster.http.get(cluster.nodes[0].url("/cluster/ring")).send().await.ok()?.parsed()?;
        (ring.nodes.len() == cluster.nodes.len() && ring.nodes.iter().all(|node| node.alive)).then_some(())
    })
    .await;
    for node in 0..cluster.nodes.len() {
        for prefix in prefixes {
            eventually("the node serves", SOON, async || serves(cluster, node, prefix).await.then_some(())).await;
        }
    }
    muster(&["-r", &cluster.registry.url(), "--timeout", "50s", "wait", "safe-to-stop"]).await.exits(0);
    cluster.same_everywhere("").await;
}

/// Follows the procedure that `muster doctor` prints.
async fn recover_as_advised(cluster: &mut Cluster) {
    let advice = wait_until_doctor_says(cluster, "muster-node rejoin").await;
    assert!(
        !advice.contains("witness") && !advice.contains("abandon-data") && !advice.contains("cluster retire"),
        "{advice}"
    );
    let id = cluster.status(0).await.cluster_id.unwrap().to_string();
    let mut ends = Vec::new();
    for node in &mut cluster.nodes {
        node.stop().await;
        let preview = recover(node.dir(), &[]).await.exits(0);
        ends.push((!preview.out.contains("DIVERGED"), ends_with(&preview)));
    }
    let newest = (0..ends.len()).max_by_key(|node| ends[*node]).unwrap();
    recover(cluster.nodes[newest].dir(), &["--replace", "--confirm", &id]).await.exits(0);
    cluster.nodes[newest].start().await;
    for node in (0..ends.len()).filter(|node| *node != newest) {
        run(
            "muster-node",
            &["rejoin", "--even-if-no-quorum", "--data-dir", cluster.nodes[node].dir().to_str().unwrap()],
            b"",
        )
        .await
        .exits(0);
        cluster.nodes[node].start().await;
    }
}

/// Restores the `late` nodes to a later moment than the `early` nodes, which accept writes before the others start.
async fn fork(early: &[usize], late: &[usize]) -> Cluster {
    let mut cluster = Plan::new(early.len() + late.len()).start().await;
    write(&cluster, 0, "old").await;
    take_snapshots(&cluster, early);
    write(&cluster, late[0], "lost").await;
    take_snapshots(&cluster, late);
    restore_snapshots(&mut cluster);
    for &node in early {
        cluster.nodes[node].start().await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a rebuild and for anti-entropy"]
async fn a_newer_disk_that_starts_late_is_quarantined_and_stays_readable() {
    let mut cluster = fork(&[0, 1, 3, 4], &[2]).await;
    write(&cluster, 0, "new").await;
    let endpoint = cluster.endpoint(0);
    muster(&["-e", &endpoint, "cluster", "config", "auto-rebuild", "off"]).await.exits(0);
    cluster.nodes[2].start().await;
    eventually("the node reports the divergence", SOON, async || {
        assert!(!serves(&cluster, 2, "new").await);
        cluster.nodes[2].process.has_logged("holds writes that the cluster lacks").then_some(())
    })
    .await;
    for path in ["/kv/lost/0", "/d/old/0", "/readyz"] {
        let refusal = cluster.http.get(cluster.nodes[2].url(path)).expect(503).await.text();
        assert!(refusal.contains("the leader's log contradicts"), "{path}: {refusal}");
    }
    wait_until_doctor_says(&cluster, "automatic rebuilds are off").await;
    muster(&["-e", &endpoint, "cluster", "config", "auto-rebuild", "on"]).await.exits(0);
    let finding = wait_until_doctor_says(&cluster, "quarantined data that holds writes that the cluster lacks").await;
    assert_full_strength(&mut cluster, &["old", "new"]).await;
    assert!(cluster.everything(2, "lost/").await.is_empty());

    // These are the steps of docs/operations/machine-snapshots.md.
    let name = finding.split_whitespace().find(|word| word.ends_with("-diverged")).unwrap();
    let dir = cluster.directory("lost-writes");
    copy(&cluster.nodes[2].dir().join(name), &dir).unwrap();
    let id = cluster.status(0).await.cluster_id.unwrap().to_string();
    assert!(recover(&dir, &[]).await.exits(0).out.contains("THIS LOG HAS DIVERGED"));
    recover(&dir, &["--isolated", "--confirm", &id]).await.exits(0);
    let host = muster_e2e::cluster::own_loopback();
    let addresses = ["--http".to_owned(), format!("{host}:9050"), "--peer".to_owned(), format!("{host}:9051")];
    let mut reader = Node::new("reader", &dir, addresses);
    reader.start().await;
    muster(&["-e", &reader.endpoint(), "wait", "leader"]).await.exits(0);
    let exported = muster(&["-e", &reader.endpoint(), "export", "lost/"]).await.exits(0).out;
    assert!((0..KEYS).all(|n| exported.contains(&format!("lost/{n}"))), "{exported}");
    std::fs::remove_dir_all(cluster.nodes[2].dir().join(name)).unwrap();
    write(&cluster, 2, "undisturbed").await;
    assert_full_strength(&mut cluster, &["old", "new"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the witness files and for anti-entropy"]
async fn snapshots_that_are_far_apart_need_the_printed_procedure() {
    let mut cluster = Plan::new(3).start().await;
    for (node, prefix) in ["a", "b", "c"].into_iter().enumerate() {
        write(&cluster, node, prefix).await;
        tokio::time::sleep(Duration::from_secs(8)).await;
        take_snapshots(&cluster, &[node]);
    }
    restore_snapshots(&mut cluster);
    // The newest disk remembers more of both others. If it came last, they might confirm each other and heal by
    // themselves.
    for node in cluster.nodes.iter_mut().rev() {
        node.start().await;
    }
    recover_as_advised(&mut cluster).await;
    assert_full_strength(&mut cluster, &["a", "b", "c"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts five nodes three times"]
async fn the_procedure_keeps_the_writes_since_the_restore() {
    let mut cluster = fork(&[0, 1, 2], &[3, 4]).await;
    cluster.usable().await;
    // Some slots have no quorum without the late nodes.
    let mut acknowledged = Vec::new();
    for path in paths("new") {
        let put = cluster.http.put(cluster.nodes[0].url(&path), "x").query("timeout", "1s");
        if put.send().await.is_ok_and(|response| response.is_ok()) {
            acknowledged.push(path);
        }
    }
    assert!(acknowledged.len() > KEYS, "{acknowledged:?}");
    cluster.spawn_all();
    cluster.ready_all().await;
    recover_as_advised(&mut cluster).await;
    assert_full_strength(&mut cluster, &["old"]).await;
    for path in acknowledged {
        cluster.http.get(cluster.nodes[4].url(&path)).ok().await;
    }
}
