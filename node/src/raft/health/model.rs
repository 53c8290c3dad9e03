//! The health model: a pure function from the roles and the reports of the nodes to every health signal.
//!
//! ```text
//! a b c are healthy             any node may stop
//! c lags or is corrupt          only c may stop                        c is not ready, because a and b are
//! c is deleted                  no node may stop: only two are up
//! d starts                      c still has a vote, and then slots     d is not ready
//! d has the vote and the slots  any node may stop                      d is ready
//! ```
//!
//! - "May stop" means that both keyspaces keep a healthy quorum even if the node never returns.
//! - A node without a report is down.
//! - Of the nodes that can serve, those with the least severe faults are always ready.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_ring_core::{Layout, NodeNumber, Slot};
use uuid::Uuid;

use super::MIN_VOTERS;
use super::blocker::Blocker;
use crate::raft::wire::node_report::{NodeReport, Severity};

/// The roles of the nodes, and their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterHealth {
    /// The sets of voters that each need a quorum: one, or several while the voters change.
    pub(super) electorates: Vec<BTreeSet<Uuid>>,
    pub(super) learners: BTreeSet<Uuid>,
    /// The leader, or `None` if this node has not heard from a leader recently.
    pub(super) leader: Option<Uuid>,
    /// Whether a membership change is in progress.
    pub(super) is_changing: bool,
    pub(super) wanted_voters: usize,
    pub(super) min_voters: usize,
    pub(super) layout: Arc<Layout>,
    /// The members that gossip considers alive.
    pub(super) alive: BTreeSet<Uuid>,
    /// The nodes that were removed, or are about to leave.
    pub(super) departing: BTreeSet<Uuid>,
    /// The health report of each node that is up. A node without an entry is down.
    pub(super) reports: BTreeMap<Uuid, NodeReport>,
}

impl ClusterHealth {
    /// The report of a node, or `None` if it is down.
    pub(crate) fn report(&self, id: Uuid) -> Option<&NodeReport> {
        self.reports.get(&id)
    }

    /// Whether a node has responded to its probe.
    pub(crate) fn is_up(&self, id: Uuid) -> bool {
        self.reports.contains_key(&id)
    }

    /// Returns all voters and learners, and all nodes that store slots of the ring.
    pub(crate) fn members(&self) -> BTreeSet<Uuid> {
        let holders: BTreeSet<NodeNumber> = self.layout.slots.iter().flat_map(Slot::holders).collect();
        &(&self.voters() | &self.learners) | &self.node_ids(holders.into_iter())
    }

    /// Whether a node passes `/readyz`.
    pub(crate) fn is_ready(&self, id: Uuid) -> bool {
        self.report(id).is_some_and(|report| report.can_serve) && !self.has_healthier_node_than(id)
    }

    /// Whether another node can serve clients better than node `id`. Only then do the faults of `id` make it unready.
    pub(crate) fn has_healthier_node_than(&self, id: Uuid) -> bool {
        let own = self.report(id).map(NodeReport::severity).unwrap_or_default();
        // On a slow link, the leader's heartbeats may arrive while probes to the leader time out. So a leader that
        // works counts as ready even without a report.
        let is_leader_silent = self.leader.is_some_and(|leader| !self.is_up(leader));
        own > Severity::default()
            && (is_leader_silent || self.reports.values().any(|other| other.can_serve && other.severity() < own))
    }

    /// Whether a node has joined recently, and no other node has left the cluster since. Such a new node is treated as
    /// the replacement for the next node that goes down.
    pub(crate) fn has_replacement(&self) -> bool {
        let replicas = self.voters().len() + self.learners.len();
        let mut healthy = self.reports.values().filter(|report| report.is_healthy());
        healthy.any(|report| report.joined_cluster_of.is_some_and(|before| replicas > before))
    }

    /// Whether any node has deleted its `/kv` data to free disk space, and now needs a snapshot.
    pub(crate) fn has_dropped_replica(&self) -> bool {
        self.reports.values().any(|report| report.has_dropped_state)
    }

    /// How many more voters may fail before `/kv` has no healthy quorum.
    pub(crate) fn kv_failures_tolerated(&self) -> usize {
        self.electorates.iter().map(|voters| self.spare_voters(voters, None).unwrap_or(0)).min().unwrap_or(0)
    }

    /// How many more nodes may fail before a slot has no healthy quorum; `None` if there is no ring.
    pub(crate) fn ring_failures_tolerated(&self) -> Option<usize> {
        self.layout.slots.iter().map(|slot| self.spare_owners(slot, None).unwrap_or(0)).min()
    }

    /// The number of slots whose requests fail, because too few of their owners are up.
    pub(crate) fn unavailable_slots(&self) -> usize {
        self.layout.slots.iter().filter(|slot| self.is_slot_unavailable(slot)).count()
    }

