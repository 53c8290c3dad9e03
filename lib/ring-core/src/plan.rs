//! Plans the next layout change. Only the Raft leader runs the planner.
//!
//! ```text
//! nodes that replicate the log ──> members ──> target owners ──> moves, a few at a time
//! reports of the nodes ──> moves whose step is done ──> the next step
//! ```
//!
//! - A planned change is only a proposal until Raft has committed it.
//! - No move begins toward a node that cannot serve the slot yet, and no step takes away a slot's working quorum.

mod availability;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::availability::Availability;
use crate::layout::{FIRST_SLOTS, Layout, LayoutChange, Member, Move, NodeNumber, Slot, Step};
use crate::quorum::majority;
use crate::record::timestamp_from_millis;

/// The maximum number of slots that may be moving to one node at a time. The limit keeps each move short, and with it
/// the time during which a slot has two sets of owners.
const MOVES_PER_NODE: usize = 128;

/// The minimum average number of slot replicas per node. Below this number, the leader splits every slot in two.
const MIN_REPLICAS: usize = 16;

const MINUTE: u64 = timestamp_from_millis(60_000);

/// How long a member may be gone before it is forgotten and tombstones are removed without waiting for it. A forgotten
/// member that returns quarantines its data, which may contain values that were deleted in the meantime.
const FORGET_AFTER: u64 = 30 * 24 * 60 * MINUTE;

/// A node's report to the leader on its layout version, copied slots and tombstones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The version of the layout that the node is using.
    pub version: u64,
    /// The slots that the node has finished copying, each with the epoch in which the copy began.
    pub filled: BTreeSet<(usize, u64)>,
    /// The timestamp before which every version on the node has reached all its owners.
    pub settled: u64,
    /// Whether the node has left the ring, and has handed off all its records.
    pub has_handed_off: bool,
    /// The timestamp of the node's oldest tombstone.
    pub oldest_tombstone: Option<u64>,
    /// The former member whose data this node found in its data directory, once the node has handed all that data off
    /// to the current owners.
    pub succeeds: Option<NodeNumber>,
    /// The node's current time, as a timestamp.
    pub now: u64,
}

/// The nodes that should be members, with their zones.
pub type WantedMembers = BTreeMap<Uuid, String>;

/// The planner's input: the cluster as its leader sees it.
#[derive(Debug, Clone, Default)]
pub struct PlannerInput {
    /// The id of the cluster.
    pub cluster: Uuid,
    /// The leader.
    pub leader: Uuid,
    /// The ring node number that the leader's local data belongs to. It matters after a recovery from one disk, when
    /// the leader is the only node with data.
    pub survivor: Option<NodeNumber>,
    /// Whether the cluster is an isolated copy, to which no other disk can ever return.
    pub is_isolated: bool,
    /// How many nodes should own a slot.
    pub copies: usize,
    /// The nodes that should be members of the ring.
    pub wanted: WantedMembers,
    /// The nodes that are down. No slot moves to them.
    pub down_nodes: BTreeSet<Uuid>,
    /// The nodes that are behind the log. They would not learn a slot's next epoch, and so could not serve the slot
    /// after any change.
    pub lagging_nodes: BTreeSet<Uuid>,
    /// The nodes that have not confirmed that they use the current layout. No move that relies on them begins.
    pub unconfirmed_nodes: BTreeSet<Uuid>,
    /// The nodes whose disks are too full for new values.
    pub full_nodes: BTreeSet<Uuid>,
    /// The names of the wanted nodes.
    pub names: BTreeMap<Uuid, String>,
    /// The reports of the members that responded.
    pub reports: BTreeMap<NodeNumber, Report>,
    /// The tombstone horizon from [`propose_horizon`], once every member with data has recorded it, or else 0.
    pub horizon: u64,
    /// The leader's clock, as a timestamp.
    pub now: u64,
}

impl PlannerInput {
    fn node_name(&self, id: Uuid) -> String {
        self.names.get(&id).cloned().unwrap_or_default()
    }

    fn reported_clock_times(&self) -> impl Iterator<Item = u64> {
        self.reports.values().map(|report| report.now).chain([self.now])
    }

    /// Whether the clocks of all nodes agree that more than [`FORGET_AFTER`] has passed since `left`. Requiring all of
    /// them means that one wrong clock cannot cause a member to be forgotten early.
    fn has_been_gone_long_enough_to_forget(&self, left: u64) -> bool {
        self.reported_clock_times().all(|now| now > left.saturating_add(FORGET_AFTER))
    }
}

