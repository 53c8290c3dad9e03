//! The layout: which nodes own each slot of the ring.
//!
//! ```text
//! key "colour" --> hash 0x3f2a... --> slot 0x0fc of 1,024 --> owners [n1, n4, n7]
//! ```
//!
//! The log keyspace commits every change of the layout, so all nodes see the same layouts in the same order. A slot
//! moves to other owners in committed steps:
//!
//! | step | reads | writes | the next step may begin when |
//! |---|---|---|---|
//! | stable | owners | owners | there are better owners |
//! | fill | owners | owners and next owners | each next owner has copied the slot from a quorum of the owners |
//! | switch | next owners | owners and next owners | the owners that have not seen the switch cannot form a quorum |
//!
//! Reads and writes need a quorum of each group of nodes listed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::Hasher;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use uuid::Uuid;

use crate::placement::{self, Candidate};
use crate::quorum::majority;

/// The number of slots in a new ring.
pub const FIRST_SLOTS: usize = 1024;

/// The number that identifies a node in the layout. Numbers are never reused for another copy of the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeNumber(pub u32);

impl fmt::Display for NodeNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The maximum number of slots: enough for 65,536 nodes.
const MAX_SLOTS: usize = 1 << 20;

/// The minimum number of hash ranges into which anti-entropy divides the keyspace when it compares replicas.
pub const MIN_RANGES: usize = 4096;

/// All slots, and the nodes that own them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Layout {
    /// The cluster that this layout was made for. After a recovery from one disk, it differs from the current cluster
    /// id.
    pub cluster: Uuid,
    /// The ring's id, which is chosen at random for the first layout and seeds the key hash.
    pub ring: Uuid,
    /// The layout's version, which each change increments. Version 0 is the initial, empty layout.
    pub version: u64,
    /// The garbage collection horizon. Every node has received all deletes older than this timestamp, so no older value
    /// of those keys can remain, and their tombstones can be removed.
    pub horizon: u64,
    /// The clusters that this one was recovered from, each with its horizon at that time.
    pub former_horizons: BTreeMap<Uuid, u64>,
    /// The replication factor: how many nodes own a slot, unless the cluster has fewer nodes.
    pub copies: usize,
    /// Every node that has ever been a member.
    pub members: BTreeMap<NodeNumber, Member>,
    /// The slots. Their number is zero or a power of two, and a prefix of a key's hash selects its slot.
    pub slots: Vec<Slot>,
}

/// A node of the ring.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The id by which gossip and `/kv` know the node.
    pub id: Uuid,
    /// The node's display name, which is kept even after gossip has forgotten the node.
    pub name: String,
    /// The failure domain. If it is empty, the node is a zone of its own.
    pub zone: String,
    /// The timestamp at which the node left the cluster, or `None` if it is still an active member. A node that has
    /// left keeps its slots until they have moved to other nodes.
    pub left: Option<u64>,
    /// False once the node has left and has handed off all its records, or was forgotten.
    pub has_data: bool,
    /// Whether the node was abandoned with its slots, or had slots that the survivor of a recovery lacked, and has neither
    /// returned nor handed off its records since. Its files may then hold the last copy of some keys.
    pub has_lost_slots: bool,
}

/// A partition of the keyspace.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Slot {
    /// The layout version at which this slot last changed, that is, when a move began, advanced to its next step, or
    /// ended.
    pub epoch: u64,
    /// The nodes that own the slot. During a move, these are the old owners.
    pub owners: Vec<NodeNumber>,
    /// The move to other owners that is in progress, if any.
    pub next: Option<Move>,
}

/// A slot on its way to other owners.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// All owners after the move. Some may own the slot already.
    pub owners: Vec<NodeNumber>,
    /// The current step.
    pub step: Step,
}

/// The step of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// The new owners are copying the slot's data, while the old owners still serve reads.
    Fill,
    /// The new owners have the slot's data and serve reads. Writes still go to both the old and the new owners.
    Switch,
}

