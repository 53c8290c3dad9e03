//! A follower that has dropped its state gets a snapshot even from a leader that has never purged its log.
#![allow(clippy::unwrap_used, reason = "tests")]

use muster_sim::scene::{ask, put, start_cluster, until};
use muster_test_support::history::operation::{Call, Freshness, Seen};

#[test]
fn a_leader_with_a_complete_log_restores_a_dropped_state() {
    let mut cluster = start_cluster(1, 3);
    let leader = cluster.leader().unwrap();
    let follower = (leader + 1) % 3;
    assert_eq!(cluster.inspect(leader, |replication| replication.view.raft_metrics().purged_index), Some(0));
    cluster.inspect_parts(follower, |parts| parts.simulate_dropped_state()).unwrap().unwrap();
    ask(&cluster, leader, put("value")).wait(&mut cluster);

    until(&mut cluster, "a snapshot", |cluster| {
        cluster.inspect(follower, |replication| replication.view.has_dropped_state()).filter(|is_dropped| !is_dropped)
    });
    let get = || Call::Get { key: "key".to_owned(), freshness: Freshness::Linearizable };
    let restored = ask(&cluster, follower, get()).wait(&mut cluster);
    assert!(matches!(&restored, Seen::Read { found: Some(found), .. } if found.value == "value"), "{restored:?}");
}
