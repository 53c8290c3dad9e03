//! Nodes that were paused or suspended. Old responses must not prove that such a node still leads, and its data is
//! older by the pause.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use muster_sim::cluster::Cluster;
use muster_sim::scene::{LIMIT, ask, put, run_for, start_cluster, until};
use muster_test_support::history::operation::{Call, Freshness, Seen};

#[test]
fn responses_from_before_a_pause_do_not_confirm_a_leader() {
    let mut cluster = start_cluster(1, 3);
    let leader = cluster.leader().unwrap();
    let [quick, late] = [1, 2].map(|offset| (leader + offset) % 3);
    let first = ask(&cluster, leader, put("old"));
    assert!(matches!(first.wait(&mut cluster), Seen::Wrote { .. }));
    run_for(&mut cluster, 100);

    // Both followers store one more entry at once, but their responses arrive after the leader's pause. With the first
    // answer the leader commits the entry and sends a heartbeat. It could take the second response for a reply to that
    // heartbeat.
    let pause_end = 1_700;
    for (other, after) in [(quick, 20), (late, 60)] {
        cluster.sim.link(other, leader, |link| link.delay = pause_end + after..=pause_end + after);
    }
    let began = muster_sim_runtime::now();
    let _entry = ask(&cluster, leader, put("also old"));
    run_for(&mut cluster, 50);
    cluster.sim.pause(leader);
    // Later packets reach the leader only after the test.
    for other in [quick, late] {
        cluster.sim.link(other, leader, |link| link.delay = LIMIT..=LIMIT);
    }
    until(&mut cluster, "a new leader", Cluster::leader);
    let news = ask(&cluster, quick, put("new"));
    assert!(matches!(news.wait(&mut cluster), Seen::Wrote { .. }));

    run_for(&mut cluster, began + pause_end - muster_sim_runtime::now());
    let read = ask(&cluster, leader, Call::Get { key: "key".to_owned(), freshness: Freshness::Linearizable });
    cluster.sim.resume(leader);
    match read.wait(&mut cluster) {
        Seen::Read { found, .. } => assert_eq!(found.unwrap().value, "new", "a stale read"),
        Seen::Failed(_) => {}
        other => panic!("wrong response to a read: {other:?}"),
    }
}

#[test]
fn staleness_includes_the_time_of_a_suspension() {
    let mut cluster = start_cluster(1, 3);
    let leader = cluster.leader().unwrap();
    let follower = (leader + 1) % 3;
    let first = ask(&cluster, leader, put("old"));
    assert!(matches!(first.wait(&mut cluster), Seen::Wrote { .. }));
    let get = |freshness| Call::Get { key: "key".to_owned(), freshness };
    let fresh = ask(&cluster, follower, get(Freshness::Linearizable));
    assert!(matches!(fresh.wait(&mut cluster), Seen::Read { staleness: Some(..100), .. }));

    cluster.sim.pause(follower);
    let news = ask(&cluster, leader, put("new"));
    assert!(matches!(news.wait(&mut cluster), Seen::Wrote { .. }));
    run_for(&mut cluster, 10_000);
    for other in (0..3).filter(|other| *other != follower) {
        cluster.sim.link(other, follower, |link| link.cut = true);
    }
    assert!(cluster.sim.wake(follower) >= 10_000);
    let local = ask(&cluster, follower, get(Freshness::Local));
    let bounded = ask(&cluster, follower, get(Freshness::Within(5_000_000)));
    let local = local.wait(&mut cluster);
    assert!(matches!(local, Seen::Read { staleness: Some(10_000..), .. }), "{local:?}");
    let bounded = bounded.wait(&mut cluster);
    assert!(matches!(bounded, Seen::Failed(_)), "{bounded:?}");
}
