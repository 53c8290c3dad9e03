//! Turns each fault of a run into a fault of the ring, and notes which situations have really occurred.
//!
//! ```text
//! before a fault   put deleted/7
//! during it        delete deleted/7; each node adds a value to one/7/0 and one/7/1, with consistency=one
//! ```
//!
//! No client reads these keys before the end of the run. So only repairs and moves bring them to the other owners.

use std::collections::BTreeSet;

use muster_ring_core::quorum::Consistency;
use muster_ring_core::{Step, VersionVector};
use muster_test_support::checkers::Violation;
use muster_test_support::history::ring::{RingResponse, RingWrite, text};

use crate::cluster::Cluster;
use crate::faults::{ActiveFault, Fault};
use crate::recorder::Recorder;
use crate::ring::{RingClient, copies};
use crate::scene::Response;
use crate::service::RingCopy;

/// Keys for each fault that are written with `consistency=one`. A side of a partition may have no owner of the first.
const KEYS: usize = 2;

/// A situation that the ring must survive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Situation {
    /// Both sides of a partition have acknowledged a write of the same key.
    BothSidesWrite,
    /// Slots have begun to move to an additional node while clients wrote.
    NodeJoins,
    /// An owner of a slot has stopped while the slot was copied.
    OwnerDiesDuringFill,
    /// After a fault, a node still had a value whose delete was acknowledged.
    RepairMeetsDelete,
}

/// The additional requests of a run.
#[derive(Debug, Default)]
pub(crate) struct RingFaults {
    pub(crate) situations: BTreeSet<Situation>,
    /// The number of the current fault.
    round: usize,
    writes: Vec<WriteToOne>,
    delete: Response<RingResponse>,
}

/// A write with `consistency=one`. It replaces no value.
#[derive(Debug)]
struct WriteToOne {
    round: usize,
    node: usize,
    key: String,
    response: Response<RingResponse>,
}

impl WriteToOne {
    fn is_acked(&self) -> bool {
        matches!(self.response.seen(), Some(RingResponse::Found(_)))
    }

    fn is_in(&self, copy: &RingCopy) -> bool {
        has(copy, &self.key, &self.node.to_string())
    }
}

impl RingFaults {
    /// Writes the key that is deleted during the next fault.
    pub(crate) fn prepare(&mut self, cluster: &mut Cluster) -> Result<(), String> {
        self.round += 1;
        // Otherwise no fault would meet the creation of the ring.
        if cluster.layouts.latest().is_some() {
            self.write_deleted_key(cluster, Some(self.deleted_key())).try_wait(cluster)?;
        }
        Ok(())
    }

    /// Sends the requests, once the fault has begun.
    pub(crate) fn send(&mut self, cluster: &mut Cluster) {
        self.delete = self.write_deleted_key(cluster, None);
        // The checkers expect majorities, so these writes are not in their record.
        let consistency = Consistency::Count(1);
        let recorder = Recorder::default();
        let client = RingClient { consistency, recorder, ..RingClient::new(cluster, 0) };
        for (node, number) in (0..cluster.count()).flat_map(|node| (0..KEYS).map(move |number| (node, number))) {
            let key = format!("one/{}/{number}", self.round);
            let write = RingWrite { value: Some(node.to_string()), context: Some(VersionVector::default()) };
            let response = client.begin(cluster, node, &key, Some(write));
            self.writes.push(WriteToOne { round: self.round, node, key, response });
        }
    }

    /// Call this when a fault has begun.
    pub(crate) fn note_beginning(&mut self, cluster: &Cluster, begun: &ActiveFault) {
        let Some(layout) = cluster.layouts.latest() else { return };
        let stopped = begun.on.iter().filter(|node| !cluster.sim.runs(**node));
        let mut stopped = stopped.filter_map(|node| layout.node_number(begun.before.identity(*node)?));
        if stopped.any(|node| cluster.layouts.at_step(Step::Fill).any(|slot| slot.owners.contains(&node))) {
            self.situations.insert(Situation::OwnerDiesDuringFill);
        }
    }

    /// Call this just before the end of the fault during which the requests were sent.
    pub(crate) fn note_end(&mut self, begun: &ActiveFault) {
        let keys = |side: bool| -> BTreeSet<&String> {
            let acked = self.writes.iter().filter(|write| write.round == self.round && write.is_acked());
            acked.filter(|write| begun.on.contains(&write.node) == side).map(|write| &write.key).collect()
        };
        if matches!(begun.fault, Fault::CutOff | Fault::Halves) && !keys(true).is_disjoint(&keys(false)) {
            self.situations.insert(Situation::BothSidesWrite);
        }
    }

    /// Call this when all nodes answer again.
    pub(crate) fn note_recovery(&mut self, cluster: &mut Cluster) -> Result<(), String> {
        let key = self.deleted_key();
        if !self.situations.contains(&Situation::RepairMeetsDelete)
            && matches!(self.delete.seen(), Some(RingResponse::Found(_)))
            && copies(cluster)?.values().any(|copy| has(copy, &key, &key))
        {
            self.situations.insert(Situation::RepairMeetsDelete);
        }
        Ok(())
    }

    /// Wipes a disk. The values that only this disk has may be lost.
    pub(crate) fn wipe(&mut self, cluster: &mut Cluster) -> Result<ActiveFault, String> {
        self.writes.iter().try_for_each(|write| write.response.try_wait(cluster).map(drop))?;
        let mut others = copies(cluster)?;
        let begun = Fault::WipedDisk.begin(cluster);
        if let Some((id, wiped)) = begun.before.identity(begun.on[0]).and_then(|id| others.remove_entry(&id)) {
            cluster.layouts.note_loss(id, muster_sim_runtime::now());
            self.writes.retain(|write| !write.is_in(&wiped) || others.values().any(|copy| write.is_in(copy)));
        }
        Ok(begun)
    }

    /// Looks for acknowledged values that are lost. Call this once the replicas are equal.
    pub(crate) fn check(&self, cluster: &mut Cluster) -> Result<Vec<Violation>, String> {
        let copies = copies(cluster)?;
        let lost =
            self.writes.iter().filter(|write| write.is_acked() && !copies.values().any(|copy| write.is_in(copy)));
        Ok(lost.map(|write| Violation { checker: "kept by one", what: format!("no node has {write:?}") }).collect())
    }

    fn deleted_key(&self) -> String {
        format!("deleted/{}", self.round)
    }

    fn write_deleted_key(&self, cluster: &mut Cluster, value: Option<String>) -> Response<RingResponse> {
        let client = RingClient::new(cluster, cluster.count() + self.round);
        let node = cluster.sim.draw(0..cluster.count());
        client.begin(cluster, node, &self.deleted_key(), Some(RingWrite { value, context: None }))
    }
}

fn has(copy: &RingCopy, key: &str, value: &str) -> bool {
    let record = copy.records.as_ref().ok().and_then(|records| records.get(key));
    record.is_some_and(|record| record.versions().iter().filter_map(text).any(|found| found == value))
}
