//! Which node founds the cluster where there is no registry. The nodes agree on it through their metadata in gossip.
//!
//! ```text
//! enough nodes are there      --> each supports the one with the lowest rank: on its disk first, then in its metadata
//! enough nodes support one    --> that one founds the cluster, and lets the others in
//! ```
//!
//! There cannot be two founders, because both would need the support of the same node:
//!
//! - A founder has the support of more than half of the addresses that `--join` names. All nodes name the same ones.
//! - A node supports one other at a time. It turns to another only when the former one supports another itself.
//! - A node that has supported another never founds a cluster: it turns to lower ranks only, and never supports a
//!   higher one than its own. Restored nodes rank below empty ones, and the id breaks ties.
//!
//! The price is that the others wait for a node that was supported and then died. It may have founded the cluster.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use crate::members::member_list::FounderVote;

/// The nodes without a cluster that this node knows.
#[derive(Debug)]
pub(super) struct Electorate {
    pub(super) me: Uuid,
    pub(super) vote: FounderVote,
    /// The votes of the others that are alive and have no cluster.
    pub(super) others: BTreeMap<Uuid, FounderVote>,
    /// The nodes that were restored from a backup.
    pub(super) restored: BTreeSet<Uuid>,
    /// The node that answers at each address of `--join`.
    pub(super) named: Vec<Option<Uuid>>,
    /// Without `--bootstrap-expect`, all named nodes and this one found the cluster together.
    pub(super) needs_all: bool,
}

/// The next step of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// Wait for news.
    Wait,
    /// Support this node.
    Support(Uuid),
    /// Found the cluster.
    Found,
}

impl Electorate {
    pub(super) fn next(&self) -> Next {
        let nodes = self.nodes();
        let Some(first) = nodes.keys().copied().min_by_key(|id| self.rank(*id)) else { return Next::Wait };
        let supporters = || nodes.iter().filter(|(_, vote)| vote.supports == Some(self.me)).map(|(id, _)| *id);
        match self.vote.supports {
            None if self.is_enough(&nodes.keys().copied().collect()) => Next::Support(first),
            // However much support an empty node has, it gives way to a restored node.
            Some(own) if own == self.me && self.restored.contains(&first) && !self.restored.contains(&own) => {
                Next::Support(first)
            }
            Some(own) if own == self.me && self.is_enough(&supporters().collect()) => Next::Found,
            Some(former) if self.rank(first) < self.rank(former) && self.has_withdrawn(former) => Next::Support(first),
            None | Some(_) => Next::Wait,
        }
    }

    /// The node with the lowest rank is the best founder.
    fn rank(&self, id: Uuid) -> (bool, Uuid) {
        (!self.restored.contains(&id), id)
    }

    /// The nodes that could found the cluster with this one.
    fn nodes(&self) -> BTreeMap<Uuid, FounderVote> {
        let mut nodes = self.others.clone();
        nodes.retain(|id, vote| {
            vote.expects == self.vote.expects && (!self.needs_all || self.named.contains(&Some(*id)))
        });
        nodes.insert(self.me, self.vote);
        nodes
    }

    fn is_enough(&self, nodes: &BTreeSet<Uuid>) -> bool {
        let named = self.named.iter().flatten().filter(|id| nodes.contains(id)).count();
        let needed = if self.needs_all { self.named.len() } else { self.named.len() / 2 + 1 };
        nodes.len() >= self.vote.expects as usize && named >= needed
    }

    fn has_withdrawn(&self, former: Uuid) -> bool {
        let supports = self.others.get(&former).and_then(|vote| vote.supports);
        former == self.me || supports.is_some_and(|other| other != former)
    }

