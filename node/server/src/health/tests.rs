//! Scenes for the health model.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use muster_api::health::{BrokenLink, LinkFault};
use muster_replication::raft::health::{NodeReport, ReplicaHealth};
use muster_ring_core::{Layout, Member, Move, NodeNumber, Slot, Step};
use proptest::prelude::*;
use uuid::Uuid;

use super::{Blocker, ClusterHealth};

const ALL: &[u32] = &[1, 2, 3];
const FIVE: &[u32] = &[1, 2, 3, 4, 5];

/// Each makes a node unhealthy in both keyspaces. They are ordered by severity.
const FAULTS: [fn(&mut NodeReport); 5] = [full, wrong_clock, corrupt, lagging, lagging_by_bytes];

fn full(report: &mut NodeReport) {
    report.is_full = true;
}

fn wrong_clock(report: &mut NodeReport) {
    report.clock_offset_ms = Some(-7_200_000);
}

fn corrupt(report: &mut NodeReport) {
    report.kv_corruption = Some("state/values/1".to_owned());
    report.ring_corruption = Some("ring/values/1".to_owned());
}

fn lagging(report: &mut NodeReport) {
    (report.lag.time, report.lag.bytes) = (Duration::from_secs(32), 15 << 20);
}

fn lagging_by_bytes(report: &mut NodeReport) {
    (report.lag.time, report.lag.bytes) = (Duration::from_secs(1), 1 << 30);
}

pub(crate) fn id(number: u32) -> Uuid {
    Uuid::from_u128(number.into())
}

fn ids(numbers: &[u32]) -> BTreeSet<Uuid> {
    numbers.iter().copied().map(id).collect()
}

/// A cluster with a ring of one slot, or without a ring if the slot has no owners.
pub(crate) fn cluster(up: &[u32], voters: &[u32], owners: &[u32]) -> ClusterHealth {
    let member = |number| Member { id: id(number), has_data: true, ..Member::default() };
    let mut layout = Layout::default();
    if !owners.is_empty() {
        layout.members = up.iter().chain(owners).map(|at| (NodeNumber(*at), member(*at))).collect();
        layout.slots = vec![Slot { owners: owners.iter().copied().map(NodeNumber).collect(), ..Slot::default() }];
    }
    let healthy = NodeReport { can_serve: true, ..NodeReport::default() };
    let replicas = ReplicaHealth {
        voter_sets: vec![ids(voters)],
        learners: &ids(up) - &ids(voters),
        wanted_voters: 5,
        min_voters: 3,
        reports: up.iter().map(|number| (id(*number), healthy.clone())).collect(),
        layout: Arc::new(layout),
        ..ReplicaHealth::default()
    };
    ClusterHealth { replicas }
}

impl ClusterHealth {
    pub(crate) fn with(mut self, number: u32, change: impl FnOnce(&mut NodeReport)) -> Self {
        change(self.replicas.reports.get_mut(&id(number)).unwrap());
        self
    }

    fn with_roles(mut self, change: impl FnOnce(&mut ReplicaHealth)) -> Self {
        change(&mut self.replicas);
        self
    }

    fn with_broken_links(self, links: &[(u32, u32)]) -> Self {
        links.iter().fold(self, |health, &(from, to)| {
            let link = BrokenLink { to: id(to), fault: LinkFault::Unreachable, fails_calls: true };
            health.with(from, |report| report.broken_links.push(link))
        })
    }

    fn may_stop(&self) -> Vec<u32> {
        (1..=5)
            .filter(|number| self.replicas.is_up(id(*number)) && self.find_stop_blocker(id(*number)).is_none())
            .collect()
    }

    fn ready(&self) -> Vec<u32> {
        (1..=5).filter(|number| self.replicas.is_ready(id(*number))).collect()
    }
}

fn describe(blockers: &[Blocker]) -> String {
    let texts: Vec<String> =
        blockers.iter().map(|blocker| blocker.describe(|id| format!("n{}", id.as_u128()))).collect();
    texts.join("; ")
}

