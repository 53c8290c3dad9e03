//! The checks behind `/readyz`, `/health` and gRPC's health service.

use std::collections::BTreeMap;

use muster_api::health::{Check, Code};
use muster_common::metrics::MetricsPage;
use muster_common::paths::with_given_paths;
use muster_replication::raft::Disqualification;
use muster_store::disk::DiskSpace;
use muster_store::storage::StorageStatus;

use super::Reporter;

const CHECKING_RING: &str = "this node has not yet confirmed that its ring files are current";

/// What a node waits for before it can serve. Anyone may read this in `/readyz`, so it says nothing about stored data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiting {
    /// The kind of the reason.
    pub kind: WaitKind,
    /// The reason, and what the operator can do about it.
    pub message: String,
}

/// The label `reason` of the metric `muster_waiting`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitKind {
    /// The node is opening its data, or creating its cluster.
    Starting,
    /// The disk is too full to open the data.
    DiskSpace,
    /// The node is rolled back, diverged or too corrupt to run, and needs the leader's permission to rebuild itself.
    Rebuild,
    /// The node has left its cluster.
    Left,
    /// No cluster exists yet, or it is waiting for its first nodes.
    Bootstrap,
    /// A cluster has not yet admitted the node.
    Admission,
    /// The node is empty, but its archive may have data.
    Archive,
    /// Another cluster, backup or copy of the node conflicts with the node's data.
    Conflict,
    /// Another cluster has replaced the node's cluster.
    Fenced,
}

impl WaitKind {
    pub(crate) fn because(self, message: impl ToString) -> Waiting {
        Waiting { kind: self, message: with_given_paths(&message.to_string()).into_owned() }
    }

    /// Adds `muster_waiting` to the metrics of a node that is waiting for `current`, if anything.
    pub fn collect_metrics(current: Option<Self>, into: &mut MetricsPage) {
        let kinds = [
            ("starting", Self::Starting),
            ("disk_space", Self::DiskSpace),
            ("rebuild", Self::Rebuild),
            ("left", Self::Left),
            ("bootstrap", Self::Bootstrap),
            ("admission", Self::Admission),
            ("archive", Self::Archive),
            ("conflict", Self::Conflict),
            ("fenced", Self::Fenced),
        ];
        let levels = kinds.map(|(name, kind)| (name, u32::from(current == Some(kind))));
        into.add_labeled_gauges("muster_waiting", "Whether this node cannot serve yet, by reason.", "reason", levels);
    }
}

impl Reporter {
    /// Returns the checks of `/readyz`.
    pub fn run_readiness_checks(&self) -> BTreeMap<String, Check> {
        let leader = match self.leader() {
            Some(leader) => Check { ok: true, message: format!("{} leads in term {}", leader.name, leader.term) },
            None => Check { ok: false, message: self.public_no_leader_reason() },
        };
        let disk = self.check_disk_health();
        let cluster_id = self.view.cluster_id();
        let cluster = match (self.not_participating_reason(), self.other_cluster_warning()) {
            (Some(_), _) => Check { ok: false, message: self.public_no_leader_reason() },
            (None, _) if self.view.is_assembling() => {
                Check::failed(self.with_connection_problem(self.view.assembly_message()))
            }
            // Report the other cluster without failing the check, because one stray node must not make load balancers
            // drop every member of a working cluster.
            (None, Some(trouble)) => Check { ok: cluster_id.is_some(), message: trouble },
            (None, None) => match cluster_id {
                Some(id) => Check { ok: true, message: format!("part of cluster {id}") },
                None => Check { ok: false, message: "not part of a cluster yet".to_owned() },
            },
        };
        let replica = if self.replication.health.is_checking_ring() {
            Check::failed(CHECKING_RING)
        } else if self.replication.reads.has_caught_up() {
            Check::passed("this node has caught up with the others since its start")
        } else {
            Check::failed("this node has not yet caught up with the others")
        };
        let takeover = self.handover.join_readiness_check();
        let links = match self.replication.health.describe_link_outage() {
            Some(why) => Check::failed(format!("{why}; see `muster doctor`")),
            None => Check::passed("no broken link keeps this node's writes from a quorum"),
        };
        let checks = [
            ("leader", leader),
            ("disk", disk),
            ("cluster", cluster),
            ("replica", replica),
            ("takeover", takeover),
            ("links", links),
        ];
        checks.into_iter().chain(self.run_fault_checks()).map(|(name, check)| (name.to_owned(), check)).collect()
    }

