//! Slots that move to other owners.

use muster_ring_core::Step;
use muster_server::lifecycle::parts::BrokenRule;
use muster_sim::faults::{isolate, repair};
use muster_sim::ring::unserved;
use muster_sim::scene::{self, start_cluster};
use muster_test_support::history::operation::{Call, Condition};
use muster_test_support::seeds;

use super::*;

/// Otherwise, former owners could form a majority after a power failure of all nodes, and return old values.
#[test]
fn a_power_failure_takes_no_layout_back() {
    for seed in seeds::all(1..=5) {
        let cluster = &mut start_cluster(seed, 3);
        perform(cluster, 0, "key", put("value"));
        let used = [0, 1, 2].map(|node| copy(cluster, node).layout.version);
        assert!(used.iter().all(|version| *version > 0), "{used:?}");
        (0..3).for_each(|node| cluster.stop(node, true));
        for (node, used) in used.into_iter().enumerate() {
            // Alone, so that no leader tells it what was committed.
            cluster.start(node);
            run_for(cluster, 500);
            assert!(copy(cluster, node).layout.version >= used, "seed {seed}, n{node}");
            cluster.stop(node, false);
        }
    }
}

/// The new owner copies them from a majority. The former owners only compare their copies with the current owners.
#[test]
fn a_move_sends_the_records_only_to_the_new_owner() {
    const KEYS: usize = 200;
    const LENGTH: usize = 8 << 10;
    let cluster = &mut start(3, 3);
    perform_all(cluster, 0, 0..KEYS, &put(&"x".repeat(LENGTH)));
    // This begins to collect what the nodes send.
    cluster.sim.sent();
    cluster.start(3);
    settle(cluster);
    let sent: usize = cluster.sim.sent().iter().map(|sent| sent.bytes.len()).sum();
    // It owns three quarters of them, and copies them twice.
    assert!(sent < KEYS * LENGTH * 5 / 2, "{sent} bytes");
}

/// The responses of a new owner begin to take 550 ms. Returns whether its moves have ended after a while.
fn move_to_a_slow_node() -> Result<(), String> {
    let cluster = &mut start_with(3, 3, "5m");
    perform_all(cluster, 0, 0..10, &put("value"));
    cluster.start(3);
    until(cluster, "a move", |cluster| layout(cluster).slots.iter().any(|slot| slot.next.is_some()).then_some(()));
    let leader = cluster.leader().unwrap();
    set_delay(cluster, 3, leader, 550);
    run_for(cluster, 2 * ROUNDS);
    cluster.is_ring_settled(0..4)
}

#[test]
fn slots_move_to_a_node_whose_reports_are_slow() {
    assert!(BrokenRule::DropsSlowReports.run_with_defect(move_to_a_slow_node).is_err());
    move_to_a_slow_node().unwrap();
}

fn wait_for_step(cluster: &mut Cluster, step: Step) {
    until(cluster, &format!("{step:?}"), |cluster| cluster.layouts.at_step(step).next().map(drop));
}

/// Only n0 and n1 store some writes, and n1 loses its disk. Once its successor owns the first slots, n0 stops. Returns
/// how many keys of these slots a read then misses.
fn missed_after_a_wiped_disk() -> usize {
    const KEYS: usize = 100;
    let cluster = &mut start(3, 3);
    cluster.stop(2, false);
    perform_all(cluster, 0, 0..KEYS, &put("value"));
    let lost = layout(cluster).node_number(cluster.identity(1).unwrap()).unwrap();
    // The nodes lose their hints, and the next comparison is several seconds away.
    (0..2).for_each(|node| cluster.stop(node, false));
    cluster.wipe(1);
    (0..3).for_each(|node| cluster.start(node));
    let mut moved = Vec::new();
    while moved.len() < KEYS / 5 {
        assert!(muster_sim_runtime::now() < ROUNDS, "too few slots move");
        let layout = layout(cluster);
        // Meanwhile, all nodes learn this layout.
        run_for(cluster, 50);
        let has_moved = |key: &String| layout.members[&lost].left.is_some() && !slot(&layout, key).is_held_by(lost);
        moved = (0..KEYS).map(|key| key.to_string()).filter(has_moved).collect();
    }
    cluster.stop(0, false);
    let missed = moved.iter().filter(|key| perform(cluster, 2, key, None).is_empty()).count();
    cluster.start(0);
    settle(cluster);
    assert_eq!(stored(cluster, 1), ["value"; KEYS]);
    missed
}

#[test]
fn a_write_survives_a_wiped_disk() {
    assert_eq!(missed_after_a_wiped_disk(), 0);
    assert_ne!(BrokenRule::FillsFromOne.run_with_defect(missed_after_a_wiped_disk), 0);
}

/// n2 dies, and its replacement needs a long time for the snapshot of `/kv`. Returns what the checker `served` finds,
/// and whether n0 has reported unavailable slots.
fn replace_slowly() -> (Vec<String>, bool) {
    let cluster = &mut start_with(3, 3, "5m");
    for key in 0..40 {
        let (key, value) = (key.to_string(), "v".repeat(20_000));
        scene::ask(cluster, 0, Call::Put { key, value, condition: Condition::Always, again: None }).wait(cluster);
    }
    cluster.stop(2, false);
    run_for(cluster, 6_000);
    cluster.sim.link(0, 3, |link| link.stream_rate = Some(20));
    cluster.start(3);
    let mut is_reported = false;
    for key in 0..100 {
        begin(cluster, key % 2, &key.to_string(), put("value"));
        run_for(cluster, 100);
        is_reported |= cluster.inspect_parts(0, |parts| parts.unavailable_slot_count()) > Some(0);
    }
    assert_eq!(cluster.inspect_parts(3, |parts| parts.status().applied_index), Some(0), "n3 has caught up");
    let violations = cluster.recorder.with(|record| unserved(record, &cluster.layouts));
    if violations.is_empty() {
        cluster.sim.link(0, 3, |link| link.stream_rate = None);
        settle(cluster);
    }
    (violations, is_reported)
}

