//! Disks are restored from older copies.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use muster_server::lifecycle::parts::BrokenRule;
use muster_sim::cluster::Cluster;
use muster_sim::operator::{Rollback, run_with_failovers, run_with_rollbacks};
use muster_sim::scene::{ask, put, run_for, until};
use muster_test_support::seeds;

/// Restores n0 and n1 to one moment and n2 to a later moment, and lets n0 and n1 accept writes without n2.
fn fork(between_copies: impl FnOnce(&mut Rollback), before_start: impl FnOnce(&mut Rollback)) -> Rollback {
    let mut it = Rollback::new(1, 3);
    it.copy_after(0, 0);
    it.copy_after(0, 1);
    between_copies(&mut it);
    it.copy_after(1_000, 2);
    it.restore();
    before_start(&mut it);
    it.start_after(0, 0);
    it.start_after(0, 1);
    until(&mut it.cluster, "a leader", |cluster| cluster.leader());
    it
}

fn start_newest_disk(mut it: Rollback) -> Result<String, String> {
    it.start_after(2_500, 2);
    it.finish()
}

#[track_caller]
fn assert_one_diverged(result: Result<String, String>) {
    let story = result.unwrap_or_else(|story| panic!("{story}"));
    assert!(story.contains("healed itself, 1 diverged"), "{story}");
}

#[test]
fn a_node_never_replaces_its_committed_entries() {
    let scene = || start_newest_disk(fork(|_| {}, |_| {}));
    assert_one_diverged(scene());
    let story = BrokenRule::TrustsEveryLeader.run_with_defect(scene).unwrap_err();
    // With debug assertions, openraft notices the contradictory terms and stops before a client can.
    let expected = if cfg!(debug_assertions) { "n2 stopped" } else { "\nlinearizable: " };
    assert!(story.contains(expected), "{story}");
}

/// Without the jump, both histories continue with the same term.
#[test]
fn a_term_that_is_used_twice_hides_no_divergence() {
    let scene = || {
        let mut lost = None;
        let elect = |it: &mut Rollback| {
            // The same two disks elect the same leader after the restore, so not even the votes differ.
            (0..3).for_each(|node| it.cluster.stop(node, false));
            (0..2).for_each(|node| it.start_after(0, node));
            until(&mut it.cluster, "a leader", |cluster| cluster.leader());
            it.start_after(0, 2);
            run_for(&mut it.cluster, 2_000);
            lost = it.end_of_log(2);
        };
        let mut it = fork(elect, |_| {});
        // Otherwise n2's records would stop the others.
        std::fs::remove_file(it.cluster.directory().join("n2/witness")).unwrap();
        run_for(&mut it.cluster, 4_000);
        let ((term, index), (lost_term, lost_index)) = (it.end_of_log(0).unwrap(), lost.unwrap());
        assert!(term == lost_term && index > lost_index, "the scene has not reused a term");
        start_newest_disk(it)
    };
    assert_one_diverged(BrokenRule::ReusesTerms.run_with_defect(scene));
    let story = BrokenRule::TrustsEveryLeader.run_with_defect(scene).unwrap_err();
    assert!(story.contains("\nlinearizable: "), "{story}");
}

#[test]
fn a_snapshot_replaces_no_committed_entries() {
    let mut it = fork(|_| {}, |_| {});
    for _ in 0..100 {
        ask(&it.cluster, 0, put(&"x".repeat(4_000))).wait(&mut it.cluster);
        run_for(&mut it.cluster, 100);
    }
    let leader = it.cluster.leader().unwrap();
    let purged = it.cluster.inspect(leader, |node| node.view.raft_metrics().purged_index).unwrap();
    assert!(purged > 100, "the leader still has the entries: {purged}");
    assert_one_diverged(start_newest_disk(it));
}

/// The lost history has a jump of its own, and the clocks have gone back since, so its term is the later one.
#[test]
fn a_lost_history_with_a_later_term_wins_no_election() {
    let restart = |it: &mut Rollback| {
        it.restart_all();
        run_for(&mut it.cluster, 2_000);
    };
    let mut it = fork(restart, |it| (0..3).for_each(|node| it.cluster.sim.move_clock(node, -60_000)));
    // Otherwise n2's records would stop the others before any election.
    std::fs::remove_file(it.cluster.directory().join("n2/witness")).unwrap();
    run_for(&mut it.cluster, 2_000);
    let leader = it.cluster.leader().unwrap();
    it.cluster.stop(leader, false);
    it.start_after(0, 2);
    run_for(&mut it.cluster, 5_000);
    assert!(it.end_of_log(2) > it.end_of_log(1 - leader));
    assert_eq!(it.cluster.leader(), None);
    it.start_after(0, leader);
    assert_one_diverged(it.finish());
}

