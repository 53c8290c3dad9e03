//! Simulated clients of the ring keyspace, the comparison of its replicas, and requests that should have succeeded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use muster_ring_core::Record;
use muster_ring_core::quorum::Consistency;
use muster_test_support::checkers::served;
use muster_test_support::history::operation::Micros;
use muster_test_support::history::record;
use muster_test_support::history::ring::{RingExecutor, RingOperation, RingResponse, RingWrite, play};
use uuid::Uuid;

use crate::client::{NoResponse, Nodes};
use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::layouts::Layouts;
use crate::recorder::Recorder;
use crate::scene::{Response, spawn};
use crate::service::{Request, RingCopy};

/// A client of the ring keyspace.
#[derive(Debug, Clone)]
pub struct RingClient {
    /// The number of the client, and of the node that it prefers.
    pub number: usize,
    /// The nodes.
    pub nodes: Nodes,
    /// Records the operations.
    pub recorder: Recorder,
    /// How many owners have to answer.
    pub consistency: Consistency,
    /// Reads only the copy of one node, like a server that does not ask a majority. The checkers must find this.
    pub reads_one_copy: bool,
}

impl RingClient {
    /// A client that asks for majorities, and adds its operations to the cluster's record.
    pub fn new(cluster: &Cluster, number: usize) -> Self {
        let nodes = cluster.requests.clone();
        let recorder = cluster.recorder.clone();
        Self { number, nodes, recorder, consistency: Consistency::Quorum, reads_one_copy: false }
    }

    /// Reads a key through a node, or writes it, without waiting for the response.
    pub fn begin(&self, cluster: &Cluster, node: usize, key: &str, write: Option<RingWrite>) -> Response<RingResponse> {
        let client = self.clone();
        let key = key.to_owned();
        spawn(cluster, async move { client.perform(node, &key, write).await })
    }

    /// Reads, writes and deletes keys until `stop` is set.
    pub async fn work(self, seed: u64, stop: Arc<AtomicBool>) {
        play(&self, seed, &stop).await;
    }

    /// Reads all used keys through each node.
    pub async fn read_all(self) {
        let keys: BTreeSet<String> =
            self.recorder.with(|record| record.ring.iter().map(|done| done.key.clone()).collect());
        for node in 0..self.nodes.count() {
            for key in &keys {
                self.perform(node, key, None).await;
            }
        }
    }

    async fn read_copy(&self, node: usize, key: &str) -> RingResponse {
        let records = self.copy(node).await.and_then(|copy| copy.records.ok());
        let record = records.and_then(|mut records| records.remove(key));
        record.map_or_else(|| RingResponse::Failed("the node has no copy".to_owned()), RingResponse::Found)
    }

    /// Asks a node for all records on its disk. Returns nothing if it does not answer.
    pub async fn copy(&self, node: usize) -> Option<RingCopy> {
        self.nodes.send(node, Request::RingCopy).await.ok()
    }
}

impl RingExecutor for RingClient {
    fn number(&self) -> usize {
        self.number
    }

    fn now(&self) -> Micros {
        self.recorder.now()
    }

    fn nodes(&self) -> usize {
        self.nodes.count()
    }

    async fn perform(&self, asked: usize, key: &str, write: Option<RingWrite>) -> RingResponse {
        let client = self.number;
        let key = key.to_owned();
        let began = self.recorder.now();
        let response = match self.reads_one_copy && write.is_none() {
            true => Ok(self.read_copy(asked, &key).await),
            false => {
                self.nodes
                    .send(asked, |response| Request::Ring(key.clone(), write.clone(), self.consistency, response))
                    .await
            }
        };
        let response = response.unwrap_or_else(|NoResponse { why, may_apply }| match may_apply && write.is_some() {
            true => RingResponse::Unknown(why.to_owned()),
            false => RingResponse::Failed(why.to_owned()),
        });
        let ended = self.recorder.now();
        let done = RingOperation { client, asked: Some(asked), began, ended, key, write, response: response.clone() };
        self.recorder.with(|record| record.ring.push(done));
        response
    }
}

/// Asks all running nodes for the records on their disks.
///
/// # Errors
/// If a node stops by itself.
pub fn copies(cluster: &mut Cluster) -> Result<BTreeMap<Uuid, RingCopy>, String> {
    let mut copies = BTreeMap::new();
    for node in 0..cluster.count() {
        let client = RingClient::new(cluster, node);
        let copy = spawn(cluster, async move { client.copy(node).await }).try_wait(cluster)?;
        copies.extend(cluster.identity(node).zip(copy));
    }
    Ok(copies)
}

