//! All disks are restored from copies of different moments.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use muster_node::lifecycle::parts::BrokenRule;
use muster_sim::operator::{Rollback, run_with_rollbacks};
use muster_sim::scene::{ask, put, run_for, until};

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
    for seed in [2, 6] {
        run_with_rollbacks(seed).unwrap_or_else(|story| panic!("seed {seed}: {story}"));
    }
}
