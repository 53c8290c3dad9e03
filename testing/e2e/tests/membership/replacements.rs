//! An operator replaces and removes nodes, and trusts only readiness and the responses of the command line.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::os::unix::fs::symlink;
use std::time::{Duration, Instant};

use muster_e2e::cli::{CommandOutput, muster};
use muster_e2e::cluster::SOON;
use muster_e2e::disk::Disk;
use muster_e2e::{Cluster, Plan, eventually};

/// 60 s: votes move after ten, and a thousand slots move in several steps.
const LATER: Duration = Duration::from_secs(60);

async fn ask(cluster: &Cluster, node: usize, args: &[&str]) -> CommandOutput {
    muster(&[&["--endpoint", &cluster.endpoint(node)], args].concat()).await
}

async fn start_until_ready(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].start().await;
    let url = cluster.nodes[node].url("/readyz");
    eventually("the node is ready", LATER, async || cluster.http.get(&url).send().await.ok()?.is_ok().then_some(()))
        .await;
}

fn paths() -> impl Iterator<Item = String> {
    (0..20).flat_map(|number| ["kv", "d"].map(|space| format!("/{space}/{number}?timeout=20s")))
}

async fn write_keys(cluster: &Cluster, node: usize, bytes: usize) {
    for path in paths() {
        cluster.http.put(cluster.nodes[node].url(&path), vec![7; bytes]).ok().await;
    }
}

