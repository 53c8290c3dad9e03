//! The voters, as one node sees them: their ranks, and which of them it can reach.
//!
//! The caller provides the set of voters, which must come from the committed Raft membership, not from gossip.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::rank::Rank;

#[derive(Clone, Debug)]
pub(super) struct Electorate {
    me: Uuid,
    members: BTreeSet<Uuid>,
    majority: usize,
    reachable: BTreeSet<Uuid>,
    ranks: BTreeMap<Uuid, Rank>,
}

impl Electorate {
    pub(super) fn new(me: Uuid) -> Self {
        Self { me, members: BTreeSet::new(), majority: 1, reachable: BTreeSet::new(), ranks: BTreeMap::new() }
    }

    pub(super) fn set_voters(&mut self, members: BTreeSet<Uuid>) {
        self.ranks.retain(|id, _| members.contains(id));
        self.reachable.retain(|id| members.contains(id));
        self.majority = members.len() / 2 + 1;
        self.members = members;
    }

    pub(super) fn set_majority(&mut self, majority: usize) {
        self.majority = majority.max(1);
    }

    pub(super) fn contains(&self, id: Uuid) -> bool {
        self.members.contains(&id)
    }

    pub(super) fn contains_self(&self) -> bool {
        self.members.contains(&self.me)
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        self.members.len() == 1 && self.contains_self()
    }

    /// All voters except this node, sorted by id.
    pub(super) fn peers(&self) -> impl Iterator<Item = Uuid> + '_ {
        self.members.iter().copied().filter(|id| *id != self.me)
    }

    pub(super) fn majority(&self) -> usize {
        self.majority
    }

    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    pub(super) fn set_reachable(&mut self, peer: Uuid, reachable: bool) {
        if !reachable {
            self.reachable.remove(&peer);
        } else if self.contains(peer) && peer != self.me {
            self.reachable.insert(peer);
        }
    }

    pub(super) fn is_reachable(&self, peer: Uuid) -> bool {
        self.reachable.contains(&peer)
    }

    /// Whether this node and the peers that it can reach form a quorum. A peer is unreachable until the caller says
    /// otherwise.
    pub(super) fn can_reach_quorum(&self) -> bool {
        self.contains_self() && self.reachable.len() + 1 >= self.majority()
    }

    pub(super) fn record_peer_rank(&mut self, rank: Rank) {
        if self.contains(rank.id) && rank.id != self.me {
            self.ranks.insert(rank.id, rank);
        }
    }

    /// The number of peers that outrank `mine`, without counting `except`. A peer whose rank is unknown is assumed to
    /// have the same log and priority as this node.
    pub(super) fn count_higher_ranked_peers(&self, mine: Rank, except: Option<Uuid>) -> u32 {
        let above = self.peers().filter(|id| Some(*id) != except).filter(|id| {
            let rank = self.ranks.get(id).copied();
            rank.unwrap_or(Rank { id: *id, ..mine }) > mine
        });
        u32::try_from(above.count()).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u128) -> Uuid {
        Uuid::from_u128(n)
    }

    #[test]
    fn a_majority_counts_this_node_and_reachable_peers() {
        let mut electorate = Electorate::new(id(1));
        assert!(!electorate.can_reach_quorum(), "an empty electorate has no majority");
        electorate.set_voters((1..=4).map(id).collect());
        electorate.set_reachable(id(2), true);
        assert!(!electorate.can_reach_quorum(), "two of four are half");
        electorate.set_reachable(id(9), true);
        assert!(!electorate.can_reach_quorum(), "a node outside of the electorate does not count");
        electorate.set_reachable(id(3), true);
        assert!(electorate.can_reach_quorum());
        electorate.set_reachable(id(3), false);
        electorate.set_majority(2);
        assert!(electorate.can_reach_quorum(), "the voters change from 1, 2, 3 to 1, 2, 4: two of each are enough");
        electorate.set_voters((2..=4).map(id).collect());
        assert!(!electorate.can_reach_quorum(), "this node was removed");
    }

    #[test]
    fn peers_of_unknown_rank_are_compared_by_id() {
        let mut electorate = Electorate::new(id(2));
        electorate.set_voters((1..=4).map(id).collect());
        let mine = Rank::with_empty_log(id(2));
        assert_eq!(electorate.count_higher_ranked_peers(mine, None), 2);
        electorate.record_peer_rank(Rank { priority: -1, ..Rank::with_empty_log(id(4)) });
        assert_eq!(electorate.count_higher_ranked_peers(mine, None), 1);
        assert_eq!(electorate.count_higher_ranked_peers(mine, Some(id(3))), 0);
    }
}
