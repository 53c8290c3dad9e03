//! An owner starts from an old copy of its disk, and only the ring was written since the copy.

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
