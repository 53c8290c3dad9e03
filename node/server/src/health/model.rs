//! The health model: a pure function from the health of the replicas and the ring's layout to every signal that concerns
//! both keyspaces.
//!
//! ```text
//! a b c are healthy             any node may stop
//! c lags or is corrupt          only c may stop                        c is not ready, because a and b are
//! c is deleted                  no node may stop: only two are up
//! d starts                      c still has a vote, and then slots     d is not ready
//! d has the vote and the slots  any node may stop                      d is ready
//! ```
//!
//! "May stop" means that both keyspaces keep a healthy quorum even if the node never returns. The nodes of that quorum
//! must reach each other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_replication::raft::health::{MIN_VOTERS, NodeReport, ReplicaHealth};
use muster_ring_core::{NodeNumber, Slot};
use uuid::Uuid;

use super::blocker::{Blocker, RingDependence};

/// The state of the nodes, and their roles in both keyspaces.
#[derive(Debug, Clone, Default)]
pub struct ClusterHealth {
    /// The nodes' reports, their roles in `/kv`, and the ring's layout.
    pub(crate) replicas: ReplicaHealth,
}

impl ClusterHealth {
    /// Whether a node has responded to its probe.
    pub fn is_up(&self, id: Uuid) -> bool {
        self.replicas.is_up(id)
    }

    /// Returns all voters and learners, and all nodes that store slots of the ring.
    pub(crate) fn members(&self) -> BTreeSet<Uuid> {
        let holders: BTreeSet<NodeNumber> = self.replicas.layout.slots.iter().flat_map(Slot::data_holders).collect();
        &(&self.replicas.voters() | &self.replicas.learners) | &self.resolve_node_ids(holders.into_iter())
    }

    /// How many more nodes may fail before a slot has no healthy quorum; `None` if there is no ring.
    pub fn ring_failures_tolerated(&self) -> Option<usize> {
        self.replicas.layout.slots.iter().map(|slot| self.spare_owner_count(slot, None).unwrap_or(0)).min()
    }

    /// The number of slots whose requests fail, because too few of their owners are up and know the slot's epoch.
    pub fn unavailable_slot_count(&self) -> usize {
        self.replicas.layout.slots.iter().filter(|slot| !self.is_slot_served(slot, None)).count()
    }

    /// Whether every slot keeps a healthy quorum without the nodes of a zone.
    pub fn has_ring_quorum_without_zone(&self, zone: &str) -> bool {
        let remains = |node| match self.replicas.layout.members.get(&node) {
            Some(member) => member.zone != zone && self.counts_toward_ring_quorum(member.id),
            None => false,
        };
        self.replicas.layout.slots.iter().all(|slot| slot.tolerated_failures(remains).is_some())
    }

    /// How many more nodes may fail before either keyspace has no healthy quorum.
    pub(crate) fn failures_tolerated(&self) -> usize {
        self.replicas.kv_failures_tolerated().min(self.ring_failures_tolerated().unwrap_or(usize::MAX))
    }

    /// Lists the reasons why it is not safe to stop an arbitrary node. If the list is empty, the cluster survives the
    /// loss of any one node and its disk.
    pub(crate) fn fault_tolerance_blockers(&self) -> Vec<Blocker> {
        let mut blockers = Vec::new();
        let nodes = self.replicas.count_nodes_up_and_not_leaving();
        if nodes < MIN_VOTERS {
            blockers.push(Blocker::TooFewNodes(nodes));
        } else {
            blockers.extend(self.check_voters_allow_stop());
            blockers.extend(self.find_slot_move_blocker());
        }
        blockers.extend(self.lost_slots_blocker(|slot| self.has_too_few_owners_to_move(slot)));

        // So far, `blockers` only covers nodes that are down. Now add each node that is up but has a fault, if `/kv` or
        // a ring slot cannot tolerate another failure because of that fault.
        let mut unhealthy = BTreeSet::new();
        let mut exposed = Vec::new();
        if self.replicas.kv_failures_tolerated() == 0 {
            exposed.push(self.replicas.voters());
            unhealthy
                .extend(self.replicas.voters().into_iter().filter(|id| !self.replicas.counts_toward_kv_quorum(*id)));
        }
        for slot in &self.replicas.layout.slots {
            if self.spare_owner_count(slot, None).unwrap_or(0) == 0 {
                exposed.push(self.resolve_node_ids(slot.data_holders().into_iter()));
                unhealthy.extend(self.unhealthy_slot_holders(slot));
            }
        }
        if self.slots_without_spare_owner().next().is_some() && self.are_slot_moves_stuck() {
            unhealthy.extend(
                self.members()
                    .into_iter()
                    .filter(|id| self.cannot_receive_slots(*id) && !self.replicas.read_replicas.contains(id)),
            );
        }
        blockers.extend(self.broken_links_blocker(&exposed));
        unhealthy.retain(|id| self.is_up(*id));
        blockers.extend(self.unhealthy_nodes_blocker(unhealthy));
        blockers
    }