#[test]
fn any_node_may_stop_once_live_nodes_have_all_roles() {
    assert_eq!(cluster(ALL, ALL, ALL).fault_tolerance_blockers(), []);
    assert_eq!(cluster(ALL, ALL, &[]).fault_tolerance_blockers(), []);
    assert_eq!(
        cluster(ALL, &[1], &[1]).fault_tolerance_blockers(),
        [Blocker::VotersChanging, Blocker::UnderReplicatedSlots(1)]
    );
    assert_eq!(
        cluster(&[1, 2, 4], ALL, ALL).fault_tolerance_blockers(),
        [Blocker::VotersDown(ids(&[3])), Blocker::SlotsNotMoved(ids(&[3]), 1)]
    );
    let leaves = cluster(&[1, 2, 3, 4], &[1, 2, 4], ALL).with_roles(|it| it.departing = ids(&[3]));
    assert_eq!(leaves.fault_tolerance_blockers(), [Blocker::SlotsNotMoved(ids(&[3]), 1)]);
}

#[test]
fn disks_from_before_a_recovery_keep_no_new_node_unready() {
    // The slot belongs to 4, 5 and 6, of which only 4 has returned.
    let recovered = |up: &[u32]| {
        let mut health = cluster(up, ALL, &[4, 5, 6]);
        for member in Arc::make_mut(&mut health.replicas.layout).members.range_mut(NodeNumber(5)..) {
            (member.1.left, member.1.has_lost_slots) = (Some(1), true);
        }
        health
    };
    let health = recovered(&[1, 2, 3, 4]);
    assert_eq!(health.new_node_readiness_blockers(id(3)), []);
    assert_eq!(health.fault_tolerance_blockers(), [Blocker::AwaitedDisks(ids(&[5, 6]), 1)]);
    assert_eq!((health.may_stop(), health.unavailable_slot_count()), (vec![1, 2, 3], 1));
    assert_eq!(recovered(ALL).new_node_readiness_blockers(id(3)), [Blocker::LostSlots(ids(&[4, 5, 6]), 1)]);
}

#[test]
fn an_unhealthy_node_is_no_spare_and_is_the_only_one_that_may_stop() {
    for fault in FAULTS {
        for (voters, owners) in [(ALL, &[][..]), (FIVE, ALL)] {
            let health = cluster(voters, voters, owners).with(3, fault);
            assert_eq!(health.failures_tolerated(), 0);
            assert!(matches!(&health.fault_tolerance_blockers()[..], [Blocker::Unhealthy(nodes)]
                    if nodes.keys().eq([&id(3)])));
            assert_eq!(health.may_stop(), voters[2..]);
        }
        assert_eq!(cluster(FIVE, FIVE, &[]).with(3, fault).fault_tolerance_blockers(), []);
        assert_eq!(cluster(ALL, ALL, ALL).with(2, fault).with(3, fault).may_stop(), [0; 0]);
    }
    assert_eq!(
        describe(&cluster(ALL, ALL, ALL).with(3, lagging).fault_tolerance_blockers()),
        "n3 is 32 s and 15 MiB behind the leader"
    );
}

#[test]
fn a_slot_is_unavailable_if_its_quorum_needs_an_owner_that_lacks_the_layout() {
    let unavailable = |ring_version, is_catching_up| {
        let mut health = cluster(&[1, 2, 4], ALL, ALL)
            .with(4, |report| *report = NodeReport { ring_version, is_catching_up, ..NodeReport::default() });
        let slot = &mut Arc::make_mut(&mut health.replicas.layout).slots[0];
        slot.next = Some(Move { owners: [1, 3, 4].map(NodeNumber).to_vec(), step: Step::Fill });
        slot.epoch = 7;
        health.unavailable_slot_count()
    };
    assert_eq!([6, 7].map(|version| unavailable(version, true)), [1, 0]);
    assert_eq!(unavailable(6, false), 0, "the report is older than the layout");
}

#[test]
fn corruption_counts_only_in_its_keyspace() {
    let health = cluster(ALL, ALL, ALL).with(3, |report| report.ring_corruption = Some(String::new()));
    assert_eq!((health.replicas.kv_failures_tolerated(), health.ring_failures_tolerated()), (1, Some(0)));
}