/// How old a node's ring files can be. They have received every delete before `timestamp` that `cluster` has accepted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Horizon {
    /// The cluster in which the files have recorded this horizon.
    pub cluster: Uuid,
    /// A tombstone horizon that this cluster has committed or proposed.
    pub timestamp: u64,
}

/// One of several equal ranges of hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashRange {
    /// The index of this range, counted from 0.
    pub number: usize,
    /// The total number of ranges: a power of two, or zero.
    pub count: usize,
}

impl HashRange {
    /// The range that contains a hash. The leading bits of the hash are the range's number.
    pub fn containing(hash: u64, count: usize) -> Self {
        Self { number: ((u128::from(hash) * count as u128) >> 64) as usize, count }
    }

    /// Returns the inclusive start and exclusive end of the range. The last range has no end.
    pub fn bounds(self) -> (u64, Option<u64>) {
        let first = |number: usize| u64::try_from(((number as u128) << 64) / self.count.max(1) as u128).ok();
        (first(self.number).unwrap_or(u64::MAX), first(self.number.saturating_add(1)))
    }
}

/// The difference between two layouts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LayoutChange {
    /// The id of the cluster that the change belongs to.
    pub cluster: Uuid,
    /// The id of the ring. The first change sets it, and later changes repeat it.
    pub ring: Uuid,
    /// The layout version after the change. The change can only be applied to a layout with the preceding version.
    pub version: u64,
    /// The new tombstone horizon. A value below the current one has no effect.
    pub horizon: u64,
    /// How many nodes own a slot.
    pub copies: usize,
    /// The number of slots. If there are more than before, each slot is split.
    pub slot_count: usize,
    /// New or changed members.
    pub members: Vec<(NodeNumber, Member)>,
    /// The changed slots, each with its index. If this change also splits the slots, the indexes are those after the
    /// split.
    pub slots: Vec<(usize, Slot)>,
}

impl Layout {
    /// Applies a change. Returns false, and changes nothing, if the change is for another version, or is invalid.
    pub fn try_apply_change(&mut self, change: LayoutChange) -> bool {
        let count = change.slot_count;
        if change.version != self.version + 1 || !(count == 0 || count.is_power_of_two()) || count > MAX_SLOTS {
            return false;
        }
        if self.version > 0 && self.cluster != change.cluster {
            self.former_horizons.insert(self.cluster, self.horizon);
        }
        self.version = change.version;
        self.cluster = change.cluster;
        self.ring = change.ring;
        self.copies = change.copies;
        self.members.extend(change.members);
        self.horizon = self.horizon.max(change.horizon);
        if self.slots.is_empty() {
            self.slots.resize(change.slot_count, Slot::default());
        }
        while self.slots.len() < change.slot_count {
            self.slots = self.slots.iter().flat_map(|slot| [slot.clone(), slot.clone()]).collect();
        }
        for (at, slot) in change.slots {
            if let Some(changed) = self.slots.get_mut(at) {
                *changed = slot;
            }
        }
        true
    }

    /// Returns an empty change to the next version, for the caller to fill in.
    pub fn empty_change(&self) -> LayoutChange {
        let ring = self.ring;
        let version = self.version + 1;
        let copies = self.copies;
        let slot_count = self.slots.len();
        LayoutChange { cluster: self.cluster, ring, version, copies, slot_count, ..LayoutChange::default() }
    }

    /// Returns the timestamp before which files that have recorded `horizon` have received all deletes of this layout's
    /// history. If that is before [`Self::horizon`], they may hold values whose tombstones are gone.
    pub fn deletes_seen_until(&self, horizon: Horizon) -> u64 {
        if horizon.cluster == self.cluster {
            return horizon.timestamp;
        }
        // A cluster that kept running after it was replaced has seen none of its successor's deletes.
        self.former_horizons.get(&horizon.cluster).map_or(0, |at_recovery| horizon.timestamp.min(*at_recovery))
    }