#[test]
fn random_restores_lose_no_later_write() {
    for seed in seeds::all([2, 6]) {
        run_with_rollbacks(seed).unwrap_or_else(|story| panic!("seed {seed}: {story}"));
    }
}

/// The nodes a and b use a term while c is cut off. Then b starts from an older copy, and uses the same term with c.
fn use_a_term_twice() -> (Rollback, [usize; 3]) {
    let mut it = Rollback::with_lasting_voters(1, 3);
    let a = it.cluster.leader().unwrap();
    let (b, c) = ((a + 1) % 3, (a + 2) % 3);
    it.partition(&[c]);
    it.copy_after(0, b);
    it.transfer_to(b);
    until(&mut it.cluster, "the transfer", |cluster| cluster.leader().filter(|leader| *leader == b));
    assert!(ask(&it.cluster, b, put("left")).wait(&mut it.cluster).is_acked());
    // This is long enough for a report of b.
    run_for(&mut it.cluster, 1_700);
    it.partition(&[a]);
    it.restart(b, true);
    it.copy_after(0, b);
    run_for(&mut it.cluster, 5_000);
    assert!(ask(&it.cluster, b, put("right")).wait(&mut it.cluster).is_acked());
    let (left, right) = (it.end_of_log(a).unwrap(), it.end_of_log(b).unwrap());
    assert!(left.0 == right.0 && left.1 < right.1, "the scene has not reused a term: {left:?}, {right:?}");
    (it, [a, b, c])
}

fn heal_in_the_next_term(mut it: Rollback, [_, b, c]: [usize; 3]) -> Result<String, String> {
    it.transfer_to(if it.cluster.leader() == Some(b) { c } else { b });
    run_for(&mut it.cluster, 500);
    it.partition(&[]);
    it.finish_after_lost_writes()
}

/// The counterexample of `TRUSTS_NEXT_TERM` in `logs.pml`.
#[test]
fn the_leader_of_the_next_term_is_compared_too() {
    let scene = || {
        let (it, nodes) = use_a_term_twice();
        heal_in_the_next_term(it, nodes)
    };
    assert_one_diverged(scene());
    let story = BrokenRule::TrustsNextTerm.run_with_defect(scene).unwrap_err();
    assert!(story.contains("the replicas differ"), "{story}");
}

/// The counterexample of `NO_LANDMARKS`.
#[test]
fn a_purge_hides_no_term_that_was_used_twice() {
    let (mut it, nodes @ [a, b, c]) = use_a_term_twice();
    let (_, end) = it.end_of_log(a).unwrap();
    while [b, c].iter().any(|node| it.cluster.inspect(*node, |it| it.view.raft_metrics().purged_index) < Some(end + 20))
    {
        assert!(ask(&it.cluster, b, put(&"x".repeat(4_000))).wait(&mut it.cluster).is_acked());
        run_for(&mut it.cluster, 50);
    }
    assert_one_diverged(heal_in_the_next_term(it, nodes));
}

/// The counterexample of `IGNORES_CONFLICTS`: b is disqualified, and c needs a to confirm that a has diverged.
#[test]
fn voters_with_conflicting_logs_advise_a_recovery() {
    let (mut it, [a, b, c]) = use_a_term_twice();
    it.cluster.stop(b, false);
    it.partition(&[]);
    run_for(&mut it.cluster, 5_000);
    let advises = |cluster: &Cluster| cluster.inspect(a, |it| it.view.needs_recovery()) == Some(true);
    assert!(!advises(&it.cluster), "b may still return and side with c");
    it.partition(&[c]);
    it.restart(b, true);
    run_for(&mut it.cluster, 3_000);
    it.partition(&[]);
    until(&mut it.cluster, "the advice", |cluster| advises(cluster).then_some(()));
    let story = it.finish_after_lost_writes().unwrap_or_else(|story| panic!("{story}"));
    assert!(story.contains("recovered as advised"), "{story}");
}

