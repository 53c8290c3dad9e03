//! Whether the cluster can do without a node, as a function of the answers to a roll call. It covers both keyspaces.
//!
//! ```text
//! a b c run                     any node may stop
//! c is deleted                  the gap stays: only two nodes run
//! d starts                      the gap closes: c still has a vote, and then slots    d is not ready
//! d has the vote and the slots  any node may stop                                     d is ready
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_ring_core::{Layout, NodeNumber, Slot};
use uuid::Uuid;

use super::rules::MIN_VOTERS;
use crate::raft::roll_call::Present;

/// The roles of the nodes, and which of them are there.
#[derive(Debug, Clone, Default)]
pub(crate) struct Census {
    pub(in crate::raft) voters: BTreeSet<Uuid>,
    pub(in crate::raft) wanted_voters: usize,
    /// Whether a change of the membership is under way.
    pub(in crate::raft) is_changing: bool,
    pub(in crate::raft) layout: Arc<Layout>,
    /// The members that gossip takes for alive.
    pub(in crate::raft) alive: BTreeSet<Uuid>,
    pub(in crate::raft) present: Present,
    /// The nodes that were removed, or are about to leave.
    pub(in crate::raft) departing: BTreeSet<Uuid>,
}

/// A reason why a node must not stop or leave.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Gap {
    /// These nodes are absent, and still vote.
    Votes(BTreeSet<Uuid>),
    /// These nodes are leaving. They vote until they have handed off all their data, which a full disk can prevent.
    Departures(BTreeSet<Uuid>),
    /// The voters are changing, or will.
    VotersChange,
    /// These nodes are absent or departing, and hold this many slots that can move.
    Slots(BTreeSet<Uuid>, usize),
    /// This many slots have yet to get their third owner.
    Copies(usize),
    /// Only this many nodes are there.
    FewNodes(usize),
    /// The configuration asks for only this many voters.
    FewVoters(usize),
    /// Without these absent nodes, this many slots have no majority.
    LostSlots(BTreeSet<Uuid>, usize),
    /// These nodes are needed, but their disks are full.
    FullDisks(BTreeSet<Uuid>),
    /// These nodes would receive data, but are absent.
    AbsentReceivers(BTreeSet<Uuid>),
    /// These voters are absent, and the others are no majority before or after a removal.
    NoMajority(BTreeSet<Uuid>),
}

impl Gap {
    /// Whether the cluster closes this gap without an operator.
    pub(crate) fn closes(&self) -> bool {
        matches!(self, Self::Votes(_) | Self::VotersChange | Self::Slots(..) | Self::Copies(_))
    }

    /// The gap in words. `names` lists nodes.
    pub(crate) fn describe(self, names: impl Fn(BTreeSet<Uuid>) -> String) -> String {
        match self {
            Self::Votes(ids) => format!("votes have yet to move away from {}", names(ids)),
            Self::Departures(ids) => format!("these voters are still leaving: {}", names(ids)),
            Self::VotersChange => "the voters are changing".to_owned(),
            Self::Slots(ids, count) => format!("{count} slots of the ring have yet to move away from {}", names(ids)),
            Self::Copies(count) => format!("{count} slots of the ring have yet to get their third copy"),
            Self::FewNodes(count) => format!("it takes {MIN_VOTERS} running nodes to tolerate a failure, not {count}"),
            Self::FewVoters(count) => {
                format!("it takes {MIN_VOTERS} voters to tolerate a failure, but `muster config voters` is {count}")
            }
            Self::LostSlots(ids, count) => format!(
                "{count} slots of the ring have no majority without the disks of {}; start these nodes again, or see \
                 `muster ring forget --help` if the disks are lost",
                names(ids)
            ),
            Self::FullDisks(ids) => {
                format!("these nodes can take no data, because their disks are full: {}", names(ids))
            }
            Self::AbsentReceivers(ids) => format!(
                "some of its data of the ring would go to absent nodes: {}; start them, or use `muster remove`",
                names(ids)
            ),
            Self::NoMajority(ids) if ids.is_empty() => "no other voter would remain".to_owned(),
            Self::NoMajority(ids) => format!("the live voters would be no majority; not seen: {}", names(ids)),
        }
    }
}

impl Census {
    /// Whether a node has answered.
    pub(crate) fn is_present(&self, id: Uuid) -> bool {
        self.present.contains_key(&id)
    }

    /// Whether all voters, holders of slots and live members have answered.
    pub(crate) fn is_complete(&self) -> bool {
        self.needed().union(&self.alive).all(|id| self.is_present(*id))
    }

