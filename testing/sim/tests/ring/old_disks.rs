//! An owner starts from an old copy of its disk.
#![allow(clippy::print_stdout, reason = "tests")]

use muster_server::lifecycle::parts::BrokenRule;

use super::*;

/// n0 and n1 store a write, n1 restarts, and then n1 and n2 are the only owners that can serve a read.
fn read_after_restart(voters: usize, from_copy: bool) -> Option<Vec<String>> {
    let cluster = &mut start_with(3, voters, "10m");
    perform(cluster, 0, "key", put("old"));
    run_for(cluster, 1_000);
    cluster.stop(2, true);
    cluster.copy_disk(1);
    perform(cluster, 0, "key", put("new"));
    run_for(cluster, 1_200);
    cluster.stop(1, true);
    if from_copy {
        cluster.roll_back_disk(1);
    }
    cluster.start(1);
    run_for(cluster, 1_500);
    cluster.stop(0, true);
    // n1 must remember what n0 has told it. A learner would not serve at all after a start without any voter.
    if voters > 1 {
        cluster.stop(1, true);
        cluster.start(1);
    }
    cluster.start(2);
    run_for(cluster, 1_500);
    match begin(cluster, 2, "key", None).wait(cluster) {
        RingResponse::Found(record) => Some(values(&record)),
        _ => None,
    }
}

/// The counterexample of `TRUSTS_OLD_DISK` in `ring.pml`. With one voter, the old disk is a learner's.
#[test]
fn an_old_disk_counts_toward_no_quorum() {
    for voters in [3, 1] {
        assert_eq!(read_after_restart(voters, true), None);
        let without_guard = BrokenRule::TrustsOldRingFiles.run_with_defect(|| read_after_restart(voters, true));
        assert_eq!(without_guard.unwrap(), ["old"]);
    }
}

#[test]
fn a_power_cut_is_no_rollback_and_waits_for_no_absent_node() {
    assert_eq!(read_after_restart(3, false).unwrap(), ["new"]);
}

/// How an old copy of n1's disk returns.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Return {
    Rebuild,
    OneMoreMachine,
    Rejoin,
    /// The rest of the disk is intact, and no peer remembers the length of the ring's log.
    OnlyRingFiles,
}

/// Copies the disk of n1, and deletes all keys. Returns the values after the tombstones are purged and the copy is back.
fn values_after_return(how: Return) -> Vec<String> {
    println!("{how:?}");
    let cluster = &mut start(3, 3);
    perform_all(cluster, 0, 0..8, &put("old"));
    settle(cluster);
    cluster.copy_files(1, 3, "");
    perform_all(cluster, 0, 0..8, &DELETE);
    (0..3).for_each(|node| wait_for_records(cluster, node, 0));
    let old = cluster.identity(1);
    let node = if how == Return::OneMoreMachine { 3 } else { 1 };
    cluster.stop(node, false);
    match how {
        Return::OneMoreMachine => {}
        Return::Rebuild | Return::Rejoin => cluster.copy_files(3, 1, ""),
        Return::OnlyRingFiles => cluster.copy_files(3, 1, "ring"),
    }
    if how == Return::Rejoin {
        cluster.rejoin(1).unwrap();
    }
    cluster.start(node);
    eventually(cluster, |cluster| {
        cluster.identity(node).filter(|id| Some(*id) != old).map(drop).ok_or_else(|| "it is not rebuilt".to_owned())
    });
    wait_until_settled(cluster);
    eventually(cluster, |cluster| {
        let waits_for = layout(cluster).members.values().filter(|it| it.left.is_some() && it.has_data).count();
        if waits_for == 0 { Ok(()) } else { Err("tombstones wait for the old member".to_owned()) }
    });
    let status = cluster.inspect_parts(node, |it| it.status()).unwrap();
    assert_eq!(status.integrity.last_copy_quarantines, [""; 0]);
    perform_all(cluster, 0, 0..8, &None)
}

/// The counterexample of `TRUSTS_OLD_FILES` in `tombstones.pml`.
#[test]
fn old_ring_files_undo_no_delete() {
    for how in [Return::Rebuild, Return::OneMoreMachine, Return::Rejoin] {
        assert_eq!(values_after_return(how), [""; 0], "{how:?}");
    }
    assert_eq!(BrokenRule::IgnoresAgeOfRingFiles.run_with_defect(|| values_after_return(Return::Rebuild)), ["old"; 8]);
}

#[test]
fn the_horizon_reveals_old_ring_files_that_the_guard_misses() {
    assert_eq!(BrokenRule::TrustsOldRingFiles.run_with_defect(|| values_after_return(Return::OnlyRingFiles)), [""; 0]);
}

/// The counterexamples of `TAKES_ALL_SLOTS` and `SERVES_FIRST_DISK` in `recovery.pml`.
#[test]
fn after_a_recovery_no_key_is_absent_while_a_disk_that_has_it_may_return() {
    let cluster = &mut start_with(5, 5, "10m");
    perform_all(cluster, 0, 0..24, &put("value"));
    // n1 is the first to return, and has missed these writes.
    cluster.stop(1, false);
    perform_all(cluster, 0, 24..48, &put("value"));
    run_for(cluster, 1_000);
    let old = layout(cluster).cluster;
    [0, 2, 3, 4].into_iter().for_each(|node| cluster.stop(node, false));
    cluster.recover(0, old).unwrap();
    let mut served = Vec::new();
    for node in 0..5 {
        if node > 0 {
            cluster.rejoin(node).unwrap();
        }
        cluster.start(node);
        run_for(cluster, 30_000);
        let found = (0..48).filter(|key| match begin(cluster, 0, &key.to_string(), None).wait(cluster) {
            RingResponse::Found(record) => {
                assert_eq!(values(&record), ["value"], "key {key} after the start of n{node}");
                true
            }
            _ => false,
        });
        served.push(found.count());
    }
    assert!(served.is_sorted() && served[0] > 0 && served[1] < 48 && served[3] == 48, "{served:?}");
}

/// n1 to n4 hold the keys that n0 lacks. Only n4 comes back from a copy, which was made before a delete was purged.
#[test]
fn after_a_recovery_current_files_are_handed_off_and_old_ones_are_reported() {
    let cluster = &mut start(5, 5);
    perform_all(cluster, 0, 0..24, &put("value"));
    settle(cluster);
    cluster.copy_disk(4);
    perform_all(cluster, 0, 0..12, &DELETE);
    eventually(cluster, |cluster| if layout(cluster).horizon > 0 { Ok(()) } else { Err("no purge".to_owned()) });
    run_for(cluster, 1_000);
    let old = layout(cluster).cluster;
    (0..5).for_each(|node| cluster.stop(node, false));
    cluster.roll_back_disk(4);
    cluster.recover(0, old).unwrap();
    cluster.start(0);
    for node in 1..5 {
        cluster.rejoin(node).unwrap();
        cluster.start(node);
    }
    eventually(cluster, |cluster| {
        let reported = |node| cluster.inspect_parts(node, |it| it.status().integrity.last_copy_quarantines.len());
        let counts = [0, 1, 2, 3, 4].map(reported);
        if counts == [0, 0, 0, 0, 1].map(Some) { Ok(()) } else { Err(format!("{counts:?}")) }
    });
    wait_until_settled(cluster);
    assert_eq!(perform_all(cluster, 0, 0..12, &None), [""; 0]);
    assert_eq!(perform_all(cluster, 0, 12..24, &None), ["value"; 12]);
}
