//! Replica placement: decides which nodes should own each slot.
//!
//! Every node gets the same number of replicas, give or take one, and as few replicas as possible move when nodes join
//! or leave. The replicas of a slot are on different nodes, and in as many zones as possible. If these goals conflict
//! because a zone has few nodes, the nodes of that zone own more replicas than the others.
//!
//! 1. Compute each node's share.
//! 2. Keep the replicas of nodes that are still candidates.
//! 3. Take replicas from nodes above their share.
//! 4. Give each unassigned replica to the eligible node that is furthest below its share.
//! 5. If some nodes are still above their share, move their replicas to nodes that are below it.

use std::collections::{BTreeMap, BTreeSet};

use crate::layout::NodeNumber;

/// A node that may own slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate<'a> {
    /// The node's number in the layout.
    pub node: NodeNumber,
    /// The node's failure zone. If empty, the node counts as a zone of its own.
    pub zone: &'a str,
}

/// A named zone, or the implicit zone of a node that has none.
type Zone<'a> = (&'a str, Option<NodeNumber>);

/// Computes the target owners of each slot from its `current` owners. The result is deterministic.
pub fn assign_slot_owners(
    candidates: &[Candidate<'_>],
    copies: usize,
    current: &[&[NodeNumber]],
) -> Vec<Vec<NodeNumber>> {
    let mut plan = Plan::new(candidates, copies.min(candidates.len()), current);
    plan.remove_excess_replicas();
    plan.assign_missing_replicas();
    plan.even_out_replica_counts(current);
    // The first owner of a slot coordinates its writes. Order the owners by hash, so that this work is spread evenly
    // over all nodes, including new ones.
    for (slot, owners) in plan.slots.iter_mut().enumerate() {
        owners.sort_by_key(|node| hash_with_node(!(slot as u64), *node));
    }
    plan.slots
}

struct Plan<'a> {
    zones: BTreeMap<NodeNumber, Zone<'a>>,
    /// The number of owners per slot.
    copies: usize,
    /// The number of distinct zones that the replicas of each slot must cover.
    spread: usize,
    /// Whether some zone has several nodes.
    shares_zones: bool,
    slots: Vec<Vec<NodeNumber>>,
    /// For each node, how many replicas it still has to gain, or to lose if negative.
    missing: BTreeMap<NodeNumber, i64>,
}

