//! Chooses the node that bootstraps the cluster of a given name.
//!
//! ```text
//! no cluster known --enough newcomers--> offered to the lowest id --record stored--> recorded
//!      ^                                       |
//!      +--------- its lease ran out -----------+
//! ```
//!
//! A *newcomer* is a registered node that has no cluster yet. A node restored from a backup is chosen before empty
//! nodes, even if the registry still has a record of the cluster that the backup came from.
//!
//! A registry that has lost its data learns the cluster again from its registered members. The record passes to a
//! cluster that has replaced the recorded one, and never back. If two other clusters have the same name, the registry
//! reports both and leaves the decision to an operator.

use std::collections::{BTreeMap, BTreeSet};

use muster_api::registry::{BootstrapRecord, ExistingCluster};
use uuid::Uuid;

/// The nodes and clusters that are known under one cluster name.
#[derive(Debug, Default)]
pub struct KnownCluster {
    /// All nodes registered under the name.
    members: BTreeSet<Uuid>,
    /// Maps the id of each node that has no cluster yet to its `--bootstrap-expect`. Nodes that may not bootstrap are
    /// left out.
    newcomers: BTreeMap<Uuid, u32>,
    /// For each node that was restored from a backup and has no cluster yet, the ids of the clusters it may replace.
    restored: BTreeMap<Uuid, Vec<Uuid>>,
    /// How many registered nodes are members of each cluster.
    reported: BTreeMap<Uuid, usize>,
    /// The clusters that each of those clusters has replaced, once one of its members has said so.
    claims: BTreeMap<Uuid, Vec<Uuid>>,
    recorded: Option<BootstrapRecord>,
    /// The node that has been told that it may bootstrap the cluster.
    offered: Option<Uuid>,
    /// Whether an operator deleted the record. If so, the record is not recreated from the members' registrations.
    record_deleted: bool,
}

/// The result of checking a request to store a bootstrap record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordCheck {
    /// The record is acceptable. The caller must fsync it before reporting success.
    Record,
    /// The same record is already stored, so the caller reports success without writing.
    AlreadyRecorded,
    /// The record is refused. The value is the cluster that already has the name. It is `None` if several clusters have
    /// the name, or if a node restored from a backup must bootstrap instead.
    Refused(Option<ExistingCluster>),
}

impl KnownCluster {
    /// Creates the state for a name with no registered nodes and an optional bootstrap record.
    pub fn new(recorded: Option<BootstrapRecord>) -> Self {
        Self { recorded, ..Self::default() }
    }

    /// Adds a node under this cluster name. `expect` is the node's `--bootstrap-expect`. `may_bootstrap` is false for
    /// a read replica, and for a node that was only loaded from the registry's disk and has not registered again.
    pub fn add_node(&mut self, id: Uuid, cluster_id: Option<Uuid>, expect: u32, may_bootstrap: bool) {
        self.members.insert(id);
        match cluster_id {
            Some(id) => *self.reported.entry(id).or_insert(0) += 1,
            None if may_bootstrap => {
                self.newcomers.insert(id, expect);
            }
            None => {}
        }
    }

    /// Records that the node `id` was restored from a backup, and may therefore replace any cluster in `predecessors`.
    pub fn mark_restored(&mut self, id: Uuid, predecessors: Vec<Uuid>) {
        self.restored.insert(id, predecessors);
    }

    /// Records that the cluster `id`, which has a registered member, has replaced the clusters in `predecessors`.
    pub fn record_claim(&mut self, id: Uuid, predecessors: Vec<Uuid>) {
        self.claims.insert(id, predecessors);
    }

    /// Removes a node. `cluster_id` must be the value that was passed to `add_node`.
    pub fn remove_node(&mut self, id: Uuid, cluster_id: Option<Uuid>) {
        self.members.remove(&id);
        self.newcomers.remove(&id);
        self.restored.remove(&id);
        if let Some(id) = cluster_id
            && let Some(count) = self.reported.get_mut(&id)
        {
            *count -= 1;
            if *count == 0 {
                self.reported.remove(&id);
                self.claims.remove(&id);
            }
        }
    }

    /// The ids of all clusters known under the name.
    pub fn cluster_ids(&self) -> BTreeSet<Uuid> {
        self.reported.keys().copied().chain(self.recorded.as_ref().map(|record| record.cluster_id)).collect()
    }

    /// Returns the id of the cluster with this name, or `None` if there is no such cluster or more than one.
    pub fn only_cluster_id(&self) -> Option<Uuid> {
        let ids = self.cluster_ids();
        if ids.len() == 1 { ids.first().copied() } else { None }
    }

