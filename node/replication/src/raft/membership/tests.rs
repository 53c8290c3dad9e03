//! Examples and properties of the rules.

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;
use uuid::Uuid;

use super::rules::*;
use crate::raft::health::MIN_VOTERS;

const VOTER_GRACE_PERIOD: Duration = Duration::from_secs(10);
const LONG: Duration = Duration::from_secs(60);
const NOW: Duration = Duration::ZERO;

fn id(number: u128) -> Uuid {
    Uuid::from_u128(number)
}

fn ids(numbers: &[u128]) -> BTreeSet<Uuid> {
    numbers.iter().copied().map(id).collect()
}

fn healthy() -> Node {
    Node {
        liveness: Liveness::Alive,
        eligible: true,
        is_read_replica: false,
        caught_up_for: Some(LONG),
        probation: Duration::ZERO,
        faulty_for: None,
        zone: String::new(),
        priority: 0,
    }
}

/// Healthy nodes from 1 on. Node 1 leads.
fn cluster(voters: u128, learners: u128) -> LeaderView {
    LeaderView {
        leader: id(1),
        voters: (1..=voters).map(id).collect(),
        learners: (voters + 1..=voters + learners).map(id).collect(),
        joint: false,
        nodes: (1..=voters + learners).map(|number| (id(number), healthy())).collect(),
        wanted_voters: 5,
        min_voters: 1,
        awaited_nodes: None,
        has_replacement: false,
        replace_after: Duration::from_secs(300),
        grace_period: VOTER_GRACE_PERIOD,
    }
}

impl LeaderView {
    fn with(mut self, number: u128, change: impl FnOnce(&mut Node)) -> Self {
        change(self.nodes.entry(id(number)).or_insert_with(healthy));
        self
    }

    fn with_life(self, number: u128, liveness: Liveness) -> Self {
        self.with(number, |node| node.liveness = liveness)
    }

    fn in_zones(mut self, zones: &str) -> Self {
        for (node, zone) in self.nodes.values_mut().zip(zones.chars()) {
            node.zone = zone.to_string();
        }
        self
    }

    /// Makes all changes that are due, and checks that each keeps the leader and a live majority.
    fn settled(mut self) -> Self {
        for _ in 0..12 {
            match next_membership_change(&self) {
                None => return self,
                Some(MembershipChange::FinishJointConfig) => self.joint = false,
                Some(MembershipChange::AddLearners(new)) => self.learners.extend(new),
                Some(MembershipChange::RemoveLearners(lost)) => self.learners = &self.learners - &lost,
                Some(MembershipChange::TransferLeadership(to)) => self.leader = to,
                Some(MembershipChange::FinishAssembly) => self.awaited_nodes = None,
                Some(MembershipChange::SetVoters(next)) => {
                    assert!(next.contains(&self.leader) && self.has_quorum(&next), "{next:?}");
                    for new in next.difference(&self.voters) {
                        assert!(self.is_available(new) && self.learners.contains(new), "{new}");
                    }
                    self.learners = &(&self.learners | &self.voters) - &next;
                    self.voters = next;
                }
            }
        }
        panic!("the changes do not end: {self:?}");
    }

    fn has_quorum(&self, voters: &BTreeSet<Uuid>) -> bool {
        self.live_nodes_among(voters).len() * 2 > voters.len()
    }

    fn is_available(&self, id: &Uuid) -> bool {
        let node = &self.nodes[id];
        node.eligible && node.liveness == Liveness::Alive && (node.caught_up_for.is_some() || self.voters.contains(id))
    }
}

#[test]
fn only_a_new_node_must_pass_the_checks_for_joining() {
    let ours = Applicant {
        role: None,
        is_removed: false,
        cluster: ChosenCluster::This,
        is_duplicate: false,
        would_lose_restored_data: false,
        is_outdated: false,
    };
    // Whether it may join, stay a learner, and stay a voter.
    for (applicant, expected) in [
        (ours, [true, true, true]),
        (Applicant { cluster: ChosenCluster::Undecided, ..ours }, [false, true, true]),
        (Applicant { is_duplicate: true, ..ours }, [false, true, true]),
        (Applicant { would_lose_restored_data: true, ..ours }, [false, true, true]),
        (Applicant { is_outdated: true, ..ours }, [false, true, true]),
        (Applicant { cluster: ChosenCluster::Other, ..ours }, [false, false, true]),
        (Applicant { is_removed: true, ..ours }, [false, false, false]),
    ] {
        let roles = [None, Some(Role::Learner), Some(Role::Voter)];
        assert_eq!(roles.map(|role| Applicant { role, ..applicant }.is_eligible()), expected, "{applicant:?}");
    }
}

