//! The network fails only in part: for large packets, for new connections, or for calls in one direction.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, reason = "tests")]

use std::sync::Arc;
use std::time::Duration;

use muster_api::health::{Check, LeaderFault, LeaderFaultKind};
use muster_sim::cluster::Cluster;
use muster_sim::faults::{Fault, repair};
use muster_sim::scene::{Response, ask, put, run_for, spawn_on, start_cluster, until};
use muster_sim::signals;
use muster_store::model::{Author, BrokenRule};
use muster_test_support::history::operation::Seen;
use tokio::time::Instant;

/// Checks the signals under a fault of the paths for which `is_chosen(from the leader, to the leader)` holds. The
/// checker must report `violation` if the nodes check no links.
fn check_signals(fault: Fault, is_chosen: fn(bool, bool) -> bool, violation: &str) {
    let run = || {
        let cluster = &mut signals::start(1, 3);
        let leader = cluster.leader().unwrap();
        let active = fault.begin_on_paths(cluster, &|from, to| is_chosen(from == leader, to == leader));
        signals::check(cluster, &active, 2_000)
    };
    let summary = run().unwrap();
    println!("{fault:?}: {summary}");
    assert!(summary.contains("dropped"), "{summary}");
    let found = BrokenRule::ChecksNoLinks.run_with_defect(run).unwrap_err();
    assert!(found.contains(violation), "{found}");
}

fn term(cluster: &Cluster) -> u64 {
    cluster.inspect(0, |it| it.view.raft_metrics().term).unwrap()
}

fn leader_fault(cluster: &Cluster) -> Option<LeaderFault> {
    let status = cluster.inspect_parts(cluster.leader()?, |parts| parts.status())?;
    status.health_of(status.id)?.leader_fault.clone()
}

fn count_ready(cluster: &Cluster) -> usize {
    (0..cluster.count())
        .filter(|node| cluster.inspect_parts(*node, |it| it.why_not_ready().is_empty()).unwrap())
        .count()
}

fn ask_safe_to_stop(cluster: &mut Cluster, node: usize) -> Check {
    let handover = cluster.inspect_parts(node, |parts| parts.handover.clone()).unwrap();
    spawn_on(cluster, node, async move { handover.check_safe_to_stop(None).await }).wait(cluster)
}

#[test]
fn a_leader_whose_large_packets_are_lost_hands_over() {
    check_signals(Fault::LargeLost, |from, to| from || to, "is ready, but its writes keep failing");
}

#[test]
fn a_leader_that_cannot_be_called_hands_over() {
    check_signals(Fault::CallsCut, |_, to| to, "is ready, but its writes keep failing");
}

#[test]
fn a_leader_must_not_stop_if_its_followers_cannot_connect_to_each_other() {
    check_signals(Fault::NewConnectionsCut, |from, to| !from && !to, "was safe to stop, but writes have ended");
}

#[test]
fn a_leader_stays_and_says_why_if_all_links_are_broken() {
    let cluster = &mut signals::start(1, 3);
    let before = term(cluster);
    let leader = cluster.leader().unwrap();
    Fault::LargeLost.begin_on_paths(cluster, &|_, _| true);
    ask(cluster, leader, put(&"v".repeat(2_000)));
    run_for(cluster, 12_000);
    let fault = leader_fault(cluster).unwrap();
    assert_eq!(fault.kind, LeaderFaultKind::CannotReplicate);
    assert_eq!(fault.stays_because.unwrap(), "the other voters cannot form a working quorum");
    assert_eq!(count_ready(cluster), 0);
    repair(cluster);
    run_for(cluster, 4_000);
    assert_eq!((term(cluster), count_ready(cluster), leader_fault(cluster)), (before, 3, None));
}

#[test]
fn large_values_on_slow_links_cause_no_handover() {
    let cluster = &mut signals::start(1, 3);
    let before = term(cluster);
    let leader = cluster.leader().unwrap();
    (0..3).for_each(|to| cluster.sim.link(leader, to, |link| link.stream_rate = Some(60)));
    for _ in 0..6 {
        assert!(ask(cluster, leader, put(&"v".repeat(100_000))).wait(cluster).is_acked());
    }
    assert_eq!(leader_fault(cluster).unwrap().kind, LeaderFaultKind::Slow);
    // One follower is enough to commit a write. If the other got it together with the next value, it would really lag.
    run_for(cluster, 3_000);
    ask(cluster, leader, put(&"v".repeat(1_000_000)));
    run_for(cluster, 14_000);
    assert_eq!(leader_fault(cluster).unwrap().kind, LeaderFaultKind::Stalled);
    assert_eq!((term(cluster), count_ready(cluster)), (before, 3));
}

