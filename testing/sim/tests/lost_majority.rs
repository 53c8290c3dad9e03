//! A leader loses its majority. Its followers must notice, and leases must get their time back.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use muster_sim::client::Worker;
use muster_sim::cluster::Cluster;
use muster_sim::faults::{Fault, isolate, repair};
use muster_sim::scene::{ask, put, run_for, spawn, start_cluster, until};
use muster_sim_runtime::Millis;
use muster_test_support::history::coordination::{Invocation, Reply, TTL, Transport};
use muster_test_support::history::operation::{Call, Freshness, Seen};

const LIFE: Millis = TTL.as_millis() as Millis;

fn send(cluster: &mut Cluster, node: usize, invocation: Invocation) -> Reply {
    let transport =
        Worker { number: 0, nodes: cluster.requests.clone(), recorder: cluster.recorder.clone(), control: None };
    spawn(cluster, async move { transport.send(node, &invocation).await }).wait(cluster)
}

fn has_key(cluster: &mut Cluster, node: usize, freshness: Freshness) -> bool {
    match ask(cluster, node, Call::Get { key: "key".to_owned(), freshness }).wait(cluster) {
        Seen::Read { found, .. } => found.is_some(),
        other => panic!("the read failed: {other:?}"),
    }
}

fn working_leader(cluster: &Cluster) -> Option<usize> {
    (0..cluster.count()).find(|&node| cluster.inspect(node, |it| it.view.is_active_leader()) == Some(true))
}

#[test]
fn a_minority_with_the_leader_notices_within_3_s() {
    let mut cluster = start_cluster(1, 5);
    let minority = Fault::LeaderInMinority.begin(&mut cluster).on;
    assert_eq!(minority.len(), 2);
    run_for(&mut cluster, 3_000);
    for &node in &minority {
        assert_eq!(cluster.inspect(node, |it| it.view.leader()), Some(None), "n{node}");
    }
    let successor = working_leader(&cluster).unwrap();
    let term = cluster.inspect(successor, |it| it.view.raft_metrics().term);
    repair(&mut cluster);
    until(&mut cluster, "a complete cluster", |cluster| cluster.is_complete().ok());
    assert_eq!(
        cluster.inspect(successor, |it| it.view.raft_metrics().term),
        term,
        "the minority deposed the successor"
    );
}

/// The outages are shorter and longer than the time after which the leader steps down. Each begins so late that the
/// lease's deadline comes while the leader still believes in its majority.
#[test]
fn a_lease_gets_the_time_of_an_outage_back() {
    let mut cluster = start_cluster(1, 3);
    for fault in [Fault::LostMajority, Fault::PauseAll] {
        for outage in [700, 1_500, 7_000] {
            let Reply::Granted(lease) = send(&mut cluster, 0, Invocation::Grant) else { panic!("no lease") };
            assert_eq!(send(&mut cluster, 0, Invocation::Attach("key".to_owned(), Some(lease))), Reply::Done);
            assert_eq!(send(&mut cluster, 0, Invocation::Renew(lease)), Reply::Done);
            run_for(&mut cluster, LIFE - 200);
            fault.begin(&mut cluster);
            run_for(&mut cluster, outage);
            repair(&mut cluster);
            assert_eq!(send(&mut cluster, 0, Invocation::Renew(lease)), Reply::Done, "{fault:?} for {outage} ms");
            assert!(has_key(&mut cluster, 0, Freshness::Linearizable));
            run_for(&mut cluster, 2 * LIFE);
            assert!(!has_key(&mut cluster, 0, Freshness::Linearizable), "the lease must still end");
        }
    }
}

/// The lessor treats leases of five minutes and more like this key.
#[test]
fn a_key_with_a_ttl_gets_the_time_of_an_outage_back() {
    let mut cluster = start_cluster(1, 3);
    assert_eq!(send(&mut cluster, 0, Invocation::Attach("key".to_owned(), None)), Reply::Done);
    Fault::LostMajority.begin(&mut cluster);
    run_for(&mut cluster, 7_000);
    repair(&mut cluster);
    let leader = until(&mut cluster, "a leader", working_leader);
    run_for(&mut cluster, LIFE / 4);
    assert!(has_key(&mut cluster, leader, Freshness::Linearizable));
    run_for(&mut cluster, LIFE);
    assert!(!has_key(&mut cluster, leader, Freshness::Linearizable));
}

/// The leader keeps its term, and the key's deadline comes before the leader can notice the outage.
#[test]
fn a_key_outlives_a_deadline_at_the_start_of_an_outage() {
    let mut cluster = start_cluster(1, 3);
    assert_eq!(send(&mut cluster, 0, Invocation::Attach("key".to_owned(), None)), Reply::Done);
    run_for(&mut cluster, LIFE - 150);
    Fault::LostMajority.begin(&mut cluster);
    run_for(&mut cluster, 700);
    repair(&mut cluster);
    assert!(has_key(&mut cluster, 0, Freshness::Linearizable));
    run_for(&mut cluster, LIFE);
    assert!(!has_key(&mut cluster, 0, Freshness::Linearizable));
}

/// The counterexample of `testing/models/leases.pml` with `LOG_TIME_COUNTS_OUTAGES`. The leader keeps its term through the
/// outage, so its next entry could tell the next leader that the TTL has passed.
#[test]
fn the_next_leader_does_not_count_an_outage_against_a_ttl() {
    let mut cluster = start_cluster(1, 1);
    assert_eq!(send(&mut cluster, 0, Invocation::Attach("key".to_owned(), None)), Reply::Done);
    run_for(&mut cluster, 300);
    cluster.sim.pause(0);
    run_for(&mut cluster, 7_000);
    cluster.sim.resume(0);
    assert_eq!(send(&mut cluster, 0, Invocation::Attach("other".to_owned(), None)), Reply::Done);
    cluster.stop(0, false);
    cluster.start(0);
    until(&mut cluster, "a leader", working_leader);
    run_for(&mut cluster, LIFE / 4);
    assert!(has_key(&mut cluster, 0, Freshness::Linearizable));
    run_for(&mut cluster, LIFE);
    assert!(!has_key(&mut cluster, 0, Freshness::Linearizable));
}

#[test]
fn a_follower_reads_its_write_without_a_leader() {
    let mut cluster = start_cluster(1, 3);
    let follower = (cluster.leader().unwrap() + 1) % 3;
    run_for(&mut cluster, 500);
    assert!(ask(&cluster, follower, put("value")).wait(&mut cluster).is_acked());
    isolate(&mut cluster, follower);
    assert!(has_key(&mut cluster, follower, Freshness::Local));
    run_for(&mut cluster, 2_000);
    assert!(has_key(&mut cluster, follower, Freshness::Local));
}
