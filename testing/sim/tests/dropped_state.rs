//! A follower whose state release 4.2 has dropped starts, and gets a snapshot even from a leader that has never purged its log.
#![allow(clippy::unwrap_used, reason = "tests")]

use muster_sim::cluster::Cluster;
use muster_sim::scene::{ask, put, start_cluster, until};
use muster_test_support::history::operation::{Call, Condition, Freshness, Seen};

#[test]
fn a_leader_with_a_complete_log_restores_a_dropped_state() {
    let mut cluster = start_cluster(1, 3);
    let leader = cluster.leader().unwrap();
    let follower = (leader + 1) % 3;
    let get = || Call::Get { key: "key".to_owned(), freshness: Freshness::Linearizable };
    ask(&cluster, leader, put("value")).wait(&mut cluster);
    ask(&cluster, follower, get()).wait(&mut cluster);
    cluster.inspect_parts(follower, |parts| parts.simulate_dropped_state()).unwrap().unwrap();
    let id = cluster.identity(follower);
    cluster.stop(follower, false);
    // Release 4.2 dropped a state only for a snapshot that ends after the log.
    ask(&cluster, leader, Call::Delete { key: "other".to_owned(), condition: Condition::Always, again: None })
        .wait(&mut cluster);
    assert_eq!(cluster.inspect(leader, |replication| replication.view.raft_metrics().purged_index), Some(0));

    cluster.start(follower);
    let is_installed = |cluster: &Cluster| cluster.inspect(follower, |it| it.view.raft_metrics().purged_index > 0);
    until(&mut cluster, "a snapshot", |cluster| is_installed(cluster).filter(|is_installed| *is_installed));
    let restored = ask(&cluster, follower, get()).wait(&mut cluster);
    assert!(matches!(&restored, Seen::Read { found: Some(found), .. } if found.value == "value"), "{restored:?}");
    assert_eq!(cluster.identity(follower), id);
}