    /// Returns the reason why node `id` must not stop. An unhealthy node may stop if the others are healthy.
    pub(crate) fn find_stop_blocker(&self, id: Uuid) -> Option<Blocker> {
        if self.replicas.is_membership_changing {
            return Some(Blocker::VotersChanging);
        }
        // Check the `/kv` quorum even if `id` is a learner, because a learner may have the last intact copy.
        let breaks_kv = !self.replicas.has_kv_quorum_without(id);
        let broken_slots = self.slots_depending_on(id);
        if !breaks_kv && broken_slots.is_empty() {
            return None;
        }

        // A broken link comes first, because it can make a node look unhealthy.
        if self.replicas.has_broken_links() {
            let holders = broken_slots.iter().map(|slot| self.resolve_node_ids(slot.data_holders().into_iter()));
            let groups = holders.chain(breaks_kv.then(|| self.replicas.voters()));
            let remaining = Vec::from_iter(groups.map(|group| &group - &BTreeSet::from([id])));
            if let Some(blocker) = self.broken_links_blocker(&remaining) {
                return Some(blocker);
            }
        }

        // Usually the node is needed because another node is down or has a fault.
        let mut unfit: BTreeSet<Uuid> =
            broken_slots.iter().flat_map(|slot| self.unhealthy_slot_holders(slot)).collect();
        if breaks_kv {
            unfit.extend(
                self.replicas.voters().into_iter().filter(|voter| !self.replicas.counts_toward_kv_quorum(*voter)),
            );
        }
        unfit.remove(&id);
        if !unfit.is_empty() {
            return self.unhealthy_nodes_blocker(unfit);
        }

        // All other nodes are healthy, so the node can only be needed because the data has too few copies.
        Some(if self.replicas.count_nodes_up_and_not_leaving() < MIN_VOTERS {
            Blocker::TooFewNodes(self.replicas.count_nodes_up_and_not_leaving())
        } else if !breaks_kv {
            Blocker::UnderReplicatedSlots(broken_slots.len())
        } else if self.replicas.wanted_voters < MIN_VOTERS {
            Blocker::TooFewVoters(self.replicas.wanted_voters)
        } else {
            Blocker::VotersChanging
        })
    }

    /// Returns the reason why `/kv` has no healthy quorum without node `id` and the other nodes that are `waiting` for
    /// a rebuild.
    pub(crate) fn find_kv_rebuild_blocker(&self, id: Uuid, mut waiting: BTreeSet<Uuid>) -> Option<Blocker> {
        waiting.remove(&id);
        let mut rest = self.without_nodes(&waiting);
        rest.replicas.layout = Arc::default();
        rest.find_stop_blocker(id).map(|blocker| blocker.with_waiting_nodes(&waiting))
    }