/// The leader learns that its disk is old just after it has permitted another voter's rebuild.
#[test]
fn an_old_leader_that_nobody_can_replace_advises_a_recovery() {
    let (mut it, [a, b, c]) = use_a_term_twice();
    let leader = if it.cluster.leader() == Some(b) { c } else { b };
    it.transfer_to(leader);
    run_for(&mut it.cluster, 500);
    let id = it.cluster.identity(a);
    it.partition(&[]);
    until(&mut it.cluster, "the rebuild", |cluster| (cluster.identity(a) != id).then_some(()));
    it.cluster.inspect(leader, |it| it.guard.handle_newer_incarnation(1, 0));
    let story = it.finish_after_lost_writes().unwrap_or_else(|story| panic!("{story}"));
    assert!(story.contains("recovered as advised"), "{story}");
}

/// If the missing voter returned with a conflicting log, the advised recovery would lose all that the leader had committed.
#[test]
fn an_old_leader_steps_down_although_it_has_no_successor() {
    let mut it = Rollback::with_lasting_voters(1, 3);
    let leader = it.cluster.leader().unwrap();
    it.partition(&[(leader + 1) % 3]);
    run_for(&mut it.cluster, 3_000);
    it.cluster.inspect(leader, |it| it.guard.handle_newer_incarnation(1, 0));
    run_for(&mut it.cluster, 3_000);
    assert!(!ask(&it.cluster, leader, put("late")).wait(&mut it.cluster).is_acked());
    it.partition(&[]);
    let story = it.finish().unwrap_or_else(|story| panic!("{story}"));
    assert!(story.contains("healed itself"), "{story}");
}

/// Gives the leader a duplicate for 15 s. Checks that it accepts writes, and that `other` advises no recovery meanwhile.
fn lead_beside_duplicate(cluster: &mut Cluster, leader: usize, other: usize) {
    for _ in 0..15 {
        cluster.inspect(leader, |it| it.guard.handle_duplicate_id("a test".to_owned()));
        run_for(cluster, 1_000);
        assert!(ask(cluster, leader, put("kept")).wait(cluster).is_acked());
        assert_eq!(cluster.inspect(other, |it| it.view.needs_recovery()), Some(false));
    }
}

/// The leader cannot tell `a` that it has diverged until the duplicate is gone.
#[test]
fn a_conflicting_log_advises_no_recovery_while_a_leader_with_a_duplicate_commits() {
    let (mut it, [a, b, c]) = use_a_term_twice();
    let leader = if it.cluster.leader() == Some(b) { c } else { b };
    it.transfer_to(leader);
    run_for(&mut it.cluster, 500);
    lead_beside_duplicate(&mut it.cluster, leader, a);
    it.partition(&[]);
    lead_beside_duplicate(&mut it.cluster, leader, a);
    assert_one_diverged(it.finish_after_lost_writes());
}

#[test]
fn an_old_disk_advises_no_recovery_while_a_leader_with_a_duplicate_commits() {
    let mut it = Rollback::with_lasting_voters(1, 3);
    let leader = it.cluster.leader().unwrap();
    let old = (leader + 1) % 3;
    it.copy_after(0, old);
    run_for(&mut it.cluster, 3_000);
    it.cluster.stop(old, true);
    run_for(&mut it.cluster, 3_000);
    it.cluster.inspect(leader, |it| it.guard.handle_duplicate_id("a test".to_owned()));
    it.cluster.roll_back_disk(old);
    it.start_after(0, old);
    lead_beside_duplicate(&mut it.cluster, leader, old);
    let story = it.finish().unwrap_or_else(|story| panic!("{story}"));
    assert!(story.contains("healed itself"), "{story}");
}

/// There is no leader meanwhile, but stopping the duplicate is enough to elect one.
#[test]
fn an_old_disk_advises_no_recovery_while_another_voter_only_has_a_duplicate() {
    let mut it = Rollback::with_lasting_voters(1, 3);
    let old = it.cluster.leader().unwrap();
    let report_duplicate = |cluster: &Cluster| {
        cluster.inspect((old + 1) % 3, |it| it.guard.handle_duplicate_id("a test".to_owned()));
    };
    it.copy_after(0, old);
    run_for(&mut it.cluster, 3_000);
    report_duplicate(&it.cluster);
    it.restart(old, true);
    for _ in 0..15 {
        report_duplicate(&it.cluster);
        run_for(&mut it.cluster, 1_000);
        assert_eq!(it.cluster.inspect(old, |it| it.view.needs_recovery()), Some(false));
    }
    assert_eq!(it.cluster.leader(), None);
    let story = it.finish().unwrap_or_else(|story| panic!("{story}"));
    assert!(story.contains("healed itself"), "{story}");
}

#[test]
fn a_random_failover_leaves_equal_replicas() {
    for seed in seeds::all([1]) {
        run_with_failovers(seed).unwrap_or_else(|story| panic!("seed {seed}: {story}"));
    }
}
