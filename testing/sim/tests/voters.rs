//! Who may bootstrap, lead and vote while a node is down at the worst moment.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;

use muster_sim::cluster::Cluster;
use muster_sim::scene::{ask, put, run_for, set_setting, start_cluster, until};
use muster_store::model::settings;
use muster_test_support::history::operation::{Call, Freshness};

fn cluster_ids(cluster: &Cluster) -> Vec<(usize, uuid::Uuid)> {
    let id_of = |node| Some((node, cluster.inspect(node, |it| it.view.cluster_id())??));
    (0..cluster.count()).filter_map(id_of).collect()
}

#[test]
fn a_bootstrap_node_that_dies_at_once_is_awaited() {
    for lifetime in [0, 10, 50] {
        let mut cluster = Cluster::new(1, 3);
        // All nodes name each other in `--join`, so they elect the bootstrap node.
        cluster.set_bootstrapped();
        (0..3).for_each(|node| cluster.start(node));
        let (first, id) = until(&mut cluster, "a bootstrap", |cluster| cluster_ids(cluster).pop());
        run_for(&mut cluster, lifetime);
        cluster.stop(first, false);
        run_for(&mut cluster, 15_000);
        cluster.start(first);
        until(&mut cluster, "a complete cluster", |cluster| cluster.is_complete().ok());
        assert_eq!(BTreeSet::from_iter(cluster_ids(&cluster).into_iter().map(|(_, id)| id)), [id].into());
    }
}

/// Reads make the old leader ask who leads. These requests must not keep the other voter from starting an election.
#[test]
fn a_failed_transfer_ends_in_an_election_despite_reads() {
    // openraft gives the successor half an election timeout.
    for pause in [100, 250, 400, 700] {
        let mut cluster = start_cluster(1, 3);
        let leader = cluster.leader().unwrap();
        let [successor, third] = [1, 2].map(|offset| (leader + offset) % 3);
        cluster.stop(third, false);
        run_for(&mut cluster, 1_000);
        cluster.sim.pause(successor);
        cluster.transfer();
        for time in (0..5_000).step_by(10) {
            if time == pause {
                cluster.sim.resume(successor);
            }
            ask(&cluster, leader, Call::Get { key: "key".to_owned(), freshness: Freshness::Local });
            run_for(&mut cluster, 10);
        }
        assert!(cluster.leader().is_some(), "no leader after a pause of {pause} ms");
        assert!(ask(&cluster, leader, put("value")).wait(&mut cluster).is_acked());
    }
}

#[test]
fn five_voters_that_must_remain_refuse_a_write_on_two_disks() {
    let is_acked_by_two = |min_voters| {
        let mut cluster = start_cluster(1, 5);
        set_setting(&mut cluster, settings::MIN_VOTERS.name, min_voters).unwrap();
        let leader = cluster.leader().unwrap();
        [1, 2].into_iter().for_each(|offset| cluster.stop((leader + offset) % 5, false));
        run_for(&mut cluster, 15_000);
        cluster.stop((leader + 3) % 5, false);
        ask(&cluster, leader, put("value")).wait(&mut cluster).is_acked()
    };
    assert_eq!(["3", "5"].map(is_acked_by_two), [true, false]);
}