    /// Returns how the ring depends on node `id`, if it does. The ring data of the `waiting` nodes does not count.
    pub(crate) fn ring_dependence_on(&self, id: Uuid, waiting: &BTreeSet<Uuid>) -> Option<RingDependence> {
        let rest = self.without_nodes(waiting);
        let slots = rest.slots_depending_on(id);
        if slots.is_empty() {
            return None;
        }
        let unfit = slots.iter().flat_map(|slot| rest.unhealthy_slot_holders(slot)).filter(|other| *other != id);
        let blocker = rest.unhealthy_nodes_blocker(unfit.collect());
        let blocker = blocker.unwrap_or(Blocker::UnderReplicatedSlots(slots.len())).with_waiting_nodes(waiting);
        let number = self.replicas.layout.node_number(id);
        let loses_quorum =
            slots.iter().any(|slot| self.is_slot_served(slot, None) && !self.is_slot_served(slot, number));
        // A quorum that needs a corrupt or full owner fails some requests.
        let loses_healthy_quorum = slots.iter().any(|slot| rest.spare_owner_count(slot, None).is_some());
        if loses_quorum || loses_healthy_quorum {
            Some(RingDependence::Service(blocker))
        } else {
            Some(RingDependence::Data(blocker))
        }
    }

    /// Returns the reason why a member cannot be removed. A live member hands off its data first, which a dead member
    /// cannot do.
    pub(crate) fn find_removal_blocker(&self, id: Uuid) -> Option<Blocker> {
        let voters = self.replicas.voters();
        // A voter may only leave if `/kv` has a quorum both before and after the change.
        if voters.contains(&id) {
            let mut remaining = &voters - &self.replicas.departing;
            remaining.remove(&id);
            for voters in [&voters, &remaining] {
                let down = self.replicas.down_nodes_among(voters);
                if down.len() * 2 >= voters.len() {
                    return Some(Blocker::NoMajority(down));
                }
            }
            if self.replicas.counts_toward_kv_quorum(id) && self.replicas.spare_voter_count(&remaining, None).is_none()
            {
                let unhealthy =
                    remaining.iter().copied().filter(|voter| !self.replicas.counts_toward_kv_quorum(*voter)).collect();
                return self.broken_links_blocker(&[remaining]).or_else(|| self.unhealthy_nodes_blocker(unhealthy));
            }
        }

        // The remaining checks only concern members that may have ring data.
        let number = self.replicas.layout.node_number(id)?;
        if !self.replicas.layout.may_have_data(id) {
            return None;
        }
        // A slot is lost if too few of its owners are up to move it. A dead member cannot be removed while it holds a
        // lost slot. A live member cannot be removed while any slot is lost, because it must also hand off leftover
        // records of slots that it no longer holds.
        let lost = self.lost_slots_blocker(|slot| {
            (slot.is_held_by(number) || self.is_up(id)) && self.has_too_few_owners_to_move(slot)
        });
        if lost.is_some() || !self.is_up(id) {
            return lost;
        }
        // A leaving member hands off its ring records to their new owners. Any node that can own slots may be chosen,
        // so all such nodes must be up and healthy.
        let mut receivers = &self
            .resolve_node_ids(self.replicas.layout.placement_candidates().iter().map(|member| member.node))
            - &self.replicas.departing;
        receivers.remove(&id);
        let down = self.replicas.down_nodes_among(&receivers);
        if !down.is_empty() {
            return Some(Blocker::DownReceivers(down));
        }
        receivers.retain(|receiver| self.cannot_receive_slots(*receiver));
        self.unhealthy_nodes_blocker(receivers)
    }

    /// Says which requests work now, but fail on the remaining nodes once node `id` has stopped.
    pub(crate) fn describe_cost_of_stop(&self, id: Uuid) -> Option<String> {
        let has_quorum = |lost: Option<Uuid>| {
            let count =
                |voters: &BTreeSet<Uuid>| voters.iter().filter(|it| Some(**it) != lost && self.is_up(**it)).count();
            self.replicas.voter_sets.iter().all(|voters| count(voters) * 2 > voters.len())
        };
        let number = self.replicas.layout.node_number(id);
        let slots = self.replicas.layout.slots.iter();
        let lost_slots = slots.filter(|slot| self.is_slot_served(slot, None) && !self.is_slot_served(slot, number));
        let kv = "writes and linearizable reads of /kv";
        match (has_quorum(None) && !has_quorum(Some(id)), lost_slots.count()) {
            _ if self.members().len() <= 1 => None,
            (false, 0) => None,
            (true, 0) => Some(format!("{kv} fail")),
            (false, slots) => Some(format!("requests for {slots} of the ring's slots fail")),
            (true, slots) => Some(format!("{kv}, and requests for {slots} of the ring's slots, fail")),
        }
    }

