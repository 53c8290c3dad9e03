//! Decides which steps of a move keep a slot available.
//!
//! ```text
//! owners   next owners   c is down, and         the move
//! a b c    a b d         d is ready             begins
//! a b c    a b d         d lags                 waits: d could not serve the slot
//! a b c    a b d         b lags                 waits: b serves the slot now, but would miss its new epoch
//! a b c    a c d         d is ready             waits: the slot would depend on d before d has proven itself
//! ```
//!
//! No step of a move takes away a slot's working quorum, and no move begins toward a node that lacks the current
//! layout.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::PlannerInput;
use crate::layout::{Layout, NodeNumber, Slot};

/// What each node can do for a slot, as the leader sees it.
pub(super) struct Availability<'a> {
    pub(super) layout: &'a Layout,
    pub(super) input: &'a PlannerInput,
}

impl Availability<'_> {
    /// Whether the move that `moving` describes may begin.
    pub(super) fn may_begin_move(&self, moving: &Slot) -> bool {
        let next = moving.owners_after_move();
        let mut dropped = moving.owners.iter().filter(|node| !next.contains(node));
        let drops_working_owner = dropped.any(|node| self.is_ready(*node) && !self.has_left(*node));
        moving.tolerated_failures(|node| self.is_ready(node)).is_some()
            && moving.receiving_nodes().all(|node| self.is_ready(node))
            && (!drops_working_owner || next.iter().all(|node| self.is_ready(*node)))
            && !self.is_unwritable_because_of_move(moving)
    }

    /// Whether a move in its fill step can finish, and the slot works meanwhile.
    pub(super) fn may_continue_fill(&self, slot: &Slot) -> bool {
        !slot.owners_after_move().iter().any(|node| self.has_left(*node))
            && slot.receiving_nodes().all(|node| self.is_up(node))
            && self.is_served(slot)
            && !self.is_unwritable_because_of_move(slot)
    }

    /// Whether a slot that works now would still work as `next`, in a new epoch.
    pub(super) fn keeps_quorum(&self, slot: &Slot, next: &Slot) -> bool {
        !self.is_served(slot) || next.tolerated_failures(|node| self.follows_layouts(node)).is_some()
    }

    pub(super) fn is_up(&self, node: NodeNumber) -> bool {
        self.is_outside(node, &self.input.down_nodes)
    }

    fn is_served(&self, slot: &Slot) -> bool {
        let knows_epoch = |node| self.input.reports.get(&node).is_some_and(|report| report.version >= slot.epoch);
        slot.tolerated_failures(|node| self.follows_layouts(node) || self.is_up(node) && knows_epoch(node)).is_some()
    }

    /// Whether a quorum of the owners has space for writes, but no quorum of the next owners has.
    fn is_unwritable_because_of_move(&self, slot: &Slot) -> bool {
        let has_space = |node| self.is_up(node) && self.is_outside(node, &self.input.full_nodes);
        slot.has_live_quorum_for_move(has_space) && slot.tolerated_failures(has_space).is_none()
    }

    fn follows_layouts(&self, node: NodeNumber) -> bool {
        self.is_up(node) && self.is_outside(node, &self.input.lagging_nodes)
    }

    fn is_ready(&self, node: NodeNumber) -> bool {
        self.follows_layouts(node) && self.is_outside(node, &self.input.unconfirmed_nodes)
    }

    fn has_left(&self, node: NodeNumber) -> bool {
        self.layout.members.get(&node).is_none_or(|member| member.left.is_some())
    }

    fn is_outside(&self, node: NodeNumber, ids: &BTreeSet<Uuid>) -> bool {
        self.layout.node_id(node).is_some_and(|id| !ids.contains(&id))
    }
}
