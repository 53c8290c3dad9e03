//! The health of the replicas: a pure function from their roles and their reports to readiness and the quorum of `/kv`.
//!
//! - A node without a report is down.
//! - A quorum counts only if its nodes [reach each other](super::reachability).
//! - Among the nodes that can serve clients, the nodes with the least severe faults are always ready, so faults alone
//!   never make all nodes unready.
//! - A node with a fault never counts toward fault tolerance.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_ring_core::Layout;
use uuid::Uuid;

use crate::raft::wire::node_report::{FaultSeverity, NodeReport};

/// The roles of the nodes, and their state.
#[derive(Debug, Clone, Default)]
pub struct ReplicaHealth {
    /// The sets of voters that each need a quorum. There is one set, or several during a membership change.
    pub voter_sets: Vec<BTreeSet<Uuid>>,
    /// The replicas that do not vote.
    pub learners: BTreeSet<Uuid>,
    /// The read replicas, which count toward nothing.
    pub read_replicas: BTreeSet<Uuid>,
    /// The leader, or `None` if this node has not heard from a leader recently.
    pub leader: Option<Uuid>,
    /// Whether a membership change is in progress.
    pub is_membership_changing: bool,
    /// The setting `voters`.
    pub wanted_voters: usize,
    /// The setting `min-voters`.
    pub min_voters: usize,
    /// The ring's layout at the time of the reports. It is only carried along, so that the server judges one result of
    /// the probes in the same way each time.
    pub layout: Arc<Layout>,
    /// The members that gossip considers alive.
    pub alive: BTreeSet<Uuid>,
    /// The nodes that were removed, or are about to leave.
    pub departing: BTreeSet<Uuid>,
    /// The health report of each node that is up. A node without an entry is down.
    pub reports: BTreeMap<Uuid, NodeReport>,
}

impl ReplicaHealth {
    /// The report of a node, or `None` if it is down.
    pub fn node_report(&self, id: Uuid) -> Option<&NodeReport> {
        self.reports.get(&id)
    }

    /// Whether a node has responded to its probe.
    pub fn is_up(&self, id: Uuid) -> bool {
        self.reports.contains_key(&id)
    }

    /// Whether a node passes `/readyz`.
    pub fn is_ready(&self, id: Uuid) -> bool {
        self.node_report(id).is_some_and(|report| report.can_serve) && !self.has_healthier_node_than(id)
    }

    /// Whether another node can serve clients and has less severe faults than node `id`. A faulty node only reports
    /// itself unready if such a node exists.
    pub fn has_healthier_node_than(&self, id: Uuid) -> bool {
        let own = self.node_report(id).map(NodeReport::fault_severity).unwrap_or_default();
        // On a slow link, the leader's heartbeats may arrive while probes to the leader time out. So if the leader is
        // active but has no report, assume that it is healthier than node `id`.
        let is_leader_silent = self.leader.is_some_and(|leader| !self.is_up(leader));
        own > FaultSeverity::default()
            && (is_leader_silent
                || self.reports_without_read_replicas().any(|other| other.can_serve && other.fault_severity() < own))
    }

    /// Whether a node has joined recently, and no other node has left the cluster since. Such a new node is treated as
    /// the replacement for the next node that goes down.
    pub fn has_pending_replacement_node(&self) -> bool {
        let replicas = self.voters().len() + self.learners.difference(&self.read_replicas).count();
        let mut healthy = self.reports_without_read_replicas().filter(|report| report.is_healthy());
        healthy.any(|report| report.joined_cluster_of.is_some_and(|before| replicas > before))
    }

    /// How many more voters may fail before `/kv` has no healthy quorum.
    pub fn kv_failures_tolerated(&self) -> usize {
        self.voter_sets.iter().map(|voters| self.spare_voter_count(voters, None).unwrap_or(0)).min().unwrap_or(0)
    }

    /// Whether `/kv` has a healthy quorum without node `id`.
    pub fn has_kv_quorum_without(&self, id: Uuid) -> bool {
        !self.voter_sets.is_empty()
            && self.voter_sets.iter().all(|voters| self.spare_voter_count(voters, Some(id)).is_some())
    }

    /// Returns the number of healthy, linked voters beyond a quorum, not counting `lost`. Returns `None` if they don't
    /// form a quorum.
    pub fn spare_voter_count(&self, voters: &BTreeSet<Uuid>, lost: Option<Uuid>) -> Option<usize> {
        let healthy = voters.iter().filter(|id| Some(**id) != lost && self.counts_toward_kv_quorum(**id));
        self.count_linked(&Vec::from_iter(healthy.copied())).checked_sub(voters.len() / 2 + 1)
    }

    /// Whether a node is up, and a quorum of `/kv` may rely on it.
    pub fn counts_toward_kv_quorum(&self, id: Uuid) -> bool {
        self.node_report(id).is_some_and(NodeReport::counts_toward_kv_quorum)
    }

    /// Whether a node is up, and is neither removed nor about to leave.
    pub fn is_up_and_not_leaving(&self, id: Uuid) -> bool {
        self.is_up(id) && !self.departing.contains(&id)
    }

    /// Counts the nodes that are up and not leaving, apart from read replicas.
    pub fn count_nodes_up_and_not_leaving(&self) -> usize {
        self.reports.keys().filter(|id| self.is_up_and_not_leaving(**id) && !self.read_replicas.contains(id)).count()
    }

    fn reports_without_read_replicas(&self) -> impl Iterator<Item = &NodeReport> {
        self.reports.iter().filter(|(id, _)| !self.read_replicas.contains(id)).map(|(_, report)| report)
    }

    /// Returns the voters of all voter sets.
    pub fn voters(&self) -> BTreeSet<Uuid> {
        self.voter_sets.iter().flatten().copied().collect()
    }

    /// Returns the nodes in `ids` that are down.
    pub fn down_nodes_among(&self, ids: &BTreeSet<Uuid>) -> BTreeSet<Uuid> {
        ids.iter().copied().filter(|id| !self.is_up(*id)).collect()
    }
}
