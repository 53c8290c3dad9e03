//! Which node founds the cluster of one name.
//!
//! ```text
//! no cluster known --enough newcomers--> offered to the lowest id --check()--> recorded
//!      ^                                       |
//!      +--------- its lease ran out -----------+
//! ```
//!
//! A cluster is also known by its registered members: a registry that has lost its data learns the cluster from them.
//! A node that was restored from a backup gets the offer before empty nodes, also while its predecessor is still recorded.
//! If two clusters have the name, the registry shows both and picks none. A person has to decide.

use std::collections::{BTreeMap, BTreeSet};

use muster_api::registry::{Founding, Standing};
use uuid::Uuid;

/// The nodes and clusters that are known under one cluster name.
#[derive(Debug, Default)]
pub struct KnownCluster {
    /// Every registered node of the name.
    members: BTreeSet<Uuid>,
    /// The nodes without a cluster that registered since the start, with the `--bootstrap-expect` of each.
    newcomers: BTreeMap<Uuid, u32>,
    /// The newcomers that were restored from a backup, each with the clusters that it may replace.
    restored: BTreeMap<Uuid, Vec<Uuid>>,
    /// How many registered nodes are members of each cluster.
    reported: BTreeMap<Uuid, usize>,
    recorded: Option<Founding>,
    offered: Option<Uuid>,
    /// Whether a person had the record deleted. Then it is not written again from what the members say.
    record_deleted: bool,
}

/// The answer to a request to record a founding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Record it, and confirm it once it is on disk.
    Record,
    /// This founding is recorded already: confirm it again.
    Stands,
    /// Another cluster is known; `None`: several are, or a restored node takes precedence.
    Refused(Option<Standing>),
}

impl KnownCluster {
    /// A cluster name of which nothing is known but its record, if there is one.
    pub fn new(recorded: Option<Founding>) -> Self {
        Self { recorded, ..Self::default() }
    }

    /// Adds a node. `heard`: it registered since this registry started. A node that is only remembered founds nothing.
    pub fn enter(&mut self, id: Uuid, cluster_id: Option<Uuid>, expect: u32, heard: bool) {
        self.members.insert(id);
        match cluster_id {
            Some(id) => *self.reported.entry(id).or_insert(0) += 1,
            None if heard => {
                self.newcomers.insert(id, expect);
            }
            None => {}
        }
    }

    /// Notes that a newcomer was restored from a backup of one of these clusters.
    pub fn note_restored(&mut self, id: Uuid, predecessors: Vec<Uuid>) {
        self.restored.insert(id, predecessors);
    }

    /// Removes a node that was entered with the same `cluster_id`.
    pub fn leave(&mut self, id: Uuid, cluster_id: Option<Uuid>) {
        self.members.remove(&id);
        self.newcomers.remove(&id);
        self.restored.remove(&id);
        if let Some(id) = cluster_id
            && let Some(count) = self.reported.get_mut(&id)
        {
            *count -= 1;
            if *count == 0 {
                self.reported.remove(&id);
            }
        }
    }

    /// The ids of all clusters known under the name.
    pub fn ids(&self) -> BTreeSet<Uuid> {
        self.reported.keys().copied().chain(self.recorded.as_ref().map(|founding| founding.cluster_id)).collect()
    }

    /// The only cluster; `None` if there is none, or more than one.
    pub fn standing(&self) -> Option<Uuid> {
        let ids = self.ids();
        if ids.len() == 1 { ids.first().copied() } else { None }
    }

    /// All clusters if there is more than one, else nothing.
    pub fn conflict(&self) -> Vec<Uuid> {
        let ids = self.ids();
        if ids.len() > 1 { ids.into_iter().collect() } else { Vec::new() }
    }

    /// The node that may found the cluster now.
    ///
    /// An offer stays with its node while that node is a newcomer, even when a node with a lower id arrives.
    pub fn offer(&mut self) -> Option<Uuid> {
        if !self.is_vacant() {
            self.offered = None;
        } else if self.offered.is_none_or(|id| !self.newcomers.contains_key(&id) || !self.may_found(id)) {
            let enough = self.newcomers.len() >= self.expected();
            self.offered = if enough { self.newcomers.keys().copied().find(|id| self.may_found(*id)) } else { None };
        }
        self.offered
    }

    /// Whether a new cluster may take the name: none is known, or a restored node may replace the recorded one.
    pub fn is_vacant(&self) -> bool {
        self.ids().is_empty() || self.restored.keys().any(|id| self.may_found(*id))
    }

