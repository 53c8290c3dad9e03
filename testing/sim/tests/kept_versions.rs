//! Kept versions outlast everything that ends a history.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use muster_server::flags::Restore;
use muster_sim::cluster::Cluster;
use muster_sim::kept::{compact, keep_all_keys, read_versions};
use muster_sim::scene::{ask, put, run_for, spawn_on, start_cluster, until};
use muster_sim_runtime::disk::BadBlock;
use muster_store::model::{ClusterVersion, Lifetime, Operation, Origin, Put};
use muster_store::state::Change;
use muster_test_support::history::operation::{Call, Condition};

const KEYS: [&str; 3] = ["key", "range/9", "expiring"];

fn write(cluster: &mut Cluster, operation: impl Into<Operation>) {
    let keyspace = cluster.inspect_parts(0, |parts| parts.keyspace.clone()).unwrap();
    let (operation, origin) = (operation.into(), Origin { message: Some("why".into()), ..Origin::NODE });
    let write = async move { keyspace.write(operation, origin, Duration::from_secs(5)).await };
    spawn_on(cluster, 0, write).wait(cluster).unwrap();
}

fn read_all(cluster: &mut Cluster, node: usize) -> [Vec<Change>; 3] {
    KEYS.map(|key| read_versions(cluster, node, key).unwrap())
}

/// Three nodes without a history. They keep a large value that was replaced, a range delete and an expiry.
fn cluster_with_versions() -> (Cluster, [Vec<Change>; 3]) {
    let mut cluster = start_cluster(1, 3);
    cluster.set_bootstrapped();
    keep_all_keys(&mut cluster).unwrap();
    write(&mut cluster, Put::new("key", "x".repeat(100_000)));
    write(&mut cluster, Put::new("key", "small"));
    (0..10).for_each(|number| write(&mut cluster, Put::new(format!("range/{number}"), "")));
    write(&mut cluster, Operation::DeletePrefix("range/".into()));
    write(&mut cluster, Put::new("expiring", "no TTL"));
    write(&mut cluster, Put { lifetime: Lifetime::Ttl(1_000), ..Put::new("expiring", "for a second") });
    run_for(&mut cluster, 3_000);
    write(&mut cluster, Put::new("last", ""));
    compact(&mut cluster, 0).unwrap();
    run_for(&mut cluster, 4_000);

    let kept = read_all(&mut cluster, 0);
    assert_eq!(kept.each_ref().map(Vec::len), [2, 2, 3]);
    assert_eq!(kept[1][0].attribution.message.as_deref(), Some("why"));
    assert_eq!(kept[2][0].attribution.author.as_deref(), Some("(lease expired)"));
    (cluster, kept)
}

fn wait_until_ready(cluster: &mut Cluster, node: usize) {
    let is_ready = |cluster: &Cluster| cluster.inspect_parts(node, |parts| parts.why_not_ready().is_empty());
    until(cluster, "a ready node", |cluster| (is_ready(cluster) == Some(true)).then_some(()));
}

#[test]
fn a_snapshot_and_a_recovery_keep_the_versions() {
    let (mut cluster, kept) = cluster_with_versions();
    // Purge the log.
    for number in 0..50 {
        let put = Call::Put {
            key: format!("f{number}"),
            value: "v".repeat(4_000),
            condition: Condition::Always,
            again: None,
        };
        assert!(ask(&cluster, 0, put).wait(&mut cluster).is_acked());
        run_for(&mut cluster, 50);
    }
    cluster.stop(2, false);
    cluster.wipe(2);
    cluster.start(2);
    until(&mut cluster, "a complete cluster", |cluster| cluster.is_complete().ok());
    assert!(cluster.directory().join("n2/state/2").exists(), "the node has installed a snapshot");
    assert_eq!(read_all(&mut cluster, 2), kept);

    let id = cluster.inspect(2, |it| it.view.cluster_id()).flatten().unwrap();
    (0..3).for_each(|node| cluster.stop(node, false));
    cluster.recover(2, id).unwrap();
    cluster.start(2);
    wait_until_ready(&mut cluster, 2);
    assert_eq!(read_all(&mut cluster, 2), kept);
}

#[test]
fn a_kept_value_in_a_bad_block_is_repaired() {
    let (mut cluster, kept) = cluster_with_versions();
    let values = std::fs::read_dir(cluster.directory().join("n0/state/1/values")).unwrap();
    let file = File::open(values.map(|entry| entry.unwrap().path()).min().unwrap()).unwrap();
    cluster.sim.break_block(0, BadBlock { file, offset: 50_000, failures_left: u64::MAX });
    assert!(read_versions(&mut cluster, 0, "key").is_err());
    let repairs = |cluster: &Cluster| cluster.inspect_parts(0, |parts| parts.status().integrity.repairs.len());
    until(&mut cluster, "a repair", |cluster| (repairs(cluster) == Some(1)).then_some(()));
    assert_eq!(read_all(&mut cluster, 0), kept);
}

#[test]
fn a_restore_keeps_the_versions_and_raises_a_held_cluster_version() {
    let (mut cluster, kept) = cluster_with_versions();
    let parts = cluster.inspect_parts(0, Arc::clone).unwrap();
    let backup = spawn_on(&cluster, 0, async move { parts.simulate_backup().await.unwrap() }).wait(&mut cluster);
    let mut restore = Restore { file: cluster.directory().join("backup"), ..Restore::default() };
    std::fs::write(&restore.file, backup).unwrap();
    restore.purpose.replace = Some(Vec::new());
    for node in 0..3 {
        cluster.stop(node, false);
        cluster.wipe(node);
    }
    cluster.restore(0, &restore).unwrap();
    cluster.more_flags.push("--hold-version".to_owned());
    (0..3).for_each(|node| cluster.start(node));
    for node in 0..3 {
        wait_until_ready(&mut cluster, node);
        assert_eq!(read_all(&mut cluster, node), kept);
        assert_eq!(cluster.inspect(node, |it| it.view.cluster_version()), Some(ClusterVersion::V9));
    }
    assert!(ask(&cluster, 0, put("after")).wait(&mut cluster).is_acked());
    assert_eq!(read_versions(&mut cluster, 1, "key").unwrap()[1..], kept[0]);
}

#[test]
fn a_deleted_key_is_forgotten_after_30_days() {
    // The last clock is wrong for less than the interval of the search.
    for (days, back, left) in [(29, 0, [2, 2, 3]), (31, 0, [2, 0, 0]), (31, 31, [2, 2, 3])] {
        let mut cluster = Cluster::new(1, 1);
        cluster.start(0);
        wait_until_ready(&mut cluster, 0);
        keep_all_keys(&mut cluster).unwrap();
        for key in ["key", "key", "range/9", "expiring", "expiring"] {
            write(&mut cluster, Put::new(key, ""));
        }
        for key in ["range/", "expiring"] {
            write(&mut cluster, Operation::DeletePrefix(key.into()));
        }
        write(&mut cluster, Put::new("last", ""));
        compact(&mut cluster, 0).unwrap();
        cluster.sim.move_clock(0, days * 86_400_000);
        run_for(&mut cluster, 25_000);
        cluster.sim.move_clock(0, -back * 86_400_000);
        run_for(&mut cluster, 25_000);
        assert_eq!(read_all(&mut cluster, 0).each_ref().map(Vec::len), left, "{days} days ahead, and {back} back");
    }
}
