//! Scenes with broken links. The server's tests of its health model cover the other rules.

use std::time::Duration;

use muster_api::health::{BrokenLink, LinkFault};
use tokio::time::Instant;

use super::fitness::FitnessTracker;
use super::{NodeReport, ReplicaHealth};
use crate::raft::testing::id;

/// Three voters, of which the first leads.
fn broken(links: &[(u128, u128)]) -> ReplicaHealth {
    let report = |from| {
        let targets = links.iter().filter(|link| link.0 == from).map(|link| id(link.1));
        let broken_links =
            targets.map(|to| BrokenLink { to, fault: LinkFault::Unreachable, fails_calls: true }).collect();
        (id(from), NodeReport { can_serve: true, broken_links, ..NodeReport::default() })
    };
    ReplicaHealth {
        voter_sets: vec![[1, 2, 3].map(id).into()],
        leader: Some(id(1)),
        reports: [1, 2, 3].map(report).into(),
        ..ReplicaHealth::default()
    }
}

#[test]
fn a_link_is_broken_if_either_of_two_probes_says_so() {
    let merged = broken(&[(1, 2), (2, 3)]).with_broken_links_from(broken(&[(2, 3), (2, 1)]));
    let targets = |from| Vec::from_iter(merged.reports[&id(from)].broken_links.iter().map(|link| link.to));
    assert_eq!([1, 2, 3].map(targets), [vec![id(2)], vec![id(3), id(1)], vec![]]);
}

#[test]
fn a_fault_that_follows_the_leadership_causes_few_handovers_in_a_day() {
    let health = broken(&[(2, 1), (3, 1)]);
    let mut tracker = FitnessTracker::new(crate::timeouts::Timeouts::DEFAULT);
    let start = Instant::now();
    let mut handovers = 0;
    for minute in 0..24 * 60 {
        let now = start + Duration::from_secs(60 * minute);
        if tracker.assess(&health, id(1), now).should_hand_over {
            tracker.record_handover(now);
            handovers += 1;
        }
    }
    assert_eq!(handovers, 13);
}
