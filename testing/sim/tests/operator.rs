//! Changes of the nodes: the impatient operator, and scenes for single rules.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::sync::Arc;
use std::time::Duration;

use muster_node::model::Author;
use muster_sim::cluster::Cluster;
use muster_sim::operator::{Signals, run};
use muster_sim::ring::RingClient;
use muster_sim::scene::{ask, put, run_for, spawn_on, start_cluster, until};
use muster_test_support::history::ring::RingWrite;
use tokio::time::{Instant, sleep};

fn wait_for_voters(cluster: &mut Cluster, count: usize) {
    until(cluster, &format!("{count} voters"), |cluster| (cluster.voters() == count).then_some(()));
    run_for(cluster, 500);
}

#[test]
fn an_impatient_operator_loses_nothing() {
    for seed in 1..=2 {
        run(seed, Signals::Present).unwrap_or_else(|story| panic!("seed {seed}: {story}"));
    }
}

#[test]
fn with_the_old_readiness_the_operator_breaks_the_cluster() {
    assert!((1..=5).any(|seed| run(seed, Signals::CatchUpOnly).is_err()));
}

#[test]
fn nodes_that_stopped_first_name_the_last_voters() {
    let mut cluster = start_cluster(1, 5);
    cluster.set_founded();
    (0..2).for_each(|node| cluster.stop(node, false));
    wait_for_voters(&mut cluster, 3);
    (2..5).for_each(|node| cluster.stop(node, false));
    (0..3).for_each(|node| cluster.start(node));
    until(&mut cluster, "the names of the missing voters", |cluster| {
        let why = cluster.look(0, |it| it.view.why_no_leader())?;
        (why == "1 of 3 voters are alive, 2 are needed; not seen: n3, n4").then_some(())
    });
    cluster.start(3);
    until(&mut cluster, "a leader", Cluster::leader);
    cluster.start(4);
    wait_for_voters(&mut cluster, 5);
}

#[test]
fn the_zone_of_the_founders_may_fail() {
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
    let parts = cluster.look_at_parts(leader, Arc::clone).unwrap();
    let removal = spawn_on(&cluster, leader, async move {
        while !parts.lifecycle.safe_to_stop().await.ok {
            let deadline = Instant::now() + Duration::from_secs(1);
            let _: Result<_, _> = parts.replication.requests.remove(id, &Author::Node, deadline).await;
            sleep(Duration::from_secs(1)).await;
        }
    });
    removal.wait(&mut cluster);
}

#[test]
fn a_node_that_returns_creates_the_ring_with_live_owners() {
    run(1_798_533_802, Signals::Present).unwrap_or_else(|story| panic!("{story}"));
}