    /// Lists the reasons why the new node `id` must not report ready yet. This matters because an orchestrator stops
    /// the next node as soon as the new node is ready.
    ///
    /// A fault on another node normally doesn't delay readiness, because the new node may be that node's replacement.
    /// The exception is a fault that leaves a slot without a healthy quorum. The new node also doesn't wait just
    /// because the cluster is too small to tolerate a failure.
    pub(crate) fn new_node_readiness_blockers(&self, id: Uuid) -> Vec<Blocker> {
        let mut blockers = Vec::new();
        if self.replicas.read_replicas.contains(&id) {
            return blockers;
        }
        for blocker in self.fault_tolerance_blockers() {
            match blocker {
                Blocker::VotersDown(_)
                | Blocker::VotersChanging
                | Blocker::SlotsNotMoved(..)
                | Blocker::UnderReplicatedSlots(_) => {
                    blockers.push(blocker);
                }
                // The new node need not wait if the cluster really is too small. But the cluster may only look small
                // because a node has missed its probe, so wait for such nodes.
                Blocker::TooFewNodes(_) => {
                    blockers.extend(self.unhealthy_nodes_blocker(self.replicas.down_nodes_among(
                        &(&self.replicas.voters() | &(&self.replicas.alive - &self.replicas.read_replicas)),
                    )))
                }
                Blocker::LostSlots(..)
                | Blocker::AwaitedDisks(..)
                | Blocker::VotersLeaving(_)
                | Blocker::TooFewVoters(_)
                | Blocker::Unhealthy(_)
                | Blocker::BrokenLinks(_)
                | Blocker::DownReceivers(_)
                | Blocker::NoMajority(_) => {}
            }
        }
        // A slot that only waits for disks from before a recovery may wait for days. Stopping a node that it does not
        // depend on cannot harm it, and `/kv` needs ready nodes meanwhile.
        let awaited = self.replicas.layout.awaited_disks();
        blockers.extend(self.lost_slots_blocker(|slot| {
            let is_missing = |node: NodeNumber| !self.is_owner_up(node) && !awaited.contains(&node);
            self.has_too_few_live_owners(slot) && slot.data_holders().into_iter().any(is_missing)
        }));
        let mut unhealthy = BTreeSet::new();
        for slot in &self.replicas.layout.slots {
            if !self.has_too_few_live_owners(slot) && self.spare_owner_count(slot, None).is_none() {
                unhealthy.extend(self.unhealthy_slot_holders(slot).filter(|holder| self.is_up(*holder)));
            }
        }
        if self.replicas.is_cut_off(id) {
            let pairs = Vec::from_iter(self.replicas.voters().into_iter().map(|voter| BTreeSet::from([id, voter])));
            blockers.extend(self.broken_links_blocker(&pairs));
        }
        if !self.replicas.node_report(id).is_some_and(NodeReport::is_healthy) {
            unhealthy.insert(id);
        }
        blockers.extend(self.unhealthy_nodes_blocker(unhealthy));
        blockers
    }

    /// Returns the health that the cluster would have if these nodes were down.
    fn without_nodes(&self, ids: &BTreeSet<Uuid>) -> Self {
        let mut rest = self.clone();
        rest.replicas.reports.retain(|id, _| !ids.contains(id));
        rest
    }

    fn check_voters_allow_stop(&self) -> Option<Blocker> {
        let voters = self.replicas.voters();
        let down = self.replicas.down_nodes_among(&voters);
        let leaving = &voters & &self.replicas.departing;
        let are_few = voters.len() < MIN_VOTERS;
        // A voter that is down is only demoted if at least `min_voters` nodes remain. Otherwise it stays a voter, so
        // there is no demotion to wait for, and it only counts as a blocker if `/kv` tolerates no further failure.
        let votes_will_move = self.replicas.count_nodes_up_and_not_leaving() >= self.replicas.min_voters;
        if !down.is_empty() && (votes_will_move || self.replicas.kv_failures_tolerated() == 0) {
            Some(Blocker::VotersDown(down))
        } else if are_few && self.replicas.wanted_voters < MIN_VOTERS {
            Some(Blocker::TooFewVoters(self.replicas.wanted_voters))
        } else if are_few || self.replicas.is_membership_changing {
            Some(Blocker::VotersChanging)
        } else if !leaving.is_empty() {
            Some(Blocker::VotersLeaving(leaving))
        } else {
            None
        }
    }

