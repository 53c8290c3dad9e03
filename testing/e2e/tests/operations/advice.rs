//! Follows the advice to delete, move, empty or abandon data, on five nodes with data in both keyspaces.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;
use std::time::Duration;

use muster_api::ring::Ring;
use muster_e2e::cli::{CommandOutput, muster};
use muster_e2e::{Cluster, Node, Plan, eventually};

use crate::disks::machine_snapshots::{serves, write};
use crate::operations::lifecycle::run_in;

const LATER: Duration = Duration::from_secs(180);

async fn run(cluster: &Cluster, command: &str) -> CommandOutput {
    let line = format!("-e {} --timeout 40s {command}", cluster.endpoint(0));
    muster(&Vec::from_iter(line.split(' '))).await
}

async fn succeed(cluster: &Cluster, command: &str) -> String {
    let attempt = async || Some(run(cluster, command).await).filter(|it| it.status == Some(0));
    eventually(command, LATER, attempt).await.out
}

async fn wait_for_ring(cluster: &Cluster, holds: impl Fn(&Ring) -> bool) {
    eventually("the ring is at rest", LATER, async || {
        let ring: Ring = cluster.http.get(cluster.nodes[0].url("/cluster/ring")).send().await.ok()?.parsed()?;
        (ring.moving + ring.waiting == 0 && holds(&ring)).then_some(())
    })
    .await;
}

async fn start_five() -> Cluster {
    let cluster = Plan::new(5).start().await;
    cluster.client().ring().put("first", "").await.unwrap();
    wait_for_ring(&cluster, |ring| ring.nodes.len() == 5).await;
    write(&cluster, 0, "k").await;
    cluster
}

async fn assert_nothing_is_lost(cluster: &Cluster) {
    eventually("all keys are served", LATER, async || serves(cluster, 0, "k").await.then_some(())).await;
}

fn move_away(node: &Node) {
    fs::rename(node.dir(), node.dir().with_extension("moved")).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_advice_of_recover_keeps_the_ring_data_of_all_survivors() {
    let mut cluster = start_five().await;
    let id = cluster.status(0).await.cluster_id.unwrap().to_string();
    cluster.nodes.iter_mut().for_each(Node::kill);
    let advice = run_in(cluster.nodes[0].dir(), &["recover", "--replace", "--confirm", &id]).await.exits(0).out;
    let command = "muster-node rejoin --data-dir DIR --even-if-no-quorum";
    assert!(advice.contains(command), "{advice}");
    cluster.nodes[0].start().await;
    succeed(&cluster, "wait leader").await;

    // One disk is lost. The other nodes start unchanged, are fenced, and then need no flag.
    for node in &mut cluster.nodes[1..4] {
        node.start().await;
        eventually("a fence", LATER, async || node.process.has_logged("run `muster-node rejoin`").then_some(())).await;
        node.stop().await;
        run_in(node.dir(), &["rejoin"]).await.exits(0);
        node.start().await;
    }
    wait_for_ring(&cluster, |ring| ring.nodes.iter().all(|node| node.alive || node.name == "n5")).await;
    succeed(&cluster, "cluster retire n5 --abandon-data").await;

    succeed(&cluster, "cluster check").await;
    let report = run(&cluster, "doctor").await.out;
    assert!(report.contains("`set-aside-*`") && report.contains("`-last-copy`"), "{report}");
    for entry in cluster.nodes.iter().flat_map(|node| fs::read_dir(node.dir()).unwrap().flatten()) {
        if entry.file_name().to_string_lossy().starts_with("set-aside-") {
            fs::remove_dir_all(entry.path()).unwrap();
        }
    }
    assert_nothing_is_lost(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_advice_for_replacing_and_retiring_nodes_loses_nothing() {
    let mut cluster = start_five().await;
    // This is what `doctor` advises for a failing or a small disk.
    succeed(&cluster, "wait safe-to-stop=n3").await;
    cluster.nodes[2].stop().await;
    move_away(&cluster.nodes[2]);
    cluster.nodes[2].start().await;
    succeed(&cluster, "wait safe-to-stop").await;

    assert!(succeed(&cluster, "cluster retire n5 -o table").await.contains("delete its data dir"));
    cluster.nodes[4].kill();
    cluster.nodes[4].wipe();

    cluster.nodes[3].kill();
    assert!(succeed(&cluster, "cluster retire n4 -o table").await.contains("Keep "));
    wait_for_ring(&cluster, |ring| ring.nodes.iter().all(|node| node.alive || node.target == 0)).await;
    cluster.nodes[3].wipe();
    assert_nothing_is_lost(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn two_lost_disks_are_given_up_only_with_the_flag_that_retire_names() {
    let mut cluster = start_five().await;
    // A stop lets the last writes reach their third owner.
    for node in &mut cluster.nodes[3..] {
        node.stop().await;
    }
    succeed(&cluster, "put other 1").await;
    assert!(run(&cluster, "cluster retire n4").await.exits(1).err.contains("--abandon-data"));
    for name in ["n4", "n5"] {
        let advice = succeed(&cluster, &format!("cluster retire {name} --abandon-data -o table")).await;
        assert!(advice.contains("Keep "), "{advice}");
    }
    assert_nothing_is_lost(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_advice_of_restore_keeps_both_keyspaces() {
    let mut cluster = start_five().await;
    let backup = cluster.directory("backup").display().to_string();
    succeed(&cluster, &format!("backup {backup}")).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    let dir = cluster.nodes[0].dir();
    assert!(run_in(dir, &["restore", &backup, "--replace"]).await.exits(1).err.contains("Move it away"));
    cluster.nodes.iter().for_each(move_away);
    assert!(run_in(dir, &["restore", &backup, "--replace"]).await.exits(0).out.contains("use an empty data directory"));
    cluster.spawn_all();
    cluster.ready_all().await;
    succeed(&cluster, "wait safe-to-stop").await;
    assert_nothing_is_lost(&cluster).await;
}