/// Checks that all owners of each key have the same record, and that no other node has one.
///
/// # Errors
/// The first difference.
pub fn are_equal(copies: &BTreeMap<Uuid, RingCopy>) -> Result<(), String> {
    let layout =
        copies.values().map(|copy| &copy.layout).max_by_key(|layout| layout.version).ok_or("no node answers")?;
    if let Some(at) = layout.slots.iter().position(|slot| slot.next.is_some()) {
        return Err(format!("slot {at} moves"));
    }
    let mut keys: BTreeMap<&str, BTreeMap<Uuid, Record>> = BTreeMap::new();
    for (node, copy) in copies {
        for (key, record) in copy.records.as_ref()? {
            let mut record = record.clone();
            // Each owner removes old deletes by itself, and sooner or later than the others.
            record.remove_old_tombstones(layout.horizon);
            if record != Record::default() {
                keys.entry(key).or_default().insert(*node, record);
            }
        }
    }
    for (key, found) in keys {
        let slot = &layout.slots[layout.slot_index_for_hash(layout.hash_key(key.as_bytes()))];
        let owners: BTreeSet<Uuid> = slot.owners.iter().map(|owner| layout.members[owner].id).collect();
        let holders: BTreeSet<Uuid> = found.keys().copied().collect();
        if owners != holders {
            return Err(format!("{key} is owned by {owners:?}, and {holders:?} have it"));
        }
        let mut records = found.values();
        let first = records.next();
        if records.any(|record| Some(record) != first) {
            return Err(format!("the copies of {key} differ: {found:?}"));
        }
    }
    Ok(())
}

/// Faults that leave a majority of each key's owners in touch with each other and with the other nodes.
const TOLERATED: [Fault; 11] = [
    Fault::Kill,
    Fault::PowerOff,
    Fault::Pause,
    Fault::CutOff,
    Fault::OneWay,
    Fault::StreamsCut,
    Fault::WipedDisk,
    Fault::Duplicated,
    Fault::GossipCut,
    Fault::Clocks,
    Fault::Transfer,
];

/// Faults that end with the start of a process.
const RESTARTS: [Fault; 5] = [Fault::Kill, Fault::KillAll, Fault::PowerOff, Fault::PowerOffAll, Fault::WipedDisk];
/// For this long after an owner has started, a write may lack its token. If a second owner then fails, too few owners
/// can tell whether they have seen the write, so its outcome is unknown. See "The ring" in `docs/reference/limits.md`.
const TOKEN_RENEWAL: Micros = 1_000_000;

fn is_one_of(faults: &[Fault], injection: &record::Injection) -> bool {
    faults.iter().any(|fault| format!("{fault:?}") == injection.fault)
}

/// See [`served`](muster_test_support::checkers::served). Requests to the victim of a [tolerated](TOLERATED) fault do
/// not count. A fault is tolerated only in a steady ring: its creation needs a leader, and a move needs majorities of
/// two groups. With fewer than three owners, a quorum needs them all.
pub fn unserved(record: &record::Record, layouts: &Layouts) -> Vec<String> {
    // The clocks stay wrong after their fault. If no majority of them agrees, a restarted node refuses writes for 3 s,
    // so the ring takes that long to recover from a restart of all nodes.
    let mut injections = record.injections.clone();
    for injection in injections.iter_mut().skip_while(|it| !it.fault.contains("Clocks")) {
        if injection.fault.contains("KillAll") || injection.fault.contains("PowerOffAll") {
            injection.recovered = injection.recovered.map(|at| at.max(injection.ended + 3_000_000));
        }
    }
    let record = record::Record { ring: record.ring.clone(), injections, ..Default::default() };
    let has_spare_owner = layouts.latest().is_some_and(|layout| layout.placement_candidates().len() > 2);
    let restarts = Vec::from_iter(record.injections.iter().filter(|it| is_one_of(&RESTARTS, it)).map(|it| it.ended));
    served::unserved(&record, |fault, done| {
        let may_lack_token = restarts.iter().any(|at| (*at..at + TOKEN_RENEWAL).contains(&done.began));
        has_spare_owner
            && !(may_lack_token && matches!(done.response, RingResponse::Unknown(_)))
            && is_one_of(&TOLERATED, fault)
            && done.asked.is_none_or(|node| fault.on != format!("n{node}"))
            && layouts.was_steady(done.began / 1_000..done.ended / 1_000)
    })
}
