//! Elects the bootstrap node when there is no registry. The nodes vote through their gossip metadata.
//!
//! ```text
//! enough nodes are up              --> each supports the lowest-ranked node: first on disk, then in its metadata
//! enough nodes support one node    --> that node bootstraps the cluster and admits the others
//! ```
//!
//! Two nodes can never both bootstrap, because both would need the support of the same node:
//!
//! - The bootstrap node needs the support of more than half of the addresses in `--join`, which are the same on all
//!   nodes.
//! - A node supports one candidate at a time, and only switches after that candidate has switched its own support.
//! - A node that has supported another node never bootstraps: it only switches to lower ranks, and never supports a
//!   rank higher than its own. Restored nodes rank below empty nodes, and the id breaks ties.
//!
//! The trade-off is that the nodes wait for a candidate that died after they supported it, because it may already have
//! bootstrapped the cluster.

use std::collections::{BTreeMap, BTreeSet};

use muster_replication::member_list::BootstrapVote;
use uuid::Uuid;

/// The state of the election of the bootstrap node, as this node sees it. Only nodes without a cluster take part.
#[derive(Debug)]
pub(super) struct BootstrapElection {
    pub(super) me: Uuid,
    pub(super) vote: BootstrapVote,
    /// The votes of the other live nodes that have no cluster.
    pub(super) other_votes: BTreeMap<Uuid, BootstrapVote>,
    /// The nodes that were restored from a backup.
    pub(super) restored: BTreeSet<Uuid>,
    /// The node that responds at each address in `--join`.
    pub(super) join_node_ids: Vec<Option<Uuid>>,
    /// True without `--bootstrap-expect`: the bootstrap then needs this node and every node in `--join`.
    pub(super) needs_all_join_nodes: bool,
}

/// The next step of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ElectionStep {
    /// Wait until gossip brings new nodes or new votes.
    Wait,
    /// Vote for the given node as the bootstrap node.
    Support(Uuid),
    /// Bootstrap the cluster.
    Bootstrap,
}

impl BootstrapElection {
    /// Returns this node's next step in the election, given the votes that it knows.
    pub(super) fn next_step(&self) -> ElectionStep {
        let nodes = self.eligible_nodes();
        let Some(first) = nodes.keys().copied().min_by_key(|id| self.candidate_rank(*id)) else {
            return ElectionStep::Wait;
        };
        match self.vote.supports {
            // Cast the first vote only once enough nodes are up.
            None if self.is_enough_to_bootstrap(&nodes.keys().copied().collect()) => ElectionStep::Support(first),
            // A node without data always moves its vote to a node that was restored from a backup, even if it has
            // enough votes to win itself.
            Some(own) if own == self.me && self.restored.contains(&first) && !self.restored.contains(&own) => {
                ElectionStep::Support(first)
            }
            Some(own) if own == self.me && self.is_enough_to_bootstrap(&self.nodes_voting_for_me(&nodes)) => {
                ElectionStep::Bootstrap
            }
            // Move the vote to a better candidate, but only once the previous candidate can no longer win with that
            // vote.
            Some(former)
                if self.candidate_rank(first) < self.candidate_rank(former) && self.has_candidate_withdrawn(former) =>
            {
                ElectionStep::Support(first)
            }
            None | Some(_) => ElectionStep::Wait,
        }
    }

    /// Returns a node's rank. The node with the lowest rank is the preferred candidate.
    fn candidate_rank(&self, id: Uuid) -> (bool, Uuid) {
        (!self.restored.contains(&id), id)
    }

    /// Returns the nodes that could bootstrap the cluster together, including this node.
    fn eligible_nodes(&self) -> BTreeMap<Uuid, BootstrapVote> {
        let mut nodes = self.other_votes.clone();
        nodes.retain(|id, vote| {
            vote.expects == self.vote.expects && (!self.needs_all_join_nodes || self.join_node_ids.contains(&Some(*id)))
        });
        nodes.insert(self.me, self.vote);
        nodes
    }

