//! The next change of the layout. Only the leader of the log keyspace computes it.
//!
//! ```text
//! nodes that replicate the log ──> members ──> target owners ──> moves, a few at a time
//! reports of the nodes ──> moves whose step is done ──> the next step
//! ```
//!
//! All of this is a suggestion until the log keyspace has committed it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::layout::{FIRST_SLOTS, Layout, LayoutChange, Member, Move, NO_DATA, NodeNumber, Slot, Step};
use crate::quorum::majority;
use crate::record::timestamp;

/// A node that receives this many slots at once gets no further slot. So each slot has two sets of owners for a short time
/// only.
const MOVES_PER_NODE: usize = 128;

/// The leader splits all slots when the average node would own fewer than this.
const MIN_REPLICAS: usize = 16;

const MINUTE: u64 = timestamp(60_000);

/// 30 days: a member that has been away for longer is forgotten, and tombstones are removed without it. If it returns, it
/// may still have values that others have deleted, so it sets its data aside.
const FORGOTTEN: u64 = 30 * 24 * 60 * MINUTE;

/// The report of a node to the leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The version of the layout that it uses.
    pub version: u64,
    /// The slots that it has copied, with the epoch in which the copy began.
    pub filled: BTreeSet<(usize, u64)>,
    /// See [`Member::settled`].
    pub settled: u64,
    /// The timestamp of its oldest tombstone.
    pub oldest_tombstone: Option<u64>,
    /// The member whose data it has taken over, and given to the owners.
    pub succeeds: Option<NodeNumber>,
    /// Its clock, as a timestamp.
    pub now: u64,
}

/// The nodes that should be members, with their zones.
pub type Wanted = BTreeMap<Uuid, String>;

/// The cluster, as its leader sees it.
#[derive(Debug, Clone, Default)]
pub struct Outlook {
    /// The id of the cluster.
    pub cluster: Uuid,
    /// The leader.
    pub leader: Uuid,
    /// The leader's number in its own data. After a recovery, only this node has data.
    pub survivor: Option<NodeNumber>,
    /// How many nodes should own a slot.
    pub copies: usize,
    /// The nodes that should be members.
    pub wanted: Wanted,
    /// The nodes that are down. No slot moves to them.
    pub absent: BTreeSet<Uuid>,
    /// The names of the wanted nodes.
    pub names: BTreeMap<Uuid, String>,
    /// The reports of the members, as far as they have answered.
    pub reports: BTreeMap<NodeNumber, Report>,
    /// The leader's clock, as a timestamp.
    pub now: u64,
}

impl Outlook {
    fn name(&self, id: Uuid) -> String {
        self.names.get(&id).cloned().unwrap_or_default()
    }

    fn clocks(&self) -> impl Iterator<Item = u64> {
        self.reports.values().map(|report| report.now).chain([self.now])
    }

    /// Whether a member left long ago, by all clocks. A wrong clock can only delay this.
    fn is_away_for_long(&self, left: u64) -> bool {
        self.clocks().all(|now| now > left.saturating_add(FORGOTTEN))
    }
}

/// The next change, or `None` if nothing has to change now.
pub fn next_change(layout: &Layout, outlook: &Outlook) -> Option<LayoutChange> {
    if layout.version > 0 && layout.cluster != outlook.cluster {
        return Some(recovered(layout, outlook));
    }
    let copies = outlook.copies;
    let members = changed_members(layout, outlook);
    let mut change = LayoutChange { cluster: outlook.cluster, copies, members, ..layout.change() };
    let mut planned = layout.clone();
    if layout.slots.is_empty() {
        // A node that is still joining knows no members, and must not create a ring without owners.
        if outlook.wanted.is_empty() {
            return None;
        }
        change.slot_count = FIRST_SLOTS;
    }
    planned.apply(change.clone());
    let members = planned.candidates().len();
    // Reports name slots by their numbers, which a split changes.
    let is_at_rest = layout.slots.iter().all(|slot| slot.next.is_none());
    while is_at_rest && change.slot_count * copies < members * MIN_REPLICAS {
        change.slot_count *= 2;
    }
    if change.slot_count != planned.slots.len() {
        planned = layout.clone();
        planned.apply(change.clone());
    }
    change.slots = match layout.slots.is_empty() {
        true => first_owners(&planned),
        false => changed_slots(&planned, outlook),
    };
    let differs = change != layout.change();
    differs.then_some(change)
}