    /// Returns the clusters that the cluster `id` has replaced, according to its members or its record.
    pub fn predecessors_of(&self, id: Uuid) -> &[Uuid] {
        let recorded = self.recorded.as_ref().filter(|record| record.cluster_id == id).map(|record| &record.replaces);
        self.claims.get(&id).or(recorded).map_or(&[], Vec::as_slice)
    }

    /// Returns the clusters that any of the known clusters has replaced.
    pub fn replaced_ids(&self) -> BTreeSet<Uuid> {
        self.cluster_ids().into_iter().flat_map(|id| self.predecessors_of(id)).copied().collect()
    }

    /// Returns the cluster that the name stands for: the recorded cluster, or else its successor. Without a record, it is
    /// the cluster that was not replaced. Returns `None` if there are several candidates, or none.
    pub fn current_cluster_id(&self) -> Option<Uuid> {
        let recorded = self.recorded.as_ref().map(|record| record.cluster_id);
        let is_heir = |id: &Uuid| recorded.is_none_or(|old| old == *id || self.predecessors_of(*id).contains(&old));
        let mut candidates = (&self.cluster_ids() - &self.replaced_ids()).into_iter().filter(is_heir);
        let first = candidates.next();
        if candidates.next().is_none() { first } else { None }
    }

    /// Returns the ids of the clusters with this name if there are several. Otherwise the list is empty.
    pub fn conflicting_ids(&self) -> Vec<Uuid> {
        let ids = self.cluster_ids();
        if ids.len() > 1 { ids.into_iter().collect() } else { Vec::new() }
    }

    /// Returns the node that may bootstrap the cluster now.
    ///
    /// Once chosen, a node stays chosen until it joins a cluster or its registration ends, even if a node with a lower
    /// id registers.
    pub fn choose_bootstrap_node(&mut self) -> Option<Uuid> {
        if !self.is_name_available() {
            self.offered = None;
        } else if self.offered.is_none_or(|id| !self.newcomers.contains_key(&id) || !self.may_bootstrap(id)) {
            let enough = self.newcomers.len() >= self.expected_node_count();
            self.offered =
                if enough { self.newcomers.keys().copied().find(|id| self.may_bootstrap(*id)) } else { None };
        }
        self.offered
    }

    /// Whether a new cluster may be bootstrapped under this name. That is the case if no cluster has the name, or if a
    /// node restored from a backup may replace the recorded cluster.
    pub fn is_name_available(&self) -> bool {
        self.cluster_ids().is_empty() || self.restored.keys().any(|id| self.may_bootstrap(*id))
    }

    /// Whether the node `id` may bootstrap the cluster. No node may bootstrap while a member of an existing cluster is
    /// registered. Nodes restored from a backup take precedence over empty nodes.
    fn may_bootstrap(&self, id: Uuid) -> bool {
        self.reported.is_empty()
            && match (&self.recorded, self.restored.get(&id)) {
                (None, None) => self.restored.is_empty(),
                (None, Some(_)) => true,
                (Some(_), None) => false,
                (Some(record), Some(predecessors)) => predecessors.contains(&record.cluster_id),
            }
    }

    /// Returns how many nodes must register before the bootstrap. If their `--bootstrap-expect` values differ, the
    /// largest wins, because bootstrapping too late does less harm than bootstrapping too early.
    fn expected_node_count(&self) -> usize {
        self.newcomers.values().max().map_or(1, |expect| *expect as usize)
    }

    /// Describes how many of the nodes that `--bootstrap-expect` requires have registered.
    pub fn describe_bootstrap_progress(&self) -> String {
        format!("{} of {} nodes have registered (--bootstrap-expect)", self.newcomers.len(), self.expected_node_count())
    }

    /// Checks whether a bootstrap record may be stored, which requires that no other cluster is known. A cluster whose
    /// record was lost may be recorded again.
    pub fn check_bootstrap_record(&self, wanted: &BootstrapRecord) -> RecordCheck {
        let key = |record: &BootstrapRecord| (record.cluster_id, record.bootstrap_node);
        if self.recorded.as_ref().map(key) == Some(key(wanted)) {
            return RecordCheck::AlreadyRecorded;
        }
        if self.may_bootstrap(wanted.bootstrap_node) {
            return RecordCheck::Record;
        }
        if let Some(record) = &self.recorded {
            let existing =
                ExistingCluster { cluster_id: record.cluster_id, bootstrap_node: Some(record.bootstrap_node) };
            return RecordCheck::Refused(Some(existing));
        }
        match self.only_cluster_id() {
            Some(id) if id == wanted.cluster_id => RecordCheck::Record,
            Some(id) => RecordCheck::Refused(Some(ExistingCluster { cluster_id: id, bootstrap_node: None })),
            None => RecordCheck::Refused(None),
        }
    }