    /// Returns a blocker for the slots that tolerate no failure now, but will once they have moved to their new owners.
    fn find_slot_move_blocker(&self) -> Option<Blocker> {
        let exposed: Vec<&Slot> = self.slots_without_spare_owner().collect();
        if exposed.is_empty() || self.are_slot_moves_stuck() {
            return None;
        }
        let mut gone = self.resolve_node_ids(exposed.iter().flat_map(|slot| slot.data_holders()));
        gone.retain(|id| !self.replicas.is_up_and_not_leaving(*id));
        Some(if gone.is_empty() {
            Blocker::UnderReplicatedSlots(exposed.len())
        } else {
            Blocker::SlotsNotMoved(gone, exposed.len())
        })
    }

    /// Returns the slots that node `id` stores, and that have no healthy quorum without `id`.
    fn slots_depending_on(&self, id: Uuid) -> Vec<&Slot> {
        let Some(number) = self.replicas.layout.node_number(id) else { return Vec::new() };
        let held = self.replicas.layout.slots.iter().filter(|slot| slot.is_held_by(number));
        held.filter(|slot| self.spare_owner_count(slot, Some(id)).is_none()).collect()
    }

    /// Returns the slots that have no owner to spare, counting only the owners that are up and not leaving. Skips slots
    /// with so few live owners that they cannot be moved.
    fn slots_without_spare_owner(&self) -> impl Iterator<Item = &Slot> {
        let stays = |node| self.replicas.layout.node_id(node).is_some_and(|id| self.replicas.is_up_and_not_leaving(id));
        self.replicas.layout.slots.iter().filter(move |slot| {
            !self.has_too_few_owners_to_move(slot) && slot.tolerated_failures(stays).unwrap_or(0) == 0
        })
    }

    /// Whether every slot that has to move waits for a node with a full disk.
    fn are_slot_moves_stuck(&self) -> bool {
        // Computing the target owners is expensive, and rarely needed.
        if !self.replicas.reports.values().any(|report| report.is_full) {
            return false;
        }
        let is_full = |id| self.replicas.node_report(id).is_some_and(|report| report.is_full);
        let mut is_stuck = false;
        for (slot, target) in self.replicas.layout.slots.iter().zip(self.replicas.layout.compute_target_owners()) {
            let new_owners = target.into_iter().filter(|node| !slot.owners.contains(node));
            let receivers = self.resolve_node_ids(new_owners.chain(slot.receiving_nodes()));
            if receivers.is_empty() || self.has_too_few_owners_to_move(slot) {
                continue;
            }
            is_stuck = receivers.into_iter().any(is_full);
            if !is_stuck {
                break;
            }
        }
        is_stuck
    }

    fn lost_slots_blocker(&self, is_lost: impl Fn(&Slot) -> bool) -> Option<Blocker> {
        let lost: Vec<&Slot> = self.replicas.layout.slots.iter().filter(|slot| is_lost(slot)).collect();
        if lost.is_empty() {
            return None;
        }
        let holders = self.resolve_node_ids(lost.iter().flat_map(|slot| slot.data_holders()));
        let down = self.replicas.down_nodes_among(&holders);
        let awaited = self.resolve_node_ids(self.replicas.layout.awaited_disks().into_iter());
        Some(if down.is_subset(&awaited) {
            Blocker::AwaitedDisks(down, lost.len())
        } else {
            Blocker::LostSlots(down, lost.len())
        })
    }

    /// Returns a blocker that names the broken links within each of these groups, between nodes that are up.
    pub(crate) fn broken_links_blocker(&self, groups: &[BTreeSet<Uuid>]) -> Option<Blocker> {
        let links = self.replicas.broken_links_within(groups);
        if links.is_empty() { None } else { Some(Blocker::BrokenLinks(links)) }
    }

