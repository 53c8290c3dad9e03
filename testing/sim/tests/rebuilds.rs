//! A node that is too corrupt to start gets the leader's permission, quarantines its data and rejoins, even if the power
//! fails on the way.

use muster_sim::scene::{ask, put, start_cluster, until};
use muster_sim_runtime::disk::Moment;
use muster_test_support::history::operation::{Call, Freshness, Seen};

/// Rebuilds a node whose power fails at its `sync`-th fsync after the start.
fn rebuild(file: &str, sync: u64) {
    let mut cluster = start_cluster(sync, 3);
    cluster.synchronize_clocks();
    ask(&cluster, 0, put("value")).wait(&mut cluster);
    let old_id = cluster.identity(2);
    cluster.stop(2, false);
    cluster.destroy_file(2, file);
    cluster.sim.fail_power_at_sync(2, cluster.sim.syncs(2) + sync, Moment::Before);
    cluster.start(2);
    until(&mut cluster, "the power failure", |cluster| (!cluster.sim.runs(2)).then_some(()));
    cluster.start(2);
    until(&mut cluster, "a complete cluster", |cluster| cluster.is_complete().ok());
    assert_ne!(cluster.identity(2), old_id, "{file}, fsync {sync}");
    let get = || Call::Get { key: "key".to_owned(), freshness: Freshness::Linearizable };
    let [rebuilt, original] = [2, 0].map(|node| match ask(&cluster, node, get()).wait(&mut cluster) {
        Seen::Read { found, applied, .. } => (found, applied),
        other => panic!("n{node} returned {other:?}"),
    });
    assert_eq!(rebuilt, original, "{file}, fsync {sync}");
}

#[test]
fn a_corrupt_node_rebuilds_itself() {
    rebuild("log/control", 6);
}

#[test]
#[ignore = "repeats its scene for many fsyncs"]
fn a_rebuild_survives_a_power_failure_at_each_fsync() {
    for file in ["log/control", "format", "identity.json"] {
        (1..=24).for_each(|sync| rebuild(file, sync));
    }
}
