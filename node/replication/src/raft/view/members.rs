//! The members of the cluster: which nodes vote or replicate, which are leaving, and their names.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use muster_ring_core::Layout;
use muster_store::model::records;
use openraft::async_runtime::WatchReceiver;
use uuid::Uuid;

use super::ClusterView;
use crate::member_list::{MemberEntry, MemberList, Phase};
use crate::raft::types::{Membership, Node, NodeId, StoredMembership};

/// How long after a start gossip's member list is considered incomplete. This is several times as long as gossip needs
/// to learn about every live member.
const GOSSIP_WARM_UP: Duration = Duration::from_secs(5);

impl ClusterView {
    /// Returns the layout of the ring, according to the applied state.
    pub(in crate::raft) fn ring_layout(&self) -> Arc<Layout> {
        self.ring.borrow().clone()
    }

    /// Whether this node stores slots of the ring.
    pub fn holds_slots(&self) -> bool {
        let layout = self.ring.borrow();
        layout.node_number(self.me).is_some_and(|number| layout.slots.iter().any(|slot| slot.is_held_by(number)))
    }

    /// Returns the members that gossip knows.
    pub fn member_list(&self) -> Arc<MemberList> {
        self.member_list.borrow().clone()
    }

    /// Returns the members that vote.
    pub fn voters(&self) -> BTreeSet<Uuid> {
        self.with_membership(|stored| stored.membership().voter_ids().map(Uuid::from).collect())
    }

    /// Returns the members that replicate without voting.
    pub fn learners(&self) -> BTreeSet<Uuid> {
        self.with_membership(|stored| stored.membership().non_write_voter_ids().map(Uuid::from).collect())
    }

    /// Whether a node is a voter or a learner.
    pub fn is_raft_member(&self, id: Uuid) -> bool {
        self.raft_node(id).is_some()
    }

    /// Returns the nodes that run with `--replica` and do not vote. Nothing may depend on them.
    pub(crate) fn read_replicas(&self) -> BTreeSet<Uuid> {
        let member_list = self.member_list();
        let mut ids = BTreeSet::from_iter(member_list.members.keys().copied());
        ids.retain(|id| member_list.is_read_replica(*id));
        if ids.is_empty() { ids } else { &ids - &self.voters() }
    }

    /// Whether these nodes form a quorum of the voters.
    pub fn is_quorum(&self, nodes: &BTreeSet<Uuid>) -> bool {
        let electorates = self.with_membership(|stored| voter_sets(stored.membership()));
        electorates.iter().all(|voters| voters.intersection(nodes).count() * 2 > voters.len())
    }