/// After a recovery from one disk, that node owns everything. Other nodes may return with their data and hand it off.
fn recovered(layout: &Layout, outlook: &Outlook) -> LayoutChange {
    // A forgotten member sets its data aside at each start, so it must not own anything again.
    let survivor = outlook.survivor.filter(|number| layout.members.get(number).is_some_and(Member::may_have_data));
    let survivor = survivor.unwrap_or_else(|| unused(layout));
    let others = layout.members.iter().filter(|(number, _)| **number != survivor);
    let left = |member: &Member| Some(member.left.unwrap_or(outlook.now));
    let mut members: Vec<(NodeNumber, Member)> =
        others.map(|(number, member)| (*number, Member { left: left(member), ..member.clone() })).collect();
    let settled = layout.members.get(&survivor).map_or(layout.horizon, |member| member.settled);
    let id = outlook.leader;
    let name = outlook.name(outlook.leader);
    members.push((survivor, Member { id, name, zone: String::new(), left: None, settled }));
    let slot = Slot { epoch: layout.version + 1, owners: vec![survivor], next: None };
    let slots = (0..layout.slots.len()).map(|at| (at, slot.clone())).collect();
    LayoutChange { cluster: outlook.cluster, members, slots, ..layout.change() }
}

fn unused(layout: &Layout) -> NodeNumber {
    NodeNumber(layout.members.last_key_value().map_or(0, |(last, _)| last.0 + 1))
}

fn changed_members(layout: &Layout, outlook: &Outlook) -> Vec<(NodeNumber, Member)> {
    // A node that has left, or was forgotten, returns as a new member.
    let is_present =
        |number: &NodeNumber, member: &Member| layout.number(member.id) == Some(*number) && member.is_present();
    let settled = settled(layout, outlook);
    let mut changed = Vec::new();
    let mut new = outlook.wanted.clone();
    for (number, member) in &layout.members {
        let zone = outlook.wanted.get(&member.id).filter(|_| is_present(number, member));
        if zone.is_some() {
            new.remove(&member.id);
        }
        // A node that returns may have handed off everything, and reports that. From now on it counts again.
        let reported = settled.get(number).copied().filter(|now| zone.is_none() || *now != NO_DATA);
        let settled = reported.unwrap_or(member.settled);
        let zone_now = zone.unwrap_or(&member.zone).clone();
        let left = if zone.is_some() { None } else { member.left.or(outlook.clocks().max()) };
        let name = outlook.names.get(&member.id).unwrap_or(&member.name).clone();
        let now = Member { id: member.id, name, zone: zone_now, left, settled };
        if now != *member {
            changed.push((*number, now));
        }
    }
    let settled = layout.horizon;
    let numbers = (unused(layout).0..).map(NodeNumber);
    let member = |(id, zone)| Member { id, name: outlook.name(id), zone, left: None, settled };
    changed.extend(numbers.zip(new.into_iter().map(member)));
    changed
}

/// The new values of [`Member::settled`]. Most of them matter only if a node can then remove tombstones.
fn settled(layout: &Layout, outlook: &Outlook) -> BTreeMap<NodeNumber, u64> {
    let succeeded: BTreeSet<NodeNumber> = outlook.reports.values().filter_map(|report| report.succeeds).collect();
    let mut settled = BTreeMap::new();
    for (number, member) in &layout.members {
        let reported = outlook.reports.get(number).map_or(0, |report| report.settled);
        let is_forgotten = member.left.is_some_and(|left| {
            succeeded.contains(number)
                || outlook.is_away_for_long(left) && !layout.slots.iter().any(|slot| slot.owners.contains(number))
        });
        let now = if is_forgotten { NO_DATA } else { member.settled.max(reported) };
        settled.insert(*number, now);
    }
    let horizon = settled.values().copied().filter(|settled| *settled != NO_DATA).min().unwrap_or_default();
    let tombstones = outlook.reports.values().filter_map(|report| report.oldest_tombstone);
    let removes = tombstones.min().is_some_and(|oldest| oldest < horizon);
    if !removes || horizon < layout.horizon + MINUTE {
        settled
            .retain(|number, now| *now == NO_DATA && layout.members.get(number).is_some_and(|was| was.settled != *now));
    }
    settled
}

