//! Rolling upgrades to a next release, which exists only here. It differs in nothing but its cluster version.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;

use muster_sim::cluster::Cluster;
use muster_sim::scene::{LIMIT, ask, put, run_for, spawn_on, start_cluster, until};
use muster_store::model::ClusterVersion;
use muster_test_support::history::operation::{Call, Condition};

const CURRENT: u16 = ClusterVersion::V9.0;
const NEXT: u16 = CURRENT + 1;

fn install(cluster: &mut Cluster, node: usize, version: u16) {
    cluster.stop(node, false);
    cluster.sim.install_release(node, version == NEXT);
    cluster.start(node);
}

/// Restarts a node with the release of `version`, and gives the leader time to raise the cluster version.
fn roll(cluster: &mut Cluster, node: usize, version: u16) {
    install(cluster, node, version);
    until(cluster, "a complete cluster", |cluster| cluster.is_complete().ok());
    assert!(ask(cluster, node, put("value")).wait(cluster).is_acked());
    run_for(cluster, 3_000);
}

fn versions(cluster: &Cluster) -> Vec<u16> {
    (0..cluster.count()).filter_map(|node| cluster.inspect(node, |it| it.view.cluster_version().0)).collect()
}

fn finalize(cluster: &mut Cluster, node: usize) -> Result<(), String> {
    let parts = cluster.inspect_parts(node, Arc::clone).unwrap();
    spawn_on(cluster, node, async move { parts.simulate_finalize_upgrade().await }).wait(cluster)
}

fn assert_cannot_go_back(cluster: &mut Cluster, node: usize) {
    install(cluster, node, CURRENT);
    let refusal = (0..LIMIT).find_map(|_| cluster.step().err()).unwrap();
    assert!(refusal.contains("written by a newer release"), "{refusal}");
}

#[test]
fn the_version_rises_with_the_last_upgraded_node() {
    let mut cluster = start_cluster(1, 3);
    cluster.set_bootstrapped();
    for node in 0..3 {
        assert_eq!(versions(&cluster), [CURRENT; 3]);
        roll(&mut cluster, node, NEXT);
    }
    assert_eq!(versions(&cluster), [NEXT; 3]);
    assert_cannot_go_back(&mut cluster, 1);
}

#[test]
fn a_node_that_is_down_keeps_the_version() {
    let mut cluster = start_cluster(1, 3);
    cluster.set_bootstrapped();
    roll(&mut cluster, 0, NEXT);
    cluster.stop(2, false);
    install(&mut cluster, 1, NEXT);
    run_for(&mut cluster, 15_000);
    assert!(finalize(&mut cluster, 0).unwrap_err().contains("not all members run this release"));
    assert_eq!(versions(&cluster), [CURRENT; 2]);
}

#[test]
fn a_held_upgrade_can_be_rolled_back_until_it_is_finalized() {
    let mut cluster = start_cluster(1, 3);
    cluster.set_bootstrapped();
    cluster.more_flags.push("--hold-version".to_owned());
    for version in [NEXT, CURRENT, NEXT] {
        for node in 0..3 {
            roll(&mut cluster, node, version);
            assert_eq!(versions(&cluster), [CURRENT; 3]);
        }
    }
    finalize(&mut cluster, 2).unwrap();
    until(&mut cluster, "the next version", |cluster| (versions(cluster) == [NEXT; 3]).then_some(()));
    assert_cannot_go_back(&mut cluster, 0);
}

#[test]
fn a_new_node_needs_the_version_and_gets_it_from_a_snapshot() {
    let mut cluster = start_cluster(1, 4);
    cluster.set_bootstrapped();
    (0..4).for_each(|node| roll(&mut cluster, node, NEXT));
    // Purge the entry that has raised the version.
    for key in 0..100 {
        let value = "v".repeat(4_000);
        let put = Call::Put { key: key.to_string(), value, condition: Condition::Always, again: None };
        assert!(ask(&cluster, 0, put).wait(&mut cluster).is_acked());
        run_for(&mut cluster, 50);
    }

    cluster.stop(3, false);
    cluster.wipe(3);
    install(&mut cluster, 3, CURRENT);
    run_for(&mut cluster, 10_000);
    assert_eq!(cluster.inspect_parts(3, |parts| parts.end_of_log()), Some((0, 0)));

    install(&mut cluster, 3, NEXT);
    until(&mut cluster, "the next version", |cluster| (versions(cluster) == [NEXT; 4]).then_some(()));
    assert_cannot_go_back(&mut cluster, 3);
}