    /// Sets the bootstrap record, or deletes it if `recorded` is `None`. For a deletion, `by_operator` is true if an
    /// operator requested it, and false if the bootstrap node withdrew its own record.
    ///
    /// A record that an operator deleted is normally not recreated from the members' registrations. The exception is a
    /// name that several clusters share. There, the operator deletes the record in order to keep one of the other
    /// clusters, so that cluster may be recorded.
    pub fn set_bootstrap_record(&mut self, recorded: Option<BootstrapRecord>, by_operator: bool) {
        self.record_deleted = recorded.is_none() && by_operator && self.conflicting_ids().is_empty();
        self.recorded = recorded;
        self.offered = None;
    }

    /// Returns the cluster that the record should name, unless an operator has deleted the record. Without a record, the
    /// registry would forget a cluster when all its members are down, and the next new node would bootstrap a second one.
    pub fn cluster_id_to_record(&self) -> Option<Uuid> {
        if self.record_deleted { None } else { self.current_cluster_id() }
    }

    /// Whether the node `id` is registered and has no cluster yet.
    pub fn is_node_without_cluster(&self, id: Uuid) -> bool {
        self.newcomers.contains_key(&id)
    }

    /// Whether no cluster is known because an operator deleted its record.
    pub fn was_deleted_by_operator(&self) -> bool {
        self.record_deleted && self.cluster_ids().is_empty()
    }

    /// The bootstrap record.
    pub fn bootstrap_record(&self) -> Option<&BootstrapRecord> {
        self.recorded.as_ref()
    }

    /// Returns the ids of the clusters that the registered nodes say they belong to.
    pub fn reported_cluster_ids(&self) -> impl Iterator<Item = Uuid> {
        self.reported.keys().copied()
    }

    /// Returns the ids of the nodes that are registered under this cluster name.
    pub fn registered_node_ids(&self) -> &BTreeSet<Uuid> {
        &self.members
    }

    /// Whether this cluster name has neither registered nodes nor a bootstrap record.
    pub fn has_no_nodes_or_record(&self) -> bool {
        self.members.is_empty() && self.recorded.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u128) -> Uuid {
        Uuid::from_u128(n)
    }

    fn record(cluster: u128, bootstrap_node: u128) -> BootstrapRecord {
        BootstrapRecord::new(id(cluster), id(bootstrap_node))
    }

    #[test]
    fn the_lowest_id_is_offered_once_enough_are_there() {
        let mut known = KnownCluster::default();
        assert_eq!(known.choose_bootstrap_node(), None);
        known.add_node(id(5), None, 3, true);
        known.add_node(id(3), None, 3, true);
        assert_eq!(known.choose_bootstrap_node(), None);
        known.add_node(id(9), None, 3, true);
        assert_eq!(known.choose_bootstrap_node(), Some(id(3)));
    }

    #[test]
    fn an_offer_stays_until_its_node_is_gone() {
        let mut known = KnownCluster::default();
        known.add_node(id(5), None, 1, true);
        assert_eq!(known.choose_bootstrap_node(), Some(id(5)));
        known.add_node(id(3), None, 1, true);
        assert_eq!(known.choose_bootstrap_node(), Some(id(5)));
        known.remove_node(id(5), None);
        assert_eq!(known.choose_bootstrap_node(), Some(id(3)));
    }

    #[test]
    fn the_largest_bootstrap_expect_counts() {
        let mut known = KnownCluster::default();
        known.add_node(id(1), None, 1, true);
        known.add_node(id(2), None, 3, true);
        assert_eq!(known.choose_bootstrap_node(), None);
        known.add_node(id(3), None, 1, true);
        assert_eq!(known.choose_bootstrap_node(), Some(id(1)));
    }

    #[test]
    fn a_remembered_node_bootstraps_nothing_and_is_not_counted() {
        let mut known = KnownCluster::default();
        known.add_node(id(1), None, 2, false);
        known.add_node(id(2), None, 2, true);
        assert_eq!(known.choose_bootstrap_node(), None);
        known.remove_node(id(1), None);
        known.add_node(id(1), None, 2, true);
        assert_eq!(known.choose_bootstrap_node(), Some(id(1)));
    }