async fn read_and_write_keys(cluster: &Cluster, node: usize) {
    for path in paths() {
        cluster.http.get(cluster.nodes[node].url(&path)).ok().await;
    }
    write_keys(cluster, node, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn every_node_can_be_replaced_in_either_order() {
    let mut cluster = Cluster::start(3).await;
    write_keys(&cluster, 0, 1).await;
    for node in 0..3 {
        cluster.nodes[node].stop().await;
        cluster.nodes[node].wipe();
        start_until_ready(&mut cluster, node).await;
    }
    for old in 0..3 {
        let new = cluster.add(&[]);
        start_until_ready(&mut cluster, new).await;
        cluster.nodes[old].kill();
    }
    read_and_write_keys(&cluster, 5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_cannot_leave_right_after_another_has_died() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    ask(&cluster, leader, &["wait", "safe-to-stop"]).await.exits(0);
    cluster.nodes[(leader + 1) % 3].kill();
    let refused = ask(&cluster, leader, &["cluster", "retire", cluster.nodes[(leader + 2) % 3].name()]).await.exits(1);
    assert!(refused.err.contains("Nothing was changed"), "{}", refused.err);
    assert!(!cluster.client().admin().safe_to_stop().await.unwrap().ok);
    cluster.usable().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn five_nodes_scale_down_to_three_that_tolerate_a_failure() {
    let mut cluster = Cluster::start(5).await;
    for node in [4, 3] {
        cluster.nodes[node].stop().await;
        ask(&cluster, 0, &["wait", "safe-to-stop"]).await.exits(0);
    }
    let status = cluster.status(0).await;
    assert_eq!((status.voters.len(), status.failures_tolerated), (3, 1));
    // The new ring must not count on the stopped nodes.
    write_keys(&cluster, 0, 1).await;
    cluster.start_all().await;
    let status = cluster.status(0).await;
    assert_eq!((status.voter_failures_tolerated, status.failures_tolerated), (2, 1));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_node_leaves_on_sigterm_or_stays_a_member() {
    let mut cluster = Plan::new(4).args(&["--leave-on-stop", "--ring-rate", "1MiB"]).start().await;
    write_keys(&cluster, 0, 1_000_000).await;
    let first = cluster.nodes[3].id(&cluster.http).await;
    let ring = cluster.client().ring();
    cluster.nodes[3].process.send_terminate();
    eventually("slots move", SOON, async || (ring.layout().await.ok()?.moving > 0).then_some(())).await;
    assert!(cluster.nodes[3].stop().await.success(), "the second signal interrupts");
    cluster.nodes[0].kill();
    cluster.nodes[2].process.send_terminate();
    let is_refused = async || cluster.nodes[2].process.has_logged("cannot leave yet").then_some(());
    eventually("a refusal, because it would take the last majority", LATER, is_refused).await;
    assert!(cluster.nodes[2].stop().await.success());
    cluster.start_all().await;
    assert_eq!(cluster.nodes[3].id(&cluster.http).await, first);

    assert!(cluster.nodes[3].process.terminate(LATER).await.success());
    assert!(cluster.client().admin().safe_to_stop().await.unwrap().ok);
    start_until_ready(&mut cluster, 3).await;
    assert_ne!(cluster.nodes[3].id(&cluster.http).await, first);
    cluster.nodes[0].kill();
    read_and_write_keys(&cluster, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_leadership_returns_to_the_higher_priority() {
    let mut cluster = Plan::new(3).args(&["--voters", "3"]).start().await;
    let preferred = cluster.add(&["--priority", "1"]);
    for _ in 0..2 {
        start_until_ready(&mut cluster, preferred).await;
        ask(&cluster, 0, &["wait", "leader=n4"]).await.exits(0);
        cluster.nodes[preferred].kill();
        cluster.usable().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_probe_of_the_ring_needs_no_leader() {
    let mut cluster = Plan::new(1).args(&["--voters", "1"]).start().await;
    write_keys(&cluster, 0, 1).await;
    for _ in 0..2 {
        let new = cluster.add(&[]);
        start_until_ready(&mut cluster, new).await;
    }
    for (killed, fails) in [(0, "/readyz"), (1, "/readyz/ring")] {
        cluster.http.get(cluster.nodes[2].url("/readyz/ring")).ok().await;
        cluster.nodes[killed].kill();
        let url = cluster.nodes[2].url(fails);
        eventually(fails, SOON, async || (cluster.http.get(&url).send().await.ok()?.status == 503).then_some(())).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and /dev/fuse"]
async fn a_replacement_that_cannot_catch_up_fails_no_request_to_the_ring() {
    let disk = Disk::mount().expect("this test needs root and /dev/fuse");
    let mut cluster = Plan::new(3).args(&["--snapshot-every", "1MiB", "--log-keep", "1MiB"]).start().await;
    let write_ring_for = async |cluster: &Cluster, seconds| {
        let began = Instant::now();
        for key in (0..200).cycle().take_while(|_| began.elapsed().as_secs() < seconds) {
            cluster.http.put(cluster.nodes[0].url(&format!("/d/{key}")), "value").ok().await;
        }
    };
    write_keys(&cluster, 0, 1).await;
    for key in 0..100 {
        cluster.http.put(cluster.nodes[0].url(&format!("/kv/large/{key}?timeout=20s")), vec![7; 1 << 20]).ok().await;
    }
    cluster.nodes[2].kill();
    // Under a new leader, the replacement would not count as far behind at first.
    write_ring_for(&cluster, 8).await;

    // The disk is too small for the data of /kv.
    disk.fill(150 << 20);
    let new = cluster.add(&[]);
    symlink(disk.path(), cluster.nodes[new].dir()).unwrap();
    cluster.nodes[new].start().await;
    write_ring_for(&cluster, 15).await;
    assert!(cluster.status(new).await.revision < 100, "the replacement has caught up");
    cluster.http.get(cluster.nodes[0].url("/readyz/ring")).ok().await;

    disk.empty();
    ask(&cluster, 0, &["--timeout", "90s", "wait", "safe-to-stop"]).await.exits(0);
    cluster.nodes[1].kill();
    read_and_write_keys(&cluster, new).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_node_keeps_trying_to_leave_until_the_leader_returns() {
    let mut cluster = Plan::new(2).args(&["--leave-on-stop"]).start().await;
    cluster.nodes[0].process.pause();
    cluster.nodes[1].process.send_terminate();
    let is_waiting = async || cluster.nodes[1].process.has_logged("cannot leave yet").then_some(());
    eventually("the reason", SOON, is_waiting).await;
    // The outage outlasts the time for which a node tries in a hopeless case.
    let write = cluster.http.put(cluster.nodes[1].url("/kv/k?timeout=8s"), "").within(SOON);
    assert!(!write.send().await.unwrap().is_ok());
    cluster.nodes[0].process.resume();
    assert!(cluster.nodes[1].process.wait(LATER).await.success());
    assert!(cluster.nodes[1].process.has_logged("this node was removed from its cluster"));
    cluster.http.put(cluster.nodes[0].url("/kv/k"), "").ok().await;

    // No other member remains, so the last node neither waits nor warns.
    assert!(cluster.nodes[0].process.terminate(SOON).await.success());
    assert!(cluster.nodes[0].process.has_logged("no other voter would remain"));
    assert!(cluster.nodes.iter().all(|node| !node.process.has_logged("loses its quorum")));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn all_nodes_exit_if_all_are_told_to_leave() {
    let mut cluster = Plan::new(3).args(&["--leave-on-stop"]).start().await;
    cluster.http.put(cluster.nodes[0].url("/d/k"), "").ok().await;
    cluster.nodes.iter().for_each(|node| node.process.send_terminate());
    for node in &mut cluster.nodes {
        assert!(node.process.wait(LATER).await.success());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn only_the_node_whose_stop_costs_the_quorum_says_so() {
    let mut cluster = Plan::new(3).start().await;
    cluster.http.put(cluster.nodes[0].url("/d/k"), "").ok().await;
    muster(&["-e", &cluster.endpoint(0), "wait", "safe-to-stop"]).await.exits(0);
    let leader = cluster.leader().await;
    let order = [1, 2, 0].map(|offset| (leader + offset) % 3);
    for (stopped, node) in order.into_iter().enumerate() {
        eventually("the node knows who is up", SOON, async || {
            let health = cluster.status(node).await.health;
            (health.iter().filter(|it| it.up).count() == 3 - stopped).then_some(())
        })
        .await;
        cluster.nodes[node].stop().await;
    }
    let logs = order.map(|node| cluster.nodes[node].process.run_log());
    assert_eq!(logs.each_ref().map(|log| log.contains("loses its quorum")), [false, true, false]);
    assert!(logs[1].contains("of /kv, and requests for"), "{}", logs[1]);
}