    /// Whether every slot keeps a healthy quorum without the nodes of a zone.
    pub(crate) fn has_ring_quorum_without_zone(&self, zone: &str) -> bool {
        let remains = |node| match self.layout.members.get(&node) {
            Some(member) => member.zone != zone && self.counts_for_ring(member.id),
            None => false,
        };
        self.layout.slots.iter().all(|slot| slot.spare(remains).is_some())
    }

    /// How many more nodes may fail before either keyspace has no healthy quorum.
    pub(crate) fn failures_tolerated(&self) -> usize {
        self.kv_failures_tolerated().min(self.ring_failures_tolerated().unwrap_or(usize::MAX))
    }

    /// Whether `/kv` has a healthy quorum without this node.
    pub(crate) fn has_kv_quorum_without(&self, id: Uuid) -> bool {
        !self.electorates.is_empty()
            && self.electorates.iter().all(|voters| self.spare_voters(voters, Some(id)).is_some())
    }

    /// Lists the reasons why it is not safe to stop an arbitrary node. If the list is empty, the cluster survives the
    /// loss of any one node and its disk.
    pub(crate) fn blockers(&self) -> Vec<Blocker> {
        let mut blockers = Vec::new();
        let nodes = self.staying_node_count();
        if nodes < MIN_VOTERS {
            blockers.push(Blocker::FewNodes(nodes));
        } else {
            blockers.extend(self.vote_blocker());
            blockers.extend(self.slot_blocker());
        }
        blockers.extend(self.lost_slots_blocker(|slot| self.is_slot_lost(slot)));

        // The blockers above cover the nodes that are down. Now add each unhealthy node whose fault leaves a quorum
        // unable to tolerate another failure.
        let mut unhealthy = BTreeSet::new();
        if self.kv_failures_tolerated() == 0 {
            unhealthy.extend(self.voters().into_iter().filter(|id| !self.counts_for_kv(*id)));
        }
        for slot in &self.layout.slots {
            if self.spare_owners(slot, None).unwrap_or(0) == 0 {
                unhealthy.extend(self.unfit_holders(slot));
            }
        }
        if self.slots_without_spare_owner().next().is_some() && self.are_moves_stuck() {
            unhealthy.extend(self.members().into_iter().filter(|id| self.cannot_receive_slots(*id)));
        }
        unhealthy.retain(|id| self.is_up(*id));
        blockers.extend(self.unhealthy_nodes_blocker(unhealthy));
        blockers
    }

    /// Returns the reason why this node must not stop. An unhealthy node may stop if the others are healthy.
    pub(crate) fn why_must_not_stop(&self, id: Uuid) -> Option<Blocker> {
        if self.is_changing {
            return Some(Blocker::VotersChange);
        }
        // Check the `/kv` quorum even if `id` is a learner, because a learner may have the last intact copy.
        let breaks_kv = !self.has_kv_quorum_without(id);
        let broken_slots = self.slots_that_need(id);
        if !breaks_kv && broken_slots.is_empty() {
            return None;
        }

        // Usually the node is needed because another node is down or has a fault.
        let mut unfit: BTreeSet<Uuid> = broken_slots.iter().flat_map(|slot| self.unfit_holders(slot)).collect();
        if breaks_kv {
            unfit.extend(self.voters().into_iter().filter(|voter| !self.counts_for_kv(*voter)));
        }
        unfit.remove(&id);
        if !unfit.is_empty() {
            return self.unhealthy_nodes_blocker(unfit);
        }

        // All other nodes are healthy, so the node can only be needed because the data has too few copies.
        Some(if self.staying_node_count() < MIN_VOTERS {
            Blocker::FewNodes(self.staying_node_count())
        } else if !breaks_kv {
            Blocker::Copies(broken_slots.len())
        } else if self.wanted_voters < MIN_VOTERS {
            Blocker::FewVoters(self.wanted_voters)
        } else {
            Blocker::VotersChange
        })
    }

    /// Returns the reason why a member cannot be removed. A live member hands off its data first, which a dead member
    /// cannot do.
    pub(crate) fn why_must_not_leave(&self, id: Uuid) -> Option<Blocker> {
        let voters = self.voters();
        // A voter may only leave if `/kv` has a quorum both before and after the change.
        if voters.contains(&id) {
            let mut remaining = &voters - &self.departing;
            remaining.remove(&id);
            for voters in [&voters, &remaining] {
                let down = self.down_among(voters);
                if down.len() * 2 >= voters.len() {
                    return Some(Blocker::NoMajority(down));
                }
            }
            if self.counts_for_kv(id) && self.spare_voters(&remaining, None).is_none() {
                remaining.retain(|voter| !self.counts_for_kv(*voter));
                return self.unhealthy_nodes_blocker(remaining);
            }
        }

        // The remaining checks only concern members that may have ring data.
        let number = self.layout.number(id)?;
        if !self.layout.may_have_data(id) {
            return None;
        }
        // A live member may also have records of slots that it no longer holds, and must hand those over too.
        let lost =
            self.lost_slots_blocker(|slot| (slot.is_held_by(number) || self.is_up(id)) && self.is_slot_lost(slot));
        if lost.is_some() || !self.is_up(id) {
            return lost;
        }
        // The member hands off its records to all their next owners, so those must be up and healthy.
        let mut receivers = &self.node_ids(self.layout.candidates().iter().map(|member| member.node)) - &self.departing;
        receivers.remove(&id);
        let down = self.down_among(&receivers);
        if !down.is_empty() {
            return Some(Blocker::DownReceivers(down));
        }
        receivers.retain(|receiver| self.cannot_receive_slots(*receiver));
        self.unhealthy_nodes_blocker(receivers)
    }