    /// Why no further node may stop. Empty: the cluster survives the loss of any node with its disk.
    pub(crate) fn gaps(&self) -> Vec<Gap> {
        let nodes = self.present.keys().filter(|id| self.stays(**id)).count();
        let gaps = match nodes {
            ..MIN_VOTERS => vec![Some(Gap::FewNodes(nodes))],
            _ => vec![self.gap_of_votes(), self.gap_of_slots()],
        };
        gaps.into_iter().chain([self.lost_slots(|_| true), self.full_disks(self.needed())]).flatten().collect()
    }

    /// Why the cluster cannot let a member go. A present member hands its data over first, and an absent one cannot.
    pub(crate) fn why_needed(&self, id: Uuid) -> Option<Gap> {
        let mut remaining = &self.voters - &self.departing;
        remaining.remove(&id);
        for voters in [&self.voters, &remaining] {
            let absent: BTreeSet<Uuid> = voters.iter().copied().filter(|voter| !self.is_present(*voter)).collect();
            if self.voters.contains(&id) && absent.len() * 2 >= voters.len() {
                return Some(Gap::NoMajority(absent));
            }
        }
        let number = self.layout.number(id).filter(|_| self.layout.may_have_data(id))?;
        let lost = self.lost_slots(|slot| slot.is_held_by(number));
        if lost.is_some() || !self.is_present(id) {
            return lost;
        }
        // The member gives its records to all their next owners.
        let receivers = self.ids(self.layout.candidates().iter().map(|member| member.node));
        let receivers = || receivers.iter().copied().filter(|other| *other != id && !self.departing.contains(other));
        let absent: BTreeSet<Uuid> = receivers().filter(|other| !self.is_present(*other)).collect();
        if !absent.is_empty() {
            return Some(Gap::AbsentReceivers(absent));
        }
        self.full_disks(receivers().collect())
    }

    /// The voters and the holders of slots.
    fn needed(&self) -> BTreeSet<Uuid> {
        &self.ids(self.layout.slots.iter().flat_map(Slot::holders)) | &self.voters
    }

    fn full_disks(&self, mut among: BTreeSet<Uuid>) -> Option<Gap> {
        among.retain(|id| self.is_full(*id));
        (!among.is_empty()).then_some(Gap::FullDisks(among))
    }

    fn gap_of_votes(&self) -> Option<Gap> {
        let gone: BTreeSet<Uuid> = self.voters.iter().copied().filter(|id| !self.is_present(*id)).collect();
        let leaving = &self.voters & &self.departing;
        let are_few = self.voters.len() < MIN_VOTERS;
        if !gone.is_empty() {
            Some(Gap::Votes(gone))
        } else if are_few && self.wanted_voters < MIN_VOTERS {
            Some(Gap::FewVoters(self.wanted_voters))
        } else if are_few || self.is_changing {
            Some(Gap::VotersChange)
        } else {
            (!leaving.is_empty()).then_some(Gap::Departures(leaving))
        }
    }

    /// Leaves out the slots that [`Self::lost_slots`] and [`Self::full_disks`] report.
    fn gap_of_slots(&self) -> Option<Gap> {
        let stays = |node| self.layout.id(node).is_some_and(|id| self.stays(id));
        let is_exposed = |slot: &&Slot| matches!(slot.spare(stays), None | Some(0)) && !self.is_lost(slot);
        let exposed: Vec<&Slot> = self.layout.slots.iter().filter(is_exposed).collect();
        // The planner begins only a few moves for each node. So if all moves are stuck, the other slots are stuck too.
        let moving = || self.layout.slots.iter().filter(|slot| slot.next.is_some() && !self.is_lost(slot));
        let is_stuck = |slot: &Slot| self.ids(slot.newcomers()).into_iter().any(|id| self.is_full(id));
        if exposed.is_empty() || moving().next().is_some() && moving().all(is_stuck) {
            return None;
        }
        let gone = self.ids(exposed.iter().flat_map(|slot| slot.holders()).filter(|node| !stays(*node)));
        Some(if gone.is_empty() { Gap::Copies(exposed.len()) } else { Gap::Slots(gone, exposed.len()) })
    }

    fn lost_slots(&self, counts: impl Fn(&Slot) -> bool) -> Option<Gap> {
        let lost: Vec<&Slot> = self.layout.slots.iter().filter(|slot| counts(slot) && self.is_lost(slot)).collect();
        let mut absent = self.ids(lost.iter().flat_map(|slot| slot.holders()));
        absent.retain(|id| !self.is_present(*id));
        (!lost.is_empty()).then_some(Gap::LostSlots(absent, lost.len()))
    }