    /// The reason why this node is waiting, for people.
    pub(super) fn waits_for(&self, addresses: &[String]) -> String {
        if let Some(chosen) =
            self.vote.supports.filter(|chosen| *chosen != self.me && !self.others.contains_key(chosen))
        {
            return format!(
                "waiting for node {chosen}, which was chosen to found the cluster and is not there; if its data is \
                 lost, move this node's data directory away and restart it. Do that only on nodes that log this message"
            );
        }
        let nodes = self.nodes();
        let mut text =
            format!("waiting to found the cluster: {} of {} expected nodes are there", nodes.len(), self.vote.expects);
        let silent: Vec<&str> = addresses
            .iter()
            .zip(&self.named)
            .filter(|(_, id)| id.is_none())
            .map(|(address, _)| address.as_str())
            .collect();
        if !silent.is_empty() {
            text += &format!(
                "; no node answers at {} (--join takes peer ports, 8051 by default; all nodes need the same --secret and --cluster)",
                silent.join(", ")
            );
        }
        if let Some((id, vote)) = self.others.iter().find(|(_, vote)| vote.expects != self.vote.expects) {
            text +=
                &format!("; node {id} expects {}: give all nodes the same --join and --bootstrap-expect", vote.expects);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn id(number: usize) -> Uuid {
        Uuid::from_u128(number as u128 + 1)
    }

    /// Nodes that see each other's votes late, or not at all for a while.
    struct World {
        expects: u32,
        /// How many of the nodes `--join` names, and whether each has to be there.
        named: usize,
        needs_all: bool,
        supports: Vec<Option<Uuid>>,
        /// The votes that each node has seen last.
        seen: Vec<BTreeMap<Uuid, FounderVote>>,
        founders: BTreeSet<Uuid>,
    }

    impl World {
        fn of(nodes: usize, expects: u32, named: usize, needs_all: bool) -> Self {
            let supports = vec![None; nodes];
            let seen = vec![BTreeMap::new(); nodes];
            Self { expects, named, needs_all, supports, seen, founders: BTreeSet::new() }
        }

        fn sees(&mut self, node: usize, other: usize) {
            let vote = FounderVote { expects: self.expects, supports: self.supports[other] };
            self.seen[node].insert(id(other), vote);
        }

        fn step(&mut self, node: usize) {
            if self.founders.contains(&id(node)) {
                return;
            }
            let electorate = Electorate {
                me: id(node),
                vote: FounderVote { expects: self.expects, supports: self.supports[node] },
                others: self.seen[node].clone(),
                named: (self.seen.len() - self.named..self.seen.len())
                    .map(|n| (n == node || self.seen[node].contains_key(&id(n))).then_some(id(n)))
                    .collect(),
                needs_all: self.needs_all,
                restored: BTreeSet::new(),
            };
            match electorate.next() {
                Next::Wait => {}
                Next::Support(other) => self.supports[node] = Some(other),
                Next::Found => _ = self.founders.insert(id(node)),
            }
        }
    }

    #[test]
    fn one_node_founds_however_the_news_travels() {
        for (nodes, expects, named, needs_all) in [
            (3, 3, 3, true),
            (3, 3, 3, false),
            (5, 3, 5, false),
            (4, 3, 3, false),
            (6, 3, 6, false),
            (4, 3, 1, false),
            (6, 3, 3, false),
        ] {
            for seed in 0..500 {
                let mut rng = StdRng::seed_from_u64(seed);
                let mut world = World::of(nodes, expects, named, needs_all);
                for _ in 0..rng.random_range(0..200) {
                    let node = rng.random_range(0..nodes);
                    let other = rng.random_range(0..nodes);
                    if node != other {
                        match rng.random_range(0..4) {
                            0 => _ = world.seen[node].remove(&id(other)),
                            _ => world.sees(node, other),
                        }
                    }
                    world.step(node);
                }
                assert!(world.founders.len() <= 1, "seed {seed}: {:?} of {nodes}", world.founders);
                // Now they all see each other.
                for _ in 0..2 * nodes {
                    for node in 0..nodes {
                        (0..nodes).filter(|other| *other != node).for_each(|other| world.sees(node, other));
                        world.step(node);
                    }
                }
                assert_eq!(world.founders.len(), 1, "seed {seed} of {nodes}, {expects}, {named}: {:?}", world.supports);
            }
        }
    }

    #[test]
    fn foreign_nodes_and_other_expectations_do_not_count() {
        let vote = FounderVote { expects: 3, supports: None };
        let mut electorate = Electorate {
            me: id(1),
            vote,
            others: BTreeMap::from([(id(2), vote), (id(0), vote)]),
            named: vec![Some(id(1)), Some(id(2)), None],
            needs_all: true,
            restored: BTreeSet::new(),
        };
        assert_eq!(electorate.next(), Next::Wait, "the third named node is missing");
        let addresses = ["n1:8051", "n2:8051", "n3:8050"].map(str::to_owned);
        assert!(electorate.waits_for(&addresses).contains("no node answers at n3:8050 (--join takes peer ports"));
        electorate.named[2] = Some(id(3));
        electorate.others.insert(id(3), FounderVote { expects: 5, supports: None });
        assert_eq!(electorate.next(), Next::Wait);
        assert!(electorate.waits_for(&[]).contains("expects 5"));
        electorate.others.insert(id(3), vote);
        assert_eq!(electorate.next(), Next::Support(id(1)), "node 0 is not named");
    }

    #[test]
    fn a_dead_founder_is_waited_for() {
        let vote = FounderVote { expects: 2, supports: Some(id(0)) };
        let electorate = Electorate {
            me: id(1),
            vote,
            others: BTreeMap::from([(id(2), vote)]),
            named: vec![Some(id(1)), Some(id(2))],
            needs_all: false,
            restored: BTreeSet::new(),
        };
        assert_eq!(electorate.next(), Next::Wait);
        assert!(electorate.waits_for(&[]).contains("was chosen to found the cluster"));
    }

    #[test]
    fn a_restored_node_wins_even_over_an_empty_node_with_enough_support() {
        let vote = |supports| FounderVote { expects: 2, supports };
        let next = |me, own, restored: &[Uuid]| {
            let mut others = BTreeMap::from([(id(1), vote(own)), (id(2), vote(own)), (id(3), vote(None))]);
            others.remove(&me);
            let named = vec![Some(id(1)), Some(id(2)), Some(id(3))];
            let restored = restored.iter().copied().collect();
            Electorate { me, vote: vote(own), others, restored, named, needs_all: false }.next()
        };
        assert_eq!(next(id(1), None, &[id(3)]), Next::Support(id(3)));
        assert_eq!(next(id(3), None, &[id(2), id(3)]), Next::Support(id(2)));
        assert_eq!(next(id(1), Some(id(1)), &[]), Next::Found);
        assert_eq!(next(id(1), Some(id(1)), &[id(3)]), Next::Support(id(3)));
    }
}