    /// Hashes a key. The hash is seeded with the ring's random id, so no fixed set of keys can overload one slot in
    /// every ring.
    pub fn hash_key(&self, key: &[u8]) -> u64 {
        hash_key(self.ring, key)
    }

    /// The number of the slot that holds keys with this hash. The layout must have slots.
    pub fn slot_index_for_hash(&self, hash: u64) -> usize {
        HashRange::containing(hash, self.slots.len()).number
    }

    /// The slot that holds keys with this hash, or `None` if there are no slots yet.
    pub fn slot_for_hash(&self, hash: u64) -> Option<&Slot> {
        self.slots.get(self.slot_index_for_hash(hash))
    }

    /// Whether the slot that contains `hash` is currently in `epoch`.
    pub fn is_slot_in_epoch(&self, hash: u64, epoch: u64) -> bool {
        self.slot_for_hash(hash).is_some_and(|slot| slot.epoch == epoch)
    }

    /// Returns the inclusive start and exclusive end of a slot's hashes. The last slot has no end.
    pub fn slot_hash_bounds(&self, slot: usize) -> (u64, Option<u64>) {
        HashRange { number: slot, count: self.slots.len() }.bounds()
    }

    /// Returns the anti-entropy hash range with this `number`. Each slot consists of one or more such ranges.
    pub fn anti_entropy_range(&self, number: usize) -> HashRange {
        HashRange { number, count: self.slots.len().max(MIN_RANGES) }
    }

    /// Returns the anti-entropy hash ranges that make up `slot`.
    pub fn anti_entropy_ranges_of_slot(&self, slot: usize) -> impl Iterator<Item = HashRange> {
        let count = self.anti_entropy_range(0).count / self.slots.len().max(1);
        (slot * count..(slot + 1) * count).map(move |number| self.anti_entropy_range(number))
    }

    /// The number of the member with this id. If the node has lost its disk and rejoined, this is its latest number.
    pub fn node_number(&self, id: Uuid) -> Option<NodeNumber> {
        self.members.iter().rev().find(|(_, member)| member.id == id).map(|(number, _)| *number)
    }

    /// The id of the member with this number.
    pub fn node_id(&self, node: NodeNumber) -> Option<Uuid> {
        self.members.get(&node).map(|member| member.id)
    }

    /// The name of a member, or its number if there is no such member.
    pub fn node_name(&self, node: NodeNumber) -> String {
        self.members.get(&node).map_or_else(|| node.to_string(), |member| member.name.clone())
    }

    /// Returns the member with this `id`. If the node has rejoined under a new number, returns its latest entry.
    pub fn member(&self, id: Uuid) -> Option<&Member> {
        self.members.get(&self.node_number(id)?)
    }

    /// Whether a node may hold the only copy of some data.
    pub fn may_have_data(&self, id: Uuid) -> bool {
        self.member(id).is_some_and(|member| member.has_data)
    }

    /// Whether `node` is a member from before a recovery that still owns slots, because the survivor had no copy of them.
    pub fn is_disk_awaited(&self, node: NodeNumber) -> bool {
        self.members.get(&node).is_some_and(|member| member.left.is_some() && member.has_lost_slots)
            && self.slots.iter().any(|slot| slot.is_held_by(node))
    }

    /// Returns all members whose disk is [awaited](Self::is_disk_awaited).
    pub fn awaited_disks(&self) -> BTreeSet<NodeNumber> {
        self.members.keys().copied().filter(|node| self.is_disk_awaited(*node)).collect()
    }

    /// The members that should own slots.
    pub fn placement_candidates(&self) -> Vec<Candidate<'_>> {
        let members = self.members.iter().filter(|(_, member)| member.left.is_none());
        members.map(|(node, member)| Candidate { node: *node, zone: &member.zone }).collect()
    }

    /// The owners that each slot should have.
    pub fn compute_target_owners(&self) -> Vec<Vec<NodeNumber>> {
        // Treat moves in progress as complete.
        let current: Vec<&[NodeNumber]> = self.slots.iter().map(Slot::owners_after_move).collect();
        placement::assign_slot_owners(&self.placement_candidates(), self.copies, &current)
    }
}