    /// Runs the readiness checks for lag, corruption and clock offset. These checks fail only while a healthier node is
    /// ready, so that minor faults never take every node out of a load balancer.
    fn run_fault_checks(&self) -> [(&'static str, Check); 3] {
        let me = self.view.me();
        let health = self.replication.health.cached_health();
        let (faults, is_excused) = match health.node_report(me) {
            Some(report) => (report.faults(), !health.has_healthier_node_than(me)),
            None => (self.replication.health.build_own_report(None).faults(), false),
        };
        let check = |code: Code, passed: &str| match faults.iter().find(|fault| fault.code == code) {
            None => Check::passed(passed),
            Some(fault) if is_excused => {
                Check::passed(format!("this node {}, but no healthier node is ready", fault.what))
            }
            Some(fault) => Check::failed(format!("this node {}; see `muster doctor`", fault.what)),
        };
        [
            ("lag", check(Code::LAG, "this node is not far behind the leader")),
            ("corruption", check(Code::CORRUPTION, "no corrupt files detected")),
            ("clock", check(Code::CLOCK, "no clock skew detected")),
        ]
    }

    /// Checks for `/readyz/ring` whether this node can serve every key of the ring.
    pub fn check_ring_readiness(&self) -> Check {
        if self.view.is_assembling() {
            return Check::failed(self.view.assembly_message());
        }
        let takeover = self.handover.join_readiness_check();
        if !takeover.ok {
            return takeover;
        }
        if let Some((_, failed)) = self.run_fault_checks().into_iter().find(|(_, check)| !check.ok) {
            return failed;
        }
        if self.replication.health.is_checking_ring() {
            return Check::failed(CHECKING_RING);
        }
        let slots = self.ring.layout().slots.len();
        if slots == 0 && self.leader().is_none() {
            return Check::failed("the ring does not exist yet, and only a leader can create it");
        }
        if !self.view.may_vote() {
            return Check::failed(self.public_no_leader_reason());
        }
        match self.cluster_health().unavailable_slot_count() {
            0 => Check::passed("each slot has a live majority"),
            unavailable => Check::failed(format!("{unavailable} of {slots} slots have too few live owners")),
        }
    }

    fn check_disk_health(&self) -> Check {
        let StorageStatus { failed, disk, .. } = self.storage.status();
        let full = disk.describe_space();
        match (failed, disk.stall_duration(), disk.space) {
            (Some(why), ..) => Check::failed(format!("{why}; restart the node once the disk works")),
            (None, Some(since), _) => Check::failed(format!(
                "the disk has not responded for {} s; until it does, this node cannot lead or acknowledge writes",
                since.as_secs()
            )),
            (None, None, DiskSpace::Critical) => {
                Check::failed(format!("{full}; this node serves local reads, and catches up once there is space"))
            }
            // Stay ready: all replicas fill up at the same time, and load balancers must still forward the deletes that
            // free space.
            (None, None, DiskSpace::Low) => Check::passed(format!(
                "{full}; this node serves reads and deletes, and accepts new values once there is space"
            )),
            (None, None, DiskSpace::Ok) => Check::passed(disk.describe_space()),
        }
    }

    /// Returns whether this node refuses new values for lack of space.
    pub fn is_disk_full(&self) -> bool {
        self.storage.subscribe_disk_state().borrow().is_full()
    }

    /// Like [`Self::no_leader_reason`], for clients without credentials. They must not learn where the archive of a
    /// secured node is, or what its store responds.
    pub fn public_no_leader_reason(&self) -> String {
        if self.wait_kind() == Some(WaitKind::Archive)
            && (self.peer_keys.is_some() || self.flags.tls.tls_cert.is_some())
        {
            return "this node is empty, and its archive may have data; see its log, or `muster doctor`".to_owned();
        }
        self.no_leader_reason()
    }

    /// Returns a human-readable reason why this node is not participating in the cluster, if that is the case.
    pub(super) fn not_participating_reason(&self) -> Option<String> {
        let disqualification = self.replication.guard.eligibility().borrow().disqualification_message();
        disqualification.or_else(|| Some(self.waiting()?.message))
    }

    /// Returns the kind of [`Self::not_participating_reason`].
    pub(super) fn wait_kind(&self) -> Option<WaitKind> {
        match self.replication.guard.eligibility().borrow().disqualification {
            Some(Disqualification::RolledBack(_) | Disqualification::Diverged(_)) => Some(WaitKind::Rebuild),
            Some(Disqualification::Duplicate(_)) => Some(WaitKind::Conflict),
            Some(Disqualification::Replaced(_)) => Some(WaitKind::Fenced),
            None if self.view.is_assembling() => Some(WaitKind::Bootstrap),
            None => self.waiting().map(|waiting| waiting.kind),
        }
    }

    /// Returns what this node waits for before it has a usable cluster.
    fn waiting(&self) -> Option<Waiting> {
        let waiting = self.join_wait_reason.borrow().clone()?;
        // A leader can admit this node at any time, which ends every wait except that for the node's own bootstrap.
        (self.view.cluster_id().is_none() || waiting.kind == WaitKind::Starting).then_some(waiting)
    }

    /// Returns a warning if a registry knows another cluster with the same name.
    pub(super) fn registry_conflict(&self) -> Option<String> {
        self.registries.as_ref()?.borrow().cluster_conflict_message()
    }

    fn other_cluster_warning(&self) -> Option<String> {
        self.registry_conflict().or_else(|| Some(self.connectivity.borrow().neighbors.values().next()?.what.clone()))
    }
}