#[test]
fn slow_commits_are_not_blamed_on_links_that_only_refuse_new_connections() {
    let cluster = &mut signals::start(1, 3);
    let before = term(cluster);
    let leader = cluster.leader().unwrap();
    Fault::NewConnectionsCut.begin_on_paths(cluster, &|from, _| from == leader);
    (0..3).for_each(|to| cluster.sim.link(leader, to, |link| link.stream_rate = Some(60)));
    for _ in 0..6 {
        assert!(ask(cluster, leader, put(&"v".repeat(100_000))).wait(cluster).is_acked());
    }
    assert!(!ask_safe_to_stop(cluster, leader).ok, "the links were not checked");
    assert_eq!((term(cluster), count_ready(cluster)), (before, 3));
}

/// Starts three nodes. The check of the link to the node after the leader takes more than a second.
fn start_with_a_slow_follower() -> Cluster {
    let mut cluster = start_cluster(1, 3);
    let slow = (cluster.leader().unwrap() + 1) % 3;
    (0..3).for_each(|from| cluster.sim.link(from, slow, |link| link.stream_rate = Some(8)));
    run_for(&mut cluster, 2_000);
    cluster
}

/// Puts the slow follower 25 s behind while `check` is running, so that the other two nodes are needed.
fn write_during<T: Clone>(cluster: &mut Cluster, check: &Response<T>) -> T {
    let leader = cluster.leader().unwrap();
    run_for(cluster, 500);
    assert!(ask(cluster, leader, put(&"v".repeat(200_000))).wait(cluster).is_acked());
    assert!(check.seen().is_none(), "the check has ended before the write");
    check.wait(cluster)
}

#[test]
fn safe_to_stop_notices_a_node_that_falls_behind_while_the_links_are_checked() {
    for asked in 0..3 {
        let cluster = &mut start_with_a_slow_follower();
        assert!(ask_safe_to_stop(cluster, asked).ok, "the slow link alone stops nothing");
        let handover = cluster.inspect_parts(asked, |parts| parts.handover.clone()).unwrap();
        let check = spawn_on(cluster, asked, async move { handover.check_safe_to_stop(None).await });
        let check = write_during(cluster, &check);
        assert!(!check.ok, "n{asked} says: {}", check.message);
    }
}

#[test]
fn a_removal_notices_a_node_that_falls_behind_while_the_links_are_checked() {
    let cluster = &mut start_with_a_slow_follower();
    let leader = cluster.leader().unwrap();
    let fast = cluster.identity((leader + 2) % 3).unwrap();
    let replication = cluster.inspect(leader, Arc::clone).unwrap();
    let removal = spawn_on(cluster, leader, async move {
        let deadline = Instant::now() + Duration::from_secs(5);
        replication.requests.remove_live_member(fast, &Author::Node, deadline).await.map_err(|why| why.to_string())
    });
    let refusal = write_during(cluster, &removal).unwrap_err();
    assert!(refusal.contains("the cluster needs"), "{refusal}");
    assert!(ask(cluster, leader, put("v")).wait(cluster).is_acked());
}

#[test]
fn a_write_that_never_left_its_node_is_not_applied() {
    let cluster = &mut signals::start(1, 3);
    let leader = cluster.leader().unwrap();
    let follower = (leader + 1) % 3;
    Fault::CallsCut.begin_on_paths(cluster, &|from, to| (from, to) == (follower, leader));
    // Until the open connection has timed out, a write does leave the node.
    run_for(cluster, 6_000);
    let seen = ask(cluster, follower, put("value")).wait(cluster);
    assert!(matches!(seen, Seen::Failed(_)), "{seen:?}");
    assert_eq!((cluster.leader(), count_ready(cluster)), (Some(leader), 2));
}

#[test]
fn a_broken_link_that_no_quorum_needs_is_only_a_warning_even_at_its_ends() {
    let cluster = &mut start_cluster(1, 5);
    let ends = [1, 2].map(|offset| (cluster.leader().unwrap() + offset) % 5);
    Fault::CallsCut.begin_on_paths(cluster, &|from, to| ends.contains(&from) && ends.contains(&to));
    run_for(cluster, 6_000);
    let check = ask_safe_to_stop(cluster, ends[0]);
    assert!(check.ok && check.message.contains("cannot reach"), "{check:?}");
}

#[test]
fn a_restarted_node_is_ready_only_once_its_ring_serves() {
    let cluster = &mut signals::start(1, 3);
    let leader = cluster.leader().unwrap();
    let [restarted, silent] = [1, 2].map(|offset| (leader + offset) % 3);
    cluster.stop(restarted, false);
    Fault::CallsCut.begin_on_paths(cluster, &|from, to| (from, to) == (restarted, silent));
    cluster.start(restarted);
    let failed_checks = |cluster: &Cluster| cluster.inspect_parts(restarted, |parts| parts.why_not_ready());
    until(cluster, "a wait for the ring", |cluster| {
        failed_checks(cluster)?.into_iter().find(|it| it.1.contains("ring files"))
    });
    until(cluster, "readiness", |cluster| failed_checks(cluster).filter(Vec::is_empty));
}