#[test]
fn a_new_cluster_assembles_once_the_expected_nodes_have_joined_and_vote() {
    let expecting = |nodes, view| LeaderView { awaited_nodes: Some(nodes), ..view };
    let voters_at_assembly = |view: LeaderView| {
        let view = view.settled();
        view.awaited_nodes.is_none().then_some(view.voters.len())
    };
    assert_eq!(voters_at_assembly(expecting(3, cluster(1, 1))), None);
    assert_eq!(voters_at_assembly(expecting(3, cluster(1, 2).with(3, |node| node.caught_up_for = None))), None);
    assert_eq!(voters_at_assembly(expecting(5, cluster(3, 2).with(5, |node| node.faulty_for = Some(NOW)))), None);
    assert_eq!(voters_at_assembly(expecting(2, cluster(1, 1).with(2, |node| node.caught_up_for = Some(NOW)))), Some(2));
    assert_eq!(voters_at_assembly(expecting(7, cluster(1, 6))), Some(5));
    assert!(matches!(next_membership_change(&expecting(3, cluster(1, 2))), Some(MembershipChange::SetVoters(_))));
}

#[test]
fn a_read_replica_gets_no_vote_and_keeps_an_old_one_only_until_another_node_can_take_it() {
    let replica = |node: &mut Node| node.is_read_replica = true;
    let remote = || cluster(3, 2).in_zones("aaabc").with(4, replica).with(5, replica);
    assert_voters(remote(), &[1, 2, 3]);
    assert_voters(remote().with_life(3, Liveness::Silent(LONG)), &[1, 2, 3]);
    assert_voters(cluster(1, 2).with(2, replica).with(3, replica), &[1]);
    assert!(LeaderView { awaited_nodes: Some(4), ..remote() }.settled().awaited_nodes.is_some());

    assert_voters(cluster(3, 0).with(3, replica), &[1, 2, 3]);
    assert_voters(cluster(3, 1).with(3, replica), &[1, 2, 4]);
    assert_voters(cluster(3, 1).with(1, replica), &[2, 3, 4]);
    assert_voters(LeaderView { wanted_voters: 1, ..cluster(1, 1).with(1, replica) }, &[2]);
}

#[track_caller]
fn assert_voters(view: LeaderView, expected: &[u128]) {
    assert_eq!(view.settled().voters, ids(expected));
}

#[test]
fn an_interrupted_change_is_finished_before_anything_else() {
    assert_eq!(
        next_membership_change(&LeaderView { joint: true, ..cluster(1, 2) }),
        Some(MembershipChange::FinishJointConfig)
    );
}

#[test]
fn live_members_become_learners_unless_they_belong_elsewhere() {
    let view = cluster(1, 0).with_life(2, Liveness::Alive).with_life(3, Liveness::Silent(NOW));
    let view = view.with(4, |node| node.eligible = false);
    assert_eq!(next_membership_change(&view), Some(MembershipChange::AddLearners(ids(&[2]))));
}

#[test]
fn learners_that_caught_up_are_promoted_in_pairs() {
    assert_voters(cluster(1, 1).with(2, |node| node.caught_up_for = None), &[1]);
    assert_voters(cluster(1, 1).with(2, |node| node.caught_up_for = Some(NOW)), &[1]);
    assert_voters(cluster(1, 1).with(2, |node| node.caught_up_for = Some(PAIR_WAIT)), &[1, 2]);
    assert_voters(cluster(1, 2).with(2, |node| node.caught_up_for = Some(NOW)), &[1, 2, 3]);
    assert_voters(cluster(4, 3), &[1, 2, 3, 4, 5]);
}

#[test]
fn a_learner_takes_the_vote_of_an_absent_voter() {
    assert_voters(cluster(3, 1).with_life(3, Liveness::Stopped(NOW)), &[1, 2, 4]);
    assert_voters(cluster(3, 1).with_life(3, Liveness::Silent(VOTER_GRACE_PERIOD / 2)), &[1, 2, 3]);
    assert_voters(cluster(3, 1).with_life(3, Liveness::Silent(VOTER_GRACE_PERIOD)), &[1, 2, 4]);
}