    /// Returns the nodes that support this node.
    fn nodes_voting_for_me(&self, nodes: &BTreeMap<Uuid, BootstrapVote>) -> BTreeSet<Uuid> {
        nodes.iter().filter(|(_, vote)| vote.supports == Some(self.me)).map(|(id, _)| *id).collect()
    }

    /// Whether `nodes` are enough to bootstrap: they must reach the expected count, and include a majority of the nodes
    /// in `--join` (all of them without `--bootstrap-expect`).
    fn is_enough_to_bootstrap(&self, nodes: &BTreeSet<Uuid>) -> bool {
        let named = self.join_node_ids.iter().flatten().filter(|id| nodes.contains(id)).count();
        let needed =
            if self.needs_all_join_nodes { self.join_node_ids.len() } else { self.join_node_ids.len() / 2 + 1 };
        nodes.len() >= self.vote.expects as usize && named >= needed
    }

    /// Whether the candidate `former` can no longer win, so that this node may move its vote. That is the case if
    /// `former` is this node, or now votes for a node other than itself.
    fn has_candidate_withdrawn(&self, former: Uuid) -> bool {
        let supports = self.other_votes.get(&former).and_then(|vote| vote.supports);
        former == self.me || supports.is_some_and(|other| other != former)
    }

    /// Returns a human-readable reason why this node is waiting.
    pub(super) fn wait_reason(&self, addresses: &[String]) -> String {
        if let Some(chosen) =
            self.vote.supports.filter(|chosen| *chosen != self.me && !self.other_votes.contains_key(chosen))
        {
            return format!(
                "waiting for node {chosen}, which was chosen to bootstrap the cluster but is down; if its data is \
                 lost, move this node's data directory away and restart it. Do that only on nodes that log this message"
            );
        }
        let nodes = self.eligible_nodes();
        let mut text =
            format!("waiting to bootstrap the cluster: {} of {} expected nodes are up", nodes.len(), self.vote.expects);
        let silent: Vec<&str> = addresses
            .iter()
            .zip(&self.join_node_ids)
            .filter(|(_, id)| id.is_none())
            .map(|(address, _)| address.as_str())
            .collect();
        if !silent.is_empty() {
            text += &format!(
                "; no node responds at {} (--join takes peer ports, 8051 by default; nodes with another --secret \
                 or --cluster do not count)",
                silent.join(", ")
            );
            if self.restored.contains(&self.me) {
                text += "; after a restore, --join must list exactly the nodes that you start";
            }
        }
        if let Some((id, vote)) = self.other_votes.iter().find(|(_, vote)| vote.expects != self.vote.expects) {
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
        seen: Vec<BTreeMap<Uuid, BootstrapVote>>,
        bootstrap_nodes: BTreeSet<Uuid>,
    }

    impl World {
        fn of(nodes: usize, expects: u32, named: usize, needs_all: bool) -> Self {
            let supports = vec![None; nodes];
            let seen = vec![BTreeMap::new(); nodes];
            Self { expects, named, needs_all, supports, seen, bootstrap_nodes: BTreeSet::new() }
        }

        fn sees(&mut self, node: usize, other: usize) {
            let vote = BootstrapVote { expects: self.expects, supports: self.supports[other] };
            self.seen[node].insert(id(other), vote);
        }

        fn step(&mut self, node: usize) {
            if self.bootstrap_nodes.contains(&id(node)) {
                return;
            }
            let electorate = BootstrapElection {
                me: id(node),
                vote: BootstrapVote { expects: self.expects, supports: self.supports[node] },
                other_votes: self.seen[node].clone(),
                join_node_ids: (self.seen.len() - self.named..self.seen.len())
                    .map(|n| (n == node || self.seen[node].contains_key(&id(n))).then_some(id(n)))
                    .collect(),
                needs_all_join_nodes: self.needs_all,
                restored: BTreeSet::new(),
            };
            match electorate.next_step() {
                ElectionStep::Wait => {}
                ElectionStep::Support(other) => self.supports[node] = Some(other),
                ElectionStep::Bootstrap => _ = self.bootstrap_nodes.insert(id(node)),
            }
        }
    }

    #[test]
    fn one_node_bootstraps_however_the_news_travels() {
        for (nodes, expects, named, needs_all) in [
            (3, 3, 3, true),
            (3, 3, 3, false),
            (5, 3, 5, false),
            (4, 3, 3, false),
            (6, 3, 6, false),
            (4, 3, 1, false),
            (6, 3, 3, false),
        ] {
            for seed in muster_test_support::seeds::all(0..500) {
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
                assert!(world.bootstrap_nodes.len() <= 1, "seed {seed}: {:?} of {nodes}", world.bootstrap_nodes);
                // Now they all see each other.
                for _ in 0..2 * nodes {
                    for node in 0..nodes {
                        (0..nodes).filter(|other| *other != node).for_each(|other| world.sees(node, other));
                        world.step(node);
                    }
                }
                assert_eq!(
                    world.bootstrap_nodes.len(),
                    1,
                    "seed {seed} of {nodes}, {expects}, {named}: {:?}",
                    world.supports
                );
            }
        }
    }

    #[test]
    fn foreign_nodes_and_other_expectations_do_not_count() {
        let vote = BootstrapVote { expects: 3, supports: None };
        let mut electorate = BootstrapElection {
            me: id(1),
            vote,
            other_votes: BTreeMap::from([(id(2), vote), (id(0), vote)]),
            join_node_ids: vec![Some(id(1)), Some(id(2)), None],
            needs_all_join_nodes: true,
            restored: BTreeSet::new(),
        };
        assert_eq!(electorate.next_step(), ElectionStep::Wait, "the third named node is missing");
        let addresses = ["n1:8051", "n2:8051", "n3:8050"].map(str::to_owned);
        assert!(electorate.wait_reason(&addresses).contains("no node responds at n3:8050 (--join takes peer ports"));
        electorate.join_node_ids[2] = Some(id(3));
        electorate.other_votes.insert(id(3), BootstrapVote { expects: 5, supports: None });
        assert_eq!(electorate.next_step(), ElectionStep::Wait);
        assert!(electorate.wait_reason(&[]).contains("expects 5"));
        electorate.other_votes.insert(id(3), vote);
        assert_eq!(electorate.next_step(), ElectionStep::Support(id(1)), "node 0 is not named");
    }

    #[test]
    fn a_dead_bootstrap_node_is_waited_for() {
        let vote = BootstrapVote { expects: 2, supports: Some(id(0)) };
        let electorate = BootstrapElection {
            me: id(1),
            vote,
            other_votes: BTreeMap::from([(id(2), vote)]),
            join_node_ids: vec![Some(id(1)), Some(id(2))],
            needs_all_join_nodes: false,
            restored: BTreeSet::new(),
        };
        assert_eq!(electorate.next_step(), ElectionStep::Wait);
        assert!(electorate.wait_reason(&[]).contains("was chosen to bootstrap the cluster"));
    }

    #[test]
    fn a_restored_node_wins_even_over_an_empty_node_with_enough_support() {
        let vote = |supports| BootstrapVote { expects: 2, supports };
        let next = |me, own, restored: &[Uuid]| {
            let mut others = BTreeMap::from([(id(1), vote(own)), (id(2), vote(own)), (id(3), vote(None))]);
            others.remove(&me);
            let named = vec![Some(id(1)), Some(id(2)), Some(id(3))];
            let restored = restored.iter().copied().collect();
            BootstrapElection {
                me,
                vote: vote(own),
                other_votes: others,
                restored,
                join_node_ids: named,
                needs_all_join_nodes: false,
            }
            .next_step()
        };
        assert_eq!(next(id(1), None, &[id(3)]), ElectionStep::Support(id(3)));
        assert_eq!(next(id(3), None, &[id(2), id(3)]), ElectionStep::Support(id(2)));
        assert_eq!(next(id(1), Some(id(1)), &[]), ElectionStep::Bootstrap);
        assert_eq!(next(id(1), Some(id(1)), &[id(3)]), ElectionStep::Support(id(3)));
    }
}