    /// Whether a node may found the cluster. Restored nodes win over empty ones, but never over a registered member.
    fn may_found(&self, id: Uuid) -> bool {
        self.reported.is_empty()
            && match (&self.recorded, self.restored.get(&id)) {
                (None, None) => self.restored.is_empty(),
                (None, Some(_)) => true,
                (Some(_), None) => false,
                (Some(record), Some(predecessors)) => predecessors.contains(&record.cluster_id),
            }
    }

    /// How many newcomers a founding waits for. If they were started with different numbers, the largest counts: a
    /// founding that is too late does less harm than one that is too early.
    fn expected(&self) -> usize {
        self.newcomers.values().max().map_or(1, |expect| *expect as usize)
    }

    /// How many newcomers there are, and how many the founding waits for, for people.
    pub fn missing(&self) -> String {
        format!("{} of {} nodes have registered (--bootstrap-expect)", self.newcomers.len(), self.expected())
    }

    /// Whether a founding may be recorded: only if no other cluster is known. A cluster whose record was lost may be
    /// recorded again.
    pub fn check(&self, wanted: &Founding) -> Verdict {
        if self.recorded.as_ref() == Some(wanted) {
            return Verdict::Stands;
        }
        if self.may_found(wanted.founder) {
            return Verdict::Record;
        }
        if let Some(founding) = &self.recorded {
            let standing = Standing { cluster_id: founding.cluster_id, founder: Some(founding.founder) };
            return Verdict::Refused(Some(standing));
        }
        match self.standing() {
            Some(id) if id == wanted.cluster_id => Verdict::Record,
            Some(id) => Verdict::Refused(Some(Standing { cluster_id: id, founder: None })),
            None => Verdict::Refused(None),
        }
    }

    /// Sets the record after [`Verdict::Record`], or deletes it. `by_a_person`: not by a founder that gives way.
    ///
    /// A person who deletes the record of one of several clusters wants to keep the others, so these may be recorded.
    pub fn set_recorded(&mut self, recorded: Option<Founding>, by_a_person: bool) {
        self.record_deleted = recorded.is_none() && by_a_person && self.conflict().is_empty();
        self.recorded = recorded;
        self.offered = None;
    }

    /// The cluster that has members but no record, and needs one. Otherwise it would be forgotten when all members are
    /// down, and the next newcomer would found a second cluster.
    pub fn unrecorded(&self) -> Option<Uuid> {
        if self.recorded.is_some() || self.record_deleted { None } else { self.standing() }
    }

    /// Whether this node is registered and has no cluster yet.
    pub fn is_newcomer(&self, id: Uuid) -> bool {
        self.newcomers.contains_key(&id)
    }

    /// Whether no cluster is known because a person had its record deleted.
    pub fn is_forgotten(&self) -> bool {
        self.record_deleted && self.ids().is_empty()
    }

    /// The recorded founding.
    pub fn recorded(&self) -> Option<&Founding> {
        self.recorded.as_ref()
    }

    /// The clusters that registered nodes are members of.
    pub fn reported(&self) -> impl Iterator<Item = Uuid> {
        self.reported.keys().copied()
    }

    /// The registered nodes of the name.
    pub fn members(&self) -> &BTreeSet<Uuid> {
        &self.members
    }

    /// Whether nothing is known under the name.
    pub fn is_blank(&self) -> bool {
        self.members.is_empty() && self.recorded.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u128) -> Uuid {
        Uuid::from_u128(n)
    }

    fn founding(cluster: u128, founder: u128) -> Founding {
        Founding { cluster_id: id(cluster), founder: id(founder) }
    }

    #[test]
    fn the_lowest_id_is_offered_once_enough_are_there() {
        let mut known = KnownCluster::default();
        assert_eq!(known.offer(), None);
        known.enter(id(5), None, 3, true);
        known.enter(id(3), None, 3, true);
        assert_eq!(known.offer(), None);
        known.enter(id(9), None, 3, true);
        assert_eq!(known.offer(), Some(id(3)));
    }

    #[test]
    fn an_offer_stays_until_its_node_is_gone() {
        let mut known = KnownCluster::default();
        known.enter(id(5), None, 1, true);
        assert_eq!(known.offer(), Some(id(5)));
        known.enter(id(3), None, 1, true);
        assert_eq!(known.offer(), Some(id(5)));
        known.leave(id(5), None);
        assert_eq!(known.offer(), Some(id(3)));
    }

    #[test]
    fn the_largest_bootstrap_expect_counts() {
        let mut known = KnownCluster::default();
        known.enter(id(1), None, 1, true);
        known.enter(id(2), None, 3, true);
        assert_eq!(known.offer(), None);
        known.enter(id(3), None, 1, true);
        assert_eq!(known.offer(), Some(id(1)));
    }

