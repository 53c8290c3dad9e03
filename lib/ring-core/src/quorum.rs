//! Quorums and consistency levels.

use serde::{Deserialize, Serialize};

use crate::layout::NodeNumber;

/// Returns the size of a majority quorum.
pub const fn majority(nodes: usize) -> usize {
    nodes / 2 + 1
}

/// How many owners a request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Consistency {
    /// Waits for a majority of the owners, so that reads see every earlier write.
    #[default]
    Quorum,
    /// Waits for every owner.
    All,
    /// Waits for the given number of owners, or for all if there are fewer. With less than a majority, both sides of a
    /// partition may accept writes.
    Count(usize),
}

impl Consistency {
    /// Returns how many responses are needed from a group with the given number of `owners`.
    pub fn required_responses(self, owners: usize) -> usize {
        match self {
            Self::Quorum => majority(owners),
            Self::All => owners,
            Self::Count(count) => count.min(owners),
        }
    }

    /// Whether the nodes for which `has_responded` is true satisfy this consistency level. `groups` has the slot's
    /// owners, and during a move also its next owners. A level that requires a majority or more must be met in both
    /// groups. For a weaker level, one group is enough.
    pub fn is_met<'a>(
        self,
        groups: impl Iterator<Item = &'a [NodeNumber]>,
        has_responded: impl Fn(NodeNumber) -> bool,
    ) -> bool {
        let mut by_one = false;
        let mut by_all = true;
        for group in groups {
            let needed = self.required_responses(group.len());
            let is_enough = group.iter().filter(|node| has_responded(**node)).count() >= needed;
            by_one |= is_enough && needed < majority(group.len());
            by_all &= is_enough;
        }
        by_one || by_all
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::layout::{Move, Slot, Step};

    /// Sets of six nodes, one bit for each.
    const SETS: u32 = 1 << 6;

    fn nodes(set: u32) -> Vec<NodeNumber> {
        (0..6).filter(|node| set & 1 << node != 0).map(NodeNumber).collect()
    }

    /// A slot before its move, at both steps, and after it.
    fn steps(old: u32, new: u32) -> [Slot; 4] {
        let slot = |owners, step: Option<Step>| Slot {
            epoch: 0,
            owners: nodes(owners),
            next: step.map(|step| Move { owners: nodes(new), step }),
        };
        [slot(old, None), slot(old, Some(Step::Fill)), slot(old, Some(Step::Switch)), slot(new, None)]
    }

    /// All sets of nodes whose answers suffice.
    fn quorums<'a>(consistency: Consistency, groups: impl IntoIterator<Item = &'a [NodeNumber]>) -> Vec<u32> {
        let groups = Vec::from_iter(groups);
        (0..SETS).filter(|set| consistency.is_met(groups.iter().copied(), |node| set & 1 << node.0 != 0)).collect()
    }

    /// Whether every quorum read at one step shares a node with every quorum write at another.
    fn intersect(read: &Slot, write: &Slot) -> bool {
        let writes = quorums(Consistency::Quorum, write.write_groups());
        quorums(Consistency::Quorum, [read.read_group()])
            .iter()
            .all(|read| writes.iter().all(|write| read & write != 0))
    }

    proptest! {
        #[test]
        fn decisions_agree_with_counting(groups in prop::collection::vec(1..SETS, 1..3), count in 1..7u32) {
            let owners: Vec<_> = groups.iter().copied().map(nodes).collect();
            let [quorum, all, some] = [Consistency::Quorum, Consistency::All, Consistency::Count(count as usize)]
                .map(|consistency| quorums(consistency, owners.iter().map(Vec::as_slice)));
            for set in 0..SETS {
                let votes = || groups.iter().map(|group| ((group & set).count_ones(), (group & !set).count_ones()));
                prop_assert_eq!(quorum.contains(&set), votes().all(|(yes, no)| yes > no));
                prop_assert_eq!(all.contains(&set), votes().all(|(_, no)| no == 0));
                let by_minority = votes().any(|(yes, no)| yes >= count && 2 * count <= yes + no);
                prop_assert_eq!(some.contains(&set), by_minority || votes().all(|(yes, no)| yes >= count || no == 0));
            }
        }

        #[test]
        fn quorums_of_consecutive_steps_intersect(old in 1..SETS, new in 1..SETS) {
            for pair in steps(old, new).windows(2) {
                prop_assert!(pair.iter().all(|read| pair.iter().all(|write| intersect(read, write))), "{pair:?}");
            }
        }
    }

    #[test]
    fn no_step_of_a_move_can_be_left_out() {
        let [before, fill, switch, after] = steps(0b0111, 0b1110);
        assert!(!intersect(&switch, &before) && !intersect(&fill, &after));
    }

    /// For each set of answers of the nodes 0 to 3: whether they suffice while a slot moves between these groups.
    fn sufficient(consistency: Consistency, groups: [&[u32]; 2]) -> Vec<bool> {
        let groups = groups.map(|group| group.iter().copied().map(NodeNumber).collect::<Vec<_>>());
        let has_responded = |set: u32| move |node: NodeNumber| set & 1 << node.0 != 0;
        (0..16).map(|set| consistency.is_met(groups.iter().map(Vec::as_slice), has_responded(set))).collect()
    }

    #[test]
    fn a_count_of_three_owners_has_a_name() {
        let groups: [&[u32]; 2] = [&[0, 1, 2], &[1, 2, 3]];
        assert_eq!(sufficient(Consistency::Count(2), groups), sufficient(Consistency::Quorum, groups));
        assert_eq!(sufficient(Consistency::Count(3), groups), sufficient(Consistency::All, groups));
        let one = sufficient(Consistency::Count(1), groups);
        assert_eq!(one.iter().position(|is_met| *is_met), Some(1), "any owner, old or new");
        assert!(one[1..].iter().all(|is_met| *is_met));
    }

    #[test]
    fn a_count_above_the_number_of_owners_means_all() {
        let groups: [&[u32]; 2] = [&[0], &[0, 1, 2]];
        assert_eq!(sufficient(Consistency::Count(3), groups), sufficient(Consistency::All, groups));
        assert!(sufficient(Consistency::Count(2), groups)[0b011]);
        assert!(!sufficient(Consistency::Count(2), groups)[0b001]);
    }
}
