//! Rules for leaders and voters that neither the seeds nor the unit tests reach.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;
use std::time::Duration;

use muster_sim::cluster::Cluster;
use muster_sim::scene::{ask, put, run_for, spawn_on, start_cluster, until};
use muster_store::model::Author;
use tokio::time::Instant;

enum Request {
    Lead,
    Leave,
    RemoveAsDead,
}

/// Sends the leader a request about `node`.
fn request(cluster: &mut Cluster, request: Request, node: usize) -> Result<(), String> {
    let (leader, id) = (cluster.leader().unwrap(), cluster.identity(node).unwrap());
    let replication = cluster.inspect(leader, Arc::clone).unwrap();
    let response = spawn_on(cluster, leader, async move {
        let (requests, deadline) = (&replication.requests, Instant::now() + Duration::from_secs(5));
        match request {
            Request::Lead => requests.transfer_leadership(Some(id), &Author::Node, deadline).await,
            Request::Leave => requests.remove_live_member(id, &Author::Node, deadline).await,
            Request::RemoveAsDead => requests.remove_dead_member(id, &Author::Node, deadline).await,
        }
    });
    response.wait(cluster).map_err(|refusal| refusal.to_string())
}

#[track_caller]
fn assert_refused(cluster: &mut Cluster, refused: Request, node: usize, reason: &str) {
    let before = (cluster.leader(), cluster.voters());
    let refusal = request(cluster, refused, node).unwrap_err();
    assert!(refusal.contains(reason), "{refusal}");
    assert!(can_write(cluster, 0));
    assert_eq!((cluster.leader(), cluster.voters()), before);
}

fn can_write(cluster: &mut Cluster, node: usize) -> bool {
    ask(cluster, node, put("value")).wait(cluster).is_acked()
}

/// Starts a cluster that n0 leads, and whose last nodes are learners.
fn start_with_learners(voters: usize, learners: usize) -> Cluster {
    let mut cluster = Cluster::new(1, voters + learners);
    cluster.wanted_voters = voters;
    cluster.replace_after = "5m";
    for node in 0..cluster.count() {
        cluster.start(node);
        run_for(&mut cluster, 1_500);
    }
    cluster.set_bootstrapped();
    assert_eq!((cluster.leader(), cluster.voters()), (Some(0), voters));
    cluster
}

#[test]
fn a_learner_does_not_get_the_leadership() {
    assert_refused(&mut start_with_learners(1, 1), Request::Lead, 1, "is not a voter");
}

#[test]
fn a_voter_with_a_full_disk_does_not_get_the_leadership() {
    let cluster = &mut start_cluster(1, 3);
    cluster.inspect_parts(1, |parts| parts.simulate_full_disk(true));
    run_for(cluster, 1_500);
    assert_refused(cluster, Request::Lead, 1, "has a full disk");
}

#[test]
fn a_running_node_is_not_removed_as_dead() {
    assert_refused(&mut start_cluster(1, 3), Request::RemoveAsDead, 1, "is up");
}

#[test]
fn the_last_voter_does_not_leave() {
    assert_refused(&mut start_with_learners(1, 0), Request::Leave, 0, "no other voter");
}

#[test]
fn three_nodes_with_one_voter_are_not_safe_to_stop() {
    let cluster = &mut start_with_learners(1, 2);
    let parts = cluster.inspect_parts(0, Arc::clone).unwrap();
    let check = spawn_on(cluster, 0, async move { parts.handover.check_safe_to_stop(None).await }).wait(cluster);
    assert!(!check.ok && check.message.contains("requires 3 voters"), "{check:?}");
}

#[test]
fn a_voter_with_a_higher_priority_takes_over() {
    let cluster = &mut start_with_learners(3, 0);
    cluster.stop(2, false);
    cluster.more_flags = vec!["--priority=9".to_owned()];
    cluster.start(2);
    until(cluster, "the takeover", |cluster| cluster.leader().filter(|leader| *leader == 2));
}

