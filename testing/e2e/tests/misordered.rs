//! Nodes whose tables an earlier release has merged in the wrong order.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::sync::Arc;

use lsm_tree::AbstractTree;
use lsm_tree::compaction::PullDown;
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, eventually};

use crate::healing::{has_quarantine, run, wait_for_finding};

/// Stops all nodes, and merges level 0 into the level `to` in both keyspaces of `nodes`.
async fn stop_and_merge(cluster: &mut Cluster, nodes: &[usize], to: u8) {
    for node in &mut cluster.nodes {
        node.stop().await;
    }
    for node in nodes {
        for tree in ["state/1", "ring/state/1"] {
            let dir = cluster.nodes[*node].dir().join(tree);
            let tree = lsm_tree::Config::new(dir, Default::default(), Default::default()).open().unwrap();
            // The tables of a new tree go straight to the last level.
            for from in if to == 5 { &[6, 0][..] } else { &[0] } {
                tree.compact(Arc::new(PullDown(*from, to)), u64::MAX).unwrap();
            }
        }
    }
}

async fn write_session(cluster: &Cluster, value: &'static str) {
    if cluster.nodes.len() > 1 {
        run(cluster, "wait safe-to-stop").await.exits(0);
    }
    cluster.http.put(cluster.nodes[0].url("/d/session?consistency=all&timeout=20s"), value).ok().await;
}

/// Lets the faulty merge bring back the deleted key `token` on `nodes`, and stops the cluster.
pub(crate) async fn misorder_tables(mut cluster: Cluster, nodes: &[usize]) -> Cluster {
    for command in ["put balance old", "put token valid", "ring put other 1"] {
        run(&cluster, command).await.exits(0);
    }
    write_session(&cluster, "old").await;
    cluster.same_everywhere("token").await;
    stop_and_merge(&mut cluster, nodes, 5).await;
    cluster.start_all().await;
    for command in ["delete token", "put balance new"] {
        run(&cluster, command).await.exits(0);
    }
    write_session(&cluster, "new").await;
    cluster.same_everywhere("balance").await;
    stop_and_merge(&mut cluster, nodes, 6).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_copy_is_reported_and_serves_until_it_is_restored() {
    let mut cluster = misorder_tables(Cluster::start(1).await, &[0]).await;
    let dir = cluster.nodes[0].dir().to_owned();
    let report = run(&cluster, &format!("check --data-dir {}", dir.display())).await.exits(1).out;
    assert_eq!(report.matches("deleted keys may have returned").count(), 2, "{report}");

    cluster.start_all().await;
    let report = wait_for_finding(&cluster, "deleted keys may have returned in /kv and /d on n1", 1).await;
    assert!(report.contains("No node has a sound copy"), "{report}");
    for (command, expected) in [("get balance", "new"), ("get token", "valid"), ("ring get session", "new")] {
        assert_eq!(run(&cluster, command).await.exits(0).out.trim(), expected);
    }

    let backup = dir.with_extension("backup");
    run(&cluster, "delete token").await.exits(0);
    run(&cluster, &format!("backup {}", backup.display())).await.exits(0);
    cluster.nodes[0].stop().await;
    std::fs::rename(&dir, dir.with_extension("old")).unwrap();
    run(&cluster, &format!("restore {} --data-dir {} --isolated", backup.display(), dir.display())).await.exits(0);
    cluster.nodes[0].start().await;
    eventually("a leader", SOON, async || cluster.status(0).await.leader).await;
    assert_eq!(cluster.status(0).await.integrity.unwrap().misordered_keyspaces, []);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for two rebuilds"]
async fn a_misordered_majority_is_rebuilt_from_the_sound_replica() {
    let mut cluster = misorder_tables(Cluster::start(3).await, &[0, 1]).await;
    cluster.start_all().await;
    for node in [0, 1] {
        eventually("a quarantine", 6 * SOON, async || has_quarantine(&cluster, node).then_some(())).await;
    }
    run(&cluster, "wait voters=3").await.exits(0);
    run(&cluster, "cluster check").await.exits(0);
    assert!(!has_quarantine(&cluster, 2));
    for node in &cluster.nodes {
        cluster.http.get(node.url("/kv/token?consistency=linearizable")).expect(404).await;
    }
    assert_eq!(run(&cluster, "ring get session").await.exits(0).out.trim(), "new");
}