/// Why the cluster cannot go on without the data of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needed {
    /// There is no such member.
    Unknown,
    /// The node is part of the cluster.
    Member,
    /// The node has left or was removed, but still owns this many slots.
    Owner(usize),
}

/// Forgets the data of a member that is gone for good, so that the horizon advances without it. If the node returns, it
/// sets its data aside. `None`: nothing has to change.
///
/// With `force`, the member loses its slots without a move, and their other owners continue alone. A write is lost once
/// all owners that had it are forgotten.
///
/// # Errors
/// When the data may still be needed.
pub fn forget(layout: &Layout, id: Uuid, force: bool) -> Result<Option<LayoutChange>, Needed> {
    let number = layout.number(id).ok_or(Needed::Unknown)?;
    let member = layout.members.get(&number).ok_or(Needed::Unknown)?;
    let held = || layout.slots.iter().enumerate().filter(|(_, slot)| slot.is_held_by(number));
    match (member.left, held().count()) {
        (None, _) if !force => Err(Needed::Member),
        (Some(_), slots @ 1..) if !force => Err(Needed::Owner(slots)),
        (Some(_), 0) if !member.may_have_data() => Ok(None),
        (left, _) => {
            let change = layout.change();
            let forgotten = Member { settled: NO_DATA, left: left.or(Some(layout.horizon)), ..member.clone() };
            let mut rest = layout.clone();
            rest.members.insert(number, forgotten.clone());
            let target = rest.target();
            let slots = held().map(|(at, slot)| (at, without(slot, number, &target[at], change.version))).collect();
            Ok(Some(LayoutChange { members: vec![(number, forgotten)], slots, ..change }))
        }
    }
}

/// A slot after the loss of a node. If that was its last holder, the target owners start it empty.
fn without(slot: &Slot, lost: NodeNumber, target: &[NodeNumber], epoch: u64) -> Slot {
    let others = |nodes: &[NodeNumber]| Vec::from_iter(nodes.iter().copied().filter(|node| *node != lost));
    let next = slot.next.as_ref().map(|next| Move { owners: others(&next.owners), step: next.step });
    match (others(&slot.owners), next.filter(|next| !next.owners.is_empty())) {
        (owners, next) if !owners.is_empty() => Slot { epoch, owners, next },
        (_, Some(next)) => Slot { epoch, owners: next.owners, next: None },
        (_, None) => Slot { epoch, owners: target.to_vec(), next: None },
    }
}

/// There is no data yet, so the owners serve at once.
fn first_owners(layout: &Layout) -> Vec<(usize, Slot)> {
    let slot = |owners| Slot { epoch: layout.version, owners, next: None };
    layout.target().into_iter().map(slot).enumerate().collect()
}

fn changed_slots(layout: &Layout, outlook: &Outlook) -> Vec<(usize, Slot)> {
    let is_up = |node| layout.id(node).is_some_and(|id| !outlook.absent.contains(&id));
    let has_left = |node: &NodeNumber| layout.members.get(node).is_none_or(|member| member.left.is_some());
    let can_fill = |slot: &Slot| slot.can_move(is_up) && slot.newcomers().all(is_up);
    let mut busy: BTreeMap<NodeNumber, usize> = BTreeMap::new();
    for node in layout.slots.iter().flat_map(Slot::newcomers) {
        *busy.entry(node).or_default() += 1;
    }
    let mut slots: Vec<_> = layout.slots.iter().zip(layout.target()).enumerate().collect();
    // The slots that tolerate no failure move first.
    slots.sort_by_key(|(_, (slot, _))| slot.spare(is_up));
    let mut changed = Vec::new();
    for (at, (slot, wanted)) in slots {
        let towards_target = filling(slot, wanted).filter(can_fill);
        let next = match &slot.next {
            None => towards_target.and_then(|filling| begun(filling, &mut busy)),
            // The move gets another target, or is called off. The old owners go on serving.
            Some(Move { owners, step: Step::Fill }) if owners.iter().any(has_left) || !can_fill(slot) => {
                towards_target.or_else(|| Some(Slot { next: None, ..slot.clone() }))
            }
            Some(next) => continued(slot, at, next, &outlook.reports),
        };
        if let Some(next) = next {
            changed.push((at, Slot { epoch: layout.version, ..next }));
        }
    }
    changed
}

