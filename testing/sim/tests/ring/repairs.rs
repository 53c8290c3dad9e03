//! Owners that have missed writes or deletes.

use muster_server::lifecycle::parts::BrokenRule;

use super::*;

/// The comparison of all records would need ten seconds or more.
#[test]
fn a_node_that_returns_soon_has_what_it_missed() {
    const KEYS: usize = 200;
    let cluster = &mut start(3, 3);
    for (node, value) in [(1, "first"), (2, "second"), (1, "third")] {
        cluster.stop(node, false);
        perform_all(cluster, 0, 0..KEYS, &put(value));
        cluster.start(node);
        run_for(cluster, 4_000);
        assert_eq!(stored(cluster, node), [value; KEYS], "n{node}");
    }
}

/// Deletes keys while an owner is down for 40 days by all clocks. Returns their values after it has returned.
fn delete_without_an_owner(nodes: usize) -> Vec<String> {
    let cluster = &mut start(nodes, 3);
    perform_all(cluster, 0, 0..8, &put("old"));
    settle(cluster);
    assert!(!stored(cluster, 1).is_empty());
    cluster.stop(1, false);
    perform_all(cluster, 0, 0..8, &DELETE);
    let is_replaced = nodes > 3;
    if is_replaced {
        settle(cluster);
    }
    (0..nodes).for_each(|node| cluster.sim.move_clock(node, 40 * 86_400_000));
    if is_replaced {
        [0, 2, 3].into_iter().for_each(|node| wait_for_records(cluster, node, 0));
    } else {
        run_for(cluster, ROUNDS);
    }
    cluster.start(1);
    settle(cluster);
    perform_all(cluster, 1, 0..8, &None)
}

#[test]
fn tombstones_wait_for_an_absent_owner() {
    assert_eq!(delete_without_an_owner(3), [""; 0]);
    assert_eq!(BrokenRule::NoHorizon.run_with_defect(|| delete_without_an_owner(3)), ["old"; 8]);
}

#[test]
fn a_forgotten_owner_restores_no_deleted_value() {
    assert_eq!(delete_without_an_owner(4), [""; 0]);
}

/// The network delays the write-back of a read. Meanwhile, a client deletes the value, and the owners remove the
/// tombstone. Returns the values that the receiver has in the end.
fn late_write_back() -> Vec<String> {
    const LATE: Millis = 60_000;
    let cluster = &mut start(3, 3);
    let [writer, reader, behind] = owners(cluster);
    cluster.stop(behind, false);
    perform(cluster, writer, "key", put("old"));
    // The writer loses its hint.
    cluster.stop(writer, false);
    [writer, behind].into_iter().for_each(|node| cluster.start(node));
    run_for(cluster, 2_000);
    // This opens the connections.
    client(cluster, Consistency::All).begin(cluster, reader, "other", None).wait(cluster);
    assert!(stored(cluster, behind).is_empty());

    set_delay(cluster, reader, behind, 20);
    let read = begin(cluster, reader, "key", None);
    // The reader has asked for the copy, and has no response yet.
    run_for(cluster, 15);
    set_delay(cluster, reader, behind, LATE);
    run_for(cluster, 30);
    // The reader will close this connection. An even later request keeps the end of the stream from arriving with the
    // write-back, which would cancel it.
    set_delay(cluster, reader, behind, LATE + 1_000);
    begin(cluster, reader, "key", None);
    run_for(cluster, 5);
    set_delay(cluster, reader, behind, 1);
    let arrived = muster_sim_runtime::now() + LATE;
    read.wait(cluster);

    perform(cluster, writer, "key", DELETE);
    [writer, reader, behind].into_iter().for_each(|node| wait_for_records(cluster, node, 0));
    run_for(cluster, arrived.checked_sub(muster_sim_runtime::now()).expect("the tombstones go first") + 100);
    stored(cluster, behind)
}

#[test]
fn a_late_request_restores_no_deleted_value() {
    assert_eq!(late_write_back(), [""; 0]);
    assert_eq!(BrokenRule::TakesLateCopies.run_with_defect(late_write_back), ["old"]);
}

/// Behind the horizon, a lost record looks like a deleted one whose tombstone is gone.
#[test]
fn an_old_value_that_one_owner_loses_is_repaired() {
    let cluster = &mut start(3, 3);
    perform(cluster, 0, "key", put("old"));
    // The horizon advances only if there is a tombstone.
    perform(cluster, 0, "other", DELETE);
    settle(cluster);
    wait_for_records(cluster, 1, 1);
    assert!(records(cluster, 1)["key"].version_vector().max_timestamp() < layout(cluster).horizon);
    let nodes = cluster.requests.clone();
    spawn(cluster, async move { nodes.lose_ring_record(1, "key").await }).wait(cluster);
    assert!(stored(cluster, 1).is_empty());
    settle(cluster);
    assert_eq!(stored(cluster, 1), ["old"]);
}

#[test]
fn nodes_in_sync_send_under_1_kb_a_second() {
    const SECONDS: usize = 25;
    /// The kind of the ring's connections.
    const RING: u8 = 19;
    let cluster = &mut muster_sim::scene::start_cluster(1, 5);
    // This begins to collect what the nodes send, before they open connections for the ring.
    cluster.sim.sent();
    perform_all(cluster, 0, 0..200, &put("value"));
    settle(cluster);
    let before = cluster.sim.sent();
    run_for(cluster, SECONDS as Millis * 1_000);
    let mut kinds = BTreeMap::new();
    let mut bytes = [0; 5];
    for (at, sent) in before.iter().chain(&cluster.sim.sent()).enumerate() {
        // A connection begins with a preface, which contains its kind.
        let ends = (sent.from.min(sent.to), sent.from.max(sent.to));
        if *kinds.entry(ends).or_insert(sent.bytes.get(6).copied()) == Some(RING) && at >= before.len() {
            bytes[sent.from.0] += sent.bytes.len();
        }
    }
    assert!(bytes.iter().all(|bytes| (1..SECONDS * 1_000).contains(bytes)), "{bytes:?}");
}
