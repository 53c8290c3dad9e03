//! Faults of the archive that seeds have found.
#![allow(clippy::unwrap_used, reason = "tests")]

use muster_sim::archive::copies;

#[test]
fn retention_does_not_hide_a_jump_of_the_clock() {
    copies::outlive_a_snapshot_of_a_slow_clock().unwrap();
}

#[test]
fn a_leader_notices_a_timeline_that_it_first_saw_half_created() {
    copies::meet_a_half_created_timeline().unwrap();
}
