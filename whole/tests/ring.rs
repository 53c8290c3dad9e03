//! The ring keyspace in scenes that each need one rule.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use muster_e2e::torture::ring::{RingAnswer, RingExecutor, RingWrite, text};
use muster_node::parts::SimulatedRing;
use muster_whole::cluster::Cluster;
use muster_whole::ring::{RingClient, are_equal};
use muster_whole::scene::{run_for, start_cluster, until};
use muster_whole::service::RingCopy;

/// Longer than the scene.
const LATE: u64 = 1_000;

type Answer = Arc<Mutex<Option<RingAnswer>>>;

fn client(cluster: &Cluster, number: usize) -> RingClient {
    RingClient::new(cluster, number)
}

/// Reads a key through a node, or writes it.
fn ask(cluster: &Cluster, node: usize, value: Option<&str>) -> Answer {
    begin(cluster, node, value.map(|value| RingWrite { value: Some(value.to_owned()), context: None }))
}

fn begin(cluster: &Cluster, node: usize, write: Option<RingWrite>) -> Answer {
    let (client, answer) = (client(cluster, node), Answer::default());
    let result = answer.clone();
    cluster.sim.spawn(cluster.clients(), async move {
        let seen = client.perform(node, "key", write).await;
        *result.lock().unwrap() = Some(seen);
    });
    answer
}

fn value(cluster: &mut Cluster, answer: &Answer) -> Option<String> {
    match until(cluster, "an answer", |_| answer.lock().unwrap().clone()) {
        RingAnswer::Found(record) => record.versions().first().and_then(text),
        other => panic!("{other:?}"),
    }
}

/// Asks a node for its layout and its records.
fn copy(cluster: &mut Cluster, node: usize) -> RingCopy {
    let found = Arc::new(Mutex::new(None));
    let (client, result) = (client(cluster, node), found.clone());
    cluster.sim.spawn(cluster.clients(), async move { *result.lock().unwrap() = client.copy(node).await });
    until(cluster, "a copy", |_| found.lock().unwrap().take())
}

/// The owners of the key. The first one carries out all writes. For a read, each one asks the next.
fn owners(cluster: &mut Cluster) -> [usize; 3] {
    let layout = copy(cluster, 0).layout;
    let owners = &layout.slots[layout.slot_of(layout.hash(b"key"))].owners;
    let node = |at: usize| (0..3).find(|node| cluster.identity(*node) == Some(layout.members[&owners[at]].id)).unwrap();
    [node(0), node(1), node(2)]
}

/// One owner has a new value, and the others are about to get it. Meanwhile two clients read, one after the other.
fn two_reads_during_a_write(writes_back: bool) -> [Option<String>; 2] {
    SimulatedRing::set_write_back(writes_back);
    let mut cluster = start_cluster(1, 3);
    let old = ask(&cluster, 0, Some("old"));
    assert_eq!(value(&mut cluster, &old).as_deref(), Some("old"));
    let [writer, near, far] = owners(&mut cluster);
    for (from, to) in (0..3).flat_map(|from| (0..3).map(move |to| (from, to))) {
        cluster.sim.link(from, to, |link| link.delay = 5..=5);
    }
    run_for(&mut cluster, 100);

    // The near owner takes the new value. The writer does not hear of that, and the far owner gets its offer too late.
    cluster.sim.link(writer, far, |link| link.delay = LATE..=LATE);
    cluster.sim.link(near, writer, |link| link.delay = LATE..=LATE);
    let _write = ask(&cluster, writer, Some("new"));
    run_for(&mut cluster, 40);
    cluster.sim.link(writer, far, |link| link.delay = 5..=5);
    let one = ask(&cluster, near, None);
    let one = value(&mut cluster, &one);
    let other = ask(&cluster, far, None);
    let other = value(&mut cluster, &other);
    SimulatedRing::set_write_back(true);
    [one, other]
}

#[test]
fn a_read_stores_what_it_returns() {
    let values = |first: &str, second: &str| [first, second].map(|value| Some(value.to_owned()));
    assert_eq!(two_reads_during_a_write(true), values("new", "new"));
    assert_eq!(two_reads_during_a_write(false), values("new", "old"), "the scene shows nothing");
}

/// Otherwise, former owners could form a majority after a power failure of all nodes, and return old values.
#[test]
fn a_power_failure_takes_no_layout_back() {
    for seed in 1..=5 {
        let mut cluster = start_cluster(seed, 3);
        let written = ask(&cluster, 0, Some("value"));
        value(&mut cluster, &written);
        let used = [0, 1, 2].map(|node| copy(&mut cluster, node).layout.version);
        assert!(used.iter().all(|version| *version > 0), "{used:?}");
        (0..3).for_each(|node| cluster.stop(node, true));
        for (node, used) in used.into_iter().enumerate() {
            // Alone, so that no leader tells it what was committed.
            cluster.start(node);
            run_for(&mut cluster, 500);
            assert!(copy(&mut cluster, node).layout.version >= used, "seed {seed}, n{node}");
            cluster.stop(node, false);
        }
    }
}