    /// Lists the reasons why the new node `id` must not report ready yet. This matters because an orchestrator stops
    /// the next node as soon as the new node is ready.
    ///
    /// The fault of another node counts only if it leaves a slot without a healthy quorum, because the new node may be
    /// that node's replacement. A cluster that is too small to tolerate a failure is no reason to wait either.
    pub(crate) fn why_new_node_waits(&self, id: Uuid) -> Vec<Blocker> {
        let mut blockers = Vec::new();
        for blocker in self.blockers() {
            match blocker {
                Blocker::Votes(_) | Blocker::VotersChange | Blocker::Slots(..) | Blocker::Copies(_) => {
                    blockers.push(blocker);
                }
                // A cluster that is really too small is no reason to wait. But it may only look small because a node
                // has missed its probe.
                Blocker::FewNodes(_) => {
                    blockers.extend(self.unhealthy_nodes_blocker(self.down_among(&(&self.voters() | &self.alive))))
                }
                Blocker::LostSlots(..)
                | Blocker::Departures(_)
                | Blocker::FewVoters(_)
                | Blocker::Unhealthy(_)
                | Blocker::DownReceivers(_)
                | Blocker::NoMajority(_) => {}
            }
        }
        blockers.extend(self.lost_slots_blocker(|slot| self.is_slot_unavailable(slot)));
        let mut unhealthy = BTreeSet::new();
        for slot in &self.layout.slots {
            if !self.is_slot_unavailable(slot) && self.spare_owners(slot, None).is_none() {
                unhealthy.extend(self.unfit_holders(slot).filter(|holder| self.is_up(*holder)));
            }
        }
        if !self.report(id).is_some_and(NodeReport::is_healthy) {
            unhealthy.insert(id);
        }
        blockers.extend(self.unhealthy_nodes_blocker(unhealthy));
        blockers
    }

    fn vote_blocker(&self) -> Option<Blocker> {
        let voters = self.voters();
        let down = self.down_among(&voters);
        let leaving = &voters & &self.departing;
        let are_few = voters.len() < MIN_VOTERS;
        // If fewer than `min_voters` nodes remain, a voter that is down keeps its vote permanently. That voter then
        // only reduces the number of tolerated failures, and there is no change to wait for.
        let votes_will_move = self.staying_node_count() >= self.min_voters;
        if !down.is_empty() && (votes_will_move || self.kv_failures_tolerated() == 0) {
            Some(Blocker::Votes(down))
        } else if are_few && self.wanted_voters < MIN_VOTERS {
            Some(Blocker::FewVoters(self.wanted_voters))
        } else if are_few || self.is_changing {
            Some(Blocker::VotersChange)
        } else if !leaving.is_empty() {
            Some(Blocker::Departures(leaving))
        } else {
            None
        }
    }

    /// Returns a blocker for the slots that tolerate no failure now, but will once they have moved to their new owners.
    fn slot_blocker(&self) -> Option<Blocker> {
        let exposed: Vec<&Slot> = self.slots_without_spare_owner().collect();
        if exposed.is_empty() || self.are_moves_stuck() {
            return None;
        }
        let mut gone = self.node_ids(exposed.iter().flat_map(|slot| slot.holders()));
        gone.retain(|id| !self.is_up_and_staying(*id));
        Some(if gone.is_empty() { Blocker::Copies(exposed.len()) } else { Blocker::Slots(gone, exposed.len()) })
    }

    /// Returns the slots that node `id` stores, and that have no healthy quorum without `id`.
    fn slots_that_need(&self, id: Uuid) -> Vec<&Slot> {
        let Some(number) = self.layout.number(id) else { return Vec::new() };
        let held = self.layout.slots.iter().filter(|slot| slot.is_held_by(number));
        held.filter(|slot| self.spare_owners(slot, Some(id)).is_none()).collect()
    }

