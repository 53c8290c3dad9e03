//! The part of the health model that follows from the links between the nodes.
//!
//! ```text
//! a ── b    b and c cannot reach each other     no failure is tolerated, and only b or c may stop
//! │
//! c         a cannot reach b or c               a is cut off: it hands over, and does not campaign
//! ```
//!
//! - Two nodes are *linked* unless one of them reports a broken link to the other.
//! - A *working quorum* is a quorum in which every two nodes are linked.

use std::collections::BTreeSet;

use muster_api::health::{BrokenLink, LeaderFaultKind, LinkFault};
use uuid::Uuid;

use super::model::ReplicaHealth;

impl ReplicaHealth {
    /// Adds the broken links that only `earlier` lists.
    pub(super) fn with_broken_links_from(mut self, earlier: Self) -> Self {
        for (id, mut old) in earlier.reports {
            if let Some(report) = self.reports.get_mut(&id) {
                old.broken_links.retain(|link| report.broken_links.iter().all(|known| known.to != link.to));
                report.broken_links.extend(old.broken_links);
            }
        }
        self
    }

    /// Whether broken links keep node `id` from every working quorum, while the other voters form one.
    pub fn is_cut_off(&self, id: Uuid) -> bool {
        self.has_broken_links()
            && !self.has_working_quorum(|voter| self.are_linked(id, voter))
            && self.has_working_quorum_without(id)
    }

    /// Whether the voters other than `id` form a working quorum.
    pub(crate) fn has_working_quorum_without(&self, id: Uuid) -> bool {
        self.has_working_quorum(|voter| voter != id)
    }

    /// Whether the voter `id` is linked to a working quorum that does not need `leader`.
    pub(crate) fn can_succeed(&self, id: Uuid, leader: Uuid) -> bool {
        self.has_working_quorum(|voter| voter != leader && self.are_linked(id, voter))
    }

    /// Returns how broken links keep `leader` from its work, if they do. A link counts only once work has failed on it.
    pub(super) fn find_leader_fault(&self, leader: Uuid, are_commits_stalled: bool) -> Option<LeaderFaultKind> {
        let has_quorum = |counts: &dyn Fn(Uuid) -> bool| {
            let count = |voters: &BTreeSet<Uuid>| voters.iter().filter(|id| self.is_up(**id) && counts(**id)).count();
            self.voter_sets.iter().all(|voters| count(voters) > voters.len() / 2)
        };
        // A link that only refuses new connections still carries entries on the open connection.
        let loses_entries = |link: &BrokenLink| link.fails_calls || link.fault == LinkFault::LargePackets;
        let gets_entries = |voter| !are_commits_stalled || !self.broken_link(leader, voter).is_some_and(loses_entries);
        let can_call = |voter| !self.broken_link(voter, leader).is_some_and(|link| link.fails_calls);
        if !has_quorum(&|_| true) {
            None
        } else if !has_quorum(&gets_entries) {
            Some(LeaderFaultKind::CannotReplicate)
        } else if !has_quorum(&can_call) {
            Some(LeaderFaultKind::CannotBeCalled)
        } else {
            None
        }
    }

    /// Returns the broken links within each of these groups, between nodes that are up. Each comes with the node at which
    /// it begins.
    pub fn broken_links_within(&self, groups: &[BTreeSet<Uuid>]) -> Vec<(Uuid, BrokenLink)> {
        let mut links = Vec::new();
        for (from, report) in &self.reports {
            for link in report.broken_links.iter().filter(|link| self.is_up(link.to)) {
                if groups.iter().any(|group| group.contains(from) && group.contains(&link.to)) {
                    links.push((*from, *link));
                }
            }
        }
        links
    }

    /// Returns the size of the largest subset of `nodes` in which every two nodes are linked.
    ///
    /// If that subset is a majority, its surplus over a quorum is exactly the number of failures that a working quorum
    /// survives, because all largest subsets then have more nodes than that in common (Hajnal's clique lemma).
    pub fn count_linked(&self, nodes: &[Uuid]) -> usize {
        let Some((first, rest)) = nodes.split_first() else { return 0 };
        if rest.iter().all(|other| self.are_linked(*first, *other)) {
            return 1 + self.count_linked(rest);
        }
        let linked = Vec::from_iter(rest.iter().copied().filter(|other| self.are_linked(*first, *other)));
        self.count_linked(rest).max(1 + self.count_linked(&linked))
    }

    /// Whether a link between two nodes that are up is broken.
    pub fn has_broken_links(&self) -> bool {
        self.reports.values().flat_map(|report| &report.broken_links).any(|link| self.is_up(link.to))
    }

    /// Whether the chosen voters contain a working quorum. Lag is ignored, because a leader's broken links cause it.
    fn has_working_quorum(&self, is_chosen: impl Fn(Uuid) -> bool) -> bool {
        let can_append = |id| self.node_report(id).is_some_and(|report| !report.is_full);
        self.voter_sets.iter().all(|voters| {
            let chosen = Vec::from_iter(voters.iter().copied().filter(|id| is_chosen(*id) && can_append(*id)));
            self.count_linked(&chosen) > voters.len() / 2
        })
    }

    fn are_linked(&self, one: Uuid, other: Uuid) -> bool {
        self.broken_link(one, other).is_none() && self.broken_link(other, one).is_none()
    }

    fn broken_link(&self, from: Uuid, to: Uuid) -> Option<&BrokenLink> {
        self.node_report(from)?.broken_links.iter().find(|link| link.to == to)
    }
}