/// The network may deliver a request long after its sender has sent it again. Meanwhile, a client deletes the value,
/// and the owners remove the tombstone.
#[test]
fn a_late_request_restores_no_deleted_value() {
    let mut cluster = start_cluster(1, 3);
    let old = ask(&cluster, 0, Some("old"));
    value(&mut cluster, &old);
    let writer = owners(&mut cluster)[0];
    let others = [1, 2].map(|offset| (writer + offset) % 3);
    let set_delay = |cluster: &mut Cluster, delay| {
        others.iter().for_each(|other| cluster.sim.link(writer, *other, |link| link.delay = delay..=delay));
    };
    set_delay(&mut cluster, 5);
    run_for(&mut cluster, 100);
    let written = ask(&cluster, writer, Some("new"));
    // The writer has asked the others for their copies, and has no answer yet.
    run_for(&mut cluster, 5);
    set_delay(&mut cluster, 60_000);
    run_for(&mut cluster, 40);
    set_delay(&mut cluster, 1);
    assert_eq!(value(&mut cluster, &written).as_deref(), Some("new"));

    let deleted = begin(&cluster, writer, Some(RingWrite { value: None, context: None }));
    assert_eq!(value(&mut cluster, &deleted), None);
    let records = |cluster: &mut Cluster| [0, 1, 2].map(|node| copy(cluster, node).records.unwrap().len());
    run_for(&mut cluster, 45_000);
    assert_eq!(records(&mut cluster), [0; 3], "the tombstones are gone");
    run_for(&mut cluster, 20_000);
    assert_eq!(records(&mut cluster), [0; 3]);
}

/// Writes this many keys, one after the other.
fn write_keys(cluster: &mut Cluster, count: usize, value: &str) {
    let (client, done) = (client(cluster, 0), Arc::new(Mutex::new(None)));
    let (result, value) = (done.clone(), value.to_owned());
    cluster.sim.spawn(cluster.clients(), async move {
        for key in 0..count {
            let write = RingWrite { value: Some(value.clone()), context: None };
            let answer = client.perform(0, &format!("key{key}"), Some(write)).await;
            assert!(matches!(answer, RingAnswer::Found(_)), "{answer:?}");
        }
        *result.lock().unwrap() = Some(());
    });
    until(cluster, "all writes", |_| done.lock().unwrap().take());
}

/// The new owner copies them from a majority. The former owners only compare theirs with those of the present owners.
#[test]
fn a_move_sends_the_records_only_to_the_new_owner() {
    const KEYS: usize = 200;
    const LENGTH: usize = 8 << 10;
    let mut cluster = Cluster::new(1, 4);
    (0..3).for_each(|node| cluster.start(node));
    until(&mut cluster, "three voters", |cluster| (cluster.voters() == 3).then_some(()));
    write_keys(&mut cluster, KEYS, &"x".repeat(LENGTH));
    // This begins to collect what the nodes send.
    cluster.sim.sent();
    cluster.start(3);
    for seconds in 0.. {
        run_for(&mut cluster, 1_000);
        let copies: BTreeMap<_, _> =
            (0..4).map(|node| (cluster.identity(node).unwrap(), copy(&mut cluster, node))).collect();
        let layout = &copies[&cluster.identity(0).unwrap()].layout;
        let new = cluster.identity(3).and_then(|id| layout.number(id));
        let owned = layout.slots.iter().filter(|slot| new.is_some_and(|new| slot.owners.contains(&new))).count();
        if owned == layout.slots.len() * 3 / 4 && are_equal(&copies).is_ok() {
            break;
        }
        assert!(seconds < 60, "the new node owns {owned} slots: {:?}", are_equal(&copies));
    }
    let sent: usize = cluster.sim.sent().iter().map(|sent| sent.bytes.len()).sum();
    // It owns three quarters of them, and copies them twice.
    assert!(sent < KEYS * LENGTH * 5 / 2, "{sent} bytes");
}

/// The comparison of all records would need ten seconds or more.
#[test]
fn a_node_that_returns_soon_has_what_it_missed() {
    const KEYS: usize = 200;
    let mut cluster = start_cluster(1, 3);
    write_keys(&mut cluster, 1, "old");
    for (node, value) in [(1, "first"), (2, "second"), (1, "third")] {
        cluster.stop(node, false);
        write_keys(&mut cluster, KEYS, value);
        cluster.start(node);
        run_for(&mut cluster, 4_000);
        let records = copy(&mut cluster, node).records.unwrap();
        let current =
            records.values().filter(|record| record.versions().first().and_then(text).as_deref() == Some(value));
        assert_eq!(current.count(), KEYS, "n{node}");
    }
}