    /// Returns the slots that can be moved, and that would tolerate no further failure without the nodes that are down
    /// or leaving.
    fn slots_without_spare_owner(&self) -> impl Iterator<Item = &Slot> {
        let stays = |node| self.layout.id(node).is_some_and(|id| self.is_up_and_staying(id));
        self.layout.slots.iter().filter(move |slot| !self.is_slot_lost(slot) && slot.spare(stays).unwrap_or(0) == 0)
    }

    /// Whether every slot move in progress waits for a node with a full disk. The planner starts only a few moves per
    /// node at a time, so the moves that have not started are then stuck too.
    fn are_moves_stuck(&self) -> bool {
        let mut moving =
            self.layout.slots.iter().filter(|slot| slot.next.is_some() && !self.is_slot_lost(slot)).peekable();
        let is_full = |id| self.report(id).is_some_and(|report| report.is_full);
        moving.peek().is_some() && moving.all(|slot| self.node_ids(slot.newcomers()).into_iter().any(is_full))
    }

    fn lost_slots_blocker(&self, is_lost: impl Fn(&Slot) -> bool) -> Option<Blocker> {
        let lost: Vec<&Slot> = self.layout.slots.iter().filter(|slot| is_lost(slot)).collect();
        if lost.is_empty() {
            return None;
        }
        let holders = self.node_ids(lost.iter().flat_map(|slot| slot.holders()));
        Some(Blocker::LostSlots(self.down_among(&holders), lost.len()))
    }

    /// Returns a blocker that names the first fault of each of these nodes.
    fn unhealthy_nodes_blocker(&self, ids: BTreeSet<Uuid>) -> Option<Blocker> {
        let mut nodes = BTreeMap::new();
        for id in ids {
            let fault = match self.report(id).map(|report| report.faults().into_iter().next()) {
                Some(Some(fault)) => fault.message,
                Some(None) => "has not caught up with the leader".to_owned(),
                None => "does not answer".to_owned(),
            };
            nodes.insert(id, fault);
        }
        if nodes.is_empty() { None } else { Some(Blocker::Unhealthy(nodes)) }
    }

    /// Returns the number of healthy voters beyond a quorum, not counting `lost`. Returns `None` if they don't form a
    /// quorum.
    fn spare_voters(&self, voters: &BTreeSet<Uuid>, lost: Option<Uuid>) -> Option<usize> {
        let healthy = voters.iter().filter(|id| Some(**id) != lost && self.counts_for_kv(**id)).count();
        healthy.checked_sub(voters.len() / 2 + 1)
    }

    /// Like [`Self::spare_voters`], for the owners of a slot.
    fn spare_owners(&self, slot: &Slot, lost: Option<Uuid>) -> Option<usize> {
        slot.spare(|node| self.layout.id(node).is_some_and(|id| Some(id) != lost && self.counts_for_ring(id)))
    }

    fn unfit_holders(&self, slot: &Slot) -> impl Iterator<Item = Uuid> {
        self.node_ids(slot.holders().into_iter()).into_iter().filter(|id| !self.counts_for_ring(*id))
    }

    fn counts_for_kv(&self, id: Uuid) -> bool {
        self.report(id).is_some_and(NodeReport::counts_for_kv)
    }

    fn counts_for_ring(&self, id: Uuid) -> bool {
        self.report(id).is_some_and(NodeReport::counts_for_ring)
    }

    /// Whether a node cannot take slots, because its disk is full or it lags too far to learn about new layouts.
    fn cannot_receive_slots(&self, id: Uuid) -> bool {
        self.report(id).is_some_and(|report| report.is_full || report.lag.is_far())
    }

    fn is_slot_unavailable(&self, slot: &Slot) -> bool {
        slot.spare(|node| self.is_owner_up(node)).is_none()
    }

    /// Whether too few of the slot's owners are up to move the slot to other nodes.
    fn is_slot_lost(&self, slot: &Slot) -> bool {
        !slot.can_move(|node| self.is_owner_up(node))
    }

    fn is_owner_up(&self, node: NodeNumber) -> bool {
        self.layout.id(node).is_some_and(|id| self.is_up(id))
    }

    fn is_up_and_staying(&self, id: Uuid) -> bool {
        self.is_up(id) && !self.departing.contains(&id)
    }

    fn staying_node_count(&self) -> usize {
        self.reports.keys().filter(|id| self.is_up_and_staying(**id)).count()
    }

    fn voters(&self) -> BTreeSet<Uuid> {
        self.electorates.iter().flatten().copied().collect()
    }

    fn down_among(&self, ids: &BTreeSet<Uuid>) -> BTreeSet<Uuid> {
        ids.iter().copied().filter(|id| !self.is_up(*id)).collect()
    }

    fn node_ids(&self, nodes: impl Iterator<Item = NodeNumber>) -> BTreeSet<Uuid> {
        nodes.filter_map(|node| self.layout.id(node)).collect()
    }
}
