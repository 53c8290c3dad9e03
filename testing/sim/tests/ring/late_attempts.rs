//! An attempt of a write arrives after the write was acknowledged, and its key was deleted.

use muster_server::lifecycle::parts::BrokenRule;

use super::*;

/// The first owner's machine is suspended with the attempt in its socket, while the other owners forget the write.
fn read_after_late_attempt() -> Vec<String> {
    let cluster = &mut start_with(4, 4, "10m");
    let owners @ [first, second, _] = owners(cluster);
    let entry = (0..4).find(|node| !owners.contains(node)).unwrap();
    perform(cluster, entry, "key", put("old"));
    run_for(cluster, 1_000);
    cluster.sim.pause(first);
    let response = begin(cluster, entry, "key", put("late"));
    run_for(cluster, 10);
    // The first owner must not learn that the sender has closed the connection.
    cluster.sim.link(entry, first, |link| link.cut = true);
    assert!(matches!(response.wait(cluster), RingResponse::Found(_)));
    perform(cluster, entry, "key", DELETE);
    run_for(cluster, 150_000);
    cluster.sim.wake(first);
    run_for(cluster, 3_000);
    perform(cluster, second, "key", None)
}

/// The counterexample of `IGNORES_TOKENS` in `ring.pml`.
#[test]
fn an_owner_that_thaws_after_two_minutes_applies_no_write_again() {
    assert_eq!(read_after_late_attempt(), [""; 0]);
    assert_eq!(BrokenRule::TrustsLateAttempts.run_with_defect(read_after_late_attempt), ["late"]);
}

#[test]
fn a_write_without_a_majority_gets_one_attempt() {
    let cluster = &mut start_with(4, 4, "10m");
    let owners @ [first, second, _] = owners(cluster);
    let entry = (0..4).find(|node| !owners.contains(node)).unwrap();
    perform(cluster, entry, "key", put("old"));
    run_for(cluster, 1_000);
    cluster.sim.pause(first);
    let succeeded = [second, entry, entry].map(|node| {
        let response = client(cluster, Consistency::Count(1)).begin(cluster, node, "key", put("new")).wait(cluster);
        matches!(response, RingResponse::Found(_))
    });
    assert_eq!(succeeded, [true, false, true]);
}

#[test]
fn the_only_attempt_of_a_write_may_take_half_of_its_timeout() {
    let cluster = &mut start_with(4, 4, "10m");
    let owners @ [first, ..] = owners(cluster);
    let entry = (0..4).find(|node| !owners.contains(node)).unwrap();
    perform(cluster, entry, "key", put("old"));
    run_for(cluster, 1_000);
    cluster.sim.pause(first);
    let response = client(cluster, Consistency::Count(1)).begin(cluster, entry, "key", put("new"));
    run_for(cluster, 1_000);
    cluster.sim.wake(first);
    assert!(matches!(response.wait(cluster), RingResponse::Found(_)));
}