#[test]
fn a_fault_makes_a_node_unready_only_while_a_healthier_node_is_ready() {
    let three = || cluster(ALL, ALL, ALL);
    assert_eq!(three().with(3, corrupt).ready(), [1, 2]);
    assert_eq!(three().with(3, full).ready(), ALL);
    assert_eq!(three().with(1, corrupt).with(2, corrupt).with(3, corrupt).ready(), ALL);
    assert_eq!(three().with(1, lagging).with(2, corrupt).with(3, wrong_clock).ready(), [3]);
    assert_eq!(three().with(1, corrupt).with(2, corrupt).with(3, |new| new.can_serve = false).ready(), [1, 2]);
    let one_hangs = cluster(&[1, 2], ALL, ALL).with(1, corrupt).with(2, corrupt);
    assert_eq!(one_hangs.with_roles(|it| (it.alive, it.leader) = (ids(ALL), Some(id(1)))).ready(), [1, 2]);
    let cut_off = cluster(&[3], ALL, ALL).with(3, lagging).with_roles(|it| it.leader = Some(id(1)));
    assert_eq!(cut_off.ready(), [0; 0]);
}

#[test]
fn a_new_node_waits_for_the_ring_but_not_for_a_larger_or_healthier_cluster() {
    let waits = |health: ClusterHealth| health.new_node_readiness_blockers(id(2));
    assert_eq!(waits(cluster(ALL, ALL, &[1, 4, 5])), [Blocker::LostSlots(ids(&[4, 5]), 1)]);
    assert_eq!(waits(cluster(&[1, 2], &[1], &[1, 4])), [Blocker::LostSlots(ids(&[4]), 1)]);
    assert_eq!(describe(&waits(cluster(&[1, 2], ALL, &[]))), "n3 is not responding");
    assert_eq!(describe(&waits(cluster(ALL, ALL, ALL).with(2, full))), "n2 has a full disk");
    assert_eq!(waits(cluster(&[1, 2], &[1], &[1])), []);
    assert_eq!(waits(cluster(ALL, &[1], ALL).with_roles(|it| it.wanted_voters = 1)), []);
    assert_eq!(waits(cluster(ALL, ALL, ALL).with(3, corrupt)), []);
    for fault in FAULTS {
        let no_quorum = waits(cluster(ALL, ALL, ALL).with(1, fault).with(3, fault));
        assert!(matches!(&no_quorum[..], [Blocker::Unhealthy(nodes)] if nodes.keys().eq(&ids(&[1, 3]))));
    }

    let mut stuck = cluster(ALL, ALL, &[1, 2, 4]).with(3, full);
    let owners = ALL.iter().copied().map(NodeNumber).collect();
    Arc::make_mut(&mut stuck.replicas.layout).slots[0].next = Some(Move { owners, step: Step::Fill });
    assert_eq!(describe(&stuck.fault_tolerance_blockers()), "n3 has a full disk");
    assert_eq!(waits(stuck), []);
}

#[test]
fn a_voter_that_keeps_its_vote_while_down_only_uses_up_a_spare() {
    let fixed = |up| cluster(up, FIVE, &[]).with_roles(|it| it.min_voters = 5);
    assert_eq!(fixed(&[1, 2, 3, 4]).fault_tolerance_blockers(), []);
    assert_eq!(fixed(ALL).fault_tolerance_blockers(), [Blocker::VotersDown(ids(&[4, 5]))]);
}

#[test]
fn a_new_node_replaces_one_other_node() {
    let joined = |voters| cluster(&[2, 3, 4], voters, &[]).with(4, |report| report.joined_cluster_of = Some(3));
    assert!(joined(&[1, 2, 3, 4]).replicas.has_pending_replacement_node());
    assert!(!joined(&[2, 3, 4]).replicas.has_pending_replacement_node());
}