    /// Returns a blocker that names the first fault of each of these nodes.
    fn unhealthy_nodes_blocker(&self, ids: BTreeSet<Uuid>) -> Option<Blocker> {
        let mut nodes = BTreeMap::new();
        for id in ids {
            let fault = match self.replicas.node_report(id).map(|report| report.faults().into_iter().next()) {
                Some(Some(fault)) => fault.what,
                Some(None) if self.replicas.reports[&id].is_checking_ring => {
                    "is still checking its ring files".to_owned()
                }
                Some(None) => "has not caught up with the leader".to_owned(),
                None => "is not responding".to_owned(),
            };
            nodes.insert(id, fault);
        }
        if nodes.is_empty() { None } else { Some(Blocker::Unhealthy(nodes)) }
    }

    /// Like [`ReplicaHealth::spare_voter_count`], for the owners of a slot.
    fn spare_owner_count(&self, slot: &Slot, lost: Option<Uuid>) -> Option<usize> {
        let id_if_healthy = |node: &NodeNumber| {
            let id = self.replicas.layout.node_id(*node)?;
            (Some(id) != lost && self.counts_toward_ring_quorum(id) && self.serves_slot(*node, slot)).then_some(id)
        };
        let count_spare = |owners: &[NodeNumber]| {
            let healthy = Vec::from_iter(owners.iter().filter_map(id_if_healthy));
            self.replicas.count_linked(&healthy).checked_sub(owners.len() / 2 + 1)
        };
        slot.write_groups().map(count_spare).min().flatten()
    }

    fn unhealthy_slot_holders(&self, slot: &Slot) -> impl Iterator<Item = Uuid> {
        slot.data_holders().into_iter().filter_map(move |node| {
            self.replicas
                .layout
                .node_id(node)
                .filter(|id| !self.counts_toward_ring_quorum(*id) || !self.serves_slot(node, slot))
        })
    }

    fn counts_toward_ring_quorum(&self, id: Uuid) -> bool {
        self.replicas.node_report(id).is_some_and(|report| {
            report.can_count_toward_quorum() && report.ring_corruption.is_none() && !report.is_checking_ring
        })
    }

    /// Whether a node cannot take slots, because its disk is full or it lags too far to learn about new layouts.
    fn cannot_receive_slots(&self, id: Uuid) -> bool {
        self.replicas.node_report(id).is_some_and(|report| report.is_full || report.lag.is_far_behind())
    }

    /// Whether a quorum of the slot's owners, not counting `lost`, serves its requests.
    fn is_slot_served(&self, slot: &Slot, lost: Option<NodeNumber>) -> bool {
        slot.tolerated_failures(|node| Some(node) != lost && self.serves_slot(node, slot)).is_some()
    }

    /// Whether an owner is up and knows the slot's epoch. A node that keeps up with the log learns a new epoch while
    /// the request waits.
    fn serves_slot(&self, node: NodeNumber, slot: &Slot) -> bool {
        let Some(report) = self.replicas.layout.node_id(node).and_then(|id| self.replicas.node_report(id)) else {
            return false;
        };
        report.ring_version >= slot.epoch || report.keeps_up_with_log()
    }

    fn has_too_few_live_owners(&self, slot: &Slot) -> bool {
        slot.tolerated_failures(|node| self.is_owner_up(node)).is_none()
    }

    /// Whether too few of the slot's owners are up to move the slot to other nodes.
    fn has_too_few_owners_to_move(&self, slot: &Slot) -> bool {
        !slot.has_live_quorum_for_move(|node| self.is_owner_up(node))
    }

    fn is_owner_up(&self, node: NodeNumber) -> bool {
        self.replicas.layout.node_id(node).is_some_and(|id| self.is_up(id))
    }

    fn resolve_node_ids(&self, nodes: impl Iterator<Item = NodeNumber>) -> BTreeSet<Uuid> {
        nodes.filter_map(|node| self.replicas.layout.node_id(node)).collect()
    }
}
