//! Reads and writes while the owners stay the same.

use muster_cluster::swim::MemberState;
use muster_ring_core::VersionVector;
use muster_server::lifecycle::parts::BrokenRule;
use muster_sim::faults::{Fault, repair};

use super::*;

/// One owner has a new value, and the others are about to get it. Meanwhile two clients read, one after the other.
fn two_reads_during_a_write() -> Vec<String> {
    /// Longer than the scene.
    const LATE: Millis = 1_000;
    let cluster = &mut start(3, 3);
    perform(cluster, 0, "key", put("old"));
    let [writer, near, far] = owners(cluster);
    (0..3).for_each(|from| (0..3).for_each(|to| set_delay(cluster, from, to, 5)));
    run_for(cluster, 100);

    // The near owner takes the new value. The writer does not hear of that, and the far owner gets its offer too late.
    set_delay(cluster, writer, far, LATE);
    set_delay(cluster, near, writer, LATE);
    begin(cluster, writer, "key", put("new"));
    run_for(cluster, 40);
    set_delay(cluster, writer, far, 5);
    [near, far].map(|node| perform(cluster, node, "key", None)).concat()
}

#[test]
fn a_read_stores_what_it_returns() {
    assert_eq!(two_reads_during_a_write(), ["new", "new"]);
    assert_eq!(BrokenRule::NoWriteBack.run_with_defect(two_reads_during_a_write), ["new", "old"]);
}

/// Each write adds a sibling, so a write that is applied twice shows. If another node has forwarded it, that node sends
/// it again.
#[test]
fn a_write_counts_once_if_its_coordinator_dies() {
    let cluster = &mut start(3, 3);
    let [coordinator, other, _] = owners(cluster);
    let mut acked = Vec::new();
    let mut only_elsewhere = 0;
    for (asked, time) in [2, 4, 7, 11, 25].into_iter().flat_map(|time| [(coordinator, time), (other, time)]) {
        // This opens the connections.
        client(cluster, Consistency::All).begin(cluster, coordinator, "key", None).wait(cluster);
        let value = format!("{asked}-{time}");
        let write = RingWrite { value: Some(value.clone()), context: Some(VersionVector::default()) };
        let response = begin(cluster, asked, "key", Some(write));
        run_for(cluster, time);
        cluster.stop(coordinator, true);
        let is_acked = matches!(response.wait(cluster), RingResponse::Found(_));
        cluster.start(coordinator);
        run_for(cluster, 1_000);
        let has_it = [coordinator, other].map(|node| stored(cluster, node).contains(&value));
        only_elsewhere += usize::from(asked == coordinator && has_it == [false, true]);
        acked.extend(is_acked.then_some(value));
    }
    assert!(only_elsewhere > 0 && !acked.is_empty(), "the coordinator never died before its sync, or always");
    settle(cluster);
    let mut found = perform(cluster, 0, "key", None);
    found.sort();
    assert!(found.is_sorted_by(|one, next| one < next), "{found:?}");
    assert!(acked.iter().all(|value| found.contains(value)), "{acked:?}, {found:?}");
}

/// The pauses end before, during and after the failover. Each write adds a sibling, so a duplicate would show.
#[test]
fn a_stuttering_owner_causes_no_unknown_outcome_or_duplicate() {
    let cluster = &mut start(3, 3);
    let [first, second, third] = owners(cluster);
    let mut written = Vec::new();
    for pause in (10..200).step_by(10) {
        // Let the nodes forget the previous pause.
        run_for(cluster, 1_100);
        cluster.sim.pause(first);
        let responses = [(second, 1), (third, 20_000)].map(|(node, length)| {
            let value = format!("{pause:3}-{node:length$}");
            written.push(value.clone());
            begin(cluster, node, "key", Some(RingWrite { value: Some(value), context: Some(VersionVector::default()) }))
        });
        run_for(cluster, pause);
        cluster.sim.resume(first);
        for response in responses {
            assert!(matches!(response.wait(cluster), RingResponse::Found(_)), "after a pause of {pause} ms");
        }
    }
    settle(cluster);
    let mut found = perform(cluster, first, "key", None);
    found.sort();
    written.sort();
    assert!(found == written, "{} values instead of {}", found.len(), written.len());
}