    fn is_lost(&self, slot: &Slot) -> bool {
        !slot.can_move(|node| self.layout.id(node).is_some_and(|id| self.is_present(id)))
    }

    fn stays(&self, id: Uuid) -> bool {
        self.is_present(id) && !self.departing.contains(&id)
    }

    fn is_full(&self, id: Uuid) -> bool {
        self.present.get(&id).is_some_and(|presence| presence.is_full)
    }

    fn ids(&self, nodes: impl Iterator<Item = NodeNumber>) -> BTreeSet<Uuid> {
        nodes.filter_map(|node| self.layout.id(node)).collect()
    }
}

#[cfg(test)]
mod tests {
    use muster_ring_core::{Member, Move, Step};

    use super::*;

    fn id(number: u32) -> Uuid {
        Uuid::from_u128(number.into())
    }

    fn ids(numbers: &[u32]) -> BTreeSet<Uuid> {
        numbers.iter().copied().map(id).collect()
    }

    /// A ring with one slot, or no ring if the slot has no owners.
    fn census(present: &[u32], voters: &[u32], owners: &[u32]) -> Census {
        let member =
            |number| Member { id: id(number), name: String::new(), zone: String::new(), left: None, settled: 0 };
        let mut layout = Layout::default();
        if !owners.is_empty() {
            layout.members = present.iter().chain(owners).map(|at| (NodeNumber(*at), member(*at))).collect();
            layout.slots = vec![Slot { owners: owners.iter().copied().map(NodeNumber).collect(), ..Slot::default() }];
        }
        let present = present.iter().map(|number| (id(*number), Default::default())).collect();
        Census { voters: ids(voters), wanted_voters: 5, layout: Arc::new(layout), present, ..Census::default() }
    }

    #[test]
    fn a_node_may_stop_once_live_nodes_have_all_roles() {
        let all = &[1, 2, 3];
        assert_eq!(census(all, all, all).gaps(), []);
        assert_eq!(census(all, all, &[]).gaps(), []);
        assert_eq!(census(all, &[1], &[1]).gaps(), [Gap::VotersChange, Gap::Copies(1)]);
        assert_eq!(census(&[1, 2, 4], all, all).gaps(), [Gap::Votes(ids(&[3])), Gap::Slots(ids(&[3]), 1)]);
        let leaves = Census { departing: ids(&[3]), ..census(&[1, 2, 3, 4], &[1, 2, 4], all) };
        assert_eq!(leaves.gaps(), [Gap::Slots(ids(&[3]), 1)]);
    }

    #[test]
    fn some_gaps_need_an_operator() {
        let all = &[1, 2, 3];
        let mut full = census(all, all, &[1, 2, 4]);
        full.present.entry(id(3)).or_default().is_full = true;
        Arc::make_mut(&mut full.layout).slots[0].next =
            Some(Move { owners: all.map(NodeNumber).into(), step: Step::Fill });
        for (census, gap) in [
            (census(&[1, 2], all, all), Gap::FewNodes(2)),
            (Census { wanted_voters: 1, ..census(all, &[1], all) }, Gap::FewVoters(1)),
            (census(all, all, &[1, 4, 5]), Gap::LostSlots(ids(&[4, 5]), 1)),
            (full, Gap::FullDisks(ids(&[3]))),
        ] {
            assert!(!gap.closes());
            assert_eq!(census.gaps(), [gap]);
        }
    }

    #[test]
    fn a_member_is_needed_for_a_majority_in_either_keyspace() {
        let all = &[1, 2, 3];
        let five = &[1, 2, 3, 4, 5];
        assert_eq!(census(all, all, all).why_needed(id(3)), None);
        assert_eq!(census(&[1, 2], all, all).why_needed(id(3)), None);
        assert_eq!(census(&[1, 2], all, &[]).why_needed(id(2)), Some(Gap::NoMajority(ids(&[3]))));
        assert_eq!(census(&[1], &[1], &[]).why_needed(id(1)), Some(Gap::NoMajority(ids(&[]))));
        assert_eq!(census(all, five, &[1, 4, 5]).why_needed(id(4)), Some(Gap::LostSlots(ids(&[4, 5]), 1)));
        assert_eq!(census(&[1, 2, 4, 5], five, all).why_needed(id(2)), Some(Gap::AbsentReceivers(ids(&[3]))));
    }
}
