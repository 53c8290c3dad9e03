//! Requests at a node whose Raft core stops, for example because of a failed disk, are answered at once.
//!
//! If a waiting request asked the Raft core again and again without a pause, the node would never become idle. The
//! watchdog detects that.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::sync::Arc;

use muster_sim::scene::{ask, put, run_for, start_cluster};
use muster_sim::watchdog;
use muster_test_support::history::operation::{Call, Freshness, Seen};

#[test]
fn requests_end_when_raft_stops() {
    watchdog::begin(1);
    let mut cluster = start_cluster(1, 3);
    let follower = (cluster.leader().unwrap() + 1) % 3;
    // The follower cannot forward the requests to the leader, so they wait.
    for other in (0..3).filter(|other| *other != follower) {
        cluster.sim.link(follower, other, |link| link.cut = true);
        cluster.sim.link(other, follower, |link| link.cut = true);
    }
    let get = Call::Get { key: "key".to_owned(), freshness: Freshness::Linearizable };
    let responses = [put("value"), get].map(|call| ask(&cluster, follower, call));
    run_for(&mut cluster, 50);
    assert!(responses.iter().all(|response| response.seen().is_none()), "a request did not wait");
    let replication = cluster.inspect(follower, Arc::clone).unwrap();
    cluster.sim.spawn(follower, async move { replication.shutdown().await });
    // The node itself also reports that its Raft core has stopped, which this test ignores.
    (0..100).for_each(|_| drop(cluster.step()));
    let responses = responses.map(|response| response.seen());
    assert!(responses.iter().all(|seen| matches!(seen, Some(Seen::Failed(_) | Seen::Unknown(_)))), "{responses:?}");
}