/// Returns the next layout change, or `None` if nothing has to change now.
pub fn plan_next_layout_change(layout: &Layout, input: &PlannerInput) -> Option<LayoutChange> {
    if layout.version > 0 && layout.cluster != input.cluster {
        return Some(plan_change_after_recovery(layout, input));
    }
    // Start with the membership changes. `planned` is the layout as it would be after `change`.
    let copies = input.copies;
    let members = plan_member_changes(layout, input);
    let mut change =
        LayoutChange { cluster: input.cluster, horizon: input.horizon, copies, members, ..layout.empty_change() };
    let mut planned = layout.clone();
    if layout.slots.is_empty() {
        // A node that is still joining knows no members, and must not create a ring without owners.
        if input.wanted.is_empty() {
            return None;
        }
        change.slot_count = FIRST_SLOTS;
    }
    planned.try_apply_change(change.clone());
    let members = planned.placement_candidates().len();
    // Split slots only while none is moving, because reports refer to slots by number and a split renumbers them.
    let no_slot_moves = layout.slots.iter().all(|slot| slot.next.is_none());
    while no_slot_moves && change.slot_count * copies < members * MIN_REPLICAS {
        change.slot_count *= 2;
    }
    if change.slot_count != planned.slots.len() {
        planned = layout.clone();
        planned.try_apply_change(change.clone());
    }
    // Finally, assign the slots or advance their moves.
    change.slots =
        if layout.slots.is_empty() { assign_initial_owners(&planned) } else { plan_slot_changes(&planned, input) };
    if change == layout.empty_change() { None } else { Some(change) }
}

/// Plans the change after a recovery from one disk. The surviving node gets the slots of which it has a copy.
///
/// The other slots keep their owners, so that their keys are unavailable instead of absent. Such a slot works again once
/// a quorum of its owners has [returned](plan_succession), or the others were [forgotten](plan_forget_member).
/// `testing/models/recovery.pml` is the model.
fn plan_change_after_recovery(layout: &Layout, input: &PlannerInput) -> LayoutChange {
    // Reuse the surviving node's number only if the ring has not forgotten that member. A node with a forgotten number
    // quarantines its data at every start, so it needs a new number before it can own slots.
    let survivor = input.survivor.filter(|number| layout.members.get(number).is_some_and(|member| member.has_data));
    let survivor = survivor.unwrap_or_else(|| next_node_number(layout));
    // Mark all other members as having left.
    let lost_slots = layout.slots.iter().filter(|slot| !slot.has_copy_on(survivor));
    let lost_owners = BTreeSet::from_iter(lost_slots.flat_map(Slot::data_holders));
    let mut members = Vec::new();
    for (number, member) in layout.members.iter().filter(|(number, _)| **number != survivor) {
        let left = Some(member.left.unwrap_or(input.now));
        let has_lost_slots = member.has_lost_slots || lost_owners.contains(number);
        members.push((*number, Member { left, has_lost_slots, ..member.clone() }));
    }
    let name = input.node_name(input.leader);
    members.push((survivor, Member { id: input.leader, name, has_data: true, ..Member::default() }));
    let mut slots = Vec::new();
    for (at, slot) in layout.slots.iter().enumerate() {
        let is_served = slot.has_copy_on(survivor) || input.is_isolated;
        let owners = if is_served { vec![survivor] } else { slot.read_group().to_vec() };
        slots.push((at, Slot { epoch: layout.version + 1, owners, next: None }));
    }
    LayoutChange { cluster: input.cluster, members, slots, ..layout.empty_change() }
}

/// Plans the change that lets the node `successor` continue as the member `number`, with all its slots. The node must
/// have every write that the member has acknowledged. Returns `None` if the ring has forgotten the member.
pub fn plan_succession(layout: &Layout, number: NodeNumber, successor: Uuid) -> Option<LayoutChange> {
    let member = layout.members.get(&number).filter(|member| member.has_data)?;
    let member = Member { id: successor, left: None, ..member.clone() };
    Some(LayoutChange { members: vec![(number, member)], ..layout.empty_change() })
}

fn next_node_number(layout: &Layout) -> NodeNumber {
    NodeNumber(layout.members.last_key_value().map_or(0, |(last, _)| last.0 + 1))
}