impl Member {
    /// Whether the node should own slots, or may still have data to hand off.
    pub fn is_active_or_has_data(&self) -> bool {
        self.left.is_none() || self.has_data
    }
}

impl Slot {
    /// Returns the owners that the slot will have after its move, or the current owners if it is not moving.
    pub fn owners_after_move(&self) -> &[NodeNumber] {
        self.next.as_ref().map_or(&self.owners, |next| &next.owners)
    }

    /// The nodes that serve reads. A quorum of them has to respond.
    pub fn read_group(&self) -> &[NodeNumber] {
        match &self.next {
            Some(Move { owners, step: Step::Switch }) => owners,
            Some(Move { step: Step::Fill, .. }) | None => &self.owners,
        }
    }

    /// Returns the groups of nodes that take part in a write: the owners and, during a move, the next owners. A quorum
    /// of each group has to store the write.
    pub fn write_groups(&self) -> impl Iterator<Item = &[NodeNumber]> {
        [Some(&self.owners[..]), self.next.as_ref().map(|next| &next.owners[..])].into_iter().flatten()
    }

    /// Returns how many more failures the slot can tolerate before it loses its write quorum, or `None` if the quorum
    /// is already lost.
    pub fn tolerated_failures(&self, is_alive: impl Fn(NodeNumber) -> bool) -> Option<usize> {
        let alive = |group: &[NodeNumber]| group.iter().filter(|node| is_alive(**node)).count();
        self.write_groups().map(|group| alive(group).checked_sub(majority(group.len()))).min().flatten()
    }

    /// Whether the slot can move, which needs a live majority of its owners and of the nodes that serve its reads.
    pub fn has_live_quorum_for_move(&self, is_alive: impl Fn(NodeNumber) -> bool) -> bool {
        let has_majority =
            |group: &[NodeNumber]| group.iter().filter(|node| is_alive(**node)).count() >= majority(group.len());
        has_majority(&self.owners) && has_majority(self.read_group())
    }

    /// Returns all nodes that may hold the slot's data: its owners and, during a move, its next owners.
    pub fn data_holders(&self) -> BTreeSet<NodeNumber> {
        self.write_groups().flatten().copied().collect()
    }

    /// Whether a node is one of the [holders](Self::data_holders).
    pub fn is_held_by(&self, node: NodeNumber) -> bool {
        self.write_groups().any(|group| group.contains(&node))
    }

    /// Whether a node has a copy of the slot. A node that is still copying it has none.
    pub fn has_copy_on(&self, node: NodeNumber) -> bool {
        self.owners.contains(&node) || self.read_group().contains(&node)
    }

    /// Returns the nodes that must copy the slot's data before they may serve it.
    pub fn receiving_nodes(&self) -> impl Iterator<Item = NodeNumber> {
        let next = self.next.iter().flat_map(|next| &next.owners).copied();
        // Normally, only nodes that are new to the slot have to copy it. But if the set of owners shrinks a lot, for
        // example from three to one, all remaining owners may have missed a quorum write. They then have to copy the
        // slot too.
        let are_too_few = self.owners_after_move().len() + majority(self.owners.len()) <= self.owners.len();
        next.filter(move |node| are_too_few || !self.owners.contains(node))
    }
}

