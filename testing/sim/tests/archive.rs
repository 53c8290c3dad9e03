//! Faults of the archive that seeds have found.
#![allow(clippy::unwrap_used, reason = "tests")]

use muster_server::lifecycle::parts::BrokenRule;
use muster_sim::archive::copies;

#[test]
fn retention_does_not_hide_a_jump_of_the_clock() {
    copies::outlive_a_snapshot_of_a_slow_clock().unwrap();
}

#[test]
fn a_leader_notices_a_timeline_that_it_first_saw_half_created() {
    // Every fourth heartbeat checks another timeline anyway, which hides the fault if it comes soon enough.
    let play = || (2..6).try_for_each(|heartbeats| copies::meet_a_half_created_timeline(heartbeats).map(drop));
    play().unwrap();
    let violation = BrokenRule::IgnoresHalfCreatedTimelines.run_with_defect(play).unwrap_err();
    assert!(violation.contains("a healthy cluster has archived"), "{violation}");
}