#[test]
fn absent_voters_lose_their_votes_down_to_three() {
    assert_voters(cluster(5, 0).with_life(5, Liveness::Stopped(VOTER_GRACE_PERIOD / 2)), &[1, 2, 3, 4, 5]);
    assert_voters(
        cluster(5, 0)
            .with_life(4, Liveness::Silent(VOTER_GRACE_PERIOD))
            .with_life(5, Liveness::Stopped(VOTER_GRACE_PERIOD)),
        &[1, 2, 3],
    );
    assert_voters(cluster(3, 0).with_life(3, Liveness::Silent(LONG)), &[1, 2, 3]);
}

#[test]
fn absent_voters_keep_their_votes_down_to_the_minimum() {
    let two_down =
        |learners| cluster(5, learners).with_life(4, Liveness::Silent(LONG)).with_life(5, Liveness::Silent(2 * LONG));
    assert_voters(LeaderView { min_voters: 5, ..two_down(0) }, &[1, 2, 3, 4, 5]);
    assert_voters(LeaderView { min_voters: 5, ..two_down(1) }, &[1, 2, 3, 4, 6]);
    assert_voters(LeaderView { min_voters: 5, ..cluster(5, 0).in_zones("aaabc") }, &[1, 2, 3, 4, 5]);
    assert_voters(LeaderView { min_voters: 5, ..cluster(5, 0).with(5, |node| node.eligible = false) }, &[1, 2, 3, 4]);
}

#[test]
fn a_healthy_learner_takes_the_vote_of_a_faulty_voter() {
    let faulty = |learners, time| cluster(5, learners).with(2, |node| node.faulty_for = Some(time));
    assert_voters(faulty(1, VOTER_GRACE_PERIOD), &[1, 3, 4, 5, 6]);
    assert_voters(faulty(1, VOTER_GRACE_PERIOD / 2), &[1, 2, 3, 4, 5]);
    assert_voters(faulty(0, LONG), &[1, 2, 3, 4, 5]);
}

#[test]
fn a_replaced_learner_is_forgotten_at_once() {
    let two_down = || cluster(5, 2).with_life(6, Liveness::Silent(NOW)).with_life(7, Liveness::Stopped(NOW));
    assert_eq!(next_membership_change(&two_down()), None);
    assert_eq!(
        next_membership_change(&LeaderView { has_replacement: true, ..two_down() }),
        Some(MembershipChange::RemoveLearners(ids(&[7])))
    );
}

#[test]
fn an_unhealthy_learner_votes_only_as_the_third() {
    assert_voters(cluster(4, 1).with(5, |node| node.probation = 2 * LONG), &[1, 2, 3, 4]);
    assert_voters(cluster(4, 1).with(5, |node| node.faulty_for = Some(NOW)), &[1, 2, 3, 4]);
    assert_voters(
        cluster(3, 1).with_life(3, Liveness::Silent(LONG)).with(4, |node| node.probation = 2 * LONG),
        &[1, 2, 4],
    );
}

#[test]
fn a_removed_voter_loses_its_vote_if_a_majority_stays() {
    let removed = |learners| cluster(3, learners).with(3, |node| node.eligible = false);
    assert_voters(removed(0), &[1, 2]);
    assert_voters(removed(0).with_life(3, Liveness::Silent(NOW)), &[1, 2]);
    assert_voters(removed(0).with_life(2, Liveness::Silent(NOW)), &[1, 2, 3]);
    assert_eq!(next_membership_change(&removed(1)), Some(MembershipChange::SetVoters(ids(&[1, 2, 4]))));
}

#[test]
fn lost_learners_are_forgotten_and_surplus_voters_demoted() {
    let lost = cluster(5, 3).with_life(6, Liveness::Silent(5 * LONG)).with_life(7, Liveness::Silent(LONG));
    assert_eq!(lost.with(8, |node| node.eligible = false).settled().learners, ids(&[7]));
    assert_voters(LeaderView { wanted_voters: 3, leader: id(5), ..cluster(5, 0) }, &[1, 2, 5]);
    assert_voters(LeaderView { wanted_voters: 1, ..cluster(5, 0) }, &[1]);
}

