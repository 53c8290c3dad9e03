//! The ring keyspace in scenes that each need one rule. This file has their helpers.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

mod late_attempts;
mod moves;
mod old_disks;
mod repairs;
mod requests;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_ring_core::quorum::Consistency;
use muster_ring_core::{Layout, Record, Slot};
use muster_sim::cluster::Cluster;
use muster_sim::ring::{RingClient, are_equal, copies};
use muster_sim::scene::{Response, run_for, spawn, until};
use muster_sim::service::RingCopy;
use muster_sim_runtime::Millis;
use muster_test_support::checkers::{atomic, gone, kept};
use muster_test_support::history::ring::{RingResponse, RingWrite, text};

/// Long enough for the owners to compare their records, to report that, and to remove tombstones.
const ROUNDS: Millis = 45_000;

/// Starts a ring of this many nodes. One more machine can join later.
fn start(nodes: usize, voters: usize) -> Cluster {
    start_with(nodes, voters, "3s")
}

fn start_with(nodes: usize, voters: usize, replace_after: &'static str) -> Cluster {
    let mut cluster = Cluster::new(1, nodes + 1);
    cluster.replace_after = replace_after;
    cluster.wanted_voters = voters;
    (0..nodes).for_each(|node| cluster.start(node));
    until(&mut cluster, "all members", |cluster| {
        let learners = cluster.inspect(0, |it| it.view.learners().len())?;
        (cluster.voters() == voters && voters + learners == nodes).then_some(())
    });
    cluster.set_bootstrapped();
    run_for(&mut cluster, 1_000);
    // The first request creates the ring.
    perform(&mut cluster, 0, "key", None);
    cluster
}

fn put(value: &str) -> Option<RingWrite> {
    Some(RingWrite { value: Some(value.to_owned()), context: None })
}

const DELETE: Option<RingWrite> = Some(RingWrite { value: None, context: None });

/// Begins to read a key through a node, or to write it.
fn begin(cluster: &Cluster, node: usize, key: &str, write: Option<RingWrite>) -> Response<RingResponse> {
    RingClient::new(cluster, node).begin(cluster, node, key, write)
}

/// Reads a key or writes it, and returns its values. The request must succeed.
#[track_caller]
fn perform(cluster: &mut Cluster, node: usize, key: &str, write: Option<RingWrite>) -> Vec<String> {
    match begin(cluster, node, key, write).wait(cluster) {
        RingResponse::Found(record) => values(&record),
        other => panic!("{key} through n{node}: {other:?}"),
    }
}

/// The same for several keys, one after the other.
fn perform_all(cluster: &mut Cluster, node: usize, keys: Range<usize>, write: &Option<RingWrite>) -> Vec<String> {
    keys.flat_map(|key| perform(cluster, node, &key.to_string(), write.clone())).collect()
}

fn client(cluster: &Cluster, consistency: Consistency) -> RingClient {
    RingClient { consistency, ..RingClient::new(cluster, 0) }
}

fn values(record: &Record) -> Vec<String> {
    record.versions().iter().filter_map(text).collect()
}

/// Asks a node for its layout and its records.
fn copy(cluster: &mut Cluster, node: usize) -> RingCopy {
    let client = RingClient::new(cluster, node);
    spawn(cluster, async move { client.copy(node).await }).wait(cluster).unwrap()
}

fn records(cluster: &mut Cluster, node: usize) -> BTreeMap<String, Record> {
    copy(cluster, node).records.unwrap()
}

/// The values of all keys on the disk of a node.
fn stored(cluster: &mut Cluster, node: usize) -> Vec<String> {
    records(cluster, node).values().flat_map(values).collect()
}

fn layout(cluster: &Cluster) -> Arc<Layout> {
    cluster.layouts.latest().unwrap().clone()
}

fn slot<'a>(layout: &'a Layout, key: &str) -> &'a Slot {
    &layout.slots[layout.slot_index_for_hash(layout.hash_key(key.as_bytes()))]
}

/// The owners of `key`. The first one carries out all writes. For a read, each one asks the next.
fn owners(cluster: &Cluster) -> [usize; 3] {
    let layout = layout(cluster);
    let id = |at: usize| layout.members[&slot(&layout, "key").owners[at]].id;
    [0, 1, 2].map(|at| (0..cluster.count()).find(|node| cluster.identity(*node) == Some(id(at))).unwrap())
}

fn set_delay(cluster: &mut Cluster, from: usize, to: usize, delay: Millis) {
    cluster.sim.link(from, to, |link| link.delay = delay..=delay);
}

/// Waits up to 90 s until a check passes.
#[track_caller]
fn eventually(cluster: &mut Cluster, check: impl Fn(&mut Cluster) -> Result<(), String>) {
    let deadline = muster_sim_runtime::now() + 2 * ROUNDS;
    while let Err(why) = check(cluster) {
        assert!(muster_sim_runtime::now() < deadline, "{why}");
        run_for(cluster, 500);
    }
}

/// Waits until a node has this many records, including tombstones.
#[track_caller]
fn wait_for_records(cluster: &mut Cluster, node: usize, count: usize) {
    eventually(cluster, |cluster| {
        let records = records(cluster, node);
        if records.len() == count { Ok(()) } else { Err(format!("n{node} has {records:?}")) }
    });
}

/// Waits until the ring is settled, and then checks all layouts so far. Old disks and recoveries fail that check.
#[track_caller]
fn settle(cluster: &mut Cluster) {
    wait_until_settled(cluster);
    assert_eq!(cluster.layouts.check(), []);
}

/// Waits until the running nodes own equal parts and have equal replicas.
#[track_caller]
fn wait_until_settled(cluster: &mut Cluster) {
    eventually(cluster, |cluster| {
        cluster.is_ring_settled((0..cluster.count()).filter(|node| cluster.sim.runs(*node)))?;
        are_equal(&copies(cluster)?)
    });
}

/// Plays a scene while three clients use the ring. Then reads all keys, and checkers all requests so far.
fn under_load(cluster: &mut Cluster, scene: impl FnOnce(&mut Cluster)) {
    let stop = Arc::new(AtomicBool::new(false));
    let clients = [0, 1, 2].map(|number| spawn(cluster, RingClient::new(cluster, number).work(1, stop.clone())));
    scene(cluster);
    stop.store(true, Ordering::Relaxed);
    clients.iter().for_each(|client| client.wait(cluster));
    settle(cluster);
    let record = cluster.recorder.clone();
    let quiet = cluster.recorder.now();
    spawn(cluster, RingClient::new(cluster, 0).read_all()).wait(cluster);
    record.with(|record| {
        let mut last = record.ring.iter().filter(|done| done.began > quiet && cluster.sim.runs(done.asked.unwrap()));
        assert_eq!(last.find(|done| !done.is_done()), None);
        assert_eq!([atomic::check(record), kept::check(record), gone::check(record)].concat(), [""; 0]);
    });
}