    #[test]
    fn nothing_is_bootstrapped_beside_a_member_of_a_cluster() {
        let mut known = KnownCluster::default();
        known.add_node(id(1), Some(id(100)), 1, true);
        known.add_node(id(2), None, 1, true);
        assert_eq!((known.choose_bootstrap_node(), known.only_cluster_id()), (None, Some(id(100))));
        assert_eq!(
            known.check_bootstrap_record(&record(200, 2)),
            RecordCheck::Refused(Some(ExistingCluster { cluster_id: id(100), bootstrap_node: None }))
        );
        assert_eq!(
            known.check_bootstrap_record(&record(100, 1)),
            RecordCheck::Record,
            "its own id may be recorded again"
        );
    }

    #[test]
    fn the_first_record_stands_and_is_confirmed_again() {
        let mut known = KnownCluster::default();
        let first = record(100, 1);
        assert_eq!(known.check_bootstrap_record(&first), RecordCheck::Record);
        known.set_bootstrap_record(Some(first.clone()), false);
        assert_eq!(known.check_bootstrap_record(&first), RecordCheck::AlreadyRecorded);
        let existing = Some(ExistingCluster { cluster_id: id(100), bootstrap_node: Some(id(1)) });
        assert_eq!(known.check_bootstrap_record(&record(200, 2)), RecordCheck::Refused(existing));
        assert_eq!(
            known.check_bootstrap_record(&record(100, 2)),
            RecordCheck::Refused(existing),
            "an id is bootstrapped by one node"
        );
    }

    #[test]
    fn two_clusters_are_both_shown_and_none_is_picked() {
        let mut known = KnownCluster::new(Some(record(100, 1)));
        known.add_node(id(7), Some(id(200)), 1, true);
        known.add_node(id(8), None, 1, true);
        assert_eq!((known.only_cluster_id(), known.choose_bootstrap_node()), (None, None));
        assert_eq!(known.conflicting_ids(), [id(100), id(200)]);
        known.remove_node(id(7), Some(id(200)));
        assert_eq!((known.only_cluster_id(), known.conflicting_ids()), (Some(id(100)), vec![]));
    }

    #[test]
    fn a_cluster_with_members_needs_a_record_unless_deleted() {
        let mut known = KnownCluster::default();
        assert_eq!(known.cluster_id_to_record(), None);
        known.add_node(id(7), Some(id(100)), 1, true);
        assert_eq!(known.cluster_id_to_record(), Some(id(100)));
        known.set_bootstrap_record(Some(record(100, 7)), false);
        known.set_bootstrap_record(None, true);
        assert_eq!(known.cluster_id_to_record(), None, "a person had the record deleted");
        let mut conflict = KnownCluster::default();
        conflict.add_node(id(7), Some(id(100)), 1, true);
        conflict.add_node(id(8), Some(id(200)), 1, true);
        assert_eq!(conflict.cluster_id_to_record(), None, "none is picked");
    }

    #[test]
    fn deleting_a_wrong_record_lets_the_other_be_recorded() {
        let mut known = KnownCluster::new(Some(record(100, 1)));
        known.add_node(id(7), Some(id(200)), 1, true);
        known.set_bootstrap_record(None, true);
        assert_eq!(known.cluster_id_to_record(), Some(id(200)));
    }

    #[test]
    fn a_bootstrap_node_that_gives_way_deletes_nothing_for_good() {
        let mut known = KnownCluster::new(Some(record(100, 1)));
        known.set_bootstrap_record(None, false);
        assert!(!known.was_deleted_by_operator());
        known.add_node(id(7), Some(id(200)), 1, true);
        assert_eq!(known.cluster_id_to_record(), Some(id(200)));
    }

    #[test]
    fn with_two_clusters_no_record_is_taken() {
        let mut known = KnownCluster::default();
        known.add_node(id(7), Some(id(100)), 1, true);
        known.add_node(id(8), Some(id(200)), 1, true);
        assert_eq!(known.check_bootstrap_record(&record(100, 7)), RecordCheck::Refused(None));
    }

    #[test]
    fn after_its_record_is_deleted_a_cluster_may_be_bootstrapped() {
        let mut known = KnownCluster::new(Some(record(100, 1)));
        known.add_node(id(2), None, 1, true);
        assert_eq!((known.choose_bootstrap_node(), known.was_deleted_by_operator()), (None, false));
        known.set_bootstrap_record(None, true);
        assert_eq!((known.choose_bootstrap_node(), known.was_deleted_by_operator()), (Some(id(2)), true));
        known.add_node(id(1), Some(id(100)), 1, true);
        assert_eq!((known.choose_bootstrap_node(), known.was_deleted_by_operator()), (None, false));
        assert!(!KnownCluster::default().was_deleted_by_operator(), "no record was deleted");
    }
}