/// Returns the members that are new or have changed.
fn plan_member_changes(layout: &Layout, input: &PlannerInput) -> Vec<(NodeNumber, Member)> {
    let succeeded = BTreeSet::from_iter(input.reports.values().filter_map(|report| report.succeeds));
    let mut changed = Vec::new();
    let mut new = input.wanted.clone();
    for (number, member) in &layout.members {
        // Decide whether this entry stays active, in which case `zone` is `Some`. It must be the node's latest entry,
        // and the node must still be wanted. An entry that has left and has no data is never reactivated: if that node
        // returns, it joins under a new number.
        let is_current = layout.node_number(member.id) == Some(*number) && member.is_active_or_has_data();
        let zone = if is_current { input.wanted.get(&member.id) } else { None };
        if zone.is_some() {
            new.remove(&member.id);
        }
        // A returning node may still report that it has handed off everything, but is about to own data again.
        let has_handed_off = zone.is_none()
            && (input.reports.get(number).is_some_and(|report| report.has_handed_off)
                || member.left.is_some() && succeeded.contains(number));
        let is_forgotten = zone.is_none()
            && member.left.is_some_and(|left| input.has_been_gone_long_enough_to_forget(left))
            && !layout.slots.iter().any(|slot| slot.owners.contains(number));
        let has_data = member.has_data && !has_handed_off && !is_forgotten;
        let has_lost_slots = member.has_lost_slots && zone.is_none() && !has_handed_off;
        let zone_now = zone.unwrap_or(&member.zone).clone();
        let left = if zone.is_some() { None } else { member.left.or(input.reported_clock_times().max()) };
        let name = input.names.get(&member.id).unwrap_or(&member.name).clone();
        let now = Member { id: member.id, name, zone: zone_now, left, has_data, has_lost_slots };
        if now != *member {
            changed.push((*number, now));
        }
    }
    // The remaining wanted nodes join under new numbers.
    for (number, (id, zone)) in (next_node_number(layout).0..).zip(new) {
        let member = Member { id, name: input.node_name(id), zone, has_data: true, ..Member::default() };
        changed.push((NodeNumber(number), member));
    }
    changed
}

/// Returns a later tombstone horizon, if that would let a node purge a tombstone. Every delete before it has reached all
/// its owners, and no other member has an older value left.
///
/// All members with data must record the horizon in their files before it is committed. Intact files are then never
/// behind the horizon, so files that are behind it are an old copy.
pub fn propose_horizon(layout: &Layout, reports: &BTreeMap<NodeNumber, Report>) -> Option<u64> {
    let members = layout.members.iter().filter(|(_, member)| member.has_data);
    let horizon = members.map(|(number, _)| reports.get(number).map_or(0, |report| report.settled)).min()?;
    let oldest_tombstone = reports.values().filter_map(|report| report.oldest_tombstone).min()?;
    (horizon > layout.horizon.max(oldest_tombstone)).then_some(horizon)
}

/// Why [`plan_forget_member`] refused to forget a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForgetError {
    /// The layout has no member with this id.
    Unknown,
    /// The node is still an active member of the cluster.
    Member,
    /// The node has left or was removed, but still owns this many slots.
    Owner(usize),
}

/// Plans a layout change that gives up on the data of a permanently lost member, so that tombstones can be removed
/// without waiting for that member. If the node returns, it quarantines its data. Returns `None` if nothing has to
/// change.
///
/// With `force`, the member loses its slots without a move, and their other owners continue alone. If all owners that
/// stored a write are forgotten, that write is lost.
///
/// # Errors
/// When the data may still be needed.
pub fn plan_forget_member(layout: &Layout, id: Uuid, force: bool) -> Result<Option<LayoutChange>, ForgetError> {
    let number = layout.node_number(id).ok_or(ForgetError::Unknown)?;
    let member = layout.members.get(&number).ok_or(ForgetError::Unknown)?;
    let held = || layout.slots.iter().enumerate().filter(|(_, slot)| slot.is_held_by(number));
    match (member.left, held().count()) {
        (None, _) if !force => Err(ForgetError::Member),
        (Some(_), slots @ 1..) if !force => Err(ForgetError::Owner(slots)),
        (Some(_), 0) if !member.has_data => Ok(None),
        (left, slots) => {
            let change = layout.empty_change();
            let (left, has_lost_slots) = (left.or(Some(layout.horizon)), member.has_lost_slots || slots > 0);
            let forgotten = Member { left, has_data: false, has_lost_slots, ..member.clone() };
            let mut rest = layout.clone();
            rest.members.insert(number, forgotten.clone());
            let target = rest.compute_target_owners();
            let slots =
                held().map(|(at, slot)| (at, slot_without_node(slot, number, &target[at], change.version))).collect();
            Ok(Some(LayoutChange { members: vec![(number, forgotten)], slots, ..change }))
        }
    }
}

/// Returns `slot` without the node `lost`. If no other node has the slot's data, the slot is assigned to `target` and
/// starts empty.
fn slot_without_node(slot: &Slot, lost: NodeNumber, target: &[NodeNumber], epoch: u64) -> Slot {
    let others = |nodes: &[NodeNumber]| Vec::from_iter(nodes.iter().copied().filter(|node| *node != lost));
    let next = slot.next.as_ref().map(|next| Move { owners: others(&next.owners), step: next.step });
    match (others(&slot.owners), next.filter(|next| !next.owners.is_empty())) {
        (owners, next) if !owners.is_empty() => Slot { epoch, owners, next },
        (_, Some(next)) => Slot { epoch, owners: next.owners, next: None },
        (_, None) => Slot { epoch, owners: target.to_vec(), next: None },
    }
}