impl<'a> Plan<'a> {
    fn new(candidates: &[Candidate<'a>], copies: usize, current: &[&[NodeNumber]]) -> Self {
        let zone = |Candidate { node, zone }: &Candidate<'a>| (*zone, zone.is_empty().then_some(*node));
        let zones: BTreeMap<_, _> = candidates.iter().map(|candidate| (candidate.node, zone(candidate))).collect();
        let count = zones.values().collect::<BTreeSet<_>>().len();
        let spread = count.min(copies);
        let shares_zones = count < zones.len();
        let slots = Vec::with_capacity(current.len());
        let mut plan = Self { zones, copies, spread, shares_zones, slots, missing: BTreeMap::new() };
        for owners in current {
            let mut kept = Vec::with_capacity(copies);
            for node in *owners {
                if plan.zones.contains_key(node) && plan.can_add_owner(&kept, *node) {
                    kept.push(*node);
                }
            }
            plan.slots.push(kept);
        }
        plan.missing = plan.target_replica_counts();
        for node in plan.slots.iter().flatten() {
            if let Some(missing) = plan.missing.get_mut(node) {
                *missing -= 1;
            }
        }
        plan
    }

    /// Whether `node` can be added to a slot's `owners` while still leaving enough positions to cover all required
    /// zones.
    fn can_add_owner(&self, owners: &[NodeNumber], node: NodeNumber) -> bool {
        if owners.len() >= self.copies || owners.contains(&node) {
            return false;
        }
        if !self.shares_zones {
            return true;
        }
        let zone = |node: &NodeNumber| self.zones.get(node).copied();
        let all = owners.iter().chain([&node]).enumerate();
        let zones = all.filter(|(at, node)| owners[..*at].iter().all(|earlier| zone(earlier) != zone(node))).count();
        // After adding `node`, the unfilled owner positions must suffice to cover the zones that are still missing.
        zones + self.copies > self.spread + owners.len()
    }

    /// Returns how many replicas each node should own.
    fn target_replica_counts(&self) -> BTreeMap<NodeNumber, i64> {
        let slots = self.slots.len();
        let mut held: BTreeMap<NodeNumber, usize> = self.zones.keys().map(|node| (*node, 0)).collect();
        for node in self.slots.iter().flatten() {
            *held.entry(*node).or_default() += 1;
        }
        let mut zones: BTreeMap<Zone<'a>, Vec<NodeNumber>> = BTreeMap::new();
        for (node, zone) in &self.zones {
            zones.entry(*zone).or_default().push(*node);
        }
        // Compute the maximum number of one slot's replicas in a single zone. Each of the other required zones needs
        // one replica, and this zone may have all the rest.
        let most = self.copies - self.spread + usize::from(self.spread > 0);
        let few_zones = zones.len() == self.spread;
        let parts: Vec<WeightedPart> = zones
            .values()
            .map(|nodes| WeightedPart {
                weight: nodes.len(),
                least: if few_zones { slots } else { 0 },
                most: slots * most.min(nodes.len()),
                held: nodes.iter().map(|node| held[node]).sum(),
            })
            .collect();
        let totals = divide_by_weight(slots * self.copies, &parts);
        let mut shares = BTreeMap::new();
        for (nodes, total) in zones.values().zip(totals) {
            let part = |node: &NodeNumber| WeightedPart { weight: 1, least: 0, most: slots, held: held[node] };
            let parts: Vec<WeightedPart> = nodes.iter().map(part).collect();
            shares.extend(
                nodes.iter().copied().zip(divide_by_weight(total, &parts).into_iter().map(|share| share as i64)),
            );
        }
        shares
    }

    /// Removes replicas from nodes that have more than their share. The replicas are preferably taken from slots that
    /// have not lost another replica. A slot is also avoided if one of its owners is below its share, because that
    /// owner cannot take a second replica of the same slot.
    fn remove_excess_replicas(&mut self) {
        let mut held: BTreeMap<NodeNumber, Vec<usize>> = BTreeMap::new();
        for (slot, owners) in self.slots.iter().enumerate() {
            for node in owners.iter().filter(|node| self.missing.get(node).is_some_and(|missing| *missing < 0)) {
                held.entry(*node).or_default().push(slot);
            }
        }
        for (node, mut slots) in held {
            let full = |slot: usize| self.slots[slot].iter().filter(|owner| self.missing[owner] <= 0).count();
            slots.sort_by_cached_key(|slot| (self.copies - full(*slot), hash_with_node(*slot as u64, node)));
            let missing = self.missing.entry(node).or_default();
            for slot in slots.into_iter().take(missing.unsigned_abs() as usize) {
                self.slots[slot].retain(|owner| *owner != node);
                *missing += 1;
            }
        }
    }

    fn assign_missing_replicas(&mut self) {
        // Sort the nodes by the number of replicas that they lack, in ascending order. Ties are broken by a hash of
        // that number and the node, so that the same nodes do not always end up owning slots together.
        let place = |missing: i64, node: NodeNumber| (missing, hash_with_node(missing as u64, node), node);
        let mut needy: BTreeSet<_> = self.missing.iter().map(|(node, missing)| place(*missing, *node)).collect();
        for slot in 0..self.slots.len() {
            while let Some(&(missing, _, node)) =
                needy.iter().rev().find(|(.., node)| self.can_add_owner(&self.slots[slot], *node))
            {
                self.slots[slot].push(node);
                self.missing.insert(node, missing - 1);
                needy.remove(&place(missing, node));
                needy.insert(place(missing - 1, node));
            }
        }
    }

    /// Moves replicas from nodes above their share to nodes below it, for as long as that improves the balance.
    /// Replicas that have to move anyway are reassigned first. This pass is needed because the zone rules can force a
    /// replica onto a node that already has its share.
    fn even_out_replica_counts(&mut self, current: &[&[NodeNumber]]) {
        for only_new in [true, false] {
            while self.replace_overloaded_owners(|slot, node| !only_new || !current[slot].contains(&node)) {}
        }
    }

    /// Makes one pass over the slots, replacing owners that are above their share with nodes that are below it. Returns
    /// whether any owner was replaced. Each replacement lowers the sum of the squares of `missing`, so repeated passes
    /// terminate.
    fn replace_overloaded_owners(&mut self, may_move: impl Fn(usize, NodeNumber) -> bool) -> bool {
        let mut replaced = false;
        let most = self.missing.values().copied().max().unwrap_or_default();
        for slot in 0..self.slots.len() {
            for at in 0..self.slots[slot].len() {
                let owner = self.slots[slot][at];
                let lacks = self.missing[&owner] + 2;
                if lacks > most || !may_move(slot, owner) {
                    continue;
                }
                let mut owners = self.slots[slot].clone();
                owners.remove(at);
                let needy = self
                    .missing
                    .iter()
                    .find(|(node, missing)| **missing >= lacks && self.can_add_owner(&owners, **node));
                if let Some(needy) = needy.map(|(node, _)| *node) {
                    self.slots[slot][at] = needy;
                    self.missing.entry(needy).and_modify(|missing| *missing -= 1);
                    self.missing.entry(owner).and_modify(|missing| *missing += 1);
                    replaced = true;
                }
            }
        }
        replaced
    }
}

/// A zone, or a node within a zone, that receives a share of the replicas in [`divide_by_weight`].
struct WeightedPart {
    weight: usize,
    least: usize,
    most: usize,
    /// The number of replicas that the zone or node currently has.
    held: usize,
}

/// Divides `total` replicas among `parts` by weight, within each part's limits. The remainder goes to the parts that
/// currently have the most replicas above their share.
fn divide_by_weight(total: usize, parts: &[WeightedPart]) -> Vec<usize> {
    let share =
        |part: &WeightedPart, scale: usize, unit: usize| (part.weight * scale / unit).clamp(part.least, part.most);
    // Binary search for the largest scale that hands out at most `total`, in units of 1/65,536 of a replica per weight.
    const UNIT: usize = 1 << 16;
    let sum = |scale: usize| parts.iter().map(|part| share(part, scale, UNIT)).sum::<usize>();
    let mut low = 0;
    let mut high = (total + 1) * UNIT;
    while high - low > 1 {
        let middle = low.midpoint(high);
        if sum(middle) <= total { low = middle } else { high = middle }
    }
    let mut shares: Vec<usize> = parts.iter().map(|part| share(part, low, UNIT)).collect();
    let mut order: Vec<usize> = (0..parts.len()).collect();
    order.sort_by_key(|at| std::cmp::Reverse(parts[*at].held.saturating_sub(shares[*at])));
    let mut left = total.saturating_sub(shares.iter().sum());
    while left > 0 {
        let before = left;
        for at in &order {
            if left > 0 && shares[*at] < parts[*at].most {
                shares[*at] += 1;
                left -= 1;
            }
        }
        if left == before {
            break;
        }
    }
    shares
}

/// A deterministic hash of a number and a node (the finalizer of SplitMix64).
fn hash_with_node(number: u64, node: NodeNumber) -> u64 {
    let mut mixed = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ u64::from(node.0) << 17;
    mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Slots = Vec<Vec<NodeNumber>>;

    fn assign_to(nodes: &[(u32, &str)], copies: usize, current: &Slots) -> Slots {
        let candidates: Vec<_> = nodes.iter().map(|(node, zone)| Candidate { node: NodeNumber(*node), zone }).collect();
        assign_slot_owners(&candidates, copies, &current.iter().map(Vec::as_slice).collect::<Vec<_>>())
    }

    fn loads(slots: &Slots) -> BTreeMap<NodeNumber, usize> {
        let mut loads = BTreeMap::new();
        slots.iter().flatten().for_each(|node| *loads.entry(*node).or_default() += 1);
        loads
    }

    /// Replicas that have to be copied.
    fn moved(before: &Slots, after: &Slots) -> usize {
        before.iter().zip(after).map(|(old, new)| new.iter().filter(|node| !old.contains(node)).count()).sum()
    }

    #[test]
    fn nodes_own_equal_parts_and_a_join_moves_no_more_than_one() {
        let nodes: Vec<(u32, &str)> = (0..25).map(|node| (node, "")).collect();
        let mut slots = assign_to(&nodes[..1], 3, &vec![Vec::new(); 1024]);
        for count in 2..=nodes.len() {
            let larger = assign_to(&nodes[..count], 3, &slots);
            let loads = loads(&larger);
            let least = loads.values().min().unwrap();
            let most = loads.values().max().unwrap();
            assert!(loads.len() == count && most - least <= 1, "{count} nodes: {least} to {most}");
            if count > 3 {
                assert_eq!(moved(&slots, &larger), loads[&NodeNumber(count as u32 - 1)], "only to the new node");
            }
            slots = larger;
        }
        for count in (3..nodes.len()).rev() {
            let smaller = assign_to(&nodes[..count], 3, &slots);
            let extra = moved(&slots, &smaller) - loads(&slots)[&NodeNumber(count as u32)];
            assert!(extra <= 3, "{extra} moves of 3,072 more than what the node had");
            slots = smaller;
        }
    }

    #[test]
    fn equal_sets_of_owners_are_rare() {
        let nodes: Vec<(u32, &str)> = (0..24).map(|node| (node, "")).collect();
        let mut slots = assign_to(&nodes, 3, &vec![Vec::new(); 1024]);
        slots.iter_mut().for_each(|owners| owners.sort());
        let sets: BTreeSet<_> = slots.iter().collect();
        assert!(sets.len() > 500, "{} of 2,024 sets", sets.len());
    }

    #[test]
    fn zones_are_named_one_node_at_a_time() {
        let mut nodes: Vec<(u32, &str)> = (0..6).map(|node| (node, "")).collect();
        let mut slots = assign_to(&nodes, 3, &vec![Vec::new(); 1024]);
        for (node, zone) in ["a", "b", "c", "a", "b", "c"].into_iter().enumerate() {
            nodes[node].1 = zone;
            let spread = assign_to(&nodes, 3, &slots);
            // The first three share their zone with no other node. After that, the two nodes of a zone share no slot.
            let moves = moved(&slots, &spread);
            assert!(if node < 3 { moves == 0 } else { moves < 512 }, "{moves} of 3,072 replicas move with node {node}");
            assert!(loads(&spread).values().all(|load| *load == 512));
            slots = spread;
        }
        let zones = |owners: &Vec<NodeNumber>| owners.iter().map(|node| node.0 % 3).collect::<BTreeSet<_>>().len();
        assert!(slots.iter().all(|owners| zones(owners) == 3));
    }

    proptest! {
        #[test]
        fn every_plan_is_spread_and_fair(
            steps in prop::collection::vec(prop::collection::btree_set((0..12u32, 0..4usize), 1..10), 1..5),
            copies in 1..5usize,
        ) {
            // The nodes of the last one have no name for their zones.
            const ZONES: [&str; 4] = ["a", "b", "c", ""];
            let mut slots = vec![Vec::new(); 64];
            for step in steps {
                let nodes: BTreeMap<u32, &str> = step.into_iter().map(|(node, zone)| (node, ZONES[zone])).collect();
                let list: Vec<_> = nodes.iter().map(|(node, zone)| (*node, *zone)).collect();
                slots = assign_to(&list, copies, &slots);
                let zone = |node: u32| (nodes[&node], nodes[&node].is_empty().then_some(node));
                let zones: BTreeSet<_> = nodes.keys().copied().map(zone).collect();
                for owners in &slots {
                    let distinct: BTreeSet<_> = owners.iter().collect();
                    prop_assert_eq!(distinct.len(), copies.min(nodes.len()));
                    prop_assert_eq!(owners.len(), distinct.len());
                    let in_zones: BTreeSet<_> = owners.iter().map(|node| zone(node.0)).collect();
                    prop_assert_eq!(in_zones.len(), zones.len().min(owners.len()));
                }
                let loads = loads(&slots);
                for one in zones {
                    let of_zone = nodes.keys().copied().filter(|node| zone(*node) == one);
                    let own: Vec<usize> =
                        of_zone.map(|node| loads.get(&NodeNumber(node)).copied().unwrap_or(0)).collect();
                    let least = own.iter().min().unwrap();
                    let most = own.iter().max().unwrap();
                    // Each node is within one replica of its share.
                    prop_assert!(most - least <= 2, "zone {one:?}: {own:?}");
                }
            }
        }
    }
}