/// The slot at the first step of a move to these owners. `None`: it should stay where it is.
fn filling(slot: &Slot, wanted: Vec<NodeNumber>) -> Option<Slot> {
    let is_same = slot.owners.len() == wanted.len() && wanted.iter().all(|node| slot.owners.contains(node));
    let moves = !is_same && !wanted.is_empty();
    moves.then(|| Slot { next: Some(Move { owners: wanted, step: Step::Fill }), ..slot.clone() })
}

/// Begins a move, unless a new owner is busy.
fn begun(filling: Slot, busy: &mut BTreeMap<NodeNumber, usize>) -> Option<Slot> {
    if filling.newcomers().any(|node| busy.get(&node).is_some_and(|moves| *moves >= MOVES_PER_NODE)) {
        return None;
    }
    for node in filling.newcomers() {
        *busy.entry(node).or_default() += 1;
    }
    Some(filling)
}

/// Continues a move whose present step is done.
fn continued(slot: &Slot, at: usize, next: &Move, reports: &BTreeMap<NodeNumber, Report>) -> Option<Slot> {
    match next.step {
        Step::Fill => {
            let is_filled =
                |node: NodeNumber| reports.get(&node).is_some_and(|report| report.filled.contains(&(at, slot.epoch)));
            let switched = Move { step: Step::Switch, ..next.clone() };
            slot.newcomers().all(is_filled).then(|| Slot { next: Some(switched), ..slot.clone() })
        }
        Step::Switch => {
            // The old owners that have not seen the switch must not be able to form a majority.
            let knows = |node: &&NodeNumber| reports.get(node).is_some_and(|report| report.version >= slot.epoch);
            let needed = slot.owners.len() - majority(slot.owners.len()) + 1;
            let is_done = slot.owners.iter().filter(knows).count() >= needed;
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

    fn outlook(wanted: &Wanted) -> Outlook {
        Outlook { copies: 3, wanted: wanted.clone(), ..Outlook::default() }
    }

    fn ids(ids: &[u128]) -> Wanted {
        ids.iter().map(|id| (Uuid::from_u128(*id), String::new())).collect()
    }

    /// Commits changes until there is none left. Every node reports honestly.
    fn settle(layout: &mut Layout, wanted: &Wanted) -> usize {
        for round in 0..500 {
            let slots = layout.slots.iter().enumerate();
            let filled: BTreeSet<(usize, u64)> = slots.map(|(at, slot)| (at, slot.epoch)).collect();
            let report = Report { version: layout.version, filled, ..Report::default() };
            let reports = layout.members.keys().map(|node| (*node, report.clone())).collect();
            let Some(change) = next_change(layout, &Outlook { reports, ..outlook(wanted) }) else { return round };
            let before = layout.clone();
            assert!(layout.apply(change.clone()));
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
        fn the_ring_follows_its_members(steps in prop::collection::vec(prop::collection::btree_set(0..12u128, 1..12), 1..5)) {
            let mut layout = Layout::default();
            for step in steps {
                let wanted: Wanted = step.iter().map(|id| (Uuid::from_u128(*id), String::new())).collect();
                settle(&mut layout, &wanted);
                let members: BTreeSet<NodeNumber> = layout.candidates().iter().map(|member| member.node).collect();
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
        assert_eq!(next_change(&Layout::default(), &outlook(&ids(&[]))), None);
    }

    #[test]
    fn slots_are_not_split_while_some_move() {
        let mut layout = Layout::default();
        let many = outlook(&ids(&Vec::from_iter(1..=200)));
        settle(&mut layout, &ids(&[1, 2, 3]));
        assert_eq!(next_change(&layout, &many).unwrap().slot_count, 2 * FIRST_SLOTS);
        assert!(layout.apply(next_change(&layout, &outlook(&ids(&[1, 2, 3, 4]))).unwrap()));
        assert_eq!(next_change(&layout, &many).unwrap().slot_count, FIRST_SLOTS);
    }

    #[test]
    fn a_target_that_is_gone_is_replaced_before_the_switch() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3]));
        // No node reports, so the moves to node 4 stay at their first step.
        let mut wanted = VecDeque::from([ids(&[1, 2, 3, 4]), ids(&[1, 2, 3, 5])]);
        while let Some(now) = wanted.pop_front() {
            for _ in 0..3 {
                if let Some(change) = next_change(&layout, &outlook(&now)) {
                    assert!(layout.apply(change));
                }
            }
        }
        let gone = layout.number(Uuid::from_u128(4)).unwrap();
        assert!(layout.slots.iter().all(|slot| !slot.is_held_by(gone)));
        settle(&mut layout, &ids(&[1, 2, 3, 5]));
    }

    #[test]
    fn no_slot_moves_to_an_absent_node() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3]));
        let mut seen = outlook(&ids(&[1, 2, 3, 4]));
        assert!(layout.apply(next_change(&layout, &seen).unwrap()));
        seen.absent.insert(Uuid::from_u128(4));
        assert!(layout.apply(next_change(&layout, &seen).unwrap()));
        assert!(layout.slots.iter().all(|slot| slot.next.is_none()));
        assert_eq!(next_change(&layout, &seen), None);
    }

    #[test]
    fn the_slots_of_an_absent_node_move_first() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3, 4, 5, 6]));
        let down = Uuid::from_u128(6);
        let seen = Outlook { absent: [down].into(), ..outlook(&ids(&[1, 2, 3, 4, 5, 7, 8])) };
        let moves = next_change(&layout, &seen).unwrap().slots;
        assert!(moves.iter().all(|(_, slot)| slot.is_held_by(layout.number(down).unwrap())));
    }

    #[test]
    fn the_horizon_waits_for_every_member_that_may_have_data() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3]));
        let mut seen = outlook(&ids(&[1, 2, 3]));
        seen.now = 10 * MINUTE;
        let report =
            |settled, oldest_tombstone| Report { version: u64::MAX, settled, oldest_tombstone, ..Report::default() };
        let numbers: Vec<NodeNumber> = layout.members.keys().copied().collect();
        seen.reports = numbers.iter().map(|node| (*node, report(5 * MINUTE, None))).collect();
        assert_eq!(next_change(&layout, &seen), None, "there is nothing to remove");
        seen.reports.insert(numbers[0], report(6 * MINUTE, Some(4 * MINUTE)));
        let away = seen.reports.remove(&numbers[2]).unwrap();
        assert_eq!(next_change(&layout, &seen), None, "one has not answered");
        seen.reports.insert(numbers[2], away);
        assert!(layout.apply(next_change(&layout, &seen).unwrap()));
        assert_eq!(layout.horizon, 5 * MINUTE);
        assert_eq!(next_change(&layout, &seen), None);

        // A member that is gone may return with its data, until it is forgotten.
        seen.reports = numbers[..2].iter().map(|node| (*node, report(9 * MINUTE, Some(8 * MINUTE)))).collect();
        seen.wanted = ids(&[1, 2]);
        let mut without = layout.clone();
        while let Some(change) = next_change(&without, &seen) {
            assert!(without.apply(change));
            assert_eq!(without.horizon, 5 * MINUTE);
        }
        seen.now += FORGOTTEN + 1;
        assert_eq!(next_change(&without, &seen), None, "only the clock of the leader says so");
        seen.reports.values_mut().for_each(|report| report.now = seen.now);
        assert!(without.apply(next_change(&without, &seen).unwrap()));
        assert_eq!((without.horizon, without.members[&numbers[2]].settled), (9 * MINUTE, NO_DATA));
        seen.wanted = ids(&[1, 2, 3]);
        assert!(without.apply(next_change(&without, &seen).unwrap()));
        let again = without.number(Uuid::from_u128(3)).unwrap();
        assert!(again != numbers[2] && without.members[&again].settled == 9 * MINUTE);
    }

    #[test]
    fn a_member_that_returns_without_data_counts_again() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3]));
        settle(&mut layout, &ids(&[1, 2]));
        let back = layout.number(Uuid::from_u128(3)).unwrap();
        let mut seen = outlook(&ids(&[1, 2, 3]));
        seen.reports.insert(back, Report { settled: NO_DATA, ..Report::default() });
        assert!(layout.apply(next_change(&layout, &seen).unwrap()));
        assert_eq!((layout.members[&back].left, layout.members[&back].settled), (None, 0));
    }

    #[test]
    fn a_member_is_forgotten_once_it_owns_nothing() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3, 4]));
        let gone = Uuid::from_u128(3);
        assert_eq!(forget(&layout, Uuid::from_u128(9), true), Err(Needed::Unknown));
        assert_eq!(forget(&layout, gone, false), Err(Needed::Member));
        // No node reports, so its slots have not moved yet.
        assert!(layout.apply(next_change(&layout, &outlook(&ids(&[1, 2, 4]))).unwrap()));
        assert_eq!(forget(&layout, gone, false), Err(Needed::Owner(768)));
        settle(&mut layout, &ids(&[1, 2, 4]));
        for member in layout.members.values_mut().filter(|member| member.id != gone) {
            member.settled = 5 * MINUTE;
        }
        assert_eq!(layout.horizon, 0);
        let change = forget(&layout, gone, false).unwrap().unwrap();
        assert!(layout.apply(change));
        assert_eq!((layout.horizon, forget(&layout, gone, false)), (5 * MINUTE, Ok(None)));
    }

    #[test]
    fn slots_continue_without_owners_that_are_lost() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3, 4, 5, 6]));
        let before = layout.clone();
        let wanted = ids(&[1, 2, 3]);
        assert!(layout.apply(next_change(&layout, &outlook(&wanted)).unwrap()));
        for lost in [4, 5, 6] {
            assert!(layout.apply(forget(&layout, Uuid::from_u128(lost), true).unwrap().unwrap()));
        }
        let is_left = |node: &NodeNumber| wanted.contains_key(&layout.members[node].id);
        for (before, after) in before.slots.iter().zip(&layout.slots) {
            let survivors: Vec<NodeNumber> = before.owners.iter().copied().filter(is_left).collect();
            assert!(survivors.is_empty() || after.owners == survivors, "{before:?} to {after:?}");
            assert!(after.spare(|node| is_left(&node)).is_some(), "{after:?}");
            assert!(after == before || after.epoch > before.epoch);
        }
        settle(&mut layout, &wanted);
        assert!(layout.slots.iter().all(|slot| slot.owners.len() == 3));
    }

    #[test]
    fn a_recovered_cluster_goes_on_with_the_survivor() {
        let mut layout = Layout::default();
        settle(&mut layout, &ids(&[1, 2, 3]));
        let survivor = layout.number(Uuid::from_u128(2));
        let seen = Outlook { cluster: Uuid::from_u128(9), leader: Uuid::from_u128(4), survivor, ..outlook(&ids(&[4])) };
        assert!(layout.apply(next_change(&layout, &seen).unwrap()));
        assert_eq!(layout.number(seen.leader), survivor);
        assert!(layout.slots.iter().all(|slot| slot.owners == survivor.into_iter().collect::<Vec<_>>()));
        assert_eq!(next_change(&layout, &seen), None);
    }

    #[test]
    fn a_forgotten_survivor_gets_a_new_number() {
        let mut layout = Layout::default();
        let leader = Uuid::from_u128(2);
        settle(&mut layout, &ids(&[1, 2, 3]));
        settle(&mut layout, &ids(&[1, 3]));
        assert!(layout.apply(forget(&layout, leader, false).unwrap().unwrap()));
        let seen = Outlook { cluster: Uuid::max(), leader, survivor: layout.number(leader), ..outlook(&ids(&[2])) };
        assert!(layout.apply(next_change(&layout, &seen).unwrap()));
        assert!(layout.may_have_data(leader));
    }
}