/// Assigns the initial owners. There is no data yet, so no moves are needed.
fn assign_initial_owners(layout: &Layout) -> Vec<(usize, Slot)> {
    let slot = |owners| Slot { epoch: layout.version, owners, next: None };
    layout.compute_target_owners().into_iter().map(slot).enumerate().collect()
}

/// Begins, advances, retargets or cancels moves. Returns the slots that change.
fn plan_slot_changes(layout: &Layout, input: &PlannerInput) -> Vec<(usize, Slot)> {
    let nodes = Availability { layout, input };
    // Count the slots that each node is already receiving.
    let mut busy: BTreeMap<NodeNumber, usize> = BTreeMap::new();
    for node in layout.slots.iter().flat_map(Slot::receiving_nodes) {
        *busy.entry(node).or_default() += 1;
    }
    let mut slots: Vec<_> = layout.slots.iter().zip(layout.compute_target_owners()).enumerate().collect();
    // Move the slots that can tolerate the fewest further failures first.
    slots.sort_by_key(|(_, (slot, _))| slot.tolerated_failures(|node| nodes.is_up(node)));
    let mut changed = Vec::new();
    for (at, (slot, wanted)) in slots {
        let towards_target = plan_move(slot, wanted).filter(|moving| nodes.may_begin_move(moving));
        let next = match &slot.next {
            None => towards_target.and_then(|moving| begin_move_unless_busy(moving, &mut busy)),
            // The move cannot finish, so retarget or cancel it. The old owners keep serving.
            Some(Move { step: Step::Fill, .. }) if !nodes.may_continue_fill(slot) => {
                towards_target.or_else(|| Some(Slot { next: None, ..slot.clone() }))
            }
            Some(next) => advance_move(slot, at, next, &input.reports),
        };
        if let Some(next) = next
            && nodes.keeps_quorum(slot, &next)
        {
            changed.push((at, Slot { epoch: layout.version, ..next }));
        }
    }
    changed
}

/// Returns the slot in the fill step of a move to `wanted`, or `None` if it does not need to move.
fn plan_move(slot: &Slot, wanted: Vec<NodeNumber>) -> Option<Slot> {
    let is_same = slot.owners.len() == wanted.len() && wanted.iter().all(|node| slot.owners.contains(node));
    let moves = !is_same && !wanted.is_empty();
    moves.then(|| Slot { next: Some(Move { owners: wanted, step: Step::Fill }), ..slot.clone() })
}

/// Returns `moving` and counts the move in `busy`, unless a new owner is already receiving [`MOVES_PER_NODE`] slots.
fn begin_move_unless_busy(moving: Slot, busy: &mut BTreeMap<NodeNumber, usize>) -> Option<Slot> {
    if moving.receiving_nodes().any(|node| busy.get(&node).is_some_and(|moves| *moves >= MOVES_PER_NODE)) {
        return None;
    }
    for node in moving.receiving_nodes() {
        *busy.entry(node).or_default() += 1;
    }
    Some(moving)
}

