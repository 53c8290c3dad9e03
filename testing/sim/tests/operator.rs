//! Changes of the nodes: the impatient operator, and scenes for single rules.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::sync::Arc;
use std::time::Duration;

use muster_sim::cluster::Cluster;
use muster_sim::operator::{
    Signals, run, run_under_faults, run_with_isolated_restores, run_with_restores, run_with_takeovers,
};
use muster_sim::ring::RingClient;
use muster_sim::scene::{ask, put, run_for, spawn_on, start_cluster, until};
use muster_store::model::Author;
use muster_test_support::history::ring::RingWrite;
use muster_test_support::seeds;
use tokio::time::{Instant, sleep};

fn wait_for_voters(cluster: &mut Cluster, count: usize) {
    until(cluster, &format!("{count} voters"), |cluster| (cluster.voters() == count).then_some(()));
    run_for(cluster, 500);
}

#[test]
fn an_impatient_operator_loses_nothing() {
    for seed in seeds::all(1..=2) {
        run(seed, Signals::Current).unwrap_or_else(|story| panic!("seed {seed}: {story}"));
    }
}

#[test]
fn with_the_old_readiness_the_operator_breaks_the_cluster() {
    assert!((1..=20).any(|seed| run(seed, Signals::CatchUpOnly).is_err()));
}

#[test]
fn an_operator_who_believes_the_signals_loses_nothing() {
    for seed in seeds::all([1]) {
        run_under_faults(seed, Signals::Current).unwrap_or_else(|story| panic!("seed {seed}: {story}"));
    }
}

#[test]
fn with_the_signals_of_3_8_that_operator_stops_the_writes() {
    let story = (1..=20).find_map(|seed| run_under_faults(seed, Signals::ResponsesOnly).err()).expect("a seed fails");
    assert!(story.ends_with("for new writes: /kv takes none"), "{story}");
}

#[test]
fn restores_never_leave_two_clusters() {
    for seed in seeds::all(1..=2) {
        run_with_restores(seed).unwrap_or_else(|story| panic!("seed {seed}: {story}"));
    }
}

#[test]
fn a_replaced_cluster_stops_serving_wherever_it_returns() {
    for seed in seeds::all([1]) {
        run_with_takeovers(seed).unwrap_or_else(|story| panic!("seed {seed}: {story}"));
    }
}

#[test]
fn the_restores_of_3_8_leave_two_clusters() {
    let is_split =
        |seed| run_with_isolated_restores(seed).is_err_and(|story| story.contains("two clusters acknowledge"));
    assert!((1..=5).any(is_split));
}

#[test]
fn a_node_that_joined_shortly_before_a_death_takes_over_at_once() {
    let mut cluster = Cluster::new(1, 4);
    cluster.replace_after = "5m";
    (0..3).for_each(|node| cluster.start(node));
    wait_for_voters(&mut cluster, 3);
    let write = RingWrite { value: Some("value".to_owned()), context: None };
    RingClient::new(&cluster, 0).begin(&cluster, 0, "key", Some(write)).wait(&mut cluster);
    cluster.start(3);
    until(&mut cluster, "four owners", |cluster| cluster.is_ring_settled(0..4).ok());
    run_for(&mut cluster, 10_000);
    cluster.stop(0, true);
    until(&mut cluster, "three owners", |cluster| cluster.is_ring_settled(1..4).ok());
    until(&mut cluster, "the end of the dead member", |cluster| {
        let status = cluster.inspect_parts(1, |parts| parts.status())?;
        (status.health.len() == 3 && status.failures_tolerated == 1).then_some(())
    });
}

#[test]
fn a_new_node_stays_unready_while_slots_have_no_quorum() {
    let mut cluster = Cluster::new(1, 6);
    cluster.replace_after = "5m";
    (0..5).for_each(|node| cluster.start(node));
    wait_for_voters(&mut cluster, 5);
    let write = RingWrite { value: Some("value".to_owned()), context: None };
    RingClient::new(&cluster, 0).begin(&cluster, 0, "key", Some(write)).wait(&mut cluster);
    (3..5).for_each(|node| cluster.stop(node, false));
    cluster.start(5);
    run_for(&mut cluster, 50_000);
    let why_not_ready = |cluster: &Cluster| cluster.inspect_parts(5, |parts| parts.why_not_ready()).unwrap();
    let failed = why_not_ready(&cluster);
    let [(_, why)] = &failed[..] else { panic!("{failed:?}") };
    assert!(why.contains("no quorum without the disks of n3 (") && why.contains("), n4 ("), "{why}");
    cluster.start(3);
    until(&mut cluster, "its readiness", |cluster| why_not_ready(cluster).is_empty().then_some(()));
}

#[test]
fn nodes_that_stopped_first_name_the_last_voters() {
    let mut cluster = start_cluster(1, 5);
    cluster.set_bootstrapped();
    (0..2).for_each(|node| cluster.stop(node, false));
    wait_for_voters(&mut cluster, 3);
    (2..5).for_each(|node| cluster.stop(node, false));
    (0..3).for_each(|node| cluster.start(node));
    until(&mut cluster, "the names of the missing voters", |cluster| {
        let why = cluster.inspect(0, |it| it.view.no_leader_reason())?;
        (why == "1 of 3 voters are up, 2 are needed; not seen: n3, n4").then_some(())
    });
    cluster.start(3);
    until(&mut cluster, "a leader", Cluster::leader);
    cluster.start(4);
    wait_for_voters(&mut cluster, 5);
}

#[test]
fn the_zone_of_the_bootstrap_nodes_may_fail() {
    let mut cluster = Cluster::new(1, 7);
    cluster.zones = "aaabbcc".chars().collect();
    (0..5).for_each(|node| cluster.start(node));
    wait_for_voters(&mut cluster, 5);
    (5..7).for_each(|node| cluster.start(node));
    run_for(&mut cluster, 3_000);
    (0..3).for_each(|node| cluster.stop(node, true));
    until(&mut cluster, "a leader", Cluster::leader);
    assert!(ask(&cluster, 3, put("after")).wait(&mut cluster).is_acked());
}

#[test]
fn a_dead_node_without_slots_holds_up_no_move() {
    let mut cluster = Cluster::new(1, 5);
    cluster.replace_after = "5m";
    (0..5).for_each(|node| cluster.start(node));
    wait_for_voters(&mut cluster, 5);
    let leader = cluster.leader().unwrap();
    // The first layout leaves this node out. But it still seems alive, so the leader makes it a member.
    cluster.stop((leader + 1) % 5, false);
    let write = RingWrite { value: Some("value".to_owned()), context: None };
    RingClient::new(&cluster, 0).begin(&cluster, leader, "key", Some(write)).wait(&mut cluster);
    let owner = (leader + 2) % 5;
    let id = cluster.identity(owner).unwrap();
    cluster.stop(owner, false);
    let parts = cluster.inspect_parts(leader, Arc::clone).unwrap();
    let removal = spawn_on(&cluster, leader, async move {
        while !parts.handover.check_safe_to_stop(None).await.ok {
            let deadline = Instant::now() + Duration::from_secs(1);
            let _: Result<_, _> = parts.replication.requests.remove_dead_member(id, &Author::Node, deadline).await;
            sleep(Duration::from_secs(1)).await;
        }
    });
    removal.wait(&mut cluster);
}

#[test]
fn a_node_that_returns_creates_the_ring_with_live_owners() {
    run(1_798_533_802, Signals::Current).unwrap_or_else(|story| panic!("{story}"));
}
