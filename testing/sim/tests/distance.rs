//! Distant nodes need no tuning, and their writes do not wait for each other.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, reason = "tests")]

use muster_sim::cluster::Cluster;
use muster_sim::scene::{ask, put, run_for, until};
use muster_sim_runtime::{Millis, now};

fn start_apart(count: usize, round_trip: Millis) -> Cluster {
    let mut cluster = Cluster::new(1, count);
    cluster.replace_after = "5m";
    for from in 0..count {
        (0..count).for_each(|to| cluster.sim.link(from, to, |link| link.delay = round_trip / 2..=round_trip / 2));
        cluster.start(from);
    }
    until(&mut cluster, "a complete cluster", |cluster| cluster.is_complete().ok());
    cluster.set_bootstrapped();
    run_for(&mut cluster, 3_000);
    cluster
}

/// Checks that a node can write within 10 s, and that it then keeps its leader.
fn recovers(cluster: &mut Cluster, node: usize, case: &str) {
    let began = now();
    while !ask(cluster, node, put("value")).wait(cluster).is_acked() && now() - began < 10_000 {
        run_for(cluster, 10);
    }
    println!("{case}: a write after {} ms", now() - began);
    assert!(now() - began < 10_000, "{case}");
    let leadership = |cluster: &Cluster| cluster.inspect(node, |it| (it.view.leader(), it.view.raft_metrics().term));
    let first = leadership(cluster);
    for _ in 0..60 {
        run_for(cluster, 100);
        assert_eq!(leadership(cluster), first, "{case}");
    }
}

#[test]
fn nodes_300_ms_apart_elect_a_leader_and_keep_it() {
    for (count, power_fails) in [(3, false), (3, true), (5, true)] {
        let mut cluster = start_apart(count, 300);
        let leader = cluster.leader().unwrap();
        let follower = (leader + 1) % count;
        cluster.stop(leader, power_fails);
        recovers(&mut cluster, follower, &format!("{count} nodes, power fails: {power_fails}"));
        (0..count).filter(|node| *node != leader).for_each(|node| cluster.stop(node, power_fails));
        (0..count).for_each(|node| cluster.start(node));
        recovers(&mut cluster, follower, &format!("{count} nodes restart"));
    }
}

#[test]
fn busy_nodes_300_ms_apart_stay_ready() {
    let mut cluster = start_apart(3, 300);
    for step in 0..400 {
        ask(&cluster, step % 3, put("value"));
        run_for(&mut cluster, 50);
        for node in 0..3 {
            let seen = cluster.inspect_parts(node, |parts| (parts.why_not_ready(), parts.status().failures_tolerated));
            assert_eq!(seen, Some((Vec::new(), 1)), "n{node} at step {step}");
        }
    }
}

#[test]
fn a_write_does_not_wait_for_earlier_batches() {
    let mut cluster = start_apart(3, 100);
    let leader = cluster.leader().unwrap();
    for (node, limit) in [(leader, 120), ((leader + 1) % 3, 220)] {
        for _ in 0..60 {
            ask(&cluster, node, put("earlier"));
            run_for(&mut cluster, 2);
        }
        let began = now();
        assert!(ask(&cluster, node, put("value")).wait(&mut cluster).is_acked());
        assert!(now() - began <= limit, "{} ms", now() - began);
    }
}

#[test]
fn a_follower_applies_its_own_write_without_waiting_for_the_replication_stream() {
    let mut cluster = start_apart(3, 10);
    let follower = (cluster.leader().unwrap() + 1) % 3;
    let mut time_of_write = |node| {
        run_for(&mut cluster, 20);
        let began = now();
        assert!(ask(&cluster, node, put("value")).wait(&mut cluster).is_acked());
        now() - began
    };
    // Each fsync takes a random time, so only the fastest of many writes shows the round trips alone.
    let fastest = |times: [Millis; 100]| times.into_iter().min().unwrap();
    let at_leader = fastest([(follower + 2) % 3; 100].map(&mut time_of_write));
    let at_follower = fastest([follower; 100].map(&mut time_of_write));
    assert_eq!(at_follower, at_leader + 10, "forwarding adds exactly one round trip");
}

#[test]
fn an_entry_that_takes_seconds_to_cross_a_link_is_committed() {
    let mut cluster = start_apart(3, 2);
    let leader = cluster.leader().unwrap();
    cluster.stop((leader + 1) % 3, false);
    // At 8 kB/s, the entry takes longer than the usual timeout of an append request.
    cluster.sim.link(leader, (leader + 2) % 3, |link| link.stream_rate = Some(8));
    ask(&cluster, leader, put(&"v".repeat(24_000)));
    run_for(&mut cluster, 10_000);
    assert!(ask(&cluster, leader, put("later")).wait(&mut cluster).is_acked());
}

#[test]
fn a_new_leader_does_not_resend_entries_that_a_follower_already_has() {
    let mut cluster = start_apart(3, 2);
    let leader = cluster.leader().unwrap();
    let [successor, follower] = [(leader + 1) % 3, (leader + 2) % 3];
    for _ in 0..20 {
        assert!(ask(&cluster, leader, put(&"v".repeat(40_000))).wait(&mut cluster).is_acked());
    }
    run_for(&mut cluster, 1_000);
    cluster.stop(follower, false);
    assert!(ask(&cluster, leader, put("missed")).wait(&mut cluster).is_acked());
    cluster.stop(leader, false);
    // Each of the large entries would occupy this link for 5 s.
    cluster.sim.link(successor, follower, |link| link.stream_rate = Some(8));
    cluster.start(follower);
    recovers(&mut cluster, successor, "the follower lacks one small entry");
}