/// Advances a move to its next step, or returns `None` if the current step is not done.
fn advance_move(slot: &Slot, at: usize, next: &Move, reports: &BTreeMap<NodeNumber, Report>) -> Option<Slot> {
    match next.step {
        Step::Fill => {
            let is_filled =
                |node: NodeNumber| reports.get(&node).is_some_and(|report| report.filled.contains(&(at, slot.epoch)));
            let switched = Move { step: Step::Switch, ..next.clone() };
            slot.receiving_nodes().all(is_filled).then(|| Slot { next: Some(switched), ..slot.clone() })
        }
        Step::Switch => {
            // Finish the move only when so many old owners have seen the layout with the switch step that the others
            // cannot form a quorum under an older layout.
            let needed = slot.owners.len() - majority(slot.owners.len()) + 1;
            let owner_reports = slot.owners.iter().filter_map(|node| reports.get(node));
            let is_done = owner_reports.filter(|report| report.version >= slot.epoch).count() >= needed;
            is_done.then(|| Slot { owners: next.owners.clone(), next: None, ..Slot::default() })
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    /// Whether a step may follow another one.
    fn may_follow(before: &Slot, after: &Slot) -> bool {
        match (&before.next, &after.next) {
            // A move begins, gets another target, or is called off.
            (None | Some(Move { step: Step::Fill, .. }), Some(Move { step: Step::Fill, .. }))
            | (Some(Move { step: Step::Fill, .. }), None) => before.owners == after.owners,
            (Some(filled), Some(switched)) => {
                (filled.step, switched.step) == (Step::Fill, Step::Switch) && filled.owners == switched.owners
            }
            (Some(Move { owners, step: Step::Switch }), None) => *owners == after.owners,
            (None, None | Some(Move { step: Step::Switch, .. })) => false,
        }
    }

    fn input(wanted: &WantedMembers) -> PlannerInput {
        PlannerInput { copies: 3, wanted: wanted.clone(), ..PlannerInput::default() }
    }

    fn ids(ids: &[u128]) -> WantedMembers {
        ids.iter().map(|id| (Uuid::from_u128(*id), String::new())).collect()
    }

    /// Commits changes until there is none left. Every node reports honestly.
    fn settle(layout: &mut Layout, wanted: &WantedMembers) -> usize {
        for round in 0..500 {
            let slots = layout.slots.iter().enumerate();
            let filled: BTreeSet<(usize, u64)> = slots.map(|(at, slot)| (at, slot.epoch)).collect();
            let report = Report { version: layout.version, filled, ..Report::default() };
            let reports = layout.members.keys().map(|node| (*node, report.clone())).collect();
            let Some(change) = plan_next_layout_change(layout, &PlannerInput { reports, ..input(wanted) }) else {
                return round;
            };
            let before = layout.clone();
            assert!(layout.try_apply_change(change.clone()));
            let split = layout.slots.len() / before.slots.len().max(1);
            for (at, slot) in change.slots.iter().filter(|_| !before.slots.is_empty()) {
                assert!(may_follow(&before.slots[at / split], slot), "{:?} to {slot:?}", before.slots[at / split]);
                assert_eq!(slot.epoch, layout.version);
            }
        }
        panic!("the layout does not settle");
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 8, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn the_ring_follows_its_members(
            steps in prop::collection::vec(prop::collection::btree_set(0..12u128, 1..12), 1..5)) {
            let mut layout = Layout::default();
            for step in steps {
                let wanted: WantedMembers = step.iter().map(|id| (Uuid::from_u128(*id), String::new())).collect();
                settle(&mut layout, &wanted);
                let members: BTreeSet<NodeNumber> =
                    layout.placement_candidates().iter().map(|member| member.node).collect();
                prop_assert_eq!(members.len(), wanted.len());
                let copies = members.len().min(3);
                let share = layout.slots.len() * copies / members.len();
                for node in &members {
                    let owned = layout.slots.iter().filter(|slot| slot.owners.contains(node)).count();
                    prop_assert!(owned.abs_diff(share) <= 1, "{owned} instead of {share}");
                }
                for slot in &layout.slots {
                    prop_assert!(slot.next.is_none() && slot.owners.len() == copies);
                    prop_assert!(slot.owners.iter().all(|owner| members.contains(owner)));
                }
            }
        }
    }

    #[test]
    fn no_ring_is_created_without_members() {
        assert_eq!(plan_next_layout_change(&Layout::default(), &input(&ids(&[]))), None);
    }

    #[test]
    fn slots_are_not_split_while_some_move() {
        let mut layout = Layout::default();
        let many = input(&ids(&Vec::from_iter(1..=200)));
        settle(&mut layout, &ids(&[1, 2, 3]));
        assert_eq!(plan_next_layout_change(&layout, &many).unwrap().slot_count, 2 * FIRST_SLOTS);
        assert!(layout.try_apply_change(plan_next_layout_change(&layout, &input(&ids(&[1, 2, 3, 4]))).unwrap()));
        assert_eq!(plan_next_layout_change(&layout, &many).unwrap().slot_count, FIRST_SLOTS);
    }

    #[test]
    fn a_target_that_is_gone_is_replaced_before_the_switch() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3]));
        // No node reports, so the moves to node 4 stay at their first step.
        let mut wanted = VecDeque::from([ids(&[1, 2, 3, 4]), ids(&[1, 2, 3, 5])]);
        while let Some(now) = wanted.pop_front() {
            for _ in 0..3 {
                if let Some(change) = plan_next_layout_change(&layout, &input(&now)) {
                    assert!(layout.try_apply_change(change));
                }
            }
        }
        let gone = layout.node_number(Uuid::from_u128(4)).unwrap();
        assert!(layout.slots.iter().all(|slot| !slot.is_held_by(gone)));
        settle(&mut layout, &ids(&[1, 2, 3, 5]));
    }

    #[test]
    fn no_slot_moves_to_an_absent_node() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3]));
        let mut seen = input(&ids(&[1, 2, 3, 4]));
        assert!(layout.try_apply_change(plan_next_layout_change(&layout, &seen).unwrap()));
        seen.down_nodes.insert(Uuid::from_u128(4));
        assert!(layout.try_apply_change(plan_next_layout_change(&layout, &seen).unwrap()));
        assert!(layout.slots.iter().all(|slot| slot.next.is_none()));
        assert_eq!(plan_next_layout_change(&layout, &seen), None);
    }

    /// Commits the next change, if there is one, and returns the number of moving slots.
    fn step(layout: &mut Layout, input: &PlannerInput) -> usize {
        if let Some(change) = plan_next_layout_change(layout, input) {
            assert!(layout.try_apply_change(change));
        }
        layout.slots.iter().filter(|slot| slot.next.is_some()).count()
    }

    fn set(ids: &[u128]) -> BTreeSet<Uuid> {
        ids.iter().copied().map(Uuid::from_u128).collect()
    }

    #[test]
    fn no_move_begins_that_would_cost_a_slot_its_quorum() {
        let mut three = Layout::default();
        settle(&mut three, &ids(&[1, 2, 3]));
        let replaced = || PlannerInput { down_nodes: set(&[3]), ..input(&ids(&[1, 2, 4])) };
        assert_eq!(step(&mut three.clone(), &replaced()), MOVES_PER_NODE);
        for node in [2, 4] {
            assert_eq!(step(&mut three.clone(), &PlannerInput { lagging_nodes: set(&[node]), ..replaced() }), 0);
            assert_eq!(step(&mut three.clone(), &PlannerInput { unconfirmed_nodes: set(&[node]), ..replaced() }), 0);
        }

        // While the dead node is still a member, only its own slots move to the new node.
        assert!(step(&mut three, &PlannerInput { wanted: ids(&[1, 2, 3, 4]), ..replaced() }) > 0);
        let is_healthy = |node| set(&[1, 2]).contains(&three.members[&node].id);
        assert!(three.slots.iter().all(|slot| slot.tolerated_failures(is_healthy).is_some()));
    }

    #[test]
    fn a_move_is_cancelled_if_its_new_owners_cannot_form_a_quorum() {
        let grown = || input(&ids(&[1, 2]));
        for unfit in
            [PlannerInput { lagging_nodes: set(&[2]), ..grown() }, PlannerInput { full_nodes: set(&[2]), ..grown() }]
        {
            let mut layout = Layout::default();
            settle(&mut layout, &ids(&[1]));
            assert_eq!(step(&mut layout, &grown()), MOVES_PER_NODE);
            assert_eq!(step(&mut layout, &PlannerInput { unconfirmed_nodes: set(&[2]), ..grown() }), MOVES_PER_NODE);
            assert_eq!(step(&mut layout, &unfit), 0);
            assert_eq!(plan_next_layout_change(&layout, &unfit), None);
        }
    }

    #[test]
    fn the_slots_of_an_absent_node_move_first() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3, 4, 5, 6]));
        let down = Uuid::from_u128(6);
        let seen = PlannerInput { down_nodes: [down].into(), ..input(&ids(&[1, 2, 3, 4, 5, 7, 8])) };
        let moves = plan_next_layout_change(&layout, &seen).unwrap().slots;
        assert!(moves.iter().all(|(_, slot)| slot.is_held_by(layout.node_number(down).unwrap())));
    }

    #[test]
    fn the_horizon_waits_for_every_member_that_may_have_data() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3]));
        let mut seen = input(&ids(&[1, 2, 3]));
        seen.now = 10 * MINUTE;
        let report =
            |settled, oldest_tombstone| Report { version: u64::MAX, settled, oldest_tombstone, ..Report::default() };
        let numbers: Vec<NodeNumber> = layout.members.keys().copied().collect();
        seen.reports = numbers.iter().map(|node| (*node, report(5 * MINUTE, None))).collect();
        assert_eq!(propose_horizon(&layout, &seen.reports), None, "there is nothing to remove");
        seen.reports.insert(numbers[0], report(6 * MINUTE, Some(4 * MINUTE)));
        let away = seen.reports.remove(&numbers[2]).unwrap();
        assert_eq!(propose_horizon(&layout, &seen.reports), None, "one has not answered");
        seen.reports.insert(numbers[2], away);
        assert_eq!(propose_horizon(&layout, &seen.reports), Some(5 * MINUTE));
        assert_eq!(plan_next_layout_change(&layout, &seen), None, "the members have not recorded it");
        step(&mut layout, &PlannerInput { horizon: 5 * MINUTE, ..seen.clone() });
        assert_eq!((layout.horizon, propose_horizon(&layout, &seen.reports)), (5 * MINUTE, None));

        // A member that is gone may return with its data, until it is forgotten.
        seen.reports = numbers[..2].iter().map(|node| (*node, report(9 * MINUTE, Some(8 * MINUTE)))).collect();
        seen.wanted = ids(&[1, 2]);
        let mut without = layout.clone();
        while let Some(change) = plan_next_layout_change(&without, &seen) {
            assert!(without.try_apply_change(change));
            assert_eq!(propose_horizon(&without, &seen.reports), None);
        }
        seen.now += FORGET_AFTER + 1;
        assert_eq!(plan_next_layout_change(&without, &seen), None, "only the clock of the leader says so");
        seen.reports.values_mut().for_each(|report| report.now = seen.now);
        assert!(without.try_apply_change(plan_next_layout_change(&without, &seen).unwrap()));
        assert_eq!(propose_horizon(&without, &seen.reports), Some(9 * MINUTE));
        seen.wanted = ids(&[1, 2, 3]);
        assert!(without.try_apply_change(plan_next_layout_change(&without, &seen).unwrap()));
        let again = without.node_number(Uuid::from_u128(3)).unwrap();
        assert!(again != numbers[2] && without.members[&again].has_data);
    }

    #[test]
    fn a_member_that_returns_without_data_counts_again() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3]));
        settle(&mut layout, &ids(&[1, 2]));
        let back = layout.node_number(Uuid::from_u128(3)).unwrap();
        let mut seen = input(&ids(&[1, 2, 3]));
        seen.reports.insert(back, Report { has_handed_off: true, ..Report::default() });
        assert!(layout.try_apply_change(plan_next_layout_change(&layout, &seen).unwrap()));
        assert_eq!((layout.members[&back].left, layout.members[&back].has_data), (None, true));
    }

    #[test]
    fn a_member_is_forgotten_once_it_owns_nothing() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3, 4]));
        let gone = Uuid::from_u128(3);
        assert_eq!(plan_forget_member(&layout, Uuid::from_u128(9), true), Err(ForgetError::Unknown));
        assert_eq!(plan_forget_member(&layout, gone, false), Err(ForgetError::Member));
        // No node reports, so its slots have not moved yet.
        assert!(layout.try_apply_change(plan_next_layout_change(&layout, &input(&ids(&[1, 2, 4]))).unwrap()));
        assert_eq!(plan_forget_member(&layout, gone, false), Err(ForgetError::Owner(768)));
        settle(&mut layout, &ids(&[1, 2, 4]));
        let change = plan_forget_member(&layout, gone, false).unwrap().unwrap();
        assert!(layout.try_apply_change(change));
        assert_eq!(plan_forget_member(&layout, gone, false), Ok(None));
        assert!(!layout.member(gone).unwrap().has_lost_slots, "its slots have moved");
    }

    #[test]
    fn slots_continue_without_owners_that_are_lost() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3, 4, 5, 6]));
        let before = layout.clone();
        let wanted = ids(&[1, 2, 3]);
        assert!(layout.try_apply_change(plan_next_layout_change(&layout, &input(&wanted)).unwrap()));
        for lost in [4, 5, 6] {
            assert!(
                layout.try_apply_change(plan_forget_member(&layout, Uuid::from_u128(lost), true).unwrap().unwrap())
            );
        }
        let is_left = |node: &NodeNumber| wanted.contains_key(&layout.members[node].id);
        for (before, after) in before.slots.iter().zip(&layout.slots) {
            let survivors: Vec<NodeNumber> = before.owners.iter().copied().filter(is_left).collect();
            assert!(survivors.is_empty() || after.owners == survivors, "{before:?} to {after:?}");
            assert!(after.tolerated_failures(|node| is_left(&node)).is_some(), "{after:?}");
            assert!(after == before || after.epoch > before.epoch);
        }
        settle(&mut layout, &wanted);
        assert!(layout.slots.iter().all(|slot| slot.owners.len() == 3));
    }

    #[test]
    fn a_recovered_cluster_goes_on_with_the_survivor() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3]));
        let survivor = layout.node_number(Uuid::from_u128(2));
        let seen =
            PlannerInput { cluster: Uuid::from_u128(9), leader: Uuid::from_u128(4), survivor, ..input(&ids(&[4])) };
        assert!(layout.try_apply_change(plan_next_layout_change(&layout, &seen).unwrap()));
        assert_eq!(layout.node_number(seen.leader), survivor);
        assert!(layout.slots.iter().all(|slot| slot.owners == survivor.into_iter().collect::<Vec<_>>()));
        assert_eq!(plan_next_layout_change(&layout, &seen), None);
    }

    /// Returns a ring of the nodes 1 to 3 after a recovery from node 4, which was a read replica.
    fn recovered_from_a_replica(is_isolated: bool) -> (Layout, PlannerInput) {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3]));
        let seen = PlannerInput { cluster: Uuid::max(), leader: Uuid::from_u128(4), is_isolated, ..input(&ids(&[4])) };
        step(&mut layout, &seen);
        (layout, seen)
    }

    fn count_served_slots(layout: &Layout, up: &[u128]) -> usize {
        let is_up = |node| set(up).contains(&layout.members[&node].id);
        layout.slots.iter().filter(|slot| slot.tolerated_failures(is_up).is_some()).count()
    }

    #[test]
    fn slots_that_the_survivor_lacks_wait_for_a_quorum_of_their_disks() {
        let (mut layout, mut seen) = recovered_from_a_replica(false);
        seen.down_nodes = set(&[1, 2, 3]);
        seen.now += 2 * FORGET_AFTER;
        assert_eq!(plan_next_layout_change(&layout, &seen), None, "no timeout gives the disks up");
        let awaited = layout.awaited_disks();
        assert_eq!((awaited.len(), count_served_slots(&layout, &[4])), (3, 0));
        for (number, (successor, served)) in awaited.into_iter().zip([(5, 0), (6, FIRST_SLOTS)]) {
            assert!(layout.try_apply_change(plan_succession(&layout, number, Uuid::from_u128(successor)).unwrap()));
            assert_eq!(count_served_slots(&layout, &[4, 5, 6]), served);
        }
        assert_eq!(layout.awaited_disks().len(), 1);
    }

    #[test]
    fn slots_that_the_survivor_lacks_are_served_once_their_disks_are_given_up() {
        let (mut layout, _) = recovered_from_a_replica(false);
        for (lost, served) in [(1, 0), (2, 0), (3, FIRST_SLOTS)] {
            let change = plan_forget_member(&layout, Uuid::from_u128(lost), true).unwrap().unwrap();
            assert!(layout.try_apply_change(change));
            assert_eq!(count_served_slots(&layout, &[4]), served);
        }
        assert!(layout.awaited_disks().is_empty());
    }

    #[test]
    fn an_isolated_copy_serves_all_slots() {
        let (layout, _) = recovered_from_a_replica(true);
        assert_eq!(count_served_slots(&layout, &[4]), FIRST_SLOTS);
        assert!(layout.awaited_disks().is_empty());
    }

    #[test]
    fn a_survivor_gets_no_slot_that_it_was_still_copying() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3]));
        assert!(step(&mut layout, &input(&ids(&[1, 2, 3, 4]))) > 0);
        let (survivor, leader) = (layout.node_number(Uuid::from_u128(4)), Uuid::from_u128(5));
        let seen = PlannerInput { cluster: Uuid::max(), leader, survivor, ..input(&ids(&[5])) };
        assert_eq!(step(&mut layout, &seen), 0);
        assert_eq!(count_served_slots(&layout, &[5]), 0);
    }

    #[test]
    fn after_a_recovery_a_member_may_have_the_last_copy_until_it_has_returned() {
        let with_last_copy = |layout: &Layout| layout.members.values().filter(|member| member.has_lost_slots).count();
        for (nodes, expected) in [(&[1, 2, 3][..], 0), (&[1, 2, 3, 4, 5], 4)] {
            let mut layout = Layout::default();
            settle(&mut layout, &ids(nodes));
            let leader = Uuid::from_u128(1);
            let survivor = layout.node_number(leader);
            let mut seen = PlannerInput { cluster: Uuid::max(), leader, survivor, ..input(&ids(&[1])) };
            step(&mut layout, &seen);
            assert_eq!(with_last_copy(&layout), expected);
            let number = layout.node_number(Uuid::from_u128(2)).unwrap();
            assert!(layout.try_apply_change(plan_succession(&layout, number, Uuid::from_u128(6)).unwrap()));
            seen.wanted = ids(&[1, 6]);
            step(&mut layout, &seen);
            assert!(layout.try_apply_change(plan_forget_member(&layout, Uuid::from_u128(3), true).unwrap().unwrap()));
            assert_eq!(with_last_copy(&layout), expected.saturating_sub(1));
        }
    }

    #[test]
    fn a_successor_keeps_the_slots_of_a_member_unless_it_was_forgotten() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3]));
        let (number, new) = (layout.node_number(Uuid::from_u128(3)).unwrap(), Uuid::from_u128(4));
        assert!(layout.try_apply_change(plan_succession(&layout, number, new).unwrap()));
        assert_eq!(settle(&mut layout, &ids(&[1, 2, 4])), 0);
        assert!(layout.try_apply_change(plan_forget_member(&layout, new, true).unwrap().unwrap()));
        assert_eq!(plan_succession(&layout, number, Uuid::from_u128(5)), None);
    }

    #[test]
    fn a_forgotten_survivor_gets_a_new_number() {
        let mut layout = Layout::default();
        let leader = Uuid::from_u128(2);
        settle(&mut layout, &ids(&[1, 2, 3]));
        settle(&mut layout, &ids(&[1, 3]));
        assert!(layout.try_apply_change(plan_forget_member(&layout, leader, false).unwrap().unwrap()));
        let seen =
            PlannerInput { cluster: Uuid::max(), leader, survivor: layout.node_number(leader), ..input(&ids(&[2])) };
        assert!(layout.try_apply_change(plan_next_layout_change(&layout, &seen).unwrap()));
        assert!(layout.may_have_data(leader));
    }
}
