//! Linearizable reads on followers, whose request for a read index may confirm the leader.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use muster_sim::cluster::Cluster;
use muster_sim::scene::{ask, put, run_for, start_cluster, until};
use muster_sim_runtime::Millis;
use muster_test_support::history::operation::{Call, Freshness, Seen};

fn read(cluster: &mut Cluster, node: usize) -> Seen {
    ask(cluster, node, Call::Get { key: "key".to_owned(), freshness: Freshness::Linearizable }).wait(cluster)
}

fn write(cluster: &mut Cluster, node: usize, value: &str) {
    assert!(matches!(ask(cluster, node, put(value)).wait(cluster), Seen::Wrote { .. }));
}

#[test]
fn a_followers_read_takes_one_round_trip_among_three() {
    const TRIP: Millis = 40;
    for (voters, trips) in [(3, 1), (5, 2)] {
        let mut cluster = start_cluster(1, voters);
        let leader = cluster.leader().unwrap();
        let follower = (leader + 1) % voters;
        write(&mut cluster, leader, "value");
        // This opens the connections.
        read(&mut cluster, follower);
        for other in (0..voters).filter(|other| *other != leader) {
            for (from, to) in [(leader, other), (other, leader)] {
                cluster.sim.link(from, to, |link| link.delay = TRIP / 2..=TRIP / 2);
            }
        }
        run_for(&mut cluster, 1_000);
        let began = muster_sim_runtime::now();
        assert!(matches!(read(&mut cluster, follower), Seen::Read { found: Some(_), .. }));
        assert_eq!((muster_sim_runtime::now() - began) / TRIP, trips, "among {voters}");
    }
}

#[test]
fn a_follower_in_a_minority_does_not_confirm_its_leader() {
    let mut cluster = start_cluster(1, 5);
    let [leader, loyal, others @ ..] = [0, 1, 2, 3, 4].map(|offset| (cluster.leader().unwrap() + offset) % 5);
    write(&mut cluster, leader, "old");
    for other in others {
        for (from, to) in [(leader, other), (other, leader), (loyal, other), (other, loyal)] {
            cluster.sim.link(from, to, |link| link.cut = true);
        }
    }
    until(&mut cluster, "a new leader", |cluster| {
        others.into_iter().find(|other| cluster.inspect(*other, |node| node.view.is_active_leader()) == Some(true))
    });
    write(&mut cluster, others[0], "new");
    let seen = read(&mut cluster, loyal);
    assert!(matches!(seen, Seen::Failed(_)), "{seen:?}");
}