    #[test]
    fn a_remembered_node_founds_nothing_and_is_not_counted() {
        let mut known = KnownCluster::default();
        known.enter(id(1), None, 2, false);
        known.enter(id(2), None, 2, true);
        assert_eq!(known.offer(), None);
        known.leave(id(1), None);
        known.enter(id(1), None, 2, true);
        assert_eq!(known.offer(), Some(id(1)));
    }

    #[test]
    fn nothing_is_founded_beside_a_member_of_a_cluster() {
        let mut known = KnownCluster::default();
        known.enter(id(1), Some(id(100)), 1, true);
        known.enter(id(2), None, 1, true);
        assert_eq!((known.offer(), known.standing()), (None, Some(id(100))));
        assert_eq!(
            known.check(&founding(200, 2)),
            Verdict::Refused(Some(Standing { cluster_id: id(100), founder: None }))
        );
        assert_eq!(known.check(&founding(100, 1)), Verdict::Record, "its own id may be recorded again");
    }

    #[test]
    fn the_first_record_stands_and_is_confirmed_again() {
        let mut known = KnownCluster::default();
        let first = founding(100, 1);
        assert_eq!(known.check(&first), Verdict::Record);
        known.set_recorded(Some(first.clone()), false);
        assert_eq!(known.check(&first), Verdict::Stands);
        let standing = Some(Standing { cluster_id: id(100), founder: Some(id(1)) });
        assert_eq!(known.check(&founding(200, 2)), Verdict::Refused(standing));
        assert_eq!(known.check(&founding(100, 2)), Verdict::Refused(standing), "an id is founded by one node");
    }

    #[test]
    fn two_clusters_are_both_shown_and_none_is_picked() {
        let mut known = KnownCluster::new(Some(founding(100, 1)));
        known.enter(id(7), Some(id(200)), 1, true);
        known.enter(id(8), None, 1, true);
        assert_eq!((known.standing(), known.offer()), (None, None));
        assert_eq!(known.conflict(), [id(100), id(200)]);
        known.leave(id(7), Some(id(200)));
        assert_eq!((known.standing(), known.conflict()), (Some(id(100)), vec![]));
    }

    #[test]
    fn a_cluster_with_members_needs_a_record_unless_deleted() {
        let mut known = KnownCluster::default();
        assert_eq!(known.unrecorded(), None);
        known.enter(id(7), Some(id(100)), 1, true);
        assert_eq!(known.unrecorded(), Some(id(100)));
        known.set_recorded(Some(founding(100, 7)), false);
        assert_eq!(known.unrecorded(), None);
        known.set_recorded(None, true);
        assert_eq!(known.unrecorded(), None, "a person had the record deleted");
        let mut conflict = KnownCluster::default();
        conflict.enter(id(7), Some(id(100)), 1, true);
        conflict.enter(id(8), Some(id(200)), 1, true);
        assert_eq!(conflict.unrecorded(), None, "none is picked");
    }

    #[test]
    fn deleting_a_wrong_record_lets_the_other_be_recorded() {
        let mut known = KnownCluster::new(Some(founding(100, 1)));
        known.enter(id(7), Some(id(200)), 1, true);
        known.set_recorded(None, true);
        assert_eq!(known.unrecorded(), Some(id(200)));
    }

    #[test]
    fn a_founder_that_gives_way_deletes_nothing_for_good() {
        let mut known = KnownCluster::new(Some(founding(100, 1)));
        known.set_recorded(None, false);
        assert!(!known.is_forgotten());
        known.enter(id(7), Some(id(200)), 1, true);
        assert_eq!(known.unrecorded(), Some(id(200)));
    }

    #[test]
    fn with_two_clusters_no_record_is_taken() {
        let mut known = KnownCluster::default();
        known.enter(id(7), Some(id(100)), 1, true);
        known.enter(id(8), Some(id(200)), 1, true);
        assert_eq!(known.check(&founding(100, 7)), Verdict::Refused(None));
    }

    #[test]
    fn after_its_record_is_deleted_a_cluster_may_be_founded() {
        let mut known = KnownCluster::new(Some(founding(100, 1)));
        known.enter(id(2), None, 1, true);
        assert_eq!((known.offer(), known.is_forgotten()), (None, false));
        known.set_recorded(None, true);
        assert_eq!((known.offer(), known.is_forgotten()), (Some(id(2)), true));
        known.enter(id(1), Some(id(100)), 1, true);
        assert_eq!((known.offer(), known.is_forgotten()), (None, false));
        assert!(!KnownCluster::default().is_forgotten(), "no record was deleted");
    }
}