#[test]
fn zones_outrank_the_number_of_voters() {
    assert_voters(cluster(5, 4).in_zones("aaabbbccc"), &[1, 2, 4, 5, 7]);
    assert_voters(cluster(5, 0).in_zones("aaabc"), &[1, 4, 5]);
    assert_voters(cluster(5, 0).in_zones("aaabb"), &[1, 2, 3, 4, 5]);
    assert_voters(cluster(5, 1).in_zones("aabbcb").with_life(2, Liveness::Stopped(VOTER_GRACE_PERIOD)), &[1, 3, 5]);
    assert_voters(LeaderView { wanted_voters: 1, ..cluster(1, 2).in_zones("abc") }, &[1, 2, 3]);
}

#[test]
fn a_steady_node_of_higher_priority_leads() {
    let preferred = || cluster(5, 1).with(6, |node| node.priority = 1);
    assert_eq!(preferred().settled().leader, id(6));
    assert_eq!(preferred().in_zones("abcaaa").settled().leader, id(6));
    assert_voters(LeaderView { wanted_voters: 1, ..preferred() }, &[6]);
    assert_eq!(
        preferred().with(6, |node| node.caught_up_for = Some(MIN_CAUGHT_UP_TIME_TO_LEAD / 2)).settled().leader,
        id(1)
    );
    assert_eq!(preferred().with(6, |node| node.probation = 2 * LONG).settled().leader, id(1));
}

prop_compose! {
    /// Each absent node has been away for long. The nodes have zones among these.
    fn any_node(zones: &'static [&'static str])(
        liveness in prop_oneof![6 => Just(Liveness::Alive), 1 => Just(Liveness::Silent(LONG)),
            1 => Just(Liveness::Stopped(LONG))],
        eligible in prop::bool::weighted(0.95),
        caught_up_for in prop::option::weighted(0.9, Just(LONG)),
        faulty_for in prop::option::weighted(0.1, Just(LONG)),
        zone in prop::sample::select(zones),
        priority in 0..3,
    ) -> Node {
        Node { liveness, eligible, caught_up_for, faulty_for, zone: zone.to_owned(), priority, ..healthy() }
    }
}

/// A cluster in which a majority of the voters is alive and stays.
fn any_cluster(zones: &'static [&'static str]) -> impl Strategy<Value = LeaderView> {
    let parts = (prop::collection::vec(any_node(zones), 1..10), 1..8_u128, 1..8_usize);
    let views = parts.prop_map(|(nodes, voters, wanted_voters)| {
        let count = nodes.len() as u128;
        let nodes = (1..).map(id).zip(nodes).collect();
        LeaderView { nodes, wanted_voters, ..cluster(voters.min(count), count.saturating_sub(voters)) }
    });
    views.prop_filter("no majority", |view| {
        let available = view.voters.iter().filter(|id| view.is_available(id)).count();
        view.is_available(&view.leader) && available * 2 > view.voters.len()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn votes_follow_the_live_nodes(before in any_cluster(&[""])) {
        let after = before.clone().settled();
        let available = || after.nodes.iter().filter(|(id, _)| after.is_available(id));
        let live_voters = after.live_nodes_among(&after.voters).len();
        let staying = before.voters.iter().filter(|id| before.nodes[id].eligible).count();
        let wanted = after.wanted_voters;
        prop_assert!((staying.min(MIN_VOTERS).min(wanted)..=wanted).contains(&after.voters.len()));
        prop_assert!(live_voters >= available().filter(|(_, node)| node.faulty_for.is_none()).count().min(wanted));
        prop_assert!(live_voters == after.voters.len() || available().count() < MIN_VOTERS);
        prop_assert!(after.voters.iter().all(|id| after.nodes[id].eligible));
    }

    #[test]
    fn any_of_three_live_zones_may_fail(before in any_cluster(&["a", "a", "b", "c", "d"])) {
        let after = before.settled();
        let available = after.nodes.iter().filter(|(id, _)| after.is_available(id));
        let zones: BTreeSet<&String> = available.map(|(_, node)| &node.zone).collect();
        for lost in zones.iter().filter(|_| zones.len() >= 3) {
            let left =
                after.live_nodes_among(&after.voters).iter().filter(|id| after.nodes[id].zone != **lost).count();
            prop_assert!(left * 2 > after.voters.len(), "{after:?}");
        }
    }
}