#[test]
fn a_new_cluster_accepts_no_write_before_the_expected_nodes_have_joined() {
    let cluster = &mut Cluster::new(1, 3);
    cluster.set_bootstrapped();
    cluster.more_flags = vec!["--bootstrap-expect=3".to_owned()];
    (0..3).for_each(|node| cluster.start(node));
    let first = until(cluster, "a leader", |cluster| cluster.leader());
    cluster.sim.pause((first + 1) % 3);
    assert!(!can_write(cluster, first));
    cluster.sim.resume((first + 1) % 3);
    until(cluster, "a complete cluster", |cluster| cluster.is_complete().ok());
    assert!(can_write(cluster, first));
}

#[test]
fn a_leader_with_a_duplicate_hands_over_and_votes_again_later() {
    let cluster = &mut start_with_learners(3, 0);
    cluster.inspect(0, |it| it.guard.handle_duplicate_id("a test".to_owned()));
    until(cluster, "another leader", |cluster| cluster.leader().filter(|leader| *leader != 0));
    assert_eq!(cluster.inspect(0, |it| it.view.may_vote()), Some(false));
    until(cluster, "a complete cluster", |cluster| cluster.is_complete().ok());
}

#[test]
fn the_only_voter_looks_for_its_former_peers_before_it_leads() {
    let cluster = &mut start_with_learners(1, 1);
    (0..2).for_each(|node| cluster.stop(node, true));
    cluster.start(0);
    run_for(cluster, 15_000);
    assert_eq!(cluster.leader(), None);
    until(cluster, "a leader", |cluster| cluster.leader());
}

#[test]
fn the_only_voter_advises_a_recovery_if_its_disk_proves_to_be_old() {
    let cluster = &mut start_with_learners(1, 1);
    cluster.inspect(0, |it| it.guard.handle_newer_incarnation(1, 0));
    run_for(cluster, 3_000);
    assert!(!can_write(cluster, 0));
    assert_eq!(cluster.inspect(0, |it| it.view.needs_recovery()), Some(true));
}

/// The learner n3 follows n1 in term 2. Then n0 forgets that election, and n0 and n2 elect another leader of term 2.
#[test]
fn a_node_that_meets_a_second_leader_of_its_term_forces_an_election() {
    let cluster = &mut start_with_learners(3, 1);
    let set_cut = |cluster: &mut Cluster, one, other, is_cut| {
        cluster.sim.link(one, other, |link| link.cut = is_cut);
        cluster.sim.link(other, one, |link| link.cut = is_cut);
    };
    let term = |cluster: &Cluster, node| cluster.inspect(node, |it| it.view.raft_metrics().term);
    for (one, other) in [(0, 2), (1, 2), (0, 3), (2, 3)] {
        set_cut(cluster, one, other, true);
    }
    cluster.copy_disk(0);
    request(cluster, Request::Lead, 1).unwrap();
    until(cluster, "the learner's new term", |cluster| term(cluster, 3).filter(|term| *term == 2));
    (0..2).for_each(|node| cluster.stop(node, true));
    cluster.roll_back_disk(0);
    set_cut(cluster, 0, 2, false);
    cluster.start(0);
    let leader = until(cluster, "the second leader", |cluster| cluster.leader());
    assert_eq!(term(cluster, leader), Some(2));
    [0, 2].into_iter().for_each(|voter| set_cut(cluster, voter, 3, false));
    until(cluster, "an election", |cluster| cluster.leader().filter(|leader| term(cluster, *leader) > Some(2)));
    assert!(can_write(cluster, 3));
}

/// A leader that is asked to leave hands over first. Its successor then gets the request before the distant followers
/// know their new leader.
#[test]
fn a_new_leader_removes_a_member_before_all_followers_have_heard_from_it() {
    let cluster = &mut start_cluster(1, 5);
    let old = cluster.leader().unwrap();
    let successor = (old + 1) % 5;
    for distant in [(old + 2) % 5, (old + 3) % 5] {
        cluster.sim.link(successor, distant, |link| link.delay = 40..=40);
    }
    run_for(cluster, 2_000);
    request(cluster, Request::Lead, successor).unwrap();
    request(cluster, Request::Leave, old).unwrap();
}
