//! The leader sends fewer heartbeats while all members answer.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use muster_sim::cluster::Cluster;
use muster_sim::scene::{run_for, start_cluster};

/// The number of messages from one node to another in ten seconds.
fn count_messages(cluster: &mut Cluster, from: usize, to: usize) -> usize {
    cluster.sim.sent();
    run_for(cluster, 10_000);
    cluster.sim.sent().iter().filter(|sent| (sent.from.0, sent.to.0) == (from, to)).count()
}

#[test]
fn a_silent_member_doubles_the_heartbeats() {
    let mut cluster = start_cluster(1, 3);
    let [leader, follower, silent] = [0, 1, 2].map(|offset| (cluster.leader().unwrap() + offset) % 3);
    run_for(&mut cluster, 5_000);
    let healthy = count_messages(&mut cluster, leader, follower);
    cluster.sim.pause(silent);
    let degraded = count_messages(&mut cluster, leader, follower);
    // Both counts include about 60 pings, probes and reports. A missing member also causes a few checks of addresses.
    assert!((150..180).contains(&healthy) && (250..310).contains(&degraded), "{healthy} and {degraded} messages");
}

#[test]
fn an_idle_leader_survives_a_pause_of_280_ms() {
    let mut cluster = start_cluster(1, 3);
    let leader = cluster.leader().unwrap();
    let term = |cluster: &Cluster| cluster.inspect(leader, |node| node.view.raft_metrics().term);
    let before = term(&cluster);
    // The pauses begin at different times between two heartbeats.
    for delay in (0..100).step_by(10) {
        run_for(&mut cluster, 1_000 + delay);
        cluster.sim.pause(leader);
        run_for(&mut cluster, 280);
        cluster.sim.resume(leader);
    }
    run_for(&mut cluster, 1_000);
    assert_eq!((cluster.leader(), term(&cluster)), (Some(leader), before));
}
