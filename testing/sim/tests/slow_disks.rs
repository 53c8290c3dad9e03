//! Slow syncs depose no leader, and prevent no election.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, reason = "tests")]

use muster_sim::cluster::Cluster;
use muster_sim::scene::{ask, put, run_for, start_cluster};
use muster_sim_runtime::Millis;

/// Writes through a node for this long. The values are so long that the log is purged meanwhile.
fn write_for(cluster: &mut Cluster, node: usize, time: Millis) {
    for _ in 0..time / 200 {
        ask(cluster, node, put(&"v".repeat(8_000)));
        run_for(cluster, 200);
    }
}

fn term(cluster: &Cluster, node: usize) -> u64 {
    cluster.inspect(node, |it| it.view.raft_metrics().term).unwrap()
}

#[test]
fn slow_syncs_depose_no_leader() {
    for (at_leader, at_followers) in [(400, 400), (400, 0), (0, 400), (900, 900), (0, 900)] {
        let mut cluster = start_cluster(1, 3);
        let leader = cluster.leader().unwrap();
        let before = term(&cluster, leader);
        for node in 0..3 {
            cluster.sim.delay_syncs(node, if node == leader { at_leader } else { at_followers });
        }
        write_for(&mut cluster, leader, 15_000);
        assert_eq!(
            term(&cluster, leader),
            before,
            "syncs of {at_leader} ms at the leader, {at_followers} ms elsewhere"
        );
    }
}

#[test]
fn slow_disks_elect_a_leader_within_10_s() {
    // The number of nodes, the delay of their syncs, and whether one of the followers has a fast disk.
    let cases = [(3, 150, false), (3, 500, false), (5, 500, false), (3, 500, true), (5, 500, true)];
    for (seed, (count, delay, has_fast_disk)) in (1..).zip(cases) {
        for power_fails in [false, true] {
            let mut cluster = start_cluster(seed, count);
            let leader = cluster.leader().unwrap();
            let follower = (leader + 1) % count;
            for node in (0..count).filter(|node| !(has_fast_disk && *node == follower)) {
                cluster.sim.delay_syncs(node, delay);
            }
            write_for(&mut cluster, leader, 1_000);
            cluster.stop(leader, power_fails);
            let died = muster_sim_runtime::now();
            let case = format!("{count} nodes, {delay} ms, a fast disk: {has_fast_disk}, power fails: {power_fails}");
            while !ask(&cluster, follower, put("value")).wait(&mut cluster).is_acked() {
                assert!(muster_sim_runtime::now() - died < 10_000, "{case}");
            }
            println!("{case}: a write after {} ms", muster_sim_runtime::now() - died);
        }
    }
}