    /// Returns all sets of voters that may need a quorum. Until a change is committed, the next leader may only know
    /// the previous voters.
    pub(in crate::raft) fn all_voter_sets(&self) -> Vec<BTreeSet<Uuid>> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let mut all = voter_sets(metrics.committed_membership_config.membership());
        all.extend(voter_sets(metrics.membership_config.membership()));
        all.dedup();
        all
    }

    /// Whether a membership change is in progress.
    pub fn is_membership_changing(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let effective = &metrics.membership_config;
        voter_sets(effective.membership()).len() > 1 || *effective != metrics.committed_membership_config
    }

    /// Returns the index of the entry that contains the current membership.
    pub(in crate::raft) fn membership_index(&self) -> Option<u64> {
        self.with_membership(|stored| stored.log_id().map(|id| id.index))
    }

    /// Waits until the voters or the learners change.
    pub async fn wait_for_membership_change(&self) {
        let mut metrics = self.server.clone();
        let before = self.membership_index();
        while self.membership_index() == before {
            if metrics.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Returns the voters that gossip does not know, because they died long ago or before all other nodes restarted.
    /// They still count toward the quorum size. The result is empty in the first seconds after a start, while gossip is
    /// still discovering the live members.
    pub fn voters_unknown_to_gossip(&self) -> BTreeSet<Uuid> {
        if self.started.elapsed() < GOSSIP_WARM_UP {
            return BTreeSet::new();
        }
        let mut voters = self.voters();
        let member_list = self.member_list.borrow();
        voters.retain(|id| !member_list.members.contains_key(id));
        voters
    }

    /// Whether a node was told to leave, or was removed.
    pub fn is_removed(&self, id: Uuid) -> bool {
        self.has_setting(&records::REMOVED.of(id).name)
    }

    /// Whether a node was removed, or has announced that it is leaving.
    pub fn is_departing(&self, id: Uuid) -> bool {
        let leaves = |entry: &MemberEntry| entry.state.is_live() && entry.metadata.phase == Phase::Leaving;
        self.is_removed(id) || self.member_list.borrow().members.get(&id).is_some_and(leaves)
    }

    /// Whether a node was removed and has no ring data left to hand off. Until then, a removed node that is alive stays
    /// a replica, because it needs the ring layout from the log to hand off its data. If the node was removed while it
    /// was down, it rejoins as a learner for that purpose.
    pub(in crate::raft) fn is_removed_and_has_no_ring_data(&self, id: Uuid) -> bool {
        self.is_removed(id) && !self.ring.borrow().may_have_data(id)
    }

    /// Returns a member's name from its gossip metadata, the Raft membership or the ring layout. Falls back to its id.
    pub fn name(&self, id: Uuid) -> String {
        if let Some(entry) = self.member_list.borrow().members.get(&id)
            && !entry.metadata.name.is_empty()
        {
            return entry.metadata.name.clone();
        }
        if let Some(node) = self.raft_node(id) {
            return node.name;
        }
        match self.ring.borrow().member(id) {
            Some(member) => member.name.clone(),
            None => id.to_string(),
        }
    }

    /// Returns a member's name and short id. The id helps because a replacement often has the same name as its
    /// predecessor.
    pub fn name_with_short_id(&self, id: Uuid) -> String {
        format!("{} ({})", self.name(id), &id.to_string()[..8])
    }

    /// Returns the [names](Self::name) of members as a sorted, comma-separated list.
    pub(crate) fn format_names(&self, ids: impl IntoIterator<Item = Uuid>) -> String {
        let mut names: Vec<String> = ids.into_iter().map(|id| self.name(id)).collect();
        names.sort();
        names.join(", ")
    }

    fn raft_node(&self, id: Uuid) -> Option<Node> {
        self.with_membership(|stored| stored.membership().get_node(&NodeId(id)).cloned())
    }

    pub(super) fn with_membership<T>(&self, read: impl FnOnce(&StoredMembership) -> T) -> T {
        read(&self.raft.server_metrics().borrow_watched().membership_config)
    }
}

/// Returns the sets of voters that each need a majority: one set, or the old and the new set in a joint configuration.
pub(super) fn voter_sets(membership: &Membership) -> Vec<BTreeSet<Uuid>> {
    let sets = membership.get_joint_config().iter().filter(|voters| !voters.is_empty());
    sets.map(|voters| voters.iter().map(|id| id.0).collect()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::testing::{bootstrap, id};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replica_that_gossip_forgot_keeps_its_name() {
        let node = bootstrap([], Duration::from_millis(300)).await;
        node.view.raft.add_learner(NodeId(id(2)), Node { name: "n2".to_owned() }, false).await.unwrap();
        assert_eq!(node.view.name(id(2)), "n2");
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn while_the_voters_change_the_old_ones_count_too() {
        let others = [2, 3].map(id);
        let node = bootstrap(others, Duration::from_millis(300)).await;
        let _changing = node.let_vote(others).await;
        let electorates = node.view.all_voter_sets();
        assert!(electorates.contains(&[id(1)].into()) && electorates.contains(&[1, 2, 3].map(id).into()));
        node.shutdown().await;
    }
}