/// Hashes a key like [`Layout::hash_key`]. This is for clients, which know the id of the ring but have no layout.
pub fn hash_key(ring: Uuid, key: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new_with_key(ring.as_bytes());
    hasher.write(key);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(slots: usize) -> Layout {
        let mut layout = Layout::default();
        let slots =
            (0..slots).map(|at| (at, Slot { owners: vec![NodeNumber(at as u32)], ..Slot::default() })).collect();
        assert!(layout.try_apply_change(LayoutChange {
            version: 1,
            copies: 3,
            slot_count: 4,
            slots,
            ..LayoutChange::default()
        }));
        layout
    }

    #[test]
    fn a_split_slot_keeps_its_keys_and_owners() {
        let before = layout(4);
        let mut after = before.clone();
        assert!(after.try_apply_change(LayoutChange { slot_count: 16, ..before.empty_change() }));
        for key in 0..1000u32 {
            let hash = before.hash_key(&key.to_le_bytes());
            let old = before.slot_index_for_hash(hash);
            let new = after.slot_index_for_hash(hash);
            let (first, end) = before.slot_hash_bounds(old);
            assert!(first <= hash && end.is_none_or(|end| hash < end));
            assert_eq!(new / 4, old);
            assert_eq!(before.slots[old], after.slots[new]);
        }
    }

    #[test]
    fn each_hash_is_in_one_range_of_its_slot() {
        for slots in [1, 1 << 10, MIN_RANGES, 1 << 14] {
            let layout = Layout { slots: vec![Slot::default(); slots], ..Layout::default() };
            let ranges: Vec<(usize, HashRange)> = (0..slots)
                .flat_map(|slot| layout.anti_entropy_ranges_of_slot(slot).map(move |range| (slot, range)))
                .collect();
            assert_eq!(ranges.len(), slots.max(MIN_RANGES));
            for hash in (0..1000).map(|key: u32| layout.hash_key(&key.to_le_bytes())).chain([0, u64::MAX]) {
                let (slot, range) = ranges[HashRange::containing(hash, ranges.len()).number];
                let (first, end) = range.bounds();
                assert!(first <= hash && end.is_none_or(|end| hash < end));
                assert_eq!(slot, layout.slot_index_for_hash(hash));
            }
        }
    }

    #[test]
    fn a_moving_slot_needs_a_majority_of_both_groups() {
        let owners = |numbers: [u32; 3]| numbers.map(NodeNumber).to_vec();
        let next = Move { owners: owners([2, 3, 4]), step: Step::Fill };
        let slot = Slot { epoch: 1, owners: owners([1, 2, 3]), next: Some(next) };
        let spare = |away: &[u32]| slot.tolerated_failures(|node| !away.contains(&node.0));
        assert_eq!((spare(&[]), spare(&[4]), spare(&[1, 4])), (Some(1), Some(0), Some(0)));
        assert_eq!((spare(&[3, 4]), spare(&[1, 2])), (None, None));
    }

    #[test]
    fn the_last_of_three_owners_copies_the_slot() {
        let newcomers = |(before, after)| {
            let next = Move { owners: (0..after).map(NodeNumber).collect(), step: Step::Fill };
            Slot { epoch: 1, owners: (0..before).map(NodeNumber).collect(), next: Some(next) }.receiving_nodes().count()
        };
        assert_eq!([(3, 1), (3, 2), (2, 1), (1, 3)].map(newcomers), [1, 0, 0, 2]);
    }

    #[test]
    fn the_horizon_of_a_former_cluster_counts_up_to_the_recovery() {
        let [first, second, other] = [0, 1, 2].map(Uuid::from_u128);
        let mut layout = layout(4);
        assert!(layout.try_apply_change(LayoutChange { horizon: 5, ..layout.empty_change() }));
        assert!(layout.try_apply_change(LayoutChange { cluster: second, ..layout.empty_change() }));
        let seen = [(first, 4), (first, 9), (second, 9), (other, 9)]
            .map(|(cluster, timestamp)| layout.deletes_seen_until(Horizon { cluster, timestamp }));
        assert_eq!((layout.horizon, seen), (5, [4, 5, 9, 0]));
    }

    #[test]
    fn a_change_applies_once() {
        let mut layout = layout(4);
        let change = layout.empty_change();
        assert!(layout.try_apply_change(change.clone()));
        assert!(!layout.try_apply_change(change));
        assert_eq!(layout.version, 2);
    }
}