#[test]
fn a_replacement_that_catches_up_fails_no_request() {
    assert_eq!(replace_slowly(), (Vec::new(), false));
    let (violations, is_reported) = BrokenRule::MovesToLaggingNodes.run_with_defect(replace_slowly);
    assert!(!violations.is_empty() && is_reported, "{violations:?}");
}

/// Two nodes of five lose a file of their logs, while they have the only copies of some writes to the ring. Returns
/// whether the cluster is complete again after a while.
fn rebuild_two_of_five() -> Result<(), String> {
    const KEYS: usize = 50;
    let cluster = &mut start_cluster(1, 5);
    cluster.set_bootstrapped();
    perform_all(cluster, 0, 0..KEYS, &put("old"));
    cluster.stop(2, false);
    perform_all(cluster, 0, 0..KEYS, &put("new"));
    for node in [3, 4] {
        cluster.stop(node, false);
        cluster.destroy_file(node, "log/control");
    }
    repair(cluster);
    for key in (0..KEYS).cycle().take(4 * KEYS) {
        begin(cluster, 2, &key.to_string(), None);
        run_for(cluster, 200);
    }
    cluster.is_complete()?;
    settle(cluster);
    assert_eq!(perform_all(cluster, 2, 0..KEYS, &None), ["new"; KEYS]);
    assert_eq!(cluster.recorder.with(|record| [atomic::check(record), kept::check(record)].concat()), [""; 0]);
    Ok(())
}

#[test]
fn two_of_five_nodes_rebuild_with_their_ring_files() {
    assert_eq!(rebuild_two_of_five(), Ok(()));
    assert!(BrokenRule::IntactFilesCountAsLost.run_with_defect(rebuild_two_of_five).is_err());
}

#[test]
fn a_replaced_node_hands_off_what_only_it_has() {
    let cluster = &mut start(4, 3);
    perform_all(cluster, 0, 0..16, &put("old"));
    settle(cluster);
    isolate(cluster, 1);
    eventually(cluster, |cluster| cluster.is_ring_settled([0, 2, 3]));
    let client = client(cluster, Consistency::Count(1));
    let keys = records(cluster, 1).into_keys().collect::<Vec<_>>();
    let (written, deleted) = keys.split_at(keys.len() / 2);
    for key in written {
        let response = client.begin(cluster, 1, key, put("new")).wait(cluster);
        assert!(matches!(response, RingResponse::Found(_)), "{response:?}");
    }
    deleted.iter().for_each(|key| drop(perform(cluster, 0, key, DELETE)));
    cluster.start(4);
    eventually(cluster, |cluster| cluster.is_ring_settled([0, 2, 3, 4]));
    run_for(cluster, ROUNDS);

    repair(cluster);
    settle(cluster);
    written.iter().for_each(|key| assert_eq!(perform(cluster, 0, key, None), ["new"]));
    deleted.iter().for_each(|key| assert_eq!(perform(cluster, 0, key, None), [""; 0]));
    let kept = records(cluster, 1);
    assert!(written.iter().any(|key| !kept.contains_key(key)), "the node owns all its keys again");
}

/// A fourth node joins under load, as a learner.
fn during_a_join(scene: impl FnOnce(&mut Cluster)) {
    let cluster = &mut start(3, 3);
    perform_all(cluster, 0, 0..50, &put("value"));
    cluster.start(3);
    under_load(cluster, scene);
}

#[test]
fn a_move_survives_power_failures_at_each_step() {
    during_a_join(|cluster| {
        for step in [Step::Fill, Step::Switch] {
            wait_for_step(cluster, step);
            let leader = cluster.leader().unwrap();
            cluster.stop(leader, true);
            until(cluster, "another leader", Cluster::leader);
            cluster.start(leader);
            run_for(cluster, 20);
            wait_for_step(cluster, step);
            (0..4).for_each(|node| cluster.stop(node, true));
            repair(cluster);
            until(cluster, "a leader", Cluster::leader);
        }
    });
}

/// The first victim is an old owner. The second one is the new owner, so its slots return to the old ones.
#[test]
fn a_move_ends_although_an_owner_is_lost() {
    for victim in [1, 3] {
        during_a_join(|cluster| {
            wait_for_step(cluster, Step::Fill);
            cluster.stop(victim, true);
            eventually(cluster, |cluster| cluster.is_ring_settled((0..4).filter(|node| *node != victim)));
        });
    }
}

/// Starts a ring with some keys. Then n1 dies permanently.
fn lose_a_node(nodes: usize, voters: usize) -> Cluster {
    let mut cluster = start(nodes, voters);
    perform_all(&mut cluster, 0, 0..8, &put("value"));
    cluster.stop(1, true);
    cluster
}

#[test]
fn a_dead_learner_loses_its_slots() {
    let cluster = &mut lose_a_node(4, 1);
    settle(cluster);
    assert_eq!(stored(cluster, 2), ["value"; 8]);
}

#[test]
fn a_dead_voter_without_a_spare_loses_its_slots() {
    for nodes in [4, 5] {
        let cluster = &mut lose_a_node(nodes, nodes);
        settle(cluster);
        assert_eq!(perform_all(cluster, 0, 0..8, &None), ["value"; 8]);
    }
}

#[test]
fn a_dead_learner_stays_the_third_owner() {
    let cluster = &mut lose_a_node(3, 1);
    run_for(cluster, 20_000);
    assert_eq!(layout(cluster).slots.iter().find(|slot| slot.owners_after_move().len() < 3), None);
}