#[test]
fn a_member_that_a_quorum_needs_must_not_leave() {
    let why = |health: ClusterHealth, number| health.find_removal_blocker(id(number));
    assert_eq!(why(cluster(ALL, ALL, ALL), 3), None);
    assert_eq!(why(cluster(&[1, 2], ALL, ALL), 3), None);
    assert_eq!(why(cluster(&[1, 2], ALL, &[]), 2), Some(Blocker::NoMajority(ids(&[3]))));
    assert_eq!(why(cluster(&[1], &[1], &[]), 1), Some(Blocker::NoMajority(ids(&[]))));
    assert_eq!(why(cluster(ALL, FIVE, &[1, 4, 5]), 4), Some(Blocker::LostSlots(ids(&[4, 5]), 1)));
    assert_eq!(why(cluster(ALL, ALL, &[1, 4, 5]), 3), Some(Blocker::LostSlots(ids(&[4, 5]), 1)));
    assert_eq!(why(cluster(&[1, 2, 4, 5], FIVE, ALL), 2), Some(Blocker::DownReceivers(ids(&[3]))));
    assert!(matches!(why(cluster(ALL, ALL, &[]).with(3, corrupt), 2), Some(Blocker::Unhealthy(_))));
    assert_eq!(why(cluster(ALL, ALL, &[]).with(3, corrupt), 3), None);
}

#[test]
fn a_node_may_stop_only_if_a_quorum_of_the_others_is_linked() {
    let broken = |voters, owners| cluster(voters, voters, owners).with_broken_links(&[(2, 3)]);
    assert_eq!(broken(ALL, ALL).may_stop(), [2, 3]);
    assert_eq!(broken(FIVE, ALL).may_stop(), [2, 3, 4, 5]);
    assert_eq!(broken(FIVE, &[]).failures_tolerated(), 1);
    assert_eq!(describe(&broken(ALL, ALL).fault_tolerance_blockers()), "n2 cannot reach n3 on the peer port");
    assert!(matches!(broken(ALL, ALL).find_removal_blocker(id(1)), Some(Blocker::BrokenLinks(_))));
    assert_eq!(broken(ALL, ALL).find_removal_blocker(id(3)), None);
    assert_eq!(broken(FIVE, ALL).new_node_readiness_blockers(id(5)), []);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, failure_persistence: None, ..ProptestConfig::default() })]

    /// Each node is down (5), has one of the faults, or is healthy.
    #[test]
    fn the_signals_agree(states in [0..12_usize, 0..12, 0..12, 0..12, 0..12],
        voters in 1..=5_usize, owners in 0..=3_usize, mut links in prop::collection::vec((1..=5_u32, 1..=5_u32), 0..4)) {
        let up: Vec<u32> = (1..).zip(states).filter(|(_, state)| *state != 5).map(|(number, _)| number).collect();
        links.retain(|(from, to)| from != to && up.contains(from));
        let mut health = cluster(&up, &FIVE[..voters], &FIVE[5 - owners..]).with_broken_links(&links);
        for (number, state) in (1..).zip(states) {
            if let Some(fault) = FAULTS.get(state) {
                health = health.with(number, fault);
            }
        }
        prop_assert_eq!(health.ready().is_empty(), up.is_empty());
        let all_may_stop = FIVE.iter().all(|number| health.find_stop_blocker(id(*number)).is_none());
        prop_assert_eq!(all_may_stop, health.failures_tolerated() > 0);
        prop_assert!(all_may_stop || !health.fault_tolerance_blockers().is_empty());
    }
}

#[test]
fn nothing_depends_on_read_replicas() {
    let with_replicas =
        |up: &[u32], voters: &[u32]| cluster(up, voters, voters).with_roles(|it| it.read_replicas = ids(&[4, 5]));
    assert_eq!(with_replicas(&[1, 4, 5], &[1]).fault_tolerance_blockers(), [Blocker::TooFewNodes(1)]);
    assert_eq!(with_replicas(ALL, ALL).fault_tolerance_blockers(), []);
    assert_eq!(with_replicas(&[1, 2, 4], ALL).new_node_readiness_blockers(id(4)), []);
    // A load balancer must not send all clients to a remote site.
    let all_corrupt = with_replicas(FIVE, ALL).with(1, corrupt).with(2, corrupt).with(3, corrupt);
    assert!(all_corrupt.replicas.is_ready(id(1)));
    let joined = with_replicas(FIVE, ALL).with(4, |report| report.joined_cluster_of = Some(2));
    assert!(!joined.replicas.has_pending_replacement_node());
}