/// The second owner cannot hear the first one, so it repeats a write itself. Meanwhile the first owner gives the third
/// one newer versions. Then it fails, so no further attempt could get its vote.
#[test]
fn a_repeated_write_succeeds_while_the_silent_owner_writes_the_key() {
    /// Longer than the scene.
    const LATE: Millis = 5_000;
    let cluster = &mut start(3, 3);
    let [first, second, third] = owners(cluster);
    // This opens the connections.
    for node in [first, second] {
        client(cluster, Consistency::All).begin(cluster, node, "key", None).wait(cluster);
    }
    for (one, other, delay) in [(first, second, LATE), (second, third, 30)] {
        set_delay(cluster, one, other, delay);
        set_delay(cluster, other, one, delay);
    }
    let response = begin(cluster, second, "key", put("repeated"));
    let end = muster_sim_runtime::now() + 900;
    while muster_sim_runtime::now() < end {
        perform(cluster, first, "key", put("other"));
    }
    cluster.stop(first, true);
    let response = response.wait(cluster);
    assert!(matches!(response, RingResponse::Found(_)), "{response:?}");
}

/// The third owner refutes a suspicion, which changes its incarnation as a restart would. The first owner fails before
/// the second one has renewed the third one's token, so the write needs the old token for a majority of votes.
#[test]
fn a_write_fails_over_right_after_an_owner_has_refuted_a_suspicion() {
    let cluster = &mut start(3, 3);
    let [first, second, third] = owners(cluster);
    // This opens the connections.
    client(cluster, Consistency::All).begin(cluster, second, "key", put("old")).wait(cluster);
    set_delay(cluster, second, third, 30);
    let id = cluster.identity(third).unwrap();
    let seen = |cluster: &Cluster| cluster.inspect_parts(second, |it| it.gossip.view().member(id).cloned())?;

    cluster.sim.pause(third);
    let suspect = until(cluster, "a suspicion", |cluster| seen(cluster).filter(|it| it.state == MemberState::Suspect));
    cluster.sim.resume(third);
    until(cluster, "a refutation", |cluster| seen(cluster).filter(|it| it.incarnation > suspect.incarnation));
    run_for(cluster, 2);
    cluster.stop(first, true);
    assert_eq!(perform(cluster, second, "key", put("new")), ["new"]);
}

/// A write begins once it has the tokens of a quorum, as the first write of a ring often does. Here the third owner's
/// token has expired. The first owner then fails, so the retry needs that token for a majority of votes.
#[test]
fn a_write_fails_over_although_it_began_without_the_token_of_an_owner() {
    let cluster = &mut start(3, 3);
    let [first, second, third] = owners(cluster);
    perform(cluster, second, "key", put("old"));
    Fault::CallsCut.begin_on_paths(cluster, &|from, to| (from, to) == (second, third));
    run_for(cluster, 50_000);
    repair(cluster);
    cluster.sim.pause(first);
    assert_eq!(perform(cluster, second, "key", put("new")), ["new"]);
}

#[test]
fn a_node_that_reaches_too_few_owners_for_their_tokens_says_so() {
    let cluster = &mut start_with(5, 5, "10m");
    let [_, second, third] = owners(cluster);
    let outsider = (0..5).find(|node| !owners(cluster).contains(node)).unwrap();
    Fault::CallsCut.begin_on_paths(cluster, &|from, to| from == outsider && (to == second || to == third));
    run_for(cluster, 50_000);
    let response = format!("{:?}", begin(cluster, outsider, "key", put("new")).wait(cluster));
    assert!(response.contains(&format!("node n{outsider} reaches too few owners")), "{response}");
}

/// The only voter is dead for ten times `replace-after`, and a new node waits to join.
#[test]
fn the_ring_serves_while_the_log_has_no_majority() {
    let cluster = &mut start(4, 1);
    let before = layout(cluster).version;
    cluster.stop(0, false);
    cluster.start(4);
    for round in 0..6 {
        let value = round.to_string();
        perform_all(cluster, 1 + round % 3, 0..8, &put(&value));
        run_for(cluster, 5_000);
        assert_eq!(perform_all(cluster, 1, 0..8, &None), [value.as_str(); 8]);
    }
    assert_eq!((cluster.leader(), layout(cluster).version), (None, before));
    cluster.start(0);
    settle(cluster);
    assert_eq!(perform_all(cluster, 4, 0..8, &None), ["5"; 8]);
}

/// Each node is down for a while, so that owners with other clocks continue its keys.
#[test]
fn wrong_clocks_change_no_order() {
    const TEN_MINUTES: i64 = 600_000;
    under_load(&mut start(3, 3), |cluster| {
        cluster.sim.move_clock(0, TEN_MINUTES);
        cluster.sim.move_clock(2, -TEN_MINUTES);
        for node in 0..3 {
            run_for(cluster, 700);
            cluster.sim.move_clock(node, -3 * TEN_MINUTES);
            run_for(cluster, 700);
            cluster.stop(node, false);
            run_for(cluster, 700);
            cluster.start(node);
        }
    });
}
